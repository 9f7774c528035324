//! Open files: who opened each, whose rights hold for whatever goes through it, and the fencing token that was put on it.

use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::errseq::Cursor;
use fuser::INodeNo;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};

/// `ioctl(fd, FENCE_IOCTL, &token)`, the token a u64: `_IOW('B', 1, __u64)`. It raises the file's fence to the token, and
/// from then on what goes through the handle is refused with `ESTALE` once somebody raised the fence further.
pub const FENCE_IOCTL: u32 = 0x4008_4201;

#[derive(Clone, Copy, Debug)]
pub(super) struct Handle {
    pub(super) ino: INodeNo,
    pub(super) opener: User,
    /// 0: none.
    pub(super) token: u64,
    /// It created the file or may write to it.
    pub(super) writes: bool,
    /// It allows shared writable mappings.
    pub(super) maps: bool,
    /// Its writes bypass the kernel's cache.
    pub(super) is_direct: bool,
    /// Which errors of deferred or lost changes it has been told.
    pub(super) errors: Cursor,
}

/// The handles of a mount, by number.
#[derive(Debug, Default)]
pub(super) struct Handles {
    last: AtomicU64,
    open: RwLock<HashMap<u64, Handle>>,
}

impl Handles {
    /// A number for a new handle.
    pub(super) fn open(&self, handle: Handle) -> u64 {
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        self.open.write().unwrap_or_else(PoisonError::into_inner).insert(number, handle);
        number
    }

    pub(super) fn get(&self, number: u64) -> Option<Handle> {
        self.open.read().unwrap_or_else(PoisonError::into_inner).get(&number).copied()
    }

    pub(super) fn opener(&self, number: u64) -> Option<User> {
        self.get(number).map(|handle| handle.opener)
    }

    /// The handle's token; 0: none.
    pub(super) fn token(&self, number: u64) -> u64 {
        self.get(number).map_or(0, |handle| handle.token)
    }

    pub(super) fn update<T>(&self, number: u64, change: impl FnOnce(&mut Handle) -> T) -> Option<T> {
        self.open.write().unwrap_or_else(PoisonError::into_inner).get_mut(&number).map(change)
    }

    /// Whether a file may have dirty mapped pages. A mapping keeps its handle open.
    pub(super) fn may_map(&self, ino: INodeNo) -> bool {
        self.open.read().unwrap_or_else(PoisonError::into_inner).values().any(|handle| handle.ino == ino && handle.maps)
    }

    pub(super) fn close(&self, number: u64) {
        self.open.write().unwrap_or_else(PoisonError::into_inner).remove(&number);
    }
}
