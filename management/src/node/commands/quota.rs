//! `volume quota`, and the directories of confined clients. The leader answers these requests.
//!
//! Such a directory becomes a project before `auth.allow` names it, or else when it is first mounted. So it need not exist when access is
//! given, and can be recreated.

use super::health::volume_clients;
use super::levels::require_level_3;
use super::secure::credential_create;
use crate::node::context::{Context, check_not_replica, exists};
use crate::node::controllers::projects::labelling::confined_paths;
use crate::node::controllers::projects::records::{Absence, ProjectRecords, check_upgraded};
use crate::node::controllers::projects::reports::{Ledgers, RENAMED};
use crate::node::controllers::walks::Slot;
use crate::node::security::Keys;
use crate::protocol::{ANSWER_TIMEOUT, Ask};
use crate::quota::{LIMIT_MAX, Limit, Quota, QuotaCommand, QuotaDetail, Resource};
use crate::records::{ConfinementRecord, VolumeRecord};
use anyhow::{Error, Result, bail, ensure};
use brickraft_driver::task;
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::project::{Phase, Project, ProjectId, below, normalize, split_source};
use brickraft_vocabulary::wire::ALONE;
use brickraft_volume::options::{ALLOW, QUOTA};
use brickraft_volume::path_error;
use futures_util::StreamExt;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Directories that one command prepares at once.
const PREPARED_MAX: usize = 16;

fn set_limit(project: &mut Project, resource: Resource, limit: Option<Limit>) {
    match resource {
        Resource::Bytes => project.bytes = limit,
        Resource::Objects => project.objects = limit,
    }
}

async fn volume_quota(cx: &Context, records: &ProjectRecords, ledgers: &Ledgers, name: &str, command: QuotaCommand) -> Result<Vec<Quota>> {
    let volume = &exists(&cx.cluster.view(), name)?.clone();
    if !matches!(command, QuotaCommand::List { .. }) {
        check_not_replica(volume)?;
    }
    match command {
        QuotaCommand::Enable if volume.options().has_quotas() => {}
        QuotaCommand::Enable => {
            require_level_3(cx, name, "a quota").await?;
            cx.cluster.change_volume(name, |volume| Ok(volume.options.insert(QUOTA.into(), "on".into()))).await?;
            // By then each mount has renewed its leases and heard of it, or defers nothing.
            task::sleep(ALONE).await;
        }
        QuotaCommand::Disable => {
            let unlimited = |(id, project): (ProjectId, &Project)| (id, Some(Project { bytes: None, objects: None, ..project.clone() }));
            records.edit(cx, &volume.id, |projects| Ok(projects.iter().map(unlimited).collect())).await?;
            cx.cluster.change_volume(name, |volume| Ok(volume.options.remove(QUOTA))).await?;
        }
        _ if !volume.options().has_quotas() => bail!("Quota is disabled on volume {name} (brickraft volume quota {name} enable)"),
        QuotaCommand::Set { path, resource, limit } => {
            ensure!((1..=LIMIT_MAX).contains(&limit.hard), "the limit must be from 1 to {LIMIT_MAX}");
            ensure!(limit.soft_percent <= Some(100), "the soft limit must be from 0% to 100%");
            let path = normalize(&path).map_err(Error::msg)?;
            let (dir, _) = records.make_project(cx, volume, &path, |project| set_limit(project, resource, Some(limit))).await?;
            return Ok(ledgers.quotas(cx, volume, Some(&[ProjectId::of(dir)].into())));
        }
        QuotaCommand::Remove { path, resource } => {
            let path = normalize(&path).map_err(Error::msg)?;
            let id = match find_project(cx, records, volume, &path).await? {
                None => recorded(cx, records, volume, &path, Some(Absence::Removed)).await,
                found => found,
            };
            let Some(id) = id else { return Ok(Vec::new()) };
            let before = ledgers.quotas(cx, volume, Some(&[id].into()));
            let unlimited = |mut project| {
                set_limit(&mut project, resource, None);
                project
            };
            records.edit(cx, &volume.id, |projects| Ok(vec![(id, projects.get(id).cloned().map(unlimited))])).await?;
            return Ok(before.into_iter().filter(|quota| quota.gauge(resource).is_some()).collect());
        }
        QuotaCommand::List { paths } if paths.is_empty() => return Ok(list_all(cx, records, ledgers, volume).await),
        QuotaCommand::List { paths } => {
            let paths: Vec<String> = paths.iter().map(|path| normalize(path).map_err(Error::msg)).collect::<Result<_>>()?;
            let mut listed = BTreeSet::new();
            for path in &paths {
                listed.extend(find_project(cx, records, volume, path).await?);
            }
            return Ok(ledgers.quotas(cx, volume, Some(&listed)));
        }
    }
    Ok(Vec::new())
}

