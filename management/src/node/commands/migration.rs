//! The servers' part of a volume's migration: its record, the volume's records that change with it, and calls of the bricks' agents.
//!
//! An agent reads and writes bricks as root. So its callers must prove who they are, also in a cluster that is not secured. There
//! a server has no certificate. It sends a secret ticket instead, and the receiver asks it at its recorded address whether that is its own.
//! Only root on this machine gets further than bricks ([`Reach`]).

use super::health::volume_clients;
use super::levels::initial_level;
use super::placement::{REPLICA_MAX, check_placement, new_volume, place_bricks};
use crate::level::LevelRequest;
use crate::migrate::agent_call::{AgentCall, Route, decode_answer};
use crate::migrate::gluster::{STATE_KEY, load_state};
use crate::migrate::record::{MigrationRecord, Phase, Step, migration_key};
use crate::names::{check_brick_path, check_name};
use crate::node::context::{Change, Context, Expect, PEER_ANSWER, exists, find_node, unchanged};
use crate::node::controllers::primaries::first_configs;
use crate::node::security::Caller;
use crate::protocol::{Ask, answer_within};
use crate::records::{
    BrickRecord, BucketRange, BucketTable, ClusterView, VolumeRecord, VolumeStatus, brick_key, encoding, group_key, project_key, volume_key,
};
use crate::snapshot_job::JobRequest;
use anyhow::{Context as _, Result, anyhow, ensure};
use brickraft_driver::task;
use brickraft_engine::types::NodeId;
use brickraft_management_protocol::internal::request::Request;
use brickraft_migrate::{Agent, Format, Plan, Poll, Quota, Reach, Role};
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::project::split_source;
use brickraft_volume::options::{self, Setting};
use brickraft_volume::record::{GROUPS_MAX, LEVEL_KEY};
use serde_json::{Value, json};
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

const REFUSAL: &str =
    "a migration reads and changes existing directories: run this command as root on the server that it talks to, or pass --credential";

/// What a server keeps for migrations.
#[derive(Default)]
pub struct Migrations {
    agent: Arc<Agent>,
    ticket: OnceCell<[u8; 16]>,
    verified: RefCell<BTreeMap<NodeId, [u8; 16]>>,
}

impl Migrations {
    pub async fn migration_step(&self, cx: &Context, step: Step, caller: &Caller) -> Result<Value> {
        match step {
            Step::Verify(ticket) => Ok(json!(self.ticket.get() == Some(&ticket))),
            _ if !caller.proof(&cx.cluster.view()).is_administrator() => Err(anyhow!(REFUSAL)),
            Step::Read(name) => Ok(json!(cx.cluster.read().await?.migrations.get(&name))),
            Step::Check(name, plan, force) => {
                let view = cx.cluster.read().await?;
                let bricks = migrated_bricks(cx, &view, &name, &plan).await?;
                check_placement(cx, &view, &bricks, force)?;
                Ok(Value::Null)
            }
            Step::Replace(name, records) => Ok(json!(replace_migration(cx, &name, records[0].as_ref(), records[1].as_ref()).await?)),
        }
    }

    pub async fn route_agent_call(&self, cx: &Context, call: AgentCall, caller: &Caller) -> Result<Poll> {
        let view = cx.cluster.view();
        let is_administrator = caller.proof(&view).is_administrator();
        match &call.route {
            &Route::From(sender, ticket) => {
                if !is_administrator && self.verified.borrow().get(&sender) != Some(&ticket) {
                    let verify = Ask::Migration { step: Step::Verify(ticket) };
                    let is_valid = if sender == cx.node {
                        self.ticket.get() == Some(&ticket)
                    } else {
                        cx.ask_node(&view, sender, verify, PEER_ANSWER).await?
                    };
                    ensure!(is_valid, REFUSAL);
                    self.verified.borrow_mut().insert(sender, ticket);
                }
                self.call_agent(call, Reach::Bricks).await
            }
            Route::To(host) => {
                ensure!(is_administrator, REFUSAL);
                let node = find_node(cx, &view, host).await?;
                if node == cx.node {
                    return self.call_agent(call, if caller.is_master { Reach::Everything } else { Reach::Bricks }).await;
                }
                let address = &view.nodes.get(&node).with_context(|| format!("{host} has left the pool"))?.address;
                let route = Route::From(cx.node, *self.ticket.get_or_init(rand::random));
                let ask = Ask::MigrationAgent { call: AgentCall { route, ..call } };
                Ok(decode_answer(address, &answer_within(address, PEER_ANSWER, cx.network.ask(address, &ask)).await?)?)
            }
        }
    }

