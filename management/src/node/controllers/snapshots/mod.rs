//! Takes and deletes [snapshots](brickraft_vocabulary::snapshot). The functions here work on any server.
//!
//! A snapshot has a record in the store and a marker in each group. Each step is in the record first:
//!
//! | record | markers |
//! |---|---|
//! | creating | are added as pending while all groups are held (`barrier`), and synced |
//! | ready | become ready, and are copied to new groups |
//! | deleting | become deleted. When all groups have freed the space they go, and then the record |
//!
//! The store's leader does that in rounds (`coordinator`). Each round first repairs what a crash or a restored store has left (`reconcile`),
//! and then takes the requested snapshots together (`plan`).

mod barrier;
pub mod coordinator;
pub mod groups;
pub(super) mod plan;
mod reconcile;
mod records;
mod space;

pub use records::{current_view, put};

use crate::node::context::{Context, PEER_ANSWER, TRIES_MAX, exists};
use crate::protocol::ANSWER_TIMEOUT;
use crate::records::{ClusterView, VolumeRecord};
use crate::snapshot::{NewSnapshot, SnapshotRecord, SnapshotRequest, SnapshotState};
use anyhow::{Context as _, Result, bail};
use brickraft_driver::task;
use brickraft_server::SnapshotCall;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::snapshot::Cut;
use futures_util::future::join_all;
use groups::Groups;
use std::collections::{BTreeMap, BTreeSet};

/// The ready snapshot with this name.
pub fn find<'a>(view: &'a ClusterView, volume: &str, name: &str) -> Result<&'a SnapshotRecord> {
    let found = view.snapshots.get(&exists(view, volume)?.id).and_then(|snapshots| snapshots.named(name));
    found.with_context(|| format!("Snapshot {name} of volume {volume} does not exist (brickraft volume snapshot list {volume})"))
}

/// Adds the hold of geo-replication, which follows from the session's record.
pub fn with_all_holds(view: &ClusterView, record: &SnapshotRecord) -> SnapshotRecord {
    let is_held = view.volumes.get(&record.volume).is_some_and(|volume| crate::geo::holds(view, &volume.id, &record.name));
    let mut record = record.clone();
    record.holds.extend(is_held.then(|| "geo-replication".into()));
    record
}

/// Has the leader take a snapshot. After an error it may still appear.
pub async fn create(cx: &Context, volume: &str, snapshot: NewSnapshot) -> Result<SnapshotRecord> {
    let (leader, request) =
        (cx.remote_leader().await?.unwrap_or(cx.node), SnapshotRequest::SnapshotCreate { volume: volume.into(), snapshot });
    let created: Vec<SnapshotRecord> = cx.ask_json(&cx.cluster.view(), leader, &request, ANSWER_TIMEOUT).await?;
    created.into_iter().next().context("the leader's answer is empty")
}

/// Deletes snapshots, and returns those that existed. Groups that are down hear of it later.
pub async fn delete(cx: &Context, volume: &str, names: &[String]) -> Result<Vec<SnapshotRecord>> {
    let (names, mut deleted) = (BTreeSet::from_iter(names), BTreeMap::new());
    for _ in 0..TRIES_MAX {
        let view = current_view(cx).await?;
        let (volume, mut changed) = (exists(&view, volume)?, Vec::new());
        for record in view.snapshots_of(&volume.id).ready().into_iter().filter(|record| names.contains(&record.name)) {
            if let Some(holder) = with_all_holds(&view, record).holds.first() {
                bail!("Snapshot {} is in use by {holder}; wait until that ends, or stop it", record.name);
            }
            changed.push(records::in_state(record, SnapshotState::Deleting));
        }
        deleted.extend(changed.iter().map(|record| (record.cut, record.clone())));
        if records::commit(cx, &view, volume, &changed).await? {
            let (groups, call) = (Groups::of(cx, &view, volume), SnapshotCall::Delete(deleted.keys().copied().collect()));
            let marks = groups.primaries.iter().filter(|_| !deleted.is_empty()).map(|primary| groups.call(primary, call.clone()));
            let _ = task::timeout(PEER_ANSWER, join_all(marks)).await;
            return Ok(deleted.into_values().collect());
        }
    }
    bail!("the snapshots of volume {volume} keep being changed concurrently; try again")
}

/// The snapshots from which mounts still read, oldest first.
pub async fn pinned(cx: &Context, view: &ClusterView, volume: &VolumeRecord) -> Result<Vec<Cut>> {
    let (groups, home) = (Groups::of(cx, view, volume), volume.buckets.group_of(Gfid::ROOT.bucket()));
    let primary = groups.primaries.iter().find(|primary| primary.group == home).context("the volume has no root")?;
    Ok(groups.call(primary, SnapshotCall::List(Vec::new())).await?.pinned)
}

/// Keeps a snapshot from being deleted. `holder` completes "is in use by".
pub async fn hold(cx: &Context, volume: &str, name: &str, holder: &str) -> Result<SnapshotRecord> {
    change_holds(cx, volume, name, |holds| holds.insert(holder.to_owned())).await?
}

/// `edit` returns whether it has changed anything. The inner error says that the snapshot does not exist.
async fn change_holds(
    cx: &Context,
    volume: &str,
    name: &str,
    edit: impl Fn(&mut BTreeSet<String>) -> bool,
) -> Result<Result<SnapshotRecord>> {
    for _ in 0..TRIES_MAX {
        let view = current_view(cx).await?;
        let mut found = find(&view, volume, name).cloned();
        let Ok(record) = &mut found else { return Ok(found) };
        if !edit(&mut record.holds) || records::commit(cx, &view, exists(&view, volume)?, std::slice::from_ref(record)).await? {
            return Ok(found);
        }
    }
    bail!("Snapshot {name} keeps being changed concurrently; try again")
}
