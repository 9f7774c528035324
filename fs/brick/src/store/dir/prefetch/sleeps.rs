//! The one system call of prefetching that has no safe wrapper.

/// How often the calling thread has slept. Preemption does not count, so a busy machine is not taken for a slow disk.
#[allow(unsafe_code, reason = "rustix has no getrusage")]
pub(super) fn sleeps() -> libc::c_long {
    // SAFETY: `rusage` consists of integers, for which zero is valid, and getrusage writes nothing but this struct.
    unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage);
        usage.ru_nvcsw
    }
}
