//! Checks the changes that depend on an object's owner: of its mode, owner, times and ACLs, a new hard link, and its removal from a sticky
//! directory.
//!
//! The kernel checks them against the attributes that it has, however old. It refreshes those during a path walk, but not for a descriptor
//! or the root of the mount. So the rules of its `setattr_prepare` are applied again here, to current attributes. Root is not checked.

use super::backend::Backend;
use super::credentials::{Capability, Credentials};
use super::filesystem::{Asker, Change, Res};
use super::nodes::Nodes;
use brickraft_vocabulary::acl::{READ, WRITE, XATTR_ACCESS, XATTR_DEFAULT, permits};
use brickraft_vocabulary::caller::{Caller, User};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, SetAttr, if_any};
use brickraft_vocabulary::steps::ExpectedOwner;
use bytes::Bytes;
use fuser::INodeNo;
use std::sync::Arc;

pub(super) const SET_GID: u32 = 0o2000;
const STICKY: u32 = 0o1000;
/// How often a change is checked while other mounts keep changing the owner.
const ATTEMPTS_MAX: usize = 16;

/// The attributes that the kernel uses for these checks without refreshing them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ownership {
    uid: u32,
    gid: u32,
    pub(super) is_sticky_dir: bool,
    is_plain_file: bool,
}

impl Ownership {
    pub(super) fn of(attr: &Attr) -> Self {
        let is_sticky_dir = attr.kind == FileKind::Dir && attr.mode & STICKY != 0;
        Self { uid: attr.uid, gid: attr.gid, is_sticky_dir, is_plain_file: is_plain_file(attr) }
    }
}

/// A change whose permission depends on the owner.
#[derive(Clone, Copy, Debug)]
pub(super) enum Restricted<'a> {
    Attributes(&'a Change),
    Acl,
    /// On a sticky directory only the owner may change a `user.` attribute.
    UserXattr,
    /// The object loses its name in a sticky directory, which this user owns.
    Removal(u32),
    /// The object gets another name. See `fs.protected_hardlinks` in `proc_sys_fs(5)`.
    Link,
}

/// The result of a successful check.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Permit {
    /// The caller is not in the object's group, and may not set or keep the set-group-id bit.
    pub(super) clears_set_gid: bool,
}

impl Permit {
    /// The permitted part of a change.
    pub(super) fn limit(self, set: &SetAttr) -> SetAttr {
        SetAttr { mode: set.mode.map(|mode| if self.clears_set_gid { mode & !SET_GID } else { mode }), ..set.clone() }
    }
}

/// The times that come with a truncation need no permission of their own.
const fn sets_times(set: &SetAttr) -> bool {
    set.size.is_none() && (set.atime.is_some() || set.mtime.is_some())
}

impl<'a> Restricted<'a> {
    pub(super) fn attributes(change: &'a Change) -> Option<Self> {
        let set = &change.set;
        (set.mode.or(set.uid).or(set.gid).is_some() || sets_times(set)).then_some(Self::Attributes(change))
    }

    /// Other attributes need a capability, or write permission, for which the kernel refreshes the mode.
    pub(super) fn xattr(name: &[u8], may_be_dir: bool) -> Option<Self> {
        match name {
            XATTR_ACCESS | XATTR_DEFAULT => Some(Self::Acl),
            _ => (may_be_dir && name.starts_with(b"user.")).then_some(Self::UserXattr),
        }
    }

    /// Whether the object is to have the set-group-id bit.
    fn wants_set_gid(self, attr: &Attr) -> bool {
        match self {
            Self::Attributes(change) => change.set.mode.is_some_and(|mode| mode & SET_GID != 0),
            Self::Acl => attr.mode & SET_GID != 0,
            Self::UserXattr | Self::Removal(_) | Self::Link => false,
        }
    }

    /// What must still be true when the change is applied.
    fn precondition(self, attr: &Attr) -> ExpectedOwner {
        let keeps_group = matches!(self, Self::Attributes(change) if change.set.gid == Some(attr.gid));
        ExpectedOwner::new(attr.uid, (keeps_group || self.wants_set_gid(attr)).then_some(attr.gid))
    }

    /// Checks the change against `attr`. `acl` reads the object's access ACL.
    pub(super) fn check(self, asker: Asker, attr: &Attr, acl: impl FnOnce() -> Res<Bytes>) -> Res<Permit> {
        let who = Credentials::of(asker);
        // For an anonymous caller that is root or cannot be found, the kernel's decision stands.
        let Some(User { uid, .. }) = who.user().filter(|user| !asker.is_anonymous() || user.uid != 0) else { return Ok(Permit::default()) };
        let (is_owner, mut group) = (uid == attr.uid, attr.gid);
        let acts_as_owner = || is_owner || who.may_act_as_owner(attr);
        let is_allowed = match self {
            Self::Acl => acts_as_owner(),
            Self::Removal(dir_owner) => uid == dir_owner || is_owner || who.has(Capability::Fowner, attr),
            Self::Link => {
                acts_as_owner() || (is_plain_file(attr) && may_access(uid, &who, attr, acl(), READ | WRITE)?) || !are_hard_links_protected()
            }
            Self::UserXattr => !Ownership::of(attr).is_sticky_dir || acts_as_owner(),
            Self::Attributes(Change { set, is_touch, .. }) => {
                if sets_times(set) && *is_touch && !acts_as_owner() && !may_access(uid, &who, attr, acl(), WRITE)? {
                    return Err(Errno::EACCES);
                }
                group = set.gid.unwrap_or(group);
                let are_own_ids = set.uid.is_none_or(|uid| is_owner && uid == attr.uid)
                    && set.gid.is_none_or(|gid| is_owner && (gid == attr.gid || who.is_member(gid)));
                let needs_owner = set.mode.is_some() || (sets_times(set) && !is_touch);
                (are_own_ids || who.has(Capability::Chown, attr)) && (!needs_owner || acts_as_owner())
            }
        };
        let clears_set_gid = self.wants_set_gid(attr) && !who.is_member(group) && !who.has(Capability::Fsetid, attr);
        if is_allowed { Ok(Permit { clears_set_gid }) } else { Err(Errno::EPERM) }
    }
}

