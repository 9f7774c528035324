//! io_uring, the log, Raft and the key-value store. No sockets, no FUSE.

pub use brickraft_driver::histogram;

#[doc(hidden)]
pub mod internal;
pub mod io;
pub mod kv;
pub mod member;
pub mod mountinfo;
pub mod raft;
mod shared;
pub mod types;
pub mod wal;

/// All of these seeds with `BRICKRAFT_SOAK=1`, and otherwise the first tenth.
#[cfg(test)]
fn seeds(all: std::ops::Range<u64>) -> std::ops::Range<u64> {
    if std::env::var_os("BRICKRAFT_SOAK").is_some() { all } else { all.start..all.start + (all.end - all.start).div_ceil(10) }
}
