//! How a brick comes (back) into the in-sync set, on both sides.
//!
//! The brick asks with its dirty bitmap. The primary heals it while changes go on, remembers what they touch,
//! and heals that, in rounds. When a round is small it *freezes*: changes wait, those in flight end, the last
//! round runs, the reply table goes over, the brick syncs its disk, and the primary proposes it. Changes go on
//! when the outcome is certain: once the proposal has left, only a new epoch can end the freeze, since else
//! the brick could be declared in sync while it lacks a change.

use super::flight::Flight;
use super::heal_calls::Talk;
use super::types::{BrickId, GroupConfig, HealTag, Identity, PeerMsg};
use super::{Disk, ReplicaCore, Task};
use crate::heal::{ChangeSet, Direction, HealPlan, HealResult, Healer, Loss, Step};
use crate::store::BucketSet;
use brickraft_driver::mutation::Mutation;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Gfid;
use bytes::Bytes;
use std::time::Duration;

/// A freeze that lasts longer is lifted, and another round begins.
pub(super) const FREEZE_MAX: Duration = Duration::from_secs(10);
/// After a freeze in which the brick's sync did not end, the next one waits for that sync, or this long if no answer arrives.
const FREEZE_BACKOFF: Duration = Duration::from_secs(60);

/// How far a join is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    Bulk,
    CatchUp,
    /// Frozen; ops in flight end.
    Draining,
    /// Frozen; the last round.
    Last,
    /// Frozen; the brick syncs.
    Syncing,
    /// Frozen; proposed.
    Proposing,
    /// Frozen; proposed, and given up: only a new epoch can tell.
    Lost,
}

/// A join at the primary.
pub(super) struct Join {
    pub brick: BrickId,
    attempt: u64,
    incarnation: u64,
    pub stage: Stage,
    /// The round in hand.
    pub round: Option<Talk<Healer>>,
    /// What the next one is to bring.
    changes: ChangeSet,
    pub began: Time,
    frozen_at: Time,
    /// When a freeze was lifted because the brick still syncs.
    sync_overdue: Option<Time>,
    heard: Time,
    ready_sent: Time,
    /// Of the rounds that are over.
    pub done: (u64, u64),
    loss: Loss,
}

impl Join {
    /// Remembers what a change touched.
    pub fn changed(&mut self, f: &Flight) {
        if !Mutation::HealSkipsNewChanges.is_on() {
            f.note_in(&mut self.changes);
        }
    }

    pub fn changed_objects(&mut self, objects: &[Gfid]) {
        objects.iter().for_each(|g| self.changes.note_whole(*g));
    }

    pub fn progress(&self, now: Time) -> crate::heal::Progress {
        self.round.as_ref().map(|r| r.work.progress(now)).unwrap_or_default()
    }

    const fn is_frozen(&self) -> bool {
        !matches!(self.stage, Stage::Bulk | Stage::CatchUp)
    }

    /// Changes wait for a part of each quarter of a second while rounds do not get shorter.
    fn slows(&self, now: Time) -> bool {
        now.0 / 1000 % 256 < u64::from(self.changes.throttle())
    }
}

impl<S: Disk> ReplicaCore<S> {
    pub(super) fn is_frozen(&self) -> bool {
        self.p.transfer.is_some()
            || self.p.join.as_ref().is_some_and(Join::is_frozen)
            || self.p.scrub.as_ref().is_some_and(super::scrub::Scrub::is_frozen)
    }

    /// Whether changes wait just now.
    pub(super) fn holds_changes(&self) -> bool {
        self.is_frozen() || self.p.join.as_ref().is_some_and(|j| j.slows(self.now))
    }

    /// Under freeze: nothing changes any more, here or elsewhere.
    pub(super) fn is_drained(&self) -> bool {
        let changing = self.tasks.values().any(|t| !matches!(t, Task::Query(_)));
        !changing && !self.is_writing() && self.p.flights.is_empty() && self.p.repair.is_none()
    }

