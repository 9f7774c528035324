//! What a signature sums: an object's content, in one number.

use crate::heal::NameEntry;
pub use brickraft_copy::content::{ContentSum, chunk_sum};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::Xxh3;

/// Sums a directory's names: xxh3-128 over each name's length (4 bytes, little endian), name and gfid, in byte order.
#[must_use]
pub fn names_sum(names: &BTreeMap<bytes::Bytes, NameEntry>) -> u128 {
    let mut hash = Xxh3::new();
    for (name, entry) in names {
        hash.update(&u32::try_from(name.len()).unwrap_or(u32::MAX).to_le_bytes());
        hash.update(name);
        hash.update(&entry.gfid.0);
    }
    hash.digest128()
}
