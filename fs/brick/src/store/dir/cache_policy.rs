//! Keeps streams from filling a brick's page cache. Allocating pages is the largest CPU cost of a stream, and evicts other files.
//!
//! The first [`KEPT_BYTES`] of each file stay cached. Beyond them:
//!
//! | stream | policy |
//! |---|---|
//! | large appends to a fast disk | bypass the cache (`O_DIRECT`). Like any write, they are durable only after an fsync |
//! | other writes | secondaries evict behind the writeback, because a lone reader gets the primary's copy |
//! | a file's first sequential read | evict behind the reader. A file that is read again, or out of order, stays cached |

use super::thread_usage::reads_disk;
use brickraft_engine::io::BLOCK_BYTES;
use rustix::fs::{Advice, Mode, OFlags, fadvise};
use std::collections::VecDeque;
use std::fs::File;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const KEPT_BYTES: u64 = 32 << 20;
/// A stream is written back in windows of this size, so that little is left for its fsync. Its last two windows count as in use.
pub(super) const WINDOW_BYTES: u64 = 8 << 20;
/// A shorter write is never direct, and belongs to a stream only if it ends at EOF.
const LARGE_WRITE_BYTES: usize = 512 << 10;
/// A growing file has one write in flight, so direct writes pay only below this mean latency. A spinning disk needs longer.
const DIRECT_LATENCY_MAX: Duration = Duration::from_millis(8);
/// Direct writes pause for this long after a failure, or once a slow disk has cost them 1% of this time.
const DIRECT_PAUSE: Duration = Duration::from_secs(60);
/// Bounds the work of one eviction.
const EVICTION_BYTES_MAX: u64 = 256 << 20;
/// Files whose reads are tracked.
const FILES_MAX: usize = 1024;

/// What to evict behind a stream. Successive ranges overlap, because the kernel skips pages that are dirty or that a socket holds.
fn behind(stream: Range<u64>) -> Option<Range<u64>> {
    let start = stream.end.saturating_sub(EVICTION_BYTES_MAX).max(stream.start);
    Some(start..stream.end.saturating_sub(2 * WINDOW_BYTES)).filter(|range| !range.is_empty())
}

/// Drops the clean pages of a range. It may wait for the disk.
pub(super) fn evict(file: &File, range: &Range<u64>) {
    // Only a hint. A failed writeback is reported by the next fsync.
    let _ = fadvise(file, range.start, NonZeroU64::new(range.end - range.start), Advice::DontNeed);
}

/// The end of the window that a buffered write has completed, if it belongs to a stream. `size` is the file size after the write.
pub(super) fn completed_window(offset: u64, len: usize, size: u64) -> Option<u64> {
    let end = offset + len as u64;
    Some(end - end % WINDOW_BYTES).filter(|window_end| *window_end > offset && (len >= LARGE_WRITE_BYTES || end == size))
}

/// The policy for one brick's writes.
#[derive(Debug, Default)]
pub(super) struct CachePolicy {
    drops_behind: bool,
    /// How far recent direct writes have fallen behind [`DIRECT_LATENCY_MAX`].
    backlog: Duration,
    paused_until: Option<Instant>,
}

impl CachePolicy {
    pub const fn set_drop_behind(&mut self, is_on: bool) {
        self.drops_behind = is_on;
    }

    /// What to evict when the writeback of a stream has been started up to `end`.
    pub fn eviction(&self, end: u64) -> Option<Range<u64>> {
        behind(KEPT_BYTES..end).filter(|_| self.drops_behind)
    }

