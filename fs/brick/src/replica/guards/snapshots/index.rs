//! Caches the cuts at which each bucket has versions.

use crate::replica::Cx;
use crate::store::BucketSet;
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, Gfid, Reply, if_any};
use brickraft_vocabulary::listing::PAGE_BYTES;
use brickraft_vocabulary::snapshot::layout::{object_of, parse_cut_name, past_dir, past_name};
use brickraft_vocabulary::snapshot::{Cut, record};
use std::collections::{BTreeMap, BTreeSet};

pub struct CutIndex {
    /// Only buckets that have a [`past_dir`], each in ascending order.
    cuts: BTreeMap<Bucket, Vec<Cut>>,
    unknown: BucketSet,
    /// Counts the changes.
    pub version: u64,
    /// The first bytes of the buckets among which the empty ones are known.
    scanned: BTreeSet<u8>,
}

impl Default for CutIndex {
    fn default() -> Self {
        Self { cuts: BTreeMap::new(), unknown: BucketSet::full(), version: 0, scanned: BTreeSet::new() }
    }
}

impl CutIndex {
    /// This disk has applied a change.
    pub fn note(&mut self, fop: &Fop) {
        let dirs = fop.names().filter_map(|(dir, name)| if dir == Gfid::FAR { object_of(name) } else { Some(dir) });
        for dir in dirs.filter(|dir| *dir == past_dir(dir.bucket())) {
            self.version += 1;
            self.cuts.remove(&dir.bucket());
            self.unknown.insert(dir.bucket());
        }
    }

    pub fn is_known(&self, bucket: Bucket) -> bool {
        !self.unknown.contains(bucket)
    }

    pub fn cuts(&mut self, cx: &mut Cx, bucket: Bucket) -> Result<&[Cut], Errno> {
        if !self.is_known(bucket) {
            // Without a second brick to confirm it, a directory that has lost its gfid would look like a bucket without changes.
            // The lookup also restores a lost index entry.
            if cx.group.in_sync.len() == 1
                && cx.store.heal_lookup(Gfid::FAR, &past_name(bucket))?.is_some_and(|entry| entry.gfid != past_dir(bucket))
            {
                return Err(record::DAMAGED);
            }
            let cuts = list_cuts(cx, past_dir(bucket))?;
            self.cuts.extend((!cuts.is_empty() || cx.attr(past_dir(bucket)).is_ok()).then_some((bucket, cuts)));
            self.unknown.remove(bucket);
        }
        Ok(self.cuts.get(&bucket).map_or(&[], Vec::as_slice))
    }

    /// The first bucket from `from` on that may have versions at a cut that `is_wanted`, or is left without any.
    pub fn next_bucket(&mut self, cx: &mut Cx, from: Bucket, is_wanted: impl Fn(Cut) -> bool) -> Result<Option<Bucket>, Errno> {
        let unknown = self.unknown.next_from(from);
        if let Some([part, _]) = unknown.map(|bucket| bucket.0.to_be_bytes()).filter(|[part, _]| !self.scanned.contains(part)) {
            let filled = BTreeSet::from_iter(cx.store.heal_filled(part)?);
            let buckets = (0..=u8::MAX).map(|low| Bucket(u16::from_be_bytes([part, low])));
            buckets.filter(|bucket| !filled.contains(bucket)).for_each(|bucket| _ = self.unknown.remove(bucket));
            self.scanned.insert(part);
        }
        let mut known = self.cuts.range(from..=unknown.unwrap_or(Bucket(u16::MAX)));
        Ok(known.find(|(_, cuts)| cuts.is_empty() || cuts.iter().any(|cut| is_wanted(*cut))).map(|(bucket, _)| *bucket).or(unknown))
    }
}

/// The cuts that have a name in a directory, sorted.
pub fn list_cuts(cx: &mut Cx, gfid: Gfid) -> Result<Vec<Cut>, Errno> {
    let (mut cuts, mut next) = (Vec::new(), Some(0));
    while let Some(cookie) = next
        && let Some(Reply::Entries { entries, end }) =
            if_any(cx.store.query(&Fop::ReadDir { gfid, cookie, bytes: PAGE_BYTES, plus: false }))?
    {
        cuts.extend(entries.iter().filter_map(|entry| parse_cut_name(&entry.name)));
        next = entries.last().filter(|_| !end).map(|last| last.cookie);
    }
    cuts.sort_unstable();
    Ok(cuts)
}
