//! `volume snapshot restore`, `clone`, `jobs` and `cancel`. They only change records; the leader's job runner does the work.

use super::volumes::{volume_create, volume_delete};
use crate::node::context::{Change, Context, TRIES_MAX, clock_s, exists, started};
use crate::node::controllers::projects::records::ProjectRecords;
use crate::node::controllers::snapshot_jobs::{Transaction, held_safety};
use crate::node::controllers::snapshots::find;
use crate::protocol::ANSWER_TIMEOUT;
use crate::records::{ClusterView, VolumeRecord, VolumeStatus};
use crate::snapshot::SnapshotRecord;
use crate::snapshot_job::{Job, JobKind, JobRequest, JobState};
use anyhow::{Context as _, Error, Result, anyhow, bail, ensure};
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::project::{ProjectId, normalize, split_source};
use brickraft_volume::path_error;

/// Jobs that run or wait.
const UNFINISHED_MAX: usize = 1000;

/// `VOLUME`, or `VOLUME/DIRECTORY` with a normalized path.
fn normalize_target(target: &str) -> Result<String> {
    let (volume, path) = split_source(target);
    Ok(format!("{volume}{}", normalize(path).map_err(Error::msg)?.trim_end_matches('/')))
}

fn job_of<'a>(view: &'a ClusterView, target: &str) -> Option<&'a Job> {
    view.snapshot_jobs.values().find(|job| job.target == target)
}

/// The target's unfinished job, which must be the same request.
fn repeated(view: &ClusterView, kind: JobKind, (volume, name): (&str, &str), target: &str) -> Result<Option<Job>> {
    let Some(job) = job_of(view, target).filter(|job| !job.is_finished()) else { return Ok(None) };
    ensure!(
        (job.kind, job.state, &*job.volume, &*job.snapshot) == (kind, JobState::Running, volume, name),
        "{job} from snapshot {} has not ended (brickraft volume snapshot jobs {target} --wait)",
        job.snapshot
    );
    Ok(Some(job.clone()))
}

fn new_job(kind: JobKind, snapshot: &SnapshotRecord, target: &str, volume: &VolumeRecord) -> Job {
    Job::new(kind, snapshot, (target.to_owned(), volume.id.clone()), (brickraft_driver::random(), clock_s()))
}

/// The caller is an administrator.
pub async fn answer(cx: &Context, records: &ProjectRecords, request: JobRequest) -> Result<Vec<Job>> {
    // Only the leader looks up paths.
    if matches!(request, JobRequest::SnapshotClone { .. })
        && let Some(leader) = cx.remote_leader().await?
    {
        return cx.ask_json(&cx.cluster.view(), leader, &request, ANSWER_TIMEOUT).await;
    }
    let view = cx.cluster.read().await?;
    let job = match request {
        JobRequest::SnapshotJobs { target: None } => {
            let mut all: Vec<Job> = view.snapshot_jobs.into_values().collect();
            all.sort_by_key(|job| job.started);
            return Ok(all);
        }
        JobRequest::SnapshotJobs { target: Some(target) } => job_of(&view, &normalize_target(&target)?).cloned(),
        JobRequest::SnapshotCancel { target } => {
            let target = normalize_target(&target)?;
            match job_of(&view, &target).filter(|job| job.is_in_doubt && job.is_finished()) {
                Some(job) => Some(dismiss(cx, &view, job).await?),
                None => set_state(cx, &target, |_, _| Ok(JobState::Cancelling)).await?,
            }
        }
        JobRequest::SnapshotForceRestore { volume, name } => {
            let target = normalize_target(&(volume.clone() + &find(&view, &volume, &name)?.path))?;
            let refusal = || format!("--no-undo continues a restore that is under way; restore {name} without it first");
            let force = |view: &ClusterView, job: &Job| {
                let has_begun = job.safety.is_none() || held_safety(view, job).is_some();
                ensure!((job.kind, &job.snapshot) == (JobKind::Restore, &name) && has_begun, refusal());
                let is_unshared = held_safety(view, job).is_none_or(|safety| safety.holds.len() == 1);
                ensure!(is_unshared, "another job uses the snapshot that undoes {job} (brickraft volume snapshot jobs)");
                Ok(JobState::Forced)
            };
            Some(set_state(cx, &target, force).await?.filter(|job| !job.is_finished()).with_context(refusal)?)
        }
        JobRequest::SnapshotRestore { volume, name } => {
            let snapshot = find(&view, &volume, &name)?;
            let mut job =
                new_job(JobKind::Restore, snapshot, &normalize_target(&(volume.clone() + &snapshot.path))?, exists(&view, &volume)?);
            (job.dir, job.project) = (snapshot.dir, ProjectId::of(snapshot.dir));
            Some(submit(cx, job, |_| {}).await?)
        }
        JobRequest::SnapshotClone { volume, name, target } => {
            let (snapshot, target) = (find(&view, &volume, &name)?, normalize_target(&target)?);
            Some(match (repeated(&view, JobKind::Clone, (&volume, &name), &target)?, started(&view, &volume)?) {
                (Some(job), _) => job,
                _ if target.contains('/') => clone_directory(cx, records, &view, snapshot, &target).await?,
                (_, source) => clone_volume(cx, &view, source, snapshot, &target).await?,
            })
        }
        _ => bail!("this request is not supported yet"),
    };
    Ok(job.into_iter().collect())
}