/// A regular file that gives no rights to those who execute it.
fn is_plain_file(attr: &Attr) -> bool {
    attr.kind == FileKind::File && attr.mode & 0o4000 == 0 && attr.mode & (SET_GID | 0o010) != SET_GID | 0o010
}

/// Only root may read the setting on some kernels. All common distributions switch it on.
fn are_hard_links_protected() -> bool {
    !std::fs::read("/proc/sys/fs/protected_hardlinks").is_ok_and(|value| value.starts_with(b"0"))
}

fn may_access(uid: u32, who: &Credentials, attr: &Attr, acl: Res<Bytes>, wanted: u32) -> Res<bool> {
    let acl = match acl {
        Err(Errno::ENODATA | Errno::EOPNOTSUPP) => None,
        // Linux ignores an ACL whose mask is empty.
        acl => (attr.mode & 0o070 != 0).then_some(acl?),
    };
    let has_entry = |gid: &u32| *gid == attr.gid || acl.as_ref().is_some_and(|acl| names_group(acl, *gid));
    let mut groups: Vec<u32> = who.groups().filter(has_entry).collect();
    if groups.is_empty() {
        groups.extend(who.groups().next());
    }
    Ok(groups.into_iter().any(|gid| permits(attr, acl.as_deref(), User { uid, gid }, wanted)) || who.has(Capability::DacOverride, attr))
}

/// Whether an ACL has an `ACL_GROUP` entry for `gid`.
fn names_group(acl: &[u8], gid: u32) -> bool {
    acl.get(4..).unwrap_or_default().as_chunks::<8>().0.iter().any(|entry| entry[..2] == [8, 0] && entry[4..] == gid.to_le_bytes())
}

/// The checks that the kernel cannot make, and the set-group-id bit where it leaves that to the file system.
pub(super) struct Permissions {
    backend: Arc<Backend>,
    nodes: Arc<Nodes>,
}

impl Permissions {
    pub(super) const fn new(backend: Arc<Backend>, nodes: Arc<Nodes>) -> Self {
        Self { backend, nodes }
    }

    /// Whether a change of a file's content or owner leaves set-group-id alone if the group may not execute the file: as on ext4, it does
    /// for root and for members of the file's group.
    pub(super) fn keeps_set_gid(&self, asker: Asker, ino: INodeNo) -> bool {
        let who = Credentials::of(asker);
        asker.is_root()
            || self.nodes.set_gid_group(ino).is_some_and(|gid| who.is_member(gid) || who.user().is_some_and(|user| user.uid == 0))
    }

    /// Clears the bit, as the kernel demands when somebody outside the group sets an ACL. `owner` is the precondition of that change.
    pub(super) fn clear_set_gid(&self, caller: &Caller, gfid: Gfid, owner: &[u8]) -> Result<(), Errno> {
        caller.waits()?;
        let mode = self.backend.call_attr(caller, &Fop::GetAttr { gfid })?.mode;
        if mode & SET_GID == 0 {
            return Ok(());
        }
        self.backend
            .apply(caller, &Fop::SetAttr { gfid, set: SetAttr { mode: Some(mode & !SET_GID), ..SetAttr::default() } }, owner)
            .map(drop)
    }

    /// Checks that `asker` may take a name away, if it exists. The kernel has just refreshed the directory, but not the object.
    pub(super) fn check_removal(&self, asker: Asker, dir: INodeNo, name: &Bytes) -> Res<()> {
        let Some(dir) = self.nodes.sticky_dir(dir).filter(|_| !asker.is_root()) else { return Ok(()) };
        let Some(attr) = if_any(self.backend.call_attr(&asker.caller(), &Fop::Lookup { parent: dir.gfid, name: name.clone() }))? else {
            return Ok(());
        };
        if self.nodes.id_of(attr.gfid).is_some_and(|ino| self.nodes.has_owner(ino, &attr)) {
            return Ok(());
        }
        Restricted::Removal(dir.uid).check(asker, &attr, || Err(Errno::ENODATA)).map(drop)
    }

    /// Runs `apply` if `asker` may make the change. `apply` must send its second argument as the payload: see [`ExpectedOwner`].
    pub(super) fn if_permitted<T>(
        &self,
        asker: Asker,
        ino: INodeNo,
        change: Option<Restricted<'_>>,
        apply: impl Fn(Permit, &[u8]) -> Res<T>,
    ) -> Res<T> {
        let Some(change) = change.filter(|_| !asker.is_root()) else { return apply(Permit::default(), &[]) };
        let (caller, gfid) = (&asker.caller().checking_permissions(), self.nodes.gfid(ino)?);
        let attempt = || {
            let attr = self.backend.call_attr(caller, &Fop::GetAttr { gfid })?;
            let acl = || self.backend.call_data(caller, &Fop::GetXattr { gfid, name: Bytes::from_static(XATTR_ACCESS) });
            // The kernel knows the caller's credentials best, so its decision stands if it had the right owner.
            let permit = if self.nodes.has_owner(ino, &attr) { Permit::default() } else { change.check(asker, &attr, acl)? };
            apply(permit, &change.precondition(&attr).encode())
        };
        (0..ATTEMPTS_MAX).map(|_| attempt()).find(|result| !matches!(result, Err(Errno::ESTALE))).unwrap_or(Err(Errno::ESTALE))
    }
}
