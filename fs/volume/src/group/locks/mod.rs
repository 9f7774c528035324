//! The locks of this mount. The primary decides; what it gave is noted here, to be said again to its successor.
//!
//! Where the primary is one of the last release, which knows no locks, they hold among the processes of this mount: the same
//! table decides then.

mod delegation;

use crate::group::Again;
use crate::group::Client;
use crate::shared::lock_fence::{Confirmation, IsRecent};
use crate::shared::view::Route;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, LockHow, Reply};
use brickraft_vocabulary::journal::{Journal, Saved, Table};
use brickraft_vocabulary::locks::{Held, Lock, LockTable};
use brickraft_vocabulary::volume::{Locked, Through};
use bytes::Bytes;
use std::time::{Duration, Instant};

/// The poll interval for a lock that this mount holds itself, and for unused delegations.
const POLL: Duration = Duration::from_millis(25);

/// The locks themselves are saved by `distribute`.
const HOLD: Table<(), u64> = Table::new("hold");

/// The second mutex is held while releases are repeated.
#[derive(Debug, Default)]
pub(crate) struct Locks(Mutex<State>, Mutex<()>);

#[derive(Debug, Default)]
struct State {
    /// See [`brickraft_vocabulary::locks`]; 0: nothing was ever locked, or all was lost.
    hold: u64,
    table: LockTable,
    /// How often the locks were said again. What another primary gave meanwhile may be missing there.
    said: u64,
    /// The last sign that the primary keeps the hold.
    confirmed: Option<Confirmation>,
    /// Releases that no primary has confirmed. No lock is taken while there are any, which bounds them.
    unreleased: Vec<(Gfid, Lock)>,
    delegations: delegation::Delegations,
    journal: Journal,
}

impl Locks {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no panic holds it")
    }

    pub(crate) fn save(&self, journal: &Journal) {
        let mut state = self.state();
        state.journal = journal.clone();
        journal.set(HOLD, (), || Some(state.hold));
    }

    pub(crate) fn restore(&self, saved: &Saved) -> std::io::Result<()> {
        saved.single(HOLD).map(|hold| self.state().hold = hold.unwrap_or(0))
    }

    /// Takes over the locks that the previous process had on a file in `hold`, and the delegation that it may have had.
    pub(crate) fn inherit(&self, gfid: Gfid, hold: u64, locks: &[Lock]) -> Result<(), Errno> {
        let mut state = self.state();
        if state.hold != 0 {
            state.delegations.inherit(gfid);
        }
        if state.hold == hold { locks.iter().try_for_each(|&lock| state.table.take(gfid, Held { hold, lock })) } else { Ok(()) }
    }

    /// False once all that was locked in `hold` was lost.
    pub(super) fn keeps(&self, hold: u64) -> bool {
        self.state().hold == hold
    }

    pub(super) fn confirm(&self, hold: u64, confirmation: Confirmation) {
        let mut state = self.state();
        state.confirmed = state.confirmed.max((state.hold == hold).then_some(confirmation));
    }

    pub(super) fn is_empty(&self) -> bool {
        let state = self.state();
        state.table.of(state.hold).next().is_none() && state.unreleased.is_empty()
    }

    /// The hold to lock in, and how often locks were said again by now.
    fn begin(&self) -> (u64, u64) {
        let mut state = self.state();
        if state.hold == 0 {
            state.hold = driver::random::<u64>().clamp(1, u64::MAX - 1);
            state.journal.set(HOLD, (), || Some(state.hold));
        }
        (state.hold, state.said)
    }

    /// Notes a lock that was given; false when it must be asked for again.
    fn took(&self, gfid: Gfid, new: Held, said: u64) -> Result<bool, Errno> {
        let mut state = self.state();
        if (state.hold, state.said) != (new.hold, said) {
            return Ok(false);
        }
        state.table.take(gfid, new).map(|()| true)
    }

    /// The ranges of `wanted` that its owner has not locked yet.
    fn new_parts(&self, gfid: Gfid, wanted: Held) -> Vec<Lock> {
        let mut rest = LockTable::default();
        rest.take(gfid, wanted).expect("an empty table has room");
        self.state().table.on(gfid).iter().for_each(|held| rest.give_up(gfid, held));
        rest.on(gfid).iter().map(|held| held.lock).collect()
    }

    fn lose(&self, hold: u64) {
        let mut state = self.state();
        if hold != 0 && state.hold == hold {
            let lost = state.table.of(hold).count();
            state.table.end(hold);
            (state.hold, state.confirmed, state.unreleased) = Default::default();
            state.journal.set(HOLD, (), || None);
            state.delegations.doubt();
            if lost > 0 {
                tracing::error!(
                    lost,
                    "this mount's locks expired because it was out of contact with the servers; writes to the locked files fail until they are reopened"
                );
            }
        }
    }

    /// Decides without the servers.
    fn decide(&self, gfid: Gfid, wanted: Held, how: LockHow) -> Result<Reply, Errno> {
        let mut state = self.state();
        let bar = state.table.bars(gfid, &wanted).next().map(|held| held.lock);
        match how {
            LockHow::GiveUp => Ok(Reply::Done),
            LockHow::Test => Ok(Reply::Lock(bar)),
            _ if bar.is_none() => state.table.take(gfid, wanted).map(|()| Reply::Done),
            _ => {
                drop(state);
                if how == LockHow::Wait {
                    thread::sleep(POLL);
                }
                Err(Errno::EAGAIN)
            }
        }
    }
}

