//! Routes events to the present role, and changes the role with the epoch.

use super::guards::{Event, projects::accounts::Accounts};
use super::message::Message;
use super::protocol::limits::MemberLimits;
use super::protocol::membership::{Proposer, enter_epoch, epoch_of, wanted_by_restarted, wanted_by_secondary};
use super::protocol::secondary::{Secondary, record_reply};
use super::protocol::tasks::{DataTask, Waiter};
use super::protocol::{flight::Op, periodic_sync::PeriodicSync, primary::Primary};
use super::recovery::{checkpoint::LocalCheckpoints, heal_server::HealServer, lineage::Lineage, orphans, outsider::Outsider};
use super::verify::{
    blocks::{report_suspects, send_recent_regions},
    direct_reads::{direct_reply, has_version},
    integrity::Integrity,
    regions::RegionCloser,
    scrub_outcome::ScrubOutcome,
};
use super::{AdminRequest, BrickId, Cx, GroupConfig, GroupInfo, Identity, PeerMsg, ReplicaError, ReplicaEvent, ReplicaOutput, Role};
use crate::checksums::calls::{BlockCall, Fix};
use crate::heal::{HealCall, HealResult, request::Request};
use crate::store::{Access, DataDone, DataOp};
use brickraft_driver::mutation::Mutation;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Errno, PAYLOAD_BYTES_MAX};
use brickraft_vocabulary::wire::DirectRead;
use bytes::Bytes;
use rand::RngExt;
use std::collections::BTreeMap;
use std::time::Duration;

/// The role with its state, which is dropped when the role ends.
pub enum RoleState {
    Outsider(Outsider),
    Secondary(Secondary),
    Primary(Box<Primary>),
}

/// What a brick knows about its own data in any role.
pub struct LocalCopy {
    pub lineage: Lineage,
    pub integrity: Integrity,
    pub sync: PeriodicSync,
    /// A primary's guards hold them instead: see [`Dispatcher::accounts`].
    pub accounts: Accounts,
}

impl LocalCopy {
    /// Executes a call of the primary's heal on another brick.
    pub fn serve_heal_call(&mut self, cx: &mut Cx, role: &RoleState, call: &HealCall) -> HealResult {
        let request = Request::decode(call);
        if let Some(gfid) = request.patched_file() {
            let result = self.integrity.execute_heal_call(cx, call);
            self.accounts.follow_patch(cx, gfid, false);
            return result;
        }
        if let Request::Blocks(gfid, block_call) = request {
            // A wrong size may have been counted.
            self.accounts.recount(matches!(block_call, BlockCall::Fix(Fix::Resize(_))).then(|| gfid.bucket()));
            return self.integrity.execute_heal_call(cx, call);
        }
        let is_behind = if let RoleState::Secondary(secondary) = role { secondary.awaits_takeover() } else { true };
        self.accounts.follow_heal(cx, call, is_behind, |cx| self.integrity.execute_heal_call(cx, call))
    }

    /// An operation of the present primary is being applied here.
    pub fn record_change(&mut self, cx: &mut Cx, op: &Op) {
        cx.journal.note(|set| op.note_in(set));
        cx.journal.log_noted(&mut cx.store);
        if op.fop().is_some() && !op.is_sync() {
            cx.last_begun = op.seq;
            self.sync.note_change(cx.now);
            self.lineage.record_change(cx, op);
        }
    }
}

pub struct Dispatcher {
    pub role: RoleState,
    pub local: LocalCopy,
    checkpoints: LocalCheckpoints,
    pub regions: RegionCloser,
    scrub_outcome: ScrubOutcome,
    heal_server: HealServer,
    limits: MemberLimits,
    proposer: Proposer,
    ticked: Time,
    /// When the brick's directory was last checked.
    checked: Time,
}

