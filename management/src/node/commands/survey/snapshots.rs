//! Makes the [`SnapshotReport`] from the last known records, and from the space that the primaries have counted.

use super::OTHERS;
use crate::geo;
use crate::node::bricks::Bricks;
use crate::node::context::{Context, clock_s};
use crate::node::controllers::snapshot_jobs::open_jobs;
use crate::records::{ClusterView, VolumeRecord, VolumeStatus};
use crate::snapshot::{SnapshotRecord, SnapshotState, Snapshots};
use crate::snapshot_job::Job;
use crate::snapshot_policy::{Limits, PolicyRequest, Schedule};
use crate::snapshot_report::{GeoSummary, GroupSpace, JobSummary, SnapshotReport, Space, Summary, VolumeSnapshots};
use brickraft_brick::replica::BrickId;
use brickraft_driver::task;
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::quota::Usage;
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};

/// Of one volume or of all. It asks no server unless a volume has snapshots.
pub async fn report(cx: &Context, only: Option<&str>, with_scopes: bool) -> SnapshotReport {
    let (view, is_wanted) = (cx.cluster.view(), |name: &str| only.is_none_or(|only| only == name));
    let mut schedules = BTreeMap::<&str, Vec<&Schedule>>::new();
    view.schedules().for_each(|schedule| schedules.entry(&schedule.volume_id).or_default().push(schedule));
    let has_any = |volume: &&VolumeRecord| view.snapshots.contains_key(&volume.id) || schedules.contains_key(&*volume.id);
    let volumes: Vec<_> = view.volumes.values().filter(|volume| is_wanted(&volume.name)).filter(has_any).collect();
    let bricks: Vec<BrickId> = volumes.iter().flat_map(|volume| primaries(&view, volume)).collect();
    let (servers, request) = (view.servers_of(bricks.iter().copied()), PolicyRequest::SnapshotSpace { bricks, with_scopes });
    let answers = join_all(servers.into_iter().map(|node| cx.ask_json::<Vec<GroupSpace>>(&view, node, &request, OTHERS))).await;
    let spaces: BTreeMap<BrickId, GroupSpace> = answers.into_iter().flatten().flatten().map(|space| (space.brick, space)).collect();
    let now = clock_s();
    let describe = |volume: &VolumeRecord| {
        let (all, groups) = (view.snapshots_of(&volume.id), Vec::from_iter(primaries(&view, volume).filter_map(|id| spaces.get(&id))));
        let schedules = schedules.get(&*volume.id).map_or(&[][..], Vec::as_slice);
        let running = schedules.iter().filter(|_| volume.status == VolumeStatus::Started);
        let failing: Vec<_> = running.filter_map(|schedule| Some((&schedule.name, schedule.problem(now)?))).collect();
        VolumeSnapshots {
            volume: volume.name.clone(),
            total: summarize(all.all(), groups.iter().map(|group| group.total).sum(), now),
            is_counted: groups.iter().filter(|group| group.is_counted).count() == volume.group_numbers().count(),
            schedules: schedules.len() as u64,
            failing_schedules: failing.len() as u64,
            schedule_error: failing.iter().min().map(|(name, error)| format!("{name}: {error}")),
            scopes_near_limit: near_limit(&all, Limits::of(&view, &volume.id)),
            scopes: if with_scopes { scopes(&all, &groups, now) } else { BTreeMap::new() },
        }
    };
    SnapshotReport {
        volumes: volumes.into_iter().map(describe).collect(),
        jobs: open_jobs(&view).filter(|job| is_wanted(&job.volume)).cloned().map(job).collect(),
        geo_replication: geo::statuses(&view, now).into_iter().filter(|status| is_wanted(&status.volume)).map(session).collect(),
    }
}

/// The name that a unit variant has in JSON.
fn word(variant: impl serde::Serialize) -> String {
    serde_json::json!(variant).as_str().unwrap_or_default().to_owned()
}

