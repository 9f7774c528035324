//! A session in the journal. The next process continues it, so the primary keeps its open files, locks and leases.

use super::{Session, State, Ticket};
use brickraft_driver as driver;
use brickraft_driver::sync::MutexGuard;
use brickraft_vocabulary::fop::{Fop, Gfid};
use brickraft_vocabulary::journal::{Journal, Saved, Table};
use brickraft_vocabulary::key::SessionKey;
use brickraft_vocabulary::listing::Order;
use brickraft_vocabulary::wire::LEASE;
use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

/// The key, a number that no operation has reached, and the primary that knows the open files.
const SESSION: Table<(), (SessionKey, u64, Option<Order>)> = Table::new("session");
/// How often the primary may count each file as open, at most.
const OPEN: Table<Gfid, u32> = Table::new("open");
/// Operation numbers that one write of the journal reserves.
const RESERVATION: u64 = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Journaled {
    journal: Journal,
    reserved: u64,
    /// The primary that the previous process was introduced to.
    inherited_primary: Option<Order>,
    /// The opens that this primary has yet to hear of.
    unannounced: Vec<Gfid>,
    /// The opens in flight.
    opening: BTreeMap<Gfid, u32>,
    resumed: Option<Instant>,
}

impl State {
    pub(super) fn save_open(&self, gfid: Gfid) {
        self.journaled.journal.set(OPEN, gfid, || {
            self.open.get(&gfid).into_iter().chain(self.journaled.opening.get(&gfid)).copied().reduce(u32::saturating_add)
        });
    }

    pub(super) fn count_opening(&mut self, gfid: Gfid, change: i32) {
        let count = self.journaled.opening.remove(&gfid).unwrap_or(0).saturating_add_signed(change);
        self.journaled.opening.extend((count > 0).then_some((gfid, count)));
        self.save_open(gfid);
    }
}

impl Ticket<'_> {
    /// Journals the opens among `fops` while it lives. Otherwise a crash before their answer would leave them open until the unmount.
    pub(crate) fn opening<'f>(mut self, fops: impl IntoIterator<Item = &'f Fop>) -> Self {
        for fop in fops {
            let (Fop::Open { gfid, .. } | Fop::Create { gfid, open: true, .. }) = fop else { continue };
            let mut state = self.session.locked();
            if !state.journaled.journal.is_on() {
                break;
            }
            state.count_opening(*gfid, 1);
            self.opening.push(*gfid);
        }
        self
    }
}

impl Session {
    fn locked(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic holds it")
    }

    pub(super) fn reserve_numbers(&self, state: &mut State) {
        if state.last_op > state.journaled.reserved {
            self.save_session(state);
        }
    }

    pub(super) fn save_session(&self, State { journaled, last_op, knows, .. }: &mut State) {
        let primary = knows.map(|(primary, _)| primary).or(journaled.inherited_primary);
        journaled.journal.set(SESSION, (), || {
            journaled.reserved = *last_op + RESERVATION;
            Some((self.key, journaled.reserved, primary))
        });
    }

    pub(crate) fn save(&self, journal: &Journal) {
        let mut state = self.locked();
        state.journaled.journal = journal.clone();
        self.save_session(&mut state);
        state.open.keys().for_each(|gfid| state.save_open(*gfid));
    }

    pub(crate) fn saved_key(saved: &Saved) -> io::Result<Option<SessionKey>> {
        Ok(saved.single(SESSION)?.map(|(key, ..)| key))
    }

    /// The next request acknowledges all numbers of the previous process. So the primary refuses its requests that are still in transit.
    pub(crate) fn restore(&self, saved: &Saved) -> io::Result<()> {
        let mut state = self.locked();
        if let Some((_, reserved, primary)) = saved.single(SESSION)? {
            (state.last_op, state.journaled.inherited_primary) = (reserved, primary);
        }
        state.open = saved.rows(OPEN)?.into_iter().collect();
        state.journaled.resumed = Some(driver::now());
        Ok(())
    }

    /// Has the first introduction open a file once more.
    pub(crate) fn reopen(&self, gfid: Gfid) {
        let mut state = self.locked();
        *state.open.entry(gfid).or_default() += 1;
        state.journaled.unannounced.push(gfid);
    }

    /// Whether [`Self::reopen`] has left nothing to do.
    pub(crate) fn has_reopened(&self) -> bool {
        let state = self.locked();
        state.knows.is_some() || state.journaled.unannounced.is_empty()
    }

    /// The opens that an introduction to `primary` has to send.
    pub(crate) fn opens_unknown_to(&self, primary: Order) -> Vec<Gfid> {
        let state = self.locked();
        if state.knows.is_none() && state.journaled.inherited_primary == Some(primary) {
            return state.journaled.unannounced.clone();
        }
        drop(state);
        self.open_files()
    }

    /// How long the kernel may still cache answers of the previous process.
    pub(crate) fn inherited_cache(&self) -> Duration {
        self.locked().journaled.resumed.map_or(Duration::ZERO, |resumed| LEASE.saturating_sub(driver::since(resumed)))
    }
}