impl Dispatcher {
    pub fn new(cx: &mut Cx, seed: u64) -> Self {
        Self {
            role: RoleState::Outsider(Outsider::new(cx.rng.random())),
            limits: MemberLimits::load(cx.brick, &mut cx.store),
            local: LocalCopy {
                lineage: Lineage::new(&cx.store.history()),
                integrity: Integrity::new(cx, seed),
                sync: PeriodicSync::default(),
                accounts: Accounts::load(cx),
            },
            checkpoints: LocalCheckpoints::default(),
            regions: RegionCloser::default(),
            scrub_outcome: ScrubOutcome::default(),
            heal_server: HealServer::default(),
            proposer: Proposer::default(),
            ticked: Time(0),
            checked: cx.now,
        }
    }

    pub fn primary(&self) -> Option<&Primary> {
        if let RoleState::Primary(primary) = &self.role { Some(primary) } else { None }
    }

    /// Calls the primary, if this brick is the primary.
    pub fn as_primary<T: Default>(&mut self, call: impl FnOnce(&mut Primary) -> T) -> T {
        if let RoleState::Primary(primary) = &mut self.role { call(primary) } else { T::default() }
    }

    pub fn accounts(&mut self) -> &mut Accounts {
        if let RoleState::Primary(primary) = &mut self.role { &mut primary.guards.accounts } else { &mut self.local.accounts }
    }

    fn in_flight(&self) -> usize {
        self.primary().map_or(0, |primary| primary.pipeline.ops().len())
    }

    pub fn handle(&mut self, cx: &mut Cx, event: ReplicaEvent) {
        let is_reply = matches!(event, ReplicaEvent::Peer { msg: PeerMsg::Ack { .. } | PeerMsg::QueryReply { .. }, .. });
        self.as_primary(|p| p.pipeline.heals.yields = is_reply || matches!(event, ReplicaEvent::Client(_) | ReplicaEvent::StoreReady));
        match event {
            ReplicaEvent::Client(r) => match &mut self.role {
                _ if cx.group.epoch == 0 || r.epoch > cx.group.epoch || cx.wiped => cx.refuse(&r, ReplicaError::Busy),
                RoleState::Primary(primary) => primary.on_request(cx, &self.local.lineage, r),
                _ => cx.refuse(&r, ReplicaError::NotPrimary { config: cx.group.clone() }),
            },
            ReplicaEvent::DirectRead { conn, request, read, .. } => {
                if cx.start_prefetch(Access::Fop(&read.fop()), || Waiter::DirectRead { conn, request, read }).is_none() {
                    self.start_direct_read(cx, conn, request, &read);
                }
            }
            // Thousands of these arrive each second, and nothing waits for them.
            ReplicaEvent::SessionAlive(session) => return self.as_primary(|p| p.observe(cx, Event::SessionAlive(session))),
            ReplicaEvent::SessionGone(session) => match &mut self.role {
                RoleState::Primary(primary) => primary.on_session_gone(cx, session),
                // The mount has moved on to another primary. Its replies are needed here in case that one fails.
                RoleState::Secondary(_) => {}
                RoleState::Outsider(_) => drop(cx.sessions.gone(session)),
            },
            ReplicaEvent::Peer { from, msg, payload } => match Message::decode(msg, payload) {
                Some(Message::Announcement(announcement)) => self.limits.on_announcement(cx, from, announcement),
                Some(Message::Replication(msg, payload)) => self.on_message(cx, from, |cx| orphans::receive(cx, from, msg, payload)),
                Some(Message::Orphans(paging)) => self.on_message(cx, from, |cx| orphans::on_paging(cx, from, paging)),
                None => {}
            },
            ReplicaEvent::PeerUp(brick) => {
                cx.peers.entry(brick).or_default().on_heard(cx.now);
                self.limits.announce(cx, brick, true);
                self.local.lineage.send_hello(cx, brick);
                self.as_primary(|p| p.on_peer_up(cx, brick));
            }
            ReplicaEvent::PeerDown(brick) | ReplicaEvent::PeerDead(brick) => {
                let (peer, is_dead) = (cx.peers.entry(brick).or_default(), matches!(event, ReplicaEvent::PeerDead(_)));
                (peer.down, peer.dead) = (true, is_dead);
                self.limits.on_peer_down(cx, brick);
                self.as_primary(|p| p.on_peer_down(cx, brick, is_dead));
            }
            ReplicaEvent::Config(config) => self.on_config(cx, config),
            ReplicaEvent::Lease(until) => cx.lease = until,
            ReplicaEvent::Timer => self.tick(cx),
            ReplicaEvent::ProposalDone { expect_epoch, committed: None } if expect_epoch == cx.group.epoch => {
                self.proposer.retry_later(cx.now)
            }
            // After success and failure alike, a new configuration is on its way.
            ReplicaEvent::ProposalDone { .. } | ReplicaEvent::StoreReady => {}
            ReplicaEvent::Admin { id, request } => self.on_admin(cx, id, request),
            ReplicaEvent::Leave => cx.leaving = true,
        }
        self.run(cx);
    }

