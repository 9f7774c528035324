//! A change that was acknowledged is visible through every mount at once, and no call fails without a cause.
//!
//! Where a fault allows a change to be lost, its writer's fsync must fail: see [`super::synced_data_survives`].

use super::require;
use crate::promises::Promise::{Delivery, NoErrors, Retention};
use crate::promises::Since;
use crate::workload::register::{Bounds, Observation};
use brickraft_vocabulary::fop::Errno;

/// The lowest version that this property allows.
pub fn floor(bounds: &Bounds) -> u64 {
    if bounds.acknowledged.since.kept(&[Delivery, Retention, NoErrors]) { bounds.acknowledged.version } else { 0 }
}

pub fn check(Observation { name, version, before, by_writer, .. }: &Observation<'_>) {
    let (acknowledged, reader) = (before.acknowledged.version, if *by_writer { "its writer's" } else { "another" });
    require!(*version >= floor(before), "{reader} mount read {name} at version {version}, after {acknowledged} had been acknowledged");
}

/// A call has failed in a way that a local file system would not. `since` is the start of the oldest change that it depends on.
pub fn check_error(what: &str, errno: Errno, since: Since) {
    require!(!since.kept(&[Retention, NoErrors]), "{what} failed without a cause: {errno}");
}
