//! Chooses and raises the format levels of volumes.
//!
//! An upgrade commits with the change of the volume's record. Each brick then copies the level into its identity, also after a crash
//! (`bricks/level.rs`). Programs that are too old cannot parse the record (`records/encoding.rs`), and their connections are refused
//! (`clients.rs`, `connections.rs`). So the checks here prevent an outage; the data does not depend on them.

use super::access::{self, Caller};
use super::admin::{Admin, PEER_ALIVE, PEER_ANSWER};
use super::cluster::{Change, Cluster, Expect};
use super::options::TRIES_MAX;
use super::platform::Network;
use super::volumes::exists;
use crate::level::LevelRequest;
use crate::node::platform::ask_over;
use crate::protocol::{Ask, AskError, ClientStatus, UNKNOWN_REQUEST};
use crate::records::{BrickRecord, ClusterView, NodeRecord, VolumeRecord, encoding, project_key, volume_key};
use anyhow::{Context, Result, bail, ensure};
use brickraft_driver::task;
use brickraft_engine::types::NodeId;
use brickraft_vocabulary::level::FormatLevel;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::time::Duration;

/// Project records that one transaction rewrites.
const BATCH_MAX: usize = 64;

/// An answer about a mount or a brick, with its level. Servers before 0.4.0 report none.
#[derive(Serialize, Deserialize)]
pub(super) struct WithLevel<T> {
    #[serde(flatten)]
    pub answer: T,
    pub format_level: Option<FormatLevel>,
}

/// What stands in the way of a level, as lines for the operator.
#[derive(Default)]
struct Obstacles {
    too_old: Vec<String>,
    unreachable: Vec<String>,
}

/// Refuses `feature` if the volume was given a level below `needed`.
pub(super) fn check_recorded(volume: &VolumeRecord, needed: FormatLevel, feature: &str) -> Result<()> {
    let (name, level) = (&volume.name, volume.format_level());
    ensure!(
        level >= needed || volume.recorded_level().is_none(),
        "{feature} needs format level {needed}, and volume {name} has level {level} (brickraft volume upgrade {name})"
    );
    Ok(())
}

/// Raises the level in the records of the volume with this id. It can be repeated after a failure.
///
/// The projects' records are rewritten too, because a leader of 0.3.0 deletes those that it can read if it cannot read their volume.
pub(super) async fn commit_level(cluster: &Cluster, id: &str, level: FormatLevel) -> Result<()> {
    'retry: for _ in 0..TRIES_MAX {
        let view = cluster.read().await?;
        let mut volume = view.volumes.values().find(|volume| volume.id == id).context("the volume was deleted")?.clone();
        volume.raise_format_level(level);
        let unchanged = |key: &str| Expect::At(key.to_owned(), view.revision(key));
        let (mut expect, mut changes) = (vec![unchanged(&volume_key(&volume.name))], vec![Change::put_volume(&volume)]);
        for (project, record) in view.projects_of(id).iter().filter(|_| level >= FormatLevel::V4) {
            expect.push(unchanged(&project_key(id, project)));
            changes.push(Change::put(project_key(id, project), &encoding::at_level(volume.format_level(), record)));
        }
        for (expect, changes) in expect.chunks(BATCH_MAX).zip(changes.chunks(BATCH_MAX)) {
            if !cluster.commit(expect, changes.to_vec()).await? {
                continue 'retry;
            }
        }
        return Ok(());
    }
    bail!("the volume keeps being changed concurrently; try again")
}

impl Admin {
    pub(super) async fn answer_level_request(&self, request: LevelRequest, caller: &Caller) -> Result<Value> {
        access::check(&request.checked_as(), caller, &self.cluster.view(), &self.keys)?;
        super::migration::check(&request.checked_as(), &self.cluster.view())?;
        let _guard = self.one_at_a_time.lock().await;
        match request {
            LevelRequest::VolumeCreateAtLevel { name, replica, bricks, force, level } => {
                let answer = self.volume_create(&name, replica, &bricks, force, Some(level)).await?;
                Ok(self.warn_of_colocation(&name, answer).await)
            }
            LevelRequest::VolumeUpgrade { name, level, force, dry_run } => {
                self.volume_upgrade(&name, level.unwrap_or(FormatLevel::NEWEST).supported()?, force, dry_run).await
            }
            _ => bail!("this request is not supported yet"),
        }
    }

    async fn volume_upgrade(&self, name: &str, to: FormatLevel, force: bool, dry_run: bool) -> Result<Value> {
        let view = self.cluster.read().await?;
        let volume = exists(&view, name)?;
        let from = volume.format_level();
        ensure!(to >= from, "volume {name} has format level {from}, and a level cannot be lowered");
        if to > volume.mount_level() {
            let Obstacles { mut too_old, unreachable } = self.obstacles(&view, volume, to).await;
            too_old.extend(unreachable.into_iter().filter(|_| !force));
            ensure!(too_old.is_empty(), "not ready for format level {to}:\n  {}", too_old.join("\n  "));
        }
        let mut warning = None;
        if !dry_run {
            commit_level(&self.cluster, &volume.id, to).await?;
            tracing::info!(volume = name, %from, %to, "format level recorded");
            warning = self.wait_for_bricks(&view, name, to).await;
        }
        Ok(json!({ "from": from, "to": to, "warning": warning }))
    }