    pub fn next_timeout(&self) -> Time {
        self.ticked.after(Duration::from_millis(match &self.role {
            RoleState::Primary(primary) if primary.pipeline.heals.has_more => 1,
            RoleState::Primary(primary) if primary.is_idle() && !self.proposer.is_waiting() => 100,
            RoleState::Secondary(_) if !self.proposer.is_waiting() => 100,
            _ => 20,
        }))
    }

    /// Runs until nothing makes progress.
    fn run(&mut self, cx: &mut Cx) {
        let mut moved = true;
        while std::mem::take(&mut moved) {
            self.reap(cx);
            while let Some(ticket) = cx.order.next_ready() {
                moved = true;
                match &mut self.role {
                    RoleState::Primary(primary) => primary.start(cx, &mut self.local, ticket),
                    RoleState::Secondary(secondary) => secondary.start(cx, &mut self.local, ticket),
                    RoleState::Outsider(_) => cx.order.done(ticket),
                }
            }
            match &mut self.role {
                RoleState::Primary(primary) => moved |= primary.advance(cx, &mut self.local),
                RoleState::Secondary(secondary) if moved => secondary.answer_queries(cx),
                _ => {}
            }
            moved |= self.local.lineage.save_if_due(cx);
            if cx.dead {
                return;
            }
        }
        cx.journal.end_event(&mut cx.store);
        self.accounts().advance(cx);
        self.finish_leaving(cx);
        let wanted = match &self.role {
            RoleState::Primary(primary) => primary.wanted(cx),
            RoleState::Secondary(_) => wanted_by_secondary(cx),
            RoleState::Outsider(_) => wanted_by_restarted(cx, &self.local.lineage),
        };
        if let Some(new) = wanted {
            self.proposer.propose(cx, new);
        }
    }

    fn reap(&mut self, cx: &mut Cx) {
        let mut done = Vec::new();
        loop {
            cx.checksums.reap(&mut cx.store, &mut done);
            if done.is_empty() {
                return;
            }
            for (token, outcome) in done.drain(..) {
                if let Some(task) = cx.tasks.finish(token) {
                    self.on_data(cx, task, outcome);
                } else if let Some(waiter) = cx.tasks.finish_prefetch(token) {
                    self.on_prefetched(cx, waiter);
                }
            }
        }
    }

