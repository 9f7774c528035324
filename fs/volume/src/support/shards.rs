//! Tables by bucket, in shards with a lock each, since every write updates them.

use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::fop::Bucket;

const SHARDS: usize = 16;

/// See the module's text. A thread holds one shard at a time.
pub(super) struct ByBucket<T>([Mutex<T>; SHARDS]);

impl<T> ByBucket<T> {
    pub(super) fn new(shard: impl Fn() -> T) -> Self {
        Self(std::array::from_fn(|_| Mutex::new(shard())))
    }

    /// The shard that has `bucket`.
    pub(super) fn of(&self, bucket: Bucket) -> MutexGuard<'_, T> {
        self.0[usize::from(bucket.0) % SHARDS].lock().expect("no panic holds it")
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = MutexGuard<'_, T>> {
        self.0.iter().map(|shard| shard.lock().expect("no panic holds it"))
    }
}
