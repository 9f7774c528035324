//! Keeps the brick's thread from waiting for the disk: see [`BrickStore::prefetch`](crate::store::BrickStore::prefetch).
//!
//! An operation's [`Need`]s are first checked against the kernel's caches, without I/O (`probe`). If one is cold, a worker
//! reads it (`load`), and the operation runs afterwards.
//!
//! The kernel cannot tell whether a listing would block, or the lookup of a name that has no cached entry. Most of those do not
//! block, and a worker would only add latency. So they are prefetched only while the disk is known to be cold: after the brick
//! was opened, and after a prefetch or one such operation had to sleep.

mod load;
mod probe;
mod sleeps;

use super::DirStore;
use super::data::Finished;
use super::sys;
use crate::heal::{ENTRIES_MAX, HealCall, OBJECTS_MAX, SUM_BYTES_MAX};
use crate::store::Access;
use crate::store::above::ABOVE;
use brickraft_vocabulary::fop::{Bucket, Fop, Gfid};
use bytes::Bytes;
use load::Loader;
use probe::Cached;
use sleeps::sleeps;
use std::fs::File;
use std::sync::Arc;

/// The caches count as warm after this many prefetches in a row that did not sleep.
const WARM_STREAK: u32 = 64;

/// Something that an operation reads.
#[derive(Clone, Debug)]
enum Need {
    /// An inode, found through the index.
    Object(Gfid),
    /// A name in a directory, and its inode.
    Name(Gfid, Bytes),
    /// Up to `entries` names after `cookie`, and their inodes.
    Listing { dir: Gfid, cookie: u64, entries: usize },
    /// The first objects of a bucket.
    Bucket(Bucket, usize),
    /// File data. `open`: the brick's own descriptor, if it has one, so that the kernel's read-ahead goes on.
    Data { gfid: Gfid, offset: u64, len: usize, open: Option<Arc<File>> },
}

/// What a store keeps for prefetching.
pub(super) struct Prefetcher {
    loader: Arc<Loader>,
    /// Prefetches in a row that did not sleep.
    streak: u32,
    /// The next lookup may block, but runs without a prefetch.
    lookup_is_unsure: bool,
}

impl Prefetcher {
    pub(super) fn new(root: &File) -> sys::Res<Self> {
        Ok(Self { loader: Arc::new(Loader::new(root)?), streak: 0, lookup_is_unsure: false })
    }

    pub(super) const fn finished(&mut self, slept: bool) {
        self.streak = if slept { 0 } else { self.streak.saturating_add(1) };
    }

    /// Whether a query may block although it was not prefetched.
    pub(super) fn is_unsure(&mut self, fop: &Fop) -> bool {
        match fop {
            Fop::Lookup { .. } => std::mem::take(&mut self.lookup_is_unsure),
            _ => matches!(fop, Fop::ReadDir { .. }),
        }
    }
}

impl DirStore {
    pub(super) fn start_prefetch(&mut self, token: u64, access: Access<'_>) -> bool {
        let mut needs = match access {
            Access::Fop(fop) => needs_of_fop(fop),
            Access::Heal(call) => self.needs_of_heal(call),
        };
        let mut worst = Cached::Yes;
        for need in &needs {
            worst = worst.max(self.probe(need));
            if worst == Cached::No {
                break;
            }
        }
        if worst == Cached::Yes {
            return false;
        }
        if worst == Cached::Unsure && self.prefetcher.streak >= WARM_STREAK {
            self.prefetcher.lookup_is_unsure = true;
            return false;
        }
        for need in &mut needs {
            if let Need::Data { gfid, open, .. } = need {
                *open = self.handles.open_file(*gfid);
            }
        }
        let (loader, for_heal) = (Arc::clone(&self.prefetcher.loader), matches!(access, Access::Heal(_)));
        self.data.start_prefetch(move || {
            let before = sleeps();
            // The operation itself reports what is wrong.
            needs.iter().for_each(|need| loader.load(need, for_heal).unwrap_or_default());
            Finished::Prefetch { token, slept: sleeps() != before }
        })
    }

    /// Runs something that may block, and turns prefetching on if it did.
    pub(super) fn noting_sleep<T>(&mut self, run: impl FnOnce(&mut Self) -> T) -> T {
        let before = sleeps();
        let result = run(self);
        if sleeps() != before {
            self.prefetcher.streak = 0;
        }
        result
    }

    fn needs_of_heal(&self, call: &HealCall) -> Vec<Need> {
        let data = |gfid, offset, len: u64| vec![Need::Data { gfid, offset, len: len.min(SUM_BYTES_MAX) as usize, open: None }];
        let objects = |gfids: &[Gfid]| gfids.iter().take(OBJECTS_MAX).copied().map(Need::Object).collect();
        match *call {
            HealCall::Objects { bucket, after: None, max } => vec![Need::Bucket(bucket, (max as usize).min(OBJECTS_MAX))],
            HealCall::Objects { bucket, after: Some(after), max } => objects(self.listed_after(bucket, after, max as usize)),
            HealCall::Stat { ref gfids } | HealCall::Lost { ref gfids, .. } => objects(gfids),
            HealCall::Entries { dir, cookie, max } => vec![Need::Listing { dir, cookie, entries: (max as usize).min(ENTRIES_MAX) }],
            HealCall::Lookup { parent, ref name } => vec![name_in(parent, name)],
            HealCall::Xattrs { gfid } | HealCall::Signature { gfid } | HealCall::Allocated { gfid, .. } => vec![Need::Object(gfid)],
            HealCall::Sums { gfid, offset, end } => data(gfid, offset, end.saturating_sub(offset)),
            HealCall::Read { gfid, offset, len } => data(gfid, offset, len.into()),
            _ => Vec::new(),
        }
    }
}

/// A name that the store refuses, or that is not a real one, must not reach the kernel.
fn name_in(parent: Gfid, name: &Bytes) -> Need {
    let is_real = name != ABOVE && crate::store::check::name(parent, name).is_ok();
    if is_real { Need::Name(parent, name.clone()) } else { Need::Object(parent) }
}

fn needs_of_fop(fop: &Fop) -> Vec<Need> {
    match fop {
        Fop::Lookup { parent, name } | Fop::Unlink { parent, name } | Fop::RmDir { parent, name } | Fop::Leave { parent, name, .. } => {
            vec![name_in(*parent, name)]
        }
        Fop::Rename { parent, name, new_parent, .. } => vec![name_in(*parent, name), Need::Object(*new_parent)],
        Fop::ReadDir { gfid, cookie, bytes, plus } => {
            vec![Need::Listing { dir: *gfid, cookie: *cookie, entries: super::query::entries_within(*bytes as usize, *plus) }]
        }
        // A new name has no cached entry, so probing for it tells nothing. File data is read on the ring.
        _ => {
            let existing = crate::touches::touches(fop).filter(|(_, touch)| *touch != crate::touches::Touch::Make);
            existing.map(|(gfid, _)| Need::Object(gfid)).collect()
        }
    }
}