    /// A call of the store has ended. The role may have changed since it began.
    fn on_data(&mut self, cx: &mut Cx, task: DataTask, done: DataDone) {
        match &task {
            DataTask::Replicated(op, _) => self.accounts().end_write(cx, op, &done),
            DataTask::LocalCheckpoint => self.accounts().save(cx),
            _ => {}
        }
        match task {
            DataTask::Query(ticket) | DataTask::Flight(_, ticket) | DataTask::Replicated(_, ticket) => cx.order.done(ticket),
            DataTask::CloseRegions => self.regions.on_synced(cx, done == DataDone::Synced(Ok(()))),
            DataTask::PeriodicSync => self.local.sync.on_done(),
            DataTask::LocalCheckpoint => LocalCheckpoints::on_synced(cx, done == DataDone::Synced(Ok(()))),
            _ => {}
        }
        let me = cx.brick;
        let sync_error = match done {
            DataDone::Synced(result) => result.err(),
            _ => Some(Errno::EIO),
        };
        match (task, &mut self.role, sync_error) {
            (DataTask::Query(ticket), RoleState::Primary(primary), _) => primary.on_read(cx, ticket, done),
            (DataTask::Flight(seq, _), RoleState::Primary(primary), _) => primary.on_data(cx, seq, done),
            (DataTask::Replicated(op, _), RoleState::Secondary(secondary), _) => secondary.on_data(cx, &op, op.result(done)),
            // The operation is done, so its retry must not run again.
            (DataTask::Replicated(op, _), RoleState::Primary(_), _) => _ = record_reply(cx, &op, op.result(done)),
            (DataTask::DirectRead(conn, request, read), ..) => match (done, direct_reply(cx, &read)) {
                (DataDone::Read(Ok(data)), Ok(reply)) => cx.reply(conn, request, Ok(reply), data),
                _ => cx.reply(conn, request, Err(ReplicaError::Errno(Errno::EIO)), Bytes::new()),
            },
            (DataTask::PeriodicSync | DataTask::CloseRegions | DataTask::LocalCheckpoint, ..) if cx.wiped => {}
            (
                DataTask::PeriodicSync | DataTask::CloseRegions | DataTask::LocalCheckpoint | DataTask::Checkpoint(_),
                RoleState::Primary(primary),
                Some(e),
            ) => {
                cx.note_damage(format!("cannot sync the brick: {e}"));
                primary.checkpoints.cancel();
                primary.pipeline.health.step_down(cx.others());
            }
            // It may have lost data, and the failure latches until it is opened again. So it must neither stay in sync nor join.
            (
                DataTask::PeriodicSync
                | DataTask::CloseRegions
                | DataTask::LocalCheckpoint
                | DataTask::Checkpoint(_)
                | DataTask::JoinSync(_),
                _,
                Some(e),
            ) => cx.fatal(format!("cannot sync the brick: {e}")),
            (DataTask::Checkpoint(mark), RoleState::Primary(p), _) => p.checkpoints.on_synced(cx, &mut self.local.integrity, me, mark),
            (DataTask::Checkpoint(mark), RoleState::Secondary(_), _) => Secondary::on_checkpoint_synced(cx, mark),
            (DataTask::JoinSync(seq), RoleState::Outsider(outsider), _) => outsider.on_final_sync(cx, &mut self.local.lineage, seq),
            (DataTask::EarlySync, RoleState::Outsider(outsider), _) => outsider.on_early_sync(),
            (DataTask::History, ..) => self.local.lineage.on_saved(cx, &done),
            (DataTask::LeaveSync, ..) => cx.emit(ReplicaOutput::Left { last: true }),
            _ => {}
        }
    }

    fn on_prefetched(&mut self, cx: &mut Cx, waiter: Waiter) {
        match (waiter, &mut self.role) {
            (Waiter::Task(ticket), _) => cx.order.release(ticket),
            (Waiter::DirectRead { conn, request, read }, _) => self.start_direct_read(cx, conn, request, &read),
            (Waiter::PeerQuery, RoleState::Secondary(secondary)) => secondary.answer_queries(cx),
            (Waiter::LocalHeal, RoleState::Primary(primary)) => primary.pipeline.heals.yields = false,
            (Waiter::PeerHeal(tag, call), role) if tag.epoch == cx.group.epoch => {
                self.heal_server.serve(cx, &mut self.local, role, tag, &call, true)
            }
            _ => {}
        }
    }