/// The quotas of all directories that exist. It changes no record, so that it cannot affect a confined client.
async fn list_all(cx: &Context, records: &ProjectRecords, ledgers: &Ledgers, volume: &VolumeRecord) -> Vec<Quota> {
    let ids: Vec<_> = ledgers.quotas(cx, volume, None).iter().map(|quota| ProjectId(quota.id)).collect();
    let (absent, mut quotas) = (records.absent(cx, volume, &ids).await, ledgers.quotas(cx, volume, None));
    quotas.retain(|quota| absent.get(&ProjectId(quota.id)) != Some(&Absence::Removed));
    for quota in quotas.iter_mut().filter(|quota| absent.contains_key(&ProjectId(quota.id)) && !quota.path.ends_with(RENAMED)) {
        quota.path += RENAMED;
    }
    quotas.sort_by(|a, b| a.path.cmp(&b.path));
    quotas
}

/// The project that is recorded with a normalized path, if its directory's absence is `expected`.
async fn recorded(
    cx: &Context,
    records: &ProjectRecords,
    volume: &VolumeRecord,
    path: &str,
    expected: Option<Absence>,
) -> Option<ProjectId> {
    let id = cx.cluster.view().projects_of(&volume.id).at(path)?;
    (records.absent(cx, volume, &[id]).await.remove(&id) == expected).then_some(id)
}

/// The project of the directory that has this normalized path now.
async fn find_project(cx: &Context, records: &ProjectRecords, volume: &VolumeRecord, path: &str) -> Result<Option<ProjectId>> {
    if let Some(id) = recorded(cx, records, volume, path, None).await {
        return Ok(Some(id));
    }
    let found = match records.locate(cx, volume, path).await? {
        Ok(found) => found,
        Err(Errno::ENOENT | Errno::ENOTDIR) => return Ok(None),
        Err(e) => bail!(path_error(&volume.name, path, e)),
    };
    records.edit(cx, &volume.id, |projects| projects.on(found.dir).map_or(Ok(Vec::new()), |_| found.edits(projects, |_| {}))).await?;
    Ok(cx.cluster.view().projects_of(&volume.id).on(found.dir))
}

/// Answers a request for the leader, or passes it on.
pub async fn ask_leader(cx: &Context, records: &ProjectRecords, ledgers: &Ledgers, ask: Ask) -> Result<Value> {
    match (cx.remote_leader().await?, ask) {
        (Some(leader), ask) => cx.ask_node(&cx.cluster.view(), leader, ask, ANSWER_TIMEOUT).await,
        (None, Ask::VolumeQuota { name, command }) => {
            let (quotas, view) = (Box::pin(volume_quota(cx, records, ledgers, &name, command)).await?, cx.cluster.view());
            let volume = exists(&view, &name)?;
            let detail = |quota: Quota| {
                let uncovered = Slot::of_skipped(&view, volume, ProjectId(quota.id)).load(&view);
                json!(QuotaDetail::new(quota, uncovered))
            };
            Ok(quotas.into_iter().map(detail).collect())
        }
        (None, Ask::ProjectPrepare { volume, path }) => Ok(json!(Box::pin(prepare_confinement(cx, records, &volume, &path)).await?)),
        (None, Ask::UsageReport { brick, report }) => Ok(json!(ledgers.take_report(cx, brick, &report)?)),
        _ => bail!("not a request for the leader"),
    }
}

