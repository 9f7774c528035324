//! The secondary's side: takes the primary's ops in their order, each once, and says so.

use super::flight::written;
use super::order::{Mode::Exclusive, Ticket};
use super::prefetch::Waiter;
use super::recent::{Ranges, Recent};
use super::types::{BrickId, PeerMsg, RepOp};
use super::{DataTask, Disk, ReplicaCore, Role, Task};
use crate::heal::HealCall;
use crate::heal::repair_call::RepairCall;
use crate::store::{Access, BucketSet, DataDone, DataOp, OpCtx};
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply, TimeSpec};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Most ops that wait for one that was lost on the way; the primary sends the others again.
const BUFFER_MAX: usize = 8192;
/// Most queries that wait for an op.
const QUERIES_MAX: usize = 4096;

/// An op as it came.
#[derive(Clone, Debug)]
pub(super) struct Received {
    pub seq: u64,
    pub session: u64,
    pub op: u64,
    pub acked: u64,
    pub time: TimeSpec,
    pub touches: Vec<Gfid>,
    pub rep: RepOp,
    pub payload: Bytes,
}

/// A query of the primary.
pub(super) struct PeerQuery {
    from: BrickId,
    id: u64,
    /// It waits for the ops up to this one.
    after: u64,
    /// And for the prefetch with this token.
    prefetch: Option<u64>,
    fop: Fop,
}

/// What only a secondary has, and what a new primary asks of it.
#[derive(Default)]
pub(super) struct Secondary {
    /// The next op to take; `None` until the primary has said where it begins.
    pub next: Option<u64>,
    pub buffer: BTreeMap<u64, Received>,
    /// Outcomes of ops that are not known to be complete.
    pub outcomes: BTreeMap<u64, Result<(), Errno>>,
    /// Data ops that run: what is to be remembered when they end.
    pub running: BTreeMap<u64, Received>,
    /// Ops of this and of earlier primaries that are not known to be on all bricks, and what they touch.
    pub recent: BTreeMap<u64, Recent>,
    /// Session and op number of the incomplete ops whose success is in the reply table.
    pub remembered: BTreeMap<u64, (u64, u64)>,
    /// Queries that wait for an op.
    pub queries: Vec<PeerQuery>,
    /// A checkpoint under way: its mark, and what is touched meanwhile.
    pub keep: Option<(u64, BucketSet)>,
    /// The primary that takes over waits for our list.
    pub asked: bool,
    /// An op that is about to come, and the bricks to which it is to be passed on.
    pub forward: Option<(u64, Vec<BrickId>)>,
}

impl<S: Disk> ReplicaCore<S> {
    pub(super) fn on_op(&mut self, received: Received, complete: u64) {
        self.on_complete(complete);
        let Some(next) = self.s.next else { return };
        let seq = received.seq;
        if seq < next {
            if let Some(&result) = self.s.outcomes.get(&seq) {
                self.send(self.group.primary, PeerMsg::Ack { epoch: self.group.epoch, seq, result });
            }
            return;
        }
        if self.s.buffer.len() < BUFFER_MAX || seq == next {
            self.s.buffer.insert(seq, received);
        }
        let mut next = next;
        while let Some(received) = self.s.buffer.remove(&next) {
            next += 1;
            let keys: Vec<_> = received.touches.iter().map(|&g| (g, Exclusive)).collect();
            let ticket = self.order.admit(&keys);
            if let RepOp::Fop { fop, .. } = &received.rep {
                self.hold_if_cold(ticket, fop);
            }
            self.record_change(received.seq, &received.rep, received.time);
            if !is_sync(&received.rep) {
                if let Some((_, keep)) = &mut self.s.keep {
                    keep.extend(received.touches.iter().map(|g| g.bucket()));
                }
                self.s.recent.insert(received.seq, Recent::of(received.touches.clone(), &received.rep, &received.payload));
            }
            self.tasks.insert(ticket, Task::Replicated(received));
        }
        self.s.next = Some(next);
        // Names are changed in the same breath, so a query that waited may be answered once the order has run.
        while let Some(ticket) = self.order.next_ready() {
            self.start(ticket);
        }
        self.answer_queries();
    }

