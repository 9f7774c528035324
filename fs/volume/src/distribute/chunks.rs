//! The life of a striped file's chunks ([`brickraft_vocabulary::stripe`]): where they are created, and when they are removed.
//!
//! A chunk is a plain file in its group's `FAR`, named after itself and its head. So heal and rebalance need not know of striping.
//! Chunks are trimmed or removed only on the evidence of their head, and after that evidence is durable.

mod reclaim;

use super::BACKGROUND;
use super::lock_migration::Locks;
use super::placement::Placement;
use super::placement::capacity::Capacity;
use super::routing::Router;
use super::routing::requests::{Fenced, is_unanswered, sync};
use super::unexpected;
use crate::support::parallel::in_parallel;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, Gfid, Reply, if_any};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::pointer::{POINTER_ID, far_name};
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::stripe::{BAD_LAYOUT, Head, StripeOp, UNIT, chunk_gfid};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use std::sync::Arc;

/// When all groups are past `cluster.min-free-disk`, those with this much space still get chunks.
const FREE_BYTES_MIN: u64 = 8 * UNIT;

const fn fsync(gfid: Gfid) -> Fenced {
    (Fop::Fsync { gfid, data_only: false }, UNCACHED)
}

/// The least `free` space in the largest set of groups that can each take an equal share of `bytes`; 0 if there is no such set.
fn least_free_bytes(mut free: Vec<u64>, bytes: u64) -> u64 {
    free.sort_unstable();
    let fits = |(count, free): &(u64, &u64)| free.saturating_sub(FREE_BYTES_MIN) >= bytes / count;
    (1..=free.len() as u64).rev().zip(&free).find(fits).map_or(0, |(_, free)| *free)
}

/// Creates, measures, syncs and removes chunks.
pub(crate) struct Chunks<V> {
    router: Arc<Router<V>>,
    locks: Arc<Locks<V>>,
    capacity: Arc<Capacity<V>>,
    placement: Arc<Placement<V>>,
}

impl<V: Translator> Chunks<V> {
    pub(crate) fn new(router: Arc<Router<V>>, locks: Arc<Locks<V>>, capacity: Arc<Capacity<V>>, placement: Arc<Placement<V>>) -> Self {
        Self { router, locks, capacity, placement }
    }

    /// An operation on a head, under the conditions of a handle.
    pub(crate) fn call(&self, caller: &Caller, file: Gfid, fop: &Fop, payload: &[u8], handle: Through) -> Outcome {
        self.locks.call(caller, file, fop, payload, handle)
    }

    /// A file's attributes and layout, from the cache if there is a lease.
    pub(crate) fn head(&self, caller: &Caller, gfid: Gfid) -> Result<Box<Head>, Errno> {
        let get = StripeOp::Get.on(gfid);
        match self.router.ask(caller, gfid, &get)? {
            Reply::Head(head) => Ok(head),
            other => Err(unexpected(&get, &other)),
        }
    }

    /// The same in a state that no power cut takes back.
    pub(crate) fn durable_head(&self, caller: &Caller, gfid: Gfid) -> Result<Box<Head>, Errno> {
        match self.router.send_all(caller, gfid, &[(StripeOp::Get.on(gfid), UNCACHED), fsync(gfid)])?.into_iter().next() {
            Some(Reply::Head(head)) => Ok(head),
            _ => Err(Errno::EIO),
        }
    }

    /// The size of a chunk or head after its bricks have compared their copies and repaired a short one, which an open makes them do.
    pub(crate) fn repaired_size(&self, caller: &Caller, gfid: Gfid) -> Result<u64, Errno> {
        match self.router.send(caller, gfid, (Fop::Open { gfid, flags: 0 }, UNCACHED)) {
            // No copy has the size that its checksums record.
            Err(Errno::EIO) => {}
            opened => drop(opened?),
        }
        let attr = self.router.send(caller, gfid, (Fop::GetAttr { gfid }, UNCACHED));
        // A primary that does not hear of it closes the file with the session.
        let _ = self.router.release(caller, gfid, &Fop::Release { gfid });
        if let Reply::Attr(attr) = attr? { Ok(attr.size) } else { Err(Errno::EIO) }
    }

    /// The size of a chunk. It is below `required` only if no other copy can make up for that.
    pub(crate) fn chunk_size(&self, caller: &Caller, gfid: Gfid, required: u64) -> Result<u64, Errno> {
        let size = self.router.ask_attr(caller, gfid, &Fop::GetAttr { gfid })?.size;
        if size < required { self.repaired_size(caller, gfid) } else { Ok(size) }
    }

    /// Syncs a chunk, and returns a size that is durable. Errors of earlier writes stay in the mount's record of errors.
    pub(crate) fn sync_chunk(&self, caller: &Caller, gfid: Gfid, required: u64) -> Result<u64, Errno> {
        let stat = (Fop::GetAttr { gfid }, UNCACHED);
        // A concurrent write may be undone for lack of space, so the first size alone is no lower bound.
        let sync = || match &self.router.send_all(caller, gfid, &[stat.clone(), fsync(gfid), stat.clone()])?[..] {
            [Reply::Attr(before), _, Reply::Attr(after)] => Ok(before.size.min(after.size)),
            _ => Err(Errno::EIO),
        };
        let size = sync()?;
        if size < required && self.repaired_size(caller, gfid)? > size { sync() } else { Ok(size) }
    }

