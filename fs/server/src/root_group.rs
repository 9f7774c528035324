//! Squashes group 0 for users other than root, as `server.root-squash` does in GlusterFS and NFS.
//!
//! The user's kernel has already permitted the operation, with all of the user's groups. So the server only refuses what group 0 may
//! do and the user may not do without it. That needs no list of groups, unless an ACL grants the same right to another group. Reads
//! and writes are not checked, because the open was.

use crate::compound::CompoundExecutor;
use crate::squash::{Checked, GROUP_EXECUTES, SET_GID, needs, no};
use brickraft_vocabulary::acl::{READ, SEARCH, WRITE, named_groups, permits};
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::intent::{Intent, Part};
use bytes::Bytes;

const ROOT_GROUP: u32 = 0;
const CHANGE_NAMES: u32 = WRITE | SEARCH;

/// A user whose membership in group 0, if any, counts as one in the anonymous group.
pub(crate) struct Credentials {
    pub user: User,
    /// The supplementary groups. Mounts send them for members of group 0, since 0.4.0.
    pub groups: Option<Vec<u32>>,
    pub anonymous_gid: u32,
}

impl Credentials {
    pub fn permits(&self, attr: &Attr, acl: Option<&[u8]>, want: u32) -> bool {
        let grants = |gid| permits(attr, acl, User { gid, ..self.user }, want);
        let squash = |gid| if gid == ROOT_GROUP { self.anonymous_gid } else { gid };
        let groups = match &self.groups {
            Some(groups) => groups.clone(),
            None if self.user.gid == ROOT_GROUP => Vec::new(),
            // The kernel may have found the user in any of the object's groups.
            None => named_groups(acl.unwrap_or_default()).chain([attr.gid]).collect(),
        };
        !grants(ROOT_GROUP) || groups.into_iter().chain([self.user.gid]).map(squash).any(grants)
    }
}

/// False for the frequent operations on open files and attributes, which then take the server's fast path.
pub(crate) const fn is_checked(fop: &Fop) -> bool {
    !matches!(fop, Fop::Read { .. } | Fop::Write { .. } | Fop::Fsync { .. } | Fop::Release { .. } | Fop::Lock { .. } | Fop::GetAttr { .. })
}

/// The check of one operation.
pub(crate) struct GroupCheck<'a, 'b> {
    pub executor: &'a mut CompoundExecutor<'b>,
    pub who: Credentials,
    pub epoch: u64,
}