fn job(Job { kind, volume, snapshot, target, state, progress, error, .. }: Job) -> JobSummary {
    JobSummary { kind: word(kind), volume, snapshot, target, state: word(state), objects: progress.objects, bytes: progress.bytes, error }
}

fn session(status: geo::Status) -> GeoSummary {
    let (is_overdue, geo::Status { volume, role, peer, state, age_s, error, verified, .. }) = (status.is_overdue(), status);
    let error = error.or_else(|| Some(format!("the last `verify` has found a difference: {}", verified?.differences.first()?)));
    GeoSummary { volume, role: word(role), peer, state, age_s, is_overdue, error }
}

fn primaries(view: &ClusterView, volume: &VolumeRecord) -> impl Iterator<Item = BrickId> {
    volume.group_numbers().filter_map(|group| Some(view.group(&volume.name, group)?.primary))
}

fn summarize<'a>(records: impl IntoIterator<Item = &'a SnapshotRecord>, space: Space, now: u64) -> Summary {
    let (mut summary, mut newest) = (Summary { space, ..Summary::default() }, None);
    for record in records {
        summary.deleting += u64::from(record.state == SnapshotState::Deleting);
        if record.state == SnapshotState::Ready {
            (summary.count, newest) = (summary.count + 1, newest.max(Some((record.cut, record.created))));
        }
    }
    Summary { newest_age_s: newest.map(|(_, created)| now.saturating_sub(created.cast_unsigned())), ..summary }
}

fn near_limit(all: &Snapshots, limits: Limits) -> u64 {
    let mut counts = BTreeMap::new();
    for record in all.all().filter(|record| record.state == SnapshotState::Ready && !record.origin.is_internal()) {
        *counts.entry(record.dir).or_insert(0) += 1;
    }
    counts.into_values().filter(|count| *count > limits.soft_limit()).count() as u64
}

/// The space of a scope is what any snapshot keeps of the files in it.
fn scopes(all: &Snapshots, groups: &[&GroupSpace], now: u64) -> BTreeMap<String, Summary> {
    let (mut by_path, mut by_project) = (BTreeMap::<&str, Vec<&SnapshotRecord>>::new(), BTreeMap::<ProjectId, Vec<Space>>::new());
    all.all().for_each(|record| by_path.entry(&record.path).or_default().push(record));
    groups.iter().flat_map(|group| &group.projects).for_each(|(id, space)| by_project.entry(*id).or_default().push(*space));
    let scope = |(path, records): (&str, Vec<&SnapshotRecord>)| {
        let ids: BTreeSet<ProjectId> = match path {
            "/" => by_project.keys().copied().collect(),
            _ => records.iter().flat_map(|record| &record.projects).map(|id| id.snapshots()).collect(),
        };
        (path.to_owned(), summarize(records, ids.iter().filter_map(|id| by_project.get(id)).flatten().copied().sum(), now))
    };
    by_path.into_iter().map(scope).collect()
}

/// The figures of those of the bricks `ids` that are primaries on this server. A slow brick is left out.
pub async fn local_space(bricks: &Bricks, ids: &[BrickId], with_scopes: bool) -> Vec<GroupSpace> {
    let ask = async |brick: BrickId| {
        let read = bricks.run(brick, async |server| server.with_core(|core, _, _| Some(core.snapshots()?.space()))?);
        let (usage, is_counted) = task::timeout(OTHERS * 3 / 4, read).await.ok()???;
        let space = |usage: &Usage| Space { used_bytes: usage.bytes.max(0).unsigned_abs(), used_inodes: usage.objects.unsigned_abs() };
        let projects = usage.iter().filter(|_| with_scopes).map(|(id, usage)| (*id, space(usage))).collect();
        Some(GroupSpace { brick, total: usage.values().map(space).sum(), projects, is_counted })
    };
    join_all(bricks.all().iter().filter(|brick| ids.contains(&brick.id)).map(|brick| ask(brick.id))).await.into_iter().flatten().collect()
}
