//! A read never returns an older version than an earlier read through any mount has, nor one that nobody wrote.

use super::require;
use crate::promises::Promise::Retention;
use crate::workload::register::{Bounds, Observation};

/// The lowest version that this property allows.
pub fn floor(bounds: &Bounds) -> u64 {
    if bounds.seen.since.kept(&[Retention]) { bounds.seen.version } else { 0 }
}

pub fn check(Observation { name, version, before, attempted, .. }: &Observation<'_>) {
    require!(*version >= floor(before), "{name} was read at version {version}, after version {} had been read", before.seen.version);
    require!(version <= attempted, "{name} was read at version {version}, which nobody wrote");
}

/// For a file that nobody else changes. `None`: the name does not exist.
pub fn check_size(name: &str, found: Option<u64>, expected: Option<u64>) {
    require!(found == expected, "{name} has the size {found:?}, not {expected:?}");
}

/// `synced`: the last version that was synced before the read began.
pub fn check_version(name: &str, found: u64, synced: u64) {
    require!(found >= synced, "{name} was read at version {found}, after version {synced} had been synced");
}
