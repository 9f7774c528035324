//! A replicated operation, and how the primary decides its outcome from the results on all bricks.

use super::membership::Health;
use super::order::Ticket;
use super::transport::Delivery;
use crate::checksums::is_out_of_space;
use crate::heal::ChangeSet;
use crate::replica::{BrickId, ClientRequest, Cx, RepOp};
use crate::store::{DataDone, DataOp};
use brickraft_driver::mutation::Mutation;
use brickraft_vocabulary::fop::{Attr, Errno, Fop, FopResult, Gfid, Reply, SetAttr, TimeSpec};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Most requests that wait for one op: the first and its retries.
const CLIENTS_MAX: usize = 8;
/// These errors show other limits or less free space than the primary has, and no damage.
const TOO_MUCH: [Errno; 6] = [Errno::ENOSPC, Errno::EDQUOT, Errno::E2BIG, Errno::ERANGE, Errno::EFBIG, Errno::EOPNOTSUPP];

/// An operation as all bricks apply it: the fields of [`PeerMsg::Op`](crate::replica::PeerMsg::Op).
pub struct Op {
    pub seq: u64,
    pub session: u64,
    /// Its number in the session.
    pub number: u64,
    pub acked: u64,
    pub time: TimeSpec,
    pub touches: Vec<Gfid>,
    pub rep: RepOp,
    pub payload: Bytes,
}

impl Op {
    /// An operation of no session. It gets its `seq` when it is sent.
    pub const fn new(rep: RepOp, touches: Vec<Gfid>, time: TimeSpec) -> Self {
        Self { seq: 0, session: 0, number: 0, acked: 0, time, touches, rep, payload: Bytes::new() }
    }

    pub const fn fop(&self) -> Option<&Fop> {
        if let RepOp::Fop { fop, .. } = &self.rep { Some(fop) } else { None }
    }

    /// A sync changes nothing: nobody has to wait for it, and it needs no heal.
    pub const fn is_sync(&self) -> bool {
        matches!(self.rep, RepOp::Fop { fop: Fop::Fsync { .. }, .. })
    }

    /// Adds what it changes to the plan of a heal.
    pub fn note_in(&self, changes: &mut ChangeSet) {
        match &self.rep {
            RepOp::Fop { fop, .. } => changes.note(fop, self.payload.len() as u64, &self.touches),
            RepOp::DropOrphan(_) | RepOp::SessionGone(_) => self.touches.iter().for_each(|g| changes.note_object(*g)),
        }
    }

    /// The store's call for a write or an fsync. Other operations are applied synchronously.
    pub fn data_op(&self) -> Option<DataOp> {
        Some(match *self.fop()? {
            Fop::Write { gfid, offset } => DataOp::Write { gfid, offset, data: self.payload.clone(), time: self.time },
            Fop::Fsync { data_only, .. } if Mutation::SkipFsync.is_on() => DataOp::Fsync { gfid: Gfid::ROOT, data_only },
            Fop::Fsync { gfid: Gfid::FAR, data_only: true } => DataOp::SyncAll,
            Fop::Fsync { gfid, data_only } => DataOp::Fsync { gfid, data_only },
            _ => return None,
        })
    }

    /// The result of that call.
    pub fn result(&self, done: DataDone) -> FopResult {
        match done {
            DataDone::Write(attr) => self.written(attr?),
            DataDone::Synced(result) => result.map(|()| Reply::Done),
            DataDone::Read(_) => Err(Errno::EIO),
        }
    }

    /// A write's answer, which may be shorter than its data where the disk ran full.
    fn written(&self, attr: Attr) -> FopResult {
        let offset = if let Some(Fop::Write { offset, .. }) = self.fop() { *offset } else { 0 };
        let len = u32::try_from(attr.size.saturating_sub(offset).min(self.payload.len() as u64)).unwrap_or(u32::MAX);
        if len == 0 && !self.payload.is_empty() { Err(Errno::ENOSPC) } else { Ok(Reply::Written { len, attr }) }
    }

