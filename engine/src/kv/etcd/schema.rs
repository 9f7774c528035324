//! The buckets of etcd's database, and the encodings of their records.

use super::bbolt::Record;
use crate::kv::auth::{self, PermissionKind};
use crate::kv::backup::{BackupError, damaged};
use crate::kv::codec::Rev;
use bytes::Bytes;
use prost::Message;

pub(super) const KEY: &str = "key";
pub(super) const META: &str = "meta";
pub(super) const LEASE: &str = "lease";
pub(super) const ALARM: &str = "alarm";
pub(super) const AUTH: &str = "auth";
pub(super) const USERS: &str = "authUsers";
pub(super) const ROLES: &str = "authRoles";
pub(super) const MEMBERS: &str = "members";
/// They describe a cluster, and a restore founds a new one. etcd's tools need them to exist.
pub(super) const LEFT_EMPTY: [&str; 4] = [ALARM, "cluster", MEMBERS, "members_removed"];
/// Our own buckets, which etcd keeps and ignores: the [`Origin`], and the system key space in the encoding of [`KEY`].
pub(super) const OWN_META: &str = "brickraft.meta";
pub(super) const OWN_KEY: &str = "brickraft.key";

pub(super) const CONSISTENT_INDEX: &[u8] = b"consistent_index";
pub(super) const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
pub(super) const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
pub(super) const AUTH_ENABLED: &[u8] = b"authEnabled";
pub(super) const AUTH_REVISION: &[u8] = b"authRevision";
pub(super) const ORIGIN: &[u8] = b"origin";

/// The largest revision, index or term. etcd's are signed, and need room to grow.
pub(super) const COUNTER_MAX: u64 = i64::MAX as u64 - u32::MAX as u64;

/// In the order of etcd's numbers for them.
const PERMISSION_KINDS: [PermissionKind; 3] = [PermissionKind::Read, PermissionKind::Write, PermissionKind::ReadWrite];

/// The brickraft cluster that a snapshot came from.
#[derive(Message)]
pub(in crate::kv) struct Origin {
    #[prost(uint64, tag = 1)]
    pub cluster_id: u64,
    #[prost(uint64, tag = 2)]
    pub term: u64,
    #[prost(bytes = "bytes", optional, tag = 3)]
    pub membership: Option<Bytes>,
    /// The compaction revision of the system key space.
    #[prost(uint64, tag = 4)]
    pub compacted: u64,
}

#[derive(Message)]
pub(super) struct KeyValue {
    #[prost(bytes = "bytes", tag = 1)]
    pub key: Bytes,
    #[prost(uint64, tag = 2)]
    pub create_revision: u64,
    #[prost(uint64, tag = 3)]
    pub mod_revision: u64,
    #[prost(uint64, tag = 4)]
    pub version: u64,
    #[prost(bytes = "bytes", tag = 5)]
    pub value: Bytes,
    #[prost(int64, tag = 6)]
    pub lease: i64,
}

#[derive(Message)]
pub(super) struct Lease {
    #[prost(int64, tag = 1)]
    pub id: i64,
    #[prost(int64, tag = 2)]
    pub ttl_s: i64,
}

#[derive(Message)]
pub(super) struct Alarm {
    #[prost(uint64, tag = 1)]
    pub member: u64,
    #[prost(uint32, tag = 2)]
    pub kind: u32,
}

#[derive(Message)]
pub(super) struct User {
    #[prost(string, tag = 1)]
    pub name: String,
    #[prost(string, tag = 2)]
    password_hash: String,
    #[prost(string, repeated, tag = 3)]
    roles: Vec<String>,
    #[prost(message, optional, tag = 4)]
    options: Option<UserOptions>,
}

#[derive(Message)]
struct UserOptions {
    #[prost(bool, tag = 1)]
    no_password: bool,
}

impl User {
    pub(super) fn of(name: &str, user: &auth::User) -> Self {
        Self {
            name: name.to_owned(),
            password_hash: user.password_hash.clone().unwrap_or_default(),
            roles: user.roles.iter().cloned().collect(),
            options: Some(UserOptions { no_password: user.password_hash.is_none() }),
        }
    }

    pub(super) fn to_user(&self) -> auth::User {
        let has_password = self.options.as_ref().is_none_or(|options| !options.no_password);
        auth::User {
            password_hash: has_password.then(|| self.password_hash.clone()),
            roles: self.roles.iter().cloned().collect(),
            since: 0,
        }
    }
}

#[derive(Message)]
pub(super) struct Role {
    #[prost(string, tag = 1)]
    pub name: String,
    #[prost(message, repeated, tag = 2)]
    permissions: Vec<Permission>,
}

#[derive(Message)]
struct Permission {
    #[prost(uint32, tag = 1)]
    kind: u32,
    #[prost(bytes = "bytes", tag = 2)]
    key: Bytes,
    #[prost(bytes = "bytes", tag = 3)]
    range_end: Bytes,
}

impl Role {
    pub(super) fn of(name: &str, role: &auth::Role) -> Self {
        let encode = |p: &auth::Permission| Permission { kind: p.kind as u32, key: p.key.clone(), range_end: p.range_end.clone() };
        Self { name: name.to_owned(), permissions: role.permissions.iter().map(encode).collect() }
    }

    /// etcd may list a range twice. It also stores permissions that grant nothing: those of unknown kinds, and of empty ranges.
    pub(super) fn to_role(&self) -> auth::Role {
        let decode = |p: &Permission| {
            let kind = *PERMISSION_KINDS.get(p.kind as usize)?;
            let is_range = p.range_end.is_empty() || p.range_end[..] == [0] || p.key < p.range_end;
            is_range.then(|| auth::Permission { kind, key: p.key.clone(), range_end: p.range_end.clone() })
        };
        let mut permissions: Vec<_> = self.permissions.iter().filter_map(decode).collect();
        permissions.sort_by(|a, b| (&a.key, &a.range_end).cmp(&(&b.key, &b.range_end)));
        permissions.dedup_by(|next, kept| {
            let is_same = (&next.key, &next.range_end) == (&kept.key, &kept.range_end);
            if is_same && next.kind != kept.kind {
                kept.kind = PermissionKind::ReadWrite;
            }
            is_same
        });
        auth::Role { permissions }
    }
}

/// Decodes the value of a record that holds `what`.
pub(super) fn decode<M: Message + Default>(record: &Record, what: &str) -> Result<M, BackupError> {
    M::decode(record.value.clone()).or_else(|e| damaged(record.offset, format!("invalid {what}: {e}")))
}

/// The key of a change in [`KEY`].
pub(super) fn encode_revision(rev: Rev, is_deletion: bool) -> Vec<u8> {
    [&rev.main.to_be_bytes()[..], b"_", &u64::from(rev.sub).to_be_bytes(), if is_deletion { b"t" } else { b"" }].concat()
}

/// The revision, and whether the change is a deletion.
pub(super) fn decode_revision(bytes: &[u8]) -> Option<(Rev, bool)> {
    let (main, rest) = bytes.split_first_chunk()?;
    let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk()?;
    let rev = Rev { main: u64::from_be_bytes(*main), sub: u32::try_from(u64::from_be_bytes(*sub)).ok()? };
    (rev.main <= COUNTER_MAX && matches!(mark, b"" | b"t")).then_some((rev, mark == b"t"))
}
