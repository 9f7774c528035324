//! `volume quota`, and the directories of confined clients. The leader answers these requests.
//!
//! Such a directory becomes a project when it is first mounted. So it need not exist when access is given, and can be recreated.

use super::levels::require_level_3;
use super::secure::credential_create;
use crate::node::context::{Context, exists};
use crate::node::controllers::projects::records::{ProjectRecords, check_upgraded};
use crate::node::controllers::projects::reports::Ledgers;
use crate::node::security::Keys;
use crate::protocol::{ANSWER_TIMEOUT, Ask};
use crate::quota::{LIMIT_MAX, Limit, Quota, QuotaCommand, Resource};
use crate::records::{ConfinementRecord, VolumeRecord};
use anyhow::{Error, Result, bail, ensure};
use brickraft_driver::task;
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::project::{Project, ProjectId, normalize, split_source};
use brickraft_vocabulary::wire::ALONE;
use brickraft_volume::options::QUOTA;
use brickraft_volume::path_error;
use serde_json::{Value, json};
use std::collections::BTreeSet;

fn set_limit(project: &mut Project, resource: Resource, limit: Option<Limit>) {
    match resource {
        Resource::Bytes => project.bytes = limit,
        Resource::Objects => project.objects = limit,
    }
}

async fn volume_quota(cx: &Context, records: &ProjectRecords, ledgers: &Ledgers, name: &str, command: QuotaCommand) -> Result<Vec<Quota>> {
    let volume = &exists(&cx.cluster.view(), name)?.clone();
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
            let Some(id) = find_project(cx, records, volume, &path).await? else { return Ok(Vec::new()) };
            let before = ledgers.quotas(cx, volume, Some(&[id].into()));
            let unlimited = |mut project| {
                set_limit(&mut project, resource, None);
                project
            };
            records.edit(cx, &volume.id, |projects| Ok(vec![(id, projects.get(id).cloned().map(unlimited))])).await?;
            return Ok(before.into_iter().filter(|quota| quota.gauge(resource).is_some()).collect());
        }
        QuotaCommand::List { paths } => {
            let mut listed = BTreeSet::new();
            for path in &paths {
                listed.extend(find_project(cx, records, volume, path).await?);
            }
            return Ok(ledgers.quotas(cx, volume, (!paths.is_empty()).then_some(&listed)));
        }
    }
    Ok(Vec::new())
}

/// The project that is recorded with this path, or whose directory was renamed to it.
async fn find_project(cx: &Context, records: &ProjectRecords, volume: &VolumeRecord, path: &str) -> Result<Option<ProjectId>> {
    let path = normalize(path).map_err(Error::msg)?;
    if let Some(id) = cx.cluster.view().projects_of(&volume.id).at(&path) {
        return Ok(Some(id));
    }
    let found = match records.locate(cx, volume, &path).await? {
        Ok(found) => found,
        Err(Errno::ENOENT | Errno::ENOTDIR) => return Ok(None),
        Err(e) => bail!(path_error(&volume.name, &path, e)),
    };
    records.edit(cx, &volume.id, |projects| projects.on(found.dir).map_or(Ok(Vec::new()), |_| found.edits(projects, |_| {}))).await?;
    Ok(cx.cluster.view().projects_of(&volume.id).on(found.dir))
}

/// Answers a request for the leader, or passes it on.
pub async fn ask_leader(cx: &Context, records: &ProjectRecords, ledgers: &Ledgers, ask: Ask) -> Result<Value> {
    match (cx.remote_leader().await?, ask) {
        (Some(leader), ask) => cx.ask_node(&cx.cluster.view(), leader, ask, ANSWER_TIMEOUT).await,
        (None, Ask::VolumeQuota { name, command }) => Ok(json!(Box::pin(volume_quota(cx, records, ledgers, &name, command)).await?)),
        (None, Ask::ProjectPrepare { volume, path }) => Ok(json!(Box::pin(prepare_confinement(cx, records, &volume, &path)).await?)),
        (None, Ask::UsageReport { brick, report }) => Ok(json!(ledgers.take_report(cx, brick, &report)?)),
        _ => bail!("not a request for the leader"),
    }
}

async fn prepare_confinement(cx: &Context, records: &ProjectRecords, name: &str, path: &str) -> Result<Gfid> {
    let volume = exists(&cx.cluster.view(), name)?.clone();
    let (dir, is_ready) = records.make_project(cx, &volume, &normalize(path).map_err(Error::msg)?, |_| {}).await?;
    ensure!(is_ready, "the files in {path} of volume {name} are still being labelled for its first confined mount; try again later");
    Ok(dir)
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
