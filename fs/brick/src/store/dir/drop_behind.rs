//! Drops a stream's data from the page cache once it is on the disk, where it did not [bypass it](super::direct_io).
//!
//! Secondaries do this, because a lone reader gets the primary's copy. The stream then reuses a few pages, instead of taking new ones
//! and evicting the files for which this server is the primary.

use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::num::NonZeroU64;
use std::ops::Range;

/// The start of a file stays cached, and so do smaller files.
pub(super) const KEPT_BYTES: u64 = 32 << 20;
/// The last bytes of a stream are probably still being written to the disk, or sent to the reader.
pub(super) const LAG_BYTES: u64 = 16 << 20;
/// The kernel skips pages that are not clean yet, so each range overlaps the ones before.
const RANGE_BYTES_MAX: u64 = 256 << 20;

/// What to drop when the writeback of a stream has been started up to `end`.
pub(super) fn range(end: u64) -> Option<Range<u64>> {
    Some(end.saturating_sub(RANGE_BYTES_MAX).max(KEPT_BYTES)..end.saturating_sub(LAG_BYTES)).filter(|range| !range.is_empty())
}

/// Drops the clean pages of a range. It may wait for the disk.
pub(super) fn evict(file: &File, range: &Range<u64>) {
    // Only a hint. A failed writeback is reported by the next fsync.
    let _ = fadvise(file, range.start, NonZeroU64::new(range.end - range.start), Advice::DontNeed);
}
