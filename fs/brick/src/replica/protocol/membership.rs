//! Adopts the group's committed configurations, and proposes new ones.
//!
//! What a brick does about its own place, by what it finds:
//!
//! | I am in `in_sync` | under my incarnation | others in sync | then |
//! |---|---|---|---|
//! | no | - | - | join ([`crate::replica::recovery::join`]) |
//! | yes | yes | - | follow, or be primary |
//! | yes | no, and my disk is not the one that was in sync (an old copy put back, an empty disk) | some | take myself out |
//! | yes | no, and so is my disk | none | nothing: better no answer than a wrong one |
//! | yes | no | none | I am the last: take the group under my new incarnation |
//! | yes | no | one lives, and is in sync by its own word | my old process is dead: take myself out |
//! | yes | no | all restarted too | the most recent takes the group alone: of those that were last in sync under the incarnation which the group knows (not from an old copy put back), the one with the latest change in its history, then the greatest checkpoint mark, then the most dirty buckets, then the primary, then the lowest id |
//! | yes | no | not all heard | wait; the controller removes bricks of dead nodes, and a server those that it cannot start |
//!
//! No brick takes the group while one that is out of sync is known to have newer data ([`crate::replica::recovery::lineage`]).
//!
//! In the last two rows every brick has all that was synced. What was acknowledged but not synced survives the
//! death of processes; after a power cut of all bricks it may be lost, as on any file system.

use crate::replica::context::next_incarnation;
use crate::replica::recovery::lineage::Lineage;
use crate::replica::{BrickId, ConfigProposal, Cx, GroupConfig, Identity, PeerMsg, ReplicaOutput, Role};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Gfid;
use std::collections::BTreeMap;

/// The primary's view of which bricks must leave the in-sync set.
#[derive(Default)]
pub struct Health {
    /// True if the brick must leave even if it answers again.
    suspects: BTreeMap<BrickId, bool>,
    /// Set when the primary's own disk has failed: the bricks that are to go on.
    successors: Option<Vec<BrickId>>,
}

impl Health {
    /// A brick is silent.
    pub fn suspect(&mut self, brick: BrickId) {
        self.suspects.entry(brick).or_insert(false);
    }

    pub fn on_heard(&mut self, brick: BrickId) {
        self.suspects.retain(|suspect, is_final| *suspect != brick || *is_final);
    }

    /// A brick is dead or lacks data. Returns false if that was known.
    pub fn evict(&mut self, brick: BrickId) -> bool {
        self.suspects.insert(brick, true) != Some(true)
    }

    /// The primary's disk has failed. Without successors it goes on serving.
    pub fn step_down(&mut self, successors: Vec<BrickId>) {
        self.successors = Some(successors).filter(|bricks| !bricks.is_empty());
    }

    pub const fn has_failed(&self) -> bool {
        self.successors.is_some()
    }

    pub fn has_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    pub fn on_new_epoch(&mut self, group: &GroupConfig) {
        self.suspects.retain(|brick, _| group.in_sync.contains(brick));
        self.successors = None;
    }

    /// The configuration without this brick, if it has to leave and another one can take over.
    pub fn without_primary(&self, cx: &Cx) -> Option<GroupConfig> {
        let led_by =
            |in_sync: Vec<_>| Some(GroupConfig { epoch: cx.group.epoch + 1, primary: *in_sync.first()?, in_sync, ..cx.group.clone() });
        let healthy = (cx.leaving || cx.wiped).then(|| cx.others().into_iter().filter(|b| !self.suspects.contains_key(b)).collect());
        healthy.and_then(led_by).or_else(|| led_by(self.successors.iter().flatten().copied().filter(|b| cx.others().contains(b)).collect()))
    }

    pub fn without_suspects(&self, cx: &Cx) -> Option<GroupConfig> {
        cx.group.without(&self.suspects.keys().copied().filter(|&brick| brick != cx.brick).collect::<Vec<_>>())
    }
}