    /// `assemble` returns the message once it is complete.
    fn on_message(&mut self, cx: &mut Cx, from: BrickId, assemble: impl FnOnce(&mut Cx) -> Option<(PeerMsg, Bytes)>) {
        if from == cx.brick || (cx.group.epoch != 0 && !cx.group.members.contains(&from)) {
            return;
        }
        cx.peers.entry(from).or_default().on_heard(cx.now);
        self.as_primary(|p| p.pipeline.health.on_heard(from));
        let Some((msg, payload)) = assemble(cx) else { return };
        if epoch_of(&msg).is_some_and(|epoch| !reconcile_epochs(cx, from, epoch)) {
            return;
        }
        let is_forwarded = cx.group.in_sync.contains(&from) && matches!(msg, PeerMsg::Op { .. } | PeerMsg::Forward { .. });
        match (msg, &mut self.role) {
            (PeerMsg::Hello(identity), _) => self.on_hello(cx, from, identity, &payload),
            (PeerMsg::Config(config), _) => self.on_config(cx, config),
            (PeerMsg::NeedConfig { epoch }, _) if epoch < cx.group.epoch => cx.send_config(from),
            (msg, RoleState::Primary(primary)) => {
                if primary.on_message(cx, &mut self.local, from, msg, &payload) {
                    self.proposer = Proposer::default();
                }
            }
            _ if from != cx.group.primary && !is_forwarded => {}
            (PeerMsg::Heal(tag), _) if cx.tasks.has_heal_call(tag) => {}
            (PeerMsg::Heal(tag), role) => self.heal_server.serve(cx, &mut self.local, role, tag, &payload, false),
            (PeerMsg::JoinReady { attempt, seq, orphans, replies, .. }, RoleState::Outsider(outsider)) => {
                outsider.on_ready(cx, attempt, seq, &orphans, replies, payload)
            }
            (msg, RoleState::Secondary(secondary)) => {
                if let PeerMsg::Op { epoch, heal_floor, .. } = msg {
                    self.heal_server.over((epoch, heal_floor));
                }
                secondary.on_message(cx, &mut self.local, msg, payload);
            }
            (_, RoleState::Outsider(_)) => {}
        }
    }

    fn on_hello(&mut self, cx: &mut Cx, from: BrickId, identity: Identity, history: &[u8]) {
        let is_news = cx.peers.entry(from).or_default().hello.replace((identity, cx.now)).is_none_or(|(known, _)| known != identity);
        reconcile_epochs(cx, from, identity.epoch);
        let lineage = &mut self.local.lineage;
        let could_join = matches!(&self.role, RoleState::Outsider(outsider) if outsider.may_be_healed(cx, lineage));
        // A brick that is out of sync gets an answer from those in sync. Others only do if something has changed.
        if lineage.on_history(cx, from, identity.epoch, history) || is_news || (!identity.in_sync && cx.role != Role::Outsider) {
            lineage.send_hello(cx, from);
        }
        let RoleState::Outsider(outsider) = &mut self.role else { return };
        if !cx.group.in_sync.contains(&cx.brick) && !could_join && outsider.may_be_healed(cx, lineage) {
            outsider.ask_for_heal(cx, &mut self.local);
        }
    }

    fn on_config(&mut self, cx: &mut Cx, config: GroupConfig) {
        let ignores = Mutation::IgnoreEpoch.is_on() && self.primary().is_some_and(Primary::is_serving) && config.primary != cx.brick;
        // The store's answer may be older than an epoch in which an earlier process has acted.
        if config.epoch <= cx.group.epoch || config.epoch < cx.meta.epoch || ignores {
            return;
        }
        self.local.lineage.save(cx);
        let transferred =
            self.as_primary(|p| p.incarnation_after_transfer()).filter(|next| config.incarnations.get(&cx.brick) == Some(next));
        cx.incarnation = transferred.unwrap_or(cx.incarnation);
        let Some(last) = enter_epoch(cx, config) else { return };
        cx.limits = self.limits.of_group(cx);
        self.proposer = Proposer::default();
        cx.checksums.suspects.retry_all();
        cx.journal.cancel_group_checkpoint();
        self.change_role(cx, &last);
        if transferred.is_some() {
            cx.others().into_iter().for_each(|brick| self.local.lineage.send_hello(cx, brick));
        }
        if cx.role == Role::Primary {
            cx.other_members().into_iter().for_each(|brick| cx.send_config(brick));
            send_recent_regions(cx, &last.in_sync);
        }
    }

