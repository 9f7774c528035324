//! Finds the members of etcd's cluster. The database has their names and URLs, but etcd 3.4 leaves former members in it after a restore.
//! So only those count that Raft's last snapshot or the log after it knows.

use super::wal::{Wal, numbered_files};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use prost::Message;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::Path;

/// A snapshot file also holds the keys of the v2 API.
const SNAPSHOT_BYTES_MAX: u64 = 256 << 20;

const ADD: u32 = 0;
const REMOVE: u32 = 1;
const UPDATE: u32 = 2;
const ADD_LEARNER: u32 = 3;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Member {
    pub id: u64,
    pub name: String,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Option<Vec<String>>,
    pub is_learner: bool,
    is_promote: bool,
}

#[derive(Message)]
struct SnapshotFile {
    #[prost(uint32, tag = 1)]
    crc: u32,
    #[prost(bytes = "bytes", tag = 2)]
    snapshot: Bytes,
}

#[derive(Message)]
struct Snapshot {
    #[prost(message, required, tag = 2)]
    metadata: SnapshotMetadata,
}

/// Of Raft's last snapshot.
#[derive(Message)]
pub(super) struct SnapshotMetadata {
    #[prost(message, required, tag = 1)]
    members: ConfState,
    #[prost(uint64, tag = 2)]
    pub index: u64,
}

#[derive(Message)]
struct ConfState {
    #[prost(uint64, repeated, tag = 1)]
    voters: Vec<u64>,
    #[prost(uint64, repeated, tag = 2)]
    learners: Vec<u64>,
}

#[derive(Message)]
struct ConfChange {
    #[prost(uint32, tag = 2)]
    kind: u32,
    #[prost(uint64, tag = 3)]
    member: u64,
    /// The JSON of a [`Member`].
    #[prost(bytes = "bytes", tag = 4)]
    context: Bytes,
}

/// The newest intact snapshot in `dir`, as etcd chooses it; an empty one at index 0 if there is none.
pub(super) fn last_snapshot(dir: &Path) -> Result<SnapshotMetadata> {
    for (_, _, path) in numbered_files(dir, ".snap")?.iter().rev() {
        ensure!(
            path.metadata()?.len() <= SNAPSHOT_BYTES_MAX,
            "{} has more than {SNAPSHOT_BYTES_MAX} bytes; migrate with `etcdctl snapshot save`",
            path.display()
        );
        let file = SnapshotFile::decode(Bytes::from(std::fs::read(path).with_context(|| format!("read {}", path.display()))?));
        let intact = file.ok().filter(|file| !file.snapshot.is_empty() && crc32c::crc32c(&file.snapshot) == file.crc);
        if let Some(snapshot) = intact.and_then(|file| Snapshot::decode(file.snapshot).ok()) {
            return Ok(snapshot.metadata);
        }
    }
    Ok(SnapshotMetadata::default())
}

/// The members after the last committed entry. `stored` are those in the database, which has applied the log up to `applied`.
pub(super) fn members(stored: &[Vec<u8>], applied: u64, snapshot: &SnapshotMetadata, wal: &Wal) -> Result<BTreeMap<u64, Member>> {
    let parse = |json: &[u8]| serde_json::from_slice::<Member>(json).context("invalid member");
    let stored = stored.iter().map(|json| parse(json).map(|member| (member.id, member))).collect::<Result<BTreeMap<_, _>>>()?;
    let ConfState { voters, learners } = &snapshot.members;
    let mut members: BTreeMap<u64, Member> =
        voters.iter().chain(learners).map(|id| (*id, stored.get(id).cloned().unwrap_or_default())).collect();
    for location in
        wal.entries.iter().filter(|entry| entry.is_conf_change && entry.index > snapshot.index && entry.index <= wal.commit.max(applied))
    {
        let ConfChange { kind, member: id, context } = ConfChange::decode(wal.entry(location)?.data)?;
        if kind == REMOVE {
            members.remove(&id);
            continue;
        }
        // etcd rejects a change when it applies it, so the log has rejected ones too.
        let new = parse(&context)?;
        let mut others = members.iter().filter(|(other, _)| **other != id).flat_map(|(_, other)| other.peer_urls.iter().flatten());
        let is_new = location.index > applied && !others.any(|url| new.peer_urls.iter().flatten().any(|own| own == url));
        match (kind, members.get_mut(&id)) {
            (ADD, Some(member)) if new.is_promote => member.is_learner = false,
            (UPDATE, Some(member)) if is_new => member.peer_urls = new.peer_urls,
            (ADD | ADD_LEARNER, None) if !new.is_promote => {
                members.extend(stored.get(&id).cloned().or(is_new.then_some(new)).map(|member| (id, member)))
            }
            _ => {}
        }
    }
    Ok(members)
}
