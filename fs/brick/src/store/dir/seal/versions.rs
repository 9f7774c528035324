//! The versions that this process has written to seals, or that another brick has confirmed.
//!
//! A lost inode write leaves an older inode whose seal is valid. It shows here as another version than the cached one. An object that
//! is not cached has to be compared with another copy.

use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::lru::Lru;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// They take up to 6 MiB.
const OBJECTS_MAX: usize = 1 << 16;

/// The mutex only keeps the store `Sync`.
pub struct VersionCache(Mutex<Lru<Gfid, u64>>);

impl Default for VersionCache {
    fn default() -> Self {
        Self(Mutex::new(Lru::new(OBJECTS_MAX)))
    }
}

impl VersionCache {
    fn lock(&self) -> MutexGuard<'_, Lru<Gfid, u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn get(&self, gfid: Gfid) -> Option<u64> {
        self.lock().get(gfid)
    }

    pub fn put(&self, gfid: Gfid, version: u64) {
        self.lock().put(gfid, version);
    }

    pub fn remove(&self, gfid: Gfid) {
        self.lock().remove(gfid);
    }

    /// The version that the object should have, if the disk has another one.
    pub fn lost(&self, gfid: Gfid, on_disk: u64) -> Option<u64> {
        self.get(gfid).filter(|cached| *cached != on_disk)
    }
}
