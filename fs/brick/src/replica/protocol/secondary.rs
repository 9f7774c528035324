//! The secondary's role: applies the primary's operations in sequence, each once, and acknowledges them.

use super::flight::{Op, forget_relinked};
use super::order::Mode::Exclusive;
use super::order::Ticket;
use super::tasks::{DataTask, Task, Waiter};
use super::transport::{answer_ping, send_along};
use crate::heal::request::Request;
use crate::heal::{ChangeSet, HealCall};
use crate::replica::recovery::recent::{Ranges, Recent};
use crate::replica::recovery::{checkpoint::commit_checkpoint, lineage::Lineage, outsider::drop_other_orphans};
use crate::replica::verify::{blocks::SUSPECTS_ID, first_use::FirstUse};
use crate::replica::{BrickId, Cx, LocalCopy, PeerMsg, RepOp, ReplyTable};
use crate::store::{Access, DataOp};
use brickraft_vocabulary::fop::{Errno, Fop, FopResult, Gfid, Reply};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Most ops that wait for one that was lost on the way; the primary sends the others again.
const BUFFER_MAX: usize = 8192;
/// Most queries that wait for an op.
const QUERIES_MAX: usize = 4096;

/// A query of the primary.
struct PeerQuery {
    id: u64,
    /// It waits for the ops up to this one.
    after: u64,
    /// And for the prefetch with this token.
    prefetch: Option<u64>,
    fop: Fop,
    first_use: Option<FirstUse>,
}

#[derive(Default)]
pub struct Secondary {
    /// The next op to take; `None` until the primary has said where it begins.
    next: Option<u64>,
    buffer: BTreeMap<u64, Op>,
    /// Outcomes of ops that are not known to be complete.
    outcomes: BTreeMap<u64, Result<(), Errno>>,
    /// Ops of this and of earlier primaries that are not known to be on all bricks, and what they touch.
    recent: BTreeMap<u64, Recent>,
    /// Session and op number of the incomplete ops whose success is in the reply table.
    remembered: BTreeMap<u64, (u64, u64)>,
    /// Queries that wait for an op.
    queries: Vec<PeerQuery>,
    /// The primary that takes over waits for our list.
    asked: bool,
    /// An op that is about to come, and the bricks to which it is to be passed on.
    forward: Option<(u64, Vec<BrickId>)>,
}

impl Secondary {
    pub fn new(next: Option<u64>, recent: BTreeMap<u64, Recent>) -> Self {
        Self { next, recent, ..Self::default() }
    }

    pub const fn awaits_takeover(&self) -> bool {
        self.next.is_none()
    }

    /// A message of the present epoch from the primary, or an operation that another secondary forwards.
    pub fn on_message(&mut self, cx: &mut Cx, local: &mut LocalCopy, msg: PeerMsg, payload: Bytes) {
        if let Some((seq, chain)) = self.forward.take_if(|(announced, _)| matches!(msg, PeerMsg::Op { seq, .. } if seq == *announced)) {
            send_along(cx, &chain, seq, &msg, &payload);
        }
        match msg {
            PeerMsg::Forward { seq, to, .. } => self.forward = Some((seq, to)),
            PeerMsg::Op { seq, complete, session, op: number, acked, time, touches, rep, .. } => {
                self.on_op(cx, local, Op { seq, session, number, acked, time, touches, rep, payload }, complete);
            }
            PeerMsg::Complete { complete, ping, .. } => {
                if self.next.is_some() {
                    self.on_complete(complete);
                }
                if ping {
                    answer_ping(cx, self.next.unwrap_or(0), &payload);
                }
            }
            PeerMsg::Query { id, after, fop, .. } => self.on_query(cx, id, after, fop, FirstUse::decode(&payload)),
            PeerMsg::QueryReply { id: SUSPECTS_ID, result: Ok(Reply::Data(list)), .. } => cx.checksums.recent.receive(&list),
            PeerMsg::TakeOver { .. } => {
                self.asked = true;
                self.send_recent(cx);
            }
            PeerMsg::TookOver { seq, orphans, replies, .. } => self.on_took_over(cx, &mut local.lineage, seq, &orphans, replies, &payload),
            PeerMsg::Checkpoint { mark, .. } if self.next.is_some() => self.on_checkpoint(cx, mark),
            PeerMsg::CheckpointCommit { mark, .. } if cx.journal.group_checkpoint() == Some(mark) => {
                commit_checkpoint(cx, &mut local.integrity, mark);
            }
            _ => {}
        }
    }

