//! Write-behind and the mount's next process. A handover delivers the deferred changes first. A crash loses them, so the journal lists the
//! objects that have any.

use super::WriteBack;
use super::queue::{Deferred, Needs};
use crate::cache::unsynced::Unsynced;
use crate::group::lease::LeaseClient;
use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::journal::{Journal, Saved, Table};
use std::time::Instant;

const DIRTY: Table<Gfid, ()> = Table::new("dirty");

/// The objects with unconfirmed changes, each with the number of its last change. Empty while the journal is off.
#[derive(Debug, Default)]
pub(super) struct Dirty {
    journal: Journal,
    objects: HashMap<Gfid, u64>,
}

impl Dirty {
    pub(super) fn add(&mut self, change: &Deferred, number: u64) {
        if self.journal.is_on() {
            for gfid in change.touches().filter(|gfid| !gfid.is_per_group()) {
                if self.objects.insert(gfid, number).is_none() {
                    self.journal.set(DIRTY, gfid, || Some(()));
                }
            }
        }
    }

    /// These operations were answered, and their errors recorded.
    pub(super) fn confirm(&mut self, batch: &[Deferred]) {
        for (gfid, number) in batch.iter().flat_map(|change| change.touches().map(|gfid| (gfid, change.number))) {
            if self.objects.get(&gfid).is_some_and(|last| *last <= number) {
                self.objects.remove(&gfid);
                self.journal.set(DIRTY, gfid, || None);
            }
        }
    }
}

impl<V: LeaseClient> WriteBack<V> {
    /// Journals the changes that are deferred from now on.
    pub(crate) fn track_dirty(&self, journal: &Journal) {
        self.state().queue.dirty.journal = journal.clone();
    }

    /// Passes the dirty objects of the previous process to `report`, and removes them from the journal.
    pub(crate) fn take_dirty(&self, saved: &Saved, mut report: impl FnMut(Gfid)) -> std::io::Result<()> {
        for (gfid, ()) in saved.rows(DIRTY)? {
            report(gfid);
            self.state().queue.dirty.journal.set(DIRTY, gfid, || None);
        }
        Ok(())
    }

    /// Waits until the servers have answered everything that was deferred. False if they have not by `deadline`.
    pub(crate) fn deliver(&self, deadline: Instant) -> bool {
        self.settled(&Caller::process(), &Needs::all(), Some(deadline)).is_ok_and(|state| !state.queue.blocks(&Needs::all()))
    }

    pub(crate) fn unsynced(&self) -> &Unsynced {
        &self.unsynced
    }
}
