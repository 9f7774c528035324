//! The store's leader runs each restore and clone on a thread (`attempt`). A new leader continues from the job's stored cursor.

mod attempt;
mod lost_names;

use super::snapshots::{find, put};
use super::threads::{Threads, assign};
use crate::node::context::{BATCH_MAX, Change, Context, Expect, Progress, Worker, clock_s, exists, unchanged};
use crate::records::{ClusterView, VolumeRecord, VolumeStatus, volume_key};
use crate::snapshot::{SnapshotRecord, SnapshotState, snapshot_key};
use crate::snapshot_job::{Job, JobKind, JobState};
use anyhow::Result;
use brickraft_vocabulary::wire::LEASE;
use brickraft_volume::apply::release;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// Jobs of each kind that write to one volume at once.
const RUNNING_MAX: usize = 4;
/// Finished jobs of each kind whose records are kept.
const FINISHED_MAX: usize = 64;

fn cursor_key(job: &Job) -> String {
    format!("snapshot-cursor/{}", job.id)
}

/// The name of the session that reads a snapshot of another volume.
fn reader_name(job: &Job) -> String {
    format!("clone-{}", job.id)
}

/// The volume that a job writes to, unless it was deleted.
fn target<'a>(view: &'a ClusterView, job: &Job) -> Option<&'a VolumeRecord> {
    view.volumes.get(job.target_volume()).filter(|volume| volume.id == job.target_id)
}

/// The jobs that run, wait, or need the operator.
pub fn open_jobs(view: &ClusterView) -> impl Iterator<Item = &Job> {
    view.snapshot_jobs.values().filter(|job| !job.is_finished() || (job.is_in_doubt && target(view, job).is_some()))
}

pub(super) fn has_claim(view: &ClusterView, job: &Job) -> bool {
    target(view, job).is_some_and(|volume| volume.workers.contains_key(&job.claim()))
}

/// A restore's safety snapshot, from the time at which the restore may have changed files.
pub fn held_safety<'a>(view: &'a ClusterView, job: &Job) -> Option<&'a SnapshotRecord> {
    find(view, &job.volume, job.safety.as_ref()?).ok().filter(|safety| safety.holds.contains(&job.to_string()))
}

/// Changes that take effect only if their records are as the view has them.
#[derive(Default)]
pub struct Transaction {
    expect: Vec<Expect>,
    changes: Vec<Change>,
}

impl Transaction {
    pub fn add(&mut self, view: &ClusterView, key: &str, change: Change) {
        self.expect.push(unchanged(view, key));
        self.changes.push(change);
    }

    pub fn put_job(&mut self, view: &ClusterView, job: &Job) {
        self.add(view, &job.key(), Change::put(job.key(), job));
    }

    pub fn put_volume(&mut self, view: &ClusterView, volume: &VolumeRecord) {
        self.add(view, &volume_key(&volume.name), Change::put_volume(volume));
    }

    /// Adds or removes the job's hold on a snapshot, if that exists.
    pub fn set_hold(&mut self, view: &ClusterView, job: &Job, name: &str, is_held: bool) {
        if let Some((volume, mut snapshot)) = view.volumes.get(&job.volume).zip(find(view, &job.volume, name).ok().cloned()) {
            _ = if is_held { snapshot.holds.insert(job.to_string()) } else { snapshot.holds.remove(&job.to_string()) };
            self.add(view, &snapshot_key(&volume.id, snapshot.cut), put(volume, &snapshot));
        }
    }

    /// Deletes a restore's safety snapshot, unless a clone still reads it.
    fn discard_safety(&mut self, view: &ClusterView, mut job: Job) -> Result<()> {
        let name = job.safety.take();
        // A forced restore has no checkpoints, which would clear the error of the last attempt.
        job.error = None;
        self.put_job(view, &job);
        let Some(name) = name else { return Ok(()) };
        let (volume, mut snapshot) = (exists(view, &job.volume)?, find(view, &job.volume, &name)?.clone());
        snapshot.holds.remove(&job.to_string());
        snapshot.state = if snapshot.holds.is_empty() { SnapshotState::Deleting } else { snapshot.state };
        self.add(view, &snapshot_key(&volume.id, snapshot.cut), put(volume, &snapshot));
        Ok(())
    }

