//! Byte ranges of a file.

/// Disk space is rounded outward to multiples of this, so that file systems with different block sizes can be compared.
pub const BLOCK_BYTES: u64 = 4096;
/// Ranges in a [`RangeSet`]. Beyond, the closest neighbours are joined.
const RANGES_MAX: usize = 4096;

/// Byte ranges as (start, end), sorted and apart.
pub type Ranges = Vec<(u64, u64)>;

/// The changed ranges of a file, in bounded memory. It may cover more than was added, never less.
#[derive(Clone, Debug, Default)]
pub struct RangeSet(rangemap::RangeSet<u64>);

impl RangeSet {
    /// All of a file.
    #[must_use]
    pub fn whole() -> Self {
        Self(std::iter::once(0..u64::MAX).collect())
    }

    /// Adds `start..end`.
    pub fn add(&mut self, (start, end): (u64, u64)) {
        self.0.extend((start < end).then_some(start..end));
        if self.0.len() > RANGES_MAX {
            let mut all = self.to_vec();
            coarsen(&mut all, RANGES_MAX / 2);
            self.0 = all.into_iter().map(|(start, end)| start..end).collect();
        }
    }

    /// Whether no range was added.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The bytes that it covers. A range to the end of the file counts as `open_ended`.
    #[must_use]
    pub fn bytes(&self, open_ended: u64) -> u64 {
        self.0.iter().map(|range| if range.end == u64::MAX { open_ended } else { range.end - range.start }).fold(0, u64::saturating_add)
    }

    /// The ranges.
    #[must_use]
    pub fn to_vec(&self) -> Ranges {
        self.0.iter().map(|range| (range.start, range.end)).collect()
    }
}

/// The parts of `ranges` that are not in `others`. Both are sorted and apart.
#[must_use]
pub fn subtract(ranges: &[(u64, u64)], others: &[(u64, u64)]) -> Ranges {
    let mut left = Vec::new();
    for &(mut at, end) in ranges {
        let first = others.partition_point(|other| other.1 <= at);
        for &(from, to) in others[first..].iter().take_while(|other| other.0 < end) {
            if from > at {
                left.push((at, from));
            }
            at = at.max(to);
        }
        if at < end {
            left.push((at, end));
        }
    }
    left
}

/// Cuts ranges to `start..end`, sorts them, and joins those that touch.
#[must_use]
pub fn normalize(ranges: Ranges, start: u64, end: u64) -> Ranges {
    let mut ranges: Ranges = ranges.into_iter().map(|(from, to)| (from.max(start), to.min(end))).filter(|(from, to)| from < to).collect();
    merge(&mut ranges);
    ranges
}

/// Sorts ranges, and joins those that touch.
pub fn merge(ranges: &mut Ranges) {
    ranges.sort_unstable();
    ranges.dedup_by(|next, last| {
        let touches = next.0 <= last.1;
        if touches {
            last.1 = last.1.max(next.1);
        }
        touches
    });
}

/// Sorts ranges and joins those that touch; then those with the smallest gaps between them, until there are at most `max`.
#[doc(hidden)]
pub fn coarsen(ranges: &mut Ranges, max: usize) {
    merge(ranges);
    let Some(last) = ranges.len().checked_sub(max.max(1).saturating_add(1)) else { return };
    // The position breaks ties between equal gaps.
    let gap = |before: &(u64, u64), after: &(u64, u64)| (after.0 - before.1, after.0);
    let mut gaps: Vec<_> = ranges.windows(2).map(|pair| gap(&pair[0], &pair[1])).collect();
    let widest = *gaps.select_nth_unstable(last).1;
    *ranges = ranges.chunk_by(|before, after| gap(before, after) <= widest).map(|run| (run[0].0, run[run.len() - 1].1)).collect();
}

/// The start of the block that holds `offset`.
#[must_use]
pub const fn round_down(offset: u64) -> u64 {
    offset / BLOCK_BYTES * BLOCK_BYTES
}

/// The first block boundary at or after `offset`.
#[must_use]
pub fn round_up(offset: u64) -> u64 {
    offset.checked_next_multiple_of(BLOCK_BYTES).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_joined_and_stay_few_without_losing_a_byte() {
        let mut set = RangeSet::default();
        [(10, 20), (30, 40), (50, 60), (20, 35)].into_iter().for_each(|range| set.add(range));
        assert_eq!(set.to_vec(), [(10, 40), (50, 60)]);
        let starts = (0..3 * RANGES_MAX as u64).map(|n| 100 + n * n * 2);
        starts.clone().for_each(|start| set.add((start, start + 1)));
        assert!(set.0.len() <= RANGES_MAX);
        assert!(starts.into_iter().all(|start| set.0.contains(&start)));
    }
}
