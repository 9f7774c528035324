//! A set of changed objects, names and byte ranges, from which a heal is planned.
//!
//! During a heal, the caller notes every change when it is applied (a write: when it has *completed*, since the heal may have read the
//! old bytes until then), from before the bulk round starts. It then heals in rounds: bulk, [`ChangeSet::take`], heal, take,
//! ... until [`ChangeSet::is_small`]; freezes and drains; heals the last plan; and the target is equal. A set that does not
//! shrink says how hard to throttle the writers ([`ChangeSet::throttle`]).
//!
//! It is bounded. Of a file with many extents those close to each other are joined; when the set is full, the buckets that
//! take the most room in it are taken as a whole.

use super::calls::CHUNK_BYTES;
use super::healer::{ChangedNames, HealItem, HealPlan};
use super::work::merge_names;
use crate::store::{BucketSet, is_valid_name};
use crate::touches::{Touch, touches};
use brickraft_copy::ranges;
use brickraft_vocabulary::fop::{Bucket, Fop, Gfid};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The estimated memory of a set's objects, names and extents.
const MEMORY_BYTES_MAX: usize = 16 << 20;
/// The estimated memory of an object, and of a name without its text.
const ENTRY_BYTES: usize = 64;
/// The same for an extent.
const EXTENT_BYTES: usize = 20;
/// Extents of one file in [`ChangeSet::chunked`].
const CHUNKED_EXTENTS_MAX: usize = 4096;

/// Whole buckets; objects, each with "all its names" and its extents; single names. See FORMAT.md, "Changes".
type Encoded = (Vec<Bucket>, Vec<(Gfid, bool, Vec<(u64, u64)>)>, ChangedNames);

/// Bounds of a [`ChangeSet`].
#[derive(Clone, Copy, Debug)]
pub struct ChangeLimits {
    /// Extents of one file; above, the closest are joined.
    pub extents_max: usize,
    /// Objects noted one by one; above, the buckets with the most are taken as a whole.
    pub objects_max: usize,
    /// Most objects that may be healed under freeze.
    pub freeze_objects_max: usize,
    /// Most bytes of data that may be healed under freeze.
    pub freeze_bytes_max: u64,
}

impl Default for ChangeLimits {
    fn default() -> Self {
        Self { extents_max: 64, objects_max: 100_000, freeze_objects_max: 256, freeze_bytes_max: 16 << 20 }
    }
}

/// What changed since the last [`ChangeSet::take`].
#[derive(Clone, Debug, Default)]
pub struct ChangeSet {
    limits: ChangeLimits,
    buckets: BTreeSet<Bucket>,
    items: BTreeMap<Gfid, HealItem>,
    /// Only of directories in `items` that are not compared whole.
    names: ChangedNames,
    /// Extents that are at most this far apart are joined.
    gap: u64,
    memory: usize,
    last_weight: Option<u64>,
    stalled: u32,
}

impl ChangeSet {
    /// An empty set.
    #[must_use]
    pub fn new(limits: ChangeLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// An empty set that tracks scattered writes as finely as a heal compares them.
    pub(crate) fn chunked() -> Self {
        Self { gap: CHUNK_BYTES - 1, ..Self::new(ChangeLimits { extents_max: CHUNKED_EXTENTS_MAX, ..ChangeLimits::default() }) }
    }

    /// What has changed in a brick's `dirty` buckets, given the records of its change log. Those that it does not mention count as a whole.
    pub(crate) fn recover(log: &[Bytes], dirty: &BucketSet) -> Self {
        let mut set = Self::chunked();
        if !log.iter().all(|record| set.note_encoded(record)) {
            set = Self::chunked();
        }
        let logged = set.touched_buckets();
        // What was logged for a clean bucket was never applied, or is among the saved changes.
        logged.iter().filter(|bucket| !dirty.contains(*bucket)).for_each(|bucket| set.note_bucket(bucket));
        set.buckets.retain(|bucket| dirty.contains(*bucket));
        set.buckets.extend(dirty.iter().filter(|bucket| !logged.contains(*bucket)));
        set
    }

    /// Whether `other` is certain to add nothing. Meant for small sets.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        let has_extent = |own: &HealItem, new: &(u64, u64)| own.data.iter().any(|extent| extent.0 <= new.0 && new.1 <= extent.1);
        let has_item = |own: &HealItem, new: &HealItem| (own.names || !new.names) && new.data.iter().all(|extent| has_extent(own, extent));
        other.buckets.is_subset(&self.buckets)
            && other.items.iter().all(|(gfid, new)| self.items.get(gfid).is_some_and(|own| has_item(own, new)))
            && other.names.iter().all(|(dir, new)| self.names.get(dir).is_some_and(|own| new.is_subset(own)))
    }

