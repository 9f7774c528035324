//! The objects, names and byte ranges that this brick has changed since its group's last checkpoint, in any role.
//!
//! **Invariant**: two bricks with the same checkpoint mark differ at most in the union of their journals. So that union is the plan
//! of a heal, whichever brick has become the primary meanwhile.
//!
//! The journal is kept in memory, and the dirty bitmap stands in for it after a crash. A *local checkpoint* syncs the disk, saves the
//! journal and clears the bitmap; it leaves the mark as it is, and needs no other brick. A brick starts with the saved journal plus
//! its dirty buckets. These count as a whole, unless the [`ChangeLog`] of the last process has survived.
//!
//! A journal with a [`ResumePoint`] has the invariant of [`full_heal`] instead, and otherwise stands for all buckets.

use super::change_log::ChangeLog;
use super::full_heal::{self, ResumePoint};
use crate::heal::{ChangeSet, HealCall, HealPlan, Place, STRANGER};
use crate::replica::Disk;
use crate::store::{BUCKET_COUNT, BucketSet};
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, PAYLOAD_BYTES_MAX};

const BITMAP_BYTES: usize = BUCKET_COUNT / 8;

pub struct Journal {
    log: ChangeLog,
    changes: ChangeSet,
    /// The mark before the last group checkpoint, and the journal up to that checkpoint. A brick that missed its end still has this mark.
    previous: Option<(u64, Vec<u8>)>,
    /// The mark of the group's running checkpoint, and the changes that its sync may not cover.
    since_group_sync: Option<(u64, ChangeSet)>,
    /// The same for a running local checkpoint.
    since_local_sync: Option<ChangeSet>,
    resume_point: Option<ResumePoint>,
    /// What replaces this journal when the running local checkpoint ends.
    replacement: Option<(ResumePoint, ChangeSet)>,
}

impl Journal {
    pub fn load(store: &mut dyn Disk) -> Self {
        let mut changes = ChangeSet::recover(&store.take_change_log(), store.dirty());
        let saved = store.saved_changes();
        let (resume_point, encoded) = saved.iter().flatten().next().map(|record| full_heal::split(record)).unzip();
        if saved.is_err() || encoded.is_some_and(|encoded| !changes.note_encoded(encoded)) {
            tracing::warn!(brick = store.meta().brick, ".brickraft/changes is missing or damaged; the next heal compares everything");
            changes.note_plan(HealPlan::full());
        }
        let log = ChangeLog::default();
        Self {
            log,
            changes,
            previous: None,
            since_group_sync: None,
            since_local_sync: None,
            resume_point: resume_point.flatten(),
            replacement: None,
        }
    }

    /// Every change of the disk must be noted, at the latest in the event that applies it. It must be logged before it is applied.
    pub fn note(&mut self, change: impl Fn(&mut ChangeSet)) {
        change(&mut self.changes);
        change(&mut self.log.pending);
        self.replacement.iter_mut().for_each(|(_, changes)| change(changes));
        self.since_group_sync.iter_mut().map(|(_, since)| since).chain(&mut self.since_local_sync).for_each(change);
    }

    /// Logs what was noted, before it is applied.
    pub fn log_noted(&mut self, store: &mut dyn Disk) {
        self.log.write(store);
    }

    /// Logs an operation that is noted only once the disk has accepted it.
    pub fn log_attempt(&mut self, store: &mut dyn Disk, fop: &Fop, touched: &[Gfid]) {
        self.log.pending.note(fop, 0, touched);
        self.log.write(store);
    }

    /// Must be called at the end of each event.
    pub fn end_event(&mut self, store: &mut dyn Disk) {
        self.log.write_or_restart(store, &self.changes);
    }

    /// Whether it is on the way to outgrowing a `Join`, and would then name whole buckets.
    pub const fn is_long(&self) -> bool {
        self.changes.memory() > PAYLOAD_BYTES_MAX
    }

