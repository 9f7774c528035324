//! Hashes by which members compare their stores.

use super::codec::{ALARMS, ATTACHED, AUTH, LEASES, MEMBERS, Rev};
use super::error::{ReadError, StoreError};
use super::store::{Store, lock};
use super::types::{KeyValue, Keyspace, KvError};
use crate::types::{Index, Revision};
use std::ops::RangeInclusive;
use xxhash_rust::xxh3::Xxh3;

const KEYSPACES: [Keyspace; 2] = [Keyspace::User, Keyspace::System];

fn add(hash: &mut Xxh3, kv: &KeyValue) {
    let numbers =
        [kv.create_revision.0, kv.mod_revision.0, kv.version, kv.lease.cast_unsigned(), kv.key.len() as u64, kv.value.len() as u64];
    [numbers.map(u64::to_le_bytes).as_flattened(), &kv.key, &kv.value].into_iter().for_each(|part| hash.update(part));
}

impl Store {
    /// The last applied entry, and the revisions of both key spaces after it.
    pub(crate) fn revisions(&self) -> (Index, [Revision; 2]) {
        let state = self.state();
        (state.applied, KEYSPACES.map(|keyspace| state.revision(keyspace)))
    }

    /// A hash over the keys and values at these [`Self::revisions`]. A store that has not reached one of them gives another hash.
    pub(crate) fn hash_content(&self, revisions: [Revision; 2]) -> Result<u64, ReadError> {
        let mut hash = Xxh3::new();
        // Both are taken first, since a compaction may come while the first is read.
        for (reading, revision) in KEYSPACES.map(|keyspace| self.reading(keyspace)).into_iter().zip(revisions) {
            match reading.view().check_revision(revision) {
                Ok(()) => reading.view().for_each_at(revision.0, |kv| add(&mut hash, kv))?,
                Err(KvError::FutureRevision) => hash.update(b"behind"),
                Err(e) => return Err(e.into()),
            }
            hash.update(&revision.0.to_le_bytes());
        }
        Ok(hash.digest())
    }

    /// The entries that [`Self::hash_outcomes`] can cover now.
    pub(crate) fn known_outcomes(&self) -> RangeInclusive<Index> {
        lock(&self.inner.outcomes).range()
    }

    /// A hash over what applying these entries has done.
    pub(crate) fn hash_outcomes(&self, entries: &RangeInclusive<Index>) -> Option<u64> {
        lock(&self.inner.outcomes).digest(entries)
    }

    /// A hash over the auth store's records: equal on members that have applied the same.
    pub fn hash_auth(&self) -> Result<u64, StoreError> {
        let mut hash = Xxh3::new();
        for item in self.table(AUTH)?.range::<&[u8]>(..)? {
            let (key, value) = item?;
            for part in [key.value(), value.value()] {
                hash.update(&(part.len() as u64).to_le_bytes());
                hash.update(part);
            }
        }
        Ok(hash.digest())
    }

    /// A hash over what is visible at the compaction revision and the history from there to `revision` (0:
    /// now): equal on members with equal history, whatever their garbage collection got to. With the
    /// compaction revision and the revision it covers (etcd HashKV).
    pub fn hash_kv(&self, keyspace: Keyspace, revision: Revision) -> Result<(u32, Revision, Revision), ReadError> {
        let reading = self.reading(keyspace);
        let view = reading.view();
        view.check_revision(revision)?;
        let revision = if revision.0 == 0 { view.revision } else { revision.0 };
        let mut hash = Xxh3::new();
        view.for_each_at(view.compact, |kv| add(&mut hash, kv))?;
        let after = |main: u64| Rev { main: main.saturating_add(1), sub: 0 };
        let mut record = Vec::new();
        view.for_each_logged(after(view.compact), after(revision), |rev, logged| {
            record.clear();
            logged.encode(&mut record);
            hash.update(&rev.key());
            hash.update(&record);
            Ok(true)
        })?;
        let digest = hash.digest();
        let short = u32::try_from((digest >> 32) ^ (digest & 0xffff_ffff)).unwrap_or(0);
        Ok((short, Revision(view.compact), Revision(revision)))
    }

    /// A hash over all that members agree on at one applied index: both key spaces with their history from the
    /// compaction on, leases, alarms, and what members told (etcd Hash; there over its file).
    pub fn hash_all(&self) -> Result<u32, ReadError> {
        let mut hash = Xxh3::new();
        for keyspace in KEYSPACES {
            let (part, compact, revision) = self.hash_kv(keyspace, Revision(0))?;
            for number in [u64::from(part), compact.0, revision.0] {
                hash.update(&number.to_le_bytes());
            }
        }
        for table in [LEASES, ATTACHED, MEMBERS, ALARMS, AUTH] {
            for item in self.table(table)?.range::<&[u8]>(..)? {
                let (key, value) = item?;
                for part in [key.value(), value.value()] {
                    hash.update(&(part.len() as u64).to_le_bytes());
                    hash.update(part);
                }
            }
        }
        let digest = hash.digest();
        Ok(u32::try_from((digest >> 32) ^ (digest & 0xffff_ffff)).unwrap_or(0))
    }
}