async fn clone_directory(
    cx: &Context,
    records: &ProjectRecords,
    view: &ClusterView,
    snapshot: &SnapshotRecord,
    target: &str,
) -> Result<Job> {
    let (name, path) = split_source(target);
    let (volume, parent) = (started(view, name)?, path.rsplit_once('/').map_or("", |(parent, _)| parent));
    ensure!(path != "/.brickraft", "the name .brickraft is reserved");
    let located = records.locate(cx, volume, parent).await?.map_err(|e| anyhow!(path_error(name, parent, e)))?;
    match records.locate(cx, volume, path).await? {
        Err(Errno::ENOENT) => {}
        Ok(_) | Err(Errno::ENOTDIR) => bail!("{path} already exists in volume {name}; a clone needs a new directory"),
        Err(e) => bail!(path_error(name, path, e)),
    }
    let mut job = new_job(JobKind::Clone, snapshot, target, volume);
    (job.dir, job.project) = (located.dir, located.project(&view.projects_of(&volume.id)));
    submit(cx, job, |_| {}).await
}

/// The new volume has the source's options and bucket table, so each of its bricks gets about as much as the one beside it.
async fn clone_volume(cx: &Context, view: &ClusterView, source: &VolumeRecord, snapshot: &SnapshotRecord, name: &str) -> Result<Job> {
    ensure!(snapshot.dir == Gfid::ROOT, "{} is a snapshot of a directory; name a new directory as VOLUME/DIR", snapshot.name);
    let old: Vec<_> = source.groups.iter().flatten().filter_map(|id| view.bricks.get(id)).collect();
    let bricks: Vec<String> = old.iter().map(|brick| format!("{brick}-{name}")).collect();
    // Without `force`, a brick that is a mount point gets no neighbour on the root file system.
    let force = old.iter().any(|brick| brick.on_root)
        || super::placement::check_placement(cx, view, &Vec::from_iter(old.iter().copied().cloned()), false).is_err();
    volume_create(cx, name, source.replica, &bricks, force, Some(source.format_level())).await?;
    let job = new_job(JobKind::Clone, snapshot, name, exists(&cx.cluster.read().await?, name)?);
    let (claim, mut buckets) = (job.claim(), source.buckets.clone());
    buckets.ranges.iter_mut().for_each(|range| range.group = source.group_numbers().take_while(|group| *group < range.group).count());
    let prepare = |volume: &mut VolumeRecord| {
        (volume.options, volume.buckets) = (source.options.clone(), buckets.clone());
        volume.set_geo_state(None);
        volume.workers.insert(claim.clone(), 0);
    };
    let submitted = submit(cx, job, prepare).await;
    if submitted.is_err() {
        // That is refused if the job was committed after all, since the volume is started then.
        let _ = volume_delete(cx, name).await;
    }
    submitted
}

/// Records a job together with its hold, in place of the target's last one. A volume is started for a job on all of it.
async fn submit(cx: &Context, mut job: Job, prepare: impl Fn(&mut VolumeRecord)) -> Result<Job> {
    for _ in 0..TRIES_MAX {
        let (view, mut transaction, name) = (cx.cluster.read().await?, Transaction::default(), job.target_volume().to_owned());
        if let Some(same) = repeated(&view, job.kind, (&job.volume, &job.snapshot), &job.target)? {
            return Ok(same);
        }
        find(&view, &job.volume, &job.snapshot)?;
        let mut volume = if job.target == name { exists(&view, &name) } else { started(&view, &name) }?.clone();
        let unfinished = view.snapshot_jobs.values().filter(|other| !other.is_finished()).count();
        ensure!(unfinished < UNFINISHED_MAX, "{UNFINISHED_MAX} restores and clones are waiting (brickraft volume snapshot jobs)");
        ensure!(volume.format_level() >= FormatLevel::V4, "a clone needs format level 4 (brickraft volume upgrade {name})");
        ensure!(volume.geo_state().is_none(), "only geo-replication may change volume {name}; clone to a new volume instead");
        job.stops_volume = std::mem::replace(&mut volume.status, VolumeStatus::Started) != VolumeStatus::Started;
        prepare(&mut volume);
        // Even unchanged, it keeps two requests for one target apart.
        transaction.put_volume(&view, &volume);
        job_of(&view, &job.target).inspect(|last| transaction.add(&view, &last.key(), Change::Delete(last.key())));
        job.restored = job_of(&view, &job.target)
            .filter(|last| (&last.target_id, last.dir) == (&job.target_id, job.dir))
            .and_then(|last| last.restored);
        transaction.set_hold(&view, &job, &job.snapshot, true);
        transaction.put_job(&view, &job);
        if transaction.commit(cx).await? {
            return Ok(job);
        }
    }
    bail!("Volume {} keeps being changed concurrently; try again", job.target_volume())
}

/// Clears the doubt about a finished job, and leaves its target as it is.
async fn dismiss(cx: &Context, view: &ClusterView, job: &Job) -> Result<Job> {
    let (mut dismissed, mut transaction) = (job.clone(), Transaction::default());
    (dismissed.is_in_doubt, dismissed.error) = (false, Some("its target was left as it is".to_owned()));
    transaction.put_job(view, &dismissed);
    ensure!(transaction.commit(cx).await?, "{job} was changed meanwhile; try again");
    Ok(dismissed)
}

/// Changes the state of the target's job, unless that is finished.
async fn set_state(cx: &Context, target: &str, next: impl Fn(&ClusterView, &Job) -> Result<JobState>) -> Result<Option<Job>> {
    for _ in 0..TRIES_MAX {
        let (view, mut transaction) = (cx.cluster.read().await?, Transaction::default());
        let mut job = job_of(&view, target).cloned();
        if let Some(job) = job.as_mut().filter(|job| !job.is_finished())
            && let state = next(&view, job)?
            && state != job.state
        {
            (job.state, job.error) = (state, None);
            transaction.put_job(&view, job);
        }
        if transaction.commit(cx).await.context("record the job's state")? {
            return Ok(job);
        }
    }
    bail!("the job of {target} keeps being changed concurrently; try again")
}
