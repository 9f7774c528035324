//! Keeps the brick's [`History`] durable, agrees on it with the other in-sync bricks, and refuses a heal from an older copy.
//!
//! The history is saved in the background, so that no operation waits for it. Only a new epoch and the first change in one are
//! saved at once: a brick that went on without another one must never look older than that one.
//!
//! Histories travel as the payload of `Hello`, which older releases ignore. A secondary reports what it has saved; the primary
//! takes the minimum as the agreed position and sends it back. While a brick of an older release is in sync nothing is agreed,
//! because that brick could take over without a history.

use crate::replica::protocol::{flight::Op, tasks::DataTask};
use crate::replica::{BrickId, Cx, History, PeerMsg, Position, Role};
use crate::store::DataDone;
use brickraft_driver::mutation::Mutation;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Errno;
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
#[derive(Default)]
pub struct Lineage {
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
        Self { current: saved.clone(), saved, ..Self::default() }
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

    /// How far this brick's data goes.
    pub const fn history(&self) -> &History {
        &self.current
    }

    /// Why this brick needs an administrator, if it does. `is_healed`: the present primary has finished a heal of it.
    pub fn conflict(&self, cx: &Cx, is_healed: bool) -> Option<Conflict> {
        if cx.group.in_sync.contains(&cx.brick) {
            if cx.wiped || (cx.role == Role::Outsider && !cx.is_recorded_copy()) {
                return Some(Conflict::Replaced);
            }
            return self.is_outdated(cx).then_some(Conflict::Outdated);
        }
        // A brick that this primary has healed may have adopted a later history than its last `Hello` shows.
        let primary = self.said_in_this_epoch(cx, cx.group.primary).filter(|_| !is_healed)?;
        let (primary, own) = (primary?, &self.current);
        (!primary.covers(own)).then(|| if own.supersedes(primary) { Conflict::Newer } else { Conflict::Diverged })
    }

    pub fn discard(&mut self, cx: &mut Cx) -> bool {
        if cx.group.epoch == 0 || cx.group.in_sync.contains(&cx.brick) {
            return false;
        }
        self.adopt(&[]);
        self.note_heal_begun();
        self.save(cx)
    }

    /// Whether a brick that is out of sync has said in this epoch that it has newer data.
    pub fn is_outdated(&self, cx: &Cx) -> bool {
        let mut outside = cx.group.members.iter().filter(|brick| !cx.group.in_sync.contains(brick));
        outside.any(|brick| self.said_in_this_epoch(cx, *brick).flatten().is_some_and(|history| history.supersedes(&self.current)))
    }

    /// The history in a peer's `Hello` of this epoch, if one has come; the inner `None` is an older release.
    fn said_in_this_epoch(&self, cx: &Cx, brick: BrickId) -> Option<Option<&History>> {
        self.peers.get(&brick).filter(|(epoch, _)| *epoch == cx.group.epoch).map(|(_, history)| history.as_ref())
    }

    /// Whether a brick that is out of sync has changes that this one lacks, so that it will not ask for a heal.
    pub fn lacks_changes_of(&self, brick: BrickId) -> bool {
        self.of(brick).is_some_and(|history| !self.current.covers(history))
    }

    /// A brick that asks for a heal has nothing newer, whatever it said before an administrator discarded it.
    pub fn note_asks_for_heal(&mut self, brick: BrickId) {
        if let Some((_, Some(history))) = self.peers.get_mut(&brick) {
            *history = History::default();
        }
    }

    /// Whether the primary has shown in this epoch that a heal from it loses nothing.
    pub fn may_be_healed(&self, cx: &Cx, is_healed: bool) -> bool {
        self.said_in_this_epoch(cx, cx.group.primary).is_some() && self.conflict(cx, is_healed).is_none()
    }

    /// The sequence number of the last change that a brick has saved; `None` if it keeps no history.
    pub fn saved_seq(&self, cx: &Cx, brick: BrickId) -> Option<u64> {
        let history = if brick == cx.brick { &self.saved } else { self.of(brick)? };
        Some(history.last().map_or(0, |last| last.seq))
    }

    pub fn send_hello(&self, cx: &mut Cx, to: BrickId) {
        cx.send_with(to, PeerMsg::Hello(cx.identity()), self.published().encode());
    }

    /// Takes the history of a `Hello`. True: the sender waits for ours.
    pub fn on_history(&mut self, cx: &mut Cx, from: BrickId, epoch: u64, payload: &[u8]) -> bool {
        let history = History::decode(payload).filter(|_| !Mutation::HealFromOlderCopy.is_on());
        let from_primary = history.as_ref().filter(|_| cx.role == Role::Secondary && from == cx.group.primary);
        let mut wanted = false;
        if let Some(primary) = from_primary {
            let news = self.current.agree(primary.agreed());
            self.unsaved |= news;
            // Nothing new: the primary repeats itself because our report is missing.
            wanted = !news && self.of(from) == Some(primary);
        }
        self.peers.insert(from, (epoch, history));
        self.advance_agreed(cx);
        wanted
    }

