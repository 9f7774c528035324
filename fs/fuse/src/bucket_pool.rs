//! Lets the directories of a bulk import share buckets, in a volume of one group.
//!
//! A new bucket costs each brick a second mkdir, in its index. But the bucket is the unit of leases, so mounts that write in directories of
//! one bucket at the same time cannot defer their changes. Buckets are therefore reused only while this is the only mount, and only by
//! directories that are created far apart.

use brickraft_vocabulary::caller::Alone;
use brickraft_vocabulary::fop::Bucket;
use std::collections::VecDeque;
use std::time::Instant;

/// The size of the pool.
const BUCKETS_MAX: usize = 1024;
/// Directories that share a bucket. A rebalance cannot split one.
const DIRS_MAX: u8 = 16;

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct BucketPool {
    /// The start of the exclusive lease, which ends when the mount is idle for some seconds.
    since: Option<Instant>,
    /// Each with the number of its directories, least recently used first.
    buckets: VecDeque<(Bucket, u8)>,
}

impl BucketPool {
    /// The bucket for a new directory: the `proposed` one, or one that was used under the same exclusive `lease`.
    pub(super) fn choose(&mut self, lease: Alone, proposed: Bucket) -> Bucket {
        if self.since.replace(lease.since) != Some(lease.since) {
            self.buckets.clear();
        }
        let oldest = if self.buckets.len() == BUCKETS_MAX { self.buckets.pop_front() } else { None };
        let (bucket, dirs) = oldest.filter(|(_, dirs)| *dirs < DIRS_MAX).unwrap_or((proposed, 0));
        self.buckets.push_back((bucket, dirs + 1));
        bucket
    }

    /// Undoes the choice of `bucket` for a mkdir that failed, or that a helper thread will repeat.
    pub(super) fn cancel(&mut self, bucket: Bucket) {
        let chosen = self.buckets.iter().rposition(|(other, _)| *other == bucket).and_then(|at| self.buckets.remove(at));
        if let Some((_, dirs @ 2..)) = chosen {
            self.buckets.push_front((bucket, dirs - 1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use std::time::Duration;

    #[test]
    fn buckets_are_shared_by_few_distant_directories_under_one_lease() {
        let (mut pool, since) = (BucketPool::default(), Instant::now());
        let mut users: BTreeMap<Bucket, Vec<usize>> = BTreeMap::new();
        for number in 0..40_000 {
            if number % 3 == 0 {
                let unused = pool.choose(Alone { since, until: since }, Bucket(60_000));
                pool.cancel(unused);
            }
            users.entry(pool.choose(Alone { since, until: since }, Bucket(number))).or_default().push(number.into());
        }
        assert_eq!(users.len(), 3 * BUCKETS_MAX);
        assert!(users.values().all(|dirs| dirs.len() <= DIRS_MAX.into() && dirs.windows(2).all(|pair| pair[1] - pair[0] >= BUCKETS_MAX)));
        let since = since + Duration::from_secs(9);
        assert_eq!(pool.choose(Alone { since, until: since }, Bucket(50_000)), Bucket(50_000));
    }
}
