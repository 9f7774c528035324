//! From one table to another, one bucket after the other.

use super::Loads;
use super::table::{BUCKETS, TableError, number};
use crate::config::record::BucketTable;
use brickraft_vocabulary::fop::Bucket;
use std::collections::{BTreeSet, VecDeque};

/// A bucket that goes from one group to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the text above says it")]
pub struct Move {
    pub bucket: Bucket,
    pub from: usize,
    pub to: usize,
}

impl BucketTable {
    /// The moves that make this table into `next`, in the order in which to work them off: what lacks most gets first.
    ///
    /// On the way no group holds more than before or afterwards, whichever is more, and one bucket. Nor has the table more ranges
    /// than both together and one for each group.
    ///
    /// # Errors
    /// One of the two is damaged, or names a group that is not among the `groups`.
    pub fn moves_to(&self, next: &Self, groups: usize, loads: &Loads) -> Result<Vec<Move>, TableError> {
        let (old, new) = (self.owners(groups)?, next.owners(groups)?);
        let mut to_come = vec![VecDeque::new(); groups];
        let mut lacks = vec![0_i64; groups];
        for bucket in (0..BUCKETS).filter(|b| old[*b] != new[*b]) {
            let load = loads.of(number(bucket), number(bucket)) as i64;
            to_come[new[bucket]].push_back((number(bucket), load));
            lacks[new[bucket]] += load;
            lacks[old[bucket]] -= load;
        }
        let mut takers: BTreeSet<(i64, usize)> = (0..groups).filter(|g| !to_come[*g].is_empty()).map(|g| (lacks[g], g)).collect();
        let mut moves = Vec::new();
        // There is always one that lacks something: all that is still to come is still to go.
        while let Some((_, to)) = takers.pop_last() {
            let Some((bucket, load)) = to_come[to].pop_front() else { continue };
            let from = old[usize::from(bucket)];
            let was_taker = takers.remove(&(lacks[from], from));
            lacks[to] -= load;
            lacks[from] += load;
            takers.extend(was_taker.then_some((lacks[from], from)));
            takers.insert((lacks[to], to));
            moves.push(Move { bucket: Bucket(bucket), from, to });
        }
        Ok(moves)
    }
}