    /// The disk has failed on these objects, so any part of them may have changed.
    pub fn note_failure(&mut self, objects: &[Gfid]) {
        self.note(|set| objects.iter().for_each(|gfid| set.note_whole(*gfid)));
    }

    /// Must precede the call, which may remove the name or the object that has to be noted.
    pub fn note_heal_call(&mut self, store: &mut dyn Disk, call: &HealCall) {
        match call {
            HealCall::Batch(calls) => calls.iter().for_each(|call| self.note_heal_call(store, call)),
            HealCall::Make { gfid, .. } => self.note(|set| set.note_whole(*gfid)),
            HealCall::SetAttr { gfid, .. } | HealCall::SetXattr { gfid, .. } => self.note(|set| set.note_object(*gfid)),
            HealCall::Truncate { gfid, size } => self.note(|set| set.note_data(*gfid, *size, u64::MAX)),
            HealCall::Reserve { gfid, offset, len } => self.note(|set| set.note_data(*gfid, *offset, *len)),
            HealCall::Write { gfid, hole, extents } => {
                for (offset, len) in extents.iter().map(|(offset, data)| (*offset, data.len() as u64)).chain(*hole) {
                    self.note(|set| set.note_data(*gfid, offset, len));
                }
            }
            HealCall::Link { parent, name, gfid } => self.note_entry(*parent, name, *gfid),
            HealCall::Unlink { parent, name } => {
                let found = store.heal_lookup(*parent, name).ok().flatten().map(|entry| entry.gfid);
                self.note_entry(*parent, name, found.filter(|gfid| *gfid != STRANGER).unwrap_or(*parent));
            }
            HealCall::PlaceDir { gfid, parent, name } | HealCall::Restore { parent, name, gfid, .. } => {
                self.note_departure(store, *gfid);
                self.note_entry(*parent, name, *gfid);
            }
            HealCall::ToLimbo { gfid } | HealCall::Remove { gfid } => self.note_departure(store, *gfid),
            // Queries, and signatures, which are each brick's own.
            _ => {}
        }
        self.log.write(store);
    }

    fn note_entry(&mut self, parent: Gfid, name: &[u8], object: Gfid) {
        self.note(|set| set.note_name(parent, name));
        self.note(|set| set.note_object(object));
    }

    /// An object is about to leave its place, or to be created if it does not exist.
    fn note_departure(&mut self, store: &mut dyn Disk, gfid: Gfid) {
        match store.heal_stat(gfid) {
            Ok((_, Some(Place::At { parent, name }))) if !gfid.is_top() => self.note_entry(parent, &name, gfid),
            Ok(_) => self.note(|set| set.note_object(gfid)),
            Err(_) => self.note(|set| set.note_whole(gfid)),
        }
    }

    pub fn is_empty(&self, dirty: &BucketSet) -> bool {
        self.changes.is_empty() && dirty.is_empty() && self.is_complete()
    }

    /// Whether it lists all changes since this brick's own checkpoint mark.
    pub const fn is_complete(&self) -> bool {
        self.resume_point.is_none()
    }

    /// The buckets in which anything has changed.
    pub fn buckets(&self, dirty: &BucketSet) -> BucketSet {
        let mut buckets = if self.is_complete() { self.changes.touched_buckets() } else { BucketSet::full() };
        buckets.union_with(dirty);
        buckets
    }

    /// All changes. A `dirty` bucket for which none was noted counts as a whole: the store has marked it by itself.
    pub fn changes(&mut self, dirty: &BucketSet) -> &ChangeSet {
        let known = self.changes.touched_buckets();
        dirty.iter().filter(|bucket| !known.contains(*bucket)).for_each(|bucket| self.changes.note_bucket(bucket));
        &self.changes
    }

