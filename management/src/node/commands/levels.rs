//! Chooses and raises the format levels of volumes.
//!
//! An upgrade commits with the change of the volume's record. Each brick then copies the level into its identity, also after a crash
//! (`bricks/level.rs`). Programs that are too old cannot parse the record (`records/encoding.rs`), and their connections are refused
//! (`clients.rs`, `connections.rs`). So the checks here prevent an outage; the data does not depend on them.

use crate::node::context::{Context, Network, PEER_ALIVE, PEER_ANSWER, WithLevel, ask_over, exists};
use crate::protocol::{Ask, AskError, ClientStatus, UNKNOWN_REQUEST};
use crate::records::{BrickRecord, ClusterView, NodeRecord, VolumeRecord};
use anyhow::{Result, ensure};
use brickraft_driver::task;
use brickraft_engine::types::NodeId;
use brickraft_vocabulary::level::FormatLevel;
use futures_util::future::join_all;
use serde_json::{Value, json};
use std::time::Duration;

/// What stands in the way of a level, as lines for the operator.
#[derive(Default)]
struct Obstacles {
    too_old: Vec<String>,
    unreachable: Vec<String>,
}

/// Refuses `feature` if the volume was given a level below `needed`.
pub fn check_recorded(volume: &VolumeRecord, needed: FormatLevel, feature: &str) -> Result<()> {
    let (name, level) = (&volume.name, volume.format_level());
    ensure!(
        level >= needed || volume.recorded_level().is_none(),
        "{feature} needs format level {needed}, and volume {name} has level {level} (brickraft volume upgrade {name})"
    );
    Ok(())
}

pub async fn volume_upgrade(cx: &Context, name: &str, to: FormatLevel, force: bool, dry_run: bool) -> Result<Value> {
    let view = cx.cluster.read().await?;
    let volume = exists(&view, name)?;
    let from = volume.format_level();
    ensure!(to >= from, "volume {name} has format level {from}, and a level cannot be lowered");
    if to > volume.mount_level() {
        let Obstacles { mut too_old, unreachable } = obstacles(cx, &view, volume, to).await;
        too_old.extend(unreachable.into_iter().filter(|_| !force));
        ensure!(too_old.is_empty(), "not ready for format level {to}:\n  {}", too_old.join("\n  "));
    }
    let mut warning = None;
    if !dry_run {
        cx.cluster.commit_level(&volume.id, to).await?;
        tracing::info!(volume = name, %from, %to, "format level recorded");
        warning = wait_for_bricks(cx, &view, name, to).await;
    }
    Ok(json!({ "from": from, "to": to, "warning": warning }))
}

/// Prepares a volume for a feature of level 3. In 0.3.0 these needed no upgrade, so a volume without a recorded level gets it now.
pub async fn require_level_3(cx: &Context, name: &str, feature: &str) -> Result<()> {
    let (view, level) = (cx.cluster.read().await?, FormatLevel::V3);
    let volume = exists(&view, name)?;
    if volume.mount_level() >= level {
        return Ok(());
    }
    check_recorded(volume, level, feature)?;
    let too_old = obstacles(cx, &view, volume, level).await.too_old;
    ensure!(too_old.is_empty(), "{feature} needs format level {level}:\n  {}", too_old.join("\n  "));
    cx.cluster.commit_level(&volume.id, level).await
}

/// The level of a new volume: `wanted`, or the newest that all reachable servers support. A note explains a lower one.
pub async fn initial_level(cx: &Context, view: &ClusterView, wanted: Option<FormatLevel>) -> Result<(FormatLevel, Option<String>)> {
    let level = wanted.unwrap_or(FormatLevel::NEWEST).supported()?;
    let answers = pool_levels(cx, view).await.into_iter().filter_map(|(server, level)| Some((level.ok()?, &server.host)));
    let Some((lowest, host)) = answers.min().filter(|(lowest, _)| *lowest < level) else { return Ok((level, None)) };
    ensure!(wanted.is_none(), old_server(host, lowest));
    Ok((lowest, Some(format!("the volume has format level {lowest}, because {host} runs an older release (brickraft volume upgrade)"))))
}

/// Refuses `feature` while a reachable server that may become the leader does not support `level`.
pub async fn check_pool_level(cx: &Context, view: &ClusterView, level: FormatLevel, feature: &str) -> Result<()> {
    for (server, supported) in pool_levels(cx, view).await {
        let Ok(supported) = supported else { continue };
        ensure!(supported >= level, "{feature}: {}", old_server(&server.host, supported));
    }
    Ok(())
}

