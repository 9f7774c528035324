//! The life of a striped file's chunks ([`brickraft_vocabulary::stripe`]): where they are created, and when they are removed.
//!
//! A chunk is a plain file in its group's `FAR`, named after itself and its head. So heal and rebalance need not know of striping.
//! Chunks are trimmed or removed only on the evidence of their head, and after that evidence is durable.

use super::requests::{Fenced, if_any, is_unanswered, sync};
use super::{Distribute, unexpected};
use crate::parallel::in_parallel;
use brickraft_driver as driver;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, Gfid, Reply, SetAttr};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::pointer::{POINTER_ID, far_name};
use brickraft_vocabulary::stripe::{Head, StripeOp, UNIT, chunk_gfid};
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// A group that takes longer to create a chunk is left out of the extent.
const CREATE_TIMEOUT: Duration = Duration::from_secs(5);
/// When all groups are past `cluster.min-free-disk`, those with this much space still get chunks.
const FREE_BYTES_MIN: u64 = 8 * UNIT;

const fn fsync(gfid: Gfid) -> Fenced {
    (Fop::Fsync { gfid, data_only: false }, UNCACHED)
}

impl<V: Translator> Distribute<V> {
    /// The offset from which on new data is striped; `None`: it is not.
    pub(crate) fn stripes_from(&self) -> Option<u64> {
        let known = self.map.known();
        known.stripes_from.filter(|_| known.table.ranges.len() > 1)
    }

    /// A file's attributes and layout, from the cache if there is a lease.
    pub(crate) fn head(&self, caller: &Caller, gfid: Gfid) -> Result<Box<Head>, Errno> {
        let get = StripeOp::Get.on(gfid);
        match self.ask(caller, gfid, &get)? {
            Reply::Head(head) => Ok(head),
            other => Err(unexpected(&get, &other)),
        }
    }

    /// The same in a state that no power cut takes back.
    pub(crate) fn durable_head(&self, caller: &Caller, gfid: Gfid) -> Result<Box<Head>, Errno> {
        match self.send_all(caller, gfid, &[(StripeOp::Get.on(gfid), UNCACHED), fsync(gfid)])?.into_iter().next() {
            Some(Reply::Head(head)) => Ok(head),
            _ => Err(Errno::EIO),
        }
    }

    /// Unlike an application's fsync, this leaves errors of earlier writes in the mount's record of errors.
    pub(crate) fn sync_chunk(&self, caller: &Caller, chunk: Gfid) -> Result<(), Errno> {
        self.send(caller, chunk, fsync(chunk)).map(drop)
    }

    /// The group of this chunk has refused a write for lack of space.
    pub(crate) fn avoid_group_of(&self, chunk: Gfid) {
        self.rooms.is_out(self.home(chunk));
    }

    /// Creates durable, empty chunks for the extent `id` in up to `width` groups that have room. Returns their buckets.
    pub(crate) fn create_chunks(self: &Arc<Self>, caller: &Caller, file: Gfid, id: u64, width: usize) -> Vec<Bucket> {
        let Ok(project) = self.project_of(caller, file) else { return Vec::new() };
        let mut places = self.random_places();
        places.sort_by_cached_key(|(group, _)| self.has_room(&caller.clone().non_blocking(true), *group) == Ok(false));
        places.truncate(width);
        // The head's group is still busy with the start of the file, so it comes last. The first chunks get a unit more than the
        // others; in a cyclic order that evens out over files whose heads are spread.
        places.sort_by_cached_key(|(group, _)| (*group <= self.home(file), *group));
        let create = |use_reserve: bool| {
            let this = Arc::clone(self);
            let created = in_parallel(caller, places.clone(), move |caller, &(group, bucket)| {
                let fits = this.has_room(caller, group) == Ok(true) || (use_reserve && this.rooms.free_bytes(group) >= FREE_BYTES_MIN);
                (fits && this.create_chunk(caller, file, chunk_gfid(id, bucket), &project.label())).then_some(bucket)
            });
            Some(created.into_iter().flatten().collect::<Vec<_>>()).filter(|buckets| !buckets.is_empty())
        };
        create(false).or_else(|| create(true)).unwrap_or_default()
    }

    /// A random bucket of each group, in a random order in which groups with more buckets tend to come first.
    fn random_places(&self) -> Vec<(usize, Bucket)> {
        let mut best: BTreeMap<usize, (f64, Bucket)> = BTreeMap::new();
        for range in &self.map.known().table.ranges {
            let count = u32::from(range.last - range.first) + 1;
            let drawn = (-driver::random::<f64>().ln() / f64::from(count), Bucket(range.first + (driver::random::<u32>() % count) as u16));
            let known = best.entry(range.group).or_insert(drawn);
            *known = if drawn.0 < known.0 { drawn } else { *known };
        }
        let mut places: Vec<_> = best.into_iter().collect();
        places.sort_by(|a, b| a.1.0.total_cmp(&b.1.0));
        places.into_iter().map(|(group, (_, bucket))| (group, bucket)).collect()
    }

    fn create_chunk(&self, caller: &Caller, file: Gfid, gfid: Gfid, label: &[u8]) -> bool {
        // Permissions are checked at the head, which tells the gfids of its chunks only to those who may open it.
        let (parent, name, mode) = (Gfid::FAR, far_name(gfid, file), 0o666);
        let create = Fop::Create { parent, name, gfid, mode, uid: POINTER_ID, gid: POINTER_ID, open: false };
        let created = caller.within(CREATE_TIMEOUT, || self.send_labelled(caller, gfid, &[(create, UNCACHED), fsync(gfid)], label));
        if created.as_ref().is_err_and(|e| is_unanswered(*e)) {
            self.rooms.is_down(self.home(gfid));
        }
        created.is_ok()
    }

    /// Removes a chunk durably, if it exists.
    pub(crate) fn remove_chunk(&self, caller: &Caller, file: Gfid, chunk: Gfid) -> Result<(), Errno> {
        if_any(self.send(caller, chunk, (Fop::Unlink { parent: Gfid::FAR, name: far_name(chunk, file) }, UNCACHED)))?;
        self.send(caller, chunk, sync(Gfid::FAR)).map(drop)
    }

    /// Frees the space that a truncated or deleted file no longer needs in its chunks. It can be repeated, by anybody.
    pub(crate) fn reclaim(&self, caller: &Caller, file: Gfid) -> Result<(), Errno> {
        let Some(head) = if_any(self.durable_head(caller, file))? else { return Ok(()) };
        // A group that is down does not keep the others from freeing their space.
        let mut result = Ok(());
        for extent in &head.layout.extents {
            for (column, gfid) in extent.chunks().enumerate() {
                if head.is_deleted || !extent.is_live() {
                    result = result.and(self.remove_chunk(caller, file, gfid));
                } else if extent.has_garbage {
                    let set = SetAttr { size: Some(extent.chunk_offset(column, extent.end)), ..SetAttr::default() };
                    result =
                        result.and(if_any(self.send_all(caller, gfid, &[(Fop::SetAttr { gfid, set }, UNCACHED), fsync(gfid)])).map(drop));
                }
            }
        }
        result?;
        let last = if head.is_deleted { StripeOp::Destroy } else { StripeOp::Trimmed { version: head.layout.version } };
        if_any(self.send(caller, file, (last.on(file), UNCACHED))).map(drop)
    }
}
