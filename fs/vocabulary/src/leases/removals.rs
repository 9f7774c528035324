//! Decides when a reader returns all its leases in a bucket, because other mounts are removing one name after the other there.
//!
//! Otherwise each removal would wait for every mount that has listed the directory. The number of recalls that triggers this grows
//! fourfold each time, so a reader that goes on using the bucket beside steady removals loses its cache only a few times.

use super::DELIVERY;
use crate::fop::Bucket;
use brickraft_driver::collections::HashMap;
use std::time::{Duration, Instant};

/// Recalls of single objects before the first bulk recall.
const RECALLS_MIN: u64 = 16;
/// After so long without such a recall the count begins anew.
const PAUSE_MAX: Duration = DELIVERY;
/// Pairs of a session and a bucket. Further ones get no bulk recall.
const PAIRS_MAX: usize = 65_536;

/// For each session and bucket: how many of its leases were recalled for a removal, and when the last one was.
#[derive(Debug, Default)]
pub(super) struct Removals(HashMap<(u64, Bucket), (u64, Instant)>);

impl Removals {
    /// Counts a recall. True if it is time for a bulk recall.
    pub fn note_recall(&mut self, now: Instant, holder: u64, bucket: Bucket) -> bool {
        if self.0.len() >= PAIRS_MAX {
            return false;
        }
        let (count, last) = self.0.entry((holder, bucket)).or_insert((0, now));
        (*count, *last) = (*count + 1, now);
        *count >= RECALLS_MIN && count.is_power_of_two() && count.ilog2().is_multiple_of(2)
    }

    /// Whether the session has had a bulk recall there. A lease on the whole bucket would then be recalled by each further removal.
    pub fn has_recalled(&self, session: u64, bucket: Bucket) -> bool {
        self.0.get(&(session, bucket)).is_some_and(|(count, _)| *count >= RECALLS_MIN)
    }

    /// Forgets the counts of removals that have ended.
    pub fn expire(&mut self, now: Instant) {
        self.0.retain(|_, (_, last)| now < *last + PAUSE_MAX);
    }
}