    fn change_role(&mut self, cx: &mut Cx, last: &GroupConfig) {
        // After a transfer the role may have come back before this brick heard of either change. The incarnation shows that.
        let same_primary =
            last.primary == cx.group.primary && last.incarnations.get(&last.primary) == cx.group.incarnations.get(&last.primary);
        match (&mut self.role, cx.role, same_primary) {
            (RoleState::Primary(primary), Role::Primary, true) => return primary.on_new_epoch(cx, last),
            (RoleState::Secondary(_), Role::Secondary, true) | (RoleState::Outsider(_), Role::Outsider, _) => return,
            _ => {}
        }
        let mut accounts = std::mem::take(self.accounts());
        accounts.abandon(self.primary().into_iter().flat_map(|primary| primary.pipeline.ops()).flat_map(|op| op.touches.iter().copied()));
        let (next, recent) = match std::mem::replace(&mut self.role, RoleState::Outsider(Outsider::default())) {
            RoleState::Primary(primary) => (None, primary.stop(cx)),
            RoleState::Secondary(secondary) => (None, secondary.stop(cx)),
            RoleState::Outsider(outsider) => (outsider.enter_group(cx), BTreeMap::new()),
        };
        self.role = match cx.role {
            Role::Primary => RoleState::Primary(Box::new(Primary::new(cx, last, &recent))),
            Role::Secondary => RoleState::Secondary(Secondary::new(next, recent)),
            Role::Outsider => {
                cx.sessions = Default::default();
                RoleState::Outsider(Outsider::new(cx.rng.random::<u64>() | 1))
            }
        };
        *self.accounts() = accounts;
    }

    fn tick(&mut self, cx: &mut Cx) {
        self.limits.tick(cx);
        orphans::expire(cx);
        self.ticked = cx.now;
        if cx.now.since(self.checked) >= cx.timing.intact {
            self.checked = cx.now;
            cx.checksums.reads.clear();
            if cx.check_intact() && cx.store.history_went_back() {
                // It is opened again, and then compared like any restored copy.
                return cx.fatal("an earlier copy was written over the brick while it was running".to_owned());
            }
            self.local.integrity.refresh(cx);
            self.accounts().count_slowly(cx);
        }
        self.regions.tick(cx);
        if cx.role == Role::Secondary {
            report_suspects(cx);
        }
        self.local.accounts.evict(cx, |_| false);
        self.local.sync.tick(cx, self.in_flight() > 0);
        match &mut self.role {
            RoleState::Primary(primary) => {
                primary.tick(cx, &mut self.local.lineage);
                // During a takeover, writes of the previous primary may still be running.
                if primary.is_serving() {
                    self.checkpoints.tick(cx, || primary.pipeline.unfinished());
                }
            }
            RoleState::Secondary(secondary) => self.checkpoints.tick(cx, || secondary.unfinished()),
            RoleState::Outsider(outsider) => outsider.tick(cx, &mut self.local),
        }
    }

    /// `Leave`: once out of sync (or the last one, and synced), the brick may stop.
    fn finish_leaving(&mut self, cx: &mut Cx) {
        // The last brick in sync cannot leave. It is opened again, and serves if it has only lost its index.
        if cx.wiped && (cx.role == Role::Outsider || cx.others().is_empty()) && !cx.dead {
            cx.emit(ReplicaOutput::Recreate);
            cx.dead = true;
        }
        let may_stop = cx.leaving && (cx.role == Role::Outsider || (cx.others().is_empty() && self.in_flight() == 0));
        if !may_stop || (cx.closing && !self.finish_closing(cx)) {
            return;
        }
        if cx.role == Role::Outsider {
            cx.emit(ReplicaOutput::Left { last: false });
            cx.leaving = false;
        } else if !cx.tasks.on_disk().any(|task| matches!(task, DataTask::LeaveSync)) {
            cx.leaving = false;
            self.local.lineage.save(cx);
            cx.submit(DataTask::LeaveSync, DataOp::SyncAll);
        }
    }

    /// See [`super::ReplicaCore::poll_shutdown`].
    pub fn poll_shutdown(&mut self, cx: &mut Cx) -> bool {
        (cx.closing, cx.role) = (true, Role::Outsider);
        let group = cx.group.clone();
        self.change_role(cx, &group);
        self.reap(cx);
        cx.journal.end_event(&mut cx.store);
        if cx.dead || cx.wiped {
            return true;
        }
        let is_done = self.finish_closing(cx);
        if is_done {
            self.local.lineage.save(cx);
        }
        is_done
    }

