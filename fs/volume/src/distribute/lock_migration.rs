//! Makes this mount's locks follow their files to another group.
//!
//! Before a file moves, the mover takes a *reservation* at the target for each mount that has locks on it ([`Lock::reservation`]). While a
//! file has reservations, other lock requests wait. The mount claims its own, takes its locks again under it, and releases it. If the
//! reservation has expired by then, the locks are lost, as after a failover that the mount missed.
//!
//! Each group's client has a hold of its own. So callers get a number for each locked file instead, which stays the same when it moves.
//!
//! A lost lock still bars this mount's other owners until it is released. Its owner may go on storing into mapped pages, which they share.

mod resume;

use super::backoff::Backoff;
use super::routing::Router;
use crate::support::timeouts::OPTIONAL;
use crate::support::timeouts::TABLE_DELAY_MAX;
use brickraft_driver as driver;
use brickraft_driver::mutation::Mutation;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, LockHow};
use brickraft_vocabulary::journal::Journal;
use brickraft_vocabulary::locks::{Held, Lock, LockTable};
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::{Locked, Through};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The poll interval for the release of a lost lock.
const LOST_POLL: Duration = Duration::from_millis(25);

/// A file that this mount has locked lately.
#[derive(Clone, Copy, Debug)]
struct File {
    /// What callers know as the hold of its locks. It changes when they are lost.
    number: u64,
    group: usize,
    /// The hold of that group's client; 0: none yet.
    hold: u64,
    /// Lock requests in flight.
    requests: u32,
    is_moving: bool,
    used: Instant,
}

#[derive(Debug, Default)]
struct State {
    files: BTreeMap<Gfid, File>,
    by_number: BTreeMap<u64, Gfid>,
    /// Each lock has its file's number as its hold.
    table: LockTable,
    /// Lost locks that their owners have not released. Their hold is 0.
    lost: LockTable,
    last_number: u64,
    journal: Journal,
}

impl State {
    fn file(&mut self, gfid: Gfid, group: usize) -> &mut File {
        self.files.entry(gfid).or_insert_with(|| {
            self.last_number += 1;
            self.by_number.insert(self.last_number, gfid);
            File { number: self.last_number, group, hold: 0, requests: 0, is_moving: false, used: driver::now() }
        })
    }

    fn numbered(&self, number: u64) -> Option<(Gfid, File)> {
        self.by_number.get(&number).and_then(|gfid| Some((*gfid, *self.files.get(gfid)?)))
    }

    /// Drops a file's locks, and makes its number invalid.
    fn lose(&mut self, gfid: Gfid) {
        let Some(file) = self.files.get_mut(&gfid) else { return };
        for held in self.table.on(gfid).to_vec() {
            self.table.give_up(gfid, &held);
            // A full table has thousands of lost locks that nobody releases.
            let _ = self.lost.take(gfid, Held { hold: 0, ..held });
        }
        self.by_number.remove(&file.number);
        self.last_number += 1;
        self.by_number.insert(self.last_number, gfid);
        (file.number, file.hold) = (self.last_number, 0);
    }

    /// Another owner's lost lock that conflicts with `lock`.
    fn lost_conflict(&self, gfid: Gfid, lock: Lock) -> Option<Lock> {
        self.lost.bars(gfid, &Held { hold: 0, lock }).next().map(|held| held.lock)
    }

    /// Records a group's answer, and returns the caller's.
    fn note(&mut self, (gfid, group): (Gfid, usize), lock: Lock, how: LockHow, answer: Locked) -> Result<Locked, Errno> {
        if let Locked::In(hold) = answer {
            if ![0, hold].contains(&self.file(gfid, group).hold) {
                self.lose(gfid);
            }
            self.file(gfid, group).hold = hold;
        }
        let held = Held { hold: self.file(gfid, group).number, lock };
        match (how, answer) {
            (LockHow::GiveUp, _) => {
                self.table.give_up(gfid, &held);
                self.lost.give_up(gfid, &Held { hold: 0, lock });
            }
            (_, Locked::In(_)) => self.table.take(gfid, held)?,
            _ => {}
        }
        Ok(if matches!(answer, Locked::In(_)) { Locked::In(held.hold) } else { answer })
    }
}

