//! The [object leases](brickraft_vocabulary::leases::objects) that a mount holds.
//!
//! A leased file is cached as under a read lease on its bucket, but not by the kernel. A leased directory only saves the requests for its
//! lookup and its permissions in a path walk. The mount may forget a lease at any time; the primary then recalls it in vain.

use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::fop::{Attr, Bucket, Gfid};
use brickraft_vocabulary::leases::objects::is_unchanged;
use bytes::Bytes;
use std::collections::VecDeque;

/// Beyond this many leases all are forgotten.
const LEASES_MAX: usize = 100_000;
/// The length of the change history. A response to a request that is older than this history is not cached.
const CHANGES_MAX: usize = 256;

/// A directory whose mode and owner are current.
#[derive(Debug)]
pub(super) struct LeasedDir {
    pub(super) attr: Attr,
    /// Its name in [`Gfid::FAR`], if that was looked up.
    pub(super) far: Option<Bytes>,
}

#[derive(Debug, Default)]
struct InBucket {
    /// With the start of each lease.
    files: HashMap<Gfid, u64>,
    dirs: HashMap<Gfid, LeasedDir>,
}

/// Times are those of the metadata cache.
#[derive(Debug, Default)]
pub(super) struct ObjectLeases {
    buckets: HashMap<Bucket, InBucket>,
    /// Leases that were added since `cleared`.
    added: usize,
    cleared: u64,
    /// When this mount began or ended a change of an object in a bucket that it does not hold, oldest first.
    changes: VecDeque<(u64, Gfid)>,
}

impl ObjectLeases {
    pub(super) fn file_since(&self, gfid: Gfid) -> Option<u64> {
        self.buckets.get(&gfid.bucket())?.files.get(&gfid).copied()
    }

    pub(super) fn dir(&self, gfid: Gfid) -> Option<&LeasedDir> {
        self.buckets.get(&gfid.bucket())?.dirs.get(&gfid)
    }

    /// When all leases were last forgotten.
    pub(super) const fn cleared(&self) -> u64 {
        self.cleared
    }

    pub(super) fn note_change(&mut self, gfid: Gfid, now: u64) {
        if self.changes.len() == CHANGES_MAX {
            self.changes.pop_front();
        }
        self.changes.push_back((now, gfid));
    }

    /// Whether this mount may have changed the object after `time`.
    pub(super) fn may_have_changed(&self, gfid: Gfid, time: u64) -> bool {
        let mut later = self.changes.iter().rev().take_while(|(at, _)| *at > time);
        time < self.cleared || later.clone().count() == CHANGES_MAX || later.any(|(_, changed)| *changed == gfid)
    }

    fn make_room(&mut self, gfid: Gfid, now: u64) -> &mut InBucket {
        if self.added >= LEASES_MAX {
            self.clear(now);
        }
        self.added += 1;
        self.buckets.entry(gfid.bucket()).or_default()
    }

    pub(super) fn add_file(&mut self, gfid: Gfid, now: u64) {
        self.make_room(gfid, now).files.entry(gfid).or_insert(now);
    }

    pub(super) fn add_dir(&mut self, dir: LeasedDir, now: u64) {
        self.make_room(dir.attr.gfid, now).dirs.insert(dir.attr.gfid, dir);
    }

    /// Keeps a directory's latest times, so that they do not go back for statx(2) with `AT_STATX_DONT_SYNC`.
    pub(super) fn refresh_dir(&mut self, attr: &Attr) {
        let dir = self.buckets.get_mut(&attr.gfid.bucket()).and_then(|bucket| bucket.dirs.get_mut(&attr.gfid));
        if let Some(dir) = dir.filter(|dir| is_unchanged(&dir.attr, attr) && dir.attr.ctime <= attr.ctime) {
            dir.attr = attr.clone();
        }
    }

    pub(super) fn remove_dir(&mut self, gfid: Gfid) {
        if let Some(bucket) = self.buckets.get_mut(&gfid.bucket()) {
            bucket.dirs.remove(&gfid);
        }
    }

    pub(super) fn remove_bucket(&mut self, bucket: Bucket) {
        self.buckets.remove(&bucket);
    }

    /// Forgets all leases, including those that are on their way.
    pub(super) fn clear(&mut self, now: u64) {
        *self = Self { cleared: now, ..Self::default() };
    }
}
