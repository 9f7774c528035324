//! The revoked sessions of a volume. Each has one record, and one more for each addition to its [`ChangeSet`].
//!
//! The group that revoked a session removes the records when the mount has delivered its deferred changes. Other groups add to them, if
//! a rebalance has given them buckets of that group.

use super::conflicts::{ChangeSet, Lookup, Mark, Watched, buckets_of};
use super::store::{REVOCATION_PREFIX, WriteQueue};
use crate::brick::wall;
use brickraft_driver::random;
use brickraft_vocabulary::fop::{Bucket, Fop, Gfid};
use brickraft_vocabulary::leases::Footprint;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// After so many seconds the mount has most likely crashed. Everything conflicts then, which needs no more tracking.
const TRACKED_S_MAX: u64 = 24 * 3600;
/// A revocation with more buckets is visited by all requests, which soon fill its marks.
const INDEXED_BUCKETS_MAX: usize = 256;

#[derive(Serialize, Deserialize)]
struct Record {
    session: u64,
    origin: usize,
    watched: Watched,
}

#[derive(Debug)]
pub(super) struct Revocation {
    /// The upper half is its time, in seconds since 1970.
    pub id: u64,
    pub changes: ChangeSet,
    /// The serial number of its last write to the store.
    pub serial: u64,
    /// The keys of its additions.
    additions: BTreeSet<String>,
    /// Its places in [`Revocations::index`].
    indexed: BTreeSet<Option<Bucket>>,
}

impl Revocation {
    fn new(id: u64, watched: Watched) -> Self {
        Self { id, changes: ChangeSet::new(watched), serial: 0, additions: BTreeSet::new(), indexed: BTreeSet::new() }
    }

    fn key(&self) -> String {
        format!("{REVOCATION_PREFIX}{:016x}", self.id)
    }

    pub fn mark(&mut self, queue: &mut WriteQueue, marks: Vec<Mark>) {
        let new: Vec<Mark> = marks.into_iter().filter_map(|mark| self.changes.insert(mark)).collect();
        if !new.is_empty() {
            let key = format!("{}:{:016x}", self.key(), random::<u64>());
            self.serial = queue.put(key.clone(), &new);
            if self.changes.is_everything() {
                queue.barrier = self.serial;
                std::mem::take(&mut self.additions).into_iter().for_each(|key| queue.delete(key));
            }
            self.additions.insert(key);
        }
    }
}

/// A session, and the group that has revoked it.
pub(super) type Key = (u64, usize);

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Revocations {
    all: BTreeMap<Key, Revocation>,
    /// Those that requests in each bucket can affect, or in any (`None`). A rack of mounts may have crashed a day ago, so a request must
    /// not visit them all.
    index: BTreeSet<(Option<Bucket>, Key)>,
}

impl Revocations {
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn get(&self, key: Key) -> Option<&Revocation> {
        self.all.get(&key)
    }

    /// Objects must be added by [`Self::watch`].
    pub fn get_mut(&mut self, key: Key) -> Option<&mut Revocation> {
        self.all.get_mut(&key)
    }

    fn update_index(&mut self, key: Key) {
        let Some(revocation) = self.all.get_mut(&key) else { return };
        let mut buckets = BTreeSet::new();
        for bucket in revocation.changes.buckets() {
            if buckets.insert(Some(bucket)) && buckets.len() > INDEXED_BUCKETS_MAX {
                buckets = [None].into();
                break;
            }
        }
        std::mem::replace(&mut revocation.indexed, buckets).into_iter().for_each(|bucket| _ = self.index.remove(&(bucket, key)));
        self.index.extend(revocation.indexed.iter().map(|bucket| (*bucket, key)));
    }

    /// The revoked session has delivered the creation of an object. If that `is_new`, nobody else has changed it.
    pub fn watch(&mut self, queue: &mut WriteQueue, key: Key, gfid: Gfid, is_new: bool) {
        let Some(revocation) = self.all.get_mut(&key) else { return };
        revocation.mark(queue, vec![Mark::Watch(gfid)]);
        if is_new {
            revocation.changes.note_private(gfid);
        }
        revocation.indexed.insert(Some(gfid.bucket()));
        self.index.insert((Some(gfid.bucket()), key));
    }

    /// Those of other sessions that a request in these buckets can affect.
    fn affected(&self, session: u64, buckets: BTreeSet<Bucket>) -> BTreeSet<Key> {
        let of = |bucket| self.index.range((bucket, (0, 0))..=(bucket, (u64::MAX, usize::MAX))).map(|(_, key)| *key);
        buckets.into_iter().map(Some).chain([None]).flat_map(of).filter(|(revoked, _)| *revoked != session).collect()
    }

