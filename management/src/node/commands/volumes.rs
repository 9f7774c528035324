//! `volume create`, `start`, `stop`, `delete`, `info`, and what a mount asks.

use super::health::{ask_primaries, running_bricks, volume_clients, volume_status};
use super::levels::initial_level;
use super::options::{apply_root_owner, note};
use super::placement::{REPLICA_MAX, check_placement, new_volume, place_bricks, prepare_bricks, release_bricks};
use crate::names::check_name;
use crate::node::context::{Change, Context, Expect, TRIES_MAX, brick_names, exists, is_refusal, select, unchanged, view_without_servers};
use crate::node::controllers::primaries::first_configs;
use crate::node::controllers::walks::check_progress;
use crate::node::security::who_may_mount;
use crate::protocol::{BrickStatus, ClientStatus, VolumeInfo, VolumeView};
use crate::records::{BrickRecord, ClusterView, VolumeRecord, VolumeStatus, brick_key, group_key, node_key, volume_key};
use anyhow::{Result, bail, ensure};
use brickraft_brick::replica::{AdminRequest, BrickId, GroupInfo};
use brickraft_driver::task;
use brickraft_engine::types::NodeId;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_volume::options::SHARD;
use brickraft_volume::record::GROUPS_MAX;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long `volume start` waits for bricks that are on their way.
const START: Duration = Duration::from_secs(8);
/// How many of those that do not come up it names.
const LATE_NAMED_MAX: usize = 10;
/// How long `volume stop` waits for the bricks to sync their disks.
const STOP: Duration = Duration::from_secs(8);
/// How long it waits before that for the groups' checkpoints. A volume that is being written has changes after each.
const CHECKPOINT: Duration = Duration::from_secs(3);

pub async fn volume_create(
    cx: &Context,
    name: &str,
    replica: usize,
    bricks: &[String],
    force: bool,
    level: Option<FormatLevel>,
) -> Result<Value> {
    check_name(name)?;
    ensure!(!bricks.is_empty(), "volume create: {name}: no bricks named");
    ensure!((1..=REPLICA_MAX).contains(&replica), "replica count should be from 1 to {REPLICA_MAX}");
    ensure!(
        bricks.len().is_multiple_of(replica),
        "number of bricks is not a multiple of replica count ({} bricks, replica {replica})",
        bricks.len()
    );
    let groups = bricks.len() / replica;
    ensure!(groups <= GROUPS_MAX, "{groups} replica groups are too many for a volume: at most {GROUPS_MAX}");
    let view = cx.cluster.read().await?;
    ensure!(!view.volumes.contains_key(name), "Volume {name} already exists (brickraft volume info {name})");
    view.check_supported(name)?;
    let volume_id = format!("{:032x}", brickraft_driver::random::<u128>());
    let mut records = place_bricks(cx, &view, name, bricks).await?;
    // As GlusterFS has it: neighbours are copies of each other.
    records.iter_mut().enumerate().for_each(|(at, brick)| brick.group = at / replica);
    check_placement(cx, &view, &records, force)?;
    let nodes: BTreeSet<NodeId> = records.iter().map(|b| b.node).collect();
    let (level, why_lower) = initial_level(cx, &view, level).await?;
    let reason = why_lower.as_ref().map(|why| format!(", but {why}")).unwrap_or_default();
    ensure!(groups == 1 || level >= FormatLevel::V2, "several replica groups need format level 2{reason}");
    let prepared = prepare_bricks(cx, &view, &volume_id, records, force, level).await?;
    let mut volume = new_volume(volume_id.clone(), name, &prepared);
    volume.options.extend((groups > 1 && level >= FormatLevel::V3).then(|| (SHARD.to_owned(), "on".to_owned())));
    volume.raise_format_level(level);
    let mut changes = vec![Change::put_volume(&volume)];
    changes.extend(first_configs(&view, &volume, &prepared).iter().map(|(group, config)| Change::put(group_key(name, *group), config)));
    changes.extend(prepared.iter().map(|b| Change::put(brick_key(b.id), b)));
    // Its servers may have been detached meanwhile.
    let known = nodes.iter().map(|&node| node_key(node)).filter(|key| view.revision(key) != 0);
    let mut expect: Vec<Expect> = known.map(|key| unchanged(&view, &key)).collect();
    expect.push(Expect::Absent(volume_key(name)));
    let committed = cx.cluster.commit(&expect, changes).await;
    if is_refusal(&committed) || matches!(committed, Ok(false)) {
        release_bricks(cx, &view, &volume_id, &prepared).await;
    }
    if !committed? {
        let other = cx.cluster.read().await?.volumes.contains_key(name);
        ensure!(!other, "Volume {name} already exists (brickraft volume info {name})");
        bail!("the pool has changed meanwhile; look at `brickraft peer status`, and try again");
    }
    let warning = (replica == 2 && view.nodes.len() == 2).then_some(
        "with two servers, losing either stops writes; probe a third server (it needs no bricks) before you rely on this volume",
    );
    let notes: Vec<String> = [warning.map(String::from), why_lower].into_iter().flatten().collect();
    Ok(json!({ "warning": note(&notes), "mounts": who_may_mount(volume.options()) }))
}

