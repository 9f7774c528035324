//! Checks, summarizes and loads etcd's database.

use super::bbolt::{Reader, Record};
use super::schema::{self, COUNTER_MAX, KeyValue, Origin, decode, decode_revision};
use crate::kv::apply::LEASE_TTL_S_MAX;
use crate::kv::auth::Row;
use crate::kv::backup::{BackupError, BackupSummary, damaged};
use crate::kv::bulk::{Loader, Visitor};
use crate::kv::codec::{ALARMS, AUTH, LEASES, Logged, Rev};
use crate::kv::sort::Sorter;
use crate::kv::types::Keyspace;
use crate::kv::{Alarm, AlarmType, Store};
use crate::types::{Index, NodeId, Revision, Term};
use xxhash_rust::xxh3::xxh3_128;

/// The longest key, and the largest user or role.
const RECORD_BYTES_MAX: usize = 16 << 20;
/// All users, or all roles, members or alarms. They are kept in memory.
const BUCKET_BYTES_MAX: usize = 64 << 20;

/// What etcd's database holds besides keys.
#[derive(Clone, Debug, Default)]
pub struct EtcdInventory {
    /// The number of leases.
    pub leases: u64,
    /// The number of users.
    pub users: u64,
    /// The number of roles.
    pub roles: u64,
    /// The active alarms.
    pub alarms: Vec<Alarm>,
    /// The JSON of each member.
    pub members: Vec<Vec<u8>>,
}

/// The single values in the buckets for metadata.
#[derive(Default)]
pub(in crate::kv) struct Header {
    pub origin: Origin,
    index: u64,
    compacted: u64,
    is_auth_enabled: bool,
    auth_revision: u64,
}

impl Header {
    pub(in crate::kv) fn read(db: &mut Reader<'_>) -> Result<Self, BackupError> {
        if !db.has_bucket(schema::KEY) || !db.has_bucket(schema::META) {
            return damaged(0, "this bbolt file is not a database of etcd: it lacks the bucket \"key\" or \"meta\"");
        }
        let mut header = Self::default();
        for bucket in [schema::META, schema::AUTH, schema::OWN_META] {
            db.scan(bucket, &mut |record| {
                let invalid = || damaged(record.offset, format!("invalid value of {}", record.key.escape_ascii()));
                header.take(&record).map_or_else(invalid, Ok)
            })?;
        }
        Ok(header)
    }

    fn take(&mut self, record: &Record) -> Option<()> {
        let counter = || Some(u64::from_be_bytes(record.value[..].try_into().ok()?)).filter(|counter| *counter <= COUNTER_MAX);
        match &record.key[..] {
            schema::CONSISTENT_INDEX => self.index = counter()?,
            // A compaction that has not finished has already removed some history.
            schema::FINISHED_COMPACTION | schema::SCHEDULED_COMPACTION => {
                self.compacted = self.compacted.max(decode_revision(&record.value)?.0.main)
            }
            schema::AUTH_ENABLED => self.is_auth_enabled = record.value[..] != [0],
            schema::AUTH_REVISION => self.auth_revision = counter()?,
            schema::ORIGIN => self.origin = decode::<Origin>(record, "origin").ok().filter(|o| o.term.max(o.compacted) <= COUNTER_MAX)?,
            _ => {}
        }
        Some(())
    }

    fn applied(&self) -> (Index, Term) {
        (Index(self.index), Term(self.origin.term))
    }
}

/// Decodes the change that follows revision `last`.
fn visit_change(record: &Record, last: &mut Rev, visit: Visitor<'_>) -> Result<(), BackupError> {
    let Some((rev, delete)) = decode_revision(&record.key).filter(|(rev, _)| rev.main > 0 && rev > last) else {
        return damaged(record.offset, "invalid revision");
    };
    *last = rev;
    let KeyValue { key, value, create_revision: create, mod_revision, version, lease } = decode(record, "key-value pair")?;
    // `etcdutl snapshot restore --bump-revision` leaves a revision without a key.
    if record.value.is_empty() {
        return Ok(());
    }
    if !(1..=RECORD_BYTES_MAX).contains(&key.len()) {
        return damaged(record.offset, format!("a key of {} bytes; the limit is {RECORD_BYTES_MAX}", key.len()));
    }
    if !delete && (mod_revision != rev.main || !(1..=rev.main).contains(&create) || !(1..=COUNTER_MAX).contains(&version)) {
        return damaged(record.offset, format!("the key at revision {} has contradictory revisions", rev.main));
    }
    let deletion = Logged { delete, create: 0, version: 0, lease: 0, prev: Rev::NONE, key: &key, value: &[] };
    visit(rev, if delete { deletion } else { Logged { create, version, lease, value: &value, ..deletion } })
}

/// Scans a bucket whose content will be kept in memory.
fn scan_small(db: &mut Reader<'_>, bucket: &str, visit: &mut dyn FnMut(Record) -> Result<(), BackupError>) -> Result<(), BackupError> {
    let mut bytes = 0;
    db.scan(bucket, &mut |record| {
        bytes += record.key.len() + record.value.len();
        if record.value.len() > RECORD_BYTES_MAX || bytes > BUCKET_BYTES_MAX {
            return damaged(record.offset, format!("the bucket {bucket} exceeds {BUCKET_BYTES_MAX} bytes, or a record {RECORD_BYTES_MAX}"));
        }
        visit(record)
    })
}