impl Client {
    fn lock_at_primary(&self, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        if how == LockHow::GiveUp {
            return Ok(self.give_up(caller, gfid, lock));
        }
        // The servers must hear that it lives.
        self.listen()?;
        self.repeat_releases(caller)?;
        loop {
            let (hold, said) = self.locks.begin();
            match self.carry_out(caller, &Fop::Lock { gfid, hold, lock, how }, &[], Through::default()) {
                Ok((Reply::Lock(bar), _)) => return Ok(Locked::BarredBy(bar)),
                Ok(_) => {
                    if self.locks.took(gfid, Held { hold, lock }, said)? {
                        return Ok(Locked::In(hold));
                    }
                }
                Err(Errno::ESTALE) => self.locks.lose(hold),
                Err(e @ (Errno::ENOTCONN | Errno::EINTR)) if how != LockHow::Test => {
                    // The primary may have granted it.
                    self.locks.new_parts(gfid, Held { hold, lock }).into_iter().for_each(|part| self.release_later(gfid, part));
                    return Err(e);
                }
                Err(e) => return Err(e),
            }
        }
    }

    fn give_up(&self, caller: &Caller, gfid: Gfid, lock: Lock) -> Locked {
        let (hold, rest) = {
            let mut state = self.locks.state();
            let given = Held { hold: state.hold, lock };
            // First here: it must not be said again once it was given up there.
            state.table.give_up(gfid, &given);
            (state.hold, state.table.has(gfid, &given))
        };
        if hold != 0 {
            match self.carry_out(caller, &Fop::Lock { gfid, hold, lock, how: LockHow::GiveUp }, &[], Through::default()) {
                Ok(_) => {}
                Err(Errno::ESTALE) => self.locks.lose(hold),
                Err(e) => {
                    tracing::warn!(%gfid, %e, "cannot reach a server to release a lock");
                    self.release_later(gfid, lock);
                }
            }
        }
        if rest { Locked::In(hold) } else { Locked::None }
    }

    /// The session may outlast the outage, and would keep the lock for ever.
    fn release_later(&self, gfid: Gfid, lock: Lock) {
        let (mut state, client) = (self.locks.state(), self.me.clone());
        if state.unreleased.is_empty() {
            let _ = thread::spawn("unlock", move || {
                while client.upgrade().is_some_and(|client| !client.is_closed() && client.repeat_releases(&Caller::process()).is_err()) {
                    thread::sleep(crate::support::timeouts::ASK_AGAIN);
                }
            });
        }
        state.unreleased.push((gfid, lock));
    }

    fn repeat_releases(&self, caller: &Caller) -> Result<(), Errno> {
        let began = driver::now();
        while !self.locks.state().unreleased.is_empty() {
            let Ok(_repeating) = self.locks.1.try_lock() else {
                (!caller.is_interrupted(self.session.is_stalled())).then_some(()).ok_or(Errno::EINTR)?;
                (driver::since(began) < self.options.op_timeout).then_some(()).ok_or(Errno::ENOTCONN)?;
                thread::sleep(POLL);
                continue;
            };
            let next = Some(self.locks.state()).and_then(|state| Some((state.hold, *state.unreleased.first()?)));
            let Some((hold, (gfid, lock))) = next else { break };
            match self.carry_out(caller, &Fop::Lock { gfid, hold, lock, how: LockHow::GiveUp }, &[], Through::default()) {
                Err(e @ (Errno::ENOTCONN | Errno::EINTR)) => return Err(e),
                _ => self.locks.state().unreleased.retain(|other| *other != (gfid, lock)),
            }
        }
        Ok(())
    }

    pub(super) fn confirmation(&self, time: Instant) -> Confirmation {
        Confirmation { time, lasts: self.view.lock_timeout() }
    }

