//! Ops in flight: applied here, or on their way to the disk, and not yet known to be applied everywhere.

use super::types::{BrickId, PeerMsg, RepOp, ReplicaError};
use super::{DataTask, Disk, ReplicaCore, Ticket};
use crate::heal::ChangeSet;
use crate::store::{DataDone, OpCtx};
use crate::touches::touches;
use brickraft_driver::mutation::Mutation;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Attr, Errno, Fop, FopResult, Gfid, Reply, SetAttr, TimeSpec};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// Most requests that wait for one op: the first and its retries.
const CLIENTS_MAX: usize = 8;
/// Most directories whose mtime the primary remembers.
const SET_TIMES_MAX: usize = 65_536;
/// A brick that says so is not damaged: its file system, or its free space, has other bounds than this one's.
const TOO_MUCH: [Errno; 6] = [Errno::ENOSPC, Errno::EDQUOT, Errno::E2BIG, Errno::ERANGE, Errno::EFBIG, Errno::EOPNOTSUPP];

/// One op in flight.
#[derive(Debug)]
pub(super) struct Flight {
    pub session: u64,
    pub op: u64,
    pub acked: u64,
    pub time: TimeSpec,
    pub touches: Vec<Gfid>,
    pub rep: RepOp,
    pub payload: Bytes,
    /// The others are asked first; this brick follows when all of them have, and only then lets go of its turn.
    pub others_first: Option<Ticket>,
    /// Of a write: the file's size before it.
    pub size_before: u64,
    /// The outcome on this brick; `None`: still running.
    pub local: Option<FopResult>,
    /// Bricks that have not applied it.
    pub waiting: BTreeSet<BrickId>,
    /// Those of them that could not.
    pub refused: BTreeMap<BrickId, Errno>,
    /// Bricks that have applied it.
    pub applied: BTreeSet<BrickId>,
    /// Who waits for the answer.
    pub clients: Vec<(u64, u64)>,
    /// Answers that show this op's effect.
    pub held: Vec<u64>,
    pub began: Time,
    /// When it was last sent, and how often.
    pub sent: (Time, u32),
    /// Bricks that were to get it from another secondary.
    pub chained: Vec<BrickId>,
}

impl Flight {
    pub fn attach(&mut self, conn: u64, request: u64) {
        if !self.clients.contains(&(conn, request)) && self.clients.len() < CLIENTS_MAX {
            self.clients.push((conn, request));
        }
    }

    /// Whether it waits for a brick to which the primary itself has sent it.
    pub fn awaits_direct(&self) -> bool {
        self.waiting.iter().any(|brick| !self.chained.contains(brick))
    }

    /// A write's answer, which may be shorter than its data where the disk ran full.
    fn written(&self, attr: Attr) -> FopResult {
        let len = written(&self.rep, &self.payload, &attr);
        if len == 0 && !self.payload.is_empty() { Err(Errno::ENOSPC) } else { Ok(Reply::Written { len, attr }) }
    }

    fn is_cut_short(&self) -> bool {
        matches!(self.local, Some(Ok(Reply::Written { len, .. })) if (len as usize) < self.payload.len())
    }

    /// Adds what it changes to the plan of a heal.
    pub fn note_in(&self, changes: &mut ChangeSet) {
        match &self.rep {
            RepOp::Fop { fop, .. } => changes.note(fop, self.payload.len() as u64, &self.touches),
            RepOp::DropOrphan(_) | RepOp::SessionGone(_) => self.touches.iter().for_each(|g| changes.note_object(*g)),
        }
    }

    /// A sync changes nothing: nobody has to wait for it, and it needs no heal.
    pub const fn is_sync(&self) -> bool {
        matches!(self.rep, RepOp::Fop { fop: Fop::Fsync { .. }, .. })
    }
}

/// How much of a write was done, by the attributes after it.
pub(super) fn written(rep: &RepOp, payload: &Bytes, attr: &Attr) -> u32 {
    let offset = if let RepOp::Fop { fop: Fop::Write { offset, .. }, .. } = rep { *offset } else { 0 };
    u32::try_from(attr.size.saturating_sub(offset).min(payload.len() as u64)).unwrap_or(u32::MAX)
}

/// An answer that waits until what it shows is on all bricks.
#[derive(Debug)]
pub(super) struct Held {
    pub conn: u64,
    pub request: u64,
    pub result: Result<Reply, ReplicaError>,
    pub payload: Bytes,
    pub flights: usize,
}

/// A change that failed or was cut short, and may have left different traces on the bricks. Until they are equal again its answer
/// waits, and it does not count as complete: a new primary would repair it too.
#[derive(Debug)]
pub(super) struct Undoing {
    pub clients: Vec<(u64, u64)>,
    pub touches: Vec<Gfid>,
    result: FopResult,
}