pub async fn volume_start(cx: &Context, name: &str, force: bool) -> Result<Value> {
    let start = |volume: &mut VolumeRecord| {
        ensure!(volume.status != VolumeStatus::Started || force, "Volume {name} already started");
        volume.status = VolumeStatus::Started;
        Ok(volume.clone())
    };
    let volume = cx.cluster.change_volume(name, start).await?;
    let warning = match late_bricks(cx, name).await {
        None => apply_root_owner(cx, &volume).await,
        late => late,
    };
    Ok(json!({ "warning": warning }))
}

/// Waits until the bricks of a volume that was just started have every copy in sync. Returns a warning about the others.
async fn late_bricks(cx: &Context, name: &str) -> Option<String> {
    let asked = brickraft_driver::now();
    loop {
        let status = volume_status(cx, Some(name)).await.unwrap_or_default();
        let bricks = status.first().map_or(&[][..], |v| v.bricks.as_slice());
        let is_late = |b: &&BrickStatus| !b.online || !matches!(b.state.as_str(), "primary" | "in sync");
        let late: Vec<&BrickStatus> = bricks.iter().filter(is_late).collect();
        if late.is_empty() && !bricks.is_empty() {
            return None;
        }
        // One that failed is tried again, but not soon.
        if brickraft_driver::since(asked) >= START || (!late.is_empty() && late.iter().all(|b| b.error.is_some())) {
            let state = |b: &&BrickStatus| match &b.error {
                Some(why) => format!("{} is not up: {why}", b.name),
                None => format!("{} is {}", b.name, if b.online { &b.state } else { "not up" }),
            };
            let rest = (late.len() > LATE_NAMED_MAX).then(|| format!("and {} more", late.len() - LATE_NAMED_MAX));
            let states: Vec<String> = late.iter().take(LATE_NAMED_MAX).map(state).chain(rest).collect();
            return Some(format!("{} (brickraft volume status {name})", states.join("; ")));
        }
        task::sleep(Duration::from_millis(100)).await;
    }
}

pub async fn volume_stop(cx: &Context, name: &str) -> Result<Value> {
    let clients = volume_clients(cx, name).await.unwrap_or_default();
    let _ = task::timeout(CHECKPOINT, checkpoint(cx, name)).await;
    let stop = |volume: &mut VolumeRecord| {
        ensure!(volume.status == VolumeStatus::Started, "Volume {name} is not in the started state");
        volume.status = VolumeStatus::Stopped;
        Ok(volume.groups.concat())
    };
    let bricks = cx.cluster.change_volume(name, stop).await?;
    let hosts = ClientStatus::hosts(&clients);
    let warning = hosts.map(|hosts| format!("it is mounted on {hosts}: calls fail there until it is started again"));
    let notes: Vec<String> = warning.into_iter().chain(wait_until_closed(cx, &bricks).await).collect();
    Ok(json!({ "warning": note(&notes) }))
}

/// Empties the journals of the groups that are in sync. At the next start no heal then takes damage for a change that a brick has missed.
async fn checkpoint(cx: &Context, name: &str) -> Result<()> {
    let is_pending = |group: &GroupInfo| group.dirty_buckets > 0 && group.config.in_sync.len() == group.config.members.len();
    let mut report = ask_primaries(cx, name, AdminRequest::Heal).await?;
    while report.groups.iter().any(is_pending) {
        task::sleep(Duration::from_millis(20)).await;
        report = ask_primaries(cx, name, AdminRequest::Info).await?;
    }
    Ok(())
}

