//! The permission checks of Linux's VFS (fs/namei.c, fs/xattr.c), with the sysctls `fs.protected_*` at 1.

use crate::error::{Result, ensure};
use crate::session::Session;
use brickraft_vocabulary::acl::{READ, SEARCH, WRITE, XATTR_ACCESS, XATTR_DEFAULT, named_groups, permits};
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop};
use bytes::Bytes;

const SET_UID: u32 = 0o4000;
pub(crate) const SET_GID: u32 = 0o2000;
const STICKY: u32 = 0o1000;

pub(crate) const fn is_set_gid_program(mode: u32) -> bool {
    mode & SET_GID != 0 && mode & 0o010 != 0
}

/// Whether the mode and the ACL give the user all of the rights `want`.
pub(crate) fn has_access(session: &Session, object: &Attr, want: u32) -> Result<bool> {
    let (who, user) = (&session.identity, session.identity.user);
    if who.acts_as_owner(object) {
        return Ok(who.is_root() || permits(object, None, user, want));
    }
    let get_acl = || session.data(&Fop::GetXattr { gfid: object.gfid, name: Bytes::from_static(XATTR_ACCESS) });
    // Linux ignores an ACL whose mask is empty.
    let acl = match (object.mode & 0o070 != 0).then(get_acl).transpose() {
        Err(Errno::ENODATA | Errno::EOPNOTSUPP) => None,
        acl => acl?,
    };
    let has_entry = |gid: &u32| *gid == object.gid || acl.iter().flat_map(|acl| named_groups(acl)).any(|named| named == *gid);
    let permits_group = |gid| permits(object, acl.as_deref(), User { gid, ..user }, want);
    Ok(who.groups().filter(has_entry).map(permits_group).max().unwrap_or_else(|| permits_group(user.gid)))
}

pub(crate) fn may_access(session: &Session, object: &Attr, want: u32) -> Result<()> {
    ensure(has_access(session, object, want)?, Errno::EACCES)
}

pub(crate) fn may_create(session: &Session, dir: &Attr) -> Result<()> {
    may_access(session, dir, WRITE | SEARCH)
}

/// Checks the removal of a name from `dir`. The attributes of its object are needed only in a sticky directory.
pub(crate) fn may_remove(session: &Session, dir: &Attr, object: impl FnOnce() -> Result<Attr>) -> Result<()> {
    may_create(session, dir)?;
    let who = &session.identity;
    ensure(dir.mode & STICKY == 0 || who.acts_as_owner(dir) || who.acts_as_owner(&object()?), Errno::EPERM)
}

/// Refuses to follow a link, or to reuse a file, that another user has put into a directory like /tmp.
pub(crate) fn may_trust(session: &Session, dir: &Attr, object: &Attr) -> Result<()> {
    let is_shared = dir.mode & STICKY != 0 && dir.mode & WRITE != 0;
    ensure(!is_shared || [session.identity.user.uid, dir.uid].contains(&object.uid), Errno::EACCES)
}

pub(crate) fn may_link(session: &Session, object: &Attr) -> Result<()> {
    let is_plain = object.kind == FileKind::File && object.mode & SET_UID == 0 && !is_set_gid_program(object.mode);
    ensure(session.identity.acts_as_owner(object) || (is_plain && has_access(session, object, READ | WRITE)?), Errno::EPERM)
}

/// `want` is `READ` or `WRITE`.
pub(crate) fn may_use_xattr(session: &Session, object: &Attr, name: &[u8], want: u32) -> Result<()> {
    let (who, reads) = (&session.identity, want == READ);
    let denied = if reads { Errno::ENODATA } else { Errno::EPERM };
    match name {
        XATTR_ACCESS | XATTR_DEFAULT => ensure(reads || who.acts_as_owner(object), denied),
        _ if name.starts_with(b"security.") => ensure(reads || who.is_root(), denied),
        _ if name.starts_with(b"trusted.") => ensure(who.is_root(), denied),
        _ if name.starts_with(b"user.") => {
            let is_open_dir = object.kind == FileKind::Dir && (reads || object.mode & STICKY == 0 || who.acts_as_owner(object));
            ensure(object.kind == FileKind::File || is_open_dir, denied)?;
            may_access(session, object, want)
        }
        _ => Err(Errno::EOPNOTSUPP),
    }
}