    /// A descriptor for this write, if it should be direct. Only appends are, so no reader has their range cached.
    pub fn open_direct(&self, file: &File, offset: u64, data: &[u8]) -> Option<File> {
        let is_aligned = (data.as_ptr().addr() | data.len() | offset as usize).is_multiple_of(BLOCK_BYTES);
        if offset < KEPT_BYTES || data.len() < LARGE_WRITE_BYTES || !is_aligned || self.is_paused(Instant::now()) {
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

    /// `is_complete`: all of it was written.
    pub fn direct_write_ended(&mut self, began: Instant, now: Instant, is_complete: bool) {
        self.backlog = (self.backlog + (now - began)).saturating_sub(DIRECT_LATENCY_MAX);
        if !is_complete || self.backlog > DIRECT_PAUSE / 100 {
            tracing::debug!(is_complete, backlog = ?self.backlog, "large writes use the page cache for a while");
            (self.backlog, self.paused_until) = (Duration::ZERO, Some(now + DIRECT_PAUSE));
        }
    }
}

/// Device, inode and mtime: an inode's number is reused, and a changed file counts as a new one.
type FileId = (u64, u64, i64, i64);

/// The cache policy for reads, which all bricks of a server share. It tracks the large files that were recently read from the disks.
#[derive(Debug, Default)]
pub struct ColdReads {
    /// In LRU order, newest first, with the range of the first sequential pass. `None` after a repeated or random read.
    files: Mutex<VecDeque<(FileId, Option<Range<u64>>)>>,
}

impl ColdReads {
    /// An empty table.
    #[must_use]
    pub const fn new() -> Self {
        Self { files: Mutex::new(VecDeque::new()) }
    }

    /// Runs `read`, which reads `file` at `offset` on the calling thread, and drops what lies behind a first pass. It may wait for the disk.
    pub fn read<T>(&self, file: &File, offset: u64, read: impl FnOnce() -> T) -> T {
        let (result, is_miss) = reads_disk(read);
        if is_miss
            && offset >= KEPT_BYTES
            && let Ok(stat) = file.metadata()
            && let Some(range) = self.missed((stat.dev(), stat.ino(), stat.mtime(), stat.mtime_nsec()), offset)
        {
            evict(file, &range);
        }
        result
    }

    /// Records a cache miss, and returns what to drop.
    fn missed(&self, id: FileId, offset: u64) -> Option<Range<u64>> {
        let mut files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        let known = files.iter().position(|(other, _)| *other == id).and_then(|index| files.remove(index));
        // Reads arrive out of order, the kernel reads ahead of them, and other copies serve some of them.
        let pass = known.map_or(Some(offset..offset), |(_, pass)| pass).filter(|pass| offset.abs_diff(pass.end) <= 2 * WINDOW_BYTES);
        let pass = pass.map(|pass| pass.start..pass.end.max(offset));
        files.truncate(FILES_MAX - 1);
        files.push_front((id, pass.clone()));
        behind(pass?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_engine::io::AlignedBuf;

    /// What the last of the misses at these MiB drops, in MiB.
    fn dropped(reads: &ColdReads, inode: u64, misses: impl IntoIterator<Item = u64>) -> Option<Range<u64>> {
        let ranges: Vec<_> = misses.into_iter().map(|mib| reads.missed((0, inode, 0, 0), mib << 20)).collect();
        ranges.last()?.as_ref().map(|range| range.start >> 20..range.end >> 20)
    }

    #[test]
    fn only_a_first_pass_in_order_is_dropped() {
        let reads = ColdReads::new();
        assert_eq!(dropped(&reads, 1, 40..=56), None);
        assert_eq!(dropped(&reads, 1, [60, 58]), Some(40..44));
        assert_eq!(dropped(&reads, 1, (60..=200).step_by(4)), Some(40..184));
        assert_eq!(dropped(&reads, 1, 32..300), None, "a second pass");
        assert_eq!(dropped(&reads, 2, (100..200).flat_map(|mib| [mib, mib - 50])), None, "two readers");
        assert_eq!(dropped(&reads, 3, [500, 90, 700, 710, 720]), None, "random reads");
    }

    #[test]
    fn the_least_recently_read_files_are_forgotten() {
        let reads = ColdReads::new();
        for inode in 0..=FILES_MAX as u64 {
            dropped(&reads, inode, [100]);
        }
        assert_eq!([1, 0].map(|inode| dropped(&reads, inode, 32..=50)), [None, Some(32..34)]);
    }

    #[test]
    fn streams_are_written_back_and_only_secondaries_evict_them() {
        let (mut policy, end) = (CachePolicy::default(), 64 << 20);
        let window = |len: usize, size| completed_window(end - len as u64, len, size);
        assert_eq!([window(100, end), window(100, 2 * end), window(1 << 20, 2 * end)], [Some(end), None, Some(end)]);
        assert_eq!((completed_window(end, 100, end + 100), policy.eviction(end)), (None, None));
        policy.set_drop_behind(true);
        assert_eq!([48, 64, 1000].map(|mib| policy.eviction(mib << 20)), [None, Some(32 << 20..48 << 20), Some(744 << 20..984 << 20)]);
    }

    #[test]
    fn only_large_aligned_appends_beyond_the_start_are_direct() {
        let (file, buffer) = (tempfile::tempfile().unwrap(), AlignedBuf::zeroed(2 * LARGE_WRITE_BYTES));
        let (data, end) = (buffer.as_slice(), 2 * KEPT_BYTES);
        let is_direct = |offset, data: &[u8]| CachePolicy::default().open_direct(&file, offset, data).is_some();
        assert!(!is_direct(0, data));
        file.set_len(end).unwrap();
        assert!(is_direct(end, data));
        assert!(!is_direct(KEPT_BYTES, data) && !is_direct(end + 1, data));
        assert!([&data[..BLOCK_BYTES], &data[..=LARGE_WRITE_BYTES], &data[1..=LARGE_WRITE_BYTES]].iter().all(|data| !is_direct(end, data)));
    }

    #[test]
    fn a_slow_disk_and_a_failure_pause_direct_writes_and_single_stalls_do_not() {
        let began = Instant::now();
        let after = |latencies_ms: &[u64], is_complete| {
            let mut policy = CachePolicy::default();
            latencies_ms.iter().for_each(|ms| policy.direct_write_ended(began, began + Duration::from_millis(*ms), is_complete));
            [began, began + 2 * DIRECT_PAUSE].map(|now| policy.is_paused(now))
        };
        assert_eq!(after(&[&[200][..], &[1; 100]].concat().repeat(10), true), [false, false]);
        assert_eq!(after(&[15; 90], true), [true, false]);
        assert_eq!(after(&[1], false), [true, false]);
    }
}
