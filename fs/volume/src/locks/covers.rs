//! Locks that cost no request, on files that no other mount uses.
//!
//! The mount takes a *cover* at the primary ([`Lock::COVER`]): a lock that bars all other mounts, and nobody of its own. Under it the
//! mount's own table decides. To *lift* a cover is to tell the primary the locks under it, and to give it up then. Others wait for that and
//! are not refused, so they never see one. It is lifted when it has not been used for a moment, when the lease on the file is gone (whoever
//! asks for a lock there ends it), and before anybody waits for a lock: only the primary can find deadlocks.
//!
//! A cover is a lock as any other, so nothing here rests on leases or clocks being right.

use super::State;
use crate::Client;
use brickraft_driver::collections::HashMap;
use brickraft_driver::sync::MutexGuard;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, LockHow};
use brickraft_vocabulary::locks::{Held, Lock};
use brickraft_vocabulary::volume::{Locked, Through};
use brickraft_vocabulary::wire::COVERS;
use std::time::{Duration, Instant};

/// A cover that is not used for so long is lifted.
const UNUSED: Duration = Duration::from_millis(100);
/// Between two looks for such.
const LOOK: Duration = Duration::from_millis(25);
/// Between two looks at one that another thread takes or lifts.
const MOMENT: Duration = Duration::from_millis(1);
/// Covers of a mount in one group, and locks under each.
const COVERS_MAX: usize = 64;
const UNDER_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cover {
    /// This mount decides, and last did so then.
    On(Instant),
    /// The primary may have it, and it is to be lifted.
    Due,
    /// A thread is taking or lifting it.
    Moving,
}

/// The covers of a mount.
#[derive(Debug, Default)]
pub(super) struct Covers {
    files: HashMap<Gfid, Cover>,
    /// The file of each ordinary request about locks that is under way. No cover moves there meanwhile.
    asked: Vec<Gfid>,
    has_lifter: bool,
}

impl Covers {
    /// The primary is another one, or has given all locks away: no cover can be counted on.
    pub(super) fn doubt(&mut self) {
        self.files.values_mut().filter(|cover| matches!(cover, Cover::On(_))).for_each(|cover| *cover = Cover::Due);
    }
}

impl State {
    /// Decides under a cover; `None`: the primary must.
    fn decide_covered(&mut self, gfid: Gfid, lock: Lock, how: LockHow) -> Option<Result<Locked, Errno>> {
        let wanted = Held { hold: self.hold, lock };
        let bar = self.table.bars(gfid, &wanted).next().map(|held| held.lock);
        match (how, bar) {
            _ if lock.start > lock.end || self.table.on(gfid).len() >= UNDER_MAX => None,
            (LockHow::GiveUp, _) => {
                self.table.give_up(gfid, &wanted);
                Some(Ok(if self.table.has(gfid, &wanted) { Locked::In(self.hold) } else { Locked::None }))
            }
            (LockHow::Test, bar) => Some(Ok(Locked::BarredBy(bar))),
            (_, None) => Some(self.table.take(gfid, wanted).map(|()| Locked::In(self.hold))),
            (LockHow::Try, _) => Some(Err(Errno::EAGAIN)),
            _ => None,
        }
    }
}

impl Client {
    /// Takes, tests or gives up a lock. `unshared`: no other mount uses the file just now.
    pub(crate) fn lock(&self, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow, unshared: bool) -> Result<Locked, Errno> {
        let has_covers = || self.session.features(self.view.route().life()).is_some_and(|features| features & COVERS != 0);
        let (mut may_cover, mut is_stuck) = (unshared && how == LockHow::Try && has_covers(), false);
        loop {
            let mut state = self.locks.state();
            let is_quiet = !state.covers.asked.contains(&gfid);
            match state.covers.files.get(&gfid).copied() {
                Some(Cover::On(_)) => {
                    let outcome = if unshared { state.decide_covered(gfid, lock, how) } else { None };
                    state.covers.files.insert(gfid, if outcome.is_some() { Cover::On(driver::now()) } else { Cover::Due });
                    if let Some(outcome) = outcome {
                        return outcome;
                    }
                }
                Some(Cover::Due) if is_quiet && !is_stuck => match self.lift(caller, state, gfid) {
                    // What is given up is gone, whether a server hears of it or not.
                    Err(_) if how == LockHow::GiveUp => is_stuck = true,
                    lifted => lifted?,
                },
                Some(cover) if cover == Cover::Moving || !is_stuck => {
                    drop(state);
                    thread::sleep(MOMENT);
                    if how != LockHow::GiveUp && caller.is_interrupted(self.session.is_stalled()) {
                        return Err(Errno::EINTR);
                    }
                }
                None if may_cover && is_quiet && state.table.on(gfid).is_empty() && state.covers.files.len() < COVERS_MAX => {
                    may_cover = false;
                    self.cover(caller, state, gfid)?;
                }
                _ => return self.ask_uncovered(caller, state, gfid, lock, how),
            }
        }
    }

