//! Which replica group holds which buckets: how a volume's [`BucketTable`] is made, read and changed.
//!
//! Pure functions. Whoever moves the data works off [`BucketTable::moves_to`] one bucket at a time and writes down
//! [`BucketTable::with`] after each.
//!
//! # How a table changes
//!
//! Each group has a *share* of the volume that follows its weight. Only a group that is beyond its slack ([`SLACK_PERCENT`],
//! [`SLACK_BUCKETS`]) gives or takes until it has its share; the others give or take as far as their own slack allows. What moves is a
//! run of neighbouring buckets from an end of a range, if possible one that joins what the taker has: so there are few ranges, and few
//! groups are touched. The idea of cutting a line into slices and giving away their ends is that of Random Slicing (Miranda et al.,
//! "Random Slicing: Efficient and Scalable Data Placement for Large-Scale Storage Systems").
//!
//! # What holds afterwards
//!
//! - Each group is within its slack of its share, or at least within the heaviest bucket of it: buckets are not cut.
//! - New groups get their share, and what a group held that leaves goes. Little else moves: it is where heavy buckets find no place.
//! - A table has no more than [`RANGES_MAX`] ranges. Where it would (thousands of groups that were added one by one), the smallest
//!   ranges go to their neighbours first: that moves more, and the slack is a multiple then.

mod layout;
mod moves;
mod rebalance;
mod table;
#[cfg(test)]
mod tests;

pub use moves::Move;
pub use table::{BUCKETS, TableError};

/// Ranges of a table: as JSON it stays below 750 KB, which a record of the coordination store can be.
pub const RANGES_MAX: usize = 1 << 14;
/// A group may hold so much more or less than its share before buckets are moved for it.
pub const SLACK_PERCENT: f64 = 5.0;
/// The same in buckets of average weight, if that is more: it is where groups have fewer than 30 of them.
pub const SLACK_BUCKETS: f64 = 1.5;

/// What each bucket weighs when groups are compared.
#[derive(Clone, Debug)]
pub struct Loads {
    /// What the buckets before the n-th weigh together; one more than there are buckets.
    before: Vec<u64>,
}

impl Loads {
    /// All weigh the same: for a volume that holds nothing, or nobody knows what.
    #[must_use]
    pub fn even() -> Self {
        Self::new(&[], (BUCKETS as u64) << 20)
    }

    /// A bucket weighs what it will hold when the volume is full: the bytes that it has, and an equal part of the `free` ones.
    /// So groups fill up at the same time, and an empty volume is shared by buckets, a full one by bytes. Missing buckets are empty.
    #[must_use]
    pub fn new(bytes: &[u64], free: u64) -> Self {
        /// Sums and differences of loads fit an `i64`.
        const TOTAL_BITS_MAX: u32 = 62;
        let each = |bucket: usize| u128::from(bytes.get(bucket).copied().unwrap_or(0)) + u128::from(free / BUCKETS as u64);
        let total: u128 = (0..BUCKETS).map(each).sum();
        let shift = (u128::BITS - total.leading_zeros()).saturating_sub(TOTAL_BITS_MAX);
        let mut before = Vec::with_capacity(BUCKETS + 1);
        before.push(0);
        for bucket in 0..BUCKETS {
            // None weighs nothing, or nobody would know to whom to give it.
            before.push(before[bucket] + u64::try_from(each(bucket) >> shift).unwrap_or(0).max(1));
        }
        Self { before }
    }

    /// What the buckets `first..=last` weigh together.
    #[must_use]
    pub fn of(&self, first: u16, last: u16) -> u64 {
        self.before[usize::from(last) + 1] - self.before[usize::from(first)]
    }

    /// As if no bucket weighed more than a group's share. Whose bucket does is full with it alone, and the others share the rest.
    fn capped(&self, groups: usize) -> Self {
        let mut each: Vec<u64> = self.before.windows(2).map(|w| w[1] - w[0]).collect();
        let mut heaviest = each.clone();
        heaviest.sort_unstable_by(|a, b| b.cmp(a));
        let (mut rest, mut groups) = (self.total(), groups.max(1) as u64);
        for load in heaviest {
            if groups == 1 || load <= rest / groups {
                break;
            }
            rest -= load;
            groups -= 1;
        }
        each.iter_mut().for_each(|load| *load = (*load).min(rest / groups).max(1));
        let mut sum = 0;
        let before = std::iter::once(0).chain(each.into_iter().map(|load| {
            sum += load;
            sum
        }));
        Self { before: before.collect() }
    }

    fn total(&self) -> u64 {
        self.before[BUCKETS]
    }
}