impl GroupCheck<'_, '_> {
    /// Refuses `fop` if it relies on group 0, and gives what it creates to the anonymous group instead.
    pub(crate) async fn fop(&mut self, fop: &mut Fop) -> Checked {
        match fop {
            Fop::Lookup { parent, .. } => self.may(*parent, SEARCH).await,
            Fop::ReadDir { gfid, .. } => self.may(*gfid, READ).await,
            Fop::Open { gfid, flags } => self.may(*gfid, needs(*flags)).await,
            Fop::Symlink { parent: Gfid::INTENTS, .. } => self.intent(fop).await,
            Fop::MkDir { parent, gid, .. } | Fop::Symlink { parent, gid, .. } => self.create(*parent, gid).await,
            Fop::Create { parent, gid, mode, .. } | Fop::MkNod { parent, gid, mode, .. } => {
                self.create(*parent, gid).await?;
                if *gid == ROOT_GROUP && *mode & GROUP_EXECUTES != 0 {
                    *mode &= !SET_GID;
                }
                Ok(())
            }
            Fop::Link { parent, .. }
            | Fop::Unlink { parent, .. }
            | Fop::RmDir { parent, .. }
            | Fop::Point { parent, .. }
            | Fop::Leave { parent, .. } => self.may(*parent, CHANGE_NAMES).await,
            Fop::Rename { parent, name, new_parent, .. } => {
                self.may(*new_parent, CHANGE_NAMES).await?;
                if parent == new_parent { Ok(()) } else { self.move_out(*parent, name).await }
            }
            Fop::SetAttr { gfid, set } => {
                let attr = self.executor.attr(self.epoch, *gfid).await?;
                if set.gid == Some(ROOT_GROUP) && attr.gid != ROOT_GROUP {
                    return no(Errno::EPERM);
                }
                if set.gid.unwrap_or(attr.gid) == ROOT_GROUP {
                    set.mode = set.mode.map(|mode| mode & !SET_GID);
                }
                if set.size.is_some() || set.atime.is_some() || set.mtime.is_some() { self.may(*gfid, WRITE).await } else { Ok(()) }
            }
            // Truncating a striped file needs no open.
            Fop::Stripe { gfid, op } if !op.is_query() => self.may(*gfid, WRITE).await,
            Fop::GetXattr { gfid, name } if name.starts_with(b"user.") => self.may(*gfid, READ).await,
            Fop::SetXattr { gfid, name, .. } | Fop::RemoveXattr { gfid, name } if name.starts_with(b"user.") => {
                self.may(*gfid, WRITE).await
            }
            // These need no permission, an open file, the ownership, or a privilege. None of that comes from a group.
            Fop::GetAttr { .. } | Fop::ReadLink { .. } | Fop::StatFs | Fop::Stripe { .. } => Ok(()),
            Fop::GetXattr { .. } | Fop::ListXattr { .. } | Fop::SetXattr { .. } | Fop::RemoveXattr { .. } => Ok(()),
            Fop::Read { .. } | Fop::Lseek { .. } | Fop::Write { .. } | Fop::Append { .. } | Fop::Fallocate { .. } => Ok(()),
            Fop::Fsync { .. } | Fop::Release { .. } | Fop::Lock { .. } | Fop::KeepLocks { .. } => Ok(()),
            Fop::Objects { .. } | Fop::Changes { .. } | Fop::Inspect { .. } | Fop::Project { .. } => Ok(()),
        }
    }

    async fn may(&mut self, gfid: Gfid, want: u32) -> Checked {
        // Objects in there have their names in other groups, where the directory is checked.
        if gfid.is_per_group() {
            return Ok(());
        }
        let attr = self.executor.attr(self.epoch, gfid).await?;
        let is_permitted =
            attr.uid == self.who.user.uid || self.who.permits(&attr, self.executor.acl(self.epoch, gfid).await?.as_deref(), want);
        if is_permitted { Ok(()) } else { no(Errno::EACCES) }
    }

    async fn create(&mut self, parent: Gfid, gid: &mut u32) -> Checked {
        self.may(parent, CHANGE_NAMES).await?;
        let dir = self.executor.attr(self.epoch, parent).await?;
        if dir.mode & SET_GID != 0 {
            *gid = dir.gid;
        } else if (*gid, self.who.user.gid) == (ROOT_GROUP, ROOT_GROUP) {
            *gid = self.who.anonymous_gid;
        }
        Ok(())
    }

    /// A directory that gets another parent must be writable too, since its `..` changes.
    async fn move_out(&mut self, parent: Gfid, name: &Bytes) -> Checked {
        self.may(parent, CHANGE_NAMES).await?;
        match self.executor.query(self.epoch, Fop::Lookup { parent, name: name.clone() }).await? {
            Ok(Reply::Attr(moved)) if moved.kind == FileKind::Dir => self.may(moved.gfid, WRITE).await,
            _ => Ok(()),
        }
    }

    /// A server may finish the operation with its own rights, so the user's are checked when the intent is recorded.
    async fn intent(&mut self, fop: &Fop) -> Checked {
        let Some(intent) = Intent::recorded_by(fop) else { return no(Errno::EINVAL) };
        match intent.part {
            Part::Create(_) => Ok(()),
            Part::Permit(parent) => self.may(parent, CHANGE_NAMES).await,
            Part::Remove(link) => self.may(link.parent, CHANGE_NAMES).await,
            Part::Rename { slot, .. } | Part::Lock(slot) if slot.holder.is_some_and(|holder| holder.next.is_some()) => {
                self.move_out(slot.parent, &slot.name).await
            }
            Part::Rename { slot, .. } | Part::Lock(slot) => self.may(slot.parent, CHANGE_NAMES).await,
        }
    }
}