/// Refuses a server that could not run a brick of `level`.
pub async fn check_server_level(cx: &Context, view: &ClusterView, node: NodeId, level: FormatLevel) -> Result<()> {
    let Some(server) = view.nodes.get(&node).filter(|_| node != cx.node) else { return Ok(()) };
    let supported = level_at(&*cx.network, &server.address, PEER_ANSWER).await?;
    ensure!(supported >= level, "the volume has format level {level}, but {}", old_server(&server.host, supported));
    Ok(())
}

/// Refuses a new member that is too old for a volume.
pub async fn check_new_member(cx: &Context, address: &str) -> Result<()> {
    let view = cx.cluster.view();
    let Some((level, name)) = view.volumes.iter().map(|(name, volume)| (volume.format_level(), name)).max() else { return Ok(()) };
    let supported = level_at(&*cx.network.anonymous(), address, PEER_ANSWER).await?;
    ensure!(supported >= level, "volume {name} has format level {level}, but {}", old_server(address, supported));
    Ok(())
}

/// All servers count, with or without bricks: any may become the leader, which moves data and grants quotas.
async fn pool_levels<'a>(cx: &Context, view: &'a ClusterView) -> Vec<(&'a NodeRecord, Result<FormatLevel, AskError>)> {
    let others = cx.pool(view).filter(|server| server.id != cx.node);
    join_all(others.map(async |server| (server, level_at(&*cx.network, &server.address, PEER_ALIVE).await))).await
}

async fn obstacles(cx: &Context, view: &ClusterView, volume: &VolumeRecord, level: FormatLevel) -> Obstacles {
    let (mut found, mut old_mounts) = (Obstacles::default(), Vec::new());
    let ask = Ask::BrickClients { volume: volume.name.clone() };
    let mut silent = Vec::new();
    let bricks = volume.groups.concat();
    for (node, mounts) in cx.ask_servers::<Vec<WithLevel<ClientStatus>>>(view, bricks, &ask, PEER_ALIVE).await {
        silent.extend(mounts.is_err().then_some(node));
        let old = mounts.into_iter().flatten().filter(|mount| mount.format_level.is_some_and(|newest| newest < level));
        old_mounts.extend(old.map(|mount| mount.answer));
    }
    for (NodeRecord { id, host, .. }, supported) in pool_levels(cx, view).await {
        match supported {
            Ok(supported) if supported < level => found.too_old.push(old_server(host, supported)),
            Ok(_) if !silent.contains(id) => {}
            _ => found.unreachable.push(format!("server {host} does not answer; start it, or add `force` to go on without it")),
        }
    }
    let hosts = ClientStatus::hosts(&old_mounts);
    found.too_old.extend(hosts.map(|hosts| format!("mounts on {hosts} run an older release; upgrade brickraft there and mount again")));
    found
}

/// Waits until the bricks have stored `level`. The result names those that have not.
async fn wait_for_bricks(cx: &Context, view: &ClusterView, name: &str, level: FormatLevel) -> Option<String> {
    let stored = async |brick: &BrickRecord| loop {
        let ask = Ask::BrickExamine { path: brick.path.clone() };
        match cx.ask_node::<WithLevel<Value>>(view, brick.node, ask, PEER_ANSWER).await.map(|disk| disk.format_level) {
            Ok(Some(found)) if found < level => task::sleep(Duration::from_millis(50)).await,
            found => return found.is_ok(),
        }
    };
    let bricks = view.bricks.values().filter(|brick| brick.volume == name);
    let waits = bricks.map(async |brick| (brick, !brick.reset && task::timeout(PEER_ANSWER, stored(brick)).await.unwrap_or(false)));
    let late: Vec<String> = join_all(waits).await.iter().filter(|(_, is_done)| !is_done).map(|(brick, _)| brick.to_string()).collect();
    (!late.is_empty()).then(|| format!("these bricks will be upgraded when they are back: {}", late.join(", ")))
}

/// The newest level that the server at `address` supports. Releases before 0.3.0 are recognized by the requests that they know.
async fn level_at(network: &dyn Network, address: &str, timeout: Duration) -> Result<FormatLevel, AskError> {
    let ask = async |ask| match ask_over::<Value>(network, address, &ask, timeout).await {
        Err(AskError::Refused(why)) if why.ends_with(UNKNOWN_REQUEST) => Ok(None),
        answer => answer.map(Some),
    };
    match ask(Ask::Features).await? {
        Some(features) => Ok(FormatLevel::of_features(features.as_u64().unwrap_or(0))),
        None => Ok(ask(Ask::BrickClients { volume: String::new() }).await?.map_or(FormatLevel::V1, |_| FormatLevel::V2)),
    }
}

fn old_server(host: &str, supported: FormatLevel) -> String {
    format!("server {host} runs an older release, which supports format levels up to {supported}; upgrade it")
}
