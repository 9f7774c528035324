//! Chooses the bucket of each new file, directory and chunk.

pub(super) mod capacity;
mod data_sets;
mod subtrees;
pub(crate) mod wide;
mod writers;

use super::routing::Router;
use brickraft_driver as driver;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, Gfid};
use brickraft_vocabulary::stripe::{StripeOp, UNIT};
use brickraft_vocabulary::translator::Translator;
use capacity::Capacity;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;
use subtrees::Subtrees;
use wide::Wide;
use writers::Writers;

/// Buckets that are tried for a file, so that it finds a group with room.
const BUCKETS_TRIED: u16 = 256;
/// From one to the next: odd, so that all come in turn, and far, since neighbours are mostly in one group.
const STRIDE: u16 = 40_503;

/// What this mount has created and written lately.
pub(crate) struct History {
    subtrees: Subtrees,
    wide: Wide,
    writers: Mutex<Writers>,
}

impl Default for History {
    fn default() -> Self {
        Self { subtrees: Subtrees::default(), wide: Wide::default(), writers: Mutex::new(Writers::new()) }
    }
}

impl History {
    fn writers(&self) -> MutexGuard<'_, Writers> {
        self.writers.lock().expect("no panic holds it")
    }

    /// A group has executed an operation with so many `bytes` of data.
    pub(super) fn note(&self, fop: &Fop, bytes: usize, group: usize) {
        self.wide.note(fop, bytes);
        self.subtrees.note(fop, bytes);
        match *fop {
            Fop::Create { parent, gfid, open: true, .. } if parent != Gfid::FAR => self.writers().created(gfid, parent, group),
            Fop::Stripe { gfid, op: StripeOp::Add { .. } } => self.writers().grown(gfid, true),
            Fop::Write { gfid, offset } if offset < UNIT && offset + bytes as u64 >= UNIT => self.writers().grown(gfid, false),
            _ => {}
        }
    }

    /// An operation that `began` then has created an object in `group`, in another bucket than its parent's.
    pub(super) fn created_elsewhere(&self, fop: &Fop, group: usize, began: Instant) {
        match *fop {
            Fop::MkDir { parent, gfid, .. } => self.subtrees.begin(parent, gfid, began),
            Fop::Create { parent, gfid, open: true, .. } => self.writers().created(gfid, parent, group),
            _ => {}
        }
    }

    pub(super) fn closed(&self, file: Gfid) {
        self.writers().closed(file);
    }
}

/// The placement policy.
pub(crate) struct Placement<V> {
    router: Arc<Router<V>>,
    capacity: Arc<Capacity<V>>,
    history: Arc<History>,
}

impl<V: Translator> Placement<V> {
    pub(crate) fn new(router: Arc<Router<V>>, capacity: Arc<Capacity<V>>) -> Self {
        Self { history: Arc::clone(&router.history), router, capacity }
    }

    /// The bucket of what `fop` creates, if that is another than its directory's.
    pub(super) fn place(&self, caller: &Caller, fop: &Fop) -> Result<Option<Bucket>, Errno> {
        let (dir, first, leaves, loads) = match fop {
            Fop::Create { parent, name, .. } => {
                let is_wide = self.is_wide(caller, *parent)?;
                let loads =
                    self.router.stripes_from().filter(|_| is_wide != Some(false)).and_then(|_| self.history.writers().loads(*parent));
                (*parent, Gfid::directory_bucket(*parent, name), is_wide == Some(true), loads)
            }
            Fop::MkDir { parent, gfid, .. } => (*parent, gfid.bucket(), !self.keeps_directory(caller, *parent)?, None),
            _ => return Ok(None),
        };
        if !leaves && loads.is_none() && !self.capacity.is_full(caller, self.router.home(dir))? {
            return Ok(None);
        }
        let group_of = |bucket| self.router.known().table.group_of(bucket);
        let mut buckets: Vec<_> = (0..BUCKETS_TRIED).map(|n| Bucket(first.0.wrapping_add(n.wrapping_mul(STRIDE)))).collect();
        if let Some(loads) = loads {
            buckets.sort_by_cached_key(|bucket| loads.get(&group_of(*bucket)));
        }
        for bucket in buckets {
            if self.capacity.has_room(caller, group_of(bucket))? {
                let stays = if leaves { bucket == dir.bucket() } else { group_of(bucket) == self.router.home(dir) };
                return Ok((!stays).then_some(bucket));
            }
        }
        Ok(None)
    }

    /// After a refusal: the bucket of another group that may take what was to be made.
    pub(super) fn find_room(&self, caller: &Caller, fop: &Fop, e: Errno) -> Option<Bucket> {
        let (Fop::Create { parent, .. } | Fop::MkDir { parent, .. }, true) = (fop, self.router.is_out_of_space(e)) else { return None };
        self.capacity.is_out(self.router.home(*parent));
        self.place(caller, fop).ok()?
    }

    /// A random bucket of each group, in a random order in which groups with more buckets tend to come first.
    pub(super) fn random_places(&self) -> Vec<(usize, Bucket)> {
        let mut best: BTreeMap<usize, (f64, Bucket)> = BTreeMap::new();
        for range in &self.router.known().table.ranges {
            let count = u32::from(range.last - range.first) + 1;
            let drawn = (-driver::random::<f64>().ln() / f64::from(count), Bucket(range.first + (driver::random::<u32>() % count) as u16));
            let known = best.entry(range.group).or_insert(drawn);
            *known = if drawn.0 < known.0 { drawn } else { *known };
        }
        let mut places: Vec<_> = best.into_iter().collect();
        places.sort_by(|a, b| a.1.0.total_cmp(&b.1.0));
        places.into_iter().map(|(group, (_, bucket))| (group, bucket)).collect()
    }
}
