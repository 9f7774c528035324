//! The primary's role. It connects the parts that exist only while this brick is the primary; [`requests`] is the path of a request.

mod appends;
mod requests;
mod seals;
mod transfer;

use super::pipeline::Pipeline;
use super::tasks::Task;
use crate::heal::{HealPlan, Step};
use crate::replica::guards::{Event, Guards, migration::Migration};
use crate::replica::recovery::join::{JoinRequest, Joins};
use crate::replica::recovery::recent::{Ranges, Recent};
use crate::replica::recovery::restart::RestartWait;
use crate::replica::recovery::{checkpoint::Checkpoints, heal_session::HealReply, lineage::Lineage, takeover::TakeOver};
use crate::replica::verify::blocks::{BlockRepairs, SUSPECTS_ID};
use crate::replica::verify::confirm::{Asked, Confirmer, Resume};
use crate::replica::verify::known_damage::KnownDamage;
use crate::replica::verify::repair::{RepairStep, Repairs};
use crate::replica::verify::scrub::Scrubs;
use crate::replica::{AdminRequest, BrickId, ClientRequest, Cx, GroupConfig, HealInfo, LocalCopy, PeerMsg, RepOp, changes};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Fop, Gfid, Reply};
use std::collections::{BTreeMap, VecDeque};
use transfer::Transfer;

/// Orphans are dropped while fewer operations than this are under way, which leaves room for the requests of clients.
const ORPHAN_DROPS_MAX: usize = 512;

#[derive(Default)]
pub struct Primary {
    pub guards: Guards,
    pub pipeline: Pipeline,
    pub checkpoints: Checkpoints,
    pub joins: Joins,
    pub scrubs: Scrubs,
    pub confirmer: Confirmer,
    pub repairs: Repairs,
    blocks: BlockRepairs,
    known_damage: KnownDamage,
    has_compared_markers: bool,
    /// Clients wait until it has ended.
    takeover: Option<TakeOver>,
    restart: RestartWait,
    appends: appends::RetriedAppends,
    transfer: Option<Transfer>,
    /// Changes that wait for the end of a freeze, and all requests during a takeover.
    backlog: VecDeque<ClientRequest>,
    /// Until then unlinked files are kept, since mounts may still report them as open. `None` once the others were dropped.
    grace_until: Option<Time>,
    /// The orphans at the end of that time, until each has had its turn. It stays if it is open then.
    expired_orphans: Vec<Gfid>,
}

impl Primary {
    /// `last`: the previous configuration. `recent`: the operations that may be on some bricks only.
    pub fn new(cx: &Cx, last: &GroupConfig, recent: &BTreeMap<u64, Recent>) -> Self {
        // Nobody can have a file open in a group that has never served.
        let is_first = (last.epoch, cx.group.epoch) == (1, 2) && last.incarnations.values().all(|&i| i == 0);
        let grace_until = if is_first { cx.now } else { cx.now.after(cx.timing.grace) };
        let mut primary = Self {
            guards: Guards { migration: Migration::new(grace_until), ..Guards::default() },
            pipeline: Pipeline::new(cx.group.epoch),
            checkpoints: Checkpoints::new(cx.now),
            takeover: Some(TakeOver::new(cx, Ranges::of(recent.values()))),
            restart: RestartWait::new(cx, last),
            grace_until: Some(grace_until),
            ..Self::default()
        };
        primary.joins.track_absent(cx, &primary.pipeline, last);
        primary
    }

