//! Counts by key, without entries for zero.

use brickraft_driver::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;

pub(crate) fn count_down<K: Hash + Eq>(counts: &mut HashMap<K, usize>, key: K) {
    if let Entry::Occupied(mut count) = counts.entry(key) {
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }
}
