//! Keeps the resident memory of a volume's client close to what it has allocated.
//!
//! glibc spreads threads over eight arenas per CPU, and reuses a freed block only within its arena. Any of a mount's many threads may fill
//! the write-behind queue or the read-ahead window, so each arena would grow towards the limit that is meant for all of them together.

/// Makes threads that start from now on share one arena, unless the user has set `MALLOC_ARENA_MAX`. Each keeps its cache of small blocks.
#[allow(unsafe_code, reason = "rustix has no mallopt")]
pub(crate) fn use_one_arena() {
    #[cfg(target_env = "gnu")]
    if std::env::var_os("MALLOC_ARENA_MAX").is_none() {
        // SAFETY: it takes no pointer, and the parameter only affects which arena a new thread gets.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
    }
}
