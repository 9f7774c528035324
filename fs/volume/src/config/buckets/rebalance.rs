//! The next table, after groups came, are to be emptied, or changed their weight or what they hold.

use super::layout::{Layout, Run, Side};
use super::table::{BUCKETS, TableError};
use super::{Loads, RANGES_MAX, SLACK_BUCKETS, SLACK_PERCENT};
use crate::config::record::BucketTable;
use std::collections::BTreeSet;

/// So many of the fullest groups are looked at when a group needs another range.
const GIVERS_MAX: usize = 8;
/// Steps bring groups nearer to their shares, so few are needed; with weights and buckets chosen by an enemy they might go in circles.
const STEPS_MAX: usize = 4 * BUCKETS;

impl BucketTable {
    /// The next version, in which each group has its share by weight; the module's text says how near, and what moves. A group of
    /// weight 0 is emptied. The same version, if nothing is to be moved.
    ///
    /// # Errors
    /// This table is damaged, names a group behind the last weight, or all weights are 0.
    pub fn rebalanced(&self, weights: &[u64], loads: &Loads) -> Result<Self, TableError> {
        let loads = &loads.capped(weights.iter().filter(|w| **w > 0).count());
        let ranges_max = self.ranges.len().max(RANGES_MAX);
        let mut slack_times = 1;
        loop {
            let mut balance = Balance::new(self, weights, loads, slack_times)?;
            for leaving in (0..weights.len()).filter(|g| weights[*g] == 0) {
                balance.empty(leaving);
            }
            if slack_times > 1 {
                balance.join(RANGES_MAX / 4 * 3);
            }
            balance.level();
            let ranges = balance.layout.into_ranges();
            if ranges.len() <= ranges_max {
                let changed = u64::from(ranges != self.ranges);
                return Ok(Self { version: self.version + changed, ranges });
            }
            // Moves more, in larger pieces. In the end nobody is beyond his slack, and nothing is cut.
            slack_times *= 2;
        }
    }
}

/// Buckets of one range that may change their group.
#[derive(Clone, Copy, Debug)]
struct Step {
    run: Run,
    from: usize,
    to: usize,
}

#[derive(Debug)]
struct Balance<'a> {
    loads: &'a Loads,
    layout: Layout,
    /// By how much each group holds more than its share.
    over: Vec<i64>,
    /// How much that may be, either way.
    slack: Vec<i64>,
    /// Groups that may hold something, the emptiest first.
    by_over: BTreeSet<(i64, usize)>,
    /// Those beyond their slack, with how far, but for those that cannot be helped.
    beyond: BTreeSet<(i64, usize)>,
}

impl<'a> Balance<'a> {
    fn new(table: &BucketTable, weights: &[u64], loads: &'a Loads, slack_times: i64) -> Result<Self, TableError> {
        let layout = Layout::new(table, weights.len())?;
        let sum: u128 = weights.iter().map(|w| u128::from(*w)).sum();
        if sum == 0 {
            return Err(TableError::NoRoom);
        }
        // Right but for the last bits, which are less than any bucket that holds something.
        let shares: Vec<f64> = weights.iter().map(|w| loads.total() as f64 * (*w as f64 / sum as f64)).collect();
        let least = loads.total() as f64 / BUCKETS as f64 * SLACK_BUCKETS;
        let slack = shares.iter().map(|share| (share * SLACK_PERCENT / 100.0).max(least) as i64 * slack_times).collect();
        let held = |group| layout.runs(group).map(|run| loads.of(run.first, run.last) as i64).sum::<i64>();
        let over: Vec<i64> = shares.iter().enumerate().map(|(group, share)| held(group) - *share as i64).collect();
        let by_over = (0..weights.len()).filter(|g| weights[*g] > 0).map(|g| (over[g], g)).collect();
        let mut balance = Self { loads, layout, over, slack, by_over, beyond: BTreeSet::new() };
        for group in 0..weights.len() {
            balance.change(group, 0);
        }
        Ok(balance)
    }

    fn empty(&mut self, leaving: usize) {
        while let (Some(run), Some((_, emptiest))) = (self.layout.first(leaving), self.by_over.first().copied()) {
            let step = self.gift(leaving).unwrap_or(Step { run: run.outermost(Side::First), from: leaving, to: emptiest });
            self.take(step);
        }
    }

    /// Brings each group to its share as long as one is beyond its slack.
    fn level(&mut self) {
        for _ in 0..STEPS_MAX {
            let Some((far, group)) = self.beyond.last().copied() else { return };
            let (Some((_, emptiest)), Some((_, fullest))) = (self.by_over.first().copied(), self.by_over.last().copied()) else { return };
            let step = if self.over[group] > 0 {
                self.gift(group).or_else(|| self.single(group, emptiest))
            } else {
                self.wish(group).or_else(|| self.single(fullest, group))
            };
            match step {
                Some(step) => self.take(step),
                None => _ = self.beyond.remove(&(far, group)),
            }
        }
    }

