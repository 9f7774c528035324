//! Keeps a copy of each volume's options, quotas, schedules, snapshot settings and unfinished restores and clones on the bricks of its
//! first groups, for `volume recover`.
//!
//! The store's leader gives each state a *generation*, records that in the store, and only then writes the copies. So a brick with a higher
//! generation shows that the store was restored from a backup. Such a brick stays offline, and `status` asks for a recovery.

use super::projects::records::{Edits, ProjectRecords, unlabelled};
use super::schedules::cron::Cron;
use super::snapshot_jobs::has_claim;
use crate::geo::{self, geo_key};
use crate::names::check_brick_path;
use crate::node::context::failure::Permanent;
use crate::node::context::policy_version::{Version, generation_on};
use crate::node::context::{
    BATCH_MAX, Change, Context, DiskCalls, Disks, Expect, PEER_ANSWER, Progress, Worker, clock_s, exists, unchanged, value,
};
use crate::records::{BrickRecord, ClusterView, VolumeRecord, VolumeStatus, volume_key};
use crate::snapshot_job::Job;
use crate::snapshot_policy::{PolicyCall, PolicyRequest, Schedule, SnapshotConfig, config_key};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use brickraft_engine::kv::types::RangeRequest;
use brickraft_engine::types::NodeId;
use brickraft_vocabulary::project::{Phase, Project, ProjectId, Projects};
use brickraft_volume::record::{GEO_KEY, LEVEL_KEY};
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

/// The groups that have copies.
const GROUPS_MAX: usize = 3;

pub fn version_key(volume_id: &str) -> String {
    format!("policy-version/{volume_id}")
}

/// What an operator has set, without the state of the jobs that act on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Policies {
    /// All projects if one has limits, since they name each other.
    projects: Vec<Project>,
    schedules: Vec<Schedule>,
    config: SnapshotConfig,
    /// A brick's label has them too, but follows a store that has gone back in time.
    options: BTreeMap<String, String>,
    /// The volume is the source of a session that is stopped or paused, perhaps to keep a mistake from the target.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_geo_stopped: bool,
    /// The restores and clones that may have left a tree half written, as a store that has lost them should have them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    jobs: Vec<Job>,
}

impl Policies {
    fn of(view: &ClusterView, volume: &VolumeRecord) -> Self {
        let volume_id = volume.id.as_str();
        let all = view.projects_of(volume_id);
        let has_limits = all.iter().any(|(_, project)| project.limits().is_some());
        let own = view.schedules().filter(|schedule| schedule.volume_id == volume_id);
        let mut schedules = Vec::from_iter(own.map(without_runs));
        schedules.sort_by(|a, b| a.name.cmp(&b.name));
        let mut projects = Vec::from_iter(all.iter().filter(|_| has_limits).map(|(_, project)| unlabelled(project)));
        projects.sort_by_key(|project| project.dir);
        let options = volume.configured_options().map(|(key, value)| (key.clone(), value.clone())).collect();
        let source = view.geo.get(volume_id).filter(|session| session.role == geo::Role::Source);
        let is_geo_stopped = source.is_some_and(|session| matches!(session.schedule, geo::Schedule::Paused | geo::Schedule::Stopped));
        let jobs = view.snapshot_jobs.values().filter(|job| job.target_id == volume_id);
        let jobs = jobs.filter(|job| job.is_in_doubt || (!job.is_finished() && has_claim(view, job))).map(Job::in_doubt).collect();
        Self {
            projects,
            schedules,
            config: view.snapshot_configs.get(volume_id).copied().unwrap_or_default(),
            options,
            is_geo_stopped,
            jobs,
        }
    }
}

fn without_runs(schedule: &Schedule) -> Schedule {
    Schedule { last: None, next: 0, error: None, ..schedule.clone() }
}

impl Version {
    /// Also returns the revision of the record.
    async fn stored(cx: &Context, volume_id: &str) -> Result<(Self, u64)> {
        let found = cx.cluster.range(&RangeRequest { key: version_key(volume_id).into(), ..RangeRequest::default() }).await?;
        found.first().map_or(Ok(Default::default()), |kv| Ok((serde_json::from_slice(&kv.value)?, kv.mod_revision.0)))
    }