    /// An estimate, in bytes.
    pub(crate) const fn memory(&self) -> usize {
        self.memory
    }

    /// Notes an operation that was applied, with `len` bytes of data. `touched`: all objects that it touched, also what stood
    /// behind a name that it took away or moved.
    pub fn note(&mut self, fop: &Fop, len: u64, touched: &[Gfid]) {
        for (gfid, touch) in touches(fop) {
            match touch {
                Touch::Look | Touch::Sync => {}
                Touch::Names => fop.names().filter(|(dir, _)| *dir == gfid).for_each(|(dir, name)| self.note_name(dir, name)),
                // The other brick may have an earlier object with this gfid, which a rebalance has moved away and back.
                Touch::Make => self.note_whole(gfid),
                Touch::Attributes => self.note_object(gfid),
                Touch::Write { offset } => self.note_data(gfid, offset, len),
                Touch::Range { start, end } => self.note_data(gfid, start, end - start),
            }
        }
        for &gfid in touched.iter().filter(|g| !touches(fop).any(|(named, _)| named == **g)) {
            self.note_object(gfid);
        }
    }

    /// A directory's names (and times) changed.
    pub fn note_names(&mut self, dir: Gfid) {
        self.add(dir, HealItem { names: true, ..HealItem::default() });
    }

    /// One name of a directory (and its times) changed.
    pub(crate) fn note_name(&mut self, dir: Gfid, name: &[u8]) {
        self.note_object(dir);
        // The store is about to refuse it, and would refuse a heal's lookup too.
        if !is_valid_name(dir, name) {
            return;
        }
        // A copy, because the name may be a slice of a large message.
        if self.items.get(&dir).is_some_and(|item| !item.names) && self.names.entry(dir).or_default().insert(Bytes::copy_from_slice(name)) {
            self.memory += ENTRY_BYTES + name.len();
        }
    }

    /// Attributes, extended attributes, place, or existence changed.
    pub fn note_object(&mut self, gfid: Gfid) {
        self.add(gfid, HealItem::default());
    }

    /// Data changed from `offset` on, `len` bytes.
    pub fn note_data(&mut self, gfid: Gfid, offset: u64, len: u64) {
        self.add(gfid, HealItem { data: vec![(offset, offset.saturating_add(len))], ..HealItem::default() });
    }

    /// Anything of the object may have changed.
    pub fn note_whole(&mut self, gfid: Gfid) {
        self.add(gfid, HealItem::whole());
    }

    /// Something in the bucket changed, nobody knows what.
    pub fn note_bucket(&mut self, bucket: Bucket) {
        if self.buckets.insert(bucket) {
            let (first, last) = (Gfid::in_bucket(bucket, [0; 14]), Gfid::in_bucket(bucket, [0xff; 14]));
            let known: Vec<_> = self.items.range(first..=last).map(|(g, _)| *g).collect();
            for gfid in known {
                self.memory -= self.memory_of(gfid);
                self.items.remove(&gfid);
                self.names.remove(&gfid);
            }
        }
    }

    /// Notes all of a plan again: the heal that carried it was cut off.
    pub fn note_plan(&mut self, plan: HealPlan) {
        plan.buckets.into_iter().for_each(|b| self.note_bucket(b));
        plan.items.into_iter().for_each(|(g, item)| self.add(g, item));
    }

