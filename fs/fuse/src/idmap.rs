//! Mounts of which idmapped bind mounts can be made (`FUSE_ALLOW_IDMAP`, Linux 6.12).
//!
//! The kernel then names the caller only as the owner of a new object. All other requests are anonymous, also where nothing is mapped.
//! The kernel checks permissions, `credentials` finds out the rest, and to the servers all callers are root.

use super::filesystem::Asker;
use brickraft_vocabulary::caller::User;
use fuser::InitFlags;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// `FUSE_INVALID_UIDGID`.
pub(super) const ANONYMOUS: User = User { uid: u32::MAX, gid: u32::MAX };

#[derive(Default)]
pub(super) struct Idmap {
    is_wanted: AtomicBool,
    /// An anonymous request has come. That also tells a process that has resumed the mount.
    is_on: AtomicBool,
}

impl Idmap {
    pub(super) fn set_wanted(&self, is_wanted: bool) {
        self.is_wanted.store(is_wanted, Relaxed);
    }

    pub(super) fn capability(&self) -> InitFlags {
        if self.is_wanted.load(Relaxed) { InitFlags::FUSE_ALLOW_IDMAP } else { InitFlags::empty() }
    }

    /// Notes the caller of a lookup.
    pub(super) fn note(&self, asker: Asker) {
        if asker.is_anonymous() && !self.is_on.load(Relaxed) {
            self.is_on.store(true, Relaxed);
        }
    }

    /// Splits a request that creates an object into its caller and the object's owner. The caller is as anonymous as in its other
    /// requests, because deferred changes are batched by user.
    pub(super) fn creator(&self, asker: Asker) -> (Asker, User) {
        (if self.is_on.load(Relaxed) { Asker { user: ANONYMOUS, ..asker } } else { asker }, asker.user)
    }
}