    pub(super) fn on_complete(&mut self, complete: u64) {
        remove_through(&mut self.s.recent, complete);
        remove_through(&mut self.s.remembered, complete);
        // One epoch's worth of patience: a lost acknowledgement is asked for while the op is not complete.
        remove_through(&mut self.s.outcomes, complete);
    }

    pub(super) fn start_replicated(&mut self, ticket: Ticket, r: Received) {
        let seq = r.seq;
        match &r.rep {
            RepOp::Fop { fop, .. } if self.damaged_file(fop).is_some() => {
                self.order.done(ticket);
                self.replicated(&r, Err(Errno::EIO));
            }
            RepOp::Fop { fop: Fop::Write { gfid, offset }, .. } => {
                let op = DataOp::Write { gfid: *gfid, offset: *offset, data: r.payload.clone(), time: r.time };
                self.s.running.insert(seq, r);
                self.submit(DataTask::Replicated(seq, ticket), op);
            }
            RepOp::Fop { fop: Fop::Fsync { gfid, data_only }, .. } => {
                let op = super::change::sync_op(*gfid, *data_only);
                self.s.running.insert(seq, r);
                self.order.done(ticket);
                self.submit(DataTask::Replicated(seq, 0), op);
            }
            _ => {
                let result = self.apply_received(&r);
                self.order.done(ticket);
                self.replicated(&r, result);
            }
        }
    }

    fn apply_received(&mut self, r: &Received) -> Result<Reply, Errno> {
        match &r.rep {
            RepOp::Fop { fop, keep } => {
                for &gfid in keep {
                    self.store.keep_orphan(gfid, true)?;
                }
                self.store.apply_labelled(fop, &OpCtx { time: r.time }, &r.payload)
            }
            RepOp::DropOrphan(gfid) => self.store.keep_orphan(*gfid, false).map(|()| Reply::Done),
            RepOp::SessionGone(session) => {
                self.sessions.gone(*session);
                Ok(Reply::Done)
            }
        }
    }

    pub(super) fn replicated_done(&mut self, seq: u64, ticket: Ticket, done: DataDone) {
        self.order.done(ticket);
        let Some(r) = self.s.running.remove(&seq) else { return };
        let result = match done {
            DataDone::Write(w) => w.and_then(|attr| {
                let len = written(&r.rep, &r.payload, &attr);
                // The primary has all of it, or finds out by itself how much.
                if (len as usize) < r.payload.len() { Err(Errno::ENOSPC) } else { Ok(Reply::Written { len, attr }) }
            }),
            DataDone::Synced(s) => s.map(|()| Reply::Done),
            DataDone::Read(_) => Err(Errno::EIO),
        };
        self.replicated(&r, result);
        self.send_recent();
        self.answer_queries();
    }

    fn replicated(&mut self, r: &Received, result: Result<Reply, Errno>) {
        if self.role == Role::Outsider {
            return;
        }
        // Also when this brick has become primary meanwhile: the op is done, and its retry must not be done again.
        self.sessions.ack(r.session, r.acked);
        self.sessions.note_change(r.session, self.now);
        if let Ok(reply) = &result
            && !is_sync(&r.rep)
        {
            self.sessions.remember(r.session, r.op, Ok(reply.clone()));
            self.s.remembered.insert(r.seq, (r.session, r.op));
        }
        if self.role != Role::Secondary {
            return;
        }
        let result = result.map(|_| ());
        self.s.outcomes.insert(r.seq, result);
        self.send(self.group.primary, PeerMsg::Ack { epoch: self.group.epoch, seq: r.seq, result });
    }

