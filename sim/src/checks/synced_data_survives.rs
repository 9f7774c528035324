//! What an fsync has covered is there, whatever happens afterwards.
//!
//! An fsync that succeeds covers every change that was acknowledged through its descriptor since the last one that failed. So this also
//! checks that the writer of a lost change gets an error.

use super::require;
use crate::workload::register::Observation;

pub fn check(Observation { name, version, before, .. }: &Observation<'_>) {
    require!(*version >= before.synced, "{name} is at version {version}, but version {} was synced", before.synced);
}

/// For what is not a register: `found` says whether something that was synced is there.
pub fn check_found(name: &str, found: bool) {
    require!(found, "{name} was synced, but is not there");
}

/// A synced file was only ever given other names among `paths`.
pub fn check_named(paths: &[String], is_intact: bool) {
    require!(is_intact, "a synced file is not intact at any of {paths:?}");
}

/// The directory that `path` was removed from has been synced since.
pub fn check_removed(path: &str, is_there: bool) {
    require!(!is_there, "{path} is back, although its removal was synced");
}
