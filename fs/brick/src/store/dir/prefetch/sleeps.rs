//! Measures how long a piece of work waits for the disk.

use std::time::{Duration, Instant};

/// Runs `work`, and returns how long it took if the thread had to sleep, else zero.
pub(super) fn disk_wait<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let (before, began) = (sleeps(), Instant::now());
    let result = work();
    (result, if sleeps() == before { Duration::ZERO } else { began.elapsed() })
}

/// How often the calling thread has slept. Preemption does not count, so a busy machine is not taken for a slow disk.
#[allow(unsafe_code, reason = "rustix has no getrusage")]
fn sleeps() -> libc::c_long {
    // SAFETY: `rusage` consists of integers, for which zero is valid, and getrusage writes nothing but this struct.
    unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage);
        usage.ru_nvcsw
    }
}
