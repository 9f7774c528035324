//! Keeps the brick's [`History`] durable, agrees on it with the other in-sync bricks, and refuses a heal from an older copy.
//!
//! The history is saved in the background, so that no operation waits for it. Only a new epoch and the first change in one are
//! saved at once: a brick that went on without another one must never look older than that one.
//!
//! Histories travel as the payload of `Hello`, which older releases ignore. A secondary reports what it has saved; the primary
//! takes the minimum as the agreed position and sends it back. While a brick of an older release is in sync nothing is agreed,
//! because that brick could take over without a history.

use super::history::{History, Position};
use super::types::{BrickId, PeerMsg, RepOp};
use super::{DataTask, Disk, ReplicaCore, Role};
use crate::store::DataDone;
use brickraft_driver::mutation::Mutation;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Errno, Fop, TimeSpec};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// Time between two background saves under sustained load.
const SAVE_INTERVAL: Duration = Duration::from_millis(250);
/// Saves that may follow each other without a pause after a quiet time.
const SAVE_BURST_MAX: u32 = 32;
/// A background save waits this long for fsyncs to end. A spinning disk is idle right after a commit, while a save during it adds a seek
/// and a flush to the latency of all its files.
const SAVE_DELAY_MAX: Duration = Duration::from_millis(50);

/// Why a brick neither serves nor is healed until an administrator acts (`volume recover`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Conflict {
    /// It has seen later records than the store has now. Its server finds this, and does not start it.
    AheadOfRecords,
    /// The records call it current, but another brick has newer data.
    Outdated,
    /// The records call it current, but it is empty or an earlier copy of the brick that they mean.
    Replaced,
    /// It has newer data than the primary.
    Newer,
    /// It and the primary each have changes that the other lacks.
    Diverged,
}

/// The histories that a brick knows.
pub(super) struct Lineage {
    current: History,
    /// What is durable.
    saved: History,
    /// What a background save is writing.
    saving: Option<History>,
    unsaved: bool,
    /// The last save failed, and the log has said so.
    failing: bool,
    /// Each background save moves this on by [`SAVE_INTERVAL`].
    budget: Time,
    /// Since when a background save has been waiting for fsyncs.
    delayed: Option<Time>,
    /// The last epoch in which a change was recorded.
    changed_in: u64,
    announced: Time,
    /// Each peer's last `Hello`: its epoch, and its history unless it runs an older release.
    peers: BTreeMap<BrickId, (u64, Option<History>)>,
}

impl Lineage {
    pub fn new(stored: &[u8]) -> Self {
        let saved = History::decode(stored).unwrap_or_default();
        Self {
            current: saved.clone(),
            saved,
            saving: None,
            unsaved: false,
            failing: false,
            budget: Time(0),
            delayed: None,
            changed_in: 0,
            announced: Time(0),
            peers: BTreeMap::new(),
        }
    }

    /// What other bricks may rely on: nothing that a power cut could take back.
    fn published(&self) -> History {
        let mut history = self.saved.with_agreed(self.saved.agreed().filter(|_| self.current.agreed().is_some()));
        history.agree(self.current.agreed());
        history
    }

    fn of(&self, brick: BrickId) -> Option<&History> {
        self.peers.get(&brick)?.1.as_ref()
    }
}

impl<S: Disk> ReplicaCore<S> {
    /// How far this brick's data goes.
    #[must_use]
    pub const fn history(&self) -> &History {
        &self.lineage.current
    }

    /// Why this brick needs an administrator, if it does.
    #[must_use]
    pub fn conflict(&self) -> Option<Conflict> {
        if self.group.in_sync.contains(&self.brick) {
            if self.wiped || (self.role == Role::Outsider && !self.is_recorded_copy()) {
                return Some(Conflict::Replaced);
            }
            return self.is_outdated().then_some(Conflict::Outdated);
        }
        // A brick that this primary has healed may have adopted a later history than its last `Hello` shows.
        let primary = self.said_in_this_epoch(self.group.primary).filter(|_| !self.is_healed_by_primary())?;
        let (primary, own) = (primary?, &self.lineage.current);
        (!primary.covers(own)).then(|| if own.supersedes(primary) { Conflict::Newer } else { Conflict::Diverged })
    }

