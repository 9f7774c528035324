//! The point from which an interrupted full heal resumes, under any primary.
//!
//! Before each leg, the primary sends the joining brick a [`ResumePoint`] and the objects up to its cursor that have changed since the
//! group's last checkpoint. The brick syncs its disk, and then saves both in place of its [`journal`](super::journal).
//!
//! **Invariant**: up to the cursor, such a brick differs from one with the point's mark at most in the union of their journals. Only the
//! directories and removals of the cursor's bucket are exempt: they are healed at the bucket's end.

use crate::heal::ChangeSet;
use crate::replica::{BrickId, Cx};
use brickraft_vocabulary::fop::PAYLOAD_BYTES_MAX;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::walk::Walker;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// No change set begins with this, because it is not a valid length.
const MAGIC: [u8; 10] = [0xff; 10];

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct ResumePoint {
    mark: u64,
    /// The brick's incarnation in the configuration. It changes when the brick joins, which voids the point.
    recorded: u64,
    pub walker: Walker,
    /// Objects and bytes that were healed.
    pub healed: (u64, u64),
}

impl ResumePoint {
    pub fn new(cx: &Cx, brick: BrickId, walker: Walker, healed: (u64, u64)) -> Self {
        Self { mark: cx.meta.synced_epoch, recorded: cx.recorded(brick), walker, healed }
    }

    /// Whether this primary can resume the heal of `brick` here.
    pub fn is_valid(&self, cx: &Cx, brick: BrickId) -> bool {
        cx.journal.is_complete() && (self.mark, self.recorded) == (cx.meta.synced_epoch, cx.recorded(brick))
    }

    /// Takes the union of both journals. Returns the part that the rest of the walk does not cover.
    pub fn resume(&mut self, journals: ChangeSet) -> ChangeSet {
        if journals.clone().take().buckets.contains(&self.walker.bucket()) {
            self.walker.rewind_bucket();
        }
        self.up_to_cursor([journals])
    }

    /// The record for the joining brick. `pending`: what the primary is going to heal after the walk.
    pub fn record(self, cx: &mut Cx, pending: &ChangeSet) -> Option<Bytes> {
        if cx.format_level < FormatLevel::V4 || !cx.journal.is_complete() {
            return None;
        }
        let mut changes = self.up_to_cursor([cx.journal.changes(cx.store.dirty()).clone(), pending.clone()]);
        loop {
            match encode(Some(self), &changes) {
                record if record.len() <= PAYLOAD_BYTES_MAX => return Some(record.into()),
                _ => changes.coarsen(),
            }
        }
    }

    /// Objects count as a whole: a change may have interrupted their copy, and a failover may then undo that change.
    fn up_to_cursor(&self, sets: impl IntoIterator<Item = ChangeSet>) -> ChangeSet {
        let mut changes = ChangeSet::chunked();
        let Some(cursor) = self.walker.cursor() else { return changes };
        for plan in sets.into_iter().map(|mut set| set.take()) {
            plan.buckets.into_iter().filter(|bucket| *bucket <= cursor.bucket()).for_each(|bucket| changes.note_bucket(bucket));
            plan.items.range(..=cursor).for_each(|(gfid, _)| changes.note_whole(*gfid));
        }
        changes
    }
}

/// A journal as it is stored and sent. See FORMAT.md, "Changes".
pub fn encode(point: Option<ResumePoint>, changes: &ChangeSet) -> Vec<u8> {
    let head = point.map(|point| postcard::to_vec(&(MAGIC, point)).expect("plain data"));
    [head.unwrap_or_default(), changes.encode()].concat()
}

/// Splits the result of [`encode`] into the point and the encoded change set.
pub fn split(record: &[u8]) -> (Option<ResumePoint>, &[u8]) {
    let parts = record.strip_prefix(&MAGIC).and_then(|rest| postcard::take_from_bytes(rest).ok());
    parts.map_or((None, record), |(point, changes)| (Some(point), changes))
}
