//! A map for records that are published as snapshots. Copies share their shards, so a change copies one shard and not the whole map.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;

/// See the module's text. The order of iteration is arbitrary, but reproducible.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedMap<K, V> {
    /// By a byte of the key's hash. None is empty.
    shards: BTreeMap<u8, Arc<BTreeMap<K, V>>>,
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self { shards: BTreeMap::new() }
    }
}

fn shard_of(key: &(impl Hash + ?Sized)) -> u8 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(key) as u8
}

impl<K: Ord + Hash + Clone, V: Clone + PartialEq> SharedMap<K, V> {
    /// The value of `key`.
    pub fn get<Q: Ord + Hash + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.shards.get(&shard_of(key))?.get(key)
    }

    /// Sets or removes the value of `key`, and returns the old one.
    pub fn set(&mut self, key: K, value: Option<V>) -> Option<V> {
        let number = shard_of(&key);
        let shard = Arc::make_mut(self.shards.entry(number).or_default());
        let old = if let Some(value) = value { shard.insert(key, value) } else { shard.remove(&key) };
        if shard.is_empty() {
            self.shards.remove(&number);
        }
        old
    }

    /// The number of entries.
    #[must_use]
    pub fn count(&self) -> usize {
        self.shards.values().map(|shard| shard.len()).sum()
    }

    /// All entries.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.shards.values().flat_map(|shard| shard.iter())
    }

    /// The keys that `other` lacks, or has with another value. Shared shards are skipped.
    pub fn difference<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a K> {
        let own = self.shards.iter().filter(|(number, shard)| !other.shards.get(number).is_some_and(|theirs| Arc::ptr_eq(shard, theirs)));
        own.flat_map(|(_, shard)| shard.iter()).filter(|(key, value)| other.get(*key) != Some(*value)).map(|(key, _)| key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_leaves_the_copy_alone_and_shows_in_the_difference() {
        let mut old = SharedMap::default();
        (0..5000).for_each(|n| assert_eq!(old.set(n.to_string(), Some(n)), None));
        let mut new = old.clone();
        assert_eq!([new.set("7".into(), Some(8)), new.set("9".into(), None)], [Some(7), Some(9)]);
        assert_eq!((old.get("7"), new.get("7"), old.count(), new.iter().count()), (Some(&7), Some(&8), 5000, 4999));
        assert_eq!(new.difference(&old).collect::<Vec<_>>(), ["7"]);
        assert_eq!(old.difference(&new).count(), 2);
        assert!(new.shards.values().filter(|shard| Arc::strong_count(shard) == 1).count() <= 2);
    }
}
