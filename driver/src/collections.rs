//! Hash tables whose iteration order is reproducible under a driver. Make them with `default()`.

use crate::installed;
use std::hash::{BuildHasher, DefaultHasher, RandomState};

/// The standard hash map, with [`Keys`].
pub type HashMap<K, V> = std::collections::HashMap<K, V, Keys>;
/// The standard hash set, with [`Keys`].
pub type HashSet<T> = std::collections::HashSet<T, Keys>;

/// The keys of a table's hash function: random as in [`RandomState`], or fixed under a driver.
#[derive(Clone, Debug)]
pub struct Keys(Option<RandomState>);

impl Default for Keys {
    fn default() -> Self {
        Self(installed().is_none().then(RandomState::new))
    }
}

impl BuildHasher for Keys {
    type Hasher = DefaultHasher;

    #[inline]
    fn build_hasher(&self) -> DefaultHasher {
        self.0.as_ref().map_or_else(DefaultHasher::new, RandomState::build_hasher)
    }
}
