//! Measures how a piece of work uses the disk, by the kernel's counters for the calling thread.

use std::time::{Duration, Instant};

/// Runs `work`, and returns how long it took if the thread had to sleep, else zero. Preemption does not count, so a busy machine is not
/// taken for a slow disk.
pub(super) fn disk_wait<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let (before, began) = (usage().ru_nvcsw, Instant::now());
    let result = work();
    (result, if usage().ru_nvcsw == before { Duration::ZERO } else { began.elapsed() })
}

/// Runs `work`, and returns whether it started a read from a disk. The kernel's read-ahead counts too.
pub(super) fn reads_disk<T>(work: impl FnOnce() -> T) -> (T, bool) {
    let before = usage().ru_inblock;
    (work(), usage().ru_inblock != before)
}

#[allow(unsafe_code, reason = "rustix has no getrusage")]
fn usage() -> libc::rusage {
    // SAFETY: `rusage` consists of integers, for which zero is valid, and getrusage writes nothing but this struct.
    unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage);
        usage
    }
}