    /// The primary repairs a file to undo an op that failed elsewhere. If this brick took over with the op's success in its reply
    /// table, it would report a change that is not there.
    pub(super) fn forget_undone(&mut self, call: &HealCall) {
        match call {
            HealCall::Batch(calls) if RepairCall::decode(call).is_none() => calls.iter().for_each(|call| self.forget_undone(call)),
            HealCall::Write { gfid, .. }
            | HealCall::Truncate { gfid, .. }
            | HealCall::SetXattr { gfid, .. }
            | HealCall::Reserve { gfid, .. } => {
                let undone = self.s.recent.iter().filter(|(_, recent)| recent.touches.contains(gfid));
                for (session, op) in undone.filter_map(|(seq, _)| self.s.remembered.remove(seq)) {
                    self.sessions.forget(session, op);
                }
            }
            _ => {}
        }
    }

    pub(super) fn on_query(&mut self, from: BrickId, id: u64, after: u64, fop: Fop) {
        if self.s.queries.len() < QUERIES_MAX && !self.s.queries.iter().any(|q| q.id == id) {
            let prefetch = self.start_prefetch(Access::Fop(&fop), || Waiter::PeerQuery);
            self.s.queries.push(PeerQuery { from, id, after, prefetch, fop });
        }
        self.answer_queries();
    }

    /// The oldest op that waits for its turn or for the disk.
    pub(super) fn first_unapplied(&self) -> Option<u64> {
        let waiting = self.tasks.values().filter_map(|t| if let Task::Replicated(r) = t { Some(r.seq) } else { None });
        waiting.chain(self.s.running.keys().copied()).min()
    }

    /// Answers the queries whose op has been applied.
    pub(super) fn answer_queries(&mut self) {
        if self.s.queries.is_empty() {
            return;
        }
        let Some(next) = self.s.next else { return };
        let first_open = self.first_unapplied().unwrap_or(next);
        let is_ready = |q: &PeerQuery| q.after < first_open && !q.prefetch.is_some_and(|token| self.prefetches.is_running(token));
        let (ready, wait): (Vec<_>, Vec<_>) = std::mem::take(&mut self.s.queries).into_iter().partition(is_ready);
        self.s.queries = wait;
        for PeerQuery { from, id, fop, .. } in ready {
            let result = self.store.query(&fop);
            if matches!(result, Err(Errno::ENOENT)) && !self.check_intact() {
                return;
            }
            self.send(from, PeerMsg::QueryReply { epoch: self.group.epoch, id, result });
        }
    }

    /// A new primary (or none of ours any more): forgets what has not begun. It stays in `recent`.
    pub(super) fn stop_following(&mut self) {
        for (seq, r) in std::mem::take(&mut self.s.buffer) {
            self.s.recent.insert(seq, Recent::of(r.touches, &r.rep, &r.payload));
        }
        let waiting: Vec<_> = self.tasks.iter().filter(|(_, t)| matches!(t, Task::Replicated(_))).map(|(&k, _)| k).collect();
        for ticket in waiting {
            self.tasks.remove(&ticket);
            self.order.done(ticket);
        }
        self.s.next = None;
        self.s.outcomes.clear();
        self.s.remembered.clear();
        self.s.queries.clear();
        self.s.keep = None;
        self.s.asked = false;
    }

    /// Data operations that still change the disk.
    pub(super) fn is_writing(&self) -> bool {
        self.data.values().any(|t| matches!(t, DataTask::Flight(..) | DataTask::Replicated(..)))
    }

    /// Tells a primary that takes over what may differ, once nothing runs here any more.
    pub(super) fn send_recent(&mut self) {
        if !self.s.asked || self.is_writing() || self.role != Role::Secondary {
            return;
        }
        self.s.asked = false;
        let ranges = Ranges::of(self.s.recent.values());
        self.send_with(self.group.primary, PeerMsg::Recent { epoch: self.group.epoch, objects: ranges.objects() }, ranges.encode());
    }
}

/// Removes the entries up to `last`. Usually there are none, and `split_off` would allocate all the same.
pub(super) fn remove_through<T>(map: &mut BTreeMap<u64, T>, last: u64) {
    if map.first_key_value().is_some_and(|(first, _)| *first <= last) {
        *map = map.split_off(&(last + 1));
    }
}

pub(super) const fn is_sync(rep: &RepOp) -> bool {
    matches!(rep, RepOp::Fop { fop: Fop::Fsync { .. }, .. })
}