    async fn store(self, cx: &Context, volume_id: &str, revision: u64) -> Result<bool> {
        let key = version_key(volume_id);
        let expect = if revision == 0 { Expect::Absent(key.clone()) } else { Expect::At(key.clone(), revision) };
        cx.cluster.commit(&[expect], vec![Change::put(key, &self)]).await
    }
}

/// A directory on a server.
#[derive(Clone, PartialEq, Eq)]
pub struct Holder(pub NodeId, pub String);

impl Holder {
    async fn ask<T: DeserializeOwned>(&self, cx: &Context, volume_id: &str, call: PolicyCall) -> Result<T> {
        let request = PolicyRequest::BrickPolicies { path: self.1.clone(), volume_id: volume_id.to_owned(), call };
        cx.ask_json(&cx.cluster.view(), self.0, &request, PEER_ANSWER).await
    }
}

/// The generation of each holder's copy, or 0 without one; `None` if it does not answer.
async fn generations(cx: &Context, volume_id: &str, holders: &[Holder]) -> Vec<Option<u64>> {
    join_all(holders.iter().map(async |holder| holder.ask(cx, volume_id, PolicyCall::Generation).await.ok())).await
}

/// Answers [`PolicyRequest::BrickPolicies`].
pub(in crate::node) async fn answer(disks: &DiskCalls, path: &str, volume_id: &str, call: &PolicyCall) -> Result<Value> {
    check_brick_path(path)?;
    let (volume_id, call) = (volume_id.to_owned(), call.clone());
    let work = move |disks: &dyn Disks, path: &Path| {
        ensure!(disks.examine(path)?.volume == volume_id, "{} is a brick of another volume", path.display());
        let generation = |copy| Version::split(&volume_id, copy).map_or(0, |(version, _)| version.generation);
        match &call {
            PolicyCall::Generation => value(generation_on(disks, path, &volume_id)),
            PolicyCall::Read => value(disks.read_policies(path).unwrap_or_default()),
            PolicyCall::Write(copy) if generation(copy) > generation_on(disks, path, &volume_id) => {
                value(disks.write_policies(path, copy)?)
            }
            PolicyCall::Write(_) => bail!("the copy on the brick is newer"),
        }
    };
    disks.query(Path::new(path), PEER_ANSWER, work).await.context("its disk does not answer")?
}

/// The policies and the holders, with their groups' epochs, when all of these had a current copy. Last comes the revision of the
/// volume's record, which shows that a job may have written a copy and ended between two rounds.
type Settled = (Policies, Vec<(Holder, u64)>, u64);

fn state_of(view: &ClusterView, volume: &VolumeRecord) -> Settled {
    (Policies::of(view, volume), holders(view, volume), view.revision(&volume_key(&volume.name)))
}

/// Writes the copies of a volume before a job changes its files. If that fails, the job goes on, and the next round tries again.
pub async fn save_now(cx: &Context, name: &str) -> Result<()> {
    let view = cx.cluster.read().await?;
    let volume = exists(&view, name)?;
    if let Err(e) = update(cx, &volume.id, name, &state_of(&view, volume)).await {
        tracing::debug!("cannot copy the policies: {e:#}");
    }
    Ok(())
}

/// It runs at the store's leader. The map is by volume id.
pub struct PolicyCopier(Rc<Context>, BTreeMap<String, Settled>);

impl PolicyCopier {
    pub const fn new(cx: Rc<Context>) -> Self {
        Self(cx, BTreeMap::new())
    }
}

impl Worker for PolicyCopier {
    const NAME: &'static str = "policy-copies";
    const INTERVAL: Duration = Duration::from_secs(2);

    async fn work(&mut self) -> Result<Progress> {
        let (Self(cx, settled), mut due) = (self, Vec::new());
        let view = cx.cluster.view();
        let mut before = std::mem::take(settled);
        for volume in view.volumes.values().filter(|volume| cx.cluster.is_leader() && volume.status != VolumeStatus::Created) {
            let state = state_of(&view, volume);
            match before.remove(&volume.id) {
                Some(known) if known == state => _ = settled.insert(volume.id.clone(), known),
                _ => due.push((volume.id.clone(), volume.name.clone(), state)),
            }
        }
        drop(view);
        let (results, mut outcome) = (join_all(due.iter().map(|(id, name, state)| update(cx, id, name, state))).await, Ok(Progress::Idle));
        for ((id, _, state), result) in due.into_iter().zip(results) {
            match result {
                Ok(is_settled) => settled.extend(is_settled.then_some((id, state))),
                Err(e) if e.is::<Permanent>() => outcome = Err(e),
                // Other jobs report a store without a majority.
                Err(e) => tracing::debug!("cannot copy the policies: {e:#}"),
            }
        }
        outcome
    }
}

