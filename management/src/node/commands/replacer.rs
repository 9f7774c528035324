//! Runs `replace-brick` and `peer detach` at the store's leader, as [`crate::racks::plan`] decides.
//!
//! A replacement takes two rounds. The first reserves a spare for the volume. The second makes its directory a brick, and swaps it in with
//! one transaction. The brick's ID is fixed beforehand and nothing is ever undone, so two leaders may repeat or overlap these steps.
//! No request goes to the old brick's directory.

use super::levels::check_server_level;
use super::placement::take_directory;
use super::pool::{change, unmark};
use super::replace::{Regroup, regroup_once};
use super::successor::forget;
use crate::node::bricks::AHEAD;
use crate::node::context::{Change, Context, PEER_ALIVE, PEER_ANSWER, Progress, Worker, clock_s, exists, unchanged};
use crate::pool::{POOL_KEY, PoolRecord, SPARE_VOLUME, Spare};
use crate::protocol::{Ask, BrickDetail, RunningBrick};
use crate::racks::plan::{Facts, Fault, Health, Lost, detachable_voters, plan, started_groups};
use crate::racks::timers::Timers;
use crate::records::{BrickRecord, ClusterView};
use crate::recovery::Examined;
use anyhow::{Context as _, Result, ensure};
use brickraft_brick::replica::GroupConfig;
use brickraft_engine::member::NodeLeases;
use brickraft_engine::types::{NodeId, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// Events that the pool's record lists.
const HISTORY_MAX: usize = 20;

pub struct Replacer {
    cx: Rc<Context>,
    /// Identifies the term that `timers` belong to.
    leader_since: Option<Time>,
    timers: Timers,
    is_paused: bool,
}

impl Replacer {
    pub fn new(cx: Rc<Context>) -> Self {
        Self { cx, leader_since: None, timers: Timers::default(), is_paused: false }
    }
}

impl Worker for Replacer {
    const NAME: &'static str = "automatic-replacement";
    const INTERVAL: Duration = Duration::from_secs(1);
    const STARTS_IDLE: bool = true;

    async fn work(&mut self) -> Result<Progress> {
        let (cx, view) = (&*self.cx, self.cx.cluster.view());
        if view.revision(POOL_KEY) == 0 || !cx.cluster.is_leader() {
            return Ok(Progress::Idle);
        }
        let Some(leases) = cx.cluster.member().node_leases().await? else { return Ok(Progress::Idle) };
        if self.leader_since.replace(leases.leader_since) != Some(leases.leader_since) {
            self.timers = Timers::default();
        }
        let facts = observe(cx, &view, &leases).await;
        self.timers.observe(leases.now, &view, &facts);
        let planned = plan(&view, &facts);
        match (std::mem::replace(&mut self.is_paused, planned.is_err()), &planned) {
            (false, Err(why)) => tracing::warn!("automatic replacement is paused: {why}"),
            (true, Ok(_)) => tracing::info!("automatic replacement resumes"),
            _ => {}
        }
        let is_due = |fault| self.timers.is_due(fault, view.pool.delays);
        replace_first(cx, &view, planned.into_iter().flatten().filter(|lost| is_due(lost.fault)).collect()).await?;
        let voters = detachable_voters(&view, &facts, &cx.cluster.member().last_status().membership);
        let is_due = |voter: &NodeId| view.pool.delays.detach_voter_s.is_some_and(|s| self.timers.has_lasted(Fault::Server(*voter), s));
        if let Some(voter) = voters.into_iter().find(is_due) {
            detach(cx, &view, voter).await?;
        }
        Ok(Progress::Idle)
    }
}

/// Asks only about groups that lack a copy, so a healthy pool sees no requests.
async fn observe(cx: &Context, view: &ClusterView, leases: &NodeLeases) -> Facts {
    let servers: BTreeSet<NodeId> = cx.pool(view).map(|server| server.id).collect();
    let is_silent = |node: &NodeId| leases.now.since(*leases.last_heard.get(node).unwrap_or(&leases.leader_since)) > PEER_ALIVE;
    let degraded = started_groups(view).map(|(_, config)| config).filter(|config| config.in_sync.len() < config.members.len());
    let copies = degraded.flat_map(|config| config.members.iter().map(move |id| (*id, config)));
    let copies: Vec<_> = copies.filter(|(id, _)| view.bricks.get(id).is_some_and(|brick| !is_silent(&brick.node))).collect();
    let ids: Vec<_> = copies.iter().map(|(id, _)| *id).collect();
    let answers: BTreeMap<_, _> = cx.ask_servers::<Vec<RunningBrick>>(view, ids, &Ask::BrickStatus, PEER_ALIVE).await.into_iter().collect();
    let health_of =
        |id, config: &GroupConfig| match answers.get(&view.bricks.get(&id)?.node)?.as_ref().ok()?.iter().find(|brick| brick.id == id) {
            Some(brick) => Some(health(brick, config)),
            // It is being opened, which never ends on a disk that hangs.
            None => (!config.in_sync.contains(&id)).then_some(Health::Failed),
        };
    let bricks = copies.iter().filter_map(|&(id, config)| Some((id, health_of(id, config)?))).collect();
    Facts { now_s: clock_s(), silent: servers.iter().copied().filter(is_silent).collect(), servers, bricks }
}

fn health(brick: &RunningBrick, config: &GroupConfig) -> Health {
    match (brick.conflict, brick.error.as_deref()) {
        (Some(_), _) | (_, Some(AHEAD)) => Health::Conflict,
        (_, Some(_)) => Health::Failed,
        _ if config.holds(brick.id, brick.incarnation) => Health::InSync,
        _ => Health::Healing,
    }
}

/// Takes one step for the first brick that has a working spare. Any change of the records ends the round, since it outdates the plan.
async fn replace_first(cx: &Context, view: &ClusterView, lost: Vec<Lost<'_>>) -> Result<()> {
    let mut tried = BTreeSet::new();
    for Lost { brick, spares, .. } in lost {
        for spare in spares.into_iter().flatten().filter(|spare| tried.insert((spare.id, &brick.volume, brick.group))) {
            let step = match check_size(cx, view, brick, spare).await {
                Ok(()) if spare.reserved_for.is_none() => reserve(cx, view, brick, spare).await,
                Ok(()) => swap(cx, view, brick, spare).await,
                failed => failed,
            };
            let Err(e) = step else { return Ok(()) };
            if spare.error.is_none() {
                tracing::warn!(%brick, %spare, "cannot use the spare: {e:#}");
                return update(cx, view, &Spare { error: Some(format!("{e:#}")), ..spare.clone() }).await;
            }
        }
    }
    Ok(())
}

/// Refuses a spare with less free space than what the group's primary uses of its file system. Its heal would never end.
async fn check_size(cx: &Context, view: &ClusterView, old: &BrickRecord, spare: &Spare) -> Result<()> {
    let disk = async |node, volume: &str, id| {
        let all: Vec<BrickDetail> = cx.ask_node(view, node, Ask::BrickDetail { volume: volume.into() }, PEER_ANSWER).await?;
        anyhow::Ok(all.into_iter().find(|brick| brick.id == id).and_then(|brick| brick.disk.ok()))
    };
    // 0.3.0 does not report spares, and a failed disk shows in the next step.
    let Some(free) = disk(spare.node, SPARE_VOLUME, spare.id).await?.map(|disk| disk.free_bytes) else { return Ok(()) };
    let source = view.group(&old.volume, old.group).and_then(|group| view.bricks.get(&group.primary)).context("the primary is unknown")?;
    let found = disk(source.node, &old.volume, source.id).await?.with_context(|| format!("the size of {source} is unknown"))?;
    let used = found.total_bytes.saturating_sub(found.free_bytes);
    ensure!(used <= free, "it is too small: it has {} MiB free, and the disk of {source} holds {} MiB", free >> 20, used >> 20);
    Ok(())
}

fn add_to_history(pool: &mut PoolRecord, event: &str) {
    pool.history.push(event.to_owned());
    pool.history.drain(..pool.history.len().saturating_sub(HISTORY_MAX));
}

/// Stores `spare`, unless the pool's record has changed since `view`.
async fn update(cx: &Context, view: &ClusterView, spare: &Spare) -> Result<()> {
    let mut pool = view.pool.clone();
    pool.spares.iter_mut().filter(|stored| stored.id == spare.id).for_each(|stored| stored.clone_from(spare));
    cx.cluster.commit(&[unchanged(view, POOL_KEY)], vec![Change::put(POOL_KEY.into(), &pool)]).await.map(drop)
}

async fn reserve(cx: &Context, view: &ClusterView, old: &BrickRecord, spare: &Spare) -> Result<()> {
    let volume = exists(view, &old.volume)?;
    check_server_level(cx, view, spare.node, volume.format_level()).await?;
    let found: Examined = cx.ask_node(view, spare.node, Ask::BrickExamine { path: spare.path.clone() }, PEER_ANSWER).await?;
    ensure!(found.volume == SPARE_VOLUME && found.brick == spare.id, "its directory holds another brick");
    update(cx, view, &Spare { reserved_for: Some(volume.id.clone()), error: None, fault: None, ..spare.clone() }).await
}

async fn swap(cx: &Context, view: &ClusterView, old: &BrickRecord, spare: &Spare) -> Result<()> {
    let Spare { id, node, host, path, on_root, .. } = spare.clone();
    let new = BrickRecord { id, node, host, path, on_root, ..old.clone() };
    if unmark(cx, view, spare).await.is_err() {
        // An earlier attempt may have left an empty directory or this brick. Another brick must not be taken over.
        let found = cx.ask_node::<Examined>(view, node, Ask::BrickExamine { path: new.path.clone() }, PEER_ANSWER).await;
        ensure!(!found.is_ok_and(|found| found.brick != id || found.has_data()), "its directory holds another brick");
    }
    take_directory(cx, view, exists(view, &old.volume)?, &new, None, on_root).await?;
    let (mut pool, event) = (view.pool.clone(), format!("{}: {old} was replaced by {new}", old.volume));
    pool.spares.retain(|other| other.id != id);
    add_to_history(&mut pool, &event);
    // A rebalance keeps changing the volume's record, so only the group and the settings must be as planned.
    let latest = cx.cluster.read().await?;
    if latest.group(&old.volume, old.group) != view.group(&old.volume, old.group) {
        return Ok(());
    }
    let wanted = Regroup { volume: &old.volume, gone: &[old.id], come: &[new], last: false };
    if regroup_once(cx, &latest, &wanted, Some((unchanged(view, POOL_KEY), Change::put(POOL_KEY.into(), &pool)))).await?.is_none() {
        tracing::warn!("{event}; the old directory is left as it is");
    }
    Ok(())
}

/// `controllers/voters.rs` then promotes a standby. A change of members has no preconditions, so the facts are checked again first.
async fn detach(cx: &Context, view: &ClusterView, voter: NodeId) -> Result<()> {
    if cx.is_up(view, voter).await || cx.cluster.read().await?.revision(POOL_KEY) != view.revision(POOL_KEY) || !cx.cluster.is_leader() {
        return Ok(());
    }
    forget(cx, voter).await?;
    let event = format!("the silent voter {} was detached", view.nodes.get(&voter).map_or("?", |node| &node.host));
    tracing::warn!("{event}, so that a standby gets its vote");
    let record = |pool: &mut PoolRecord| {
        add_to_history(pool, &event);
        Ok(())
    };
    change(cx, &record).await.map(drop)
}