    fn ask_uncovered(
        &self,
        caller: &Caller,
        mut state: MutexGuard<'_, State>,
        gfid: Gfid,
        lock: Lock,
        how: LockHow,
    ) -> Result<Locked, Errno> {
        state.covers.asked.push(gfid);
        drop(state);
        let outcome = self.lock_at_primary(caller, gfid, lock, how);
        let asked = &mut self.locks.state().covers.asked;
        if let Some(at) = asked.iter().position(|file| *file == gfid) {
            asked.swap_remove(at);
        }
        outcome
    }

    fn tell_lock(&self, caller: &Caller, gfid: Gfid, hold: u64, lock: Lock, how: LockHow) -> Result<(), Errno> {
        let outcome = self.carry_out(caller, &Fop::Lock { gfid, hold, lock, how }, &[], Through::default()).map(drop);
        if outcome == Err(Errno::ESTALE) {
            self.locks.lose(hold);
        }
        outcome
    }

    /// Asks for a cover. That it is refused is no error.
    fn cover(&self, caller: &Caller, mut state: MutexGuard<'_, State>, gfid: Gfid) -> Result<(), Errno> {
        if !state.covers.has_lifter {
            let me = self.me.clone();
            let lifter = move || {
                while me.upgrade().is_some_and(|client| client.lift_unused()) {
                    thread::sleep(LOOK);
                }
            };
            if thread::spawn("covers", lifter).is_err() {
                return Ok(());
            }
            state.covers.has_lifter = true;
        }
        state.covers.files.insert(gfid, Cover::Moving);
        drop(state);
        let (hold, said) = self.locks.begin();
        let taken = self.listen().map_err(Errno::from).and_then(|()| self.tell_lock(caller, gfid, hold, Lock::COVER, LockHow::Try));
        let mut state = self.locks.state();
        match taken {
            Ok(()) if (state.hold, state.said) == (hold, said) => state.covers.files.insert(gfid, Cover::On(driver::now())),
            Err(e) if !is_unanswered(e) => state.covers.files.remove(&gfid),
            _ => state.covers.files.insert(gfid, Cover::Due),
        };
        taken.or_else(|e| if is_unanswered(e) { Err(e) } else { Ok(()) })
    }

    /// Lifts a cover. After an error it is still due.
    fn lift(&self, caller: &Caller, mut state: MutexGuard<'_, State>, gfid: Gfid) -> Result<(), Errno> {
        state.covers.files.insert(gfid, Cover::Moving);
        let (hold, under) = (state.hold, state.table.on(gfid).to_vec());
        drop(state);
        let told = under.iter().try_for_each(|held| self.tell_lock(caller, gfid, hold, held.lock, LockHow::Try));
        let lifted = told.and_then(|()| self.tell_lock(caller, gfid, hold, Lock::COVER, LockHow::GiveUp));
        let mut state = self.locks.state();
        // It goes with its hold, and files do not move to another group while they have one.
        if lifted.is_ok() || hold == 0 || state.hold != hold || lifted == Err(Errno::EREMCHG) {
            state.covers.files.remove(&gfid);
            return Ok(());
        }
        state.covers.files.insert(gfid, Cover::Due);
        lifted
    }

    /// Lifts the covers that nobody needs; false when there is none left.
    fn lift_unused(&self) -> bool {
        let caller = &Caller::process();
        let files: Vec<Gfid> = self.locks.state().covers.files.keys().copied().collect();
        for gfid in files {
            let state = self.locks.state();
            let is_due = match state.covers.files.get(&gfid) {
                Some(Cover::On(used)) => driver::since(*used) >= UNUSED,
                cover => cover == Some(&Cover::Due),
            };
            if is_due
                && !self.is_closed()
                && !state.covers.asked.contains(&gfid)
                && let Err(e) = self.lift(caller, state, gfid)
            {
                tracing::debug!(%gfid, %e, "a cover is not lifted yet");
            }
        }
        let covers = &mut self.locks.state().covers;
        covers.has_lifter = !covers.files.is_empty() && !self.is_closed();
        covers.has_lifter
    }
}

/// The primary may have done it, or not.
const fn is_unanswered(e: Errno) -> bool {
    matches!(e, Errno::ENOTCONN | Errno::EINTR)
}