    async fn call_agent(&self, AgentCall { path, id, request, .. }: AgentCall, reach: Reach) -> Result<Poll> {
        check_brick_path(&path)?;
        let agent = self.agent.clone();
        task::blocking(move || agent.call(Path::new(&path), id, &request, reach)).await.ok().context("the server is stopping")?
    }
}

/// Refuses what would disturb a migration, or make its undo impossible.
pub fn check(request: &Request, view: &ClusterView) -> Result<()> {
    let stripes = |(key, value): &(String, String)| options::read(key, value) == Ok(Setting::Note(options::SHARD.into(), "on".into()));
    let (name, prevents_undo) = match request {
        Request::Ask(
            Ask::VolumeCreate { name, .. }
            | Ask::VolumeStart { name, .. }
            | Ask::VolumeRecover { name, .. }
            | Ask::VolumeResetBrick { name, .. },
        )
        | Request::Level(LevelRequest::VolumeCreateAtLevel { name, .. } | LevelRequest::VolumeUpgrade { name, .. }) => (&**name, false),
        Request::Job(JobRequest::SnapshotClone { target, .. }) => (split_source(target).0, false),
        Request::Ask(Ask::VolumeSet { name, options }) => (&**name, options.iter().any(stripes)),
        Request::Ask(
            Ask::VolumeDelete { name }
            | Ask::VolumeAddBrick { name, .. }
            | Ask::VolumeRemoveBrick { name, .. }
            | Ask::VolumeRemoveGroups { name, .. }
            | Ask::VolumeReplaceBrick { name, .. }
            | Ask::VolumeRebalance { name, .. },
        ) => (&**name, true),
        _ => return Ok(()),
    };
    let record = view.migrations.get(name).filter(|record| prevents_undo || record.phase != Phase::Uncommitted);
    record.map_or(Ok(()), |record| Err(anyhow!(record.advice(name))))
}

fn bucket_ranges(plan: &Plan) -> Vec<BucketRange> {
    let range = |group| BucketRange { first: *plan.buckets_of(group).start(), last: *plan.buckets_of(group).end(), group };
    (0..plan.groups()).map(range).collect()
}

/// The records of a new volume's bricks.
async fn migrated_bricks(cx: &Context, view: &ClusterView, name: &str, plan: &Plan) -> Result<Vec<BrickRecord>> {
    check_name(name)?;
    view.check_supported(name)?;
    ensure!(!view.volumes.contains_key(name), "Volume {name} already exists (brickraft volume info {name})");
    let groups: Vec<_> = plan.bricks.chunk_by(|a, b| a.group == b.group).collect();
    let is_valid =
        groups.iter().enumerate().all(|(n, group)| group[0].group == n && group[0].role != Role::Arbiter && group.len() <= REPLICA_MAX);
    ensure!(
        is_valid && (1..=GROUPS_MAX).contains(&groups.len()),
        "a volume has 1 to {GROUPS_MAX} replica groups of 1 to {REPLICA_MAX} bricks"
    );
    let placed = place_bricks(cx, view, name, &plan.bricks.iter().map(ToString::to_string).collect::<Vec<_>>()).await?;
    for (new, other) in placed.iter().flat_map(|new| placed.iter().chain(view.bricks.values()).map(move |other| (new, other))) {
        ensure!(
            new.id == other.id || new.node != other.node || !Path::new(&new.path).starts_with(&other.path),
            "{new} is inside the brick {other}"
        );
    }
    let ours = plan.bricks.iter().zip(placed).filter(|(brick, _)| brick.role != Role::Arbiter);
    Ok(ours.map(|(brick, placed)| BrickRecord { id: brick.id, group: brick.group, ..placed }).collect())
}

