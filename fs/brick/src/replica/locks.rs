//! Locks at the primary, which alone knows them.
//!
//! What is replicated is only that a mount has a *hold*, that is, that it may have locks, and that a hold has ended. Both are
//! rows of the reply table, so bricks of the last release pass them on too, and both are on all in-sync bricks before anybody
//! gets a lock on the strength of them.
//!
//! - A new primary knows the holds from those rows, and waits until each has come back or [`GRACE`] is over: mounts say their
//!   locks again before anything else, and nobody gets another one meanwhile. Then it ends the holds that have not.
//! - When all bricks were started anew the rows are lost too. Anybody may come back then, so all of the time is waited for.
//! - A hold that is silent for [`SILENT`] ends when somebody wants what it has locked, not before.
//! - What a mount writes by right of a lock names its hold, and is refused once that has ended ([`super::fence`]).
//! - Locks follow a file to another group through a [`Lock::reservation`] there.

use super::flight::Launch;
use super::types::{ClientRequest, RepOp, ReplicaError};
use super::{Disk, ReplicaCore, Role};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Errno, Fop, FopResult, Gfid, LockHow, Reply};
use brickraft_vocabulary::gate::{Gate, Passage};
use brickraft_vocabulary::locks::{Held, Lock, LockTable};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Most mounts with locks.
pub const HOLDS_MAX: usize = 4096;
/// Most requests that wait for a lock.
pub const WAITERS_MAX: usize = 4096;
/// After so long a request that waits is answered, and comes again: whoever waits may have been interrupted.
const TURN: Duration = Duration::from_millis(250);
/// How long a new primary waits for mounts with locks.
const GRACE: Duration = Duration::from_secs(6);
/// A mount gives a sign of life each second; its locks go to others when there was none for so long.
const SILENT: Duration = Duration::from_secs(4);
/// When this brick itself did nothing for so long, it does not know who was silent.
const PAUSE: Duration = Duration::from_secs(1);

/// A hold that nobody has: it has ended once all that held locks before a loss of the table have come back or not.
const BEFORE_LOSS: u64 = u64::MAX;

/// What the primary knows of locks. A new one begins with nothing.
#[derive(Default)]
pub(super) struct Locks {
    table: LockTable,
    holds: BTreeMap<u64, Hold>,
    /// When each session that has any was last heard of, beside its requests about locks.
    heard: BTreeMap<u64, Time>,
    waiting: Vec<Waiting>,
    /// Holds of an earlier primary that have not come back; `None`: not looked up yet.
    expected: Option<BTreeSet<u64>>,
    ticked: Time,
}

struct Hold {
    session: u64,
    heard: Time,
    /// The operation that tells the others of its beginning, or of its end.
    told: u64,
    state: State,
    /// Its mount claims reservations, and shows that by naming the hold in its lock requests as it does in writes.
    follows_moves: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Lives,
    /// Its session is over.
    Leaves,
    /// Its locks go when all know.
    Ends,
}

struct Waiting {
    request: ClientRequest,
    since: Time,
}

impl Locks {
    /// Clients whose requests wait here.
    pub(super) fn clients(&self) -> impl Iterator<Item = (u64, u64)> {
        self.waiting.iter().map(|w| (w.request.conn, w.request.request))
    }

    /// Whether somebody has locked one of these files, or asks for it.
    pub(super) fn concern(&self, is_one: impl Fn(Gfid) -> bool) -> bool {
        let asked = |w: &Waiting| matches!(w.request.fop, Fop::Lock { gfid, .. } if is_one(gfid));
        self.table.files().any(&is_one) || self.waiting.iter().any(asked)
    }

    pub(super) const fn table(&self) -> &LockTable {
        &self.table
    }

    /// Whether one of these files is locked by a mount of 0.2.0, or has not finished its last move.
    pub(super) fn cannot_move(&self, is_one: impl Fn(Gfid) -> bool) -> bool {
        self.table.among(is_one).any(|(_, held)| held.lock.is_reservation() || self.holds.get(&held.hold).is_some_and(|h| !h.follows_moves))
    }

