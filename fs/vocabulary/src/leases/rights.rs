//! What a lease covers, and when two uses of an object conflict.

use crate::fop::{Bucket, Gfid};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The bit that stands for all content, so that the usual case needs no allocation.
const WHOLE: u8 = 16;
const ALL_BYTES: Range<u64> = 0..u64::MAX;

/// A bucket, or one object in it. A bucket sorts before its objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct Scope {
    /// The bucket.
    pub bucket: Bucket,
    /// `None`: all of its objects.
    pub object: Option<Gfid>,
}

impl From<Bucket> for Scope {
    fn from(bucket: Bucket) -> Self {
        Self { bucket, object: None }
    }
}

impl From<Gfid> for Scope {
    fn from(gfid: Gfid) -> Self {
        Self { bucket: gfid.bucket(), object: Some(gfid) }
    }
}

/// A set of the parts of an object that can be leased separately.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parts {
    bits: u8,
    /// Sorted, not empty and not adjacent. There are none with [`WHOLE`].
    ranges: Vec<Range<u64>>,
}

impl Parts {
    /// The empty set.
    pub const NONE: Self = Self::of(0);
    /// The mode, the owner, the extended attributes and the project.
    pub const PERMISSIONS: Self = Self::of(1);
    /// The existing names that lead to the object.
    pub const LINKS: Self = Self::of(2);
    /// The size, the times and the link count.
    pub const ATTRIBUTES: Self = Self::of(4);
    /// The extents of a striped file.
    pub const LAYOUT: Self = Self::of(8);
    /// All data of a file, or the set of names in a directory.
    pub const CONTENT: Self = Self::of(WHOLE);
    /// What stat(2) shows: permissions and attributes.
    pub const STAT: Self = Self::of(1 | 4);
    /// What ordinary writes leave alone: permissions, links and layout.
    pub const STABLE: Self = Self::of(1 | 2 | 8);
    /// Everything.
    pub const ALL: Self = Self::of(2 * WHOLE - 1);

    const fn of(bits: u8) -> Self {
        Self { bits, ranges: Vec::new() }
    }

    /// A range of a file's data.
    #[must_use]
    pub fn bytes(range: Range<u64>) -> Self {
        match range {
            ALL_BYTES => Self::CONTENT,
            _ if range.is_empty() => Self::NONE,
            _ => Self { bits: 0, ranges: vec![range] },
        }
    }

    /// The ranges of content.
    #[must_use]
    pub fn ranges(&self) -> &[Range<u64>] {
        if self.bits & WHOLE == 0 { &self.ranges } else { std::slice::from_ref(&ALL_BYTES) }
    }

    /// The smallest range that contains all of them.
    #[must_use]
    pub fn span(&self) -> Option<Range<u64>> {
        Some(self.ranges().first()?.start..self.ranges().last()?.end)
    }

    /// Whether a set that came from the network keeps the type's invariants.
    pub(super) fn is_valid(&self) -> bool {
        let is_sorted = self.ranges.iter().flat_map(|range| [range.start, range.end]).is_sorted_by(|a, b| a < b);
        is_sorted && self.bits < if self.ranges.is_empty() { 2 * WHOLE } else { WHOLE }
    }

    /// Whether it is the empty set.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.bits == 0 && self.ranges.is_empty()
    }

    /// Whether `other` is a subset.
    #[must_use]
    pub fn contains(&self, other: &Self) -> bool {
        let has = |range: &Range<u64>| self.ranges().iter().any(|own| own.start <= range.start && range.end <= own.end);
        other.bits & !self.bits == 0 && other.ranges.iter().all(has)
    }

    /// The union.
    #[must_use]
    pub fn with(mut self, other: &Self) -> Self {
        self.bits |= other.bits;
        for range in other.ranges.iter().filter(|_| self.bits & WHOLE == 0) {
            let merged =
                self.ranges.partition_point(|own| own.end < range.start)..self.ranges.partition_point(|own| own.start <= range.end);
            let union = self.ranges[merged.clone()].iter().fold(range.clone(), |a, b| a.start.min(b.start)..a.end.max(b.end));
            self.ranges.splice(merged, [union]);
        }
        if self.ranges() == [ALL_BYTES] { Self::of(self.bits | WHOLE) } else { self }
    }

    /// The difference.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        let bits = self.bits & !other.bits;
        if other.ranges.is_empty() {
            return Self { bits, ranges: if other.bits & WHOLE == 0 { self.ranges.clone() } else { Vec::new() } };
        }
        let mut ranges = Vec::new();
        for &Range { mut start, end } in self.ranges() {
            let first = other.ranges.partition_point(|hole| hole.end <= start);
            for hole in other.ranges[first..].iter().take_while(|hole| hole.start < end) {
                ranges.extend((start < hole.start).then_some(start..hole.start));
                start = hole.end;
            }
            ranges.extend((start < end).then_some(start..end));
        }
        Self { bits: bits & !WHOLE, ranges }
    }

    /// The intersection.
    #[must_use]
    pub fn within(&self, other: &Self) -> Self {
        self.without(&self.without(other))
    }

    /// The largest range that contains `range` and none of this set's content.
    pub(super) fn gap_around(&self, range: &Range<u64>) -> Self {
        let free = Self::CONTENT.without(self);
        free.ranges().iter().find(|gap| gap.start <= range.start && range.end <= gap.end).cloned().map_or(Self::NONE, Self::bytes)
    }
}