    fn add(&mut self, gfid: Gfid, item: HealItem) {
        if self.buckets.contains(&gfid.bucket()) {
            return;
        }
        let known = self.items.entry(gfid).or_insert_with(|| {
            self.memory += ENTRY_BYTES;
            HealItem::default()
        });
        merge_names(known, &item);
        self.memory -= known.data.len() * EXTENT_BYTES;
        if known.data.is_empty() {
            known.data.reserve_exact(item.data.len());
        }
        item.data.into_iter().for_each(|extent| insert_extent(&mut known.data, extent, self.gap));
        if known.data.len() > self.limits.extents_max {
            // With room to spare, so that the next write need not join again.
            ranges::coarsen(&mut known.data, self.limits.extents_max - self.limits.extents_max / 4);
        }
        self.memory += known.data.len() * EXTENT_BYTES;
        if item.names && !item.merge {
            self.memory -= self.names.remove(&gfid).as_ref().map_or(0, memory_of);
        }
        while self.items.len() > self.limits.objects_max || self.memory > MEMORY_BYTES_MAX {
            self.coarsen();
        }
    }

    fn memory_of(&self, gfid: Gfid) -> usize {
        self.items.get(&gfid).map_or(0, |item| ENTRY_BYTES + item.data.len() * EXTENT_BYTES) + self.names.get(&gfid).map_or(0, memory_of)
    }

    /// Halves the set's memory, by taking the buckets with the most changes as a whole.
    pub(crate) fn coarsen(&mut self) {
        let mut by_bucket: BTreeMap<Bucket, usize> = BTreeMap::new();
        self.items.keys().for_each(|gfid| *by_bucket.entry(gfid.bucket()).or_default() += self.memory_of(*gfid));
        let mut by_memory: BTreeSet<_> = by_bucket.into_iter().map(|(bucket, memory)| (memory, bucket)).collect();
        let goal = self.memory / 2;
        while let Some((_, bucket)) = by_memory.pop_last().filter(|_| self.memory > goal) {
            self.note_bucket(bucket);
        }
    }

    /// The buckets in which anything has changed.
    pub(crate) fn touched_buckets(&self) -> BucketSet {
        self.buckets.iter().copied().chain(self.items.keys().map(|gfid| gfid.bucket())).collect()
    }

    /// Objects to heal; a whole bucket counts as many as may be frozen, and one.
    #[must_use]
    pub fn objects(&self) -> usize {
        self.items.len() + self.buckets.len() * (self.limits.freeze_objects_max + 1)
    }

    /// Bytes of data to heal, by the extents noted. Where one has an open end, `size_of` says where the file ends.
    #[must_use]
    pub fn bytes(&self, size_of: &mut dyn FnMut(Gfid) -> u64) -> u64 {
        let mut bytes = 0u64;
        for (gfid, item) in &self.items {
            for &(start, end) in &item.data {
                let end = if end == u64::MAX { size_of(*gfid).max(start) } else { end };
                bytes = bytes.saturating_add(end - start);
            }
        }
        bytes
    }

