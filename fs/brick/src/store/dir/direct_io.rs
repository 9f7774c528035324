//! Decides which writes bypass the page cache (`O_DIRECT`).
//!
//! Filling the page cache is the largest CPU cost of a stream. But a file has one write in flight at a time, so a direct stream waits for
//! the disk at each write. It pays only on a disk that answers quickly. A slow or busy one gets the larger requests of writeback instead.
//!
//! Only appends are direct, so no reader has their range cached. Like any write, they are durable only after an fsync.

use super::drop_behind::KEPT_BYTES;
use brickraft_engine::io::BLOCK_BYTES;
use rustix::fs::{Mode, OFlags};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

/// Shorter writes would pay the disk's latency for too little data.
const BYTES_MIN: usize = 512 << 10;
/// The time that a write may take on average. A spinning disk needs longer if it has to seek, or to wait for a rotation.
const LATENCY_MAX: Duration = Duration::from_millis(8);
/// How far writes may fall behind that rate in a row, so that a single stall does not count.
const BACKLOG_MAX: Duration = Duration::from_millis(500);
/// How long the page cache is used after that, or after a failure. Much longer than [`BACKLOG_MAX`], which each new try may cost.
const PAUSE: Duration = Duration::from_secs(60);

/// The state of one brick's disk.
#[derive(Debug, Default)]
pub(super) struct DirectIo {
    backlog: Duration,
    paused_until: Option<Instant>,
}

impl DirectIo {
    /// A descriptor for this write, if it should be direct.
    pub(super) fn open(&self, file: &File, offset: u64, data: &[u8]) -> Option<File> {
        let is_aligned = (data.as_ptr().addr() | data.len() | offset as usize).is_multiple_of(BLOCK_BYTES);
        if offset < KEPT_BYTES || data.len() < BYTES_MIN || !is_aligned || self.is_paused(Instant::now()) {
            return None;
        }
        file.metadata().ok().filter(|metadata| metadata.len() <= offset)?;
        // The flag belongs to the open file, which readers share.
        let (path, flags) = (format!("/proc/self/fd/{}", file.as_raw_fd()), OFlags::WRONLY | OFlags::DIRECT | OFlags::CLOEXEC);
        rustix::fs::open(path, flags, Mode::empty()).ok().map(File::from)
    }

    fn is_paused(&self, now: Instant) -> bool {
        self.paused_until.is_some_and(|until| now < until)
    }

    /// Records the end of a direct write. `is_complete`: all of it was written.
    pub(super) fn ended(&mut self, began: Instant, now: Instant, is_complete: bool) {
        self.backlog = (self.backlog + (now - began)).saturating_sub(LATENCY_MAX);
        if !is_complete || self.backlog > BACKLOG_MAX {
            tracing::debug!(is_complete, backlog = ?self.backlog, "large writes use the page cache for a while");
            *self = Self { backlog: Duration::ZERO, paused_until: Some(now + PAUSE) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_engine::io::AlignedBuf;

    #[test]
    fn only_large_aligned_appends_beyond_the_start_are_direct() {
        let (file, buffer) = (tempfile::tempfile().unwrap(), AlignedBuf::zeroed(2 * BYTES_MIN));
        let (data, end) = (buffer.as_slice(), 2 * KEPT_BYTES);
        let is_direct = |offset, data: &[u8]| DirectIo::default().open(&file, offset, data).is_some();
        assert!(!is_direct(0, data));
        file.set_len(end).unwrap();
        assert!(is_direct(end, data));
        assert!(!is_direct(KEPT_BYTES, data) && !is_direct(end + 1, data));
        assert!([&data[..BLOCK_BYTES], &data[..=BYTES_MIN], &data[1..=BYTES_MIN]].iter().all(|data| !is_direct(end, data)));
    }

    #[test]
    fn a_slow_disk_and_a_failure_pause_direct_writes_and_single_stalls_do_not() {
        let began = Instant::now();
        let after = |latencies_ms: &[u64], is_complete| {
            let mut direct = DirectIo::default();
            latencies_ms.iter().for_each(|ms| direct.ended(began, began + Duration::from_millis(*ms), is_complete));
            [began, began + 2 * PAUSE].map(|now| direct.is_paused(now))
        };
        assert_eq!(after(&[&[200][..], &[1; 100]].concat().repeat(10), true), [false, false]);
        assert_eq!(after(&[15; 80], true), [true, false]);
        assert_eq!(after(&[1], false), [true, false]);
    }
}
