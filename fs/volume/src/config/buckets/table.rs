//! Making, reading and checking a table.

use crate::config::record::{BucketRange, BucketTable};
use brickraft_vocabulary::fop::Bucket;
use std::fmt;

/// Buckets of a volume.
pub const BUCKETS: usize = 1 << 16;

/// Why a table cannot be used, or made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TableError {
    /// A bucket is in no range, or in several.
    #[error("the table of buckets is damaged: bucket {0:04x} does not lie in exactly one range")]
    Torn(usize),
    /// A range names a group that the volume does not have.
    #[error("the table of buckets is damaged: bucket {bucket:04x} lies in group {group}, and the volume has {groups}")]
    NoGroup {
        /// The range's first.
        bucket: u16,
        /// As named there.
        group: usize,
        /// How many there are.
        groups: usize,
    },
    /// A group that is to be struck off the list holds something.
    #[error("group {0} still holds buckets")]
    InUse(usize),
    /// All weights are 0.
    #[error("no group of the volume is available to hold data")]
    NoRoom,
}

impl BucketTable {
    /// The first table of a volume whose groups have these weights (bytes that fit, for one; 0 for a group that is to hold nothing).
    /// Each group has one range, and is within one bucket of its share.
    ///
    /// # Errors
    /// All weights are 0.
    pub fn for_weights(weights: &[u64]) -> Result<Self, TableError> {
        let sum: u128 = weights.iter().map(|w| u128::from(*w)).sum();
        if sum == 0 {
            return Err(TableError::NoRoom);
        }
        let mut owners = Vec::with_capacity(BUCKETS);
        let mut upto = 0;
        for (group, weight) in weights.iter().enumerate() {
            upto += u128::from(*weight);
            owners.resize(usize::try_from(upto * BUCKETS as u128 / sum).unwrap_or(BUCKETS), group);
        }
        Ok(Self { version: 1, ranges: ranges(&owners) })
    }

    /// Whether each bucket is in exactly one range, ranges ascend, and there are `groups` groups or more than are named.
    ///
    /// # Errors
    /// What is wrong first.
    pub fn check(&self, groups: usize) -> Result<(), TableError> {
        let mut next = 0;
        for range in &self.ranges {
            if usize::from(range.first) != next || range.last < range.first {
                return Err(TableError::Torn(next.min(usize::from(range.first))));
            }
            if range.group >= groups {
                return Err(TableError::NoGroup { bucket: range.first, group: range.group, groups });
            }
            next = usize::from(range.last) + 1;
        }
        if next == BUCKETS { Ok(()) } else { Err(TableError::Torn(next)) }
    }

    /// The next version, in which all of `buckets` lie in `group`.
    #[must_use]
    pub fn with_all(&self, buckets: std::ops::RangeInclusive<u16>, group: usize) -> Self {
        let mut owners: Vec<usize> = (0..BUCKETS).map(|bucket| self.group_of(Bucket(number(bucket)))).collect();
        owners[usize::from(*buckets.start())..=usize::from(*buckets.end())].fill(group);
        Self { version: self.version + 1, ranges: ranges(&owners) }
    }

    /// The next version, in which `bucket` lies in `group`.
    #[must_use]
    pub fn with(&self, bucket: Bucket, group: usize) -> Self {
        let mut ranges: Vec<BucketRange> = Vec::with_capacity(self.ranges.len() + 2);
        let at = self.ranges.partition_point(|r| r.last < bucket.0);
        ranges.extend(&self.ranges[..at]);
        if let Some(old) = self.ranges.get(at) {
            let left = bucket.0.checked_sub(1).filter(|last| *last >= old.first);
            let right = bucket.0.checked_add(1).filter(|first| *first <= old.last);
            ranges.extend(left.map(|last| BucketRange { last, ..*old }));
            ranges.push(BucketRange { first: bucket.0, last: bucket.0, group });
            ranges.extend(right.map(|first| BucketRange { first, ..*old }));
            ranges.extend(&self.ranges[at + 1..]);
        }
        ranges.dedup_by(|next, range| {
            let joins = next.group == range.group;
            if joins {
                range.last = next.last;
            }
            joins
        });
        Self { version: self.version + 1, ranges }
    }

    /// The next version, for a volume from whose list the empty group number `gone` was struck: those behind it move up.
    ///
    /// # Errors
    /// The group holds buckets.
    pub fn without(&self, gone: usize) -> Result<Self, TableError> {
        if self.ranges.iter().any(|r| r.group == gone) {
            return Err(TableError::InUse(gone));
        }
        let ranges = self.ranges.iter().map(|r| BucketRange { group: r.group - usize::from(r.group > gone), ..*r }).collect();
        Ok(Self { version: self.version + 1, ranges })
    }

    /// The group of each bucket, if the table is sound.
    pub(super) fn owners(&self, groups: usize) -> Result<Vec<usize>, TableError> {
        self.check(groups)?;
        let mut owners = Vec::with_capacity(BUCKETS);
        for range in &self.ranges {
            owners.resize(usize::from(range.last) + 1, range.group);
        }
        Ok(owners)
    }
}

/// The fewest ranges that say the same as a list of each bucket's group.
pub(super) fn ranges(owners: &[usize]) -> Vec<BucketRange> {
    let mut first = 0;
    let runs = owners.chunk_by(|a, b| a == b);
    runs.map(|run| {
        let from = first;
        first += run.len();
        BucketRange { first: number(from), last: number(first - 1), group: run[0] }
    })
    .collect()
}

/// A bucket's number from its place in a list of all.
pub(super) fn number(place: usize) -> u16 {
    u16::try_from(place).expect("at most 65,536 buckets")
}

/// Buckets as on the bricks, in hexadecimal: `0000-7fff in group 0, 8000-ffff in group 1`.
impl fmt::Display for BucketTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, BucketRange { first, last, group }) in self.ranges.iter().enumerate() {
            let comma = if n == 0 { "" } else { ", " };
            write!(f, "{comma}{first:04x}-{last:04x} in group {group}")?;
        }
        Ok(())
    }
}