    /// Counts as a sign of life of a hold. False: it is being ended.
    pub(super) fn renew(&mut self, hold: u64, now: Time) -> bool {
        self.holds.get_mut(&hold).is_none_or(|hold| {
            hold.heard = now;
            hold.state == State::Lives
        })
    }

    fn is_settled(&self) -> bool {
        self.expected.as_ref().is_some_and(BTreeSet::is_empty) && self.holds.values().all(|h| h.state == State::Lives)
    }

    /// Whether `wanted` would wait for itself: for one that waits for one ... that waits for it (fcntl(2)).
    fn is_deadlock(&self, gfid: Gfid, wanted: &Held) -> bool {
        let me = (wanted.hold, wanted.lock.owner);
        let (mut seen, mut next) = (BTreeSet::from([me]), vec![(gfid, *wanted)]);
        while let Some((gfid, wants)) = next.pop() {
            for other in self.table.bars(gfid, &wants) {
                let other = (other.hold, other.lock.owner);
                if other == me {
                    return true;
                }
                if seen.insert(other) {
                    let waits = self.waiting.iter().filter_map(|w| match w.request.fop {
                        Fop::Lock { gfid, hold, lock, how: LockHow::Wait } => Some((gfid, Held { hold, lock })),
                        _ => None,
                    });
                    next.extend(waits.filter(|(_, w)| (w.hold, w.lock.owner) == other && !w.lock.flock));
                }
            }
        }
        false
    }
}

/// True for what the primary answers from its table of locks.
pub(super) const fn is_lock(fop: &Fop) -> bool {
    matches!(fop, Fop::Lock { .. } | Fop::KeepLocks { .. })
}

impl<S: Disk> ReplicaCore<S> {
    /// Puts a request about locks among those that wait; most of them do so for no time at all.
    pub(super) fn lock_request(&mut self, request: ClientRequest) {
        let hold = request.fop.hold().unwrap_or(0);
        if let Some(h) = self.p.locks.holds.get_mut(&hold) {
            h.heard = self.now;
        }
        // The first attempt's connection is gone.
        self.p.locks.waiting.retain(|w| (w.request.session, w.request.op) != (request.session, request.op));
        if hold == 0 || hold == BEFORE_LOSS {
            return self.reply(request.conn, request.request, Err(ReplicaError::Errno(Errno::EINVAL)), Bytes::new());
        }
        // These give nobody a new lock, so they are safe while the file moves and afterwards.
        let passes_gate = matches!(request.fop, Fop::Lock { how: LockHow::Again | LockHow::GiveUp, .. });
        if !passes_gate && let Err(refusal) = self.check_passage(&request, &[]) {
            return self.refuse(&request, refusal);
        }
        if self.p.locks.waiting.len() >= WAITERS_MAX {
            return self.reply(request.conn, request.request, Err(ReplicaError::Errno(Errno::ENOLCK)), Bytes::new());
        }
        if let Fop::Lock { gfid, hold, lock, how: LockHow::GiveUp } = request.fop {
            self.stop_waiting(gfid, &Held { hold, lock });
        }
        self.p.locks.waiting.push(Waiting { request, since: self.now });
    }

    /// Who gives up a range waits for nothing in it any more: it may have been killed.
    fn stop_waiting(&mut self, gfid: Gfid, given: &Held) {
        let waits = |w: &Waiting| match w.request.fop {
            Fop::Lock { gfid: file, hold, lock, how: LockHow::Wait } => file == gfid && given.covers(&Held { hold, lock }),
            _ => false,
        };
        let (stops, waiting) = std::mem::take(&mut self.p.locks.waiting).into_iter().partition(waits);
        self.p.locks.waiting = waiting;
        for Waiting { request, .. } in stops {
            self.answer_lock(&request, Err(Errno::EAGAIN));
        }
    }

