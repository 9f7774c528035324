//! A table in shards with a lock each, for state that every write updates.

use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::fop::{Bucket, Gfid};

pub(crate) const SHARDS: usize = 16;

/// See the module's text. A thread holds one shard at a time, and a table is divided either by bucket or by object.
pub(crate) struct Shards<T>([Mutex<T>; SHARDS]);

impl<T> Shards<T> {
    pub(crate) fn new(shard: impl Fn() -> T) -> Self {
        Self(std::array::from_fn(|_| Mutex::new(shard())))
    }

    /// The shard that has `bucket`.
    pub(crate) fn of(&self, bucket: Bucket) -> MutexGuard<'_, T> {
        self.0[usize::from(bucket.0) % SHARDS].lock().expect("no panic holds it")
    }

    /// The shard that has `object`. The files of a directory share their bucket, but the end of a gfid is random.
    pub(crate) fn of_object(&self, object: Gfid) -> MutexGuard<'_, T> {
        self.0[usize::from(object.0[15]) % SHARDS].lock().expect("no panic holds it")
    }

    pub(crate) fn shards(&self) -> impl Iterator<Item = MutexGuard<'_, T>> {
        self.0.iter().map(|shard| shard.lock().expect("no panic holds it"))
    }
}
