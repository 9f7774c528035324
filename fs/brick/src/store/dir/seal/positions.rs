//! How far the brick had applied each primary's operations when it last began a sync. The file system's journal keeps this attribute
//! in order with the seals, so no crash explains a seal that lacks one of those versions.

use crate::store::dir::sys::At;
use std::fs::File;

/// Of the directory `.brickraft`.
const XATTR: &[u8] = b"trusted.brickraft.positions";
const PRIMARIES_MAX: usize = 8;

const fn primary_of(seq: u64) -> u64 {
    seq >> 32
}

fn load(private: &File) -> Vec<u64> {
    postcard::from_bytes(&At::Fd(private).get_xattr(XATTR).unwrap_or_default()).unwrap_or_default()
}

pub fn contains(private: &File, seq: u64) -> bool {
    load(private).iter().any(|last| primary_of(*last) == primary_of(seq) && seq <= *last)
}

pub fn advance(private: &File, seq: u64) {
    let old = load(private);
    let earlier = old.iter().copied().filter(|last| primary_of(*last) < primary_of(seq));
    let new: Vec<_> = std::iter::once(seq).chain(earlier).take(PRIMARIES_MAX).collect();
    if new != old {
        // Without it, a lost write counts as a power cut.
        let _ = At::Fd(private).set_xattr(XATTR, &postcard::to_vec(&new).expect("plain data"), 0);
    }
}