    fn on_op(&mut self, cx: &mut Cx, local: &mut LocalCopy, received: Op, complete: u64) {
        self.on_complete(complete);
        let Some(mut next) = self.next else { return };
        let seq = received.seq;
        if seq < next {
            if let Some(&result) = self.outcomes.get(&seq) {
                cx.send(cx.group.primary, PeerMsg::Ack { epoch: cx.group.epoch, seq, result });
            }
            return;
        }
        if self.buffer.len() < BUFFER_MAX || seq == next {
            self.buffer.insert(seq, received);
        }
        while let Some(received) = self.buffer.remove(&next) {
            next += 1;
            let keys: Vec<_> = received.touches.iter().map(|&g| (g, Exclusive)).collect();
            let ticket = cx.order.admit(&keys);
            if let RepOp::Fop { fop, .. } = &received.rep {
                if let Fop::Write { gfid, offset } = *fop {
                    cx.order.note_write(ticket, gfid, (offset, received.payload.len()), Some(received.time));
                }
                cx.hold_if_cold(ticket, fop, received.payload.len());
            }
            local.record_change(cx, &received);
            if !received.is_sync() {
                self.recent.insert(received.seq, Recent::of(received.touches.clone(), &received.rep, &received.payload));
            }
            cx.tasks.insert(ticket, Task::Replicated(received));
        }
        self.next = Some(next);
        // Names are changed synchronously, so a query that waited may be answered once the order has run.
        while let Some(ticket) = cx.order.next_ready() {
            self.start(cx, local, ticket);
        }
        self.answer_queries(cx);
    }

    fn on_complete(&mut self, complete: u64) {
        remove_through(&mut self.recent, complete);
        remove_through(&mut self.remembered, complete);
        // The primary only repeats operations that are not complete.
        remove_through(&mut self.outcomes, complete);
    }

    /// An operation has its turn.
    pub fn start(&mut self, cx: &mut Cx, LocalCopy { accounts, .. }: &mut LocalCopy, ticket: Ticket) {
        let Some(Task::Replicated(op)) = cx.tasks.remove(ticket) else { return cx.order.done(ticket) };
        cx.stamp(op.seq);
        let result = match op.data_op() {
            Some(sync) if op.is_sync() => {
                cx.order.done(ticket);
                return cx.submit(DataTask::Replicated(Box::new(op), 0), sync);
            }
            Some(write) => {
                accounts.begin_write(cx, &op);
                return cx.submit_write(ticket, DataTask::Replicated(Box::new(op), ticket), write);
            }
            None => accounts.follow_change(cx, &op, |cx| apply(cx, &op)),
        };
        cx.order.done(ticket);
        self.acknowledge(cx, &op, result);
    }

    /// A write or an fsync has ended.
    pub fn on_data(&mut self, cx: &mut Cx, op: &Op, result: FopResult) {
        self.acknowledge(cx, op, result);
        self.send_recent(cx);
        self.answer_queries(cx);
    }

    fn acknowledge(&mut self, cx: &mut Cx, op: &Op, result: FopResult) {
        let result = record_reply(cx, op, result);
        if result.is_err() {
            cx.journal.note_failure(&op.touches);
        } else if !op.is_sync() {
            self.remembered.insert(op.seq, (op.session, op.number));
        }
        self.outcomes.insert(op.seq, result);
        cx.send(cx.group.primary, PeerMsg::Ack { epoch: cx.group.epoch, seq: op.seq, result });
    }

    /// The primary repairs a file to undo an op that failed elsewhere. If this brick took over with the op's success in its reply
    /// table, it would report a change that is not there.
    ///
    /// A takeover undoes an unlink by creating the file again. If it is interrupted, the next one must compare all of that file.
    pub fn forget_undone(&mut self, cx: &mut Cx, call: &HealCall) {
        let Request::Basic(call) = Request::decode(call) else { return };
        match call {
            HealCall::Batch(calls) => calls.iter().for_each(|call| self.forget_undone(cx, call)),
            HealCall::Make { gfid, .. } if self.next.is_none() => {
                // No operation has this number.
                self.recent.entry(0).or_insert_with(|| Recent::whole(Vec::new())).touches.push(*gfid)
            }
            HealCall::Write { gfid, .. }
            | HealCall::Truncate { gfid, .. }
            | HealCall::SetXattr { gfid, .. }
            | HealCall::Reserve { gfid, .. } => {
                let undone = self.recent.iter().filter(|(_, recent)| recent.touches.contains(gfid));
                for (session, op) in undone.filter_map(|(seq, _)| self.remembered.remove(seq)) {
                    cx.sessions.forget(session, op);
                }
            }
            _ => {}
        }
    }

    fn on_query(&mut self, cx: &mut Cx, id: u64, after: u64, fop: Fop, first_use: Option<FirstUse>) {
        if self.queries.len() < QUERIES_MAX && !self.queries.iter().any(|q| q.id == id) {
            let lookups = first_use.as_ref().and_then(FirstUse::lookups);
            let prefetch = cx.start_prefetch(lookups.as_ref().map_or(Access::Fop(&fop), Access::Heal), || Waiter::PeerQuery);
            self.queries.push(PeerQuery { id, after, prefetch, fop, first_use });
        }
        self.answer_queries(cx);
    }

