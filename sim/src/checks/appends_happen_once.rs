//! Appends from several mounts do not overwrite each other, and one that is retried after a failover takes effect once.

use super::{require, synced_data_survives};
use crate::promises::Since;
use std::collections::BTreeMap;

/// One append to the shared log.
#[derive(Clone, Copy, Debug)]
pub struct Append {
    pub since: Since,
    /// An fsync has covered it.
    pub synced: bool,
    /// It was synced before the loss of all in-sync bricks could make the mount send it again.
    pub certainly_once: bool,
}

/// `found` are the numbers of the records in the log, in order; 0 is a hole that a power cut left. Append `n` is `appends[n - 1]`.
pub fn check(appends: &[Append], found: &[u64]) {
    let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
    for &number in found.iter().filter(|&&number| number != 0) {
        require!(number <= appends.len() as u64, "the log has record {number}, which nobody appended");
        *counts.entry(number).or_default() += 1;
    }
    for (number, append) in (1..).zip(appends) {
        let count = counts.get(&number).copied().unwrap_or(0);
        if append.synced {
            synced_data_survives::check_found(&format!("record {number} of the log"), count > 0);
        }
        let once = append.certainly_once || append.since.kept(&[crate::promises::Promise::Retention]);
        require!(count <= 1 || !once, "record {number} is in the log {count} times");
    }
}
