//! Stores the accounts at each checkpoint (FORMAT.md, "Usage").
//!
//! **Invariant**: a record with the brick's checkpoint mark is right for every bucket that is not dirty. A group's checkpoint changes the
//! mark before it clears the bitmap. A local checkpoint keeps the mark, so [`Accounts::save`] must precede its end.

use super::accounts::{Accounts, Entry};
use super::count::Count;
use crate::replica::Cx;
use crate::store::BucketSet;
use brickraft_vocabulary::fop::{Bucket, Gfid};
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::quota::Usage;
use serde::{Deserialize, Serialize};

/// Sparse and preallocated files in a record. The buckets of further ones are counted again after a restart.
const ENTRIES_MAX: usize = 1 << 16;

#[derive(Serialize, Deserialize)]
struct Record {
    mark: u64,
    generation: Option<u64>,
    /// The rest of the record does not apply to these buckets.
    uncounted: Vec<Bucket>,
    sums: Vec<((Bucket, ProjectId), Usage)>,
    entries: Vec<(Gfid, Entry)>,
}

impl Accounts {
    /// The accounts of a brick that starts.
    pub fn load(cx: &mut Cx) -> Self {
        let mut this = Self::default();
        this.saved_mark = Some(cx.meta.synced_epoch);
        let record = cx.store.saved_usage().and_then(|bytes| postcard::from_bytes::<Record>(&bytes).ok());
        let Some(record) = record.filter(|record| record.mark == cx.meta.synced_epoch).or_else(|| of_new_brick(cx)) else { return this };
        let Ok(orphans) = cx.store.orphans() else { return this };
        (this.generation, this.count) = (record.generation, Count::of(BucketSet::new()));
        this.by_bucket = record.sums.into_iter().collect();
        record.entries.into_iter().for_each(|(gfid, entry)| _ = this.insert(gfid, entry));
        this.recount(record.uncounted.into_iter().chain(cx.store.dirty().iter()).chain(orphans.into_iter().map(Gfid::bucket)));
        this
    }

    /// Call it after each event.
    pub fn advance(&mut self, cx: &mut Cx) {
        self.settle(cx);
        if self.saved_mark != Some(cx.meta.synced_epoch) {
            self.save(cx);
        }
    }

    pub fn save(&mut self, cx: &mut Cx) {
        self.saved_mark = Some(cx.meta.synced_epoch);
        if cx.wiped {
            return;
        }
        self.settle_unlinked(cx);
        let (mut uncounted, mut entries) = (self.count.due.clone(), Vec::new());
        uncounted.extend(self.unsettled.iter().map(|gfid| gfid.bucket()));
        for (gfid, entry) in self.entries.iter().filter(|(_, entry)| !self.is_cache_only(entry) || entry.is_sparse_snapshot()) {
            // The removal of a nameless object does not make its bucket dirty.
            if entry.is_unlinked || entries.len() == ENTRIES_MAX {
                uncounted.insert(gfid.bucket());
            } else {
                entries.push((*gfid, *entry));
            }
        }
        let sums = self.by_bucket.iter().map(|(key, sum)| (*key, *sum)).collect();
        let record =
            Record { mark: cx.meta.synced_epoch, generation: self.generation, uncounted: uncounted.iter().collect(), sums, entries };
        if let Err(error) = cx.store.save_usage(&postcard::to_vec(&record).expect("plain data")) {
            tracing::debug!(brick = cx.brick, %error, "cannot write .brickraft/usage; a restart will count the brick again");
        }
    }
}

/// A brick that has never run holds only its root directory, unless a migration has filled it.
fn of_new_brick(cx: &mut Cx) -> Option<Record> {
    let is_empty = |dir| cx.store.heal_entries(dir, 0, 2).is_ok_and(|(names, next)| names.is_empty() && next == 0);
    let is_new = cx.meta.epoch == 0 && [Gfid::ROOT, Gfid::FAR].into_iter().all(is_empty);
    let sums = vec![((Gfid::ROOT.bucket(), ProjectId::ROOT), Usage { bytes: 0, objects: 1 })];
    is_new.then_some(Record { mark: 0, generation: None, uncounted: Vec::new(), sums, entries: Vec::new() })
}