fn holders(view: &ClusterView, volume: &VolumeRecord) -> Vec<(Holder, u64)> {
    let holder = |brick: &BrickRecord| Some((Holder(brick.node, brick.path.clone()), view.group(&volume.name, brick.group)?.epoch));
    let bricks = volume.group_numbers().take(GROUPS_MAX).flat_map(|group| &volume.groups[group]);
    bricks.filter_map(|id| holder(view.bricks.get(id)?)).collect()
}

/// Returns whether all holders have a current copy now.
async fn update(cx: &Context, id: &str, name: &str, (policies, holders, _): &Settled) -> Result<bool> {
    let holders = Vec::from_iter(holders.iter().map(|(holder, _)| holder.clone()));
    let found = generations(cx, id, &holders).await;
    let (mut version, revision) = Version::stored(cx, id).await?;
    if found.iter().any(|generation| *generation > Some(version.generation)) {
        let error = anyhow!("the bricks of {name} have newer settings or restores than the store; run: brickraft volume recover {name}");
        return Err(Permanent(error).into());
    }
    if revision == 0 && *policies == Policies::default() {
        return Ok(!found.contains(&None));
    }
    // Those that do not answer may be newer.
    if found.iter().all(Option::is_none) {
        return Ok(false);
    }
    let content = serde_json::to_string(policies)?;
    if version != Version::of(id, version.generation, &content) {
        version = Version::of(id, version.generation + 1, &content);
        ensure!(version.store(cx, id, revision).await?, "another leader is at work");
    }
    let call = PolicyCall::Write(format!("{}\n{content}", serde_json::to_string(&version)?));
    let write = async |(holder, found): (&Holder, Option<u64>)| match found {
        Some(generation) => generation == version.generation || holder.ask::<()>(cx, id, call.clone()).await.is_ok(),
        None => false,
    };
    Ok(!join_all(holders.iter().zip(found).map(write)).await.contains(&false))
}

/// A copy that is newer than the store's records.
pub struct NewerCopy {
    version: Version,
    policies: Policies,
    /// A volume that the store does not know gets its options from a label, which is written sooner.
    replaces_options: bool,
}

impl NewerCopy {
    pub async fn find(cx: &Context, volume_id: &str, holders: &[Holder]) -> Result<Option<Self>> {
        let (found, (stored, _)) = (generations(cx, volume_id, holders).await, Version::stored(cx, volume_id).await?);
        let newer = holders.iter().zip(found).filter(|(_, generation)| *generation > Some(stored.generation));
        let Some((holder, _)) = newer.max_by_key(|(_, generation)| *generation) else { return Ok(None) };
        let copy: String = holder.ask(cx, volume_id, PolicyCall::Read).await.context("read the quotas and schedules from a brick")?;
        let (version, content) = Version::split(volume_id, &copy).context("the copy of the quotas and schedules has changed; try again")?;
        let replaces_options = cx.cluster.view().volumes.values().any(|volume| volume.id == volume_id);
        Ok(Some(Self { version, policies: serde_json::from_str(content)?, replaces_options }))
    }

    /// A line of the plan.
    pub fn describe(&self) -> String {
        let quotas = self.policies.projects.iter().filter(|project| project.limits().is_some()).count();
        let jobs = String::from_iter(self.policies.jobs.iter().map(|job| format!("; {job} had not ended")));
        let jobs = jobs + if self.policies.is_geo_stopped { "; geo-replication was stopped" } else { "" };
        format!(
            "from the bricks: {quotas} quotas, {} snapshot schedules, the snapshot settings and the options{jobs}",
            self.policies.schedules.len()
        )
    }