    /// Whether nothing changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.buckets.is_empty() && self.items.is_empty()
    }

    /// At the end of a round: whether the rest may be healed under freeze. `size_of`: see [`ChangeSet::bytes`].
    pub fn is_small(&mut self, size_of: &mut dyn FnMut(Gfid) -> u64) -> bool {
        let objects = self.objects();
        let few = objects <= self.limits.freeze_objects_max;
        let bytes = if few { self.bytes(size_of) } else { self.bytes(&mut |_| 0) };
        // Each name and each extent costs calls of its own, however short it is.
        let parts =
            self.names.values().map(BTreeSet::len).chain(self.items.values().map(|item| item.data.len().saturating_sub(1))).sum::<usize>();
        let small = few && bytes <= self.limits.freeze_bytes_max && parts / 2 <= self.limits.freeze_objects_max;
        let weight = bytes.saturating_add((objects + parts) as u64 * 4096);
        // A round should leave at most three quarters of what the round before it left.
        let shrinks = self.last_weight.is_none_or(|last| weight <= last / 4 * 3);
        // Rounds that shrink because of the throttle would grow again without it.
        self.stalled = if small { 0 } else { (self.stalled + u32::from(!shrinks)).min(8) };
        self.last_weight = Some(weight);
        small
    }

    /// The plan of the next round; the set is empty afterwards.
    pub fn take(&mut self) -> HealPlan {
        let (mut plan, names) = self.take_with_names();
        names.into_keys().for_each(|dir| plan.items.entry(dir).or_default().names = true);
        plan
    }

    /// The same, with single names beside the plan instead of their whole directories in it.
    pub(crate) fn take_with_names(&mut self) -> (HealPlan, ChangedNames) {
        let (buckets, items) = (std::mem::take(&mut self.buckets).into_iter().collect(), std::mem::take(&mut self.items));
        self.memory = 0;
        (HealPlan { buckets, items, ..HealPlan::default() }, std::mem::take(&mut self.names))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let items: Vec<_> = self.items.iter().map(|(gfid, item)| (gfid, item.names, &item.data)).collect();
        postcard::to_vec(&(&self.buckets, items, &self.names)).expect("plain data")
    }

    /// Adds an encoded set. Returns false, and adds nothing, if it is malformed.
    #[must_use]
    pub(crate) fn note_encoded(&mut self, encoded: &[u8]) -> bool {
        let Ok((buckets, items, names)) = postcard::from_bytes::<Encoded>(encoded) else { return false };
        if items.iter().flat_map(|(_, _, data)| data).any(|(start, end)| start > end) {
            return false;
        }
        buckets.into_iter().for_each(|bucket| self.note_bucket(bucket));
        items.into_iter().for_each(|(gfid, names, data)| self.add(gfid, HealItem { names, merge: false, data }));
        names.iter().for_each(|(dir, names)| names.iter().for_each(|name| self.note_name(*dir, name)));
        true
    }

    /// By how much writers should be slowed, in 256ths of the time: 0 while rounds shrink. The first that does not takes a
    /// quarter of their time, and each further one half of the rest. The caller delays each change by that share of the time.
    #[must_use]
    pub fn throttle(&self) -> u8 {
        match self.stalled {
            0 => 0,
            n => u8::try_from(256 - (384u32 >> n)).unwrap_or(u8::MAX),
        }
    }
}

fn memory_of(names: &BTreeSet<Bytes>) -> usize {
    names.iter().map(|name| ENTRY_BYTES + name.len()).sum()
}

