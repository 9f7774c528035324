//! Keeps the brick's thread from waiting for the disk: see [`BrickStore::prefetch`](crate::store::BrickStore::prefetch).
//!
//! An operation's [`Need`]s are first checked against the kernel's caches, without I/O (`probe`). If one is cold, a worker
//! reads it (`load`), and the operation runs afterwards.
//!
//! A worker pays only if the disk is slow or other work waits. On a warm brick, and for a single client of a fast disk, it only adds
//! latency. So waits are measured, and short ones are left to the brick's thread as long as its `budget` lasts.

mod budget;
mod load;
mod probe;

use super::data::Preparation;
use super::namespace::{index::Index, listing::Listings, query::entries_within};
use super::queue::{IoQueue, Job};
use super::sys;
use super::thread_usage::disk_wait;
use crate::checksums::layout::{REGION_BLOCKS, mark_offset, sum_offset};
use crate::heal::{ENTRIES_MAX, HealCall, OBJECTS_MAX, SUM_BYTES_MAX};
use crate::store::Access;
use crate::store::above::ABOVE;
use crate::store::objects::answer_len;
use crate::touches::is_change;
use brickraft_vocabulary::checksum::BLOCK_BYTES;
use brickraft_vocabulary::fop::{Bucket, Fop, Gfid, SetAttr};
use brickraft_vocabulary::inspection::Inspection;
use budget::{WaitBudget, Work};
use bytes::Bytes;
pub(super) use load::Loader;
use probe::Cached;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

/// Something that an operation reads.
enum Need {
    /// An inode, found through the index.
    Object(Gfid),
    /// A name in a directory, and its inode. `open`: the directory, if it is [open without the index](crate::hints).
    Name { dir: Gfid, name: Bytes, open: Option<Arc<File>> },
    /// Up to `entries` names after `cookie`, and their inodes. `open`: as for a name.
    Listing { dir: Gfid, cookie: u64, entries: usize, open: Option<Arc<File>> },
    /// Up to `max` objects after `after` in the buckets `first..=last`, which have to be listed first.
    Objects { listings: Listings, first: u16, last: u16, after: Option<Gfid>, max: usize },
    /// The page of a file's companion that has this offset.
    Sums { gfid: Gfid, at: u64 },
    /// The block of a file that has this offset. A change of a part of it needs the rest for its checksum.
    Block { gfid: Gfid, at: u64 },
    /// File data. `open`: the brick's own descriptor, if it has one, so that the kernel's read-ahead goes on.
    Data { gfid: Gfid, offset: u64, len: usize, open: Option<Arc<File>> },
}

/// What a store keeps for prefetching.
pub(super) struct Prefetcher {
    loader: Arc<Loader>,
    budget: WaitBudget,
    /// Prefetches in flight.
    running: usize,
    /// One prefetch is in flight, and nothing else has used the brick since it began.
    is_idle: bool,
}

/// How a prefetch went.
pub(super) struct Prefetched {
    work: Work,
    waited: Duration,
}

impl Prefetcher {
    pub(super) fn new(root: &File) -> sys::Res<Self> {
        Ok(Self { loader: Arc::new(Loader::new(root)?), budget: WaitBudget::default(), running: 0, is_idle: false })
    }

    pub(super) fn finished(&mut self, Prefetched { work, waited }: Prefetched) {
        self.running -= 1;
        self.budget.charge(work, waited);
        if std::mem::take(&mut self.is_idle) {
            self.budget.was_idle(work);
        }
    }

