//! Locks at the primary, which alone knows them.
//!
//! What is replicated is only that a mount has a *hold*, that is, that it may have locks, and that a hold has ended. Both are
//! rows of the reply table, so bricks of the last release pass them on too, and both are on all in-sync bricks before anybody
//! gets a lock on the strength of them.
//!
//! - A new primary knows the holds from those rows, and waits until each has come back or [`GRACE`] is over: mounts say their
//!   locks again before anything else, and nobody gets another one meanwhile. Then it ends the holds that have not.
//! - When all bricks were started anew the rows are lost too. All of the time is waited for then. Only holds with a
//!   [record](super::hold_records) may come back, or below format level 5, anybody.
//! - A hold that is silent for its session's timeout ends when somebody wants what it has locked, not before.
//! - What a mount writes by right of a lock names its hold, and is refused once that has ended.
//! - Locks follow a file to another group through a [`Lock::reservation`] there.

use super::{Admission, Event, Guard};
use crate::replica::protocol::pipeline::Pipeline;
use crate::replica::{ClientRequest, Cx, ReplicaError};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Attr, Errno, Fop, FopResult, Gfid, LockHow, Reply};
use brickraft_vocabulary::gate::{Gate, Passage};
use brickraft_vocabulary::locks::{Held, Lock, LockTable};
use brickraft_vocabulary::stripe::StripeOp;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Most mounts with locks.
pub const HOLDS_MAX: usize = 4096;
/// Most requests that wait for a lock.
pub const WAITERS_MAX: usize = 4096;
/// A blocked request is answered after this time and sent again, because its caller may have been interrupted.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// How long a new primary waits at least for mounts with locks. Below format level 5 it has no roster that could tell it more.
const GRACE: Duration = Duration::from_secs(6);
/// Locks outlast a silence of this length with any timeout, because the tickets of striped files and released mounts rely on that.
const EXPIRY_MIN: Duration = Duration::from_secs(4);
/// After a stall of this length the brick cannot tell which mounts were silent.
const PAUSE: Duration = Duration::from_secs(1);

/// Stands for all holds that were lost with the reply table. It ends with the grace period.
const BEFORE_LOSS: u64 = u64::MAX;

/// What the primary knows of locks. A new one begins with nothing.
#[derive(Default)]
pub struct Locks {
    table: LockTable,
    holds: BTreeMap<u64, Hold>,
    /// The last heartbeat of each session with a hold.
    heard: BTreeMap<u64, Time>,
    waiting: Vec<Waiting>,
    /// Holds of an earlier primary that have not come back; `None`: not looked up yet.
    expected: Option<BTreeSet<u64>>,
    ticked: Time,
    /// When this primary began to serve.
    since: Option<Time>,
}

struct Hold {
    session: u64,
    heard: Time,
    /// The sequence number of the operation that replicates its beginning or its end.
    seq: u64,
    state: State,
    /// Its mount claims reservations, and shows that by naming the hold in its lock requests as it does in writes.
    follows_moves: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Active,
    /// Its session is over.
    Expired,
    /// Its locks are released once its end is replicated.
    Ending,
}

struct Waiting {
    request: ClientRequest,
    since: Time,
}

impl Locks {
    /// Clients whose requests wait here.
    pub fn clients(&self) -> impl Iterator<Item = (u64, u64)> {
        self.waiting.iter().map(|w| (w.request.conn, w.request.request))
    }

    /// Whether somebody has locked one of these files, or asks for it.
    pub fn concern(&self, is_one: impl Fn(Gfid) -> bool) -> bool {
        let asked = |w: &Waiting| matches!(w.request.fop, Fop::Lock { gfid, .. } if is_one(gfid));
        self.table.files().any(&is_one) || self.waiting.iter().any(asked)
    }

    pub const fn table(&self) -> &LockTable {
        &self.table
    }

    /// Whether one of these files is locked by a mount of 0.2.0, or has not finished its last move.
    pub fn cannot_move(&self, is_one: impl Fn(Gfid) -> bool) -> bool {
        self.table.among(is_one).any(|(_, held)| held.lock.is_reservation() || self.holds.get(&held.hold).is_some_and(|h| !h.follows_moves))
    }

    /// Counts as a sign of life of a hold. False: it is being ended.
    pub fn renew(&mut self, hold: u64, now: Time) -> bool {
        self.holds.get_mut(&hold).is_none_or(|hold| {
            hold.heard = now;
            hold.state == State::Active
        })
    }

    fn is_settled(&self) -> bool {
        self.expected.as_ref().is_some_and(BTreeSet::is_empty) && self.holds.values().all(|h| h.state == State::Active)
    }

    /// Whether waiting for `wanted` would close a cycle of owners (fcntl(2)).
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

