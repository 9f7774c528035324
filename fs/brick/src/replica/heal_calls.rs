//! A primary's work with one other brick, a heal or a comparison: its calls go there until their answers are here.

use super::prefetch::Waiter;
use super::types::{BrickId, HealTag, PeerMsg};
use super::{Disk, ReplicaCore};
use crate::heal::repair_call::{Action, RepairCall};
use crate::heal::{HealCall, HealResult, Step, Work};
use crate::store::Access;
use brickraft_engine::types::Time;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Whether a call changes anything that a mount could see.
fn changes_content(call: &HealCall) -> bool {
    if let Some(repair) = RepairCall::decode(call) {
        return repair.action == Action::Rewrite;
    }
    match call {
        HealCall::Batch(calls) => calls.iter().any(changes_content),
        _ => !call.is_query() && !matches!(call, HealCall::Sign { .. }),
    }
}

/// Where the calls of one heal go.
#[derive(Clone, Copy, Debug)]
pub(super) struct HealRoute {
    pub to: BrickId,
    /// 0 for repairs among in-sync bricks.
    pub attempt: u64,
    pub heal: u64,
}

/// One piece of such work.
pub(super) struct Talk<W> {
    pub work: W,
    pub route: HealRoute,
    /// Calls under way: what was sent, and when last. The work bounds their number.
    calls: BTreeMap<u64, (Bytes, Time)>,
    /// Calls to this brick that wait for a prefetch, with their ids, by its token.
    deferred: BTreeMap<u64, (u64, HealCall)>,
    /// Ids of the calls whose prefetch has ended.
    prefetched: BTreeSet<u64>,
}

impl<W: Work> Talk<W> {
    /// Whether the other brick owes an answer.
    pub fn waits(&self) -> bool {
        !self.calls.is_empty()
    }

    /// Goes on for a slice, and sends what it asks the other brick.
    pub fn step<S: Disk>(&mut self, core: &mut ReplicaCore<S>) -> Step {
        for (token, (id, call)) in std::mem::take(&mut self.deferred) {
            if core.prefetches.is_running(token) {
                self.deferred.insert(token, (id, call));
            } else {
                self.prefetched.insert(id);
                self.work.retry_call(id, call);
            }
        }
        let step = self.work.step_or_defer(core.now, &mut |id, call| {
            if !self.prefetched.remove(&id)
                && call.is_query()
                && let Some(token) = core.start_prefetch(Access::Heal(call), || Waiter::LocalHeal)
            {
                self.deferred.insert(token, (id, call.clone()));
                return None;
            }
            if changes_content(call) {
                core.p.forget_tracking();
            }
            Some(core.execute_heal_call(call))
        });
        while let Some((id, call)) = self.work.poll_call() {
            let payload = Bytes::from(postcard::to_allocvec(&call).unwrap_or_default());
            self.calls.insert(id, (payload.clone(), core.now));
            core.send_heal(self.route, id, payload);
        }
        step
    }

    /// Calls without an answer for so long that they are to be sent again; they count as sent now.
    pub fn overdue(&mut self, now: Time, pause: Duration) -> Overdue {
        let late = self.calls.iter_mut().filter(|(_, (_, sent))| now.since(*sent) >= pause);
        let calls = late.map(|(&id, (call, sent))| {
            *sent = now;
            (id, call.clone())
        });
        Overdue { route: self.route, calls: calls.collect() }
    }

    /// True when the answer belonged to it.
    pub fn on_return(&mut self, from: BrickId, tag: HealTag, result: &HealResult) -> bool {
        let ours = (from, tag.attempt, tag.heal) == (self.route.to, self.route.attempt, self.route.heal);
        if ours && self.calls.remove(&tag.id).is_some() {
            self.work.on_return(tag.id, result.clone());
        }
        ours
    }
}

/// What is to be sent again.
pub(super) struct Overdue {
    route: HealRoute,
    calls: Vec<(u64, Bytes)>,
}

impl<S: Disk> ReplicaCore<S> {
    /// Begins a piece of work, under a number of its own.
    pub(super) fn talk<W: Work>(&mut self, to: BrickId, attempt: u64, work: W) -> Talk<W> {
        self.p.heals += 1;
        let route = HealRoute { to, attempt, heal: self.p.heals };
        Talk { work, route, calls: BTreeMap::new(), deferred: BTreeMap::new(), prefetched: BTreeSet::new() }
    }

    pub(super) fn send_again(&mut self, overdue: Option<Overdue>) {
        let Some(Overdue { route, calls }) = overdue else { return };
        calls.into_iter().for_each(|(id, call)| self.send_heal(route, id, call));
    }

    /// The heal itself is never below the floor, also while it is taken out of [`super::primary::Primary`] to be worked on.
    fn send_heal(&mut self, route: HealRoute, id: u64, payload: Bytes) {
        let HealRoute { to, attempt, heal } = route;
        let tag = HealTag { epoch: self.group.epoch, attempt, heal, floor: self.p.heal_floor().min(heal), id };
        self.send_with(to, PeerMsg::Heal(tag), payload);
    }
}