    /// Adds a request's changes and reads to the revocations of other sessions. Returns the serial number that it must wait for.
    pub fn track(
        &mut self,
        queue: &mut WriteQueue,
        session: u64,
        (footprint, fops): (&Footprint, &[(&Fop, usize)]),
        lookup: Lookup<'_>,
    ) -> u64 {
        let mut serial = 0;
        for key in self.affected(session, buckets_of(footprint, fops)) {
            let Some(revocation) = self.all.get_mut(&key) else { continue };
            let marks = revocation.changes.marks_of(footprint, fops, lookup);
            if !marks.is_empty() {
                revocation.mark(queue, marks);
                serial = serial.max(revocation.serial);
            }
            // It has stopped watching buckets.
            if revocation.changes.is_everything() && revocation.indexed.contains(&None) {
                self.update_index(key);
            }
        }
        if queue.barrier > queue.committed { serial.max(queue.barrier) } else { serial }
    }

    pub fn add(&mut self, queue: &mut WriteQueue, (session, origin): Key, watched: Watched) {
        self.all.entry((session, origin)).or_insert_with(|| {
            let new = Revocation::new(wall().sec.cast_unsigned() << 32 | u64::from(random::<u32>()), watched.clone());
            Revocation { serial: queue.put(new.key(), &Record { session, origin, watched }), ..new }
        });
        self.update_index((session, origin));
    }

    pub fn remove(&mut self, queue: &mut WriteQueue, of: Key) {
        if let Some(revocation) = self.all.remove(&of) {
            revocation.indexed.iter().for_each(|bucket| _ = self.index.remove(&(*bucket, of)));
            [revocation.key()].into_iter().chain(revocation.additions).for_each(|key| queue.delete(key));
        }
    }

    /// Takes the store's records. Which revocations the group `own` has is known better here.
    pub fn merge(&mut self, queue: &mut WriteQueue, records: Vec<(String, Vec<u8>)>, own: Option<usize>) {
        let mut stored = BTreeMap::new();
        for (key, value) in records {
            let Some(id) = key.split(':').next().and_then(|id| u64::from_str_radix(id, 16).ok()) else { continue };
            if !key.contains(':') {
                let Ok(Record { session, origin, watched }) = postcard::from_bytes(&value) else { continue };
                stored.insert(id, (session, origin));
                if own != Some(origin) && self.all.get(&(session, origin)).is_none_or(|known| known.id != id) {
                    self.all.insert((session, origin), Revocation::new(id, watched));
                }
            } else if let Some(revocation) = stored.get(&id).and_then(|of| self.all.get_mut(of)).filter(|known| known.id == id) {
                let marks = postcard::from_bytes(&value).unwrap_or_else(|_| vec![Mark::Everything]);
                if revocation.additions.insert(format!("{REVOCATION_PREFIX}{key}")) {
                    marks.into_iter().for_each(|mark| revocation.changes.apply(mark));
                }
            } else {
                queue.delete(format!("{REVOCATION_PREFIX}{key}"));
            }
        }
        self.all.retain(|(_, origin), revocation| own == Some(*origin) || stored.contains_key(&revocation.id));
        self.index.clear();
        Vec::from_iter(self.all.keys().copied()).into_iter().for_each(|key| self.update_index(key));
    }

    pub fn stop_tracking_old(&mut self, queue: &mut WriteQueue) {
        let is_old = |revocation: &&mut Revocation| (revocation.id >> 32) + TRACKED_S_MAX < wall().sec.cast_unsigned();
        self.all.values_mut().filter(is_old).for_each(|revocation| revocation.mark(queue, vec![Mark::Everything]));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_visits_only_the_revocations_of_its_buckets() {
        let (mut revocations, queue) = (Revocations::default(), &mut WriteQueue::default());
        let file = |bucket: u16| Gfid::in_bucket(Bucket(bucket), [7; 14]);
        for session in 1..=1000 {
            revocations.add(queue, (session.into(), 0), Watched { objects: [file(session)].into(), ..Watched::default() });
        }
        revocations.add(queue, (2000, 0), Watched { buckets: vec![0..=9, 20..=9999], ..Watched::default() });
        revocations.watch(queue, (6, 0), file(5), true);
        queue.confirm(queue.last() as usize);
        let visited = |revocations: &Revocations| Vec::from_iter(revocations.affected(9, [Bucket(5)].into()).into_iter().map(|key| key.0));
        assert_eq!(visited(&revocations), [5, 6, 2000]);

        let (write, mut footprint) = (Fop::Write { gfid: file(5), offset: 0 }, Footprint::new(false, None));
        footprint.add(&write, 1, &|_| None);
        let track = |revocations: &mut Revocations, queue: &mut _| revocations.track(queue, 9, (&footprint, &[(&write, 1)]), &|_, _| None);
        assert_eq!(track(&mut revocations, queue), queue.committed + 3);
        let conflicts = |session| revocations.get((session, 0)).unwrap().changes.conflicts(&write, 1, &|_, _| None);
        assert_eq!([4, 5, 6, 2000].map(conflicts), [false, true, true, true]);

        [2000, 700].into_iter().for_each(|session| revocations.get_mut((session, 0)).unwrap().mark(queue, vec![Mark::Everything]));
        assert_eq!(track(&mut revocations, queue), revocations.get((700, 0)).unwrap().serial, "in another bucket, and not committed");
        revocations.remove(queue, (6, 0));
        assert_eq!(visited(&revocations), [5]);
    }
}