    /// The answer to a write that has overwritten some data, and then found no space for a hole. The store reports only the error.
    fn overwritten_part(&self, cx: &mut Cx) -> Option<Reply> {
        let &Fop::Write { gfid, offset } = self.fop()? else { return None };
        let (_, hole) = cx.store.heal_next_data(gfid, offset).ok()?.filter(|(start, _)| *start == offset)?;
        let stored = cx.store.heal_read(gfid, offset, (hole - offset).min(self.payload.len() as u64) as usize).ok()?;
        let len = stored.iter().zip(&self.payload).take_while(|(stored, sent)| stored == sent).count();
        (1..self.payload.len()).contains(&len).then_some(Reply::Written { len: len as u32, attr: cx.attr(gfid).ok()? })
    }

    pub fn is_short(&self, result: &FopResult) -> bool {
        matches!(result, Ok(Reply::Written { len, .. }) if (*len as usize) < self.payload.len())
    }
}

/// After a link, the store must not keep a former orphan: the next unlink decides that anew, and no close may follow it.
pub fn forget_relinked(cx: &mut Cx, applied: &Fop) {
    if let Fop::Link { gfid, .. } = applied {
        // It has a name, so there is nothing to remove.
        let _ = cx.store.keep_orphan(*gfid, false);
    }
}

/// A full disk is no damage. `status` reports it by the free space.
fn note_failure(cx: &mut Cx, error: Errno, what: String) {
    if is_out_of_space(error) { tracing::warn!(brick = cx.brick, "{what}") } else { cx.note_damage(what) }
}

/// An operation that the primary has begun and not yet answered.
pub struct Flight {
    pub op: Op,
    /// The result on this brick, once it is known.
    pub local: Option<FopResult>,
    /// The secondaries go first. This brick keeps the ticket until it has followed.
    pub(super) others_first: Option<Ticket>,
    /// The file's size before a write.
    pub(super) size_before: u64,
    /// The connections and requests that wait for the answer.
    pub(super) clients: Vec<(u64, u64)>,
    /// The held answers that show its effect.
    pub(super) held: Vec<u64>,
    pub(super) delivery: Delivery,
    /// Each secondary's result, once it is known.
    results: BTreeMap<BrickId, Option<Result<(), Errno>>>,
}

/// How a flight ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Applied,
    /// It failed, and may have left the copies different.
    Failed,
    /// The primary's disk ran full during a write.
    ShortWrite,
}

impl Flight {
    /// A change of the primary's own, which it has applied.
    pub fn internal(cx: &Cx, op: Op) -> Self {
        let (local, results) = (Some(Ok(Reply::Done)), cx.others().into_iter().map(|brick| (brick, None)).collect());
        Self {
            op,
            local,
            others_first: None,
            size_before: 0,
            clients: Vec::new(),
            held: Vec::new(),
            delivery: Delivery::default(),
            results,
        }
    }

    /// A client's change. `keep`: the files that stay as orphans.
    pub fn new(cx: &Cx, r: &ClientRequest, time: TimeSpec, touches: Vec<Gfid>, keep: Vec<Gfid>) -> Self {
        let rep = RepOp::Fop { fop: r.fop.clone(), keep };
        let op = Op { session: r.session, number: r.op, acked: r.acked, payload: r.payload.clone(), ..Op::new(rep, touches, time) };
        Self { local: None, clients: vec![(r.conn, r.request)], ..Self::internal(cx, op) }
    }

    pub fn attach(&mut self, conn: u64, request: u64) {
        if !self.clients.contains(&(conn, request)) && self.clients.len() < CLIENTS_MAX {
            self.clients.push((conn, request));
        }
    }

    /// The secondaries that have not applied it, including those that could not.
    pub fn waiting(&self) -> impl Iterator<Item = BrickId> {
        self.results.iter().filter(|(_, result)| **result != Some(Ok(()))).map(|(brick, _)| *brick)
    }

