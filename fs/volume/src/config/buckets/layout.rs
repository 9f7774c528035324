//! A table while it is being changed.

use super::table::{self, TableError, number};
use crate::config::record::{BucketRange, BucketTable};
use std::collections::BTreeMap;

/// Neighbouring buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) first: u16,
    pub(super) last: u16,
}

/// Which group holds which buckets, by bucket and by group.
#[derive(Debug)]
pub(super) struct Layout {
    owners: Vec<usize>,
    /// Each group's ranges, first bucket to last. No two are neighbours.
    runs: Vec<BTreeMap<u16, u16>>,
    /// Of all groups.
    ranges: usize,
}

impl Layout {
    pub(super) fn new(table: &BucketTable, groups: usize) -> Result<Self, TableError> {
        let owners = table.owners(groups)?;
        let (mut runs, mut ranges) = (vec![BTreeMap::new(); groups], 0);
        for range in table::ranges(&owners) {
            runs[range.group].insert(range.first, range.last);
            ranges += 1;
        }
        Ok(Self { owners, runs, ranges })
    }

    pub(super) fn ranges(&self) -> usize {
        self.ranges
    }

    pub(super) fn into_ranges(self) -> Vec<BucketRange> {
        table::ranges(&self.owners)
    }

    /// A group's ranges.
    pub(super) fn runs(&self, group: usize) -> impl Iterator<Item = Run> {
        self.runs[group].iter().map(|(first, last)| Run { first: *first, last: *last })
    }

    /// One of a group's ranges.
    pub(super) fn first(&self, group: usize) -> Option<Run> {
        self.runs(group).next()
    }

    /// The ranges before and behind `run`, each with its group.
    pub(super) fn beside(&self, run: Run) -> [Option<(usize, Run)>; 2] {
        let range = |bucket: u16| {
            let group = self.owners[usize::from(bucket)];
            let (first, last) = self.runs[group].range(..=bucket).next_back().expect("each bucket is in a range");
            (group, Run { first: *first, last: *last })
        };
        [run.first.checked_sub(1).map(range), run.last.checked_add(1).map(range)]
    }

    /// `run`, which lies in one range, goes to the group `to`.
    pub(super) fn assign(&mut self, run: Run, to: usize) {
        let from = self.owners[usize::from(run.first)];
        let (first, last) = self.runs[from].range(..=run.first).next_back().map(|(f, l)| (*f, *l)).expect("each bucket is in a range");
        debug_assert!(run.last <= last && from != to);
        let mut joined = run;
        for (group, beside) in self.beside(run).into_iter().flatten().filter(|(group, _)| *group == to) {
            self.runs[group].remove(&beside.first);
            self.ranges -= 1;
            joined = Run { first: joined.first.min(beside.first), last: joined.last.max(beside.last) };
        }
        self.runs[from].remove(&first);
        if first < run.first {
            self.runs[from].insert(first, run.first - 1);
            self.ranges += 1;
        }
        if run.last < last {
            self.runs[from].insert(run.last + 1, last);
            self.ranges += 1;
        }
        self.runs[to].insert(joined.first, joined.last);
        self.owners[usize::from(run.first)..=usize::from(run.last)].fill(to);
    }
}

impl Run {
    /// Of its buckets those that follow each other from the first, or to the last, and weigh at most `wanted` together, by what the
    /// buckets before each bucket weigh. None if the outermost weighs more.
    pub(super) fn end(self, side: Side, wanted: u64, before: &[u64]) -> Option<Self> {
        let (first, end) = (usize::from(self.first), usize::from(self.last) + 1);
        match side {
            Side::First => {
                let fit = before[first + 1..=end].partition_point(|upto| upto - before[first] <= wanted);
                (fit > 0).then(|| Self { last: number(first + fit - 1), ..self })
            }
            Side::Last => {
                let unfit = before[first..end].partition_point(|upto| before[end] - upto > wanted);
                (first + unfit < end).then(|| Self { first: number(first + unfit), ..self })
            }
        }
    }

    /// The outermost bucket.
    pub(super) fn outermost(self, side: Side) -> Self {
        match side {
            Side::First => Self { last: self.first, ..self },
            Side::Last => Self { first: self.last, ..self },
        }
    }
}

/// An end of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    First,
    Last,
}

impl Side {
    /// In the order of [`Layout::beside`].
    pub(super) const BOTH: [Self; 2] = [Self::First, Self::Last];

    pub(super) fn other(self) -> Self {
        if self == Self::First { Self::Last } else { Self::First }
    }
}