/// What a new flight needs.
pub(super) struct Launch {
    pub session: u64,
    pub op: u64,
    pub acked: u64,
    pub time: TimeSpec,
    pub touches: Vec<Gfid>,
    pub rep: RepOp,
    pub payload: Bytes,
    pub client: Option<(u64, u64)>,
    pub local: Option<FopResult>,
    /// See [`Flight`].
    pub others_first: Option<Ticket>,
    /// See [`Flight`].
    pub size_before: u64,
}

impl Launch {
    /// A change of the primary's own, which it has applied.
    pub fn internal(rep: RepOp, touches: Vec<Gfid>, time: TimeSpec) -> Self {
        let (payload, local) = (Bytes::new(), Some(Ok(Reply::Done)));
        Self { session: 0, op: 0, acked: 0, time, touches, rep, payload, client: None, local, others_first: None, size_before: 0 }
    }
}

impl<S: Disk> ReplicaCore<S> {
    /// Gives an op its number and sends it to the other bricks.
    pub(super) fn launch(&mut self, l: Launch) -> u64 {
        self.p.seq += 1;
        let seq = self.p.seq;
        let waiting: BTreeSet<_> = self.others().into_iter().collect();
        let mut flight = Flight {
            session: l.session,
            op: l.op,
            acked: l.acked,
            time: l.time,
            touches: l.touches,
            rep: l.rep,
            payload: l.payload,
            others_first: l.others_first,
            size_before: l.size_before,
            local: l.local,
            waiting,
            refused: BTreeMap::new(),
            applied: BTreeSet::new(),
            clients: l.client.into_iter().collect(),
            held: Vec::new(),
            began: self.now,
            sent: (self.now, 0),
            chained: Vec::new(),
        };
        self.record_change(seq, &flight.rep, flight.time);
        if !flight.is_sync() {
            for &g in &flight.touches {
                self.p.touch.entry(g).or_default().insert(seq);
            }
            self.note_change(&flight);
        }
        if l.session != 0 {
            self.p.by_op.insert((l.session, l.op), Some(seq));
        }
        self.p.bytes += flight.payload.len();
        flight.chained = self.send_to_secondaries(seq, &self.op_message(seq, &flight), &flight.payload);
        self.p.flights.insert(seq, flight);
        self.settle(seq);
        seq
    }

    /// What a heal, a checkpoint and the check of listings must know of a change.
    fn note_change(&mut self, f: &Flight) {
        if let Some(c) = &mut self.p.checkpoint {
            c.keep.extend(f.touches.iter().map(|g| g.bucket()));
        }
        self.note_missed(f);
        self.log_change(f);
        self.charge_estimate(f);
        // What this disk has still to do is noted when it has.
        if let Some(j) = self.p.join.as_mut().filter(|_| f.local.is_some()) {
            j.changed(f);
        }
        let RepOp::Fop { fop, .. } = &f.rep else { return };
        let set: Vec<Gfid> = touches(fop).filter(|(_, touch)| touch.sets_mtime()).map(|(g, _)| g).collect();
        for &g in &f.touches {
            if !set.contains(&g) {
                self.p.set_times.remove(&g);
                continue;
            }
            if self.p.set_times.len() >= SET_TIMES_MAX {
                self.p.set_times.pop_first();
            }
            self.p.set_times.insert(g, f.time);
        }
    }

    fn op_message(&self, seq: u64, f: &Flight) -> PeerMsg {
        PeerMsg::Op {
            epoch: self.group.epoch,
            seq,
            complete: self.p.complete().min(seq - 1),
            heal_floor: self.p.heal_floor(),
            session: f.session,
            op: f.op,
            acked: f.acked,
            time: f.time,
            touches: f.touches.clone(),
            rep: f.rep.clone(),
        }
    }

    pub(super) fn send_flight(&mut self, to: BrickId, seq: u64) {
        let Some(f) = self.p.flights.get(&seq) else { return };
        self.send_with(to, self.op_message(seq, f), f.payload.clone());
    }

    fn send_waiting(&mut self, seq: u64, only: Option<BrickId>) {
        let waiting = self.p.flights.get(&seq).map(|f| f.waiting.clone()).unwrap_or_default();
        for brick in waiting.into_iter().filter(|&b| only.is_none_or(|o| o == b)) {
            self.send_flight(brick, seq);
        }
    }

    /// Sends everything again that waits for `only` (or for anybody): a new epoch, or a new connection.
    pub(super) fn resend_all(&mut self, only: Option<BrickId>) {
        for seq in self.p.flights.keys().copied().collect::<Vec<_>>() {
            self.send_waiting(seq, only);
        }
    }

