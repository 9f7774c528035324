//! `volume status`, `heal` and `scrub`: how the bricks are, and what is done about it.

use super::access::who_may_mount;
use super::admin::{Admin, PEER_ALIVE, PEER_ANSWER};
use super::volumes::{brick_names, exists, not_started};
use crate::protocol::{Ask, BrickStatus, HealReport, RunningBrick, VolumeStatusReport};
use crate::records::{ClusterView, VolumeRecord, VolumeStatus};
use anyhow::{Context, Result, ensure};
use brickraft_brick::replica::{AdminRequest, BrickId, GroupConfig, GroupInfo};
use brickraft_volume::check::{Check, Findings};
use std::collections::BTreeMap;

impl Admin {
    pub(super) async fn volume_status(&self, name: Option<&str>) -> Result<Vec<VolumeStatusReport>> {
        let view = self.cluster.view();
        let volumes = Self::select(&view, name)?;
        if let (Some(name), Some(v)) = (name, volumes.first()) {
            ensure!(v.status == VolumeStatus::Started || name == "all", not_started(name));
        }
        let running = self.running(&view, volumes.iter().flat_map(|v| v.groups.iter().flatten().copied())).await;
        let left: BTreeMap<BrickId, u64> = running.values().flat_map(|b| b.entries.iter().copied()).collect();
        let report = |v: VolumeRecord| {
            let config = |g: usize| view.group(&v.name, g).cloned().unwrap_or_default();
            let mut bricks = Vec::new();
            for (g, ids) in v.groups.iter().enumerate() {
                let config = config(g);
                let has_primary = running.get(&config.primary).is_some_and(|b| config.holds(b.id, b.incarnation));
                for name in brick_names(&view, ids.iter().copied()) {
                    let here = running.get(&name.id);
                    let online = here.is_some_and(|b| b.error.is_none());
                    let conflict = here.and_then(|b| b.conflict);
                    let state = match brick_state(&config, name.id, here.map(|b| b.incarnation)) {
                        "healing" if !online || !has_primary => "out of sync",
                        _ if conflict.is_some() => "out of sync",
                        state => state,
                    };
                    let advice = |conflict| format!("it {} (brickraft volume recover {})", crate::survey::describe(conflict), v.name);
                    let error = here.and_then(|b| b.error.clone()).or_else(|| conflict.map(advice));
                    bricks.push(BrickStatus {
                        name: name.name,
                        id: name.id,
                        online,
                        state: state.into(),
                        pid: here.map(|b| b.pid).filter(|_| online),
                        port: here.map(|b| b.port).filter(|_| online),
                        error,
                        conflict,
                        entries: if matches!(state, "primary" | "in sync") { Some(0) } else { left.get(&name.id).copied() },
                    });
                }
            }
            VolumeStatusReport {
                mounts: who_may_mount(v.options()),
                epochs: v.group_numbers().map(|g| config(g).epoch).collect(),
                name: v.name.clone(),
                bricks,
            }
        };
        Ok(volumes.into_iter().filter(|v| v.status == VolumeStatus::Started).map(report).collect())
    }

    /// What the servers of these bricks say of all that they should run. One that does not answer says nothing.
    pub(super) async fn running(&self, view: &ClusterView, bricks: impl IntoIterator<Item = BrickId>) -> BTreeMap<BrickId, RunningBrick> {
        let answers = self.ask_servers::<Vec<RunningBrick>>(view, bricks.into_iter(), &Ask::BrickStatus, PEER_ALIVE).await;
        answers.into_iter().flat_map(|(_, bricks)| bricks.unwrap_or_default()).map(|brick| (brick.id, brick)).collect()
    }

    async fn ask_primaries(&self, name: &str, request: AdminRequest) -> Result<HealReport> {
        let view = self.cluster.read().await?;
        let volume = exists(&view, name)?.clone();
        ensure!(volume.status == VolumeStatus::Started, not_started(name));
        let mut groups: Vec<GroupInfo> = Vec::new();
        for g in volume.group_numbers() {
            let config = view.group(name, g).context("the volume has no group")?;
            let brick = view.bricks.get(&config.primary).context("the group's primary is not known")?;
            let ask = Ask::BrickAdmin { brick: brick.id, request };
            groups.push(self.ask_node(&view, brick.node, ask, PEER_ANSWER).await.with_context(|| format!("{brick} (primary)"))?);
        }
        Ok(HealReport { name: name.to_owned(), bricks: brick_names(&view, volume.groups.iter().flatten().copied()), groups })
    }

    pub(super) async fn volume_heal(&self, name: &str, full: bool) -> Result<HealReport> {
        self.ask_primaries(name, if full { AdminRequest::HealFull } else { AdminRequest::Heal }).await
    }

    pub(super) async fn volume_heal_info(&self, name: &str) -> Result<HealReport> {
        self.ask_primaries(name, AdminRequest::Info).await
    }

    pub(super) async fn volume_scrub(&self, name: &str) -> Result<HealReport> {
        let report = self.ask_primaries(name, AdminRequest::Scrub).await?;
        // With one group all names are plain, and the scrub itself compares them.
        if !exists(&self.cluster.view(), name)?.is_plain() {
            self.volume_check(name, false).await?;
        }
        Ok(report)
    }

    /// Starts a check, unless one runs that does as much.
    pub(super) async fn volume_check(&self, name: &str, repair: bool) -> Result<Check> {
        self.change_volume(name, |volume| {
            ensure!(volume.status == VolumeStatus::Started, not_started(name));
            let last = volume.check.take().unwrap_or(Check { findings: Some(Findings::default()), ..Check::default() });
            let is_enough = last.findings.is_none() && (last.repair || !repair);
            let check = if is_enough { last } else { Check { number: last.number + 1, repair, ..Check::default() } };
            Ok(volume.check.insert(check).clone())
        })
        .await
    }
}

/// `running` is the incarnation under which the brick runs, if it does: one that the group does not know is not in
/// sync, whatever its predecessor was.
fn brick_state(config: &GroupConfig, brick: BrickId, running: Option<u64>) -> &'static str {
    let in_sync = match running {
        Some(incarnation) => config.holds(brick, incarnation),
        None => config.in_sync.contains(&brick),
    };
    match (config.primary == brick, in_sync, running.is_some()) {
        (true, true, _) => "primary",
        (false, true, _) => "in sync",
        (_, false, true) => "healing",
        (_, false, false) => "out of sync",
    }
}
