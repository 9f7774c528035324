//! Buckets that a mount leases in advance for the directories that it is about to create.
//!
//! In a volume of one group each directory has a bucket of its own, and a mkdir can be deferred only if the mount would hear of a move of that bucket. Any
//! bucket will do, so a mount that creates many directories leases random ones, many in one request.

use brickraft_driver as driver;
use brickraft_vocabulary::fop::Bucket;
use std::collections::VecDeque;

/// With so many, the buckets are used again in turn.
const BUCKETS_MAX: usize = 4096;
/// So many directories are created one by one.
const ONE_BY_ONE: usize = 2;

/// See the module's text. Some of the leases may have been recalled.
#[derive(Debug, Default)]
pub(crate) struct SpareBuckets {
    unused: VecDeque<Bucket>,
    used: Vec<Bucket>,
    /// Directories that found no bucket here.
    misses: usize,
}

impl SpareBuckets {
    /// A bucket for a new directory, of those that are still leased.
    pub(crate) fn take(&mut self, is_leased: impl Fn(Bucket) -> bool) -> Option<Bucket> {
        if self.unused.is_empty() && self.used.len() >= BUCKETS_MAX {
            self.unused = std::mem::take(&mut self.used).into();
        }
        let bucket = std::iter::from_fn(|| self.unused.pop_front()).find(|bucket| is_leased(*bucket))?;
        self.used.push(bucket);
        Some(bucket)
    }

    /// A directory has found no bucket. Those to lease now: twice as many each time.
    pub(crate) fn wanted(&mut self) -> Vec<Bucket> {
        if !self.unused.is_empty() {
            return Vec::new();
        }
        self.misses += 1;
        let count = self.misses.checked_sub(ONE_BY_ONE + 1).map_or(0, |round| 4 << round.min(6));
        (0..count).map(|_| Bucket(driver::random())).collect()
    }

    /// Takes the buckets whose leases were granted. If there are none, the next directories are created one by one again.
    pub(crate) fn add(&mut self, buckets: impl Iterator<Item = Bucket>) {
        self.unused.extend(buckets);
        if self.unused.is_empty() {
            self.misses = 0;
        }
    }
}