    /// Replaces the store's policies. The version comes last, so that it can be repeated.
    pub async fn apply(&self, cx: &Context, volume: &VolumeRecord) -> Result<()> {
        let volume_id = volume.id.as_str();
        let (Policies { projects, schedules, config, options, is_geo_stopped, jobs }, view) = (&self.policies, cx.cluster.read().await?);
        let stored = Policies::of(&view, volume);
        let removed = stored.schedules.iter().filter(|old| schedules.iter().all(|new| new.name != old.name));
        let mut changes = Vec::from_iter(removed.map(|old| Change::Delete(old.key())));
        for schedule in schedules.iter().filter(|schedule| !stored.schedules.contains(schedule)) {
            // A run at once would expire a snapshot from before the disaster.
            let (last, next) = (Some(clock_s()), Cron::parse(&schedule.when)?.next(clock_s()));
            changes.push(Change::put(schedule.key(), &Schedule { last, next, ..schedule.clone() }));
        }
        changes.extend((*config != stored.config).then(|| Change::put(config_key(volume_id), config)));
        for job in jobs {
            // A target has one job. One that was begun in this store takes precedence.
            let last = view.snapshot_jobs.values().find(|last| last.target == job.target);
            if last.is_none_or(|last| last.id != job.id && last.is_finished()) {
                changes.extend(last.map(|last| Change::Delete(last.key())).into_iter().chain([Change::put(job.key(), job)]));
            }
        }
        if let Some(mut session) = view.geo.get(volume_id).filter(|session| *is_geo_stopped && session.role == geo::Role::Source).cloned() {
            session.obey(&geo::Command::Stop)?;
            let (expect, change) = (unchanged(&view, &geo_key(volume_id)), Change::put(geo_key(volume_id), &session));
            ensure!(cx.cluster.commit(&[expect], vec![change]).await?, "the session of geo-replication was changed meanwhile");
        }
        drop(view);
        while !changes.is_empty() {
            cx.cluster.commit(&[], changes.split_off(changes.len().saturating_sub(BATCH_MAX))).await?;
        }
        let mut copied = Projects::default();
        projects.iter().for_each(|project| copied.set(ProjectId::of(project.dir), Some(project.clone())));
        let lift = |all: &Projects| {
            let removed = all.iter().filter(|(id, old)| old.limits().is_some() && copied.get(*id).and_then(Project::limits).is_none());
            Ok(removed.map(|(id, old)| (id, Some(Project { bytes: None, objects: None, ..old.clone() }))).collect())
        };
        ProjectRecords::default().edit(cx, volume_id, lift).await?;
        // Background jobs remove the limits of directories that are gone, so each is set only once.
        for batch in Vec::from_iter(projects.iter().filter(|project| project.limits().is_some())).chunks(BATCH_MAX / 4) {
            let plan = |all: &Projects| Ok(batch.iter().flat_map(|project| edits(all, &copied, project)).collect());
            ProjectRecords::default().edit(cx, volume_id, plan).await?;
        }
        let replace_options = |volume: &mut VolumeRecord| {
            volume.options.retain(|key, _| [LEVEL_KEY, GEO_KEY].contains(&key.as_str()));
            volume.options.extend(options.clone());
            Ok(())
        };
        if self.replaces_options {
            cx.cluster.change_volume(&volume.name, replace_options).await?;
        }
        let (_, revision) = Version::stored(cx, volume_id).await?;
        ensure!(self.version.store(cx, volume_id, revision).await?, "the policies were changed meanwhile");
        Ok(())
    }
}

/// Gives one of the `copied` projects its limits. Of its ancestors without limits, only those that the store has count.
fn edits(stored: &Projects, copied: &Projects, wanted: &Project) -> Edits {
    let (id, &Project { bytes, objects, .. }) = (ProjectId::of(wanted.dir), wanted);
    if let Some(old) = stored.get(id).filter(|old| old.phase != Phase::Dissolving) {
        return vec![(id, Some(Project { bytes, objects, ..old.clone() }))];
    }
    let stays = |above: &ProjectId| stored.get(*above).is_some() || copied.get(*above).is_some_and(|it| it.limits().is_some());
    let parent = copied.ancestry(wanted.parent).find(stays).unwrap_or_default();
    let other = stored.at(&wanted.path).filter(|other| *other != id && !wanted.is_displaced);
    let displaced = other.and_then(|other| Some((other, Some(Project { is_displaced: true, ..stored.get(other)?.clone() }))));
    displaced.into_iter().chain([(id, Some(Project { parent, ..wanted.clone() }))]).collect()
}
