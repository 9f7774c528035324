//! The revoked sessions of a volume. Each has one record, and one more for each addition to its [`ChangeSet`].
//!
//! The group that revoked a session removes the records when the mount has delivered its deferred changes. Other groups add to them, if
//! a rebalance has given them buckets of that group.

use super::conflicts::{ChangeSet, Mark, Watched};
use super::store::{REVOCATION_PREFIX, WriteQueue};
use crate::brick::wall;
use brickraft_driver::random;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// After so many seconds the mount has most likely crashed. Everything conflicts then, which needs no more tracking.
const TRACKED_S_MAX: u64 = 24 * 3600;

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
}

impl Revocation {
    fn new(id: u64, watched: Watched) -> Self {
        Self { id, changes: ChangeSet::new(watched), serial: 0, additions: BTreeSet::new() }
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
                std::mem::take(&mut self.additions).into_iter().for_each(|key| queue.delete(key));
            }
            self.additions.insert(key);
        }
    }
}

/// By session, and by the group that has revoked it.
#[derive(Debug, Default)]
pub(super) struct Revocations(pub BTreeMap<(u64, usize), Revocation>);

impl Revocations {
    pub fn add(&mut self, queue: &mut WriteQueue, (session, origin): (u64, usize), watched: Watched) {
        self.0.entry((session, origin)).or_insert_with(|| {
            let new = Revocation::new(wall().sec.cast_unsigned() << 32 | u64::from(random::<u32>()), watched.clone());
            Revocation { serial: queue.put(new.key(), &Record { session, origin, watched }), ..new }
        });
    }

    pub fn remove(&mut self, queue: &mut WriteQueue, of: (u64, usize)) {
        if let Some(revocation) = self.0.remove(&of) {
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
                if own != Some(origin) && self.0.get(&(session, origin)).is_none_or(|known| known.id != id) {
                    self.0.insert((session, origin), Revocation::new(id, watched));
                }
            } else if let Some(revocation) = stored.get(&id).and_then(|of| self.0.get_mut(of)).filter(|known| known.id == id) {
                let marks = postcard::from_bytes(&value).unwrap_or_else(|_| vec![Mark::Everything]);
                if revocation.additions.insert(format!("{REVOCATION_PREFIX}{key}")) {
                    marks.into_iter().for_each(|mark| revocation.changes.apply(mark));
                }
            } else {
                queue.delete(format!("{REVOCATION_PREFIX}{key}"));
            }
        }
        self.0.retain(|(_, origin), revocation| own == Some(*origin) || stored.contains_key(&revocation.id));
    }

    pub fn stop_tracking_old(&mut self, queue: &mut WriteQueue) {
        let is_old = |revocation: &&mut Revocation| (revocation.id >> 32) + TRACKED_S_MAX < wall().sec.cast_unsigned();
        self.0.values_mut().filter(is_old).for_each(|revocation| revocation.mark(queue, vec![Mark::Everything]));
    }
}