    /// Gives up what only this brick has, on an administrator's word, so that the primary heals it. False: the brick is in sync,
    /// or the decision could not be saved.
    pub fn discard_history(&mut self) -> bool {
        if self.group.epoch == 0 || self.group.in_sync.contains(&self.brick) {
            return false;
        }
        self.adopt_history(&[]);
        self.note_heal_begun();
        self.save_history()
    }

    /// Whether a brick that is out of sync has said in this epoch that it has newer data.
    pub(super) fn is_outdated(&self) -> bool {
        let mut outside = self.group.members.iter().filter(|brick| !self.group.in_sync.contains(brick));
        outside.any(|brick| self.said_in_this_epoch(*brick).flatten().is_some_and(|history| history.supersedes(&self.lineage.current)))
    }

    /// The history in a peer's `Hello` of this epoch, if one has come; the inner `None` is an older release.
    fn said_in_this_epoch(&self, brick: BrickId) -> Option<Option<&History>> {
        self.lineage.peers.get(&brick).filter(|(epoch, _)| *epoch == self.group.epoch).map(|(_, history)| history.as_ref())
    }

    /// Whether a brick that is out of sync has changes that this one lacks, so that it will not ask for a heal.
    pub(super) fn lacks_changes_of(&self, brick: BrickId) -> bool {
        self.lineage.of(brick).is_some_and(|history| !self.lineage.current.covers(history))
    }

    /// A brick that asks for a heal has nothing newer, whatever it said before an administrator discarded it.
    pub(super) fn note_asks_for_heal(&mut self, brick: BrickId) {
        if let Some((_, Some(history))) = self.lineage.peers.get_mut(&brick) {
            *history = History::default();
        }
    }

    /// Whether the primary has shown in this epoch that a heal from it loses nothing.
    pub(super) fn may_be_healed(&self) -> bool {
        self.said_in_this_epoch(self.group.primary).is_some() && self.conflict().is_none()
    }

    /// The sequence number of the last change that a brick has saved; `None` if it keeps no history.
    pub(super) fn saved_seq(&self, brick: BrickId) -> Option<u64> {
        let history = if brick == self.brick { &self.lineage.saved } else { self.lineage.of(brick)? };
        Some(history.last().map_or(0, |last| last.seq))
    }

    pub(super) fn send_hello(&mut self, to: BrickId) {
        self.send_with(to, PeerMsg::Hello(self.identity()), self.lineage.published().encode());
    }

    /// Takes the history of a `Hello`. True: the sender waits for ours.
    pub(super) fn on_history(&mut self, from: BrickId, epoch: u64, payload: &[u8]) -> bool {
        let history = History::decode(payload).filter(|_| !Mutation::HealFromOlderCopy.is_on());
        let from_primary = history.as_ref().filter(|_| self.role == Role::Secondary && from == self.group.primary);
        let mut wanted = false;
        if let Some(primary) = from_primary {
            let news = self.lineage.current.agree(primary.agreed());
            self.lineage.unsaved |= news;
            // Nothing new: the primary repeats itself because our report is missing.
            wanted = !news && self.lineage.of(from) == Some(primary);
        }
        self.lineage.peers.insert(from, (epoch, history));
        self.advance_agreed();
        wanted
    }

    /// An operation of the present primary is being applied here.
    pub(super) fn record_change(&mut self, seq: u64, op: &RepOp, time: TimeSpec) {
        if !matches!(op, RepOp::Fop { fop, .. } if !matches!(fop, Fop::Fsync { .. })) {
            return;
        }
        let primary = self.group.incarnations.get(&self.group.primary).copied().unwrap_or(0);
        self.periodic_sync.note_change(self.now);
        self.lineage.current.apply(Position { primary, seq }, time.sec);
        self.lineage.unsaved = true;
        if std::mem::replace(&mut self.lineage.changed_in, self.group.epoch) != self.group.epoch {
            self.save_history();
        }
    }

    pub(super) fn note_heal_begun(&mut self) {
        self.lineage.unsaved |= self.lineage.current.begin_heal();
    }

    /// The primary's history for a brick that it has made equal to itself.
    pub(super) fn history_to_adopt(&self) -> Bytes {
        self.lineage.current.with_agreed(self.lineage.published().agreed()).encode()
    }

    /// This brick was made equal to the primary that sent `payload`.
    pub(super) fn adopt_history(&mut self, payload: &[u8]) {
        let mut history = History::decode(payload).unwrap_or_default();
        history.agree(self.lineage.current.agreed());
        self.lineage.unsaved |= history != self.lineage.current;
        self.lineage.current = history;
    }