    /// The epoch has changed, and this brick is still the primary.
    pub fn on_new_epoch(&mut self, cx: &mut Cx, last: &GroupConfig) {
        self.joins.track_absent(cx, &self.pipeline, last);
        if self.joins.on_new_epoch(&cx.group) {
            // Until the next checkpoint the brick may lack the group's mark, and would need a full heal.
            self.checkpoints.make_due();
        }
        self.backlog.extend(self.confirmer.cancel().inspect(|request| self.pipeline.end_request(request)));
        self.takeover = self.takeover.take().map(|takeover| takeover.restart(cx));
        self.transfer = None;
        // Bricks refuse the calls of earlier epochs.
        self.pipeline.heals.take_last_created();
        self.checkpoints.cancel();
        self.repairs.on_new_epoch();
        self.guards.snapshots.on_new_epoch();
        self.blocks.on_new_epoch();
        self.scrubs.on_new_epoch();
        self.known_damage = KnownDamage::default();
        self.pipeline.on_new_epoch(cx);
        let others = cx.others();
        for seq in self.pipeline.ops().map(|op| op.seq).collect::<Vec<_>>() {
            self.pipeline.resend(cx, seq, &others);
            self.settle(cx, seq);
        }
    }

    /// Ends the role: see [`Pipeline::abandon`].
    pub fn stop(mut self, cx: &mut Cx) -> BTreeMap<u64, Recent> {
        let mut clients: Vec<_> = self.confirmer.cancel().chain(self.backlog).map(|r| (r.conn, r.request)).collect();
        clients.extend(self.guards.locks.clients().chain(self.repairs.clients()).chain(self.blocks.clients()));
        clients.extend(cx.tasks.cancel(&mut cx.order).filter_map(|task| match task {
            Task::Change(r, _) | Task::Query(r, _) => Some((r.conn, r.request)),
            Task::Internal(_) | Task::Replicated(_) | Task::Repair => None,
        }));
        cx.sessions.forget_opens();
        cx.invalidate_gate();
        self.pipeline.abandon(cx, clients)
    }

    pub const fn is_serving(&self) -> bool {
        self.takeover.is_none()
    }

    /// Whether this brick's copies can be trusted for direct reads.
    pub const fn is_sound(&self) -> bool {
        !self.pipeline.health.has_failed() && !self.repairs.is_running()
    }

    pub fn is_idle(&self) -> bool {
        let has_job = self.joins.is_running() || self.repairs.is_running() || self.checkpoints.is_running() || self.scrubs.is_running();
        self.is_serving()
            && !has_job
            && self.blocks.is_idle()
            && self.expired_orphans.is_empty()
            && self.pipeline.ops().len() + self.confirmer.pending() == 0
    }

    /// The operations in the backlog, and the changes that wait for their turn.
    pub fn waiting<'a>(&'a self, cx: &'a Cx) -> impl Iterator<Item = &'a Fop> {
        self.backlog.iter().chain(cx.tasks.waiting()).map(|request| &request.fop)
    }

    fn is_frozen(&self) -> bool {
        self.transfer.is_some() || self.joins.is_frozen() || self.scrubs.is_frozen()
    }

    fn holds_changes(&self, now: Time) -> bool {
        self.is_frozen() || self.joins.throttles(now)
    }

    /// Whether changes are frozen, and the last one has ended on all bricks.
    fn is_drained(&self, cx: &Cx) -> bool {
        self.is_frozen() && !cx.tasks.has_changes() && self.pipeline.ops().len() == 0 && !self.repairs.is_running()
    }

    const fn may_scrub(&self) -> bool {
        self.is_serving() && !self.joins.is_running()
    }

    pub fn observe(&mut self, cx: &mut Cx, event: Event<'_>) {
        self.guards.observe(cx, &mut self.pipeline, event);
    }