    /// False: the operation need not wait for reads. Otherwise `then` comes back with the job.
    pub(super) fn start(
        &mut self,
        queue: &mut IoQueue,
        index: &mut Index,
        token: u64,
        access: Access<'_>,
        then: Option<Preparation>,
    ) -> bool {
        self.is_idle = false;
        let (mut needs, for_heal) = match access {
            Access::Fop(Fop::GetAttr { gfid }) if index.hint(*gfid).is_some() => return false,
            Access::Fop(fop @ (Fop::Lookup { .. } | Fop::ReadDir { .. })) => {
                (needs_of_fop(fop).into_iter().map(|need| without_index(index, need)).collect(), false)
            }
            Access::Fop(&Fop::Objects { first, last, after }) => (objects_after(index, (first, last), after, answer_len(after)), true),
            Access::Fop(fop) => (needs_of_fop(fop), matches!(fop, Fop::Inspect { query: Inspection::Sums { .. }, .. })),
            Access::Heal(HealCall::Batch(calls)) => {
                let names =
                    calls.iter().map(|call| if let HealCall::Lookup { parent, name } = call { Some(name_in(*parent, name)) } else { None });
                (names.map(|need| Some(without_index(index, need?))).collect::<Option<_>>().unwrap_or_default(), false)
            }
            Access::Heal(call) => (needs_of_heal(index, call), true),
            Access::Write { gfid, offset, len } => {
                let offset = offset.or_else(|| Some(sys::stat_fd(&*index.open_file(gfid)?).ok()?.st_size.cast_unsigned()));
                (offset.map_or_else(|| vec![Need::Object(gfid)], |offset| needs_of_edit(gfid, offset, len as u64)), false)
            }
        };
        let mut cached = Cached::Yes;
        for need in &needs {
            cached = cached.max(probe::probe(index, need));
            if cached == Cached::No {
                break;
            }
        }
        if cached == Cached::Yes {
            return false;
        }
        let is_change = matches!(access, Access::Write { .. }) || matches!(access, Access::Fop(fop) if is_change(fop));
        let work = Work { is_cold: cached == Cached::No, is_change };
        // A heal call reads many objects, and no user waits for it.
        if self.budget.allows(work) && !(for_heal && work.is_cold) {
            let ((), waited) = disk_wait(|| needs.iter().for_each(|need| load_here(index, need)));
            self.budget.charge(work, waited);
            return false;
        }
        for need in &mut needs {
            if let Need::Data { gfid, open, .. } = need {
                *open = index.open_file(*gfid);
            }
        }
        let loader = Arc::clone(&self.loader);
        let is_started = queue.spawn_prefetch(move || {
            // The operation itself reports what is wrong.
            let ((), waited) = disk_wait(|| needs.iter().for_each(|need| loader.load(need, for_heal).unwrap_or_default()));
            Job::Prefetch { token, outcome: Prefetched { work, waited }, then }
        });
        self.running += usize::from(is_started);
        self.is_idle = is_started && self.running == 1;
        is_started
    }

    /// Runs a listing, and charges its wait. One that was prefetched has none.
    pub(super) fn measure_listing<T>(&mut self, list: impl FnOnce() -> T) -> T {
        let (listing, waited) = disk_wait(list);
        if !waited.is_zero() {
            self.budget.charge(Work { is_cold: false, is_change: false }, waited);
        }
        listing
    }
}

/// What a query needs instead, if its directory was just seen.
fn without_index(index: &mut Index, mut need: Need) -> Need {
    if let Need::Name { dir, open, .. } | Need::Listing { dir, open, .. } = &mut need {
        *open = index.hint(*dir);
    }
    need
}

/// Does the first steps of an operation on this thread, so that their wait can be measured whatever follows.
fn load_here(index: &mut Index, need: &Need) {
    match need {
        Need::Object(gfid) | Need::Listing { dir: gfid, open: None, .. } => drop(index.find(*gfid)),
        Need::Name { dir, name, open } => {
            let _ = open.clone().map_or_else(|| index.dir(*dir), Ok).and_then(|open| sys::stat_opt(&open, &index.far.path(*dir, name)?));
        }
        Need::Sums { gfid, at } => drop(index.companions.get(*gfid).ok().flatten().map(|file| sys::read_up_to(&file, *at, 1))),
        Need::Block { gfid, at } => drop(index.file_to_read(*gfid, Some(true)).map(|file| sys::read_up_to(&file, *at, 1))),
        Need::Listing { .. } | Need::Objects { .. } | Need::Data { .. } => {}
    }
}

fn objects_after(index: &Index, (first, last): (u16, u16), after: Option<Gfid>, max: usize) -> Vec<Need> {
    let (listings, first) = (index.listings().clone(), after.map_or(first, |gfid| gfid.bucket().0.max(first)));
    match listings.peek(index.private(), Bucket(first), after, max).filter(|_| first == last) {
        Some(gfids) => gfids.into_iter().map(Need::Object).collect(),
        None => vec![Need::Objects { listings, first, last, after, max }],
    }
}

