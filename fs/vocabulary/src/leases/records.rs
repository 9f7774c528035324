//! The ranges that a process which writes records at a fixed stride will need next, in a file or in one of its chunks.

use super::{Parts, RANGES_MAX, Rights};
use crate::stripe::UNIT;

/// Ranges in one request. The primary recalls a lease that has more, before it adds any.
const WANTED_RANGES_MAX: usize = RANGES_MAX - 1;

/// The record that is being written, and those that follow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Records {
    /// Of the first one. It may begin before offset 0.
    end: u64,
    len: u64,
    stride: u64,
    /// The object has the first of every so many units.
    width: u64,
}

impl Records {
    /// `None` unless there are gaps between the records.
    #[must_use]
    pub fn new(start: u64, len: u64, stride: u64) -> Option<Self> {
        (1..stride).contains(&len).then_some(Self { end: start.checked_add(len)?, len, stride, width: 1 })
    }

    /// Their parts in the chunk that has the first record's byte `at` at `offset`, in an extent of `width` chunks.
    #[must_use]
    pub fn in_chunk(self, at: u64, offset: u64, width: usize) -> Option<Self> {
        let width = width as u64;
        let shifted = (offset / UNIT).checked_mul(width * UNIT)?.checked_add(offset % UNIT)?;
        Some(Self { end: shifted.checked_add(self.end.checked_sub(at)?)?, width, ..self })
    }

    /// The rights to write as many of them as one request may ask for.
    #[must_use]
    pub fn rights(self) -> Rights {
        let row = self.width * UNIT;
        let in_object = |at: u64| at / row * UNIT + (at % row).min(UNIT);
        let ends = std::iter::successors(Some(self.end), |end| end.checked_add(self.stride)).take(WANTED_RANGES_MAX * self.width as usize);
        let ranges = ends.map(|end| in_object(end.saturating_sub(self.len))..in_object(end)).filter(|range| !range.is_empty());
        Rights::new(Parts::NONE, ranges.take(WANTED_RANGES_MAX).fold(Parts::ATTRIBUTES, |all, range| all.with(&Parts::bytes(range))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fop::Bucket;
    use crate::stripe::Extent;

    #[test]
    fn a_chunk_is_asked_for_exactly_the_pieces_that_its_extent_gives_it() {
        for (width, len, stride) in
            [(1, 9, 40), (2, 47_008, 16 * 47_008), (3, 300_000, 700_001), (4, 5 * UNIT + 1, 7 * UNIT), (2, 10, 2 * UNIT)]
        {
            let buckets = (0..width).map(Bucket).collect();
            let extent = Extent { id: 1, start: 8 * UNIT + 5, end: u64::MAX, buckets, holes: 0, has_garbage: false };
            let pieces = |start: u64| {
                let starts = std::iter::successors(Some(start), |at| Some(extent.locate(*at).2)).take_while(move |at| *at < start + len);
                starts
                    .map(|at| (at, extent.locate(at)))
                    .map(move |(at, (chunk, offset, end))| (at, chunk, offset, end.min(start + len) - at))
            };
            let first = 10 * UNIT - 5;
            for (at, chunk, offset, _) in pieces(first) {
                let wanted = Records::new(first, len, stride).unwrap().in_chunk(at, offset, width.into()).unwrap().rights().write;
                let own = (0..200).flat_map(|number| pieces(first + number * stride)).filter(|piece| piece.1 == chunk);
                let all = own.fold(Parts::NONE, |all, (_, _, offset, len)| all.with(&Parts::bytes(offset..offset + len)));
                assert_eq!(
                    wanted.ranges(),
                    all.within(&Parts::bytes(0..wanted.span().unwrap().end)).ranges(),
                    "{width} {len} {stride} {at}"
                );
                assert!((WANTED_RANGES_MAX / 2..RANGES_MAX).contains(&wanted.ranges().len()), "{wanted:?}");
            }
        }
    }

    #[test]
    fn records_end_at_the_largest_offset() {
        let far = u64::MAX / 4;
        assert_eq!(Records::new(2 * far, 9, far).unwrap().rights().write.ranges(), [2 * far..2 * far + 9, 3 * far..3 * far + 9]);
        assert_eq!([(0, 9, 9), (0, 0, 9), (u64::MAX, 1, 9)].map(|(start, len, stride)| Records::new(start, len, stride)), [None; 3]);
    }
}
