//! The primary's side of a brick's return to the in-sync set. The other side is [`super::outsider`].
//!
//! The brick asks with its journal. The primary heals what either journal lists while changes go on, remembers what they touch,
//! and heals that, in rounds. When a round is small it *freezes*: changes wait, those in flight end, the last
//! round runs, the reply table goes over, the brick syncs its disk, and the primary proposes it. Changes go on
//! when the outcome is certain: once the proposal has left, only a new epoch can end the freeze, since else
//! the brick could be declared in sync while it lacks a change.
//!
//! If the journals cannot be compared, the first rounds are the legs of a [full heal](super::full_heal).
//!
//! A journal tracks up to 100,000 objects, and a returning brick reports about 20,000 of its own. Beyond that, the buckets with the most
//! changes are compared whole. If about 90,000 files are created while a bucket is compared, it is compared again, with more throttling.
//! After a power cut, heals wait until the brick has searched its dirty buckets for half-created files. The last brick in sync serves
//! meanwhile.

use super::full_heal::ResumePoint;
use super::heal_session::{HealReply, HealSession, Heals};
use super::journal::merge_join_payload;
use super::lineage::Lineage;
use super::missed::{Missed, Unhealed};
use crate::heal::{Absence, ChangeSet, HealPlan, Healer, Leg, Peers, Step};
use crate::replica::protocol::{flight::Op, pipeline::Pipeline};
use crate::replica::verify::scrub::Scrubs;
use crate::replica::{BrickId, Cx, GroupConfig, HealInfo, Identity, LocalCopy, PeerMsg};
use brickraft_driver::mutation::Mutation;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Fop, Gfid};
use brickraft_vocabulary::level::FormatLevel;
use std::collections::BTreeMap;
use std::time::Duration;

/// A freeze that lasts longer is lifted, and another round begins.
pub const FREEZE_MAX: Duration = Duration::from_secs(10);
/// After a freeze in which the brick's sync did not end, the next one waits for that sync, or this long if no answer arrives.
const FREEZE_BACKOFF: Duration = Duration::from_secs(60);
/// The state of a heal that has not begun.
const WAITING: &str = "waiting";

/// How far a join is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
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
struct Join {
    brick: BrickId,
    attempt: u64,
    incarnation: u64,
    stage: Stage,
    /// The running round.
    round: Option<HealSession<Healer>>,
    /// The running leg of a full heal.
    leg: Option<Leg>,
    /// The changes for the next round.
    changes: ChangeSet,
    began: Time,
    /// The time that a resumed heal had taken before.
    earlier: Duration,
    frozen_at: Time,
    /// When a freeze was lifted because the brick still syncs.
    sync_overdue: Option<Time>,
    heard: Time,
    ready_sent: Time,
    /// Objects and bytes of the finished rounds.
    done: (u64, u64),
    peers: Peers,
    /// The brick lacks no change that [`Missed`] has not seen.
    is_tracked: bool,
}

/// The bricks that are out of sync, of which one at a time is healed.
#[derive(Default)]
pub struct Joins {
    running: Option<Join>,
    missed: BTreeMap<BrickId, Missed>,
    unhealed: BTreeMap<BrickId, Unhealed>,
    /// The next heal compares everything.
    heal_full: bool,
}

impl Joins {
    pub const fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub fn is_frozen(&self) -> bool {
        self.running.as_ref().is_some_and(Join::is_frozen)
    }

    /// Whether a heal compares everything, or has failed.
    pub fn is_slow(&self) -> bool {
        !self.unhealed.is_empty() || self.running.as_ref().is_some_and(|j| j.leg.is_some())
    }

    /// Changes wait for a part of each quarter of a second while rounds do not get shorter.
    pub fn throttles(&self, now: Time) -> bool {
        self.running.as_ref().is_some_and(|j| now.0 / 1000 % 256 < u64::from(j.changes.throttle()))
    }

    pub fn note_started(&mut self, op: &Op) {
        self.missed.values_mut().for_each(|missed| missed.note(op));
    }

    /// This disk has applied a change. Until now the heal may have read the old state.
    pub fn note_applied(&mut self, op: &Op) {
        let Some(j) = self.running.as_mut().filter(|_| !Mutation::HealSkipsNewChanges.is_on()) else { return };
        op.note_in(&mut j.changes);
        // The walk may have passed the file while it was an orphan.
        if let (Some(Fop::Link { gfid, .. }), Some(_)) = (op.fop(), &j.leg) {
            j.changes.note_whole(*gfid);
        }
    }