/// Inserts an extent into sorted ones, and joins it with those at most `gap` away.
fn insert_extent(extents: &mut Vec<(u64, u64)>, (start, end): (u64, u64), gap: u64) {
    let first = extents.partition_point(|extent| extent.1.saturating_add(gap) < start);
    let near = first..first + extents[first..].partition_point(|extent| extent.0 <= end.saturating_add(gap));
    let joined = extents[near.clone()].iter().fold((start, end), |all, extent| (all.0.min(extent.0), all.1.max(extent.1)));
    extents.splice(near, [joined]);
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_vocabulary::fop::SetAttr;

    fn gfid(bucket: u16, n: u8) -> Gfid {
        Gfid::in_bucket(Bucket(bucket), [n; 14])
    }

    #[test]
    fn extents_join_and_fall_back_to_the_file_and_to_the_bucket() {
        let mut set = ChangeSet::new(ChangeLimits { extents_max: 3, objects_max: 2, ..ChangeLimits::default() });
        set.note_data(gfid(1, 1), 0, 10);
        set.note_data(gfid(1, 1), 20, 10);
        set.note_data(gfid(1, 1), 5, 15);
        assert_eq!(set.items[&gfid(1, 1)].data, [(0, 30)]);
        for at in 0..3 {
            set.note_data(gfid(1, 1), 1000 + at * 100, 1);
        }
        assert_eq!(set.items[&gfid(1, 1)].data, [(0, 30), (1000, 1101), (1200, 1201)]);
        set.note_object(gfid(2, 1));
        set.note_names(gfid(2, 2));
        let plan = set.take();
        assert_eq!(plan.buckets, [Bucket(2)]);
        assert_eq!(plan.items.keys().copied().collect::<Vec<_>>(), [gfid(1, 1)]);
        assert!(set.is_empty());
        set.note_plan(plan.clone());
        assert_eq!(set.take(), plan);
    }

    #[test]
    fn a_full_set_gives_up_the_details_of_its_busiest_bucket_only() {
        let mut set = ChangeSet::chunked();
        set.note_name(gfid(1, 1), b"quiet");
        (0..MEMORY_BYTES_MAX / 250).for_each(|n| set.note_name(gfid(2, 1), format!("{n:250}").as_bytes()));
        assert_eq!(set.memory, 2 * ENTRY_BYTES + "quiet".len());
        let (plan, names) = set.take_with_names();
        assert_eq!((plan.buckets, names), (vec![Bucket(2)], [(gfid(1, 1), ["quiet".into()].into())].into()));
    }

    #[test]
    fn scattered_writes_stay_covered_within_the_bound() {
        let (mut set, starts) = (ChangeSet::chunked(), (0..10_007).map(|n| (n * 7919 % 10_007) << 20));
        starts.clone().for_each(|start| set.note_data(gfid(1, 1), start, 10));
        let data = &set.items[&gfid(1, 1)].data;
        assert!((CHUNKED_EXTENTS_MAX / 2..=CHUNKED_EXTENTS_MAX).contains(&data.len()));
        assert!(starts.into_iter().all(|start| data[data.partition_point(|extent| extent.0 <= start) - 1].1 >= start + 10));
    }

    #[test]
    fn a_set_survives_its_encoding_and_a_truncated_one_is_refused() {
        let (mut set, mut copy) = (ChangeSet::chunked(), ChangeSet::chunked());
        set.note_bucket(Bucket(9));
        set.note_name(gfid(1, 1), b"name");
        set.note_data(gfid(1, 2), 5, 7);
        set.note_whole(gfid(2, 1));
        let encoded = set.encode();
        assert!((0..encoded.len()).all(|len| !copy.note_encoded(&encoded[..len])) && copy.is_empty());
        assert!(copy.note_encoded(&encoded));
        assert_eq!(copy.take_with_names(), set.clone().take_with_names());
        assert!(set.take().items[&gfid(1, 1)].names, "a plan alone covers the whole directory");
    }

    #[test]
    fn a_log_only_narrows_down_the_dirty_buckets() {
        let (mut logged, dirty) = (ChangeSet::default(), [Bucket(1), Bucket(2)].into_iter().collect());
        [(1, "name"), (1, "not/valid"), (3, "refused")]
            .into_iter()
            .for_each(|(bucket, name)| logged.note_name(gfid(bucket, 1), name.as_bytes()));
        let (plan, names) = ChangeSet::recover(&[logged.encode().into()], &dirty).take_with_names();
        assert_eq!((plan.buckets, plan.items.len(), names), (vec![Bucket(2)], 1, [(gfid(1, 1), ["name".into()].into())].into()));
        assert_eq!(ChangeSet::recover(&[logged.encode().into(), "malformed".into()], &dirty).take(), HealPlan::buckets(dirty.iter()));
    }

    #[test]
    fn a_truncation_covers_what_may_be_written_behind_it() {
        let mut set = ChangeSet::default();
        let cut = SetAttr { size: Some(4096), ..SetAttr::default() };
        set.note(&Fop::SetAttr { gfid: gfid(1, 1), set: cut }, 0, &[gfid(1, 1)]);
        assert_eq!((set.bytes(&mut |_| 5000), set.bytes(&mut |_| 1)), (904, 0));
        assert_eq!(set.take().items[&gfid(1, 1)].data, [(4096, u64::MAX)]);
    }

    #[test]
    fn writers_are_slowed_from_a_round_that_does_not_shrink_until_the_last() {
        let mut set = ChangeSet::new(ChangeLimits::default());
        let mut round = |mib: u64| {
            set.note_data(gfid(1, 1), 0, mib << 20);
            set.is_small(&mut |_| 0);
            set.take();
            set.throttle()
        };
        assert_eq!((round(1000), round(500), round(490), round(480)), (0, 0, 64, 160));
        assert_eq!((round(100), round(1)), (160, 0));
    }
}
