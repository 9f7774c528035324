//! `volume snapshot config`, `schedule` and `status`.

use super::levels::check_pool_level;
use super::survey::host::HostSurveyor;
use super::survey::snapshots::{local_space, report};
use crate::node::context::{Change, Context, Expect, TRIES_MAX, clock_s, exists, select, unchanged, value};
use crate::node::controllers::projects::records::ProjectRecords;
use crate::node::controllers::schedules::{compat::is_read_by_0_4, cron::Cron};
use crate::node::controllers::{policy_copies, snapshots};
use crate::node::security::disclose;
use crate::protocol::ANSWER_TIMEOUT;
use crate::records::ClusterView;
use crate::snapshot::{Origin, SCOPE_SNAPSHOTS_MAX, SnapshotRecord, VOLUME_SNAPSHOTS_MAX};
use crate::snapshot_policy::{ALL_VOLUMES, ConfigReport, Limits, PolicyRequest, Schedule, SnapshotConfig, VolumeLimits, config_key};
use anyhow::{Error, Result, anyhow, bail, ensure};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::project::normalize;
use brickraft_volume::path_error;
use serde_json::Value;
use std::collections::BTreeMap;

const NAME_BYTES_MAX: usize = 128;
const NO_NAMES: &str = "the cluster is secured: run this command as root on a server, or name a volume that your credential may mount";

pub async fn answer(
    HostSurveyor { cx, bricks, .. }: &HostSurveyor,
    records: &ProjectRecords,
    request: PolicyRequest,
    may_see_names: impl AsyncFn(Option<&str>) -> bool,
) -> Result<Value> {
    match &request {
        PolicyRequest::SnapshotConfig { volume, set } => value(configure(cx, volume.as_deref(), *set).await?),
        // The leader has the session that looks up paths.
        PolicyRequest::SnapshotScheduleAdd { schedule } => match cx.remote_leader().await? {
            Some(leader) => cx.ask_json(&cx.cluster.view(), leader, &request, ANSWER_TIMEOUT).await,
            None => value([add_schedule(cx, records, schedule).await?]),
        },
        PolicyRequest::SnapshotScheduleList { volume } => {
            ensure!(may_see_names(volume.as_deref()).await, NO_NAMES);
            value(schedules(&cx.cluster.read().await?, volume.as_deref())?)
        }
        PolicyRequest::SnapshotScheduleDelete { volume, name } => value([delete_schedule(cx, volume.as_deref(), name).await?]),
        PolicyRequest::SnapshotStatus { volume, with_scopes } => {
            let (volume, may_see_names) = (volume.as_deref(), may_see_names(volume.as_deref()).await);
            ensure!(may_see_names || !with_scopes, NO_NAMES);
            volume.map(|name| exists(&cx.cluster.view(), name).map(drop)).transpose()?;
            value(disclose(report(cx, volume, *with_scopes).await, may_see_names))
        }
        PolicyRequest::SnapshotSpace { bricks: ids, with_scopes } => value(local_space(bricks, ids, *with_scopes).await),
        PolicyRequest::BrickPolicies { path, volume_id, call } => policy_copies::answer(bricks.disks(), path, volume_id, call).await,
    }
}

async fn configure(cx: &Context, volume: Option<&str>, set: SnapshotConfig) -> Result<ConfigReport> {
    let is_within = |value: Option<usize>, max| value.is_none_or(|value| (1..=max).contains(&value));
    ensure!(is_within(set.hard_limit, SCOPE_SNAPSHOTS_MAX), "snap-max-hard-limit must be from 1 to {SCOPE_SNAPSHOTS_MAX}");
    ensure!(is_within(set.soft_percent, 100), "snap-max-soft-limit must be from 1 to 100 percent");
    if set.space_limit.is_some() {
        check_pool_level(cx, &cx.cluster.view(), FormatLevel::V5, "older releases cannot enforce snap-max-space").await?;
    }
    for _ in 0..TRIES_MAX {
        let mut view = cx.cluster.read().await?;
        let id = volume.map_or(Ok(ALL_VOLUMES.to_owned()), |name| exists(&view, name).map(|volume| volume.id.clone()))?;
        let (key, old) = (config_key(&id), view.snapshot_configs.get(&id).copied().unwrap_or_default());
        let (new, volumes) = (set.or(old), select(&view, volume)?);
        view.snapshot_configs.insert(id, new);
        volumes.iter().filter(|_| set.hard_limit.is_some()).try_for_each(|volume| check_counts(&view, &volume.id, None))?;
        if new == old || cx.cluster.commit(&[unchanged(&view, &key)], vec![Change::put(key, &new)]).await? {
            let volumes = volumes.into_iter().map(|volume| VolumeLimits { limits: Limits::of(&view, &volume.id), volume: volume.name });
            return Ok(ConfigReport { cluster: Limits::of(&view, ALL_VOLUMES), volumes: volumes.collect() });
        }
    }
    bail!("the settings keep being changed concurrently; try again")
}