/// This mount's locks, and the group that has each.
pub(crate) struct Locks<V> {
    router: Arc<Router<V>>,
    state: Mutex<State>,
}

impl<V: Translator> Locks<V> {
    pub(crate) fn new(router: Arc<Router<V>>) -> Self {
        Self { state: Mutex::default(), router }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic holds it")
    }

    /// Has the home of `of` execute an operation under the locks of a handle.
    pub(super) fn call(&self, caller: &Caller, of: Gfid, fop: &Fop, payload: &[u8], handle: Through) -> Outcome {
        self.router.at_home(caller, of, |number, group| {
            self.router.carry_out(caller, (number, group), fop, payload, self.through_at(caller, handle, number)?)
        })
    }

    pub(super) fn lock_at_home(&self, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        let lost_conflict = || self.state().lost_conflict(gfid, lock).filter(|_| how != LockHow::GiveUp);
        if lost_conflict().is_none() {
            // This request may be the one that reveals the loss. Its owner has then lost all its earlier locks too.
            let answer = self.request(caller, gfid, lock, how)?;
            if !matches!(answer, Locked::In(_)) || lost_conflict().is_none() {
                return Ok(answer);
            }
            self.request(&caller.uninterruptible(), gfid, lock, LockHow::GiveUp)?;
        }
        match how {
            LockHow::Test => return Ok(Locked::BarredBy(lost_conflict())),
            LockHow::Wait => caller.waits().map(|()| driver::thread::sleep(LOST_POLL))?,
            _ => {}
        }
        Err(Errno::EAGAIN)
    }

    fn request(&self, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        self.router.at_home(caller, gfid, |number, group| {
            let mut state = self.locks_at(caller, gfid, number)?;
            state.file(gfid, number).requests += 1;
            state.save_before(gfid, lock, how);
            drop(state);
            let answer = group.lock_as(caller, gfid, lock, how);
            let mut state = self.state();
            let file = state.file(gfid, number);
            (file.requests, file.used) = (file.requests - 1, driver::now());
            let answer = state.note((gfid, number), lock, how, answer?);
            state.save(gfid);
            answer
        })
    }

    /// Whether the locks that were answered with this number still hold.
    pub(super) fn keeps_locks(&self, number: u64) -> bool {
        let found = self.state().numbered(number);
        found.is_some_and(|(_, file)| self.is_kept(file))
    }

    /// Their file, the group that has them, their hold there, and when they were last asked for.
    pub(crate) fn place_of(&self, number: u64) -> Option<(Gfid, usize, u64, Instant)> {
        self.state().numbered(number).map(|(gfid, file)| (gfid, file.group, file.hold, file.used))
    }

    fn is_kept(&self, file: File) -> bool {
        file.hold == 0 || self.router.group(file.group).is_ok_and(|group| group.keeps(file.hold))
    }

    /// The conditions of a handle as the `group` knows them. `EIO`: its locks are lost.
    pub(super) fn through_at(&self, caller: &Caller, handle: Through, group: usize) -> Result<Through, Errno> {
        if handle.hold == 0 {
            return Ok(handle);
        }
        let (gfid, _) = self.state().numbered(handle.hold).ok_or(Errno::EIO)?;
        let (_, file) = self.locks_at(caller, gfid, group)?.numbered(handle.hold).ok_or(Errno::EIO)?;
        Ok(Through { hold: file.hold, ..handle })
    }