    /// Answers the queries whose op has been applied.
    pub fn answer_queries(&mut self, cx: &mut Cx) {
        if self.queries.is_empty() {
            return;
        }
        let Some(next) = self.next else { return };
        let first_open = cx.tasks.first_unapplied().unwrap_or(next);
        let is_ready = |q: &PeerQuery| q.after < first_open && !q.prefetch.is_some_and(|token| cx.tasks.is_prefetching(token));
        let (ready, wait): (Vec<_>, Vec<_>) = std::mem::take(&mut self.queries).into_iter().partition(is_ready);
        self.queries = wait;
        for PeerQuery { id, fop, first_use, .. } in ready {
            let result = cx.store.query(&fop);
            if matches!(result, Err(Errno::ENOENT)) && !cx.check_intact() {
                return;
            }
            let payload = first_use.map(|copies| copies.compare(cx)).unwrap_or_default();
            cx.send_with(cx.group.primary, PeerMsg::QueryReply { epoch: cx.group.epoch, id, result }, payload);
        }
    }

    /// The primary has changed. Drops the operations that have not started, and returns all that may be on some bricks only.
    pub fn stop(mut self, cx: &mut Cx) -> BTreeMap<u64, Recent> {
        cx.tasks.first_unapplied().inspect(|first| cx.note_cancelled(*first));
        drop(cx.tasks.cancel(&mut cx.order));
        self.recent.extend(self.buffer.into_iter().map(|(seq, op)| (seq, Recent::of(op.touches, &op.rep, &op.payload))));
        self.recent
    }

    /// Tells a primary that takes over what may differ, once nothing runs here any more.
    fn send_recent(&mut self, cx: &mut Cx) {
        if !self.asked || cx.tasks.is_writing() {
            return;
        }
        self.asked = false;
        let ranges = Ranges::of(self.recent.values());
        cx.send_with(cx.group.primary, PeerMsg::Recent { epoch: cx.group.epoch, objects: ranges.objects() }, ranges.encode());
    }

    /// The new primary has made this brick equal to itself.
    fn on_took_over(&mut self, cx: &mut Cx, lineage: &mut Lineage, seq: u64, orphans: &[Gfid], replies: ReplyTable, history: &[u8]) {
        if self.next.is_none() {
            drop_other_orphans(cx, orphans);
            lineage.adopt(history);
            self.next = Some(seq + 1);
            self.asked = false;
            self.recent.clear();
            cx.sessions.replace_table(replies);
        }
        cx.send(cx.group.primary, PeerMsg::TookOverDone { epoch: cx.group.epoch });
    }

    /// What the operations that are not known to be complete change.
    pub fn unfinished(&self) -> ChangeSet {
        let mut changes = ChangeSet::chunked();
        self.recent.values().for_each(|recent| recent.note_in(&mut changes));
        changes
    }

    fn on_checkpoint(&self, cx: &mut Cx, mark: u64) {
        if cx.journal.group_checkpoint() != Some(mark) {
            cx.journal.begin_group_checkpoint(mark, self.unfinished());
            cx.submit(DataTask::Checkpoint(mark), DataOp::SyncAll);
        } else if !cx.tasks.on_disk().any(|task| matches!(task, DataTask::Checkpoint(running) if *running == mark)) {
            // The answer was lost.
            Self::on_checkpoint_synced(cx, mark);
        }
    }

    pub fn on_checkpoint_synced(cx: &mut Cx, mark: u64) {
        if cx.journal.group_checkpoint() == Some(mark) {
            cx.send(cx.group.primary, PeerMsg::CheckpointSynced { epoch: cx.group.epoch, mark });
        }
    }
}

fn apply(cx: &mut Cx, r: &Op) -> Result<Reply, Errno> {
    match &r.rep {
        // The new object would inherit from the damaged directory, and no seal could tell which of its copies is right.
        RepOp::Fop { fop, .. } if fop.creates().is_some_and(|(dir, _)| !dir.is_per_group() && cx.has_broken_seal(dir, false)) => {
            Err(Errno::EIO)
        }
        RepOp::Fop { fop, keep } => {
            for &gfid in keep {
                cx.store.keep_orphan(gfid, true)?;
            }
            cx.apply(fop, r.time, &r.payload).inspect(|_| forget_relinked(cx, fop))
        }
        RepOp::DropOrphan(gfid) => cx.store.keep_orphan(*gfid, false).map(|()| Reply::Done),
        RepOp::SessionGone(session) => {
            cx.sessions.gone(*session);
            Ok(Reply::Done)
        }
    }
}

/// Enters an operation of another primary in the reply table, and returns its acknowledgement. A short write counts as a failure.
pub fn record_reply(cx: &mut Cx, op: &Op, result: FopResult) -> Result<(), Errno> {
    cx.sessions.ack(op.session, op.acked);
    cx.sessions.note_change(op.session, cx.now);
    let reply = if op.is_short(&result) { Err(Errno::ENOSPC) } else { result }?;
    if !op.is_sync() {
        cx.sessions.remember(op.session, op.number, Ok(reply));
    }
    Ok(())
}

/// Removes the entries up to `last`. Usually there are none, and `split_off` would allocate all the same.
pub fn remove_through<T>(map: &mut BTreeMap<u64, T>, last: u64) {
    if map.first_key_value().is_some_and(|(first, _)| *first <= last) {
        *map = map.split_off(&(last + 1));
    }
}