    pub(super) fn on_join(&mut self, from: BrickId, identity: Identity, attempt: u64, payload: &Bytes) {
        if self.role != super::Role::Primary || !self.p.serving {
            return;
        }
        if identity.epoch != self.group.epoch {
            return self.send(from, PeerMsg::Config(self.group.clone()));
        }
        if self.group.in_sync.contains(&from) {
            // It says itself that it is not.
            self.p.suspects.insert(from, true);
            return;
        }
        self.note_asks_for_heal(from);
        if let Some(j) = &mut self.p.join {
            let same = j.brick == from && j.attempt == attempt;
            if same {
                j.heard = self.now;
            }
            if same || j.brick != from || j.stage >= Stage::Proposing {
                return;
            }
        }
        if self.p.scrub.as_ref().is_some_and(|s| s.goes_first.is_some()) || self.p.unhealed.get(&from).is_some_and(|u| self.now < u.again) {
            return;
        }
        let Some(mut dirty) = BucketSet::from_bytes(payload) else { return };
        let recorded = self.group.incarnations.get(&from).copied().unwrap_or(0);
        let partial = !self.p.heal_full && identity.synced_epoch == self.meta.synced_epoch && identity.held == recorded;
        let mut plan = if !partial {
            HealPlan::full()
        } else if Mutation::HealSkipsMissedChanges.is_on() {
            HealPlan::buckets(dirty.iter())
        } else {
            self.p.missed.get(&from).and_then(|missed| missed.plan(&dirty)).unwrap_or_else(|| {
                dirty.union_with(self.store.dirty());
                HealPlan::buckets(dirty.iter())
            })
        };
        plan.nameless = self.store.orphans().unwrap_or_default();
        // Each brick's root directory was made by itself, at a time of its own, and no change has told of it.
        plan.items.entry(Gfid::ROOT).or_default();
        // What this brick lost behind its back is not to be lost at the other one too. A third one in sync is asked first, since it
        // has the newer version; what is lost after that, it lacks too.
        let compared = self.p.compared.take_if(|b| *b == from).is_some();
        let loss = if self.others().is_empty() || compared { Loss::Restore } else { Loss::Refuse };
        if let Err(e) = self.store.heal_swept(true) {
            // What is not known to be lost would be taken away.
            return self.note_damage(format!("cannot put back what has no name, so brick {from:016x} is not healed: {e}"));
        }
        tracing::info!(brick = from, partial, mark = self.meta.synced_epoch, buckets = plan.buckets.len(), "heal begins");
        // A brick that comes back goes before a scrub.
        self.p.scrub = None;
        self.p.checkpoint = None;
        let round = self.talk(from, attempt, Healer::guarded(Direction::Push, plan, loss));
        let mut join = Join {
            brick: from,
            attempt,
            incarnation: identity.incarnation,
            stage: Stage::Bulk,
            round: Some(round),
            loss,
            changes: ChangeSet::default(),
            began: self.now,
            frozen_at: self.now,
            sync_overdue: None,
            heard: self.now,
            ready_sent: Time(0),
            done: (0, 0),
        };
        // Flights that are under way have changed this disk, or will; they never go to the brick.
        self.p.flights.values().for_each(|f| join.changed(f));
        self.p.join = Some(join);
    }

    pub(super) fn advance_join(&mut self) -> bool {
        if self.p.heal_waits && self.p.join.as_ref().is_some_and(|j| j.round.is_some()) {
            return false;
        }
        let Some(mut j) = self.p.join.take() else {
            self.p.heal_busy = false;
            return false;
        };
        let moved = self.move_join(&mut j);
        self.p.heal_busy = moved == Some(true) && j.round.is_some();
        if moved.is_some() {
            self.p.join = Some(j);
        }
        // A heal gives way to requests: its next slice comes with the next event or timer.
        moved == Some(true) && !self.p.heal_busy
    }

    /// `None`: given up. `Some(true)`: something moved.
    fn move_join(&mut self, j: &mut Join) -> Option<bool> {
        if j.round.is_some() {
            return self.step_join(j);
        }
        match j.stage {
            Stage::CatchUp if j.sync_overdue.is_some_and(|since| self.now.since(since) < FREEZE_BACKOFF) => Some(false),
            Stage::Bulk | Stage::CatchUp => {
                let store = &mut self.store;
                if j.changes.is_small(&mut |gfid| store.heal_stat(gfid).map_or(0, |(attr, _)| attr.size)) {
                    j.stage = Stage::Draining;
                    j.frozen_at = self.now;
                } else {
                    j.stage = Stage::CatchUp;
                    self.begin_round(j);
                }
                Some(true)
            }
            Stage::Draining => {
                if !self.is_drained() {
                    return Some(false);
                }
                j.stage = Stage::Last;
                self.begin_round(j);
                Some(true)
            }
            Stage::Last => {
                j.stage = Stage::Syncing;
                self.send_join_ready(j);
                Some(true)
            }
            Stage::Syncing | Stage::Proposing | Stage::Lost => Some(false),
        }
    }

    fn begin_round(&mut self, j: &mut Join) {
        let mut plan = j.changes.take();
        if !plan.buckets.is_empty() {
            plan.nameless = self.store.orphans().unwrap_or_default();
        }
        let brick = j.brick;
        j.round = (!plan.is_empty()).then(|| self.talk(brick, j.attempt, Healer::guarded(Direction::Push, plan, j.loss)));
    }

