//! Keeps the kernel's names through an outage.
//!
//! When the LOOKUP that revalidates a name fails, the kernel drops the name and detaches all mounts on and below it, in every namespace.
//! So a lookup that fails without showing that the name is gone is answered with the node that the kernel has, already expired. The error
//! goes to the caller's next request about that node, which is usually the GETATTR of the permission check.

use super::edge::Edge;
use super::filesystem::{Asker, Entry, Res};
use super::nodes::generation;
use super::retries::LASTS;
use brickraft_vocabulary::fop::{Errno, Gfid};
use fuser::INodeNo;
use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The errors that callers have not been given yet.
#[derive(Default)]
pub(super) struct FailedLookups {
    /// By thread and node, with their times. No request follows if the node is a mount point, so they expire.
    errors: Mutex<HashMap<(u32, INodeNo), (Errno, Instant)>>,
    /// Spares other requests the lock.
    has_errors: AtomicBool,
}

impl FailedLookups {
    fn add(&self, thread: u32, ino: INodeNo, error: Errno) {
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

impl Edge {
    /// The reply to a lookup that failed with `error`.
    pub(super) fn keep_name(&self, asker: Asker, parent: Gfid, name: &[u8], error: Errno) -> Res<Entry> {
        let may_pass = matches!(error, Errno::ENOTCONN | Errno::ETIMEDOUT | Errno::EINTR | Errno::EIO | Errno::EACCES);
        let (ino, attr) = may_pass.then(|| self.nodes.look_up_again(parent, name)).flatten().ok_or(error)?;
        // After this the kernel ignores the reply's attributes. An outdated size would truncate its pages.
        if self.cache.notifier.expire_attributes(ino).is_err() {
            self.nodes.forget(ino, 1);
            return Err(error);
        }
        self.failed_lookups.add(asker.pid, ino, error);
        Ok(Entry { ino, generation: generation(attr.gfid), name_ttl: Duration::ZERO, stat: self.stat(attr, Duration::ZERO) })
    }
}
