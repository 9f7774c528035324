//! Reads and writes the records of snapshots, and converts them to and from markers.

use crate::node::context::{BATCH_MAX, Change, Context, all_records, unchanged};
use crate::records::{ClusterView, VolumeRecord};
use crate::snapshot::{NewSnapshot, Origin, SnapshotRecord, SnapshotState, snapshot_key};
use anyhow::Result;
use brickraft_engine::kv::types::RangeRequest;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::leases::MARGIN;
use brickraft_vocabulary::project::PROJECTS_MAX;
use brickraft_vocabulary::snapshot::{Cut, Marker};
use std::sync::Arc;

pub const CONFLICT: &str = "the records of the snapshots were changed concurrently; try again";

/// [`Marker::details`], in JSON: the UUID, the path, the directory, the description and the origin.
type Details = (String, String, Gfid, String, Origin);

/// A view with all writes to volumes, groups, projects and snapshots that have returned. Unlike a read, it parses no records.
pub async fn current_view(cx: &Context) -> Result<Arc<ClusterView>> {
    let keys = cx.cluster.range(&RangeRequest { keys_only: true, ..all_records() }).await?;
    let is_relevant =
        |key: &[u8]| ["snapshot/", "project/", "group/", "geo/", "volume/"].iter().any(|kind| key.starts_with(kind.as_bytes()));
    let newest = keys.iter().filter(|kv| is_relevant(&kv.key)).max_by_key(|kv| kv.mod_revision);
    let has_newest = |view: &ClusterView| newest.is_some_and(|kv| view.revision(&String::from_utf8_lossy(&kv.key)) >= kv.mod_revision.0);
    Ok(if cx.cluster.wait_for(MARGIN, &has_newest).await { cx.cluster.view() } else { Arc::new(cx.cluster.read().await?) })
}

/// Writes a record. Earlier releases ignore its key, so it needs no envelope.
pub fn put(volume: &VolumeRecord, record: &SnapshotRecord) -> Change {
    Change::Put(snapshot_key(&volume.id, record.cut), serde_json::to_vec(record).expect("plain data"))
}

pub fn in_state(record: &SnapshotRecord, state: SnapshotState) -> SnapshotRecord {
    let mut record = record.clone();
    record.state = state;
    record
}

/// Whether these records fill a transaction.
pub fn is_full(batch: &[SnapshotRecord]) -> bool {
    batch.len() >= BATCH_MAX || batch.iter().map(|record| record.projects.len()).sum::<usize>() >= PROJECTS_MAX
}

pub fn batches(mut rest: &[SnapshotRecord]) -> impl Iterator<Item = &[SnapshotRecord]> {
    std::iter::from_fn(move || rest.split_off(..(1..=rest.len()).find(|len| *len == rest.len() || is_full(&rest[..*len]))?))
}

/// Writes records in batches. False: one has changed since `view`, and only the earlier batches were written.
pub async fn commit(cx: &Context, view: &ClusterView, volume: &VolumeRecord, records: &[SnapshotRecord]) -> Result<bool> {
    for batch in batches(records) {
        let expect: Vec<_> = batch.iter().map(|record| unchanged(view, &snapshot_key(&volume.id, record.cut))).collect();
        if !cx.cluster.commit(&expect, batch.iter().map(|record| put(volume, record)).collect()).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Removes records, unless they have changed since `view`.
pub async fn remove(cx: &Context, view: &ClusterView, volume_id: &str, cuts: &[Cut]) -> Result<()> {
    for batch in cuts.chunks(BATCH_MAX) {
        let keys = batch.iter().map(|cut| snapshot_key(volume_id, *cut));
        let (expect, changes): (Vec<_>, _) = keys.map(|key| (unchanged(view, &key), Change::Delete(key))).unzip();
        cx.cluster.commit(&expect, changes).await?;
    }
    Ok(())
}

pub fn to_marker(record: &SnapshotRecord) -> (Cut, Marker) {
    let SnapshotRecord { name, id, cut, path, dir, projects, created, description, origin, .. } = record.clone();
    let details = serde_json::to_vec::<Details>(&(id, path, dir, description, origin)).expect("plain data").into();
    (cut, Marker { name, created, projects, details })
}

/// A damaged marker has no details, and counts as a snapshot of the volume.
pub fn from_marker(volume: &VolumeRecord, (cut, marker): (Cut, Marker)) -> SnapshotRecord {
    let mut record = SnapshotRecord::new(&volume.name, NewSnapshot::new(&marker.name, "/", Origin::User), cut, (new_id(), marker.created));
    if let Ok(details) = serde_json::from_slice::<Details>(&marker.details) {
        (record.id, record.path, record.dir, record.description, record.origin) = details;
    }
    record.projects = marker.projects;
    record
}

/// A random UUID.
pub fn new_id() -> String {
    let hex = format!("{:032x}", brickraft_driver::random::<u128>());
    format!("{}-{}-4{}-8{}-{}", &hex[..8], &hex[8..12], &hex[13..16], &hex[17..20], &hex[20..])
}
