//! The versions that this process has written to seals, or that another brick has confirmed.
//!
//! A lost inode write leaves an older inode whose seal is valid. It shows here as another version than the cached one. A write that was
//! lost before that shows only in a comparison with another copy. An object is *confirmed* by such a comparison, or by its creation.

use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::lru::Lru;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// They take up to 7 MiB.
const OBJECTS_MAX: usize = 1 << 16;

#[derive(Clone, Copy)]
struct Cached {
    version: u64,
    is_confirmed: bool,
}

/// The mutex only keeps the store `Sync`.
pub struct VersionCache(Mutex<Lru<Gfid, Cached>>);

impl Default for VersionCache {
    fn default() -> Self {
        Self(Mutex::new(Lru::new(OBJECTS_MAX)))
    }
}

impl VersionCache {
    fn lock(&self) -> MutexGuard<'_, Lru<Gfid, Cached>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn is_confirmed(&self, gfid: Gfid) -> bool {
        self.lock().get(gfid).is_some_and(|cached| cached.is_confirmed)
    }

    /// A change since the comparison has cached a later version, which stays.
    pub fn confirm(&self, gfid: Gfid, compared: u64) {
        let version = self.lock().get(gfid).map_or(compared, |cached| cached.version);
        self.lock().put(gfid, Cached { version, is_confirmed: true });
    }

    pub fn put(&self, gfid: Gfid, version: u64) {
        let is_confirmed = self.is_confirmed(gfid);
        self.lock().put(gfid, Cached { version, is_confirmed });
    }

    pub fn remove(&self, gfid: Gfid) {
        self.lock().remove(gfid);
    }

    pub fn contradicts(&self, gfid: Gfid, on_disk: u64) -> bool {
        self.lock().get(gfid).is_some_and(|cached| cached.version != on_disk)
    }
}