    /// The gate has changed.
    pub(super) fn locks_follow_gate(&mut self, old: &Gate, new: &Gate) {
        let is_gone = |gate: &Gate, gfid: Gfid| gate.passage(0, gfid.bucket()) == Passage::Gone;
        let l = &mut self.p.locks;
        for (gfid, held) in l.table.among(|gfid| is_gone(old, gfid)).collect::<Vec<_>>() {
            match (held.lock.is_reservation(), is_gone(new, gfid), l.holds.get_mut(&held.hold)) {
                // The move that it was made for has failed.
                (true, true, _) => l.table.give_up(gfid, &held),
                // The file is back, and this mount has missed that it was away. Others may have locked it meanwhile.
                (false, false, Some(h)) if h.state == State::Lives => h.state = State::Leaves,
                _ => {}
            }
        }
        let is_barred = |w: &Waiting| match w.request.fop {
            Fop::Lock { gfid, how: LockHow::Try | LockHow::Wait | LockHow::Test, .. } => new.passage(0, gfid.bucket()) != Passage::Open,
            _ => false,
        };
        let barred: Vec<Waiting> = l.waiting.extract_if(.., |w| is_barred(w)).collect();
        barred.iter().for_each(|w| self.refuse(&w.request, ReplicaError::Busy));
    }

    /// Whether mounts may still bring locks that an earlier primary gave. `or_unknown`: also those of holds that no brick remembers.
    pub(super) fn expects_locks(&self, or_unknown: bool) -> bool {
        let expected = self.p.locks.expected.clone().unwrap_or_else(|| self.earlier_holds());
        self.now < self.p.since.after(GRACE) && expected.into_iter().any(|hold| or_unknown || hold != BEFORE_LOSS)
    }

    fn earlier_holds(&self) -> BTreeSet<u64> {
        // Before its first change of configuration a group had no other primary.
        let is_lost = self.sessions.is_lost() && self.group.epoch > 1 && !self.sessions.has_ended(BEFORE_LOSS);
        self.sessions.holds().chain(is_lost.then_some(BEFORE_LOSS)).collect()
    }

    pub(super) fn locks_of_session_live(&mut self, session: u64) {
        if let Some(heard) = self.p.locks.heard.get_mut(&session) {
            *heard = self.now;
        }
    }

    /// A mount has taken its leave, or was away for long.
    pub(super) fn locks_of_session_gone(&mut self, session: u64) {
        self.p.locks.heard.remove(&session);
        for h in self.p.locks.holds.values_mut().filter(|h| h.session == session && h.state == State::Lives) {
            h.state = State::Leaves;
        }
    }

    /// Answers what can be answered. True: something moved.
    pub(super) fn advance_locks(&mut self) -> bool {
        let mut l = std::mem::take(&mut self.p.locks);
        // Without a lease another brick may be the primary, and give what this one knows nothing of.
        let idle = l.waiting.is_empty() && l.holds.values().all(|h| h.state == State::Lives);
        let moved = !idle && self.now < self.lease && self.move_locks(&mut l);
        self.p.locks = l;
        moved
    }

    fn move_locks(&mut self, l: &mut Locks) -> bool {
        self.expect_holds(l);
        let mut moved = false;
        for (&hold, h) in l.holds.iter_mut().filter(|(_, h)| h.state == State::Leaves) {
            (h.state, h.told, moved) = (State::Ends, self.tell_of_hold(hold, true), true);
        }
        let ended: Vec<_> = l.holds.iter().filter(|(_, h)| h.state == State::Ends && self.all_know(h.told)).map(|(&id, _)| id).collect();
        for hold in ended {
            l.holds.remove(&hold);
            l.table.end(hold);
            moved = true;
        }
        for waiting in std::mem::take(&mut l.waiting) {
            match self.decide(l, &waiting.request) {
                Some(result) => {
                    self.answer_lock(&waiting.request, result);
                    moved = true;
                }
                None => l.waiting.push(waiting),
            }
        }
        moved
    }