    /// Gives the lightest ranges to neighbours until there are `ranges`, as far as everyone's slack allows.
    fn join(&mut self, ranges: usize) {
        let all = (0..self.over.len()).flat_map(|from| self.layout.runs(from).map(move |run| (run, from)));
        let mut all: Vec<_> = all.map(|(run, from)| (self.load(run), run, from)).collect();
        all.sort_unstable_by_key(|(load, run, _)| (*load, run.first));
        for (load, run, from) in all {
            if self.layout.ranges() <= ranges {
                return;
            }
            let room = |to: usize| self.slack[to] - self.over[to] - load as i64;
            let beside = self.layout.beside(run).into_iter().flatten().map(|(group, _)| group);
            let to = beside.max_by_key(|to| room(*to)).filter(|to| room(*to) >= 0);
            // What was joined meanwhile is longer.
            let stands = self.layout.runs(from).any(|r| r == run);
            if let Some(to) = to.filter(|_| stands && self.over[from] + self.slack[from] >= load as i64) {
                self.take(Step { run, from, to });
            }
        }
    }

    /// What a group that has too much best gives, and to whom: to a neighbour, which costs no range, else to the emptiest.
    fn gift(&self, from: usize) -> Option<Step> {
        let room = |to: usize| self.spare(-self.over[to], self.slack[to], self.by_over.first().map(|(over, group)| (-over, *group)));
        let fit = |to: usize| self.over[from].min(room(to));
        let beside = self.layout.runs(from).flat_map(|run| {
            let beside = self.layout.beside(run).map(|beside| beside.map(|(to, _)| to).filter(|to| self.may_hold(*to)));
            Side::BOTH.into_iter().zip(beside).filter_map(move |(side, to)| self.piece(run, side, from, to?, fit(to?)))
        });
        beside.max_by_key(|step| self.load(step.run)).or_else(|| {
            let (_, to) = *self.by_over.first()?;
            let ends = self.layout.runs(from).flat_map(|run| Side::BOTH.map(|side| self.piece(run, side, from, to, fit(to))));
            ends.flatten().max_by_key(|step| self.load(step.run))
        })
    }

    /// What a group that has too little best takes, and from whom: from a neighbour, which costs no range, else where two groups
    /// meet that can both spare something.
    fn wish(&self, to: usize) -> Option<Step> {
        let spare = |from: usize| self.spare(self.over[from], self.slack[from], self.by_over.last().copied());
        let fit = |from: usize| (-self.over[to]).min(spare(from));
        let beside = self.layout.runs(to).flat_map(|run| {
            let beside = Side::BOTH.into_iter().zip(self.layout.beside(run));
            beside.filter_map(|(side, beside)| beside.and_then(|(from, run)| self.piece(run, side.other(), from, to, fit(from))))
        });
        beside.max_by_key(|step| self.load(step.run)).or_else(|| {
            let givers = self.by_over.iter().rev().take(GIVERS_MAX).map(|(_, from)| *from).filter(|from| *from != to);
            let ends = givers.flat_map(|from| self.layout.runs(from).map(move |run| (from, run))).flat_map(|(from, run)| {
                let beside = Side::BOTH.into_iter().zip(self.layout.beside(run));
                beside.filter_map(move |(side, beside)| {
                    let step = self.piece(run, side, from, to, fit(from))?;
                    let more = beside.map_or(0, |(next, run)| fit(next).clamp(0, self.load(run) as i64));
                    Some((self.load(step.run) as i64 + more, step))
                })
            });
            ends.max_by_key(|(much, _)| *much).map(|(_, step)| step)
        })
    }

    /// How far a group may go that is `off` its share in the one direction, for the sake of one that is off in the other: back to its
    /// share if it must change anyway. Who need not does it once nobody must (`farthest` is the group most off), but farther, so that
    /// few groups are touched.
    fn spare(&self, off: i64, slack: i64, farthest: Option<(i64, usize)>) -> i64 {
        let some_must = farthest.is_some_and(|(off, group)| off > self.slack[group]);
        match off > slack {
            true => off,
            false if some_must => 0,
            false => off + slack,
        }
    }

    /// The lightest bucket at an end of a range, if it brings the two groups nearer to each other.
    fn single(&self, from: usize, to: usize) -> Option<Step> {
        let ends = self.layout.runs(from).flat_map(|run| Side::BOTH.map(|side| run.outermost(side)));
        let run = ends.min_by_key(|run| self.load(*run))?;
        ((self.load(run) as i64) < self.over[from] - self.over[to]).then_some(Step { run, from, to })
    }

    /// As much from an end of `run` as weighs at most `fit`, if there is any.
    fn piece(&self, run: Run, side: Side, from: usize, to: usize, fit: i64) -> Option<Step> {
        let run = run.end(side, u64::try_from(fit).ok()?, &self.loads.before)?;
        Some(Step { run, from, to })
    }

    fn may_hold(&self, group: usize) -> bool {
        self.by_over.contains(&(self.over[group], group))
    }

    fn load(&self, run: Run) -> u64 {
        self.loads.of(run.first, run.last)
    }

    fn take(&mut self, Step { run, from, to }: Step) {
        self.layout.assign(run, to);
        let load = self.load(run) as i64;
        self.change(from, -load);
        self.change(to, load);
    }

    fn change(&mut self, group: usize, by: i64) {
        let far = |over: i64| over.abs() - self.slack[group];
        let old = self.over[group];
        self.over[group] += by;
        self.beyond.remove(&(far(old), group));
        // Not there: a group that is being emptied.
        if self.by_over.remove(&(old, group)) {
            self.by_over.insert((old + by, group));
            if far(old + by) > 0 {
                self.beyond.insert((far(old + by), group));
            }
        }
    }
}
