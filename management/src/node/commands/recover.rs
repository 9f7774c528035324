//! `volume recover`: finds and examines a volume's bricks, and commits what [`crate::recovery`] makes of them.

use super::health::running_bricks;
use super::placement::REPLICA_MAX;
use super::replace::replaced_bricks;
use crate::geo::geo_key;
use crate::names::{check_name, split_brick};
use crate::node::bricks::AHEAD;
use crate::node::context::{Change, Context, Expect, PEER_ANSWER, find_node, unchanged};
use crate::node::controllers::policy_copies::{Holder, NewerCopy};
use crate::node::controllers::projects::records::ProjectRecords;
use crate::protocol::Ask;
use crate::records::{BrickRecord, ClusterView, NodeRecord, VolumeRecord, brick_key, group_key, node_key};
use crate::recovery::{Action, Examined, Found, Recovery, Report, plan};
use crate::survey::plain;
use anyhow::{Context as _, Result, bail, ensure};
use brickraft_brick::replica::BrickId;
use brickraft_engine::types::NodeId;
use brickraft_vocabulary::project::Projects;
use brickraft_volume::record::GROUPS_MAX;
use std::collections::{BTreeMap, VecDeque};

/// Directories that one recovery examines: twice the largest volume, since labels also name replaced bricks.
const DIRECTORIES_MAX: usize = 2 * GROUPS_MAX * REPLICA_MAX;

/// Attempts to examine all bricks while the records stay the same.
const TRIES_MAX: usize = 5;

/// Which servers answer; each is asked once.
type Reachable = BTreeMap<NodeId, bool>;

/// Plans the recovery, and carries it out if it still comes to the `agreed` decisions.
pub async fn volume_recover(
    cx: &Context,
    name: &str,
    (bricks, sources): (&[String], &[String]),
    force: bool,
    agreed: Option<&[(String, Action)]>,
) -> Result<Report> {
    check_name(name)?;
    let (view, found) = discover_at_rest(cx, name, bricks, sources).await?;
    let mut recovery = plan(name, &view, &found)?;
    let intact = found.iter().filter(|found| found.disk.as_ref().is_ok_and(|disk| disk.volume == recovery.volume.id));
    let holders = Vec::from_iter(intact.filter_map(|found| Some(Holder(found.node?, found.path.clone()))));
    let policies = NewerCopy::find(cx, &recovery.volume.id, &holders).await?;
    recovery.report.notes.extend(policies.as_ref().map(NewerCopy::describe));
    recovery.report.changes |= policies.is_some();
    let report = &recovery.report;
    let Some(agreed) = agreed.filter(|_| report.changes) else { return Ok(recovery.report) };
    let changed = "the volume has changed since the plan was shown; run the command again";
    ensure!(report.decisions() == agreed && report.diverged.is_empty() && (force || report.losses.is_empty()), changed);
    ensure!(commit_recovery(cx, &view, &recovery).await?, changed);
    tracing::warn!(volume = name, decisions = ?agreed, losses = ?report.losses, "recovered the volume's records from its bricks");
    for brick in recovery.bricks.iter().filter(|brick| recovery.overwritten.contains(&brick.id)) {
        let epoch = recovery.configs.get(&brick.group).map_or(0, |config| config.epoch);
        let discarded = cx.ask_node::<()>(&view, brick.node, Ask::BrickDiscard { brick: brick.id, epoch }, PEER_ANSWER).await;
        discarded.with_context(|| format!("the records were changed, but {brick} keeps its data; run the command again"))?;
    }
    if let Some(policies) = policies {
        policies.apply(cx, &recovery.volume).await.context("the quotas and schedules are not recovered yet; run the command again")?;
    }
    if !recovery.report.losses.is_empty() {
        // The chosen copy may be older than the projects.
        let all = |projects: &Projects| projects.iter().map(|(_, project)| project.clone()).collect();
        let relabelled = ProjectRecords::default().relabel(cx, &recovery.volume.id, all).await;
        relabelled.context("the volume is recovered, but its quotas may miss files; run `volume check`")?;
    }
    recovery.report.applied = true;
    Ok(recovery.report)
}

/// The records and the bricks at one moment. A brick that follows a failover meanwhile would look newer than the records.
async fn discover_at_rest(cx: &Context, name: &str, bricks: &[String], sources: &[String]) -> Result<(ClusterView, Vec<Found>)> {
    let state = |view: &ClusterView| {
        let volume = view.volumes.get(name);
        let groups = volume.into_iter().flat_map(VolumeRecord::group_numbers).map(|group| view.revision(&group_key(name, group)));
        (volume.map(|volume| volume.buckets.version), groups.collect::<Vec<_>>())
    };
    let mut view = cx.cluster.read().await?;
    for _ in 0..TRIES_MAX {
        let found = discover(cx, &view, name, bricks, sources).await?;
        let before = std::mem::replace(&mut view, cx.cluster.read().await?);
        if state(&before) == state(&view) {
            return Ok((view, found));
        }
    }
    bail!("the records of volume {name} keep changing, so it seems to be in use; see `brickraft status`, and try again")
}