    /// Asks the primary whether it keeps `hold`, unless its last word is recent. `ESTALE`: it does not.
    pub(crate) fn confirm_hold(&self, caller: &Caller, hold: u64, is_recent: IsRecent<'_>) -> Result<Confirmation, Errno> {
        let known = Some(self.locks.state()).filter(|state| state.hold == hold).ok_or(Errno::ESTALE)?.confirmed;
        if let Some(known) = known.filter(is_recent) {
            return Ok(known);
        }
        caller.waits()?;
        let asked = self.confirmation(driver::now());
        match self.carry_out(caller, &Fop::KeepLocks { hold }, &[], Through::default()) {
            // The locks of a removed group are claimed at their new home.
            Ok(_) | Err(Errno::EREMCHG) => {}
            Err(Errno::ESTALE) => self.locks.lose(hold),
            Err(e) => return Err(e),
        }
        self.locks.keeps(hold).then_some(asked).ok_or(Errno::ESTALE)
    }

    /// What a primary of the last release cannot say.
    pub(super) fn lock_here(&self, fop: &Fop) -> Result<(Reply, Bytes), Errno> {
        let reply = match *fop {
            Fop::Lock { gfid, hold, lock, how } => self.locks.decide(gfid, Held { hold, lock }, how)?,
            _ => Reply::Done,
        };
        Ok((reply, Bytes::new()))
    }

    /// Tells a primary which locks this mount has from another one.
    pub(super) fn say_locks(&self, caller: &Caller, route: &Route, features: u64, deadline: Instant) -> Result<(), Again> {
        let (hold, locks) = {
            let mut state = self.locks.state();
            state.said += 1;
            state.delegations.doubt();
            (state.hold, state.table.of(state.hold).collect::<Vec<_>>())
        };
        if hold == 0 {
            return Ok(());
        }
        let again = locks.into_iter().map(|(gfid, lock)| Fop::Lock { gfid, hold, lock, how: LockHow::Again });
        let all: Vec<Fop> = again.chain([Fop::KeepLocks { hold }]).collect();
        if let Some((number, e)) = self.tell(caller, route, features, &all, deadline)? {
            tracing::debug!(fop = ?all[number], %e, "cannot reclaim a lock");
            self.locks.lose(hold);
        }
        Ok(())
    }

    /// What a refusal means to who counts on a lock: it may have lost that, or be overtaken by a fence.
    pub(super) fn why_stale(&self, caller: &Caller, hold: u64) -> Errno {
        if self.locks.keeps(hold) {
            self.check_hold(caller);
        }
        if self.locks.keeps(hold) { Errno::ESTALE } else { Errno::EIO }
    }

    /// Asks whether the servers have heard of this mount all the time, if that matters.
    pub(super) fn check_hold(&self, caller: &Caller) {
        let hold = self.locks.state().hold;
        if hold != 0 && self.carry_out(caller, &Fop::KeepLocks { hold }, &[], Through::default()) == Err(Errno::ESTALE) {
            self.locks.lose(hold);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_vocabulary::locks::WHOLE_FILE;

    #[test]
    fn an_unanswered_request_releases_only_what_its_owner_did_not_have() {
        let (locks, gfid) = (Locks::default(), Gfid([3; 16]));
        let (hold, said) = locks.begin();
        let held = |owner, start, end| Held { hold, lock: Lock { owner, flock: false, exclusive: false, start, end, pid: 1 } };
        assert_eq!([held(1, 0, 4), held(2, 5, 9)].map(|held| locks.took(gfid, held, said)), [Ok(true); 2]);
        assert_eq!(locks.new_parts(gfid, held(1, 0, 9)), [held(1, 5, 9).lock]);
    }

    #[test]
    fn a_lock_is_asked_for_again_when_the_primary_changed_meanwhile() {
        let (locks, gfid) = (Locks::default(), Gfid([3; 16]));
        let (hold, said) = locks.begin();
        assert_eq!(locks.begin(), (hold, said));
        let held = Held { hold, lock: Lock { owner: 1, flock: false, exclusive: true, start: 0, end: WHOLE_FILE, pid: 1 } };
        locks.state().said += 1;
        assert_eq!(locks.took(gfid, held, said), Ok(false));
        assert_eq!(locks.took(gfid, held, said + 1), Ok(true));
        let other = Held { lock: Lock { owner: 2, ..held.lock }, ..held };
        assert_eq!(locks.decide(gfid, other, LockHow::Try), Err(Errno::EAGAIN));
        locks.lose(hold);
        assert!(!locks.keeps(hold));
        assert_eq!(locks.decide(gfid, other, LockHow::Try), Ok(Reply::Done));
    }
}