    /// The same for the steps of a compound request.
    pub(super) fn steps_at<'a>(&self, caller: &Caller, steps: &'a [Step], group: usize) -> Result<Cow<'a, [Step]>, Errno> {
        let mut sent = Cow::Borrowed(steps);
        for index in (0..steps.len()).filter(|index| steps[*index].through().hold != 0) {
            if let Step::Do { through, .. } = &mut sent.to_mut()[index] {
                *through = self.through_at(caller, *through, group)?;
            }
        }
        Ok(sent)
    }

    /// Moves the locks of all files that have moved, and forgets the files that have been without locks for long.
    pub(super) fn follow_locks(&self, caller: &Caller) {
        let files: Vec<(Gfid, usize)> = self.state().files.iter().map(|(gfid, file)| (*gfid, file.group)).collect();
        for (gfid, _) in files.into_iter().filter(|(gfid, group)| self.router.home(*gfid) != *group) {
            // Otherwise the next request for the file does it.
            drop(self.locks_at(caller, gfid, self.router.home(gfid)));
        }
        let State { files, by_number, table, lost, journal, .. } = &mut *self.state();
        // After its last lock a file may still have a delegation, or a reservation that this mount has not heard of.
        let is_unused = |file: &File| file.requests == 0 && !file.is_moving && driver::since(file.used) >= TABLE_DELAY_MAX;
        files.retain(|gfid, file| !is_unused(file) || !table.on(*gfid).is_empty() || !lost.on(*gfid).is_empty());
        by_number.values().filter(|gfid| !files.contains_key(gfid)).for_each(|gfid| resume::forget(journal, *gfid));
        by_number.retain(|_, gfid| files.contains_key(gfid));
    }

    /// Returns once the file's locks are at `group`. `EREMCHG`: that is not its home.
    fn locks_at(&self, caller: &Caller, gfid: Gfid, group: usize) -> Result<MutexGuard<'_, State>, Errno> {
        let mut backoff = Backoff::default();
        loop {
            let mut state = self.state();
            let file = state.file(gfid, group);
            if file.group == group && !file.is_moving {
                return Ok(state);
            }
            caller.waits()?;
            if self.router.home(gfid) != group {
                return Err(Errno::EREMCHG);
            }
            if file.is_moving || file.requests > 0 {
                drop(state);
                backoff.sleep();
                continue;
            }
            file.is_moving = true;
            let (file, locks) = (*file, state.table.on(gfid).iter().map(|held| held.lock).collect::<Vec<_>>());
            drop(state);
            self.move_locks(gfid, file, &locks, group);
        }
    }

    fn move_locks(&self, gfid: Gfid, old: File, locks: &[Lock], to: usize) {
        // An interruption would lose the locks of other processes.
        let caller = &Caller::process();
        let is_kept = self.is_kept(old);
        let claimed = if old.hold == 0 { Ok(0) } else { self.claim(caller, gfid, (old.hold, to), if is_kept { locks } else { &[] }) };
        if let (Err(e), [_, ..]) = (claimed, locks) {
            tracing::error!(%gfid, %e, "a file has moved, and its locks have expired: writes to it fail until it is opened again");
        }
        let mut state = self.state();
        if !is_kept || (claimed.is_err() && !locks.is_empty()) {
            state.lose(gfid);
        }
        let file = state.file(gfid, to);
        (file.group, file.hold, file.is_moving, file.used) = (to, claimed.unwrap_or(0), false, driver::now());
        state.save(gfid);
        drop(state);
        if let Ok(group) = self.router.group(old.group) {
            let _ =
                caller.within(OPTIONAL, || locks.iter().try_for_each(|lock| group.lock_as(caller, gfid, *lock, LockHow::GiveUp).map(drop)));
        }
    }

    /// Takes `locks` in the group `to`, under the reservation for `old_hold`. Their hold there.
    fn claim(&self, caller: &Caller, gfid: Gfid, (old_hold, to): (u64, usize), locks: &[Lock]) -> Result<u64, Errno> {
        let (group, reservation) = (self.router.group(to)?, Lock::reservation(old_hold));
        let take = |lock| match self.router.on_arrival(gfid, to, |group| group.lock_as(caller, gfid, lock, LockHow::Try))? {
            Locked::In(hold) => Ok(hold),
            _ => Err(Errno::EIO),
        };
        let hold = take(reservation)?;
        let mut again = locks.iter().filter(|_| !Mutation::DropMovedLocks.is_on());
        let taken = again.try_for_each(|lock| if take(*lock)? == hold { Ok(()) } else { Err(Errno::ESTALE) });
        for lock in locks.iter().filter(|_| taken.is_err()).chain([&reservation]) {
            let _ = group.lock_as(caller, gfid, *lock, LockHow::GiveUp);
        }
        taken.map(|()| hold)
    }
}