/// Paces this brick's proposals within one epoch.
#[derive(Default)]
pub struct Proposer {
    sent: Option<Time>,
}

impl Proposer {
    pub const fn is_waiting(&self) -> bool {
        self.sent.is_some()
    }

    pub fn propose(&mut self, cx: &mut Cx, new: GroupConfig) {
        if self.sent.is_some_and(|at| cx.now.since(at) < cx.timing.propose_retry) {
            return;
        }
        if cx.role == Role::Outsider && new.incarnations.get(&cx.brick) == Some(&cx.incarnation) && !cx.offer_incarnation(cx.incarnation) {
            return;
        }
        self.sent = Some(cx.now);
        cx.emit(ReplicaOutput::Propose(ConfigProposal { expect_epoch: cx.group.epoch, new }));
    }

    /// The outcome is unknown, so the proposal is repeated after a pause.
    pub fn retry_later(&mut self, now: Time) {
        self.sent = self.sent.map(|_| now);
    }
}

/// Makes a new epoch durable and adopts it. Returns the previous configuration, or `None` if the disk has failed.
pub fn enter_epoch(cx: &mut Cx, config: GroupConfig) -> Option<GroupConfig> {
    let holds = config.holds(cx.brick, cx.incarnation);
    let mut meta = cx.meta;
    meta.epoch = config.epoch;
    if holds {
        (meta.held, meta.incarnation) = (cx.incarnation, cx.incarnation);
    } else if cx.role != Role::Outsider {
        // Messages to the old incarnation must not be taken for the new one's.
        cx.incarnation = next_incarnation(cx.incarnation, &mut cx.rng);
    }
    if meta != cx.meta {
        if let Err(e) = cx.store.set_meta(meta)
            && !cx.wiped
        {
            cx.fatal(format!("cannot save epoch {}: {e}", config.epoch));
            return None;
        }
        cx.meta = meta;
    }
    let last = std::mem::replace(&mut cx.group, config);
    if last.epoch == 0 && cx.group.in_sync.contains(&cx.brick) {
        cx.in_sync_at_start = cx.others();
    }
    if holds {
        cx.in_sync_at_start.retain(|brick| cx.group.primary == cx.brick && !cx.group.in_sync.contains(brick));
    }
    cx.role = match (holds, cx.group.primary == cx.brick) {
        (false, _) => Role::Outsider,
        (true, true) => Role::Primary,
        (true, false) => Role::Secondary,
    };
    tracing::info!(brick = cx.brick, epoch = cx.group.epoch, role = ?cx.role, in_sync = ?cx.group.in_sync, "new epoch");
    if holds && cx.store.is_incomplete() {
        accept_incomplete_disk(cx);
    }
    Some(last)
}

/// The brick is in sync again after its redo log was found damaged, or `far` gone. The latter has a report of its own.
fn accept_incomplete_disk(cx: &mut Cx) {
    if cx.others().is_empty() && !cx.has_wrong_names(Gfid::FAR) {
        let effect = "changes that were synced just before the power cut may be missing; the log is kept in .brickraft/lost";
        cx.note_damage(format!("the redo log of the last copy in sync was damaged: {effect}"));
    }
    if let Err(e) = cx.store.clear_incomplete() {
        cx.note_damage(format!("cannot move .brickraft/redo.damaged to .brickraft/lost: {e}"));
    }
}

/// The configuration that a secondary proposes, if any.
pub fn wanted_by_secondary(cx: &mut Cx) -> Option<GroupConfig> {
    // If the primary's process is certainly dead, its lease need not run out.
    let takes_over = cx.peers.get(&cx.group.primary).is_some_and(|primary| primary.dead) && cx.check_intact();
    if cx.leaving || cx.wiped {
        return cx.group.without(&[cx.brick]);
    }
    takes_over.then(|| cx.group.without(&[cx.group.primary]))?.map(|group| GroupConfig { primary: cx.brick, ..group })
}