    fn is_in_grace(&self, cx: &Cx) -> bool {
        cx.awaits_mounts || self.since.is_none_or(|since| cx.now < since.after(GRACE))
    }

    /// Queues a request for [`Self::advance`]. `access`: whether the gate and the intents allow it.
    pub fn request(&mut self, cx: &mut Cx, request: ClientRequest, access: Admission) {
        let hold = request.fop.hold().unwrap_or(0);
        self.renew(hold, cx.now);
        // The first attempt's connection is gone.
        self.waiting.retain(|w| (w.request.session, w.request.op) != (request.session, request.op));
        if hold == 0 || hold == BEFORE_LOSS {
            return cx.refuse(&request, ReplicaError::Errno(Errno::EINVAL));
        }
        if let Err(refusal) = access {
            return cx.refuse(&request, refusal);
        }
        if self.waiting.len() >= WAITERS_MAX {
            return cx.refuse(&request, ReplicaError::Errno(Errno::ENOLCK));
        }
        if let Fop::Lock { gfid, hold, lock, how: LockHow::GiveUp } = request.fop {
            self.stop_waiting(cx, gfid, &Held { hold, lock });
        }
        self.waiting.push(Waiting { request, since: cx.now });
    }

    /// An unlock cancels the owner's waiting requests in that range, since its process may have been killed.
    fn stop_waiting(&mut self, cx: &mut Cx, gfid: Gfid, given: &Held) {
        let waits = |w: &Waiting| match w.request.fop {
            Fop::Lock { gfid: file, hold, lock, how: LockHow::Wait } => file == gfid && given.covers(&Held { hold, lock }),
            _ => false,
        };
        for Waiting { request, .. } in self.waiting.extract_if(.., |w| waits(w)) {
            answer_lock(cx, &request, Err(Errno::EAGAIN));
        }
    }

    /// The gate has changed.
    fn follow_gate(&mut self, cx: &mut Cx, old: &Gate) {
        let new = &cx.gate().clone();
        let is_gone = |gate: &Gate, gfid: Gfid| gate.passage(0, gfid.bucket()) == Passage::Gone;
        for (gfid, held) in self.table.among(|gfid| is_gone(old, gfid)).collect::<Vec<_>>() {
            match (held.lock.is_reservation(), is_gone(new, gfid), self.holds.get_mut(&held.hold)) {
                // The move that it was made for has failed.
                (true, true, _) => self.table.give_up(gfid, &held),
                // The file is back, and this mount has missed that it was away. Others may have locked it meanwhile.
                (false, false, Some(h)) if h.state == State::Active => h.state = State::Expired,
                _ => {}
            }
        }
        let is_barred = |w: &Waiting| match w.request.fop {
            Fop::Lock { gfid, how: LockHow::Try | LockHow::Wait | LockHow::Test, .. } => new.passage(0, gfid.bucket()) != Passage::Open,
            _ => false,
        };
        self.waiting.extract_if(.., |w| is_barred(w)).for_each(|w| cx.refuse(&w.request, ReplicaError::Busy));
    }

    /// Whether mounts may still bring locks that an earlier primary gave. `or_unknown`: also those of holds that no brick remembers.
    pub fn expects_locks(&self, cx: &Cx, or_unknown: bool) -> bool {
        let expected = self.expected.clone().unwrap_or_else(|| earlier_holds(cx));
        self.is_in_grace(cx) && expected.into_iter().any(|hold| or_unknown || hold != BEFORE_LOSS)
    }

    /// Answers the requests that can be decided. Returns whether it made progress.
    pub fn advance(&mut self, cx: &mut Cx, pipeline: &mut Pipeline) -> bool {
        let is_idle = self.waiting.is_empty() && self.holds.values().all(|h| h.state == State::Active);
        // Without a lease another brick may be the primary, and may be granting locks.
        if is_idle || cx.now >= cx.lease || cx.hold_records.are_loading() {
            return false;
        }
        self.expect_holds(cx, pipeline);
        let mut moved = false;
        for (&hold, h) in self.holds.iter_mut().filter(|(_, h)| h.state == State::Expired) {
            (h.state, h.seq, moved) = (State::Ending, pipeline.announce_hold(cx, hold, true), true);
        }
        let replicated = self.holds.iter().filter(|(_, h)| h.state == State::Ending && pipeline.is_complete(h.seq)).map(|(&id, _)| id);
        let ended: Vec<_> = replicated.filter(|&hold| cx.hold_records.ensure(hold, false)).collect();
        for hold in ended {
            self.holds.remove(&hold);
            self.table.end(hold);
            moved = true;
        }
        for waiting in std::mem::take(&mut self.waiting) {
            match self.decide(cx, pipeline, &waiting.request) {
                Some(result) => {
                    // The mount abandons such a hold. A request that is still in flight could leave a lock in it for ever.
                    if let (Fop::Lock { hold, how: LockHow::Again, .. }, Err(_)) = (&waiting.request.fop, &result)
                        && !cx.sessions.has_ended(*hold)
                    {
                        self.end(cx, pipeline, *hold);
                    }
                    answer_lock(cx, &waiting.request, result);
                    moved = true;
                }
                None => self.waiting.push(waiting),
            }
        }
        moved
    }

