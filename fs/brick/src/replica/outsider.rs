//! A brick that is out of sync, on its way back: it asks the primary to be healed ([`super::join`]), and syncs its disk.

use super::types::{BrickId, PeerMsg, ReplyTable};
use super::{DataTask, Disk, ReplicaCore};
use crate::store::{DataDone, DataOp};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Gfid;
use bytes::Bytes;
use rand::Rng;
use std::time::Duration;

/// While it is healed it syncs so often, so that the last sync, for which all changes wait, is a short one.
const SYNC_PAUSE: Duration = Duration::from_secs(5);

/// What a brick has while it is not in sync.
pub(super) struct Outsider {
    pub attempt: u64,
    sent: Time,
    ready: Option<Ready>,
    /// The last sync of what was healed; `None`: nothing was healed since.
    synced: Option<Time>,
    syncing: bool,
}

struct Ready {
    primary: (BrickId, Option<u64>),
    seq: u64,
    replies: ReplyTable,
    history: Bytes,
    synced: bool,
}

impl Outsider {
    pub const fn new(attempt: u64) -> Self {
        Self { attempt, sent: Time(0), ready: None, synced: None, syncing: false }
    }

    /// What the primary handed over, when the brick is in sync by now without having noticed.
    pub fn ready_replies(&mut self) -> Option<ReplyTable> {
        self.ready.take().map(|r| r.replies)
    }
}

impl<S: Disk> ReplicaCore<S> {
    pub(super) fn new_attempt(&mut self) {
        self.o = Outsider::new(self.rng.random::<u64>() | 1);
    }

    pub(super) fn tick_outsider(&mut self) {
        if self.now.since(self.o.sent) < self.timing.hello {
            return;
        }
        if self.group.epoch == 0 || self.group.in_sync.contains(&self.brick) {
            if self.say_hello(self.o.sent) {
                self.o.sent = self.now;
            }
            return;
        }
        self.sync_early();
        if self.may_be_healed() {
            self.ask_for_heal();
        } else {
            // The answer brings the primary's history.
            self.o.sent = self.now;
            self.send_hello(self.group.primary);
        }
    }

    pub(super) fn ask_for_heal(&mut self) {
        // Without a lease it would soon be taken out again. And a write of before that still runs would go over what is healed.
        if self.leaving || self.wiped || self.now >= self.lease || self.is_writing() {
            return;
        }
        self.o.sent = self.now;
        self.mark_damaged_dirty();
        let msg = PeerMsg::Join { identity: self.identity(), attempt: self.o.attempt };
        let dirty = Bytes::from(self.store.dirty().to_bytes());
        self.send_with(self.group.primary, msg, dirty);
    }

    /// Whether the present primary has finished a heal of this brick, which has not been taken in yet.
    pub(super) fn is_healed_by_primary(&self) -> bool {
        self.o.ready.as_ref().is_some_and(|ready| ready.primary == self.primary_process())
    }

    fn primary_process(&self) -> (BrickId, Option<u64>) {
        (self.group.primary, self.group.incarnations.get(&self.group.primary).copied())
    }

    /// Something was healed here.
    pub(super) fn note_healed(&mut self) {
        let now = self.now;
        self.o.synced.get_or_insert(now);
        self.note_heal_begun();
    }

    fn sync_early(&mut self) {
        if !self.o.syncing && self.o.synced.is_some_and(|last| self.now.since(last) >= SYNC_PAUSE) {
            (self.o.syncing, self.o.synced) = (true, None);
            self.submit(DataTask::EarlySync, DataOp::SyncAll);
        }
    }

    pub(super) fn synced_early(&mut self) {
        self.o.syncing = false;
    }

    /// Keeps the nameless files that the primary keeps, and drops others.
    pub(super) fn drop_other_orphans(&mut self, keep: &[Gfid]) {
        for &gfid in keep {
            if let Err(e) = self.store.heal_orphan(gfid) {
                self.note_damage(format!("cannot keep the nameless file {gfid}: {e}"));
            }
        }
        for gfid in self.store.orphans().unwrap_or_default() {
            if !keep.contains(&gfid)
                && let Err(e) = self.store.keep_orphan(gfid, false)
            {
                self.note_damage(format!("cannot drop the nameless file {gfid}: {e}"));
            }
        }
    }

    pub(super) fn on_join_ready(&mut self, attempt: u64, seq: u64, orphans: &[Gfid], replies: ReplyTable, history: Bytes) {
        if self.role != super::Role::Outsider || attempt != self.o.attempt {
            return;
        }
        if self.o.ready.as_ref().is_some_and(|r| r.seq == seq) {
            if self.o.ready.as_ref().is_some_and(|r| r.synced) {
                self.send(self.group.primary, PeerMsg::JoinReadyDone { epoch: self.group.epoch, attempt, seq });
            }
            return;
        }
        if !self.offer() {
            return;
        }
        self.drop_other_orphans(orphans);
        self.o.ready = Some(Ready { primary: self.primary_process(), seq, replies, history, synced: false });
        self.submit(DataTask::JoinSync(seq), DataOp::SyncAll);
    }

    pub(super) fn join_synced(&mut self, seq: u64, done: DataDone) {
        if !matches!(done, DataDone::Synced(Ok(()))) {
            // The failure latches until the brick is opened again. Meanwhile the primary would freeze its group for this brick in vain.
            return self.fatal(format!("cannot sync the brick: {done:?}"));
        }
        let (epoch, attempt) = (self.group.epoch, self.o.attempt);
        let Some(r) = &mut self.o.ready else { return };
        if r.seq == seq {
            r.synced = true;
            let history = r.history.clone();
            self.adopt_history(&history);
            self.save_history();
            self.send(self.group.primary, PeerMsg::JoinReadyDone { epoch, attempt, seq });
        }
    }

    /// The configuration says that this brick is in sync, and it follows.
    pub(super) fn joined(&mut self) {
        self.s = super::secondary::Secondary::default();
        let Some(ready) = self.o.ready.take() else { return };
        self.sessions.replace_table(ready.replies);
        if ready.primary == self.primary_process() {
            self.s.next = Some(ready.seq + 1);
        }
        self.new_attempt();
    }
}
