//! The primary logs what changes in the buckets that the mover copies ([`brickraft_vocabulary::changes`]).
//!
//! A write is logged when it starts. That is early enough: the mover's read of the range queues behind it.

use super::flight::Flight;
use super::types::RepOp;
use super::{Disk, ReplicaCore};
use brickraft_vocabulary::changes::{ChangeLog, InUse};
use brickraft_vocabulary::fop::{Errno, FopResult, Reply};
use brickraft_vocabulary::gate::Span;
use rand::Rng;
use std::time::Duration;

/// A rebalance yields for so long after a mount's request.
const IN_USE: Duration = Duration::from_secs(1);

impl<S: Disk> ReplicaCore<S> {
    /// Answers [`brickraft_vocabulary::fop::Fop::Changes`].
    pub(super) fn read_changes(&mut self, session: u64, span: Span, since: u64) -> FopResult {
        if session == 0 || session != self.gate().mover {
            return Err(Errno::EPERM);
        }
        if since == 0 {
            self.p.change_log = Some(ChangeLog::new(span, self.rng.random()));
        }
        let mut page = self.p.change_log.as_mut().ok_or(Errno::ESTALE)?.read(since)?;
        if !page.more {
            let files = (self.sessions.open_files(), self.store.orphans()?);
            page.in_use = InUse::of(span, files, self.p.locks.table(), |query| self.store.query(query))?;
            page.has_users = self.now < self.p.in_use_until;
            page.more_open = self.now < self.p.grace_until;
        }
        Ok(Reply::Changes(Box::new(page)))
    }

    /// A mount has sent a request.
    pub(super) fn note_use(&mut self) {
        self.p.in_use_until = self.now.after(IN_USE);
    }

    pub(super) fn log_change(&mut self, f: &Flight) {
        if let (Some(log), RepOp::Fop { fop, .. }) = (&mut self.p.change_log, &f.rep)
            && log.note(fop, f.payload.len(), |query| self.store.query(query)).is_err()
        {
            self.p.change_log = None;
        }
    }

    /// Drops the log when its reader has left.
    pub(super) fn end_change_log(&mut self, session: u64) {
        if self.p.gate.as_ref().is_some_and(|gate| gate.mover == session) {
            self.p.change_log = None;
        }
    }
}
