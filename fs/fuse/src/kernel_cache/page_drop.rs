//! Drops pages for a WRITE that has not been answered, and that may itself hold the lock of one.
//!
//! FUSE does not tell whether it does. But once the earlier transfers of that page have ended, its lock can be held for long only by the
//! write or by a later READ, and both leave the right data. So a drop of that one page is awaited until it is done or blocked.

use super::notifier::Notifier;
use super::open_files::{OpenFile, State};
use super::refresh::{CROWDED_STALL_MAX, INTERRUPT_POLL};
use brickraft_vocabulary::caller::Caller;
use rustix::thread::{Pid, gettid};
use std::ops::Range;
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// The time between two looks at the dropping thread.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(2);
/// A thread that sleeps for so long waits for a request.
const BLOCKED_AFTER: Duration = Duration::from_millis(20);

/// Whether the write holds a page's lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lock {
    NotHeld,
    MayBeHeld,
}

fn is_runnable(thread: Pid) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/self/task/{}/stat", thread.as_raw_nonzero())).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('R'))
}

/// Returns false if the pages may still lack the write, as during a handover.
pub(super) fn drop_written(caller: &Caller, notifier: &Arc<Notifier>, file: &OpenFile, range: Range<u64>, lock: Lock) -> bool {
    let (ino, last, pages) = (file.ino, file.state().pages.begun, range.clone());
    let is_active = |state: &State| state.overlaps.is_active(last, &range);
    while is_active(&file.wait_while(INTERRUPT_POLL, is_active)) {
        if caller.is_interrupted(false) {
            return false;
        }
    }
    let (started, progress) = mpsc::channel();
    notifier.start_worker(move |kernel| {
        let _ = started.send(gettid());
        // It fails only if the inode or the mount is gone, and the pages with it.
        let _ = kernel.drop_pages(ino, pages);
    });
    let Ok(thread) = progress.recv() else { return false };
    let mut asleep = Duration::ZERO;
    while progress.recv_timeout(SAMPLE_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
        asleep = if is_runnable(thread) { Duration::ZERO } else { asleep + SAMPLE_INTERVAL };
        match lock {
            Lock::MayBeHeld if asleep >= BLOCKED_AFTER => break,
            // The READ that holds a lock may be queued behind waiting requests.
            Lock::NotHeld if asleep >= CROWDED_STALL_MAX => return false,
            _ => {}
        }
    }
    true
}