    /// Makes the history durable before it returns. False: it could not be written.
    pub(super) fn save_history(&mut self) -> bool {
        if !self.lineage.unsaved && self.lineage.saving.is_none() {
            return true;
        }
        let history = self.history_to_save();
        let result = self.store.set_history(&history.encode());
        if result.is_ok() {
            // A background save that ends later must not bring back an earlier state.
            self.lineage.saving.iter_mut().for_each(|saving| saving.clone_from(&history));
        }
        self.history_written(history, result)
    }

    /// Starts a background save if one is due. True: it did.
    pub(super) fn save_history_if_due(&mut self) -> bool {
        let lineage = &mut self.lineage;
        if !lineage.unsaved || lineage.saving.is_some() || lineage.budget.since(self.now) >= SAVE_INTERVAL * SAVE_BURST_MAX {
            return false;
        }
        if self.now.since(*lineage.delayed.get_or_insert(self.now)) < SAVE_DELAY_MAX && self.data.values().any(|task| task.is_fsync()) {
            return false;
        }
        lineage.budget = lineage.budget.max(self.now).after(SAVE_INTERVAL);
        let history = self.history_to_save();
        self.tokens += 1;
        match self.store.submit_history(self.tokens, &history.encode()) {
            Ok(()) => {
                self.data.insert(self.tokens, DataTask::History);
                self.lineage.saving = Some(history);
                true
            }
            Err(e) => self.history_written(history, Err(e)),
        }
    }

    pub(super) fn history_synced(&mut self, done: &DataDone) {
        let result = if let DataDone::Synced(result) = done { *result } else { Err(Errno::EIO) };
        if let Some(history) = self.lineage.saving.take() {
            self.history_written(history, result);
        }
    }

    fn history_to_save(&mut self) -> History {
        if self.role == Role::Primary && self.group.in_sync.len() == 1 {
            let last = self.lineage.current.last();
            self.lineage.current.agree(last);
        }
        (self.lineage.unsaved, self.lineage.delayed) = (false, None);
        self.lineage.current.clone()
    }

    /// A failure stops nothing, since a full disk must go on serving: the agreed position just stays where it is.
    fn history_written(&mut self, history: History, result: Result<(), Errno>) -> bool {
        if let Err(error) = result {
            self.lineage.unsaved = true;
            if !std::mem::replace(&mut self.lineage.failing, true) {
                tracing::warn!(brick = self.brick, %error, "cannot save the brick's history; retrying");
            }
            return false;
        }
        let advanced = history.last() != self.lineage.saved.last();
        (self.lineage.saved, self.lineage.failing) = (history, false);
        if self.role == Role::Secondary && advanced && self.lineage.of(self.group.primary).is_some() {
            self.send_hello(self.group.primary);
        }
        self.advance_agreed();
        true
    }

    /// At the primary: agrees on what all in-sync bricks have saved.
    fn advance_agreed(&mut self) {
        if self.role != Role::Primary {
            return;
        }
        let (others, lineage) = (self.others(), &mut self.lineage);
        if others.iter().any(|brick| matches!(lineage.peers.get(brick), Some((_, None)))) {
            lineage.unsaved |= lineage.current.agreed().is_some();
            lineage.current = lineage.current.with_agreed(None);
            return;
        }
        let common = lineage.saved.last().and_then(|last| others.iter().try_fold(last, |at, brick| lineage.of(*brick)?.common_with(at)));
        if lineage.current.agree(common) {
            lineage.unsaved = true;
            lineage.announced = self.now;
            others.into_iter().for_each(|brick| self.send_hello(brick));
        }
    }

    /// At the primary: repeats the exchange with bricks whose last report is behind, since messages may be lost.
    pub(super) fn tick_history(&mut self) {
        if self.now.since(self.lineage.announced) < self.timing.hello {
            return;
        }
        self.lineage.announced = self.now;
        self.advance_agreed();
        let last = self.lineage.saved.last();
        let others = self.others();
        if others.iter().any(|brick| matches!(self.lineage.peers.get(brick), Some((_, None)))) {
            return;
        }
        for brick in others {
            if self.lineage.of(brick).is_none_or(|history| history.agreed() != last) {
                self.send_hello(brick);
            }
        }
    }
}