    /// These objects may have changed anywhere.
    pub fn note_rewritten(&mut self, objects: &[Gfid]) {
        self.running.iter_mut().for_each(|j| objects.iter().for_each(|gfid| j.changes.note_whole(*gfid)));
    }

    /// The reports of earlier failures end, so that whoever has asked can tell how this attempt goes.
    pub fn retry_now(&mut self, now: Time) {
        self.unhealed.values_mut().for_each(|u| (u.again, u.what) = (now, WAITING.to_owned()));
    }

    pub fn request_full_heal(&mut self, group: &GroupConfig) {
        self.heal_full = group.members.len() > group.in_sync.len();
    }

    /// Begins to track the bricks that have left since the configuration `last`.
    pub fn track_absent(&mut self, cx: &Cx, pipeline: &Pipeline, last: &GroupConfig) {
        let absent: Vec<_> = cx.group.members.iter().copied().filter(|b| !cx.group.in_sync.contains(b)).collect();
        self.missed.retain(|brick, _| absent.contains(brick));
        for brick in absent {
            self.missed.entry(brick).or_insert_with(|| {
                let left_now = last.in_sync.contains(&brick) && last.epoch + 1 == cx.group.epoch;
                let mut missed = Missed::new(left_now);
                pipeline.ops().filter(|op| !op.is_sync()).for_each(|op| missed.note(op));
                missed
            });
        }
    }

    /// A brick asks to be healed. Returns whether a heal has begun.
    pub fn on_request(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, scrubs: &mut Scrubs, request: &JoinRequest<'_>) -> bool {
        let JoinRequest { from, identity, attempt, payload } = *request;
        if let Some(j) = &mut self.running {
            let same = j.brick == from && j.attempt == attempt;
            if same {
                j.heard = cx.now;
            }
            if same || j.brick != from || j.stage >= Stage::Proposing {
                return false;
            }
        }
        if scrubs.blocks_joins() || self.unhealed.get(&from).is_some_and(|u| cx.now < u.again) || !cx.check_intact() {
            return false;
        }
        let own =
            || if Mutation::HealSkipsMissedChanges.is_on() { ChangeSet::chunked() } else { cx.journal.changes(cx.store.dirty()).clone() };
        let Some((mut changes, point)) = merge_join_payload(payload, own) else { return false };
        let has_journals = identity.held == cx.recorded(from) && point.is_none() && cx.journal.is_complete();
        let mark = identity.synced_epoch;
        let partial = !self.heal_full && has_journals && (mark == cx.meta.synced_epoch || cx.journal.add_previous(mark, &mut changes));
        // A name that has vanished here must not be removed there too. Another in-sync brick has the newer version, so it is asked first.
        let compared = scrubs.take_compared(from);
        let peers = Peers { is_target_stale: true, has_unexamined_copy: !cx.others().is_empty() && !compared };
        if let Err(e) = cx.store.heal_swept(true) {
            // Without the sweep a lost object would look deleted.
            cx.note_damage(format!("cannot heal brick {from:016x}: restoring this brick's objects that lost their names failed: {e}"));
            return false;
        }
        // A brick that comes back goes before a scrub.
        scrubs.cancel();
        let join = self.running.insert(Join {
            brick: from,
            attempt,
            incarnation: identity.incarnation,
            stage: Stage::Bulk,
            round: None,
            leg: None,
            peers,
            is_tracked: false,
            changes: ChangeSet::chunked(),
            began: cx.now,
            earlier: Duration::ZERO,
            frozen_at: cx.now,
            sync_overdue: None,
            heard: cx.now,
            ready_sent: Time(0),
            done: (0, 0),
        });
        if partial {
            let is_restart = cx.in_sync_at_start.contains(&from);
            let missed = self.missed.get(&from).filter(|missed| is_restart || missed.is_complete());
            join.is_tracked = missed.is_some();
            let absence =
                Absence { is_restart, changed: missed.and_then(Missed::listed), is_journaled: true, last_seq: pipeline.last_seq() };
            join.begin_partial(cx, &mut pipeline.heals, changes, absence, mark == 0);
        } else {
            // A full disk needs the removals before the cursor first, so a failed heal starts over.
            let point = point.filter(|point| point.is_valid(cx, from) && !self.unhealed.contains_key(&from));
            join.begin_full(cx, &mut pipeline.heals, point.unwrap_or_default(), changes);
        }
        // Flights that are under way have changed this disk, or will; they never go to the brick.
        pipeline.ops().for_each(|op| self.note_applied(op));
        true
    }