/// Examines the named directories and those in the store, then all that their labels name.
async fn discover(cx: &Context, view: &ClusterView, name: &str, bricks: &[String], sources: &[String]) -> Result<Vec<Found>> {
    let mut queue = VecDeque::new();
    for (brick, chosen) in sources.iter().map(|brick| (brick, true)).chain(bricks.iter().map(|brick| (brick, false))) {
        let (host, path) = split_brick(brick)?;
        let (node, name) = (Some(find_node(cx, view, host).await?), format!("{host}:{path}"));
        queue.push_back(Found { name, node, host: host.to_owned(), path, expected: None, chosen, disk: Err(String::new()) });
    }
    for brick in view.bricks.values().filter(|brick| brick.volume == name) {
        queue.push_back(expected_at(cx, view, brick, view.nodes.get(&brick.node)).await);
    }
    let (mut found, mut reachable) = (Vec::<Found>::new(), Reachable::new());
    let same_place = |a: &Found, b: &Found| a.path == b.path && a.node == b.node && (a.node.is_some() || a.host == b.host);
    while let Some(mut next) = queue.pop_front() {
        if found.iter().any(|known| same_place(known, &next)) {
            continue;
        }
        ensure!(found.len() < DIRECTORIES_MAX, "the bricks' labels name more than {DIRECTORIES_MAX} directories");
        next.disk = match next.node {
            Some(node) => examine(cx, view, node, &next.path, &mut reachable).await,
            None => Err(format!("its server is not in the cluster (brickraft peer probe {})", next.host)),
        };
        if let (Err(why), None) = (&next.disk, next.expected) {
            bail!("{}: {why}", next.name);
        }
        if let Some(label) = next.disk.as_ref().ok().and_then(|disk| disk.label.as_ref()).filter(|label| label.volume.name == name) {
            let is_new = |brick: &&BrickRecord| !found.iter().chain(&queue).any(|f| f.expected == Some(brick.id) && f.path == brick.path);
            let server = |brick: &BrickRecord| label.servers.iter().find(|server| server.id == brick.node);
            for brick in label.bricks.iter().filter(is_new).collect::<Vec<_>>() {
                queue.push_back(expected_at(cx, view, brick, server(brick)).await);
            }
        }
        found.push(next);
    }
    for brick in fallbacks(cx, view, name, &found).await? {
        let mut next = expected_at(cx, view, &brick, view.nodes.get(&brick.node)).await;
        if let Some(node) = next.node.filter(|_| !found.iter().any(|known| same_place(known, &next))) {
            next.disk = examine(cx, view, node, &next.path, &mut reachable).await;
            found.extend(next.disk.as_ref().is_ok_and(|disk| disk.brick == brick.id).then_some(next));
        }
    }
    Ok(found)
}

/// The replaced bricks of the groups of which no copy in sync was found.
async fn fallbacks(cx: &Context, view: &ClusterView, name: &str, found: &[Found]) -> Result<Vec<BrickRecord>> {
    let Some(volume) = view.volumes.get(name) else { return Ok(Vec::new()) };
    let is_found = |id: &BrickId| found.iter().any(|found| found.disk.as_ref().is_ok_and(|disk| disk.brick == *id && disk.has_data()));
    let is_needed = |brick: &BrickRecord| view.group(name, brick.group).is_some_and(|config| !config.in_sync.iter().any(is_found));
    let replaced = cx.cluster.records_below::<BrickRecord>(&replaced_bricks(&volume.id), 0).await?;
    Ok(replaced.into_iter().map(|(_, brick)| brick).filter(is_needed).collect())
}

/// Where a recorded brick should be: on its server, or on the one that has that server's address or name now.
async fn expected_at(cx: &Context, view: &ClusterView, brick: &BrickRecord, server: Option<&NodeRecord>) -> Found {
    let same = cx.pool(view).find(|node| node.id == brick.node);
    let same = same.or_else(|| cx.pool(view).find(|node| server.is_some_and(|server| server.address == node.address)));
    let node = match same {
        Some(node) => Some(node.id),
        None => find_node(cx, view, &brick.host).await.ok(),
    };
    let (host, path) = (brick.host.clone(), brick.path.clone());
    Found { name: brick.to_string(), node, host, path, expected: Some(brick.id), chosen: false, disk: Err(String::new()) }
}