    /// Syncs a chunk that was only overwritten. Unlike a single fsync, a compound one leaves the errors of its writes to be forwarded.
    pub(crate) fn sync_chunk_data(&self, caller: &Caller, gfid: Gfid) -> Result<(), Errno> {
        self.router.in_one_request(caller, gfid, &[Step::plain(Fop::Fsync { gfid, data_only: true })], &[]).map(drop)
    }

    /// The group of this chunk has refused a write for lack of space.
    pub(crate) fn avoid_group_of(&self, chunk: Gfid) {
        self.capacity.is_out(self.router.home(chunk));
    }

    /// Creates durable, empty chunks for the extent `id` in up to `width` groups that have room. Returns their buckets. The file is known
    /// to need `expected` more bytes, so groups without room for their share of those are left out if the others can do without them.
    /// The groups of the objects `beside` are preferred, in that order.
    pub(crate) fn create_chunks(
        self: &Arc<Self>,
        caller: &Caller,
        file: Gfid,
        id: u64,
        width: usize,
        expected: u64,
        beside: &[Gfid],
    ) -> Vec<Bucket> {
        let Ok(project) = self.router.project_of(caller, file) else { return Vec::new() };
        let mut places = self.placement.random_places();
        let rank = |group| beside.iter().position(|gfid| self.router.home(*gfid) == group).unwrap_or(usize::MAX);
        places.sort_by_cached_key(|(group, _)| {
            (self.capacity.has_room(&caller.clone().non_blocking(true), *group) == Ok(false), rank(*group))
        });
        places.truncate(width);
        if expected > UNIT {
            let this = Arc::clone(self);
            // The first question skips a group that is known to be down.
            in_parallel(caller, places.clone(), move |caller, &(group, _)| {
                this.capacity.has_room(caller, group) == Ok(true) && this.capacity.measure(caller, group).is_ok()
            });
            let least = least_free_bytes(places.iter().map(|(group, _)| self.capacity.free_bytes(*group)).collect(), expected);
            places.retain(|(group, _)| self.capacity.free_bytes(*group) >= least);
        }
        // The head's group is still busy with the start of the file, so it comes last. The first chunks get a unit more than the
        // others; in a cyclic order that evens out over files whose heads are spread.
        places.sort_by_cached_key(|(group, _)| (rank(*group), *group <= self.router.home(file), *group));
        let create = |use_reserve: bool| {
            let this = Arc::clone(self);
            let created = in_parallel(caller, places.clone(), move |caller, &(group, bucket)| {
                let fits =
                    this.capacity.has_room(caller, group) == Ok(true) || (use_reserve && this.capacity.free_bytes(group) >= FREE_BYTES_MIN);
                (fits && this.create_chunk(caller, file, chunk_gfid(id, bucket), &project.label())).then_some(bucket)
            });
            Some(created.into_iter().flatten().collect::<Vec<_>>()).filter(|buckets| !buckets.is_empty())
        };
        create(false).or_else(|| create(true)).unwrap_or_default()
    }

    /// How many bytes an extent in these buckets can take before one of its groups is full, and how many the groups can take in all.
    pub(crate) fn extent_capacity(&self, buckets: &[Bucket]) -> (u64, u64) {
        let free = |bucket: &Bucket| self.capacity.free_bytes(self.router.home(chunk_gfid(0, *bucket))).saturating_sub(FREE_BYTES_MIN / 2);
        let least = buckets.iter().map(free).min().unwrap_or(0) / UNIT * UNIT;
        (least.saturating_mul(buckets.len() as u64), buckets.iter().map(free).fold(0, u64::saturating_add))
    }

    fn create_chunk(&self, caller: &Caller, file: Gfid, gfid: Gfid, label: &[u8]) -> bool {
        // Permissions are checked at the head, which tells the gfids of its chunks only to those who may open it.
        let (parent, name, mode) = (Gfid::FAR, far_name(gfid, file), 0o666);
        let create = Fop::Create { parent, name, gfid, mode, uid: POINTER_ID, gid: POINTER_ID, open: false };
        let created = caller.within(BACKGROUND, || self.router.send_labelled(caller, gfid, &[(create, UNCACHED), fsync(gfid)], label));
        if created.as_ref().is_err_and(|e| is_unanswered(*e)) {
            self.capacity.is_down(self.router.home(gfid));
        }
        created.is_ok()
    }

    /// Removes a chunk durably, if it exists.
    pub(crate) fn remove_chunk(&self, caller: &Caller, file: Gfid, chunk: Gfid) -> Result<(), Errno> {
        if_any(self.router.send(caller, chunk, (Fop::Unlink { parent: Gfid::FAR, name: far_name(chunk, file) }, UNCACHED)))?;
        self.router.send(caller, chunk, sync(Gfid::FAR)).map(drop)
    }

    /// The striped files among these, also those with a damaged layout.
    pub(crate) fn striped_among(&self, caller: &Caller, files: Vec<Gfid>) -> Result<Vec<Gfid>, Errno> {
        let heads = self.router.send_each(caller, files.iter().map(|&gfid| (gfid, (StripeOp::Get.on(gfid), UNCACHED))).collect());
        let mut striped = Vec::new();
        for (file, head) in files.into_iter().zip(heads) {
            match head {
                Ok(Reply::Head(head)) if !head.layout.extents.is_empty() => striped.push(file),
                Err(BAD_LAYOUT) => striped.push(file),
                other => drop(if_any(other)?),
            }
        }
        Ok(striped)
    }
}
