//! Runs a heal or a comparison between the primary and one other brick.

use super::heal_calls::Calls;
use crate::heal::request::Request;
use crate::heal::{HealCall, SPREAD_MAX, Side, Step, Work, seals};
use crate::replica::protocol::tasks::Waiter;
use crate::replica::{BrickId, Cx, HealTag, LocalCopy, PeerMsg};
use crate::store::Access;
use crate::store::seals::SealCall;
use brickraft_vocabulary::fop::{Errno, Gfid};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};

/// Executes a message that is a [`SealCall`], and returns its encoded result.
pub fn answer_seal_call(cx: &mut Cx, message: &[u8]) -> Option<Bytes> {
    let call = seals::decode(message)?;
    if let SealCall::Disown { gfid } = call {
        cx.journal.note(|set| set.note_whole(gfid));
        cx.journal.log_noted(&mut cx.store);
    }
    let result = cx.store.seals().map_or(Err(Errno::EOPNOTSUPP), |seals| seals.execute(&call));
    Some(postcard::to_vec(&result).expect("plain data").into())
}

/// Numbers and paces the sessions of one primary.
#[derive(Default)]
pub struct Heals {
    last: u64,
    /// The numbers of sessions, oldest first. Dropping a session ends it.
    open: Vec<Weak<u64>>,
    /// The present event belongs to a request, which must not wait for a slice of a heal.
    pub yields: bool,
    /// A session has more local work, so the timer should fire soon.
    pub has_more: bool,
    changed_disk: bool,
    /// The files on this disk in which a repair has written since the accounts were last told.
    pub patched: BTreeSet<Gfid>,
    /// This brick's files that a joining brick's copy has repaired. The bricks that were in sync already have the earlier content.
    pub rewritten: BTreeSet<Gfid>,
    /// The last objects that joining bricks were told to create. They include those of all unanswered calls.
    last_created: VecDeque<Gfid>,
}

impl Heals {
    /// `attempt` is 0 between in-sync bricks. If `peer` is this brick, it answers for both sides.
    pub fn open<W>(&mut self, peer: BrickId, attempt: u64, work: W) -> HealSession<W> {
        self.last += 1;
        let number = Arc::new(self.last);
        self.open.retain(|session| session.strong_count() > 0);
        self.open.push(Arc::downgrade(&number));
        HealSession { peer, attempt, number, calls: Calls::default(), deferred: BTreeMap::new(), prefetched: BTreeSet::new(), work }
    }

    /// All sessions below this number have ended.
    pub fn floor(&self) -> u64 {
        self.open.iter().find_map(Weak::upgrade).map_or(self.last + 1, |number| *number)
    }

    /// The calls of an abandoned heal may run after the brick has sent its journal for the next one. That heal would take the empty
    /// files that they create for complete ones, unless it compares these objects whole.
    pub fn take_last_created(&mut self) -> VecDeque<Gfid> {
        std::mem::take(&mut self.last_created)
    }

    fn note_creations(&mut self, call: &HealCall) {
        match call {
            HealCall::Batch(calls) => calls.iter().for_each(|call| self.note_creations(call)),
            HealCall::Make { gfid, .. } => {
                self.last_created.truncate(SPREAD_MAX as usize);
                self.last_created.push_front(*gfid);
            }
            _ => {}
        }
    }

    /// Whether a session has changed this brick since the last call.
    pub fn take_changed_disk(&mut self) -> bool {
        std::mem::take(&mut self.changed_disk)
    }
}

/// Another brick's answer to a call.
pub struct HealReply {
    pub from: BrickId,
    pub tag: HealTag,
    pub payload: Bytes,
}

pub struct HealSession<W: ?Sized> {
    pub peer: BrickId,
    attempt: u64,
    number: Arc<u64>,
    calls: Calls,
    /// Calls to this brick that wait for a prefetch, with their ids, by its token.
    deferred: BTreeMap<u64, (u64, HealCall)>,
    /// Ids of the calls whose prefetch has ended.
    prefetched: BTreeSet<u64>,
    pub work: W,
}

