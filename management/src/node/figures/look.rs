//! Looks at the bricks of a server once a second, and leaves a copy for whoever asks.
//!
//! Each thing is told by one server alone, so that sums over all of them are right: of a brick that is its own server, of a group, and of
//! the volume as a whole, the one with the (first) group's primary.

use super::disks::Disks;
use super::hosts::{Host, Hosts, Passed};
use crate::node::admin::Admin;
use crate::node::bricks::Bricks;
use crate::node::bricks::meter::counts::Counts;
use crate::node::commands::survey::{jobs, snapshots};
use crate::node::security::is_secure;
use crate::records::{BrickRecord, ClusterView, VolumeStatus};
use crate::snapshot_report::SnapshotReport;
use brickraft_brick::replica::{BrickId, GroupInfo};
use brickraft_driver::LocalFuture;
use brickraft_engine::types::NodeId;
use brickraft_management_protocol::internal::jobs::JobStatus;
use brickraft_volume::rebalance::Rebalance;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::rc::{Rc, Weak};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Between two looks at the bricks.
const LOOK: Duration = Duration::from_secs(1);
/// With more mounts their figures are refreshed less often, so that the cost per second stays the same.
const MOUNTS_PER_LOOK: usize = 1000;
/// Between two looks at their disks, and at the snapshots.
const LOOK_AT_DISKS: Duration = Duration::from_secs(10);

/// What one server tells.
#[derive(Default)]
pub(super) struct Look {
    pub(super) own: Vec<Own>,
    pub(super) members: Vec<Member>,
    /// How many bricks each group of a started volume has, by volume and number.
    pub(super) groups: BTreeMap<(String, usize), u64>,
    /// How many of them are in sync, of those whose primary is here.
    pub(super) in_sync: BTreeMap<(String, usize), u64>,
    /// The last rebalance of each volume.
    pub(super) moves: Vec<(String, Rebalance)>,
    pub(super) quotas: Vec<crate::quota::NearLimit>,
    /// Its spares, and whether each can be used.
    pub(super) spares: Vec<(String, bool)>,
    /// Its services, the heals of its primaries, and at the leader the jobs in the records.
    pub(super) jobs: Vec<JobStatus>,
    pub(super) snapshots: Arc<SnapshotReport>,
    /// Volume, host and session.
    pub(super) mounts: BTreeSet<(String, IpAddr, u64)>,
    pub(super) passed: BTreeMap<Host, Passed>,
}

/// A brick of this server.
pub(super) struct Own {
    pub(super) record: BrickRecord,
    /// `None`: it does not run, though it should.
    pub(super) running: Option<Running>,
}

pub(super) struct Running {
    pub(super) is_primary: bool,
    pub(super) rotten: u64,
    pub(super) leases: u64,
    pub(super) room: Option<Arc<rustix::fs::StatVfs>>,
    pub(super) counts: Box<Counts>,
}

/// A brick of a group whose primary is here: nobody else knows this.
pub(super) struct Member {
    pub(super) record: BrickRecord,
    pub(super) in_sync: bool,
    /// Objects that are to be healed.
    pub(super) entries: u64,
}

fn look(admin: &Admin, disks: &Disks) -> Look {
    let (bricks, view, mut look) = (&admin.bricks, admin.cluster().view(), Look::default());
    look.quotas = admin.ledgers.near_limits(&admin.cx);
    let spares = view.pool.spares.iter().filter(|spare| spare.node == admin.cx.node);
    look.spares = spares.map(|spare| (spare.to_string(), spare.fault.is_none() && spare.error.is_none())).collect();
    look.jobs = admin.cluster().services().list(&view);
    if admin.cluster().is_leader() {
        look.jobs.extend(jobs::recorded(&view));
    }
    // The metrics are public.
    if is_secure(&view, admin.keys()) {
        look.quotas.iter_mut().flat_map(|near| &mut near.fullest).for_each(|quota| quota.path = format!("{:016x}", quota.id));
    }
    // Every server reports every group, so that an alert can fire for a group whose own servers are all down.
    for volume in view.volumes.values().filter(|volume| volume.status == VolumeStatus::Started) {
        look.groups.extend(volume.group_numbers().map(|group| ((volume.name.clone(), group), volume.groups[group].len() as u64)));
    }
    for brick in bricks.all() {
        let (Some(record), Some(status)) = (view.bricks.get(&brick.id), brick.status()) else { continue };
        let running = status.as_ref().ok().and_then(|status| {
            Some(Running {
                is_primary: status.info.role == "primary",
                rotten: status.info.rotten,
                leases: status.leases as u64,
                room: disks.room(brick.id),
                counts: brick.with_meter(|meter| Box::new(meter.counts.clone()))?,
            })
        });
        look.own.push(Own { record: record.clone(), running });
        if let Some(info) = status.ok().map(|status| status.info).filter(|info| info.role == "primary") {
            look_as_primary(&mut look, &view, record, &info);
        }
    }
    look
}