/// The parts of an object that a mount may cache and change without asking, or that an operation reads and changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Rights {
    /// No other mount changes these.
    pub read: Parts,
    /// No other mount reads or changes these. Only [`Parts::ATTRIBUTES`] can have several writers: the size only grows, and the mtime
    /// is that of the write that arrives last. An operation that sets them also reads them.
    pub write: Parts,
}

impl Rights {
    /// Everything.
    pub const ALL: Self = Self::new(Parts::ALL, Parts::ALL);

    /// See the fields.
    #[must_use]
    pub const fn new(read: Parts, write: Parts) -> Self {
        Self { read, write }
    }

    /// Only to read.
    #[must_use]
    pub const fn read(parts: Parts) -> Self {
        Self::new(parts, Parts::NONE)
    }

    /// To read and to write.
    #[must_use]
    pub fn exclusive(parts: Parts) -> Self {
        Self::new(parts.clone(), parts)
    }

    /// Whether there are none.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.read.is_empty() && self.write.is_empty()
    }

    /// Whether there is any right to write.
    #[must_use]
    pub const fn writes(&self) -> bool {
        !self.write.is_empty()
    }

    /// Whether `other` is a subset.
    #[must_use]
    pub fn contains(&self, other: &Self) -> bool {
        self.read.contains(&other.read) && self.write.contains(&other.write)
    }

    /// Adds `other`.
    pub fn add(&mut self, other: &Self) {
        let Self { read, write } = std::mem::take(self);
        *self = Self::new(read.with(&other.read), write.with(&other.write));
    }

    /// The difference.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        Self::new(self.read.without(&other.read), self.write.without(&other.write))
    }

    /// Those of these rights that cannot be held while another mount has `other`.
    #[must_use]
    pub fn conflict(&self, other: &Self) -> Self {
        let excludes_writers = || other.write.without(&Parts::ATTRIBUTES).with(&other.read);
        Self::new(self.read.within(&other.write), if self.writes() { self.write.within(&excludes_writers()) } else { Parts::NONE })
    }

    /// The smallest range that contains all content that is read or written.
    pub(super) fn span(&self) -> Option<Range<u64>> {
        self.read.span().into_iter().chain(self.write.span()).reduce(|a, b| a.start.min(b.start)..a.end.max(b.end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bits 0 to 3 of `mask` are bytes, bit 4 is the rest of the file, and bit 5 is the permissions.
    fn parts(mask: u64) -> Parts {
        let part = |bit| if bit == 5 { Parts::PERMISSIONS } else { Parts::bytes(bit..if bit == 4 { u64::MAX } else { bit + 1 }) };
        (0..6).filter(|bit| mask >> bit & 1 == 1).fold(Parts::NONE, |all, bit| all.with(&part(bit)))
    }

    #[test]
    fn set_operations_agree_with_those_on_bits() {
        for (a, b) in (0..64).flat_map(|a| (0..64).map(move |b| (a, b))) {
            let (left, right) = (parts(a), parts(b));
            assert!(left.is_valid());
            assert_eq!(left.contains(&right), b & !a == 0);
            assert_eq!([left.without(&right), left.within(&right), left.with(&right)], [a & !b, a & b, a | b].map(parts));
        }
    }

    #[test]
    fn overlapping_ranges_are_invalid() {
        assert!(!Parts { bits: 0, ranges: vec![0..5, 3..9] }.is_valid());
    }
}
