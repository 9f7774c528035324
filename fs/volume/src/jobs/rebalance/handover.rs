//! Keeps moved files open and locked at their new group, until the mounts have learned of the move and have done so themselves.

use super::each::each;
use super::tree::stand_in;
use super::{Ledger, Mover, Moving, Trouble};
use crate::support::timeouts::TABLE_DELAY_MAX;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::changes::InUse;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, LockHow};
use brickraft_vocabulary::locks::Lock;
use brickraft_vocabulary::translator::Translator;
use rustix::fs::OFlags;
use std::time::Instant;

/// What the mover holds for the mounts after one move.
pub(super) struct Handover {
    until: Instant,
    moving: Moving,
    open: Vec<Gfid>,
    /// Files, and the lock sessions that they are reserved for.
    locked: Vec<(Gfid, u64)>,
}

impl<V: Translator, L: Ledger> Mover<'_, V, L> {
    /// Opens and reserves at the target what is in use at the source.
    pub(super) fn hold(&mut self, moving: Moving, in_use: &InUse) -> Result<(), Trouble> {
        let (client, mut open) = (self.group(moving.to)?, Vec::new());
        let files: Vec<Gfid> = in_use.open.iter().copied().chain(in_use.unlinked.iter().map(|entry| entry.gfid)).collect();
        let opens: Vec<Fop> = files.iter().map(|&gfid| Fop::Open { gfid, flags: OFlags::PATH.bits() }).collect();
        for (gfid, outcome) in files.into_iter().zip(each(client, &opens)) {
            match outcome {
                // The source has lost it.
                Err(Errno::ENOENT) => {}
                opened => open.push(opened.map(|_| gfid)?),
            }
        }
        // Unlike the mover's deferred changes, these keep what is open.
        let unlink = |(parent, name)| Fop::Unlink { parent, name };
        let mut unlinks: Vec<Fop> = in_use.unlinked.iter().map(|entry| unlink(stand_in(entry.gfid))).collect();
        unlinks.extend((!unlinks.is_empty()).then_some(Fop::Fsync { gfid: Gfid::FAR, data_only: false }));
        each(client, &unlinks).into_iter().try_for_each(|outcome| outcome.map(drop))?;
        for &(gfid, hold) in &in_use.locked {
            client.lock_as(&Caller::process(), gfid, Lock::reservation(hold), LockHow::Try)?;
        }
        if !open.is_empty() || !in_use.locked.is_empty() {
            self.handovers.push(Handover { until: driver::now() + TABLE_DELAY_MAX, moving, open, locked: in_use.locked.clone() });
        }
        Ok(())
    }

    /// The move is complete, so the mounts' time begins now.
    pub(super) fn renew_handover(&mut self, moving: Moving) {
        self.handovers
            .last_mut()
            .into_iter()
            .filter(|last| last.moving == moving)
            .for_each(|last| last.until = driver::now() + TABLE_DELAY_MAX);
    }

    /// Releases what was held for long enough. `all`: waits until everything was.
    pub(super) fn let_go(&mut self, all: bool) {
        let due = self.handovers.partition_point(|handover| all || handover.until <= driver::now());
        for Handover { until, moving, open, locked } in self.handovers.drain(..due).collect::<Vec<_>>() {
            thread::sleep(until.saturating_duration_since(driver::now()));
            let Ok(client) = self.group(moving.to) else { continue };
            for (gfid, hold) in locked {
                let _ = client.lock_as(&Caller::process(), gfid, Lock::reservation(hold), LockHow::GiveUp);
            }
            each(client, &open.into_iter().map(|gfid| Fop::Release { gfid }).collect::<Vec<_>>());
        }
    }
}