async fn prepare_confinement(cx: &Context, records: &ProjectRecords, name: &str, path: &str) -> Result<Gfid> {
    let volume = exists(&cx.cluster.view(), name)?.clone();
    let path = normalize(path).map_err(Error::msg)?;
    if !confined_paths(&cx.cluster.view(), &volume).contains(&path) {
        records.pin(&volume.id, &path);
    }
    let (dir, is_ready) = records.make_project(cx, &volume, &path, |_| {}).await?;
    ensure!(is_ready, "the files in {path} of volume {name} are still being labelled for its first confined mount; try again later");
    Ok(dir)
}

/// Labels the directories to which `auth.allow` is about to confine clients, so that their mounts go on working. Returns notes on the
/// objects that they cannot use.
pub async fn prepare_allow(cx: &Context, name: &str, value: &str) -> Result<Vec<String>> {
    let view = cx.cluster.read().await?;
    let mut volume = exists(&view, name)?.clone();
    let old = volume.options().allow();
    volume.options.insert(ALLOW.into(), value.into());
    let (new, Some(own)) = (volume.options().allow(), view.nodes.get(&cx.node)) else { return Ok(Vec::new()) };
    // A client that the old value kept below the directory of its credential may now get all of that.
    let credentials = view.confinements.values().filter(|only| only.volume == name).map(|only| only.path.as_str());
    let widened = credentials.filter(|path| old.directories().any(|(dir, _)| below(dir, path).is_some()));
    let paths: BTreeSet<&str> = new.directories().map(|(path, _)| path).chain(widened).filter(|path| *path != "/").collect();
    if paths.is_empty() {
        return Ok(Vec::new());
    }
    // A directory that does not exist or cannot be reached must not keep anybody from restricting access.
    let prepare = |path: &&str| {
        let ask = Ask::ProjectPrepare { volume: name.to_owned(), path: (*path).to_owned() };
        async move { drop(cx.ask::<Gfid>(&own.address, &ask, ANSWER_TIMEOUT).await) }
    };
    let _ = task::timeout(ANSWER_TIMEOUT / 2, futures_util::stream::iter(&paths).for_each_concurrent(PREPARED_MAX, prepare)).await;
    let (view, mut notes) = (cx.cluster.read().await?, Vec::new());
    let projects = view.projects_of(&volume.id);
    for (path, hosts, id) in new.directories().filter_map(|(path, hosts)| Some((path, hosts, projects.at(path)?))) {
        if projects.get(id).is_some_and(|project| project.phase == Phase::Labelling) {
            let mounts = volume_clients(cx, name).await.unwrap_or_default();
            ensure!(
                !mounts.iter().any(|mount| mount.host.is_none() && !mount.address.is_loopback() && hosts.include(mount.address, |_| true)),
                "{ALLOW} is unchanged: the files in {path} are still being labelled, and a mount would lose them; repeat the command"
            );
        }
        let skipped: Vec<String> = Slot::of_skipped(&view, &volume, id).load(&view);
        notes.extend(skipped.iter().map(|object| format!("clients that are confined to {path} cannot open {object}")));
    }
    Ok(notes)
}

pub async fn create_confined(cx: &Context, keys: &Keys, name: &str, directory: &str, public_key: &str) -> Result<Value> {
    let (volume, path) = split_source(directory.trim_start_matches('/'));
    let is_required = exists(&cx.cluster.read().await?, volume)?.options().needs_certificate();
    let only = ConfinementRecord { volume: volume.to_owned(), path: normalize(path).map_err(Error::msg)? };
    // An older server would let the credential mount other volumes.
    check_upgraded(cx).await?;
    require_level_3(cx, volume, "a confined credential").await?;
    let mut answer = credential_create(cx, keys, name, true, public_key, Some(&only)).await?;
    if !is_required {
        answer["warning"] =
            format!("{volume} can still be mounted without a credential (brickraft volume set {volume} client.ssl on)").into();
    }
    Ok(answer)
}
