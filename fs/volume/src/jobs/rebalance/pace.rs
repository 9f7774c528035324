//! The rests of a mover that is busy with many requests.

use super::{Ledger, Trouble};
use brickraft_driver as driver;
use brickraft_vocabulary::fop::Errno;
use std::cell::Cell;
use std::time::{Duration, Instant};

/// See the module's text.
pub(super) struct Pace<'a, L> {
    ledger: &'a L,
    since: Cell<Instant>,
    hurries: Cell<bool>,
    ended: Cell<Option<Trouble>>,
}

impl<'a, L: Ledger> Pace<'a, L> {
    pub(super) fn new(ledger: &'a L) -> Self {
        Self { ledger, since: Cell::new(driver::now()), hurries: Cell::default(), ended: Cell::default() }
    }

    /// Does without rests as long as clients wait.
    pub(super) fn hurry(&self, clients_wait: bool) {
        self.hurries.set(clients_wait);
    }

    /// After each request or few. There is no pause unless the groups have users. An error ends the work.
    pub(super) fn rest(&self, has_users: bool) -> Result<(), Errno> {
        let worked = if has_users { driver::since(self.since.get()) } else { Duration::ZERO };
        let rested = if self.hurries.get() { Ok(()) } else { self.ledger.rest(worked) };
        self.since.set(driver::now());
        rested.map_err(|e| {
            self.ended.set(Some(e));
            Errno::EINTR
        })
    }

    /// Why the work has failed with `e`: that of a rest, if it was one.
    pub(super) fn why(&self, e: Trouble) -> Trouble {
        self.ended.take().unwrap_or(e)
    }
}