    /// The payload of a `Join`: a bitmap of buckets, and with `is_detailed` the journal, which is coarsened until it fits.
    pub fn join_payload(&mut self, dirty: &BucketSet, is_detailed: bool) -> Vec<u8> {
        let mut payload = self.buckets(dirty).to_bytes();
        if is_detailed {
            payload.extend(full_heal::encode(self.resume_point, self.changes(dirty)));
        }
        if payload.len() <= PAYLOAD_BYTES_MAX {
            return payload;
        }
        self.changes.coarsen();
        self.join_payload(dirty, is_detailed)
    }

    /// `unfinished`: the operations that were noted, but may be applied after the sync begins.
    pub fn begin_group_checkpoint(&mut self, mark: u64, unfinished: ChangeSet) {
        self.since_group_sync = Some((mark, unfinished));
    }

    pub fn group_checkpoint(&self) -> Option<u64> {
        self.since_group_sync.as_ref().map(|(mark, _)| *mark)
    }

    pub fn cancel_group_checkpoint(&mut self) {
        self.since_group_sync = None;
    }

    /// All bricks have synced, and the new mark is durable.
    pub fn end_group_checkpoint(&mut self, store: &mut dyn Disk, old_mark: u64) -> Result<(), Errno> {
        let Some((_, since)) = self.since_group_sync.take() else { return Ok(()) };
        self.previous = self.is_complete().then(|| (old_mark, self.changes(store.dirty()).encode()));
        (self.changes, self.resume_point, self.replacement) = (since, None, None);
        self.log.request_restart();
        store.reset_dirty(&self.changes.touched_buckets())
    }

    /// Adds what changed from `mark` up to this brick's own mark. False unless `mark` is the one just before it.
    pub fn add_previous(&self, mark: u64, changes: &mut ChangeSet) -> bool {
        self.previous.as_ref().is_some_and(|(previous, encoded)| *previous == mark && changes.note_encoded(encoded))
    }

    pub fn begin_local_checkpoint(&mut self, unfinished: ChangeSet) {
        self.since_local_sync = Some(unfinished);
    }

    /// Begins a local checkpoint that adopts a [`ResumePoint::record`]. False: another one is running, or the record is malformed.
    pub fn begin_heal_checkpoint(&mut self, record: &[u8]) -> bool {
        let ((point, encoded), mut changes) = (full_heal::split(record), ChangeSet::chunked());
        let Some(point) = point.filter(|_| !self.has_local_checkpoint() && changes.note_encoded(encoded)) else { return false };
        self.replacement = Some((point, changes));
        self.begin_local_checkpoint(ChangeSet::chunked());
        true
    }

    pub const fn has_local_checkpoint(&self) -> bool {
        self.since_local_sync.is_some()
    }

    /// Saves the journal if the sync has succeeded.
    pub fn end_local_checkpoint(&mut self, store: &mut dyn Disk, is_synced: bool) -> Result<(), Errno> {
        let replacement = self.replacement.take();
        let Some(since) = self.since_local_sync.take().filter(|_| is_synced) else { return Ok(()) };
        let record = match &replacement {
            Some((point, changes)) => full_heal::encode(Some(*point), changes),
            None => full_heal::encode(self.resume_point, self.changes(store.dirty())),
        };
        store.save_changes(&record, &since.touched_buckets())?;
        // Only once it is saved: the log restarts from the journal, and must complete the record on the disk.
        if let Some((point, changes)) = replacement {
            (self.resume_point, self.changes, self.previous) = (Some(point), changes, None);
            self.log.request_restart();
        }
        Ok(())
    }
}

/// The changes in another brick's [`Journal::join_payload`], added to those of `own`. `None` if it has no bitmap.
pub fn merge_join_payload(payload: &[u8], own: impl FnOnce() -> ChangeSet) -> Option<(ChangeSet, Option<ResumePoint>)> {
    let (bitmap, details) = payload.split_at_checked(BITMAP_BYTES)?;
    let (mut changes, (point, details)) = (own(), full_heal::split(details));
    if !changes.note_encoded(details) {
        BucketSet::from_bytes(bitmap)?.iter().for_each(|bucket| changes.note_bucket(bucket));
    }
    Some((changes, point))
}
