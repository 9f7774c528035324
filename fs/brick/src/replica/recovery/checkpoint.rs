//! Bitmap checkpoints: while all members are in sync, all sync their disks, and what was synced need not be
//! compared any more when a brick comes back.
//!
//! The mark that all note is `epoch << 24 | count`, so it grows and is never used twice: one primary an epoch. A
//! brick notes the mark (durable) before it clears bits. The bits of what was touched since the sync began, or was
//! in flight then, stay. A brick that missed the end of a checkpoint has another mark than the others, and is
//! healed in full when it comes back.

use crate::replica::protocol::{flight::Op, pipeline::Pipeline, tasks::DataTask};
use crate::replica::verify::integrity::Integrity;
use crate::replica::{BrickId, Cx, PeerMsg};
use crate::store::{BrickMeta, BucketSet, DataOp};
use brickraft_engine::types::Time;
use std::collections::BTreeSet;
use std::time::Duration;

/// A checkpoint that is not done after this time is given up.
const CHECKPOINT_MAX: Duration = Duration::from_secs(600);

/// A checkpoint under way at the primary.
struct Checkpoint {
    mark: u64,
    /// What is touched since it began, or was in flight then.
    keep: BucketSet,
    waiting: BTreeSet<BrickId>,
    began: Time,
    sent: Time,
}

/// The primary's side of checkpoints.
#[derive(Default)]
pub struct Checkpoints {
    running: Option<Checkpoint>,
    last_began: Time,
    count: u64,
}

impl Checkpoints {
    pub fn new(now: Time) -> Self {
        Self { last_began: now, ..Self::default() }
    }

    pub const fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Must be called before any heal: the buckets that it changes must stay dirty.
    pub fn cancel(&mut self) {
        self.running = None;
    }

    pub const fn make_due(&mut self) {
        self.last_began = Time(0);
    }

    pub fn note_change(&mut self, op: &Op) {
        self.running.iter_mut().for_each(|c| c.keep.extend(op.buckets()));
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
        let all_in_sync = cx.group.members.iter().all(|b| cx.group.in_sync.contains(b));
        if !all_in_sync || !is_quiet || now.since(self.last_began) < cx.timing.checkpoint || cx.store.dirty().is_empty() {
            return;
        }
        (self.last_began, self.count) = (now, self.count + 1);
        let (mark, keep) = (epoch << 24 | self.count, pipeline.ops().flat_map(Op::buckets).collect());
        self.running = Some(Checkpoint { mark, keep, waiting: cx.group.in_sync.iter().copied().collect(), began: now, sent: now });
        cx.broadcast(&PeerMsg::Checkpoint { epoch, mark });
        cx.submit(DataTask::Checkpoint(mark), DataOp::SyncAll);
    }

    pub fn on_synced(&mut self, cx: &mut Cx, integrity: &mut Integrity, brick: BrickId, mark: u64) {
        if let Some(c) = self.running.take_if(|c| c.mark == mark && c.waiting.remove(&brick) && c.waiting.is_empty())
            && commit_checkpoint(cx, integrity, mark, &c.keep)
        {
            cx.broadcast(&PeerMsg::CheckpointCommit { epoch: cx.group.epoch, mark });
        }
    }
}

/// Stores the mark, and clears the bitmap except for `keep`. Returns false on failure.
pub fn commit_checkpoint(cx: &mut Cx, integrity: &mut Integrity, mark: u64, keep: &BucketSet) -> bool {
    let meta = BrickMeta { synced_epoch: mark, ..cx.meta };
    if let Err(e) = cx.store.set_meta(meta) {
        if !cx.wiped {
            cx.fatal(format!("cannot save checkpoint {mark}: {e}"));
        }
        return false;
    }
    cx.meta = meta;
    integrity.note_changed(cx.store.dirty());
    if let Err(e) = cx.store.reset_dirty(keep) {
        cx.note_damage(format!("cannot clear the dirty bitmap: {e}"));
    }
    true
}