    /// Returns whether it made progress and should be called again at once.
    pub fn advance(&mut self, cx: &mut Cx, local: &mut LocalCopy, pipeline: &mut Pipeline, scrubs: &mut Scrubs, is_drained: bool) -> bool {
        if pipeline.heals.yields && self.running.as_ref().is_some_and(|j| j.round.is_some()) {
            return false;
        }
        pipeline.heals.has_more = false;
        let Some(j) = &mut self.running else { return false };
        let step = j.round.as_mut().map(|round| round.step(cx, local, &mut pipeline.heals));
        if let Some(round) = j.round.take_if(|_| step == Some(Step::Finished)) {
            return self.running.take_if(|j| !j.end_round(cx, &mut pipeline.heals, scrubs, &mut self.unhealed, &round.work)).is_none();
        }
        let missed = self.missed.get(&j.brick).filter(|_| j.is_tracked);
        let moved = step.map_or_else(|| j.next_stage(cx, &local.lineage, pipeline, missed, is_drained), |step| step == Step::More);
        // A heal gives way to requests: its next slice comes with the next event or timer.
        pipeline.heals.has_more = moved && j.round.is_some();
        moved && j.round.is_none()
    }

    /// The brick has synced its disk. Returns whether it is to be proposed now. `is_current`: nothing has changed since its last round.
    pub fn on_synced(&mut self, from: BrickId, attempt: u64, is_current: bool) -> bool {
        let Some(j) = self.running.as_mut().filter(|j| j.brick == from && j.attempt == attempt) else { return false };
        j.sync_overdue = None;
        let proposes = j.stage == Stage::Syncing && is_current;
        if proposes {
            j.stage = Stage::Proposing;
        }
        proposes
    }

    pub fn on_heal_reply(&mut self, now: Time, reply: &HealReply) {
        if let Some(j) = &mut self.running
            && j.round.as_mut().is_some_and(|round| round.on_reply(reply))
        {
            j.heard = now;
        }
    }

    pub fn tick(&mut self, cx: &mut Cx, lineage: &Lineage, pipeline: &Pipeline) {
        let (Some(j), now) = (&mut self.running, cx.now) else { return };
        j.round.iter_mut().for_each(|round| round.resend(cx, &pipeline.heals));
        if j.stage == Stage::Syncing && now.since(j.ready_sent) >= cx.timing.retransmit {
            j.send_ready(cx, lineage, pipeline);
        }
        if j.is_frozen() && j.stage < Stage::Proposing && now.since(j.frozen_at) > FREEZE_MAX {
            j.sync_overdue = (j.stage == Stage::Syncing).then_some(now);
            j.stage = Stage::CatchUp;
        }
        if now.since(j.heard) > cx.timing.peer_timeout * 4 && !(j.stage == Stage::Syncing && now.since(j.heard) < FREEZE_MAX) {
            let brick = j.brick;
            self.on_peer_lost(brick);
        }
    }

    /// Gives up the heal of a brick that is unreachable.
    pub fn on_peer_lost(&mut self, brick: BrickId) {
        match &mut self.running {
            Some(j) if j.brick != brick => {}
            Some(j) if j.stage >= Stage::Proposing => j.stage = Stage::Lost,
            _ => self.running = None,
        }
    }

