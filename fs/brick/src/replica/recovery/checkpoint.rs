//! Bitmap checkpoints: while all members are in sync, all sync their disks, and what was synced need not be
//! compared any more when a brick comes back.
//!
//! The mark that all note is `epoch << 24 | count`, so it grows and is never used twice: one primary an epoch. A
//! brick notes the mark (durable) before it clears bits. The bits of what was touched since the sync began, or was
//! in flight then, stay. A brick that missed the end of a checkpoint has the mark before that of the others, so they
//! keep that interval's journal in memory too.
//!
//! While a member is away, and before it stops, each brick makes [`LocalCheckpoints`] instead.

use crate::heal::ChangeSet;
use crate::replica::protocol::{pipeline::Pipeline, tasks::DataTask};
use crate::replica::verify::integrity::Integrity;
use crate::replica::{BrickId, Cx, PeerMsg};
use crate::store::{BrickMeta, DataOp};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Errno;
use brickraft_vocabulary::level::FormatLevel;
use std::collections::BTreeSet;
use std::time::Duration;

/// A checkpoint that is not done after this time is given up.
const CHECKPOINT_MAX: Duration = Duration::from_secs(600);

/// A checkpoint under way at the primary.
struct Checkpoint {
    mark: u64,
    waiting: BTreeSet<BrickId>,
    began: Time,
    sent: Time,
}

/// The primary's side of checkpoints.
#[derive(Default)]
pub struct Checkpoints {
    running: Option<Checkpoint>,
    /// `None`: the next one is due.
    last_began: Option<Time>,
    count: u64,
}

impl Checkpoints {
    pub fn new(now: Time) -> Self {
        Self { last_began: Some(now), ..Self::default() }
    }

    pub const fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Must be called before any heal: the buckets that it changes must stay dirty.
    pub fn cancel(&mut self) {
        self.running = None;
    }

    pub const fn make_due(&mut self) {
        self.last_began = None;
    }

    /// `is_quiet`: nothing is being healed, or is suspected to need it.
    pub fn tick(&mut self, cx: &mut Cx, pipeline: &Pipeline, is_quiet: bool) {
        let (now, epoch, me) = (cx.now, cx.group.epoch, cx.brick);
        if let Some(c) = &mut self.running {
            if now.since(c.began) > CHECKPOINT_MAX {
                self.cancel();
            } else if now.since(c.sent) >= cx.timing.retransmit * 4 {
                c.sent = now;
                c.waiting
                    .iter()
                    .filter(|&&brick| brick != me)
                    .for_each(|&brick| cx.send(brick, PeerMsg::Checkpoint { epoch, mark: c.mark }));
            }
            return;
        }
        let interval = cx.timing.checkpoint / if cx.journal.is_long() { 12 } else { 1 };
        let is_due = self.last_began.is_none_or(|last| now.since(last) >= interval);
        if !all_in_sync(cx) || !is_quiet || !is_due || cx.journal.is_empty(cx.store.dirty()) {
            return;
        }
        (self.last_began, self.count) = (Some(now), self.count + 1);
        let mark = epoch << 24 | self.count;
        cx.journal.begin_group_checkpoint(mark, pipeline.unfinished());
        self.running = Some(Checkpoint { mark, waiting: cx.group.in_sync.iter().copied().collect(), began: now, sent: now });
        cx.broadcast(&PeerMsg::Checkpoint { epoch, mark });
        cx.submit(DataTask::Checkpoint(mark), DataOp::SyncAll);
    }

    pub fn on_synced(&mut self, cx: &mut Cx, integrity: &mut Integrity, brick: BrickId, mark: u64) {
        if self.running.take_if(|c| c.mark == mark && c.waiting.remove(&brick) && c.waiting.is_empty()).is_some()
            && commit_checkpoint(cx, integrity, mark)
        {
            cx.broadcast(&PeerMsg::CheckpointCommit { epoch: cx.group.epoch, mark });
        }
    }
}

/// Stores the mark, and drops what was synced from the journal and the bitmap. Returns false on failure.
pub fn commit_checkpoint(cx: &mut Cx, integrity: &mut Integrity, mark: u64) -> bool {
    let meta = BrickMeta { synced_epoch: mark, ..cx.meta };
    if let Err(e) = cx.store.set_meta(meta) {
        if !cx.wiped {
            cx.fatal(format!("cannot save checkpoint {mark}: {e}"));
        }
        return false;
    }
    let old_mark = std::mem::replace(&mut cx.meta, meta).synced_epoch;
    if !cx.checksums.is_on() {
        integrity.note_changed(&cx.journal.buckets(cx.store.dirty()));
    }
    if let Err(e) = cx.journal.end_group_checkpoint(&mut cx.store, old_mark) {
        cx.note_damage(format!("cannot clear the dirty bitmap: {e}"));
    }
    true
}

fn all_in_sync(cx: &Cx) -> bool {
    cx.group.members.iter().all(|brick| cx.group.in_sync.contains(brick))
}

/// Decides when this brick saves its [`journal`](super::journal).
#[derive(Default)]
pub struct LocalCheckpoints {
    /// When the last one began, or none was needed.
    last: Time,
    has_begun_final: bool,
}

impl LocalCheckpoints {
    /// For a brick that is in sync. `unfinished` returns its operations in flight.
    pub fn tick(&mut self, cx: &mut Cx, unfinished: impl FnOnce() -> ChangeSet) {
        if all_in_sync(cx) {
            self.last = cx.now;
        } else if cx.now.since(self.last) >= cx.timing.checkpoint && !cx.journal.has_local_checkpoint() {
            self.begin(cx, unfinished());
        }
    }

    /// Makes the final one of a brick that has no operation in flight. Returns whether it has ended.
    pub fn finish(&mut self, cx: &mut Cx) -> bool {
        if !self.has_begun_final && !cx.journal.has_local_checkpoint() && !cx.tasks.is_writing() {
            self.has_begun_final = true;
            self.begin(cx, ChangeSet::chunked());
        }
        self.has_begun_final && !cx.journal.has_local_checkpoint()
    }

    fn begin(&mut self, cx: &mut Cx, unfinished: ChangeSet) {
        self.last = cx.now;
        // Earlier releases know only the bitmap.
        if cx.format_level >= FormatLevel::V4 && !cx.wiped && !cx.store.dirty().is_empty() {
            cx.journal.begin_local_checkpoint(unfinished);
            cx.submit(DataTask::LocalCheckpoint, DataOp::SyncAll);
        }
    }

    pub fn on_synced(cx: &mut Cx, is_ok: bool) {
        match cx.journal.end_local_checkpoint(&mut cx.store, is_ok && !cx.wiped) {
            Ok(()) | Err(Errno::EOPNOTSUPP) => {}
            Err(error) => {
                tracing::warn!(brick = cx.brick, %error, "cannot write .brickraft/changes; a heal after a restart will take longer")
            }
        }
    }
}
