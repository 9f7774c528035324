//! What was done in the last hour, in steps of a few seconds.

use serde::{Deserialize, Serialize};
use std::array::from_fn;
use std::collections::BTreeMap;

/// Operations, by three kinds. Of volumes: reads, writes, all others. Of the store: ranges, puts and deletes, transactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// How many there were.
    pub calls: [u64; 3],
    /// How long they took together, in microseconds.
    pub us: [u64; 3],
    /// Bytes of files that were read and written.
    pub bytes: [u64; 2],
}

impl Load {
    fn with(self, other: Self, join: fn(u64, u64) -> u64) -> Self {
        Self {
            calls: from_fn(|n| join(self.calls[n], other.calls[n])),
            us: from_fn(|n| join(self.us[n], other.us[n])),
            bytes: from_fn(|n| join(self.bytes[n], other.bytes[n])),
        }
    }

    /// Both together.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.with(other, u64::saturating_add)
    }

    /// What a counter has gained. One that has fallen began anew.
    #[must_use]
    pub fn since(self, before: Self) -> Self {
        let has_fallen = self.with(before, u64::max) != self;
        if has_fallen { self } else { self.with(before, u64::saturating_sub) }
    }
}

/// Loads by the end of their step, in seconds since 1970. Steps in which nothing was done are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History(BTreeMap<u64, Load>);

impl History {
    /// Seconds of a step. Steps end at multiples of it, so that those of several servers add up.
    pub const STEP_S: u64 = 5;
    /// An hour.
    const STEPS_MAX: u64 = 720;

    /// The end of the last step that is over at that second.
    #[must_use]
    pub const fn step(at: u64) -> u64 {
        at - at % Self::STEP_S
    }

    /// Whether nothing was done.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Counts a load in the last step that is over at that second.
    pub fn add(&mut self, at: u64, load: Load) {
        if load != Load::default() {
            let step = self.0.entry(Self::step(at)).or_default();
            *step = step.plus(load);
        }
    }

    /// Takes in what the same server tells later. What it has lost by a restart stays.
    pub fn update(&mut self, later: Self) {
        self.0.extend(later.0);
    }

    /// Forgets all but the hour before `now`; also what lies ahead, since clocks are set back.
    pub fn trim(&mut self, now: u64) {
        self.0.retain(|at, _| now.checked_sub(*at).is_some_and(|age| age < Self::STEPS_MAX * Self::STEP_S));
    }

    /// Those of several servers together.
    #[must_use]
    pub fn sum<'a>(all: impl Iterator<Item = &'a Self>) -> Self {
        let mut sum = Self::default();
        all.flat_map(|history| &history.0).for_each(|(at, load)| sum.add(*at, *load));
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reads(calls: u64) -> Load {
        Load { calls: [calls, 0, 0], us: [calls * 100, 0, 0], bytes: [calls * 4096, 0] }
    }

    #[test]
    fn an_hour_is_kept() {
        let mut history = History::default();
        (0..10_000).for_each(|at| history.add(at, reads(1)));
        history.trim(9_000);
        assert_eq!((history.0.len(), history.0.first_key_value()), (720, Some((&5405, &reads(5)))));
    }

    #[test]
    fn servers_add_up_and_what_is_told_twice_counts_once() {
        let of = |steps: &[(u64, u64)]| History(steps.iter().map(|(at, calls)| (*at, reads(*calls))).collect());
        let mut one = of(&[(5, 1), (10, 2)]);
        one.update(of(&[(10, 2), (15, 3)]));
        assert_eq!(History::sum([one, of(&[(15, 4)])].iter()), of(&[(5, 1), (10, 2), (15, 7)]));
    }

    #[test]
    fn a_counter_may_begin_anew() {
        assert_eq!((reads(7).since(reads(5)), reads(3).since(reads(5))), (reads(2), reads(3)));
    }
}