    /// An operation of the present primary is being applied here.
    pub fn record_change(&mut self, cx: &mut Cx, op: &Op) {
        self.current.apply(Position { primary: cx.recorded(cx.group.primary), seq: op.seq }, op.time.sec);
        self.unsaved = true;
        if std::mem::replace(&mut self.changed_in, cx.group.epoch) != cx.group.epoch {
            self.save(cx);
        }
    }

    pub fn note_heal_begun(&mut self) {
        self.unsaved |= self.current.begin_heal();
    }

    /// The primary's history for a brick that it has made equal to itself.
    pub fn history_to_adopt(&self) -> Bytes {
        self.current.with_agreed(self.published().agreed()).encode()
    }

    /// This brick was made equal to the primary that sent `payload`.
    pub fn adopt(&mut self, payload: &[u8]) {
        let mut history = History::decode(payload).unwrap_or_default();
        history.agree(self.current.agreed());
        self.unsaved |= history != self.current;
        self.current = history;
    }

    /// Makes the history durable before it returns. False: it could not be written.
    pub fn save(&mut self, cx: &mut Cx) -> bool {
        if !self.unsaved && self.saving.is_none() {
            return true;
        }
        let history = self.history_to_save(cx);
        let result = cx.store.set_history(&history.encode());
        if result.is_ok() {
            // A background save that ends later must not bring back an earlier state.
            self.saving.iter_mut().for_each(|saving| saving.clone_from(&history));
        }
        self.history_written(cx, history, result)
    }

    /// Starts a background save if one is due. True: it did.
    pub fn save_if_due(&mut self, cx: &mut Cx) -> bool {
        if !self.unsaved || self.saving.is_some() || self.budget.since(cx.now) >= SAVE_INTERVAL * SAVE_BURST_MAX {
            return false;
        }
        if cx.now.since(*self.delayed.get_or_insert(cx.now)) < SAVE_DELAY_MAX && cx.tasks.on_disk().any(DataTask::is_fsync) {
            return false;
        }
        self.budget = self.budget.max(cx.now).after(SAVE_INTERVAL);
        let history = self.history_to_save(cx);
        match cx.store.submit_history(cx.tasks.next_token(), &history.encode()) {
            Ok(()) => {
                cx.tasks.begin(DataTask::History);
                self.saving = Some(history);
                true
            }
            Err(e) => self.history_written(cx, history, Err(e)),
        }
    }

    pub fn on_saved(&mut self, cx: &mut Cx, done: &DataDone) {
        let result = if let DataDone::Synced(result) = done { *result } else { Err(Errno::EIO) };
        if let Some(history) = self.saving.take() {
            self.history_written(cx, history, result);
        }
    }

    fn history_to_save(&mut self, cx: &Cx) -> History {
        if cx.role == Role::Primary && cx.group.in_sync.len() == 1 {
            let last = self.current.last();
            self.current.agree(last);
        }
        (self.unsaved, self.delayed) = (false, None);
        self.current.clone()
    }

    /// A failure stops nothing, since a full disk must go on serving: the agreed position just stays where it is.
    fn history_written(&mut self, cx: &mut Cx, history: History, result: Result<(), Errno>) -> bool {
        if let Err(error) = result {
            self.unsaved = true;
            if !std::mem::replace(&mut self.failing, true) {
                tracing::warn!(brick = cx.brick, %error, "cannot save the brick's history; retrying");
            }
            return false;
        }
        let (advanced, primary) = (history.last() != self.saved.last(), cx.group.primary);
        (self.saved, self.failing) = (history, false);
        if cx.role == Role::Secondary && advanced && self.of(primary).is_some() {
            self.send_hello(cx, primary);
        }
        self.advance_agreed(cx);
        true
    }

    /// At the primary: agrees on what all in-sync bricks have saved.
    fn advance_agreed(&mut self, cx: &mut Cx) {
        if cx.role != Role::Primary {
            return;
        }
        let others = cx.others();
        if others.iter().any(|brick| matches!(self.peers.get(brick), Some((_, None)))) {
            self.unsaved |= self.current.agreed().is_some();
            self.current = self.current.with_agreed(None);
            return;
        }
        let common = self.saved.last().and_then(|last| others.iter().try_fold(last, |at, brick| self.of(*brick)?.common_with(at)));
        if self.current.agree(common) {
            self.unsaved = true;
            self.announced = cx.now;
            others.into_iter().for_each(|brick| self.send_hello(cx, brick));
        }
    }

    /// At the primary: repeats the exchange with bricks whose last report is behind, since messages may be lost.
    pub fn tick(&mut self, cx: &mut Cx) {
        if cx.now.since(self.announced) < cx.timing.hello {
            return;
        }
        self.announced = cx.now;
        self.advance_agreed(cx);
        let last = self.saved.last();
        let others = cx.others();
        if others.iter().any(|brick| matches!(self.peers.get(brick), Some((_, None)))) {
            return;
        }
        for brick in others {
            if self.of(brick).is_none_or(|history| history.agreed() != last) {
                self.send_hello(cx, brick);
            }
        }
    }
}
