//! A table by node id, handle or thread, in parts with a lock each, so that requests about different files, or of different threads, do not contend.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

const SHARDS: usize = 64;

/// It has a cache line to itself.
#[derive(Debug)]
#[repr(align(64))]
struct Shard<V>(Mutex<HashMap<u64, V>>);

/// See the module's text. A thread holds one part at a time.
#[derive(Debug)]
pub(crate) struct Sharded<V>(Box<[Shard<V>; SHARDS]>);

impl<V> Default for Sharded<V> {
    fn default() -> Self {
        Self(Box::new(std::array::from_fn(|_| Shard(Mutex::default()))))
    }
}

impl<V> Shard<V> {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, V>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<V> Sharded<V> {
    /// The part that has `key`.
    pub(crate) fn of(&self, key: u64) -> MutexGuard<'_, HashMap<u64, V>> {
        self.0[key as usize % SHARDS].lock()
    }

    /// Calls `each` for all entries, one part after the other.
    pub(crate) fn collect<T>(&self, each: impl Fn(u64, &V) -> Option<T>) -> Vec<T> {
        self.0.iter().flat_map(|shard| Vec::from_iter(shard.lock().iter().filter_map(|(key, value)| each(*key, value)))).collect()
    }
}