    /// Which holds there were before this brick became primary, and when those that have not come back are given up.
    fn expect_holds(&mut self, l: &mut Locks) {
        let expected = l.expected.get_or_insert_with(|| self.earlier_holds());
        if self.now < self.p.since.after(GRACE) {
            return;
        }
        for hold in std::mem::take(expected) {
            let told = self.tell_of_hold(hold, true);
            l.holds.insert(hold, Hold { session: 0, heard: self.now, told, state: State::Ends, follows_moves: false });
        }
    }

    /// The answer, or `None` for now.
    fn decide(&mut self, l: &mut Locks, r: &ClientRequest) -> Option<FopResult> {
        let hold = r.fop.hold().unwrap_or(0);
        let again = matches!(r.fop, Fop::Lock { how: LockHow::Again, .. });
        if self.sessions.has_ended(hold) {
            return Some(Err(Errno::ESTALE));
        }
        let expected = l.expected.as_mut()?;
        let Some(h) = l.holds.get(&hold) else {
            let known = expected.contains(&hold);
            if again && !known && !expected.contains(&BEFORE_LOSS) {
                return Some(Err(Errno::ESTALE));
            }
            if l.holds.len() >= HOLDS_MAX {
                return Some(Err(Errno::ENOLCK));
            }
            let told = if known { 0 } else { self.tell_of_hold(hold, false) };
            l.holds.insert(hold, Hold { session: r.session, heard: self.now, told, state: State::Lives, follows_moves: r.hold == hold });
            l.heard.insert(r.session, self.now);
            return self.decide(l, r);
        };
        if h.state != State::Lives || !self.all_know(h.told) {
            return None;
        }
        if !again {
            // It has said all of its locks by now.
            expected.remove(&hold);
        }
        match r.fop {
            Fop::Lock { gfid, hold, lock, how: LockHow::Try } if lock.is_reservation() => {
                let (wanted, is_mover) = (Held { hold, lock }, r.session == self.gate().mover && r.session != 0);
                // After a failover the mover has to say it again first.
                if !is_mover && !l.is_settled() {
                    return None;
                }
                Some(if is_mover { l.table.take(gfid, wanted) } else { l.table.claim(gfid, wanted) }.map(|()| Reply::Done))
            }
            Fop::Lock { gfid, hold, lock, how } => self.decide_lock(l, gfid, Held { hold, lock }, how),
            _ => Some(Ok(Reply::Done)),
        }
    }

    fn decide_lock(&mut self, l: &mut Locks, gfid: Gfid, wanted: Held, how: LockHow) -> Option<FopResult> {
        if wanted.lock.start > wanted.lock.end {
            return Some(Err(Errno::EINVAL));
        }
        if how == LockHow::GiveUp {
            l.table.give_up(gfid, &wanted);
            return Some(Ok(Reply::Done));
        }
        if how != LockHow::Again && !l.is_settled() {
            return None;
        }
        // Not over a lock of the same mount either: the mount may not know of it, and would never tell of its end.
        if wanted.lock == Lock::COVER && l.table.on(gfid).iter().any(|held| *held != wanted) {
            return Some(Err(Errno::EAGAIN));
        }
        let heard = |h: &Hold| l.heard.get(&h.session).map_or(h.heard, |&session| session.max(h.heard));
        let silent = |held: &&Held| l.holds.get(&held.hold).is_none_or(|h| self.now.since(heard(h)) >= SILENT);
        let has_reservation = l.table.reservations(gfid).any(|held| held.hold == wanted.hold);
        let reserved: Vec<&Held> = l.table.reservations(gfid).filter(|_| !has_reservation).collect();
        let gone: BTreeSet<u64> =
            l.table.bars(gfid, &wanted).chain(reserved.iter().copied()).filter(silent).map(|held| held.hold).collect();
        if how != LockHow::Again && !gone.is_empty() {
            for h in l.holds.iter_mut().filter(|(id, _)| gone.contains(id)).map(|(_, h)| h) {
                h.state = State::Leaves;
            }
            return None;
        }
        let bar = l.table.bars(gfid, &wanted).next().copied();
        // Only its mount knows what is locked under a cover or a reservation, and tells in a moment.
        if how != LockHow::Again && (!reserved.is_empty() || bar.is_some_and(|bar| bar.lock == Lock::COVER)) {
            return None;
        }
        Some(match (how, bar) {
            (LockHow::Test, bar) => {
                Ok(Reply::Lock(bar.map(|b| Lock { pid: if b.hold == wanted.hold { b.lock.pid } else { 0 }, ..b.lock })))
            }
            (_, None) => l.table.take(gfid, wanted).map(|()| Reply::Done),
            // Both had it from servers that knew no locks.
            (LockHow::Again, _) => Err(Errno::ESTALE),
            (LockHow::Wait, _) if !wanted.lock.flock && l.is_deadlock(gfid, &wanted) => Err(Errno::EDEADLK),
            (LockHow::Wait, _) => return None,
            _ => Err(Errno::EAGAIN),
        })
    }