    /// Makes the final checkpoint and closes all regions. Returns whether that has ended.
    fn finish_closing(&mut self, cx: &mut Cx) -> bool {
        self.local.integrity.save_error_count(cx);
        self.checkpoints.finish(cx) && self.regions.finish(cx)
    }

    /// Any in-sync brick serves direct reads, outside the order: the client knows that the file has not changed since the primary answered.
    pub fn may_read(&mut self, cx: &mut Cx, read: &DirectRead) -> bool {
        self.as_primary(|p| p.guards.migration.note_use(cx.now));
        let is_sound = !cx.wiped && !cx.dead && self.primary().is_none_or(Primary::is_sound);
        let in_sync = cx.role != Role::Outsider && cx.group.epoch == read.epoch;
        is_sound && in_sync && read.len as usize <= PAYLOAD_BYTES_MAX && has_version(cx, read)
    }

    fn start_direct_read(&mut self, cx: &mut Cx, conn: u64, request: u64, read: &DirectRead) {
        if self.may_read(cx, read) {
            let DirectRead { gfid, offset, len, .. } = *read;
            return cx.submit(DataTask::DirectRead(conn, request, *read), DataOp::Read { gfid, offset, len });
        }
        cx.reply(conn, request, Err(ReplicaError::Busy), Bytes::new());
    }

    fn on_admin(&mut self, cx: &mut Cx, id: u64, request: AdminRequest) {
        self.as_primary(|p| p.on_admin(cx, request));
        if request == AdminRequest::Heal {
            cx.other_members().into_iter().for_each(|brick| cx.send_config(brick));
        }
        if !cx.wiped {
            // The reply that shows the end of a scrub must have its findings.
            self.local.integrity.refresh(cx);
        }
        let mut info = self.info(cx);
        self.scrub_outcome.report(cx, request, &mut info);
        for heal in info.heals.iter_mut().filter(|h| h.entries > 0) {
            heal.files = self.as_primary(|p| p.joins.missed_paths(cx, heal.brick));
        }
        cx.emit(ReplicaOutput::Admin { id, info });
    }

    pub fn info(&self, cx: &Cx) -> GroupInfo {
        let role = match cx.role {
            _ if cx.wiped => "wiped",
            Role::Outsider => "outsider",
            Role::Secondary => "secondary",
            Role::Primary if self.primary().is_some_and(Primary::is_serving) => "primary",
            Role::Primary => "taking over",
        };
        let mut config = cx.group.clone();
        // The bricks of a new group are in sync because they are empty. Only those that have run are shown so.
        config.in_sync.retain(|b| cx.group.incarnations.get(b).is_none_or(|&i| i != 0));
        let (rotten, mut standing) = self.local.integrity.status(cx);
        standing.extend(self.primary().into_iter().flat_map(|primary| primary.repairs.undecided.reports()));
        GroupInfo {
            brick: cx.brick,
            role: role.to_owned(),
            config,
            in_flight: self.in_flight() as u64,
            dirty_buckets: cx.store.dirty().len() as u64,
            heals: self.primary().map(|p| p.heal_infos(cx, &self.local.lineage)).unwrap_or_default(),
            damage: standing.into_iter().chain(cx.damage().iter().cloned()).collect(),
            away: cx.peers.iter().filter(|(_, p)| p.down || p.dead).map(|(b, _)| *b).collect(),
            rotten,
        }
    }
}

/// Sends or requests the newer configuration. Returns whether the peer is in the same epoch.
fn reconcile_epochs(cx: &mut Cx, peer: BrickId, epoch: u64) -> bool {
    if epoch < cx.group.epoch {
        cx.send_config(peer);
    } else if epoch > cx.group.epoch {
        cx.send(peer, PeerMsg::NeedConfig { epoch: cx.group.epoch });
    }
    epoch == cx.group.epoch
}
