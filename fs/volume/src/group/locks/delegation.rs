//! Lock delegation: locks that cost no request, on files that no other mount uses.
//!
//! The mount takes [`Lock::COVER`] at the primary, a lock that conflicts with all other mounts but with none of its own processes. While it
//! holds that delegation, its own table decides. To return a delegation it sends the primary the locks granted under it and then releases
//! it. Other mounts wait for that and are not refused. A delegation is returned when it has been idle for a moment, when the lease on the
//! file ends (any other mount's lock request ends it), and before a process waits for a lock, because only the primary can detect deadlocks.
//!
//! A delegation is an ordinary lock, so its safety depends on neither leases nor clocks.

use super::{POLL, State};
use crate::group::Client;
use brickraft_driver::collections::HashMap;
use brickraft_driver::sync::MutexGuard;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, LockHow};
use brickraft_vocabulary::leases::MARGIN;
use brickraft_vocabulary::locks::{Held, Lock};
use brickraft_vocabulary::volume::{Locked, Through};
use brickraft_vocabulary::wire::COVERS;
use std::time::{Duration, Instant};

/// The poll interval for a delegation that another thread takes or returns.
const MOMENT: Duration = Duration::from_millis(1);
/// Delegations of a mount in one group, and locks under each.
const DELEGATIONS_MAX: usize = 64;
const UNDER_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Delegation {
    /// This mount decides, and last did so then.
    On(Instant),
    /// The primary may have it, and it is to be returned.
    Due,
    /// A thread is taking or returning it.
    Moving,
}

/// The delegations of a mount.
#[derive(Debug, Default)]
pub(super) struct Delegations {
    files: HashMap<Gfid, Delegation>,
    /// The file of each ordinary request about locks that is under way. No delegation moves there meanwhile.
    asked: Vec<Gfid>,
    has_returner: bool,
}

impl Delegations {
    /// The primary may still have a delegation of the mount's previous process.
    pub(super) fn inherit(&mut self, gfid: Gfid) {
        self.files.insert(gfid, Delegation::Due);
    }

    /// The primary is another one, or has given all locks away: no delegation can be counted on.
    pub(super) fn doubt(&mut self) {
        self.files
            .values_mut()
            .filter(|delegation| matches!(delegation, Delegation::On(_)))
            .for_each(|delegation| *delegation = Delegation::Due);
    }
}

