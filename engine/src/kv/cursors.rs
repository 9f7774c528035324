//! Where lagging watchers are in the history, and whose turn it is.
//!
//! Watchers at one revision share a cursor, and a cursor absorbs those that it passes. So one read serves them all, and moving a cursor
//! costs nothing for the watchers that the page has no event for.

use super::types::WatchId;
use crate::types::Revision;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A watcher's place in a cursor. It gets a new ticket whenever it falls behind; its old ones are dropped when they are met.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket {
    /// In the order of arrival.
    pub number: u64,
    pub watcher: WatchId,
}

/// The cursors of one key space.
#[derive(Debug, Default)]
pub(super) struct Cursors {
    /// By the first revision that they have yet to read. None is empty.
    cursors: BTreeMap<Revision, BTreeSet<Ticket>>,
    /// A read that is under way may have skipped their keys, so they join before the next one.
    arrivals: Vec<(Revision, Ticket)>,
    tickets: u64,
    served_nearest: bool,
}

impl Cursors {
    pub(super) fn is_empty(&self) -> bool {
        self.cursors.is_empty() && self.arrivals.is_empty()
    }

    pub(super) fn has_cursor_at(&self, revision: Revision) -> bool {
        self.cursors.contains_key(&revision)
    }

    /// Adds a watcher that needs the history from `revision` on.
    pub(super) fn join(&mut self, watcher: WatchId, revision: Revision) -> Ticket {
        self.tickets += 1;
        let ticket = Ticket { number: self.tickets, watcher };
        self.arrivals.push((revision, ticket));
        ticket
    }

    /// Where to read next. Turns alternate between the cursor that is nearest to the present, so that a short lag ends soon, and the
    /// one that has waited longest, so that later arrivals starve nobody.
    pub(super) fn choose(&mut self, is_valid: impl Fn(&Ticket) -> bool) -> Option<Revision> {
        for (revision, ticket) in std::mem::take(&mut self.arrivals) {
            self.cursors.entry(revision).or_default().insert(ticket);
        }
        self.served_nearest = !self.served_nearest;
        loop {
            let mut all = self.cursors.iter_mut();
            let (&revision, tickets) = if self.served_nearest { all.next_back() } else { all.min_by_key(|(_, all)| all.first().copied()) }?;
            while tickets.first().is_some_and(|ticket| !is_valid(ticket)) {
                tickets.pop_first();
            }
            if !tickets.is_empty() {
                return Some(revision);
            }
            self.cursors.retain(|_, tickets| tickets.iter().any(&is_valid));
        }
    }

    /// Removes the cursors in a range, and returns their tickets.
    pub(super) fn take(&mut self, revisions: Range<Revision>) -> BTreeSet<Ticket> {
        self.cursors.extract_if(revisions, |_, _| true).map(|(_, tickets)| tickets).fold(BTreeSet::new(), union)
    }

    /// Returns tickets that were taken.
    pub(super) fn put(&mut self, revision: Revision, tickets: BTreeSet<Ticket>) {
        if !tickets.is_empty() {
            let present = self.cursors.remove(&revision).unwrap_or_default();
            self.cursors.insert(revision, union(present, tickets));
        }
    }
}

/// Costs as much as the smaller set.
fn union(a: BTreeSet<Ticket>, b: BTreeSet<Ticket>) -> BTreeSet<Ticket> {
    let (mut large, small) = if a.len() >= b.len() { (a, b) } else { (b, a) };
    large.extend(small);
    large
}