    /// Prepares a volume for a feature of level 3. In 0.3.0 these needed no upgrade, so a volume without a recorded level gets it now.
    pub(super) async fn require_level_3(&self, name: &str, feature: &str) -> Result<()> {
        let (view, level) = (self.cluster.read().await?, FormatLevel::V3);
        let volume = exists(&view, name)?;
        if volume.mount_level() >= level {
            return Ok(());
        }
        check_recorded(volume, level, feature)?;
        let too_old = self.obstacles(&view, volume, level).await.too_old;
        ensure!(too_old.is_empty(), "{feature} needs format level {level}:\n  {}", too_old.join("\n  "));
        commit_level(&self.cluster, &volume.id, level).await
    }

    /// The level of a new volume: `wanted`, or the newest that all reachable servers support. A note explains a lower one.
    pub(super) async fn initial_level(&self, view: &ClusterView, wanted: Option<FormatLevel>) -> Result<(FormatLevel, Option<String>)> {
        let level = wanted.unwrap_or(FormatLevel::NEWEST).supported()?;
        let answers = self.pool_levels(view).await.into_iter().filter_map(|(server, level)| Some((level.ok()?, &server.host)));
        let Some((lowest, host)) = answers.min().filter(|(lowest, _)| *lowest < level) else { return Ok((level, None)) };
        ensure!(wanted.is_none(), old_server(host, lowest));
        Ok((lowest, Some(format!("the volume has format level {lowest}, because {host} runs an older release (brickraft volume upgrade)"))))
    }

    /// Refuses a server that could not run a brick of `level`.
    pub(super) async fn check_server_level(&self, view: &ClusterView, node: NodeId, level: FormatLevel) -> Result<()> {
        let Some(server) = view.nodes.get(&node).filter(|_| node != self.node) else { return Ok(()) };
        let supported = level_at(&*self.network, &server.address, PEER_ANSWER).await?;
        ensure!(supported >= level, "the volume has format level {level}, but {}", old_server(&server.host, supported));
        Ok(())
    }

    /// Refuses a new member that is too old for a volume.
    pub(super) async fn check_new_member(&self, address: &str) -> Result<()> {
        let view = self.cluster.view();
        let Some((level, name)) = view.volumes.iter().map(|(name, volume)| (volume.format_level(), name)).max() else { return Ok(()) };
        let supported = level_at(&*self.network.anonymous(), address, PEER_ANSWER).await?;
        ensure!(supported >= level, "volume {name} has format level {level}, but {}", old_server(address, supported));
        Ok(())
    }

    /// All servers count, with or without bricks: any may become the leader, which moves data and grants quotas.
    async fn pool_levels<'a>(&self, view: &'a ClusterView) -> Vec<(&'a NodeRecord, Result<FormatLevel, AskError>)> {
        let others = self.pool(view).filter(|server| server.id != self.node);
        join_all(others.map(async |server| (server, level_at(&*self.network, &server.address, PEER_ALIVE).await))).await
    }

    async fn obstacles(&self, view: &ClusterView, volume: &VolumeRecord, level: FormatLevel) -> Obstacles {
        let (mut found, mut old_mounts) = (Obstacles::default(), Vec::new());
        let ask = Ask::BrickClients { volume: volume.name.clone() };
        let mut silent = Vec::new();
        let bricks = volume.groups.iter().flatten().copied();
        for (node, mounts) in self.ask_servers::<Vec<WithLevel<ClientStatus>>>(view, bricks, &ask, PEER_ALIVE).await {
            silent.extend(mounts.is_err().then_some(node));
            let old = mounts.into_iter().flatten().filter(|mount| mount.format_level.is_some_and(|newest| newest < level));
            old_mounts.extend(old.map(|mount| mount.answer));
        }
        for (NodeRecord { id, host, .. }, supported) in self.pool_levels(view).await {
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
    async fn wait_for_bricks(&self, view: &ClusterView, name: &str, level: FormatLevel) -> Option<String> {
        let stored = async |brick: &BrickRecord| loop {
            let ask = Ask::BrickExamine { path: brick.path.clone() };
            match self.ask_node::<WithLevel<Value>>(view, brick.node, ask, PEER_ANSWER).await.map(|disk| disk.format_level) {
                Ok(Some(found)) if found < level => task::sleep(Duration::from_millis(50)).await,
                found => return found.is_ok(),
            }
        };
        let bricks = view.bricks.values().filter(|brick| brick.volume == name);
        let waits = bricks.map(async |brick| (brick, !brick.reset && task::timeout(PEER_ANSWER, stored(brick)).await.unwrap_or(false)));
        let late: Vec<String> = join_all(waits).await.iter().filter(|(_, is_done)| !is_done).map(|(brick, _)| brick.to_string()).collect();
        (!late.is_empty()).then(|| format!("these bricks will be upgraded when they are back: {}", late.join(", ")))
    }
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