async fn replace_migration(cx: &Context, name: &str, old: Option<&MigrationRecord>, new: Option<&MigrationRecord>) -> Result<()> {
    let (view, key) = (cx.cluster.read().await?, migration_key(name));
    ensure!(view.migrations.get(name) == old, "another command has taken over this migration");
    let record = old.or(new).context("the request names no migration")?;
    let mut keys = vec![key.clone(), volume_key(name)];
    let mut changes = match (record.plan.job.from, old.map(|old| old.phase), new.map(|new| new.phase)) {
        (_, None, _) => {
            if let Some(level) = record.options.get(LEVEL_KEY) {
                initial_level(cx, &view, Some(level.parse().map_err(anyhow::Error::msg)?)).await?;
            }
            migrated_bricks(cx, &view, name, &record.plan).await.map(|_| Vec::new())?
        }
        (Format::Plain | Format::Gluster, Some(Phase::Switching), None | Some(Phase::Uncommitted)) => {
            create_migrated(cx, &view, name, record).await?
        }
        (_, Some(Phase::Uncommitted), Some(Phase::Staging)) => {
            keys.extend((0..record.plan.groups()).map(|group| group_key(name, group)));
            vec![stop_for_undo(cx, &view, name, &record.plan).await?]
        }
        (Format::Brickraft, Some(Phase::Staging), Some(Phase::Switching)) => {
            let groups = (0..record.plan.groups()).map(|group| group_key(name, group));
            let bricks = exists(&view, name)?.groups.iter().flatten().copied().map(brick_key);
            groups.chain(bricks).chain([volume_key(name)]).map(Change::Delete).collect()
        }
        _ => Vec::new(),
    };
    changes.push(new.map_or(Change::Delete(key.clone()), |new| Change::put(key.clone(), new)));
    let expect: Vec<Expect> = keys.iter().map(|key| unchanged(&view, key)).collect();
    ensure!(cx.cluster.commit(&expect, changes).await?, "volume {name} has changed meanwhile; run the command again");
    // The next command is checked against this server's view.
    cx.cluster.wait_for(PEER_ANSWER, &|view| view.migrations.get(name) == new).await;
    Ok(())
}

async fn create_migrated(cx: &Context, view: &ClusterView, name: &str, record: &MigrationRecord) -> Result<Vec<Change>> {
    let plan = &record.plan;
    let mut bricks = migrated_bricks(cx, view, name, plan).await?;
    bricks.iter_mut().for_each(|brick| brick.on_root = record.on_root.contains(&brick.id));
    let mut volume = new_volume(format!("{:032x}", u128::from_be_bytes(plan.job.volume)), name, &bricks);
    (volume.buckets, volume.options) = (BucketTable { version: 1, ranges: bucket_ranges(plan) }, record.options.clone());
    volume.options.remove(STATE_KEY);
    if volume.recorded_level().is_none() {
        volume.raise_format_level(initial_level(cx, view, None).await?.0);
    }
    let mut changes: Vec<Change> = bricks.iter().map(|brick| Change::put(brick_key(brick.id), brick)).collect();
    for (group, mut config) in first_configs(view, &volume, &bricks) {
        let filled = plan.bricks.iter().filter(|brick| (brick.group, brick.role) == (group, Role::Data));
        config.incarnations = filled.map(|brick| (brick.id, brick.incarnation())).collect();
        config.in_sync.retain(|brick| config.incarnations.contains_key(brick));
        if !config.in_sync.contains(&config.primary) {
            config.primary = *config.in_sync.first().context("a replica group has no data")?;
        }
        changes.push(Change::put(group_key(name, group), &config));
    }
    for Quota { project, .. } in load_state(&record.options)?.quotas {
        changes
            .push(Change::put(project_key(&volume.id, ProjectId::of(project.dir)), &encoding::at_level(volume.format_level(), &project)));
    }
    changes.push(Change::put_volume(&volume));
    Ok(changes)
}

/// The undo assumes that all replicas are in sync.
async fn stop_for_undo(cx: &Context, view: &ClusterView, name: &str, plan: &Plan) -> Result<Change> {
    let volume = exists(view, name)?;
    ensure!(volume.buckets.ranges == bucket_ranges(plan), "files were moved between replica groups; copy them back through a mount");
    ensure!(volume_clients(cx, name).await?.is_empty(), "volume {name} is mounted; unmount it first");
    for brick in plan.bricks.iter().filter(|brick| brick.role == Role::Data) {
        let node = find_node(cx, view, &brick.host).await?;
        let mut in_sync = view.group(name, brick.group).into_iter().flat_map(|config| &config.in_sync).filter_map(|id| view.bricks.get(id));
        ensure!(
            in_sync.any(|known| (known.node, &known.path) == (node, &brick.path)),
            "{brick} is not in sync (brickraft volume status {name})"
        );
    }
    Ok(Change::put_volume(&VolumeRecord { status: VolumeStatus::Stopped, ..volume.clone() }))
}