    fn answer_lock(&mut self, r: &ClientRequest, result: FopResult) {
        self.sessions.remember(r.session, r.op, result.clone());
        self.reply(r.conn, r.request, result.map_err(ReplicaError::Errno), Bytes::new());
    }

    /// Lets the other bricks note that a hold has begun or ended; the operation's number.
    fn tell_of_hold(&mut self, hold: u64, ended: bool) -> u64 {
        let acked = self.sessions.note_hold(hold, ended);
        let time = self.op_time();
        self.launch(Launch {
            session: hold,
            op: acked,
            acked,
            time,
            touches: Vec::new(),
            // Changes nothing: what counts is the session's row.
            rep: RepOp::SessionGone(0),
            payload: Bytes::new(),
            client: None,
            local: Some(Ok(Reply::Done)),
            others_first: None,
            size_before: 0,
        })
    }

    fn all_know(&self, told: u64) -> bool {
        !self.p.flights.contains_key(&told)
    }

    /// Sends those away who have waited for a turn, and forgives silence where this brick could not hear.
    pub(super) fn tick_locks(&mut self) {
        let now = self.now;
        let deaf = now >= self.lease || now.since(self.p.locks.ticked) >= PAUSE || !self.p.serving;
        self.p.locks.ticked = now;
        if deaf {
            self.p.locks.holds.values_mut().for_each(|h| h.heard = now);
        }
        let (over, waiting) = std::mem::take(&mut self.p.locks.waiting).into_iter().partition(|w| now.since(w.since) >= TURN);
        self.p.locks.waiting = waiting;
        for Waiting { request, .. } in over {
            let waits = matches!(request.fop, Fop::Lock { how: LockHow::Wait, .. });
            if waits && self.role == Role::Primary && self.p.locks.is_settled() {
                self.answer_lock(&request, Err(Errno::EAGAIN));
            } else {
                self.refuse(&request, ReplicaError::Busy);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(session: u64, gfid: Gfid, lock: Lock) -> Waiting {
        let fop = Fop::Lock { gfid, hold: session, lock, how: LockHow::Wait };
        let request = ClientRequest {
            conn: 0,
            request: 0,
            session,
            op: 1,
            acked: 0,
            retry: false,
            epoch: 1,
            fence: 0,
            hold: 0,
            time: None,
            fop,
            payload: Bytes::new(),
        };
        Waiting { request, since: Time(0) }
    }

    #[test]
    fn a_circle_of_waiting_owners_is_found() {
        let mut l = Locks::default();
        let file = |n: u8| Gfid([n; 16]);
        let lock = |owner: u64| Lock { owner, flock: false, exclusive: true, start: 0, end: 9, pid: 0 };
        let held = |hold, owner| Held { hold, lock: lock(owner) };
        for n in 1..=3 {
            l.table.take(file(n), held(n.into(), 7)).expect("room");
        }
        l.waiting.push(request(1, file(2), lock(7)));
        l.waiting.push(request(2, file(3), lock(7)));
        assert!(!l.is_deadlock(file(3), &held(1, 8)), "it is waited for by nobody");
        assert!(l.is_deadlock(file(1), &held(3, 7)));
        l.waiting.remove(0);
        assert!(!l.is_deadlock(file(1), &held(3, 7)));
    }
}