    fn step_join(&mut self, j: &mut Join) -> Option<bool> {
        let Some(mut round) = j.round.take() else { return Some(false) };
        let step = round.step(self);
        if step != Step::Finished {
            j.round = Some(round);
            return Some(step == Step::More);
        }
        let healer = round.work;
        let progress = healer.progress(self.now);
        j.done = (j.done.0 + progress.objects_healed, j.done.1 + progress.bytes_sent);
        let (outcome, refused) = (healer.finished(), healer.refused());
        self.p.lost_some |= (progress.lost_some || progress.objects_restored > 0) && !self.others().is_empty();
        if progress.objects_restored > 0 {
            let (n, brick) = (progress.objects_restored, j.brick);
            self.note_damage(format!("{n} names were gone from this brick's directory, and came back from brick {brick:016x}"));
        }
        match outcome {
            Some(Err(_)) if progress.refused => {
                self.note_damage(format!(
                    "names are gone from this brick's directory; it is compared before brick {:016x} is healed",
                    j.brick
                ));
                self.begin_scrub(Some(j.brick));
                return None;
            }
            Some(Err(e)) => {
                self.note_damage(format!("heal of brick {:016x} failed: {e}", j.brick));
                return None;
            }
            _ => {}
        }
        if !refused.is_empty() {
            self.note_unhealed(j.brick, j.began, &refused);
            return None;
        }
        if progress.left_out || (progress.unresolved > 0 && j.stage == Stage::Last) {
            // Names outside the plan hold what should go: only a comparison of everything settles that.
            j.stage = Stage::CatchUp;
            j.changes.note_plan(HealPlan::full());
            tracing::info!(brick = j.brick, unresolved = progress.unresolved, "heal goes over everything");
        }
        Some(true)
    }

    fn send_join_ready(&mut self, j: &mut Join) {
        j.ready_sent = self.now;
        let replies = self.sessions.table();
        let orphans = self.store.orphans().unwrap_or_default();
        let msg = PeerMsg::JoinReady { epoch: self.group.epoch, attempt: j.attempt, seq: self.p.seq, orphans, replies };
        self.send_with(j.brick, msg, self.history_to_adopt());
    }

    pub(super) fn on_join_ready_done(&mut self, from: BrickId, attempt: u64, seq: u64) {
        let current = self.p.seq;
        let Some(j) = self.p.join.as_mut().filter(|j| j.brick == from && j.attempt == attempt) else { return };
        j.sync_overdue = None;
        if j.stage == Stage::Syncing && seq == current {
            j.stage = Stage::Proposing;
            self.proposal = None;
        }
    }

    pub(super) fn join_return(&mut self, from: BrickId, tag: HealTag, result: &HealResult) -> bool {
        let Some(j) = &mut self.p.join else { return false };
        let ours = j.round.as_mut().is_some_and(|r| r.on_return(from, tag, result));
        if ours {
            j.heard = self.now;
        }
        ours
    }

    pub(super) fn tick_join(&mut self) {
        let (now, pause) = (self.now, self.timing.retransmit);
        let overdue = self.p.join.as_mut().and_then(|j| j.round.as_mut()).map(|r| r.overdue(now, pause));
        self.send_again(overdue);
        let Some(mut j) = self.p.join.take() else { return };
        if j.stage == Stage::Syncing && now.since(j.ready_sent) >= pause {
            self.send_join_ready(&mut j);
        }
        if j.is_frozen() && j.stage < Stage::Proposing && now.since(j.frozen_at) > FREEZE_MAX {
            j.sync_overdue = (j.stage == Stage::Syncing).then_some(now);
            j.stage = Stage::CatchUp;
        }
        let lost = now.since(j.heard) > self.timing.peer_timeout * 4 && !(j.stage == Stage::Syncing && now.since(j.heard) < FREEZE_MAX);
        self.p.join = Some(j);
        if lost {
            let brick = self.p.join.as_ref().map_or(0, |j| j.brick);
            self.join_lost(brick);
        }
    }

    /// The brick that is healed is gone.
    pub(super) fn join_lost(&mut self, brick: BrickId) {
        if let Some(j) = &mut self.p.join
            && j.brick == brick
        {
            if j.stage >= Stage::Proposing {
                j.stage = Stage::Lost;
            } else {
                self.p.join = None;
            }
        }
    }

    /// What the primary wants with the join taken in: `base` is what it wants without it.
    pub(super) fn wanted_by_join(&self, base: Option<GroupConfig>) -> Option<GroupConfig> {
        let Some(j) = &self.p.join else { return base };
        let plain = || GroupConfig { epoch: self.group.epoch + 1, ..self.group.clone() };
        match j.stage {
            Stage::Proposing => {
                let mut new = base.unwrap_or_else(plain);
                new.in_sync.push(j.brick);
                new.incarnations.insert(j.brick, j.incarnation);
                Some(new)
            }
            Stage::Lost => Some(base.unwrap_or_else(plain)),
            _ => base,
        }
    }

    pub(super) fn join_in_new_epoch(&mut self) {
        if let Some(j) = self.p.join.take() {
            let taken = self.group.holds(j.brick, j.incarnation);
            tracing::info!(brick = j.brick, taken, "heal ends with the epoch");
            if taken {
                self.p.unhealed.remove(&j.brick);
                self.p.heal_full = false;
                // So that the full heal that a missing mark means is soon behind us.
                self.p.checkpoint_at = Time(0);
            }
        }
    }
}