    pub fn waits_for(&self, brick: BrickId) -> bool {
        self.waiting().any(|other| other == brick)
    }

    fn refusals(&self) -> impl Iterator<Item = (BrickId, Errno)> {
        self.results.iter().filter_map(|(brick, result)| Some((*brick, (*result)?.err()?)))
    }

    pub fn on_ack(&mut self, from: BrickId, result: Result<(), Errno>) {
        self.results.insert(from, Some(result));
    }

    pub fn on_new_epoch(&mut self, cx: &Cx) {
        self.results.retain(|brick, _| cx.group.in_sync.contains(brick));
        self.delivery.restart(cx.now);
    }

    /// The outcome, once it is certain. Where the results differ, the bricks that failed have to leave the in-sync set first.
    pub fn decide(&mut self, cx: &mut Cx, health: &mut Health) -> Option<Outcome> {
        let (seq, all_answered) = (self.op.seq, self.results.values().all(Option::is_some));
        cx.stamp(seq);
        if let (Some(ticket), Some(fop)) = (self.others_first.take_if(|_| all_answered), self.op.fop()) {
            let too_much = self.refusals().map(|(_, e)| e).find(|e| TOO_MUCH.contains(e));
            self.local = Some(too_much.map_or_else(|| cx.apply(fop, self.op.time, &[]), Err));
            cx.order.done(ticket);
            // It is undone on the secondaries, unless this disk has failed.
            if matches!(self.local, Some(Err(e)) if !matches!(e, Errno::EIO | Errno::EROFS)) {
                return Some(Outcome::Failed);
            }
        }
        match self.local.as_ref()? {
            result if self.op.is_short(result) => all_answered.then(|| self.end_short_write(cx)),
            Ok(_) => {
                self.forgive_missing_orphan(cx);
                for (brick, e) in self.refusals().filter(|(brick, _)| health.evict(*brick)) {
                    note_failure(cx, e, format!("brick {brick:016x} could not apply operation {seq}: {e}"));
                }
                (self.waiting().next().is_none() || Mutation::AckBeforeSecondary.is_on()).then_some(Outcome::Applied)
            }
            Err(_) if !all_answered => None,
            Err(e) => {
                let good: Vec<_> = self.results.keys().copied().filter(|brick| !self.waits_for(*brick)).collect();
                if good.is_empty() {
                    let Some(written) = is_out_of_space(*e).then(|| self.op.overwritten_part(cx)).flatten() else {
                        return Some(Outcome::Failed);
                    };
                    self.local = Some(Ok(written));
                    return Some(Outcome::ShortWrite);
                }
                note_failure(cx, *e, format!("operation {seq} failed on this brick ({e}) but succeeded on bricks {good:016x?}"));
                health.step_down(good);
                None
            }
        }
    }

    /// An orphan may be missing on a brick that joined under a release that did not heal orphans.
    fn forgive_missing_orphan(&mut self, cx: &mut Cx) {
        let (&[gfid], true) = (&self.op.touches[..], self.refusals().any(|(_, e)| e == Errno::ENOENT)) else { return };
        if !cx.attr(gfid).is_ok_and(|attr| attr.nlink > 0) || matches!(self.op.rep, RepOp::DropOrphan(_)) {
            self.results.retain(|_, result| *result != Some(Err(Errno::ENOENT)));
        }
    }

    /// If the secondaries have all of the write, the primary's part counts. Otherwise only what was overwritten does, which needed no space.
    fn end_short_write(&mut self, cx: &mut Cx) -> Outcome {
        if let (&[gfid], 1..) = (&self.op.touches[..], self.refusals().count()) {
            let cut = Fop::SetAttr { gfid, set: SetAttr { size: Some(self.size_before), ..SetAttr::default() } };
            self.local = Some(match cx.apply(&cut, self.op.time, &[]) {
                Ok(Reply::Attr(attr)) => self.op.written(attr),
                other => other,
            });
        }
        Outcome::ShortWrite
    }
}
