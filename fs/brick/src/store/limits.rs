//! What a brick's file system can hold. File systems differ, and a replica group accepts only what all its bricks can store.

use brickraft_vocabulary::fop::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, TimeSpec};
use serde::{Deserialize, Serialize};

/// The fixed limits of a file system; free space is not among them. The encoding is in FORMAT.md, "Limits".
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// The longest name.
    pub name_bytes: u64,
    /// The longest target of a symbolic link.
    pub symlink_bytes: u64,
    /// The largest file.
    pub file_bytes: u64,
    /// The most names of one file, not counting the link in the index.
    pub links: u64,
    /// The largest extended attribute, as [`xattr_cost`] counts it.
    pub xattr_bytes: u64,
    /// The most that all extended attributes of one object may cost together.
    pub xattrs_bytes: u64,
    /// The earliest timestamp, in seconds since 1970.
    pub time_min: i64,
    /// The latest timestamp.
    pub time_max: i64,
    /// The granularity of timestamps, from 1 to 1,000,000,000.
    pub time_step_ns: u32,
    /// Whether fallocate can reserve space.
    pub reserves: bool,
    /// Whether fallocate can punch holes.
    pub punches: bool,
    /// Whether fallocate can zero a range.
    pub zeroes: bool,
}

impl Limits {
    /// No limit at all.
    pub const NONE: Self = Self {
        name_bytes: u64::MAX,
        symlink_bytes: u64::MAX,
        file_bytes: u64::MAX,
        links: u64::MAX,
        xattr_bytes: u64::MAX,
        xattrs_bytes: u64::MAX,
        time_min: i64::MIN,
        time_max: i64::MAX,
        time_step_ns: 1,
        reserves: true,
        punches: true,
        zeroes: true,
    };

    /// What both file systems can hold.
    #[must_use]
    pub fn intersect(self, other: Self) -> Self {
        Self {
            name_bytes: self.name_bytes.min(other.name_bytes),
            symlink_bytes: self.symlink_bytes.min(other.symlink_bytes),
            file_bytes: self.file_bytes.min(other.file_bytes),
            links: self.links.min(other.links),
            xattr_bytes: self.xattr_bytes.min(other.xattr_bytes),
            xattrs_bytes: self.xattrs_bytes.min(other.xattrs_bytes),
            time_min: self.time_min.max(other.time_min),
            time_max: self.time_max.min(other.time_max),
            // Granularities are powers of ten, so the coarser is a multiple of the finer.
            time_step_ns: self.time_step_ns.max(other.time_step_ns),
            reserves: self.reserves && other.reserves,
            punches: self.punches && other.punches,
            zeroes: self.zeroes && other.zeroes,
        }
    }

    /// The timestamp that is stored for `time`. Like Linux, this clamps and rounds down, and does not fail.
    #[must_use]
    pub fn clamp_time(&self, time: TimeSpec) -> TimeSpec {
        let sec = time.sec.max(self.time_min).min(self.time_max);
        let at_limit = sec == self.time_min || sec == self.time_max;
        TimeSpec { sec, nsec: if at_limit { 0 } else { time.nsec - time.nsec % self.time_step_ns.max(1) } }
    }

    /// Whether fallocate works with these `FALLOC_*` flags.
    #[must_use]
    pub const fn supports_fallocate(&self, mode: u32) -> bool {
        match mode & !FALLOC_KEEP_SIZE {
            0 => self.reserves,
            FALLOC_PUNCH_HOLE => self.punches,
            FALLOC_ZERO_RANGE => self.zeroes,
            _ => true,
        }
    }
}

/// The space that an extended attribute takes on ext4, the file system with the least of it: a header, the name without its
/// namespace, and the value.
#[must_use]
pub fn xattr_cost(name: &[u8], value_bytes: usize) -> u64 {
    const HEADER_BYTES: usize = 16;
    let suffix = name.splitn(2, |b| *b == b'.').last().unwrap_or_default();
    (HEADER_BYTES + suffix.len().next_multiple_of(4) + value_bytes.next_multiple_of(4)) as u64
}
