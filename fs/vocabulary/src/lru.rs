//! A bounded cache that evicts the least recently used entry: the `lru` crate's, with a logical time of each entry's last use.
//!
//! Entries are always visited in the order of their use, never in hash order, so that simulations replay exactly.

use lru::LruCache;
use std::hash::Hash;
use std::num::NonZeroUsize;

/// At most `entries_max` entries.
pub struct Lru<K, V> {
    /// Counts uses.
    clock: u64,
    /// Each value with the time of its last use.
    entries: LruCache<K, (V, u64)>,
}

impl<K: Hash + Eq + Copy, V: Clone> Lru<K, V> {
    /// An empty cache, with room for one entry at least. It allocates as it fills.
    pub fn new(entries_max: usize) -> Self {
        Self { clock: 0, entries: LruCache::sparse(NonZeroUsize::new(entries_max).unwrap_or(NonZeroUsize::MIN)) }
    }

    /// The entry, which counts as used.
    pub fn get(&mut self, key: K) -> Option<V> {
        self.get_mut(key).cloned()
    }

    /// The same in place.
    pub fn get_mut(&mut self, key: K) -> Option<&mut V> {
        let (value, used) = self.entries.get_mut(&key)?;
        self.clock += 1;
        *used = self.clock;
        Some(value)
    }

    /// Inserts or replaces an entry. A full cache evicts the least recently used one.
    pub fn put(&mut self, key: K, value: V) {
        self.clock += 1;
        self.entries.put(key, (value, self.clock));
    }

    /// Removes an entry.
    pub fn remove(&mut self, key: K) {
        self.entries.pop(&key);
    }

    /// The entry, without counting this as a use.
    pub fn peek(&self, key: K) -> Option<&V> {
        self.entries.peek(&key).map(|(value, _)| value)
    }

    /// Removes and returns the values that `wanted` rejects, least recently used first. `wanted` gets each value and the time of its
    /// last use, comparable to [`Lru::now`].
    pub fn take_unless(&mut self, wanted: impl Fn(&V, u64) -> bool) -> Vec<V> {
        let keys: Vec<K> = self.entries.iter().rev().filter(|(_, (value, used))| !wanted(value, *used)).map(|(key, _)| *key).collect();
        keys.iter().filter_map(|key| self.entries.pop(key)).map(|(value, _)| value).collect()
    }

    /// All values, least recently used first.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.entries.iter().rev().map(|(_, (value, _))| value)
    }

    /// The logical time: every later use has a greater one.
    pub fn now(&self) -> u64 {
        self.clock
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.entries.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::Lru;

    #[test]
    fn forgets_the_least_recently_used() {
        let mut lru = Lru::new(2);
        lru.put(1, 'a');
        lru.put(2, 'b');
        assert_eq!(lru.get(1), Some('a'));
        lru.put(3, 'c');
        assert_eq!((lru.get(1), lru.get(2), lru.get(3)), (Some('a'), None, Some('c')));
        lru.remove(1);
        assert_eq!(lru.get(1), None);
    }

    #[test]
    fn tells_what_was_used_since() {
        let mut lru = Lru::new(4);
        (1..=4).for_each(|key| lru.put(key, key));
        let before = lru.now();
        lru.get(3);
        assert_eq!(lru.peek(4), Some(&4));
        assert_eq!(lru.values().copied().collect::<Vec<_>>(), [1, 2, 4, 3]);
        assert_eq!(lru.take_unless(|value, used| *value == 1 || used > before), [2, 4]);
        assert_eq!((1..=4).map(|key| lru.get(key)).collect::<Vec<_>>(), [Some(1), None, Some(3), None]);
        lru.put(5, 5);
        lru.put(6, 6);
        lru.put(7, 7);
        assert_eq!((lru.get(1), lru.get(3)), (None, Some(3)), "the oldest goes first");
    }
}