/// The configuration that a brick proposes after a restart: see the table above.
pub fn wanted_by_restarted(cx: &Cx, lineage: &Lineage) -> Option<GroupConfig> {
    if !cx.group.in_sync.contains(&cx.brick) || cx.wiped {
        return None;
    }
    let alone = || {
        let mut new = GroupConfig { epoch: cx.group.epoch + 1, primary: cx.brick, in_sync: vec![cx.brick], ..cx.group.clone() };
        // What an earlier process offered may still be on its way to the store. Only one offer can be known to the disk,
        // so the same is made again; once it is recorded, this process offers itself.
        let offered = cx.meta.incarnation != cx.meta.held && cx.meta.incarnation != cx.recorded(cx.brick);
        new.incarnations.insert(cx.brick, if offered { cx.meta.incarnation } else { cx.incarnation });
        new
    };
    let others = cx.others();
    if others.is_empty() {
        // An old copy or an empty disk must not serve.
        return lineage.conflict(cx, false).is_none().then(alone);
    }
    let fresh = |b: &BrickId| {
        let (identity, at) = cx.peers.get(b).and_then(|p| p.hello)?;
        (cx.now.since(at) < cx.timing.hello * 4).then_some(identity)
    };
    if !cx.is_recorded_copy() {
        // This disk is empty or a restored copy, so another brick has the data.
        return cx.group.without(&[cx.brick]);
    }
    if let Some(live) = others.iter().find(|b| fresh(b).is_some_and(|i| i.in_sync && cx.group.holds(**b, i.incarnation))) {
        let new = cx.group.without(&[cx.brick])?;
        return Some(if cx.group.primary == cx.brick { GroupConfig { primary: *live, ..new } } else { new });
    }
    let mut all: Vec<(BrickId, Identity)> = vec![(cx.brick, cx.identity())];
    for b in &others {
        all.push((*b, fresh(b).filter(|i| !i.in_sync)?));
    }
    all.retain(|(b, i)| i.held == cx.recorded(*b));
    // All must rank alike, and a brick of an older release knows no histories.
    let by_history = all.iter().all(|(b, _)| lineage.saved_seq(cx, *b).is_some());
    let seq = |b: BrickId| lineage.saved_seq(cx, b).filter(|_| by_history);
    let best = all.iter().max_by_key(|(b, i)| (seq(*b), i.synced_epoch, i.dirty, *b == cx.group.primary, std::cmp::Reverse(*b)))?;
    (best.0 == cx.brick && !lineage.is_outdated(cx)).then(alone)
}

pub const fn epoch_of(msg: &PeerMsg) -> Option<u64> {
    match msg {
        PeerMsg::Op { epoch, .. }
        | PeerMsg::Forward { epoch, .. }
        | PeerMsg::Ack { epoch, .. }
        | PeerMsg::Complete { epoch, .. }
        | PeerMsg::Pong { epoch }
        | PeerMsg::Query { epoch, .. }
        | PeerMsg::QueryReply { epoch, .. }
        | PeerMsg::JoinReady { epoch, .. }
        | PeerMsg::JoinReadyDone { epoch, .. }
        | PeerMsg::TakeOver { epoch }
        | PeerMsg::Recent { epoch, .. }
        | PeerMsg::TookOver { epoch, .. }
        | PeerMsg::TookOverDone { epoch }
        | PeerMsg::Checkpoint { epoch, .. }
        | PeerMsg::CheckpointSynced { epoch, .. }
        | PeerMsg::CheckpointCommit { epoch, .. } => Some(*epoch),
        PeerMsg::Heal(tag) | PeerMsg::HealReturn(tag) => Some(tag.epoch),
        PeerMsg::Hello(_) | PeerMsg::Config(_) | PeerMsg::NeedConfig { .. } | PeerMsg::Join { .. } => None,
    }
}
