//! Lease checkpoints: how the remaining time of leases reaches the next leader.
//!
//! The leader writes the deadlines of idle leases, and the reading of its lease clock, into no-op entries of the log. Releases that
//! do not know them skip these entries, and the store is the same with and without them.
//!
//! Invariant: a saved deadline is never earlier than one that a client was promised.
//!
//! - The leader answers the renewal of a saved lease only once an entry that clears it is committed.
//! - Only the checkpoints of the last leader count. So a leader of an older release, which renews without clearing, voids them.
//! - A lease without a saved deadline gets its full time. So any suffix of the log gives a safe state.

use crate::types::Term;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// The data of a no-op entry, in postcard. Times are milliseconds on the lease clock of the entry's leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseCheckpoint {
    pub clock_ms: u64,
    /// Leases and when they expire.
    pub deadlines: Vec<(i64, u64)>,
    /// Leases whose saved deadline no longer holds.
    pub cleared: Vec<i64>,
}

/// What one leader saved.
#[derive(Debug, Default)]
struct Deadlines {
    clock_ms: u64,
    by_lease: BTreeMap<i64, u64>,
}

/// What a member has learned from the checkpoints in its log.
#[derive(Debug, Default)]
pub(crate) struct SavedLeases {
    term: Term,
    current: Deadlines,
    /// Of the leader before the one of `term`.
    previous: Deadlines,
}

impl SavedLeases {
    /// To be told the term of every committed entry, in order, before its content.
    pub(crate) fn enter(&mut self, term: Term) {
        if term != self.term {
            self.term = term;
            self.previous = std::mem::take(&mut self.current);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.current.by_lease.is_empty()
    }

    pub(crate) fn add(&mut self, checkpoint: LeaseCheckpoint) {
        self.current.clock_ms = checkpoint.clock_ms;
        self.current.by_lease.extend(checkpoint.deadlines);
        checkpoint.cleared.into_iter().for_each(|id| self.forget(id));
    }

    pub(crate) fn forget(&mut self, id: i64) {
        self.current.by_lease.remove(&id);
    }

    /// The time that leases had left at the previous leader's last checkpoint.
    pub(crate) fn inherited(&self) -> impl Iterator<Item = (i64, Duration)> {
        self.previous.by_lease.iter().map(|(id, at)| (*id, Duration::from_millis(at.saturating_sub(self.previous.clock_ms))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_that_saves_nothing_voids_what_its_predecessor_saved() {
        let mut saved = SavedLeases::default();
        saved.enter(Term(2));
        saved.add(LeaseCheckpoint { clock_ms: 1000, deadlines: vec![(7, 9000), (8, 9000)], cleared: Vec::new() });
        saved.add(LeaseCheckpoint { clock_ms: 4000, deadlines: Vec::new(), cleared: vec![8] });
        saved.enter(Term(3));
        assert_eq!(saved.inherited().collect::<Vec<_>>(), [(7, Duration::from_secs(5))]);
        saved.enter(Term(4));
        assert_eq!(saved.inherited().count(), 0);
    }
}