async fn examine(cx: &Context, view: &ClusterView, node: NodeId, path: &str, reachable: &mut Reachable) -> Result<Examined, String> {
    let is_up = match reachable.get(&node) {
        Some(known) => *known,
        None => cx.is_up(view, node).await,
    };
    reachable.insert(node, is_up);
    if !is_up {
        return Err("its server does not answer".into());
    }
    cx.ask_node(view, node, Ask::BrickExamine { path: path.to_owned() }, PEER_ANSWER).await.map_err(|e| plain(&format!("{e:#}")))
}

/// The volume's bricks that can be examined. Fails if one is newer than the records, on which nothing may be moved or
/// removed then.
pub async fn examine_volume(cx: &Context, view: &ClusterView, volume: &VolumeRecord) -> Result<BTreeMap<BrickId, Examined>> {
    examine_bricks(cx, view, volume.groups.iter().flatten()).await
}

/// Refuses to take bricks out of their groups while any copy there is newer than the records: an older one would become the source.
/// The disks of those that leave are not read, since they may hang.
pub async fn check_removal(cx: &Context, view: &ClusterView, volume: &VolumeRecord, leaving: &[BrickId]) -> Result<()> {
    let groups = volume.groups.iter().filter(|group| group.iter().any(|id| leaving.contains(id)));
    examine_bricks(cx, view, groups.flatten().filter(|id| !leaving.contains(id))).await?;
    check_none_is_held_offline(cx, view, leaving.to_vec()).await
}

async fn examine_bricks(cx: &Context, view: &ClusterView, ids: impl Iterator<Item = &BrickId>) -> Result<BTreeMap<BrickId, Examined>> {
    let (mut disks, mut reachable) = (BTreeMap::new(), Reachable::new());
    for brick in ids.filter_map(|id| view.bricks.get(id)) {
        let Ok(disk) = examine(cx, view, brick.node, &brick.path, &mut reachable).await else { continue };
        // The records may have moved on since `view` was read.
        let is_ahead = disk.is_ahead_of(brick, view) && disk.is_ahead_of(brick, &cx.cluster.read().await?);
        ensure!(!is_ahead, newer_than_records(brick));
        disks.extend((disk.brick == brick.id).then_some((brick.id, disk)));
    }
    // `Examined` lacks the generation of a brick's settings.
    check_none_is_held_offline(cx, view, disks.keys().copied().collect()).await?;
    Ok(disks)
}

/// Fails if its server keeps one of these bricks offline because it is newer than the records.
async fn check_none_is_held_offline(cx: &Context, view: &ClusterView, ids: Vec<BrickId>) -> Result<()> {
    let running = running_bricks(cx, view, ids.clone()).await;
    let waits = |id: &&BrickId| running.get(id).is_some_and(|brick| brick.error.as_deref() == Some(AHEAD));
    match ids.iter().filter(waits).find_map(|id| view.bricks.get(id)) {
        Some(brick) => bail!(newer_than_records(brick)),
        None => Ok(()),
    }
}

fn newer_than_records(brick: &BrickRecord) -> String {
    format!("{brick} is newer than the store's records of it; first run: brickraft volume recover {}", brick.volume)
}

async fn commit_recovery(cx: &Context, view: &ClusterView, recovery: &Recovery) -> Result<bool> {
    let (volume, name) = (&recovery.volume, &recovery.volume.name);
    let mut changes = vec![Change::put_volume(volume)];
    changes.extend(recovery.configs.iter().map(|(group, config)| Change::put(group_key(name, *group), config)));
    changes.extend(recovery.servers.iter().map(|server| Change::put(node_key(server.id), server)));
    let moved = recovery.bricks.iter().filter(|brick| view.bricks.get(&brick.id) != Some(brick));
    changes.extend(moved.map(|brick| Change::put(brick_key(brick.id), brick)));
    let left = view.bricks.values().filter(|old| old.volume == *name && recovery.bricks.iter().all(|brick| brick.id != old.id));
    changes.extend(left.map(|old| Change::Delete(brick_key(old.id))));
    let stored_groups = view.volumes.get(name).into_iter().flat_map(VolumeRecord::group_numbers);
    let removed = stored_groups.filter(|group| volume.groups.get(*group).is_none_or(Vec::is_empty));
    changes.extend(removed.map(|group| Change::Delete(group_key(name, group))));
    if let Some(mut session) = view.geo.get(&volume.id).cloned() {
        if recovery.ends_session {
            changes.push(Change::Delete(geo_key(&volume.id)));
        } else if !recovery.report.losses.is_empty() {
            session.note_loss();
            changes.push(Change::Put(geo_key(&volume.id), serde_json::to_vec(&session)?));
        }
    }
    let keys = changes.iter().map(|(Change::Put(key, _) | Change::Delete(key))| key);
    let expect: Vec<Expect> = keys.map(|key| unchanged(view, key)).collect();
    cx.cluster.commit(&expect, changes).await
}