    /// Adds the joining brick to `base`, the configuration that the primary would propose otherwise.
    pub fn wanted(&self, cx: &Cx, base: Option<GroupConfig>) -> Option<GroupConfig> {
        let Some(j) = &self.running else { return base };
        let plain = || GroupConfig { epoch: cx.group.epoch + 1, ..cx.group.clone() };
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

    /// Ends the heal. Returns whether the brick is in sync now.
    pub fn on_new_epoch(&mut self, group: &GroupConfig) -> bool {
        let Some(j) = self.running.take() else { return false };
        let taken = group.holds(j.brick, j.incarnation);
        tracing::info!(brick = j.brick, taken, "heal ended by a configuration change");
        if taken {
            self.unhealed.remove(&j.brick);
            self.heal_full = false;
        }
        taken
    }

    pub fn missed_paths(&self, cx: &mut Cx, brick: BrickId) -> Vec<String> {
        self.missed.get(&brick).map(|missed| missed.paths(cx)).unwrap_or_default()
    }

    /// The state of the heal of a brick that is out of sync.
    pub fn info(&self, cx: &Cx, lineage: &Lineage, brick: BrickId) -> HealInfo {
        let (waits, left) = self.unhealed.get(&brick).map_or((WAITING, 0), |u| (u.what.as_str(), u.count));
        let waits =
            if lineage.lacks_changes_of(brick) { "cannot start: it has changes that the primary lacks (volume recover)" } else { waits };
        let mut info = HealInfo { brick, state: waits.to_owned(), buckets_left: left, ..HealInfo::default() };
        let join = self.running.as_ref().filter(|j| j.brick == brick);
        let progress = join.and_then(|j| j.round.as_ref()).map(|round| round.work.progress(cx.now)).unwrap_or_default();
        if let Some(j) = join {
            let state = match j.stage {
                Stage::Bulk => "bulk",
                Stage::CatchUp => "catching up",
                Stage::Draining | Stage::Last => "frozen",
                Stage::Syncing | Stage::Proposing | Stage::Lost => "joining",
            };
            info.state = state.to_owned();
            (info.buckets_done, info.buckets_left) = (progress.units_done, progress.units_left);
            info.objects = j.done.0 + progress.objects_healed;
            info.bytes = j.done.1 + progress.bytes_sent;
            info.elapsed_us = u64::try_from(cx.now.since(j.began).saturating_add(j.earlier).as_micros()).unwrap_or(u64::MAX);
        }
        self.missed.get(&brick).inspect(|missed| missed.count_left(cx, &mut info, Some(progress)));
        if let Some(leg) = join.and_then(|j| j.leg.as_ref()) {
            let estimate = leg.estimate(cx.now, progress.objects_checked);
            (info.buckets_done, info.buckets_left) = leg.buckets(cx.now, progress.objects_checked);
            (info.entries, info.at_least) = ((estimate.total - estimate.done).max(1), estimate.total == 0);
        }
        info.entries = info.entries.max(left);
        info
    }
}

/// A [`PeerMsg::Join`] with its payload.
pub struct JoinRequest<'a> {
    pub from: BrickId,
    pub identity: Identity,
    pub attempt: u64,
    pub payload: &'a [u8],
}

impl Join {
    const fn is_frozen(&self) -> bool {
        !matches!(self.stage, Stage::Bulk | Stage::CatchUp)
    }

    /// `is_new`: the brick has had no checkpoint yet.
    fn begin_partial(&mut self, cx: &mut Cx, heals: &mut Heals, mut journals: ChangeSet, absence: Absence, is_new: bool) {
        let (mut plan, names) = journals.take_with_names();
        plan.nameless = cx.store.orphans().unwrap_or_default();
        // Each brick created these directories itself, so their times differ although no change is recorded.
        // Without seals, copying them again later could only spread damage.
        if is_new || cx.format_level >= FormatLevel::V5 {
            plan.items.entry(Gfid::ROOT).or_default();
            if cx.format_level >= FormatLevel::V4 {
                plan.items.entry(Gfid::FAR).or_default();
            }
        }
        let (brick, mark, buckets, objects) = (self.brick, cx.meta.synced_epoch, plan.buckets.len(), plan.items.len());
        tracing::info!(brick, partial = true, mark, buckets, objects, "heal started");
        self.round = Some(heals.open(brick, self.attempt, Healer::of_return(plan, names, self.peers, absence)));
    }

    fn begin_full(&mut self, cx: &mut Cx, heals: &mut Heals, mut point: ResumePoint, journals: ChangeSet) {
        (self.changes, self.done, self.earlier) = (point.resume(journals), point.healed, point.walker.elapsed);
        let (brick, mark, resumed_after) = (self.brick, cx.meta.synced_epoch, point.walker.estimate().done);
        tracing::info!(brick, partial = false, mark, resumed_after, "heal started");
        // An orphan may get a name after the cursor has passed it.
        self.note_orphans(cx);
        self.begin_leg(heals, Leg::new(point.walker, cx.now));
    }

    /// No bucket lists the orphans, so the walk misses them.
    fn note_orphans(&mut self, cx: &mut Cx) {
        cx.store.orphans().unwrap_or_default().into_iter().for_each(|gfid| self.changes.note_whole(gfid));
    }

    fn begin_leg(&mut self, heals: &mut Heals, leg: Leg) {
        self.round = Some(heals.open(self.brick, self.attempt, Healer::of_leg(leg.clone(), self.peers)));
        (self.stage, self.leg) = (Stage::Bulk, Some(leg));
    }

    fn end_leg(&mut self, cx: &mut Cx, heals: &mut Heals, leg: &Leg) {
        let mut next = leg.next(cx.now);
        self.note_orphans(cx);
        if next.start.is_done() {
            // Whole objects may take long, so they are healed before any freeze.
            return self.begin_round(cx, heals, Stage::CatchUp, None);
        }
        next.record = ResumePoint::new(cx, self.brick, next.start, self.done).record(cx, &self.changes);
        self.begin_leg(heals, next);
    }