    pub(super) fn on_ack(&mut self, from: BrickId, seq: u64, result: Result<(), Errno>) {
        let Some(f) = self.p.flights.get_mut(&seq) else { return };
        if !f.waiting.contains(&from) {
            return;
        }
        match result {
            Ok(()) => {
                f.waiting.remove(&from);
                f.refused.remove(&from);
                f.applied.insert(from);
                if !f.chained.is_empty() {
                    // Each hop of a chain gets the whole timeout.
                    f.sent.0 = self.now;
                }
                self.peers.entry(from).or_default().acknowledged = (seq, self.now);
            }
            Err(e) => {
                f.refused.insert(from, e);
            }
        }
        self.settle(seq);
    }

    pub(super) fn flight_data_done(&mut self, seq: u64, ticket: Ticket, done: DataDone) {
        self.order.done(ticket);
        let Some(f) = self.p.flights.get_mut(&seq) else { return };
        f.local = Some(match done {
            DataDone::Write(r) => r.and_then(|attr| f.written(attr)),
            DataDone::Synced(r) => r.map(|()| Reply::Done),
            DataDone::Read(_) => Err(Errno::EIO),
        });
        self.tell_join(seq);
        self.settle(seq);
    }

    /// A file without a name may be missing on a brick that joined when such files were not healed yet.
    fn forgive_missing_orphan(&mut self, seq: u64) {
        let Some(f) = self.p.flights.get(&seq) else { return };
        let lacks: Vec<_> = f.refused.iter().filter(|(_, e)| **e == Errno::ENOENT).map(|(&b, _)| b).collect();
        let ([gfid], false) = (&f.touches[..], lacks.is_empty()) else { return };
        if matches!(self.store.query(&Fop::GetAttr { gfid: *gfid }), Ok(Reply::Attr(a)) if a.nlink > 0)
            && !matches!(f.rep, RepOp::DropOrphan(_))
        {
            return;
        }
        if let Some(f) = self.p.flights.get_mut(&seq) {
            f.refused.retain(|b, _| !lacks.contains(b));
            f.waiting.retain(|b| !lacks.contains(b));
        }
    }

    /// The others have answered to what they were asked first: now this brick follows, or nobody does.
    fn follow_others(&mut self, seq: u64) {
        let Some(f) = self.p.flights.get_mut(&seq) else { return };
        let (Some(ticket), RepOp::Fop { fop, .. }) = (f.others_first.take(), &f.rep) else { return };
        let (fop, time) = (fop.clone(), f.time);
        let too_much = f.refused.values().copied().find(|e| TOO_MUCH.contains(e));
        let result = too_much.map_or_else(|| self.store.apply(&fop, &OpCtx { time }), Err);
        self.order.done(ticket);
        // Where this disk fails, though, it is the others that are right.
        let undo = matches!(result, Err(e) if !matches!(e, Errno::EIO | Errno::EROFS));
        let Some(f) = self.p.flights.get_mut(&seq) else { return };
        f.local = Some(result);
        if undo {
            // Those that took it lose it again.
            f.waiting.clear();
            self.tell_join(seq);
            self.queue_self_repair(seq);
            return self.complete(seq);
        }
        self.tell_join(seq);
    }

    /// Until now a heal may have read what was there before.
    fn tell_join(&mut self, seq: u64) {
        if let (Some(j), Some(f)) = (&mut self.p.join, self.p.flights.get(&seq)) {
            j.changed(f);
        }
    }

    /// This disk ran full in the midst of a write, and the others have answered. Where they have all of it, what this one has is
    /// the answer. Else it is what was overwritten: that needed no room. All are made equal to this brick.
    fn end_short_write(&mut self, seq: u64) {
        let Some(f) = self.p.flights.get_mut(&seq) else { return };
        if !f.refused.is_empty()
            && let [gfid] = f.touches[..]
        {
            let (set, time) = (SetAttr { size: Some(f.size_before), ..SetAttr::default() }, f.time);
            let cut = Fop::SetAttr { gfid, set };
            f.local = Some(match self.store.apply(&cut, &OpCtx { time }) {
                Ok(Reply::Attr(attr)) => f.written(attr),
                other => other,
            });
        }
        f.waiting.clear();
        let touches = f.touches.clone();
        if let Some(j) = &mut self.p.join {
            j.changed_objects(&touches);
        }
        self.queue_self_repair(seq);
        self.complete(seq);
    }