fn look_as_primary(look: &mut Look, view: &ClusterView, own: &BrickRecord, info: &GroupInfo) {
    look.in_sync.insert((own.volume.clone(), own.group), info.config.in_sync.len() as u64);
    let entries = |brick: BrickId| info.heals.iter().filter(|h| h.brick == brick).map(|h| h.entries).sum::<u64>();
    let members = info.config.members.iter().filter_map(|id| Some((id, view.bricks.get(id)?)));
    look.members.extend(members.map(|(id, record)| Member {
        record: record.clone(),
        in_sync: info.config.in_sync.contains(id),
        entries: entries(*id),
    }));
    let heals = info.heals.iter().filter_map(|heal| Some((view.bricks.get(&heal.brick)?.to_string(), heal.clone().into())));
    look.jobs.extend(heals.map(|(brick, heal)| jobs::heal(&own.volume, brick, &heal)));
    let Some(volume) = view.volumes.get(&own.volume).filter(|volume| volume.group_numbers().next() == Some(own.group)) else { return };
    look.moves.extend(volume.rebalance.clone().map(|rebalance| (own.volume.clone(), rebalance)));
}

/// By server, since `brickraft dev` has several in one process.
static LOOKS: Mutex<BTreeMap<NodeId, Look>> = Mutex::new(BTreeMap::new());

pub(super) fn looks() -> MutexGuard<'static, BTreeMap<NodeId, Look>> {
    LOOKS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Looks at a server's bricks for as long as it has any.
pub async fn follow(admin: Weak<Admin>) {
    publish(admin).await;
}

fn publish(admin: Weak<Admin>) -> LocalFuture<'static> {
    Box::pin(async move {
        let Some(node) = admin.upgrade().map(|admin| admin.cx.node) else { return };
        let (disks, mut hosts, mut skipped) = (Rc::<Disks>::default(), Hosts::default(), 0);
        let mut looked_at_disks: Option<(Instant, usize)> = None;
        let mut snapshots = Arc::default();
        while let Some(here) = admin.upgrade() {
            here.bricks.refresh().await;
            let mut found = Look { snapshots: Arc::clone(&snapshots), ..look(&here, &disks) };
            if let Some(last) = looks().get_mut(&node).filter(|last| skipped < last.mounts.len() / MOUNTS_PER_LOOK) {
                (found.mounts, found.passed) = (std::mem::take(&mut last.mounts), std::mem::take(&mut last.passed));
                (*last, skipped) = (found, skipped + 1);
            } else {
                (found.mounts, skipped) = (here.clients.mounts(), 0);
                found.passed = hosts.look(&found.mounts, |session| here.bricks.flow_control().account(session));
                looks().insert(node, found);
            }
            let running = paths(&here.bricks);
            // A new brick's disk is looked at at once.
            if looked_at_disks.is_none_or(|(at, count)| at.elapsed() >= LOOK_AT_DISKS || count != running.len()) {
                looked_at_disks = Some((Instant::now(), running.len()));
                disks.ask(running);
                snapshots = if here.cluster().is_leader() { snapshots::report(&here.cx, None, false).await.into() } else { Arc::default() };
            }
            drop(here);
            tokio::time::sleep(LOOK).await;
        }
        looks().remove(&node);
    })
}

/// Where the bricks lie that run.
fn paths(bricks: &Bricks) -> Vec<(BrickId, PathBuf)> {
    let view = bricks.view();
    let running = bricks.all().into_iter().filter(|brick| matches!(brick.status(), Some(Ok(_))));
    running.filter_map(|brick| Some((brick.id, PathBuf::from(&view.bricks.get(&brick.id)?.path)))).collect()
}