impl State {
    /// Decides under a delegation; `None`: the primary must.
    fn decide_locally(&mut self, gfid: Gfid, lock: Lock, how: LockHow) -> Option<Result<Locked, Errno>> {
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
    /// Takes, tests or gives up a lock. `unshared`: no other mount uses the file just now. A non-blocking caller is served only
    /// under a delegation.
    pub(crate) fn lock(&self, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow, unshared: bool) -> Result<Locked, Errno> {
        let unshared = unshared && !lock.is_reservation();
        let has_delegations = || self.session.features(self.view.route().life()).is_some_and(|features| features & COVERS != 0);
        let (mut may_request, mut is_stuck) = (unshared && how == LockHow::Try && caller.may_wait() && has_delegations(), false);
        loop {
            let mut state = self.locks.state();
            let is_quiet = !state.delegations.asked.contains(&gfid);
            let delegation = state.delegations.files.get(&gfid).copied();
            if !matches!(delegation, Some(Delegation::On(_))) {
                caller.waits()?;
            }
            match delegation {
                Some(Delegation::On(_)) => {
                    let outcome = if unshared { state.decide_locally(gfid, lock, how) } else { None };
                    state.delegations.files.insert(gfid, if outcome.is_some() { Delegation::On(driver::now()) } else { Delegation::Due });
                    if let Some(outcome) = outcome {
                        return outcome;
                    }
                }
                Some(Delegation::Due) if is_quiet && !is_stuck => match self.return_delegation(caller, state, gfid) {
                    // What is given up is gone, whether a server hears of it or not.
                    Err(_) if how == LockHow::GiveUp => is_stuck = true,
                    returned => returned?,
                },
                Some(delegation) if delegation == Delegation::Moving || !is_stuck => {
                    drop(state);
                    thread::sleep(MOMENT);
                    if how != LockHow::GiveUp && caller.is_interrupted(self.session.is_stalled()) {
                        return Err(Errno::EINTR);
                    }
                }
                None if may_request && is_quiet && state.table.on(gfid).is_empty() && state.delegations.files.len() < DELEGATIONS_MAX => {
                    may_request = false;
                    self.request_delegation(caller, state, gfid)?;
                }
                _ => return self.lock_without_delegation(caller, state, gfid, lock, how),
            }
        }
    }

    fn lock_without_delegation(
        &self,
        caller: &Caller,
        mut state: MutexGuard<'_, State>,
        gfid: Gfid,
        lock: Lock,
        how: LockHow,
    ) -> Result<Locked, Errno> {
        state.delegations.asked.push(gfid);
        drop(state);
        let outcome = self.lock_at_primary(caller, gfid, lock, how);
        let asked = &mut self.locks.state().delegations.asked;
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

    /// Starts the thread that returns delegations, unless it runs. False if that fails.
    fn start_returner(&self, state: &mut State) -> bool {
        let me = self.me.clone();
        let returner = move || {
            while me.upgrade().is_some_and(|client| client.return_unused()) {
                thread::sleep(POLL);
            }
        };
        state.delegations.has_returner = state.delegations.has_returner || thread::spawn("delegations", returner).is_ok();
        state.delegations.has_returner
    }

    /// Returns the previous process's delegations in the background.
    pub(crate) fn return_inherited_delegations(&self) {
        self.start_returner(&mut self.locks.state());
    }

    /// Asks for a delegation. That it is refused is no error.
    fn request_delegation(&self, caller: &Caller, mut state: MutexGuard<'_, State>, gfid: Gfid) -> Result<(), Errno> {
        if !self.start_returner(&mut state) {
            return Ok(());
        }
        state.delegations.files.insert(gfid, Delegation::Moving);
        drop(state);
        let (hold, said) = self.locks.begin();
        let taken = self.listen().map_err(Errno::from).and_then(|()| self.tell_lock(caller, gfid, hold, Lock::COVER, LockHow::Try));
        let mut state = self.locks.state();
        match taken {
            Ok(()) if (state.hold, state.said) == (hold, said) => state.delegations.files.insert(gfid, Delegation::On(driver::now())),
            Err(e) if !is_unanswered(e) => state.delegations.files.remove(&gfid),
            _ => state.delegations.files.insert(gfid, Delegation::Due),
        };
        taken.or_else(|e| if is_unanswered(e) { Err(e) } else { Ok(()) })
    }

    /// Returns a delegation. After an error it is still due.
    fn return_delegation(&self, caller: &Caller, mut state: MutexGuard<'_, State>, gfid: Gfid) -> Result<(), Errno> {
        state.delegations.files.insert(gfid, Delegation::Moving);
        let (hold, under) = (state.hold, state.table.on(gfid).to_vec());
        drop(state);
        let told = under.iter().try_for_each(|held| self.tell_lock(caller, gfid, hold, held.lock, LockHow::Try));
        // The locks under it follow a file that has moved.
        let told = told.or_else(|e| if e == Errno::EREMCHG { Ok(()) } else { Err(e) });
        let returned = told.and_then(|()| self.tell_lock(caller, gfid, hold, Lock::COVER, LockHow::GiveUp));
        let mut state = self.locks.state();
        // It goes with its hold, and with its group.
        if returned.is_ok() || hold == 0 || state.hold != hold || returned == Err(Errno::EREMCHG) {
            state.delegations.files.remove(&gfid);
            return Ok(());
        }
        state.delegations.files.insert(gfid, Delegation::Due);
        returned
    }

    /// Returns the delegations that nobody needs; false when there is none left.
    fn return_unused(&self) -> bool {
        let caller = &Caller::process();
        let files: Vec<Gfid> = self.locks.state().delegations.files.keys().copied().collect();
        for gfid in files {
            let state = self.locks.state();
            let is_due = match state.delegations.files.get(&gfid) {
                Some(Delegation::On(used)) => driver::since(*used) >= MARGIN,
                delegation => delegation == Some(&Delegation::Due),
            };
            if is_due
                && !self.is_closed()
                && !state.delegations.asked.contains(&gfid)
                && let Err(e) = self.return_delegation(caller, state, gfid)
            {
                tracing::debug!(%gfid, %e, "cannot return a lock delegation yet");
            }
        }
        let delegations = &mut self.locks.state().delegations;
        delegations.has_returner = !delegations.files.is_empty() && !self.is_closed();
        delegations.has_returner
    }
}

/// The primary may have done it, or not.
const fn is_unanswered(e: Errno) -> bool {
    matches!(e, Errno::ENOTCONN | Errno::EINTR)
}