    /// Ends a flight when its outcome is certain.
    pub(super) fn settle(&mut self, seq: u64) {
        if let Some(f) = self.p.flights.get(&seq)
            && f.waiting.iter().all(|b| f.refused.contains_key(b))
        {
            if f.others_first.is_some() {
                self.follow_others(seq);
            } else if f.is_cut_short() {
                return self.end_short_write(seq);
            }
        }
        if self.p.flights.get(&seq).is_some_and(Flight::is_cut_short) {
            return;
        }
        if self.p.flights.get(&seq).is_some_and(|f| !f.refused.is_empty() && matches!(f.local, Some(Ok(_)))) {
            self.forgive_missing_orphan(seq);
        }
        let Some(f) = self.p.flights.get_mut(&seq) else { return };
        match &f.local {
            None => return,
            Some(Ok(_)) => {
                let damaged: Vec<_> = f.refused.iter().map(|(&b, &e)| (b, e)).collect();
                for (brick, e) in damaged {
                    if self.p.suspects.insert(brick, true) != Some(true) {
                        self.note_damage(format!("brick {brick:016x} could not apply operation {seq}: {e}"));
                    }
                }
            }
            Some(Err(e)) => {
                let e = *e;
                if f.waiting.iter().any(|b| !f.refused.contains_key(b)) {
                    return;
                }
                if f.applied.is_empty() {
                    // Nobody could: the file system's answer. What was begun on each may differ.
                    f.waiting.clear();
                    if !self.group.in_sync.iter().all(|&b| b == self.brick) {
                        self.queue_self_repair(seq);
                    }
                } else {
                    let good: Vec<_> = f.applied.iter().copied().collect();
                    self.note_damage(format!("operation {seq} failed here ({e}), but not on bricks {good:?}"));
                    self.p.failed = Some(good);
                    return;
                }
            }
        }
        if self.p.flights.get(&seq).is_some_and(|f| f.waiting.is_empty() || Mutation::AckBeforeSecondary.is_on()) {
            self.complete(seq);
        }
    }

    fn complete(&mut self, seq: u64) {
        let Some(f) = self.p.flights.remove(&seq) else { return };
        self.p.bytes -= f.payload.len();
        for g in &f.touches {
            if let Some(set) = self.p.touch.get_mut(g) {
                set.remove(&seq);
                if set.is_empty() {
                    self.p.touch.remove(g);
                }
            }
        }
        self.charge_result(&f);
        self.p.by_op.remove(&(f.session, f.op));
        let result = f.local.clone().unwrap_or(Err(Errno::EIO));
        if !f.is_sync() {
            self.sessions.remember(f.session, f.op, result.clone());
        }
        if !f.is_sync() && self.awaits_repair(seq) {
            self.p.undoing.insert(seq, Undoing { clients: f.clients, touches: f.touches, result });
        } else {
            self.reply_to_all(&f.clients, &result);
        }
        for id in &f.held {
            if let Some(h) = self.p.held.get_mut(id) {
                h.flights -= 1;
                if h.flights == 0
                    && let Some(h) = self.p.held.remove(id)
                {
                    self.reply(h.conn, h.request, h.result, h.payload);
                }
            }
        }
    }

    fn reply_to_all(&mut self, clients: &[(u64, u64)], result: &FopResult) {
        for &(conn, request) in clients {
            self.reply(conn, request, result.clone().map_err(ReplicaError::Errno), Bytes::new());
        }
    }

    /// A repair of what the op `seq` left has ended: answers it if that was the last.
    pub(super) fn repaired(&mut self, seq: u64) {
        if !self.awaits_repair(seq)
            && let Some(undone) = self.p.undoing.remove(&seq)
        {
            self.reply_to_all(&undone.clients, &undone.result);
        }
    }

    /// Answers a client, once everything in flight that touches `keys` is complete.
    pub(super) fn reply_after(&mut self, client: (u64, u64), keys: &[Gfid], result: Result<Reply, ReplicaError>, payload: Bytes) {
        let flights: BTreeSet<u64> = keys.iter().filter_map(|k| self.p.touch.get(k)).flatten().copied().collect();
        if flights.is_empty() {
            return self.reply(client.0, client.1, result, payload);
        }
        let id = self.p.next_id();
        for seq in &flights {
            if let Some(f) = self.p.flights.get_mut(seq) {
                f.held.push(id);
            }
        }
        self.p.held.insert(id, Held { conn: client.0, request: client.1, result, payload, flights: flights.len() });
    }

    /// The epoch has moved, and this brick still is primary: wait only for who is left.
    pub(super) fn flights_in_new_epoch(&mut self) {
        let others: BTreeSet<_> = self.others().into_iter().collect();
        for f in self.p.flights.values_mut() {
            f.waiting.retain(|b| others.contains(b));
            f.refused.retain(|b, _| others.contains(b));
            f.applied.retain(|b| others.contains(b));
            f.sent = (self.now, 0);
        }
        for seq in self.p.flights.keys().copied().collect::<Vec<_>>() {
            self.send_waiting(seq, None);
            self.settle(seq);
        }
    }

    pub(super) fn flight_data(seq: u64, ticket: Ticket) -> DataTask {
        DataTask::Flight(seq, ticket)
    }
}