fn alarms(db: &mut Reader<'_>) -> Result<Vec<Alarm>, BackupError> {
    let mut alarms = Vec::new();
    scan_small(db, schema::ALARM, &mut |mut record| {
        record.value = record.key.clone();
        let schema::Alarm { member, kind } = decode(&record, "alarm")?;
        alarms.extend(u8::try_from(kind).ok().and_then(AlarmType::from_number).map(|kind| Alarm { member: NodeId(member), kind }));
        Ok(())
    })?;
    Ok(alarms)
}

pub(in crate::kv) fn inventory(db: &mut Reader<'_>) -> Result<EtcdInventory, BackupError> {
    let mut found = EtcdInventory { alarms: alarms(db)?, ..EtcdInventory::default() };
    for (bucket, count) in [(schema::LEASE, &mut found.leases), (schema::USERS, &mut found.users), (schema::ROLES, &mut found.roles)] {
        db.scan(bucket, &mut |_| {
            *count += 1;
            Ok(())
        })?;
    }
    scan_small(db, schema::MEMBERS, &mut |record| {
        found.members.push(record.value.to_vec());
        Ok(())
    })?;
    Ok(found)
}

/// Reads all of a file of `bytes`. The hash is the one that etcd's `snapshot status` prints.
pub(in crate::kv) fn summary(db: &mut Reader<'_>, bytes: u64) -> Result<BackupSummary, BackupError> {
    let header = Header::read(db)?;
    let (mut hash, mut last, mut changes) = (0, Rev::NONE, Sorter::new(std::env::temp_dir()));
    db.scan_all(&mut |bucket, record| {
        let parts = record.as_ref().map_or([bucket, &[]], |record| [&record.key[..], &record.value[..]]);
        hash = parts.into_iter().fold(hash, crc32c::crc32c_append);
        let Some(record) = record.filter(|_| bucket == schema::KEY.as_bytes()) else { return Ok(()) };
        visit_change(&record, &mut last, &mut |rev, change| {
            let newest_first = rev.key().map(|byte| !byte);
            Ok(changes.push(&[&xxh3_128(change.key).to_be_bytes(), &newest_first, &[u8::from(change.delete)]])?)
        })
    })?;
    let (mut changes, mut keys, mut key) = (changes.finish()?, 0, None::<[u8; 16]>);
    while let Some(change) = changes.next()? {
        keys += u64::from(key.as_ref() != change.first_chunk() && change.ends_with(&[0]));
        key = change.first_chunk().copied();
    }
    let (applied, revision) = (header.applied(), Revision(last.main.max(header.compacted).max(1)));
    Ok(BackupSummary { hash, revision, keys, bytes, applied, cluster_id: header.origin.cluster_id, membership: header.origin.membership })
}

/// Makes the database the store's whole content: durably, and all or nothing.
pub(in crate::kv) fn load(db: &mut Reader<'_>, store: &Store) -> Result<(), BackupError> {
    let header = Header::read(db)?;
    let mut loader = Loader::new(store)?;
    db.scan(schema::LEASE, &mut |record| {
        let schema::Lease { id, ttl_s } = decode(&record, "lease")?;
        if id == 0 || record.key[..] != id.to_be_bytes() {
            return damaged(record.offset, "invalid lease ID");
        }
        Ok(loader.insert(LEASES, &record.key, &ttl_s.clamp(1, LEASE_TTL_S_MAX).to_le_bytes())?)
    })?;
    alarms(db)?.into_iter().try_for_each(|alarm| loader.insert(ALARMS, &alarm.key(), &[]))?;
    let mut insert = |row: Row<'_>| Ok(row.encode().and_then(|(key, value)| loader.insert(AUTH, &key, &value))?);
    if header.is_auth_enabled || header.auth_revision > 1 {
        insert(Row::Meta { enabled: header.is_auth_enabled, revision: header.auth_revision.max(1) })?;
    }
    scan_small(db, schema::USERS, &mut |record| {
        decode(&record, "user").and_then(|u: schema::User| insert(Row::User(&u.name, u.to_user())))
    })?;
    scan_small(db, schema::ROLES, &mut |record| {
        decode(&record, "role").and_then(|r: schema::Role| insert(Row::Role(&r.name, r.to_role())))
    })?;
    for (keyspace, bucket, compacted) in
        [(Keyspace::User, schema::KEY, header.compacted), (Keyspace::System, schema::OWN_KEY, header.origin.compacted)]
    {
        loader.load_history(keyspace, compacted, &mut |visit| {
            let mut last = Rev::NONE;
            db.scan(bucket, &mut |record| visit_change(&record, &mut last, visit))?;
            Ok(last.main)
        })?;
    }
    Ok(loader.commit(header.applied(), header.origin.membership)?)
}