    /// Continues whatever waits for a state rather than for an event. Returns whether it made progress.
    pub fn advance(&mut self, cx: &mut Cx, local: &mut LocalCopy) -> bool {
        let step = self.takeover.as_mut().map_or(Step::Waiting, |takeover| takeover.advance(cx, local, &mut self.pipeline));
        if step == Step::Finished {
            self.takeover = None;
            self.observe(cx, Event::Serving);
        }
        let mut moved = self.advance_repairs(cx, local) || step != Step::Waiting;
        let are_equal = self.is_serving() && !self.repairs.jobs_left();
        moved |= self.blocks.advance(cx, local, &mut self.pipeline, are_equal);
        self.blocks.take_finished().into_iter().for_each(|request| self.resume(cx, Resume::Admit(request, Asked::Answer)));
        let is_drained = self.is_drained(cx);
        // A heal would copy half-made objects, and no later round would know of them.
        moved |= !self.repairs.is_pulling() && self.joins.advance(cx, local, &mut self.pipeline, &mut self.scrubs, is_drained);
        while !self.joins.is_running()
            && self.repairs.has_room()
            && let Some(gfid) = self.pipeline.heals.rewritten.pop_first()
        {
            self.repairs.queue_verification(cx, gfid);
            moved = true;
        }
        if self.scrubs.step(cx, local, &mut self.pipeline.heals, is_drained, &self.repairs) {
            moved |= self.scrubs.next_stage(cx, &mut self.pipeline, &mut self.repairs, &mut self.checkpoints);
        }
        for gfid in std::mem::take(&mut self.pipeline.heals.patched) {
            self.guards.accounts.follow_patch(cx, gfid, self.pipeline.is_changing(gfid));
        }
        if self.pipeline.heals.take_changed_disk() | cx.store.seals().is_some_and(|seals| seals.take_restored()) {
            cx.invalidate_gate();
            self.observe(cx, Event::Healed);
            self.confirmer.hints = Default::default();
        }
        self.transfer.take_if(|transfer| is_drained && !transfer.prepare(cx, &self.pipeline, self.repairs.jobs_left()));
        self.restart.update(cx, &self.joins);
        moved |= self.compare_markers(cx);
        if self.is_serving() && !self.holds_changes(cx.now) {
            moved |= !self.restart.is_waiting() && self.admit_backlog(cx);
            moved |= self.guards.locks.advance(cx, &mut self.pipeline);
        }
        moved
    }

    fn advance_repairs(&mut self, cx: &mut Cx, local: &mut LocalCopy) -> bool {
        if !self.is_frozen() && self.repairs.begin_next(cx) {
            self.checkpoints.cancel();
            return true;
        }
        match self.repairs.advance(cx, local, &mut self.pipeline, &mut self.confirmer) {
            Some(RepairStep::Pulling(objects)) => self.joins.note_rewritten(&objects),
            // What the repair has brought back was not saved for the snapshots.
            Some(RepairStep::Finished(Some(request))) if changes(&request.fop) && self.guards.snapshots.is_active(cx) => {
                self.pipeline.busy(cx, &request)
            }
            Some(RepairStep::Finished(Some(request))) => self.resume(cx, Resume::Admit(*request, Asked::Answer)),
            step => return step.is_some(),
        }
        true
    }

    pub fn tick(&mut self, cx: &mut Cx, lineage: &mut Lineage) {
        let earlier = |a: Option<Time>, b: Option<Time>| a.into_iter().chain(b).min();
        self.pipeline.tick(
            cx,
            |brick| earlier(self.confirmer.waits_for(brick), self.takeover.as_ref().and_then(|takeover| takeover.waits_for(brick))),
            |brick| earlier(self.repairs.waits_for(brick), self.blocks.waits_for(brick)),
        );
        self.repairs.resend(cx, &self.pipeline.heals);
        self.repairs.undecided.refresh(cx);
        if self.is_serving() {
            self.repair_markers(cx);
            self.known_damage.tick(cx, &mut self.scrubs, &self.repairs);
        }
        self.blocks.tick(cx, &self.pipeline.heals);
        self.confirmer.resend(cx);
        self.takeover.iter_mut().for_each(|takeover| takeover.resend(cx, lineage, &self.pipeline));
        self.joins.tick(cx, lineage, &self.pipeline);
        if self.may_scrub() && !self.scrubs.is_running() {
            self.scrubs.begin_if_due(cx, &mut self.pipeline.heals);
        }
        self.scrubs.session().into_iter().for_each(|session| session.resend(cx, &self.pipeline.heals));
        let is_quiet = self.may_scrub() && !self.scrubs.has_loss() && !self.repairs.is_running() && !self.pipeline.health.has_suspects();
        let is_quiet = is_quiet && !cx.store.is_recovering();
        self.checkpoints.tick(cx, &self.pipeline, is_quiet);
        lineage.tick(cx);
        if self.is_serving() && self.grace_until.take_if(|until| cx.now >= *until).is_some() {
            self.expired_orphans = cx.store.orphans().unwrap_or_default();
            self.expired_orphans.retain(|gfid| !cx.sessions.is_open(*gfid));
        }
        // Even under full load some go.
        let room = ORPHAN_DROPS_MAX.saturating_sub(self.pipeline.ops().len() + self.pipeline.internal.len()).max(1);
        let page = self.expired_orphans.len().saturating_sub(room)..;
        self.pipeline.internal.extend(self.expired_orphans.drain(page).map(RepOp::DropOrphan));
        self.observe(cx, Event::Tick);
    }