    /// Between two rounds. Returns whether it made progress.
    fn next_stage(&mut self, cx: &mut Cx, lineage: &Lineage, pipeline: &mut Pipeline, missed: Option<&Missed>, is_drained: bool) -> bool {
        match self.stage {
            Stage::CatchUp if self.sync_overdue.is_some_and(|since| cx.now.since(since) < FREEZE_BACKOFF) => return false,
            Stage::Bulk | Stage::CatchUp => {
                if self.changes.is_small(&mut |gfid| cx.store.heal_stat(gfid).map_or(0, |(attr, _)| attr.size)) {
                    (self.stage, self.frozen_at) = (Stage::Draining, cx.now);
                } else {
                    self.begin_round(cx, &mut pipeline.heals, Stage::CatchUp, missed);
                }
            }
            Stage::Draining if is_drained => self.begin_round(cx, &mut pipeline.heals, Stage::Last, missed),
            Stage::Last => self.send_ready(cx, lineage, pipeline),
            Stage::Draining | Stage::Syncing | Stage::Proposing | Stage::Lost => return false,
        }
        true
    }

    /// A round also has objects that only a repair has touched. `missed` shows that the brick's copies of those are current.
    fn begin_round(&mut self, cx: &mut Cx, heals: &mut Heals, stage: Stage, missed: Option<&Missed>) {
        let (mut plan, names) = self.changes.take_with_names();
        if !plan.buckets.is_empty() {
            plan.nameless = cx.store.orphans().unwrap_or_default();
        }
        self.stage = stage;
        let absence = Absence { changed: missed.and_then(Missed::listed), ..Absence::default() };
        self.round = (!plan.is_empty()).then(|| heals.open(self.brick, self.attempt, Healer::of_return(plan, names, self.peers, absence)));
    }

    /// Returns false if the heal is given up.
    fn end_round(
        &mut self,
        cx: &mut Cx,
        heals: &mut Heals,
        scrubs: &mut Scrubs,
        unhealed: &mut BTreeMap<BrickId, Unhealed>,
        healer: &Healer,
    ) -> bool {
        let (progress, refused, brick) = (healer.progress(cx.now), healer.refused(), self.brick);
        self.done = (self.done.0 + progress.objects_healed, self.done.1 + progress.bytes_sent);
        if (progress.lost_some || progress.objects_restored > 0) && !cx.others().is_empty() {
            scrubs.note_loss();
        }
        healer.damaged().into_iter().for_each(|gfid| scrubs.note_rotten(cx, gfid));
        if let n @ 1.. = progress.objects_restored {
            cx.note_damage(format!("{n} entries were missing from this brick and were restored from brick {brick:016x}"));
        }
        if let Some(Err(e)) = healer.finished() {
            if progress.refused {
                cx.note_damage(format!("entries are missing from this brick; scrubbing it before healing brick {brick:016x}"));
                scrubs.begin(cx, heals, HealPlan::full(), Some(brick));
            } else {
                cx.note_damage(format!("heal of brick {brick:016x} failed: {e}"));
            }
            return false;
        }
        if !refused.is_empty() {
            // The cursor must not pass these objects, but everything behind them is healed too.
            if let Some(leg) = self.leg.take_if(|leg| !leg.end(cx.now).is_done()) {
                self.begin_leg(heals, leg.extended());
                return true;
            }
            let new = Unhealed::new(cx, self.began, &refused);
            if unhealed.get(&brick).is_none_or(|old| old.what != new.what) {
                tracing::warn!(brick, "{}; everything else was healed, and the heal will be retried", new.what);
            }
            unhealed.insert(brick, new);
            return false;
        }
        if progress.left_out || (progress.unresolved > 0 && self.stage == Stage::Last) {
            // Objects that should be removed have names outside the plan, so everything has to be compared.
            self.stage = Stage::CatchUp;
            self.changes.note_plan(HealPlan::full());
            tracing::info!(brick = self.brick, unresolved = progress.unresolved, "switching to a full heal");
        }
        if let Some(leg) = self.leg.take() {
            self.end_leg(cx, heals, &leg);
        }
        true
    }

    fn send_ready(&mut self, cx: &mut Cx, lineage: &Lineage, pipeline: &Pipeline) {
        (self.stage, self.ready_sent) = (Stage::Syncing, cx.now);
        let replies = cx.sessions.table();
        let orphans = super::orphans::offer(cx, self.brick, pipeline.last_seq());
        let msg = PeerMsg::JoinReady { epoch: cx.group.epoch, attempt: self.attempt, seq: pipeline.last_seq(), orphans, replies };
        // The brick may adopt the history and then fail to join.
        cx.store.back_up_history();
        cx.send_with(self.brick, msg, lineage.history_to_adopt());
    }
}
