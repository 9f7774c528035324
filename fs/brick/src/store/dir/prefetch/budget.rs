//! Decides whether a worker is worth its cost. Handing work over takes two thread switches and repeats its system calls.
//!
//! | the brick | gets workers for |
//! |---|---|
//! | has its metadata cached | nothing |
//! | waits for a slow disk | everything |
//! | waits for a fast disk | queries, while there are several at once. Changes run in order, so they gain little |

use std::time::Duration;

/// About what a hand-over costs. The brick's thread may wait this long for each operation, on average.
const HAND_OVER: Duration = Duration::from_micros(50);
/// The most that can be saved up, and the most debt. One seek of a spinning disk uses it up.
const BALANCE_MAX: Duration = Duration::from_millis(4);
/// A solid-state disk answers within this time, and a seek takes longer.
const FAST_WAIT: Duration = Duration::from_millis(2);
/// So many waits change the verdict on a disk.
const VOTES: i8 = 4;

/// What a prefetch is for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Work {
    /// It is known not to be cached. Otherwise the kernel cannot tell: a listing, or a name without a cached entry.
    pub(super) is_cold: bool,
    pub(super) is_change: bool,
}

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct WaitBudget {
    /// Token buckets of time for which the brick's thread may wait, by [`Work::is_cold`]: most other work does not wait, and would hide a
    /// slow disk. Each holds its balance plus [`BALANCE_MAX`], so a brick that was just opened starts in debt.
    levels: [Duration; 2],
    /// Fast waits minus slow ones, of the last few. A mean would follow the outliers of a busy processor.
    fast_votes: i8,
}

impl WaitBudget {
    /// Whether `work` may run without a prefetch.
    pub(super) fn allows(&self, work: Work) -> bool {
        self.levels[usize::from(work.is_cold)] > BALANCE_MAX || (work.is_change && self.is_fast())
    }

    /// `work` or its prefetch has waited this long for the disk; zero if all was cached.
    pub(super) fn charge(&mut self, work: Work, waited: Duration) {
        if !waited.is_zero() {
            self.fast_votes = (self.fast_votes + if waited < FAST_WAIT { 1 } else { -1 }).clamp(0, 2 * VOTES);
        }
        let level = &mut self.levels[usize::from(work.is_cold)];
        *level = (*level + HAND_OVER).saturating_sub(waited).min(2 * BALANCE_MAX);
    }

    /// The brick had nothing else to do during a prefetch. On a fast disk the hand-over then only added latency, so the next few
    /// operations run without one. The prefetch after them shows whether the brick has become busy.
    pub(super) fn was_idle(&mut self, work: Work) {
        if self.is_fast() {
            self.levels[usize::from(work.is_cold)] = 2 * BALANCE_MAX;
        }
    }

    const fn is_fast(&self) -> bool {
        self.fast_votes > VOTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUERY: Work = Work { is_cold: true, is_change: false };
    const CHANGE: Work = Work { is_cold: true, is_change: true };

    /// How many of 1,000 operations get a prefetch, if every `period`th one waits for `micros`.
    fn prefetches(budget: &mut WaitBudget, work: Work, (micros, period): (u64, u32), is_idle: bool) -> usize {
        let is_prefetched = |n: &u32| {
            let prefetch = !budget.allows(work);
            budget.charge(work, Duration::from_micros(if n.is_multiple_of(period) { micros } else { 0 }));
            if prefetch && is_idle {
                budget.was_idle(work);
            }
            prefetch
        };
        (0..1000).filter(is_prefetched).count()
    }

    #[test]
    fn a_slow_or_busy_disk_gets_workers() {
        let count = |work, waits, is_idle| prefetches(&mut WaitBudget::default(), work, waits, is_idle);
        assert_eq!(count(QUERY, (4000, 1), true), 1000);
        assert_eq!(count(CHANGE, (4000, 32), true), 1000, "an inode block for every 32 files");
        assert_eq!(count(QUERY, (150, 1), false), 1000);
    }

    #[test]
    fn a_warm_brick_or_a_single_client_of_a_fast_disk_mostly_does_without() {
        let count = |work, waits, is_idle| prefetches(&mut WaitBudget::default(), work, waits, is_idle);
        assert!(count(QUERY, (0, 1), false) < 100);
        assert!(count(CHANGE, (150, 1), false) < 10);
        assert!((10..100).contains(&count(QUERY, (150, 1), true)), "some must look for other clients");
    }

    #[test]
    fn a_disk_that_becomes_slow_gets_workers_again() {
        let mut budget = WaitBudget::default();
        prefetches(&mut budget, CHANGE, (150, 1), true);
        assert!(prefetches(&mut budget, CHANGE, (10_000, 1), true) >= 995);
    }
}