    /// A message of the present epoch, or a `Join` of any. Returns whether a proposal is due at once.
    pub fn on_message(&mut self, cx: &mut Cx, local: &mut LocalCopy, from: BrickId, msg: PeerMsg, payload: &[u8]) -> bool {
        match (msg, &mut self.takeover) {
            (PeerMsg::Ack { seq, result, .. }, _) if self.pipeline.on_ack(cx.now, from, seq, result) => self.settle(cx, seq),
            (PeerMsg::Pong { .. }, _) => self.pipeline.transport.on_pong(from, payload),
            (PeerMsg::QueryReply { id: SUSPECTS_ID, result: Ok(Reply::Data(list)), .. }, _) => {
                self.blocks.queue_suspects(cx, postcard::from_bytes(&list).unwrap_or_default());
            }
            (PeerMsg::QueryReply { id, result, .. }, _) if self.confirmer.expects(from, id) => {
                if let Some(next) = self.confirmer.on_reply(cx, &mut self.pipeline, &mut self.repairs, id, (result, payload)) {
                    self.resume(cx, next);
                }
            }
            (PeerMsg::HealReturn(tag), takeover) => {
                let reply = HealReply { from, tag, payload: bytes::Bytes::copy_from_slice(payload) };
                takeover.iter_mut().for_each(|takeover| takeover.on_heal_reply(cx.now, &reply));
                self.repairs.on_heal_reply(cx.now, &reply);
                self.blocks.on_heal_reply(cx.now, &reply);
                self.scrubs.session().map(|session| session.on_reply(&reply));
                self.joins.on_heal_reply(cx.now, &reply);
            }
            (PeerMsg::Join { identity, .. }, None) if identity.epoch != cx.group.epoch => cx.send_config(from),
            // The brick itself knows that it is not in sync.
            (PeerMsg::Join { .. }, None) if cx.group.in_sync.contains(&from) => _ = self.pipeline.health.evict(from),
            (PeerMsg::Join { .. }, None) if cx.store.is_recovering() => {}
            (PeerMsg::Join { identity, attempt }, None) => {
                local.lineage.note_asks_for_heal(from);
                if !self.joins.is_running() {
                    self.pipeline.heals.take_last_created().into_iter().for_each(|gfid| cx.journal.note(|set| set.note_whole(gfid)));
                }
                let request = JoinRequest { from, identity, attempt, payload };
                if self.joins.on_request(cx, &mut self.pipeline, &mut self.scrubs, &request) {
                    self.checkpoints.cancel();
                }
            }
            (PeerMsg::JoinReadyDone { attempt, seq, .. }, _) => {
                return self.joins.on_synced(from, attempt, seq == self.pipeline.last_seq());
            }
            (PeerMsg::Recent { objects, .. }, Some(takeover)) => takeover.on_recent(cx.now, from, &objects, payload),
            (PeerMsg::TookOverDone { .. }, Some(takeover)) => takeover.on_confirmed(from),
            (PeerMsg::CheckpointSynced { mark, .. }, _) => self.checkpoints.on_synced(cx, &mut local.integrity, from, mark),
            _ => {}
        }
        false
    }

