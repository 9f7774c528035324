//! Pages through the objects of a bucket in the order of their gfids.
//!
//! A directory has no such order. So it is read once and [`Sorted`], usually by a prefetch on a worker, and later pages and file handles
//! search the result. It stays current because the index reports new objects, and because each object is checked before it is returned.

use super::far;
use super::index::{leaf_path, open_bucket, parse_name, part_path, place_path};
use super::sorted::Sorted;
use crate::store::dir::seal::record::Record;
use crate::store::dir::sys::{self, Res};
use brickraft_vocabulary::fop::{Bucket, Errno, Gfid};
use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create, openat};
use std::collections::BTreeSet;
use std::fs::File;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

/// Cached listings of large buckets, and as many of small ones, which must not displace them.
const LISTINGS_MAX: usize = 32;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A superset of one bucket's objects.
struct Listing {
    bucket: Bucket,
    /// Filled by the first thread that needs it.
    sorted: OnceLock<Res<Sorted>>,
    /// The objects that have entered the index since it was registered.
    added: Mutex<BTreeSet<Gfid>>,
    /// How often one of its objects turned out to be gone.
    misses: AtomicUsize,
}

impl Listing {
    /// New objects and misses that a listing tolerates. In between, it is a share of its size, so rereading costs a constant for each.
    const DRIFT_MIN: usize = 1 << 10;
    const DRIFT_MAX: usize = 1 << 16;

    fn is_small(&self) -> bool {
        matches!(self.sorted.get(), Some(Ok(Sorted::InMemory(_)) | Err(_)))
    }

    /// Whether it is to be read again. A prefetch does that earlier, so that the brick's thread seldom has to.
    fn is_outdated(&self, for_prefetch: bool) -> bool {
        let size = self.sorted.get().map_or(usize::MAX, |sorted| sorted.as_ref().map_or(0, Sorted::estimate));
        let limit = (size / 4).clamp(Self::DRIFT_MIN, Self::DRIFT_MAX);
        lock(&self.added).len() + self.misses.load(Relaxed) > if for_prefetch { limit / 2 } else { limit }
    }

    /// A small bucket is read again for each first page, which also finds what was put there by hand.
    fn serves(&self, after: Option<Gfid>, for_prefetch: bool) -> bool {
        !self.is_outdated(for_prefetch) && (after.is_some() || !self.is_small())
    }

    /// Up to `max` candidates after `after`; empty only at the end.
    fn page(&self, private: &File, after: Option<Gfid>, max: usize) -> Res<Vec<Gfid>> {
        let mut page = self.sorted.get_or_init(|| read(private, self.bucket)).as_ref().map_err(|e| *e)?.page(after, max)?;
        page.extend(lock(&self.added).range(after.unwrap_or(Gfid([0; 16]))..).filter(|gfid| Some(**gfid) > after).take(max));
        page.sort();
        // Duplicates go last, or a new object could follow a gap.
        page.truncate(max);
        page.dedup();
        Ok(page)
    }
}

fn read(private: &File, bucket: Bucket) -> Res<Sorted> {
    let dir = open_bucket(private, bucket)?;
    let belongs = |gfid: Gfid| {
        if gfid.bucket() != bucket
            && let Some(dir) = &dir
        {
            remove_misplaced(private, dir, gfid);
        }
        gfid.bucket() == bucket
    };
    let tops = [Gfid::ROOT, Gfid::FAR].into_iter().filter(|gfid| gfid.bucket() == bucket).map(Ok);
    let gfids = || dir.iter().flat_map(unsorted).filter(|entry| entry.map_or(true, belongs)).chain(tops.clone());
    let on_disk = || Ok(openat(private, "tmp", OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR)?.into());
    // A full or read-only brick must still be listed, so that its files can move away.
    Sorted::collect(gfids(), on_disk).or_else(|_| Sorted::collect(gfids(), || Ok(memfd_create("listing", MemfdFlags::CLOEXEC)?.into())))
}

/// Removes an entry of another bucket from `dir`, if it is in its own too. It would count as one of the file's names.
/// fsck leaves such entries when it clones a block that two directories claim.
fn remove_misplaced(private: &File, dir: &File, gfid: Gfid) {
    let name = gfid.to_string().into_bytes();
    if let (Ok(misplaced), Ok(own)) = (sys::stat_at(dir, &name), sys::stat_at(private, &leaf_path(gfid)))
        && sys::is_same_inode(&misplaced, &own)
    {
        // A read-only brick must still be listed.
        let _ = sys::unlink(dir, &name);
    }
}

/// The objects in a directory of the index, in the file system's order.
pub fn unsorted(dir: &File) -> impl Iterator<Item = Res<Gfid>> {
    sys::entries(dir, 0, sys::LIST_BYTES_MAX).filter_map(|entry| entry.map(|entry| parse_name(&entry.name)).transpose())
}

