//! Stops serving without losing a request, for a handover.
//!
//! A thread that reads the device, and a free entry of a ring, can receive a request at any moment, and execve(2) would lose it. Linux has no
//! way to withdraw either without that race. So during a pause every request is *parked* unanswered, and another process sends *filler*
//! requests until all threads or entries hold one. From then on the kernel queues new requests by itself, and the parked ones are the only
//! ones to pass on. The order in which the kernel picks entries does not matter.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A filler reads this attribute of the mount point. The kernel checks no permission for `system.`, so no server is involved.
pub const FILLER_XATTR: &str = "system.brickraft.filler";

/// A request that was received and has had no effect yet.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Parked {
    /// As it was read from the device.
    Device(Bytes),
    /// In this entry of this queue.
    Ring(u16, usize),
}

type Retry = Box<dyn FnOnce() + Send>;

/// Held for each thread that reads requests from the device, and for each such request that is answered later.
pub(super) type Worker = Arc<()>;

/// See the module's text.
#[derive(Default)]
pub(super) struct Pause {
    is_on: AtomicBool,
    parked: Mutex<Vec<(Parked, Retry)>>,
    workers: Worker,
}

impl std::fmt::Debug for Pause {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pause").field("is_on", &self.is_on).finish_non_exhaustive()
    }
}

impl Pause {
    fn locked(&self) -> MutexGuard<'_, Vec<(Parked, Retry)>> {
        self.parked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    pub(super) fn begin(&self) {
        self.is_on.store(true, Ordering::Relaxed);
    }

    /// Serves the parked requests after all.
    pub(super) fn end(&self) {
        self.is_on.store(false, Ordering::Relaxed);
        let parked = std::mem::take(&mut *self.locked());
        parked.into_iter().for_each(|(_, retry)| retry());
    }

    /// Calls `retry` when the pause ends, or at once if it has ended.
    pub(super) fn park(&self, request: Parked, retry: impl FnOnce() + Send + 'static) {
        let mut parked = self.locked();
        if self.is_on() {
            return parked.push((request, Box::new(retry)));
        }
        drop(parked);
        retry();
    }

    pub(super) fn worker(&self) -> Worker {
        Arc::clone(&self.workers)
    }

    /// The parked requests, and how many [`Worker`]s there are.
    pub(super) fn parked(&self) -> (Vec<Parked>, usize) {
        let parked = self.locked();
        (parked.iter().map(|(request, _)| request.clone()).collect(), Arc::strong_count(&self.workers) - 1)
    }
}