/// Checks that a volume's schedules fit into the limits. Each has one snapshot more than it keeps until it has pruned.
fn check_counts(view: &ClusterView, volume_id: &str, new: Option<&Schedule>) -> Result<()> {
    let (limit, mut by_path, mut total) = (Limits::of(view, volume_id).hard_limit, BTreeMap::new(), 0);
    for Schedule { volume, path, keep, .. } in view.schedules().filter(|schedule| schedule.volume_id == volume_id).chain(new) {
        let needed = by_path.entry(path).or_insert(0);
        (*needed, total) = (*needed + keep + 1, total + keep + 1);
        ensure!(
            *needed <= limit,
            "the schedules of {volume}{path} need {needed} snapshots (each one more than it keeps), which exceeds a snap-max-hard-limit of {limit}"
        );
        ensure!(
            total <= VOLUME_SNAPSHOTS_MAX,
            "the schedules of {volume} need more than a volume's {VOLUME_SNAPSHOTS_MAX} snapshots; keep fewer"
        );
    }
    Ok(())
}

fn schedules<'a>(view: &'a ClusterView, volume: Option<&str>) -> Result<Vec<&'a Schedule>> {
    volume.map(|name| exists(view, name)).transpose()?;
    let is_current = |schedule: &&Schedule| view.volumes.get(&schedule.volume).is_some_and(|volume| volume.id == schedule.volume_id);
    let mut all: Vec<_> =
        view.schedules().filter(is_current).filter(|schedule| volume.is_none_or(|name| name == schedule.volume)).collect();
    all.sort_by_key(|schedule| (&schedule.volume, &schedule.path, &schedule.name));
    Ok(all)
}

async fn add_schedule(cx: &Context, records: &ProjectRecords, asked: &Schedule) -> Result<Schedule> {
    let (view, Schedule { name, volume, .. }) = (cx.cluster.read().await?, asked);
    let (record, path) = (exists(&view, volume)?, normalize(&asked.path).map_err(Error::msg)?);
    let is_plain = name.starts_with(char::is_alphanumeric) && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    ensure!(
        is_plain && name.len() <= NAME_BYTES_MAX,
        "a schedule's name must have 1 to {NAME_BYTES_MAX} letters, digits, dots, - or _, and begin with a letter or digit"
    );
    ensure!((1..SCOPE_SNAPSHOTS_MAX).contains(&asked.keep), "the count to keep must be from 1 to {}", SCOPE_SNAPSHOTS_MAX - 1);
    Cron::parse(&asked.when)?;
    if !is_read_by_0_4(&asked.when) {
        let feature = format!("older releases cannot run {:?}, so write it with *, N, N-M and */STEP only", asked.when);
        check_pool_level(cx, &view, FormatLevel::V5, &feature).await?;
    }
    ensure!(record.format_level() >= FormatLevel::V4, "snapshots need format level 4 (brickraft volume upgrade {volume})");
    let new = Schedule { volume_id: record.id.clone(), path, last: None, next: clock_s(), error: None, ..asked.clone() };
    let (key, taken) = (new.key(), format!("volume {volume} already has a schedule {name}; choose another name, or delete it first"));
    ensure!(view.revision(&key) == 0, taken);
    check_counts(&view, &record.id, Some(&new))?;
    if new.path != "/" {
        records.locate(cx, record, &new.path).await?.map_err(|e| anyhow!(path_error(volume, &new.path, e)))?;
    }
    ensure!(cx.cluster.commit(&[Expect::Absent(key.clone())], vec![Change::put(key, &new)]).await?, taken);
    Ok(new)
}

async fn delete_schedule(cx: &Context, volume: Option<&str>, name: &str) -> Result<Schedule> {
    let view = cx.cluster.read().await?;
    match schedules(&view, volume)?.into_iter().filter(|schedule| schedule.name == name).collect::<Vec<_>>()[..] {
        [] => bail!("schedule {name} does not exist (brickraft volume snapshot schedule list)"),
        [only] => cx.cluster.commit(&[], vec![Change::Delete(only.key())]).await.map(|_| only.clone()),
        _ => bail!("several volumes have a schedule {name}; add `volume VOL`"),
    }
}

/// Applies `auto-delete` after a user has taken the snapshot `new`. As in GlusterFS, each new snapshot displaces at most one.
pub async fn auto_delete(cx: &Context, new: &SnapshotRecord) {
    let view = cx.cluster.view();
    let Some(volume) = view.volumes.get(&new.volume) else { return };
    let (limits, all) = (Limits::of(&view, &volume.id), view.snapshots_of(&volume.id));
    if !limits.auto_delete || new.origin != Origin::User {
        return;
    }
    let older: Vec<_> =
        all.ready().into_iter().filter(|old| old.dir == new.dir && old.cut < new.cut && !old.origin.is_internal()).collect();
    if older.len() >= limits.soft_limit()
        && let Some(oldest) = older.iter().find(|old| old.origin == Origin::User && old.holds.is_empty())
        && let Err(e) = snapshots::delete(cx, &new.volume, std::slice::from_ref(&oldest.name)).await
    {
        tracing::warn!(volume = new.volume, snapshot = oldest.name, "auto-delete has failed: {e:#}");
    }
}