    /// Loads the holds of earlier primaries, and ends those that were not reclaimed within the grace period.
    fn expect_holds(&mut self, cx: &mut Cx, pipeline: &mut Pipeline) {
        let is_in_grace = self.is_in_grace(cx);
        let expected = self.expected.get_or_insert_with(|| earlier_holds(cx));
        if is_in_grace {
            return;
        }
        for hold in std::mem::take(expected) {
            self.end(cx, pipeline, hold);
        }
    }

    fn end(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, hold: u64) {
        let seq = pipeline.announce_hold(cx, hold, true);
        self.holds.insert(hold, Hold { session: 0, heard: cx.now, seq, state: State::Ending, follows_moves: false });
    }

    /// The answer, or `None` for now.
    fn decide(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, r: &ClientRequest) -> Option<FopResult> {
        let hold = r.fop.hold().unwrap_or(0);
        let again = matches!(r.fop, Fop::Lock { how: LockHow::Again, .. });
        if cx.sessions.has_ended(hold) {
            return Some(Err(Errno::ESTALE));
        }
        let expected = self.expected.as_mut()?;
        let Some(h) = self.holds.get(&hold) else {
            let may_reclaim = expected.contains(&hold) || (expected.contains(&BEFORE_LOSS) && !cx.hold_records.are_kept());
            if again && !may_reclaim {
                return Some(Err(Errno::ESTALE));
            }
            if self.holds.len() >= HOLDS_MAX {
                return Some(Err(Errno::ENOLCK));
            }
            let seq = if cx.sessions.holds().any(|known| known == hold) { 0 } else { pipeline.announce_hold(cx, hold, false) };
            self.holds.insert(hold, Hold { session: r.session, heard: cx.now, seq, state: State::Active, follows_moves: r.hold == hold });
            self.heard.insert(r.session, cx.now);
            return self.decide(cx, pipeline, r);
        };
        if h.state != State::Active || !cx.hold_records.ensure(hold, true) || !pipeline.is_complete(h.seq) {
            return None;
        }
        if !again {
            // The mount has reclaimed all of its locks by now.
            expected.remove(&hold);
        }
        match r.fop {
            Fop::Lock { gfid, hold, lock, how: LockHow::Try } if lock.is_reservation() => {
                let (wanted, is_mover) = (Held { hold, lock }, cx.is_mover(r));
                // After a failover the mover has to reclaim the reservation first.
                if !is_mover && !self.is_settled() {
                    return None;
                }
                Some(if is_mover { self.table.take(gfid, wanted) } else { self.table.claim(gfid, wanted) }.map(|()| Reply::Done))
            }
            Fop::Lock { gfid, hold, lock, how } => self.decide_lock(cx, gfid, Held { hold, lock }, how),
            _ => Some(Ok(Reply::Done)),
        }
    }

    fn decide_lock(&mut self, cx: &Cx, gfid: Gfid, wanted: Held, how: LockHow) -> Option<FopResult> {
        if wanted.lock.start > wanted.lock.end {
            return Some(Err(Errno::EINVAL));
        }
        if how == LockHow::GiveUp {
            self.table.give_up(gfid, &wanted);
            return Some(Ok(Reply::Done));
        }
        if how != LockHow::Again && !self.is_settled() {
            return None;
        }
        // A cover also conflicts with the same mount's locks: the mount may not know of them, and would never release them.
        if wanted.lock == Lock::COVER && self.table.on(gfid).iter().any(|held| *held != wanted) {
            return Some(Err(Errno::EAGAIN));
        }
        let heard = |h: &Hold| self.heard.get(&h.session).map_or(h.heard, |&session| session.max(h.heard));
        let silent = |held: &&Held| self.holds.get(&held.hold).is_none_or(|h| cx.now.since(heard(h)) >= cx.lock_expiry.max(EXPIRY_MIN));
        let has_reservation = self.table.reservations(gfid).any(|held| held.hold == wanted.hold);
        let reserved: Vec<&Held> = self.table.reservations(gfid).filter(|_| !has_reservation).collect();
        let gone: BTreeSet<u64> =
            self.table.bars(gfid, &wanted).chain(reserved.iter().copied()).filter(silent).map(|held| held.hold).collect();
        if how != LockHow::Again && !gone.is_empty() {
            for h in self.holds.iter_mut().filter(|(id, _)| gone.contains(id)).map(|(_, h)| h) {
                h.state = State::Expired;
            }
            return None;
        }
        let bar = self.table.bars(gfid, &wanted).next().copied();
        // Only its mount knows what is locked under a cover or a reservation, and tells in a moment.
        if how != LockHow::Again && (!reserved.is_empty() || bar.is_some_and(|bar| bar.lock == Lock::COVER)) {
            return None;
        }
        Some(match (how, bar) {
            (LockHow::Test, bar) => {
                Ok(Reply::Lock(bar.map(|b| Lock { pid: if b.hold == wanted.hold { b.lock.pid } else { 0 }, ..b.lock })))
            }
            (_, None) => self.table.take(gfid, wanted).map(|()| Reply::Done),
            // Both mounts got it from servers without lock support.
            (LockHow::Again, _) => Err(Errno::ESTALE),
            (LockHow::Wait, _) if !wanted.lock.flock && self.is_deadlock(gfid, &wanted) => Err(Errno::EDEADLK),
            (LockHow::Wait, _) => return None,
            _ => Err(Errno::EAGAIN),
        })
    }

