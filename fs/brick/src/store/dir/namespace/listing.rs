//! The objects of a bucket in their order, of which a heal asks page by page.

use super::index::{Index, leaf_path, open_bucket, parse_name, part_path, place_path};
use crate::store::dir::sys::{self, Res};
use brickraft_vocabulary::fop::{Bucket, Errno, Gfid};
use std::collections::BTreeMap;
use std::fs::File;
use std::sync::{Mutex, MutexGuard};

/// Most objects of a bucket that are remembered between two questions.
const LISTING_MAX: usize = 1 << 18;
/// Most buckets of which they are.
const LISTINGS_MAX: usize = 4;

/// A listing that lacks more new objects than this is read again.
const ADDITIONS_MAX: usize = 1 << 16;

/// The objects that have entered the index since their bucket's [`Listing`] was last used. Only such buckets are tracked.
#[derive(Debug, Default)]
pub struct Additions(Mutex<BTreeMap<Bucket, Vec<Gfid>>>);

impl Additions {
    fn buckets(&self) -> MutexGuard<'_, BTreeMap<Bucket, Vec<Gfid>>> {
        self.0.lock().expect("no panic holds it")
    }

    pub fn note(&self, gfid: Gfid) {
        let mut buckets = self.buckets();
        match buckets.get_mut(&gfid.bucket()) {
            Some(added) if added.len() < ADDITIONS_MAX => added.push(gfid),
            Some(_) => drop(buckets.remove(&gfid.bucket())),
            None => {}
        }
    }

    /// `None` if they are not known.
    fn take(&self, bucket: Bucket) -> Option<Vec<Gfid>> {
        self.buckets().get_mut(&bucket).map(std::mem::take)
    }

    /// Begins to track `bucket`, and stops tracking those that have no listing any more.
    fn track(&self, bucket: Bucket, listings: &[Listing]) {
        let mut buckets = self.buckets();
        buckets.retain(|tracked, _| listings.iter().any(|listing| listing.bucket == *tracked));
        buckets.insert(bucket, Vec::new());
    }
}

/// Objects of one bucket in their order: those that come first after one of them.
pub struct Listing {
    bucket: Bucket,
    after: Option<Gfid>,
    gfids: Vec<Gfid>,
    /// None follow.
    whole: bool,
}

impl Listing {
    /// `far`: whether [`Gfid::FAR`] has names in it. Only then it is listed: where there is one group nobody needs to know it.
    pub fn read(private: &File, bucket: Bucket, after: Option<Gfid>, far: bool) -> Res<Self> {
        let mut this = Self { bucket, after, gfids: Vec::new(), whole: true };
        let tops = [Some(Gfid::ROOT), far.then_some(Gfid::FAR)];
        this.gfids.extend(tops.into_iter().flatten().filter(|g| g.bucket() == bucket && after.is_none_or(|a| a < *g)));
        let Some(dir) = open_bucket(private, bucket)? else { return Ok(this) };
        for entry in sys::entries(&dir, 0, sys::LIST_BYTES_MAX) {
            this.gfids.extend(parse_name(&entry?.name).filter(|g| g.bucket() == bucket && after.is_none_or(|a| *g > a)));
            if this.gfids.len() >= 2 * LISTING_MAX {
                this.cut();
            }
        }
        this.cut();
        Ok(this)
    }

    pub fn gfids(&self) -> &[Gfid] {
        &self.gfids
    }

    /// Merges the new objects that fall into its range.
    fn add(&mut self, mut added: Vec<Gfid>) {
        added.retain(|gfid| self.after < Some(*gfid) && (self.whole || self.gfids.last() > Some(gfid)));
        if !added.is_empty() {
            self.gfids.append(&mut added);
            self.cut();
        }
    }

    /// Keeps the first ones, in order. (A directory that moves may be listed twice.)
    fn cut(&mut self) {
        // This sort merges a short tail into a sorted run in linear time.
        self.gfids.sort();
        self.gfids.dedup();
        self.whole &= self.gfids.len() <= LISTING_MAX;
        self.gfids.truncate(LISTING_MAX);
    }
}

/// The buckets that are being listed.
#[derive(Default)]
pub struct Listings(Vec<Listing>);

impl Listings {
    /// At most `max` objects after `after`, also those whose directory is not there any more.
    pub fn objects(&mut self, index: &mut Index, bucket: Bucket, mut after: Option<Gfid>, max: usize) -> Res<Vec<Gfid>> {
        let mut found = Vec::new();
        loop {
            let at = self.listed(index, bucket, after)?;
            let (private, listing) = (index.private(), &self.0[at]);
            // What went since it was listed is not one that was lost.
            let is_there = |g: &&Gfid| {
                let is = |path: Vec<u8>| !matches!(sys::stat_opt(private, &path), Ok(None));
                g.is_top() || is(leaf_path(**g)) || is(place_path(**g))
            };
            let first = after.map_or(0, |a| listing.gfids.partition_point(|g| *g <= a));
            found.extend(listing.gfids[first..].iter().filter(is_there).take(max - found.len()));
            if found.len() == max || listing.whole {
                return Ok(found);
            }
            after = listing.gfids.last().copied();
        }
    }

    /// Up to `max` objects after `after`, as far as a listing in memory has them.
    pub fn listed_after(&self, bucket: Bucket, after: Gfid, max: usize) -> &[Gfid] {
        let gfids = self.0.iter().find(|l| l.bucket == bucket).map_or(&[][..], Listing::gfids);
        let rest = &gfids[gfids.partition_point(|g| *g <= after)..];
        &rest[..rest.len().min(max)]
    }

    /// The listing that goes on after `after`; one from the bucket's beginning is always made anew.
    fn listed(&mut self, index: &mut Index, bucket: Bucket, after: Option<Gfid>) -> Res<usize> {
        match (self.0.iter_mut().find(|l| l.bucket == bucket), index.additions().take(bucket)) {
            (Some(listing), Some(added)) => listing.add(added),
            _ => self.0.retain(|l| l.bucket != bucket),
        }
        let goes_on =
            |l: &Listing| l.bucket == bucket && after.is_some_and(|a| l.after <= Some(a) && (l.whole || l.gfids.last() > Some(&a)));
        if let Some(at) = self.0.iter().position(goes_on) {
            return Ok(at);
        }
        let far = bucket == Gfid::FAR.bucket() && sys::entries(&*index.dir(Gfid::FAR)?, 0, 0).next().transpose()?.is_some();
        let listing = Listing::read(index.private(), bucket, after, far)?;
        self.0.retain(|l| l.bucket != bucket);
        if self.0.len() >= LISTINGS_MAX {
            self.0.remove(0);
        }
        self.0.push(listing);
        index.additions().track(bucket, &self.0);
        Ok(self.0.len() - 1)
    }
}

/// The buckets that have a directory in the index, of those whose number's upper byte is `part`, and the root's.
pub fn filled(index: &Index, part: u8) -> Res<Vec<Bucket>> {
    let mut buckets = match sys::open_dir(index.private(), part_path(part).as_bytes()) {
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