    pub fn on_peer_up(&self, cx: &mut Cx, brick: BrickId) {
        self.pipeline.ops().for_each(|op| self.pipeline.resend(cx, op.seq, &[brick]));
    }

    pub fn on_peer_down(&mut self, cx: &Cx, brick: BrickId, is_dead: bool) {
        if is_dead && cx.group.in_sync.contains(&brick) {
            self.pipeline.health.evict(brick);
        }
        self.joins.on_peer_lost(brick);
    }

    pub fn on_session_gone(&mut self, cx: &mut Cx, session: u64) {
        cx.sessions.gone(session).into_iter().for_each(|gfid| self.pipeline.drop_orphan(gfid));
        self.observe(cx, Event::SessionGone(session));
        self.pipeline.internal.push_back(RepOp::SessionGone(session));
    }

    pub fn on_admin(&mut self, cx: &mut Cx, request: AdminRequest) {
        match request {
            AdminRequest::Mend(gfid) => self.scrubs.note_rotten(cx, gfid),
            AdminRequest::Heal => {
                self.joins.retry_now(cx.now);
                self.checkpoints.make_due();
            }
            AdminRequest::HealFull => self.joins.request_full_heal(&cx.group),
            AdminRequest::Info | AdminRequest::Scrub => {}
        }
        // For the bricks that are in sync, a full heal is a scrub.
        let scrubs = matches!(request, AdminRequest::Scrub) || (matches!(request, AdminRequest::HealFull) && !cx.others().is_empty());
        if scrubs && self.may_scrub() && self.scrubs.begin(cx, &mut self.pipeline.heals, HealPlan::full(), None) {
            self.repairs.undecided.reset();
        }
    }

    pub fn heal_infos(&self, cx: &Cx, lineage: &Lineage) -> Vec<HealInfo> {
        let absent = cx.group.members.iter().filter(|brick| !cx.group.in_sync.contains(brick));
        self.scrubs.info(cx.now).into_iter().chain(absent.map(|&brick| self.joins.info(cx, lineage, brick))).collect()
    }

    /// The configuration to propose, if any.
    pub fn wanted(&self, cx: &Cx) -> Option<GroupConfig> {
        let health = &self.pipeline.health;
        health.without_primary(cx).or_else(|| self.joins.wanted(cx, health.without_suspects(cx))).or_else(|| self.transfer?.wanted(cx))
    }

    pub fn begin_transfer(&mut self, cx: &Cx, to: BrickId) -> bool {
        let (health, group) = (&self.pipeline.health, &cx.group);
        let serves = self.is_serving() && cx.now < cx.lease && !cx.leaving && !cx.wiped && self.transfer.is_none();
        let is_healthy = group.in_sync.len() == group.members.len() && !health.has_suspects() && !health.has_failed();
        let is_damaged = self.scrubs.is_due() || self.repairs.jobs_left();
        let is_busy = self.scrubs.is_running() || self.checkpoints.is_running() || self.guards.migration.is_running();
        let is_eligible = group.in_sync.contains(&to) && cx.peers.get(&to).is_some_and(|peer| !peer.down && peer.features != 0);
        let starts = serves && is_healthy && !is_damaged && !is_busy && is_eligible;
        if starts {
            self.transfer = Some(Transfer { to, incarnation: None });
        }
        starts
    }

    /// The incarnation in the proposed configuration. While there is one, another brick may be the primary already.
    pub fn incarnation_after_transfer(&self) -> Option<u64> {
        self.transfer?.incarnation
    }
}
