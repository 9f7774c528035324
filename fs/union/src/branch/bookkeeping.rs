//! Where a local branch stores the union's extended attributes. In a user namespace, nobody can use `trusted.*`.

use crate::Res;
use crate::names::{XATTR_IMPURE, XATTR_NUMBER, XATTR_OVERLAY_OPAQUE, XATTR_OVERLAY_REDIRECT, XATTR_REDIRECT, is_private_xattr};
use brickraft_vocabulary::fop::Errno;

/// The inode number of the initial user namespace (`PROC_USER_INIT_INO`).
const INITIAL_NAMESPACE: u64 = 0xefff_fffd;

/// Each attribute with its unprivileged name. overlayfs and fuse-overlayfs hide that prefix too. The mark of a lazy copy has no such
/// name, because a union that overlooked it would read holes.
const USER_NAMES: [(&[u8], &[u8]); 5] = [
    (XATTR_NUMBER, b"user.overlay.brickraft.ino"),
    (XATTR_IMPURE, b"user.overlay.brickraft.impure"),
    (XATTR_OVERLAY_OPAQUE, b"user.overlay.opaque"),
    (XATTR_OVERLAY_REDIRECT, b"user.overlay.redirect"),
    (XATTR_REDIRECT, b"user.overlay.redirect"),
];

/// Whether this process runs in a user namespace other than the initial one.
#[must_use]
pub fn in_user_namespace() -> bool {
    rustix::fs::stat("/proc/self/ns/user").is_ok_and(|namespace| namespace.st_ino != INITIAL_NAMESPACE)
}

/// The namespace of the union's own attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bookkeeping {
    Trusted,
    User,
    /// The branch acts as if its file system had no extended attributes.
    Unavailable,
}

impl Bookkeeping {
    pub(super) fn new(userxattr: bool) -> Self {
        match (in_user_namespace(), userxattr) {
            (false, _) => Self::Trusted,
            (true, true) => Self::User,
            (true, false) => Self::Unavailable,
        }
    }

    /// The name on disk of any attribute.
    pub(super) fn stored(self, name: &[u8]) -> Res<&[u8]> {
        if self == Self::Trusted || !is_private_xattr(name, false) {
            return Ok(name);
        }
        USER_NAMES.iter().find(|(ours, _)| self == Self::User && *ours == name).map(|(_, stored)| *stored).ok_or(Errno::EOPNOTSUPP)
    }

    /// The inverse of [`Self::stored`].
    pub(super) fn shown(self, name: &[u8]) -> &[u8] {
        USER_NAMES.iter().find(|(_, stored)| self == Self::User && *stored == name).map_or(name, |(ours, _)| ours)
    }
}