impl<W: Work + ?Sized> HealSession<W> {
    /// Whether the other brick owes an answer.
    pub fn waits(&self) -> bool {
        !self.calls.is_empty()
    }

    /// Does a slice of local work, and sends the calls for the other brick.
    pub fn step(&mut self, cx: &mut Cx, local: &mut LocalCopy, heals: &mut Heals) -> Step {
        for (token, (id, call)) in std::mem::take(&mut self.deferred) {
            if cx.tasks.is_prefetching(token) {
                self.deferred.insert(token, (id, call));
            } else {
                self.prefetched.insert(id);
                self.work.retry_call(id, call);
            }
        }
        self.send_lost(cx, heals);
        let wire = self.work.task().wire().clone();
        if cx.store.seals().is_some() {
            wire.allow_messages();
        }
        let mut step = self.work.step_or_defer(cx.now, &mut |id, call| {
            if !self.prefetched.remove(&id)
                && call.is_query()
                && let Some(token) = cx.start_prefetch(Access::Heal(call), || Waiter::LocalHeal)
            {
                self.deferred.insert(token, (id, call.clone()));
                return None;
            }
            let request = Request::decode(call);
            heals.changed_disk |= request.changes_content();
            heals.patched.extend(request.patched_file());
            heals.rewritten.extend(request.rewritten_file().filter(|_| self.attempt != 0 && cx.group.in_sync.len() > 1));
            Some(local.integrity.execute_heal_call(cx, call))
        });
        let mut has_more = false;
        while let Some((id, side, message)) = wire.pop_message() {
            if side == Side::Local || self.peer == cx.brick {
                wire.put_answer(id, answer_seal_call(cx, &message).unwrap_or_default());
                has_more = true;
            } else {
                self.send(cx, heals, id, message);
            }
        }
        while let Some((id, call)) = self.work.poll_call() {
            if self.peer == cx.brick {
                self.work.retry_call(id, call);
                has_more = true;
                continue;
            }
            if self.attempt != 0 {
                heals.note_creations(&call);
            }
            self.send(cx, heals, id, postcard::to_vec(&call).unwrap_or_default().into());
        }
        if has_more && step == Step::Waiting {
            step = Step::More;
        }
        step
    }

    fn send(&mut self, cx: &mut Cx, heals: &Heals, id: u64, payload: Bytes) {
        self.calls.on_sent(cx.now, id, payload.clone());
        cx.send_with(self.peer, PeerMsg::Heal(HealTag { id, ..self.tag(cx, heals) }), payload);
    }

    fn tag(&self, cx: &Cx, heals: &Heals) -> HealTag {
        HealTag { epoch: cx.group.epoch, attempt: self.attempt, heal: *self.number, floor: heals.floor(), id: 0 }
    }

    fn send_lost(&mut self, cx: &mut Cx, heals: &Heals) {
        for (id, call) in self.calls.take_lost(cx.now) {
            cx.send_with(self.peer, PeerMsg::Heal(HealTag { id, ..self.tag(cx, heals) }), call);
        }
    }

    pub fn resend(&mut self, cx: &mut Cx, heals: &Heals) {
        self.send_lost(cx, heals);
        if let Some((id, probe)) = self.calls.next_probe(cx.now, cx.timing.retransmit, || self.work.task().wire().reserve_id()) {
            cx.send_with(self.peer, PeerMsg::Heal(HealTag { id, ..self.tag(cx, heals) }), probe);
        }
    }

    /// Returns whether the reply answers a call of this session. That to a probe shows no progress.
    pub fn on_reply(&mut self, HealReply { from, tag, payload }: &HealReply) -> bool {
        let is_ours = (*from, tag.attempt, tag.heal) == (self.peer, self.attempt, *self.number);
        match is_ours.then(|| self.calls.on_reply(tag.id)).flatten() {
            Some(call) if seals::decode(&call).is_some() => self.work.task().wire().put_answer(tag.id, payload.clone()),
            Some(_) => self.work.on_return(tag.id, postcard::from_bytes(payload).unwrap_or(Err(Errno::EIO))),
            None => {}
        }
        is_ours && !self.calls.is_probe(tag.id)
    }
}
