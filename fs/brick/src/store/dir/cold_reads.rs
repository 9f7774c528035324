//! Keeps the first sequential read of a large file from filling the page cache.
//!
//! Such a read, as by a backup or a copy, is seldom repeated. Dropping the data behind it lets the kernel reuse a few pages, instead of
//! taking new ones and evicting other files. A file that is read again, by a second reader or out of order, stays cached.

use super::drop_behind::{KEPT_BYTES, LAG_BYTES, evict};
use super::thread_usage::reads_disk;
use std::collections::VecDeque;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::{Mutex, PoisonError};

/// Files that are remembered. The least recently read one is forgotten.
const FILES_MAX: usize = 1024;

/// Device, inode and mtime: an inode's number is reused, and a changed file counts as a new one.
type FileId = (u64, u64, i64, i64);

/// The large files that a server has recently read from its disks.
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
        let pass = known.map_or(Some(offset..offset), |(_, pass)| pass).filter(|pass| offset.abs_diff(pass.end) <= LAG_BYTES);
        let pass = pass.map(|pass| pass.start..pass.end.max(offset));
        files.truncate(FILES_MAX - 1);
        files.push_front((id, pass.clone()));
        let Range { start, end } = pass?;
        let end = end.saturating_sub(LAG_BYTES);
        // The ranges overlap, because the kernel skips pages that a socket still holds, and folios that reach beyond a range.
        Some(end.saturating_sub(2 * LAG_BYTES).max(start)..end).filter(|range| !range.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_eq!(dropped(&reads, 1, (60..=200).step_by(4)), Some(152..184));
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
}
