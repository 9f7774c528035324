//! Keeps the kernel's names through an outage.
//!
//! When the LOOKUP that revalidates a name fails, the kernel drops the name and detaches all mounts on and below it, in every namespace.
//! So a lookup that fails without showing that the name is gone is answered with the node that the kernel has, already expired. The error
//! goes to the caller's next request about that node, which is usually the GETATTR of the permission check.

use super::filesystem::Res;
use super::retries::LASTS;
use brickraft_vocabulary::fop::Errno;
use fuser::INodeNo;
use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

/// The errors that callers have not been given yet.
#[derive(Default)]
pub(super) struct FailedLookups {
    /// By thread and node, with their times. No request follows if the node is a mount point, so they expire.
    errors: Mutex<HashMap<(u32, INodeNo), (Errno, Instant)>>,
    /// Spares other requests the lock.
    has_errors: AtomicBool,
}

impl FailedLookups {
    pub(super) fn add(&self, thread: u32, ino: INodeNo, error: Errno) {
        let mut errors = self.errors.lock().expect("no panic holds it");
        errors.retain(|_, (_, at)| at.elapsed() < LASTS);
        errors.insert((thread, ino), (error, Instant::now()));
        self.has_errors.store(true, Relaxed);
    }

    /// Fails once if the thread's lookup of this node has just failed.
    pub(super) fn take(&self, thread: u32, ino: INodeNo) -> Res<()> {
        if !self.has_errors.load(Relaxed) {
            return Ok(());
        }
        let mut errors = self.errors.lock().expect("no panic holds it");
        errors.retain(|_, (_, at)| at.elapsed() < LASTS);
        self.has_errors.store(!errors.is_empty(), Relaxed);
        errors.remove(&(thread, ino)).map_or(Ok(()), |(error, _)| Err(error))
    }
}