    /// Ends a job with its claim and holds. An incomplete volume keeps a claim without a session, so it can never be used.
    fn finish(&mut self, view: &ClusterView, mut job: Job, (state, error): (JobState, Option<String>)) {
        if let Some(mut volume) = target(view, &job).cloned() {
            release(&mut volume, &job.claim());
            volume.workers.extend((job.creates_volume() && state != JobState::Done && !job.is_in_doubt).then(|| (job.claim(), 0)));
            volume.status = if job.stops_volume { VolumeStatus::Stopped } else { volume.status };
            self.put_volume(view, &volume);
        }
        if let Some(mut source) = view.volumes.get(&job.volume).cloned()
            && source.workers.remove(&reader_name(&job)).is_some()
        {
            self.put_volume(view, &source);
        }
        job.safety.iter().chain([&job.snapshot]).for_each(|name| self.set_hold(view, &job, name, false));
        job.safety.take_if(|name| find(view, &job.volume, name).is_err());
        let reason = job.reason.clone().filter(|_| state == JobState::Cancelled);
        let error = reason.into_iter().chain(error).reduce(|reason, error| format!("{reason}; {error}"));
        (job.state, job.error, job.is_error_permanent, job.finished) = (state, error, false, Some(clock_s()));
        (job.progress.percent, job.progress.left_s) = (None, None);
        job.restored = job.finished.filter(|_| (job.kind, state) == (JobKind::Restore, JobState::Done)).or(job.restored);
        self.put_job(view, &job);
        self.changes.push(Change::Delete(cursor_key(&job)));
    }

    /// False: a record has changed.
    pub async fn commit(self, cx: &Context) -> Result<bool> {
        Ok(self.changes.is_empty() || cx.cluster.commit(&self.expect, self.changes).await?)
    }
}

/// Whether a job must not begin while `other` runs: one of them restores a tree that the other writes to.
fn conflicts(view: &ClusterView, job: &Job, other: &Job) -> bool {
    let contains = |outer: &Job, inner: &Job| {
        outer.kind == JobKind::Restore && view.projects_of(&job.target_id).ancestry(inner.project).any(|id| id == outer.project)
    };
    job.target_id == other.target_id && job.id != other.id && (contains(job, other) || contains(other, job))
}

/// What the operator has to decide about a job in doubt.
fn doubt(Job { kind, target, snapshot, safety, .. }: &Job) -> String {
    let remedy = match (kind, safety) {
        (JobKind::Restore, Some(safety)) => format!("is partly restored: restore {snapshot} again, or {safety} to undo it"),
        (JobKind::Restore, None) => format!("is partly restored: restore {snapshot} again"),
        _ => format!("is incomplete: delete it, and clone {snapshot} again"),
    };
    format!(
        "the store has lost how this ended, so it was not continued. If it had not ended, {target} {remedy}. \
         Otherwise run: brickraft volume snapshot cancel {target}"
    )
}

pub struct JobRunner(pub Rc<Context>, pub Threads<String, JobState>);

impl Worker for JobRunner {
    const NAME: &'static str = "restore-supervisor";
    const INTERVAL: Duration = LEASE;

    async fn work(&mut self) -> Result<Progress> {
        let Self(cx, threads) = self;
        let (view, mut running, mut cleanup) = (cx.cluster.view(), Vec::<&Job>::new(), Transaction::default());
        let (mut finished, mut open): (Vec<&Job>, Vec<_>) =
            view.snapshot_jobs.values().filter(|_| cx.cluster.is_leader()).partition(|job| job.is_finished());
        open.sort_by_cached_key(|job| (!has_claim(&view, job), job.started));
        for job in open {
            let is_orphan = target(&view, job).is_none() && view.unsupported.is_empty();
            let alike = running.iter().filter(|other| (other.kind, &other.target_id) == (job.kind, &job.target_id)).count();
            if job.is_in_doubt && !is_orphan {
                cleanup = Transaction::default();
                cleanup.finish(&view, job.clone(), (JobState::Cancelled, Some(doubt(job))));
            } else if is_orphan || (job.state == JobState::Cancelling && (job.creates_volume() || !has_claim(&view, job))) {
                cleanup = Transaction::default();
                cleanup.finish(&view, job.clone(), (JobState::Cancelled, is_orphan.then(|| "the volume was deleted".into())));
            } else if has_claim(&view, job) || (alike < RUNNING_MAX && !running.iter().any(|other| conflicts(&view, job, other))) {
                running.push(job);
            }
        }
        let wanted = BTreeMap::from_iter(running.iter().map(|job| ((job.target_volume().to_owned(), job.id.clone()), job.state)));
        assign(cx, "applier", threads, wanted, attempt::run);
        finished.sort_by_key(|job| job.finished);
        for kind in [JobKind::Restore, JobKind::Clone] {
            let old = finished.iter().rev().filter(|job| job.kind == kind).skip(FINISHED_MAX).take(BATCH_MAX / 4);
            old.for_each(|job| cleanup.add(&view, &job.key(), Change::Delete(job.key())));
        }
        cleanup.commit(cx).await.map(|_| Progress::Idle)
    }
}