    /// Answers requests that have waited for a [`WAIT_MAX`]. Time in which this brick could not listen does not count as silence.
    fn tick(&mut self, cx: &mut Cx) {
        let now = cx.now;
        let elapsed = now.since(std::mem::replace(&mut self.ticked, now));
        if now >= cx.lease || elapsed >= PAUSE || self.since.is_none() {
            // Starting the timeout again would keep a lock for ever while the lease lapses now and then.
            let times = self.holds.values_mut().map(|h| &mut h.heard).chain(self.heard.values_mut());
            times.for_each(|heard| *heard = heard.after(elapsed).min(now));
        }
        // Holds from before an upgrade have no record yet.
        if cx.hold_records.take_is_new() {
            self.holds.iter().filter(|(_, h)| h.state == State::Active).for_each(|(&hold, _)| _ = cx.hold_records.ensure(hold, true));
        }
        let is_settled = self.is_settled();
        for Waiting { request, .. } in self.waiting.extract_if(.., |w| now.since(w.since) >= WAIT_MAX) {
            if is_settled && matches!(request.fop, Fop::Lock { how: LockHow::Wait, .. }) {
                answer_lock(cx, &request, Err(Errno::EAGAIN));
            } else {
                cx.refuse(&request, ReplicaError::Busy);
            }
        }
    }
}

impl Guard for Locks {
    fn admit(&mut self, cx: &mut Cx, _: &mut Pipeline, r: &mut ClientRequest, _: &[Attr]) -> Admission {
        if r.hold != 0 && cx.sessions.has_ended(r.hold) { Err(ReplicaError::Errno(Errno::ESTALE)) } else { Ok(()) }
    }

    fn answer(&mut self, cx: &mut Cx, r: &ClientRequest) -> Option<FopResult> {
        let Fop::Stripe { op: StripeOp::Authorize, .. } = r.fop else { return None };
        (!self.renew(r.hold, cx.now) || cx.sessions.has_ended(r.hold)).then_some(Err(Errno::ESTALE))
    }

    fn observe(&mut self, cx: &mut Cx, _: &mut Pipeline, event: Event<'_>) {
        match event {
            Event::Serving => self.since = Some(cx.now),
            Event::GateChanged(old) => self.follow_gate(cx, old),
            Event::SessionAlive(session) => _ = self.heard.entry(session).and_modify(|heard| *heard = cx.now),
            Event::SessionGone(session) => {
                self.heard.remove(&session);
                self.holds.values_mut().filter(|h| h.session == session && h.state == State::Active).for_each(|h| h.state = State::Expired);
            }
            Event::Tick => self.tick(cx),
            _ => {}
        }
    }
}

/// Whether the lock table answers this request.
pub const fn is_lock(fop: &Fop) -> bool {
    matches!(fop, Fop::Lock { .. } | Fop::KeepLocks { .. })
}

fn earlier_holds(cx: &Cx) -> BTreeSet<u64> {
    // Before its first change of configuration a group had no other primary.
    let is_lost = cx.sessions.is_lost() && cx.group.epoch > 1 && !cx.sessions.has_ended(BEFORE_LOSS);
    cx.sessions.holds().chain(cx.hold_records.stored()).chain(is_lost.then_some(BEFORE_LOSS)).collect()
}

fn answer_lock(cx: &mut Cx, r: &ClientRequest, result: FopResult) {
    cx.sessions.remember(r.session, r.op, result.clone());
    cx.reply(r.conn, r.request, result.map_err(ReplicaError::Errno), Bytes::new());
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