fn is_indexed(private: &File, gfid: Gfid) -> Res<bool> {
    let may_exist = |path: Vec<u8>| !matches!(sys::stat_opt(private, &path), Ok(None));
    Ok(match gfid {
        Gfid::ROOT => true,
        // Only if it has names, or should have some: a volume of one group need not know it.
        Gfid::FAR => {
            far::entries(gfid, &sys::open_dir(private, b"far")?.into(), 0, 0).next().transpose()?.is_some()
                || Record::read(sys::At::Path(private, b"far"))?.and_then(|record| record.seal?.names).is_some_and(|sum| sum != 0)
        }
        _ => may_exist(leaf_path(gfid)) || may_exist(place_path(gfid)),
    })
}

/// The cached listings, least recently used first. The brick's thread shares them with its workers; the mutex is not held during reads.
#[derive(Clone, Default)]
pub struct Listings(Arc<Mutex<Vec<Arc<Listing>>>>);

impl Listings {
    /// Must follow the creation of the index entry: a listing that is registered later then reads it.
    pub fn note_added(&self, gfid: Gfid) {
        let Some(listing) = self.cached(gfid.bucket()) else { return };
        lock(&listing.added).insert(gfid);
        if listing.is_outdated(false) {
            self.forget(listing.bucket);
        }
    }

    /// At most `max` objects after `after`, also those whose directory is not there any more.
    pub fn objects(&self, private: &File, bucket: Bucket, mut after: Option<Gfid>, max: usize) -> Res<Vec<Gfid>> {
        let mut found = Vec::new();
        while found.len() < max {
            let attempt = || self.candidates(private, bucket, after, max - found.len(), false);
            // The second one replaces a damaged temporary file.
            let (listing, page) = attempt().or_else(|_| attempt())?;
            let Some(last) = page.last() else { break };
            after = Some(*last);
            for gfid in page {
                if is_indexed(private, gfid)? {
                    found.push(gfid);
                } else {
                    listing.misses.fetch_add(1, Relaxed);
                }
            }
        }
        Ok(found)
    }

    /// Prepares the same call of [`Self::objects`], and returns the objects that it will check.
    pub fn prefetch(&self, private: &File, bucket: Bucket, after: Option<Gfid>, max: usize) -> Res<Vec<Gfid>> {
        Ok(self.candidates(private, bucket, after, max, true)?.1)
    }

    /// The result of [`Self::prefetch`], unless that has to read the bucket.
    pub fn peek(&self, private: &File, bucket: Bucket, after: Option<Gfid>, max: usize) -> Option<Vec<Gfid>> {
        self.cached(bucket).filter(|listing| listing.sorted.get().is_some() && listing.serves(after, true))?.page(private, after, max).ok()
    }

    fn candidates(
        &self,
        private: &File,
        bucket: Bucket,
        after: Option<Gfid>,
        max: usize,
        for_prefetch: bool,
    ) -> Res<(Arc<Listing>, Vec<Gfid>)> {
        let listing = self.register(bucket, |cached| cached.serves(after, for_prefetch));
        let page = listing.page(private, after, max).inspect_err(|_| self.forget(bucket))?;
        Ok((listing, page))
    }

    /// The cached listing if it `is_usable`, or else a new one that has not been read.
    fn register(&self, bucket: Bucket, is_usable: impl Fn(&Listing) -> bool) -> Arc<Listing> {
        let mut all = lock(&self.0);
        let cached = all.extract_if(.., |listing| listing.bucket == bucket).next().filter(|listing| is_usable(listing));
        if all.len() >= 2 * LISTINGS_MAX {
            let evicts_small = all.iter().filter(|listing| listing.is_small()).count() >= LISTINGS_MAX;
            all.extract_if(.., |listing| listing.is_small() == evicts_small).next();
        }
        let listing =
            cached.unwrap_or_else(|| Arc::new(Listing { bucket, sorted: OnceLock::new(), added: Mutex::default(), misses: 0.into() }));
        all.push(Arc::clone(&listing));
        listing
    }

    fn cached(&self, bucket: Bucket) -> Option<Arc<Listing>> {
        lock(&self.0).iter().find(|listing| listing.bucket == bucket).cloned()
    }

    fn forget(&self, bucket: Bucket) {
        lock(&self.0).retain(|listing| listing.bucket != bucket);
    }
}

/// The buckets that have a directory in the index, of those whose number's upper byte is `part`, and the root's.
pub fn filled(private: &File, part: u8) -> Res<Vec<Bucket>> {
    let mut buckets = match sys::open_dir(private, part_path(part).as_bytes()) {
        Err(Errno::ENOENT) => Vec::new(),
        dir => {
            let names = sys::list_all(&dir?)?;
            let low = names.iter().filter_map(|name| u8::from_str_radix(std::str::from_utf8(name).ok()?, 16).ok());
            low.map(|low| Bucket(u16::from_be_bytes([part, low]))).collect()
        }
    };
    buckets.extend(Some(Gfid::ROOT.bucket()).filter(|root| root.0.to_be_bytes()[0] == part));
    buckets.sort_unstable();
    buckets.dedup();
    Ok(buckets)
}