fn needs_of_heal(index: &Index, call: &HealCall) -> Vec<Need> {
    match *call {
        HealCall::Objects { bucket, after, max } => objects_after(index, (bucket.0, bucket.0), after, (max as usize).min(OBJECTS_MAX)),
        HealCall::Stat { ref gfids } | HealCall::Lost { ref gfids, .. } => {
            gfids.iter().take(OBJECTS_MAX).copied().map(Need::Object).collect()
        }
        HealCall::Entries { dir, cookie, max } => {
            vec![Need::Listing { dir, cookie, entries: (max as usize).min(ENTRIES_MAX), open: None }]
        }
        HealCall::Lookup { parent, ref name } => vec![name_in(parent, name)],
        HealCall::Xattrs { gfid } | HealCall::Signature { gfid } | HealCall::Allocated { gfid, .. } => vec![Need::Object(gfid)],
        HealCall::Sums { gfid, offset, end } => data(gfid, offset, end.saturating_sub(offset)),
        HealCall::Read { gfid, offset, len } => data(gfid, offset, len.into()),
        _ => Vec::new(),
    }
}

fn data(gfid: Gfid, offset: u64, len: u64) -> Vec<Need> {
    vec![Need::Data { gfid, offset, len: len.min(SUM_BYTES_MAX) as usize, open: None }]
}

/// A name that the store refuses, or that is not a real one, must not reach the kernel.
fn name_in(parent: Gfid, name: &Bytes) -> Need {
    let is_real = name != ABOVE && crate::store::check::name(parent, name).is_ok();
    if is_real { Need::Name { dir: parent, name: name.clone(), open: None } } else { Need::Object(parent) }
}

/// A file, the pages with the checksums of a range and with a `mark`, and the blocks of which the range has only a part.
fn needs_of_range(gfid: Gfid, offset: u64, len: u64, mark: Option<u64>) -> Vec<Need> {
    let end = offset.saturating_add(len);
    let last = end.saturating_sub(1).max(offset);
    let mut pages = Vec::from_iter(mark.into_iter().chain([offset, last].map(|at| sum_offset(at / BLOCK_BYTES))));
    pages.dedup_by_key(|at| *at / BLOCK_BYTES);
    // A read finds its blocks in the cache, since their checksums are compared after it.
    let mut parts = Vec::from_iter([offset, end].into_iter().filter(|at| mark.is_some() && !at.is_multiple_of(BLOCK_BYTES)));
    parts.dedup_by_key(|at| *at / BLOCK_BYTES);
    let parts = parts.into_iter().map(|at| Need::Block { gfid, at: at - at % BLOCK_BYTES });
    [Need::Object(gfid)].into_iter().chain(pages.into_iter().map(|at| Need::Sums { gfid, at })).chain(parts).collect()
}

/// A change of content also reads its region's mark.
fn needs_of_edit(gfid: Gfid, offset: u64, len: u64) -> Vec<Need> {
    needs_of_range(gfid, offset, len, Some(mark_offset(offset / BLOCK_BYTES / REGION_BLOCKS)))
}

fn needs_of_fop(fop: &Fop) -> Vec<Need> {
    match fop {
        Fop::Lookup { parent, name } | Fop::Unlink { parent, name } | Fop::RmDir { parent, name } | Fop::Leave { parent, name, .. } => {
            vec![name_in(*parent, name)]
        }
        Fop::Rename { parent, name, new_parent, .. } => vec![name_in(*parent, name), Need::Object(*new_parent)],
        Fop::ReadDir { gfid, cookie, bytes, plus } => {
            vec![Need::Listing { dir: *gfid, cookie: *cookie, entries: entries_within(*bytes as usize, *plus), open: None }]
        }
        &Fop::Inspect { gfid, query: Inspection::Sums { offset, end } } => data(gfid, offset, end.saturating_sub(offset)),
        &Fop::Read { gfid, offset, len } => needs_of_range(gfid, offset, len.into(), None),
        &Fop::Write { gfid, offset } | &Fop::SetAttr { gfid, set: SetAttr { size: Some(offset @ 1..), .. } } => {
            needs_of_edit(gfid, offset, 0)
        }
        // A new name has no cached entry, so probing for it tells nothing. File data is read on the ring.
        _ => {
            let existing = crate::touches::touches(fop).filter(|(_, touch)| *touch != crate::touches::Touch::Make);
            existing.map(|(gfid, _)| Need::Object(gfid)).collect()
        }
    }
}