/// Waits for those bricks of a stopped volume whose servers answer. Returns a warning if some are still open.
async fn wait_until_closed(cx: &Context, bricks: &[BrickId]) -> Option<String> {
    let (asked, mut open) = (brickraft_driver::now(), bricks.to_vec());
    loop {
        let running = running_bricks(cx, &cx.cluster.view(), open.clone()).await;
        open.retain(|id| running.get(id).is_some_and(|brick| brick.error.is_none() || brick.stalled_ms > 0));
        if open.is_empty() {
            return None;
        }
        if brickraft_driver::since(asked) >= STOP {
            return Some(format!("{} of its bricks are still syncing; their servers log `brick stopped` when that ends", open.len()));
        }
        task::sleep(Duration::from_millis(20)).await;
    }
}

pub async fn volume_delete(cx: &Context, name: &str) -> Result<Value> {
    // Another administrator may start it meanwhile, or set an option.
    for _ in 0..TRIES_MAX {
        let view = cx.cluster.read().await?;
        let volume = exists(&view, name)?;
        ensure!(
            volume.status != VolumeStatus::Started,
            "Volume {name} has been started. Volume needs to be stopped before deletion (brickraft volume stop {name})"
        );
        let snapshots = view.snapshots_of(&volume.id).ready().len();
        ensure!(
            snapshots == 0,
            "Volume {name} has {snapshots} snapshot(s); delete them first (brickraft volume snapshot delete volume {name})"
        );
        let bricks: Vec<BrickRecord> = view.bricks.values().filter(|b| b.volume == name).cloned().collect();
        let keys = (0..volume.groups.len()).map(|g| group_key(name, g)).chain(bricks.iter().map(|b| brick_key(b.id)));
        let changes = [volume_key(name), crate::node::controllers::policy_copies::version_key(&volume.id)]
            .into_iter()
            .chain(keys)
            .map(Change::Delete)
            .collect();
        if cx.cluster.commit(&[unchanged(&view, &volume_key(name))], changes).await? {
            release_bricks(cx, &view, &volume.id, &bricks).await;
            super::writers::remove_all(cx, &volume.id).await.unwrap_or_else(|e| tracing::warn!("the records of its writers stay: {e:#}"));
            for top in
                [crate::node::controllers::projects::former_quotas::directory(&volume.id), super::replace::replaced_bricks(&volume.id)]
            {
                cx.cluster.delete_below(&top).await.unwrap_or_else(|e| tracing::warn!("the records below {top} stay: {e:#}"));
            }
            return Ok(json!({}));
        }
    }
    bail!("Volume {name} keeps being changed concurrently; try again")
}

pub async fn volume_info(cx: &Context, name: Option<&str>) -> Result<Vec<Value>> {
    let view = cx.cluster.read().await?;
    let volumes = select(&view, name)?.into_iter();
    let info = |volume| {
        let progress = check_progress(&view, &volume);
        let mut info = serde_json::to_value(VolumeInfo { bricks: brick_names(&view, volume.groups.concat()), volume })?;
        if let Some(progress) = progress {
            info["check_progress"] = serde_json::to_value(progress)?;
        }
        Ok(info)
    };
    volumes.map(info).collect()
}

/// Waits until a mount that knows `epoch` of `group` has something to learn, or its watch ends.
pub async fn wait_for_epoch(cx: &Context, name: &str, group: usize, epoch: u64) {
    let changed = |view: &ClusterView| {
        let is_started = view.volumes.get(name).is_some_and(|volume| volume.status == VolumeStatus::Started);
        !is_started || view.group(name, group).is_none_or(|config| config.epoch > epoch)
    };
    cx.cluster.wait_for(brickraft_volume::network::WATCH, &changed).await;
}

/// From what this server last saw: a mount asks exactly when the majority may be away, and bricks refuse old epochs.
pub fn volume_view(cx: &Context, name: &str) -> Result<VolumeView> {
    let view = cx.cluster.view();
    Ok(VolumeView { servers: cx.pool(&view).map(|n| n.address.clone()).collect(), ..view_without_servers(&view, name)? })
}
