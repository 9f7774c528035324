//! Hashes by which members compare their stores.

use super::codec::{ALARMS, ATTACHED, AUTH, LEASES, MEMBERS, Rev};
use super::error::{ReadError, StoreError};
use super::store::Store;
use super::types::Keyspace;
use crate::types::Revision;
use xxhash_rust::xxh3::Xxh3;

impl Store {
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
        view.for_each_at(view.compact, |kv| {
            hash.update(&kv.key);
            hash.update(&kv.mod_revision.0.to_le_bytes());
        })?;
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
        for keyspace in [Keyspace::User, Keyspace::System] {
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
