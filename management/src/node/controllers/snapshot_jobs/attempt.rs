//! One attempt at a restore or clone. Each of its writes to the store requires that it still has the job's claim.
//!
//! A restore first claims its directory, and then takes the safety snapshot. Bricks freeze the directory at that snapshot's cut, so the
//! applier starts from exactly its state.

use super::{Transaction, conflicts, cursor_key, has_claim, held_safety, reader_name, target};
use crate::node::context::failure::{is_out_of_space, is_permanent};
use crate::node::context::{Change, PEER_ALIVE, PEER_ANSWER, TRIES_MAX, clock_s, unchanged};
use crate::node::controllers::policy_copies;
use crate::node::controllers::projects::former_quotas;
use crate::node::controllers::projects::records::ProjectRecords;
use crate::node::controllers::snapshots::{create, find, hold, plan};
use crate::node::controllers::threads::Assignment;
use crate::records::{ClusterView, volume_key};
use crate::snapshot::{NewSnapshot, Origin, SnapshotRecord};
use crate::snapshot_job::{Job, JobKind, JobState};
use anyhow::{Context as _, Error, Result, bail, ensure};
use brickraft_driver::{now, since, thread};
use brickraft_engine::kv::types::RangeRequest;
use brickraft_vocabulary::fop::{Errno, if_any};
use brickraft_vocabulary::leases::MARGIN;
use brickraft_vocabulary::project::{Project, ProjectId, Projects, split_source};
use brickraft_vocabulary::snapshot::query::{Answer, Query};
use brickraft_volume::apply::{Applier, ApplyError, Cursor, Observer, Plan, Source, WHOLE_VOLUME};
use brickraft_volume::maintenance::Maintenance;
use brickraft_volume::network::Network;
use std::collections::BTreeSet;
use std::sync::Arc;

/// For so long a restore on a full disk waits for its operator to free space, or to go on with `--no-undo`.
const FULL_DISK_S: u64 = 300;

/// The state in which a job ends, and what the operator has to know.
type Ending = (JobState, Option<String>);

/// The thread of the job with this id.
pub fn run(network: Box<dyn Network>, assignment: &Assignment<JobState>, id: String) {
    let Some(state) = assignment.job() else { return };
    let mut attempt = Attempt { assignment, id, state, session: None, damaged: Vec::new() };
    let Some(failure) = attempt.run(network).err().filter(|_| attempt.go_on()) else { return };
    let error = format!("{failure:#}");
    let _ = attempt.update(|view, mut job, transaction| {
        let full_since = job.full_since;
        if gives_up(&mut job, &failure, clock_s()) {
            tracing::warn!("{job} has failed, and is being undone: {error}");
            (job.state, job.error, job.reason) = (JobState::Cancelling, None, Some(error.clone()));
            transaction.put_job(view, &job);
            return Ok(());
        }
        job.is_error_permanent = is_permanent(&failure);
        let error = with_advice(&job, &failure);
        if job.error.replace(error.clone()).as_ref() != Some(&error) || job.full_since != full_since {
            tracing::warn!("{job} is interrupted; will retry: {error}");
            transaction.put_job(view, &job);
        }
        Ok(())
    });
    thread::sleep(PEER_ALIVE);
}

/// A restore that cannot end would keep its users out, and a clone that does not fit would keep the last free space.
fn gives_up(job: &mut Job, failure: &Error, now_s: u64) -> bool {
    if is_out_of_space(failure) {
        job.full_since.take_if(|(_, bytes)| *bytes != job.progress.bytes);
        let (since, _) = *job.full_since.get_or_insert((now_s, job.progress.bytes));
        return job.state == JobState::Running && (job.kind == JobKind::Clone || now_s.abs_diff(since) >= FULL_DISK_S);
    }
    let is_repeated = job.error.as_ref() == Some(&format!("{failure:#}"));
    job.state == JobState::Running
        && match failure.downcast_ref() {
            Some(ApplyError::Failed(_, Errno::EEXIST)) => is_repeated,
            _ => is_repeated && is_permanent(failure),
        }
}

/// The error, with what to do if a restore has filled the disk. Its files cannot be deleted meanwhile.
fn with_advice(Job { snapshot, volume, state, kind, .. }: &Job, error: &Error) -> String {
    match state {
        _ if *kind != JobKind::Restore || !is_out_of_space(error) => format!("{error:#}"),
        JobState::Forced => format!("{error:#}; delete the snapshots after {snapshot}"),
        _ => format!("{error:#}; delete other snapshots, or run: brickraft volume snapshot restore {snapshot} volume {volume} --no-undo"),
    }
}

struct Attempt<'a> {
    assignment: &'a Assignment<JobState>,
    id: String,
    /// It ends when the job has another state.
    state: JobState,
    /// The applier's session, once that has the claim.
    session: Option<u64>,
    /// See [`Job::damaged`].
    damaged: Vec<String>,
}

impl Observer for Attempt<'_> {
    fn go_on(&mut self) -> bool {
        self.assignment.job() == Some(self.state)
    }

    fn checkpoint(&mut self, cursor: &Cursor) -> Result<(), String> {
        let store = |view: &ClusterView, mut job: Job, transaction: &mut Transaction| {
            (job.progress, job.error, job.is_error_permanent) = (cursor.progress, None, false);
            transaction.put_job(view, &job);
            transaction.changes.push(Change::Put(cursor_key(&job), serde_json::to_vec(cursor)?));
            Ok(())
        };
        self.update(store).map(drop).map_err(|e| format!("{e:#}"))
    }
}

impl Attempt<'_> {
    /// Commits what `plan` adds to the transaction. Returns the view that it has seen.
    fn update(&self, mut plan: impl FnMut(&ClusterView, Job, &mut Transaction) -> Result<()>) -> Result<ClusterView> {
        for _ in 0..TRIES_MAX {
            let view = self.assignment.call(async |cluster| cluster.read().await)?;
            let job = view.snapshot_jobs.get(&self.id).filter(|job| job.state == self.state).context("the job has ended")?;
            let volume = target(&view, job).context("the volume was deleted")?;
            ensure!(self.session.is_none_or(|own| volume.workers.get(&job.claim()) == Some(&own)), "another server has taken over");
            let expect = [job.key(), volume_key(&volume.name)].map(|key| unchanged(&view, &key)).into();
            let mut transaction = Transaction { expect, changes: Vec::new() };
            plan(&view, job.clone(), &mut transaction)?;
            if self.assignment.call_with(async |cx| transaction.commit(&cx).await)? {
                return Ok(view);
            }
        }
        bail!("the volume keeps being changed concurrently")
    }

    fn run(&mut self, network: Box<dyn Network>) -> Result<()> {
        // Other servers may not know yet that the volume was created or started.
        let own = self.assignment.call_with(async |cx| Ok(cx.cluster.view().nodes.get(&cx.node).map(|node| node.address.clone())))?;
        let applier = &mut Applier::open(network, own.as_slice(), &self.assignment.volume)?;
        let view = self.update(|view, job, transaction| {
            let mut volume = target(view, &job).context("the volume was deleted")?.clone();
            let is_busy = volume.workers.contains_key(WHOLE_VOLUME)
                || view.snapshot_jobs.values().any(|other| has_claim(view, other) && conflicts(view, &job, other));
            ensure!(has_claim(view, &job) || !is_busy, "waiting for another restore or clone to end");
            applier.claim(&mut volume, &job.claim())?;
            transaction.put_volume(view, &volume);
            Ok(())
        })?;
        self.session = Some(applier.client().session());
        applier.await_claim()?;
        let name = self.assignment.volume.clone();
        self.assignment.call_with(async move |cx| policy_copies::save_now(&cx, &name).await)?;
        let job = &view.snapshot_jobs[&self.id];
        let snapshot = find(&view, &job.volume, &job.snapshot)?;
        let mut ending = match job.kind {
            JobKind::Restore if self.state == JobState::Forced => self.force_restore(applier, &view, job, snapshot)?,
            JobKind::Restore => self.restore(applier, &view, job, snapshot)?,
            _ if job.creates_volume() => self.clone_volume(applier, &view, job, snapshot)?,
            _ => self.clone_directory(applier, job, snapshot)?,
        };
        if ending.0 == JobState::Done {
            let (volume, top) = (job.volume.clone(), snapshot.path.clone());
            let lost = self.assignment.call_with(async move |cx| super::lost_names::below(&cx, &volume, &top).await)?;
            let error =
                (!lost.is_empty()).then(|| format!("these paths have damaged metadata, so files may be missing: {}", lost.join(", ")));
            ending.1 = ending.1.into_iter().chain(error).reduce(|first, second| format!("{first}; {second}"));
            self.damaged.extend(lost);
        }
        self.update(|view, mut job, transaction| {
            job.damaged.clone_from(&self.damaged);
            transaction.finish(view, job, ending.clone());
            Ok(())
        })?;
        tracing::info!(snapshot = job.snapshot, state = ?ending.0, "{job} has ended");
        Ok(())
    }

    /// The ending after a plan was carried out as far as its snapshot could be read.
    fn ending(&mut self, state: JobState, applier: &Applier, cursor: &Cursor) -> Ending {
        self.damaged = applier.damaged_files(cursor);
        let more = if cursor.has_unlisted_gaps() { ", and more that the log of the store's leader names" } else { "" };
        let error = format!("parts of these files have no good copy in the snapshot, and were skipped: {}{more}", self.damaged.join(", "));
        (state, (!self.damaged.is_empty()).then_some(error))
    }

    /// The stored position of a clone. One that has none must have room first.
    fn start_of_clone(&mut self, applier: &Applier, job: &Job, source: &Arc<dyn Source>, plan: Plan) -> Result<Cursor> {
        let cursor = self.stored_cursor(job)?;
        if cursor.is_none() && self.state == JobState::Running {
            applier.check_room(source.clone(), plan, self)?;
            // Later attempts would count what this one has copied twice.
            self.checkpoint(&Cursor::default()).map_err(ApplyError::Checkpoint)?;
        }
        Ok(cursor.unwrap_or_default())
    }

    fn stored_cursor(&self, job: &Job) -> Result<Option<Cursor>> {
        let request = RangeRequest { key: cursor_key(job).into(), ..RangeRequest::default() };
        let stored = self.assignment.call(async move |cluster| cluster.range(&request).await)?;
        stored.first().map(|kv| serde_json::from_slice(&kv.value).context("read the job's position")).transpose()
    }

    fn restore(&mut self, applier: &mut Applier, view: &ClusterView, job: &Job, snapshot: &SnapshotRecord) -> Result<Ending> {
        let Job { volume, target, snapshot: name, .. } = job;
        let Some(safety_name) = job.safety.clone() else {
            return Ok((JobState::Cancelled, Some(format!("it is partly restored; run: brickraft volume check {volume} --repair"))));
        };
        let taken = held_safety(view, job);
        if applier.client().is_gone(job.dir) {
            let advice = format!("the directory was removed; to bring it back: brickraft volume snapshot clone {target} {name}");
            return Ok((JobState::Cancelled, Some(advice)));
        }
        if self.state == JobState::Cancelling {
            let undone = taken.map(|safety| applier.undo(safety.cut, &[&safety.projects[..], &snapshot.projects].concat(), self));
            return Ok(self.ending(JobState::Cancelled, applier, &undone.transpose()?.unwrap_or_default()));
        }
        // The operator has confirmed a path, and the snapshot follows its directory.
        if taken.is_none() && snapshot.path != "/" {
            match applier.client().walk_path(&snapshot.path) {
                Ok(found) if found.last() == Some(&job.dir) => {}
                Ok(_) | Err(Errno::ENOENT | Errno::ENOTDIR) => {
                    return Ok((
                        JobState::Cancelled,
                        Some(format!("the directory was renamed; move it back to {target}, or clone {name}")),
                    ));
                }
                Err(e) => return Err(e.into()),
            }
        }
        // The leader's refusal of the safety snapshot would arrive as text, and count as temporary.
        if let (None, Some(volume)) = (taken, super::target(view, job))
            && let Err(refusal) = plan::projects(view, volume, snapshot)
            && is_permanent(&refusal)
        {
            return Ok((JobState::Cancelled, Some(format!("it cannot be made undoable: {refusal:#}"))));
        }
        let (mut new, volume, holder) = (NewSnapshot::new(&safety_name, &snapshot.path, Origin::Restore), volume.clone(), job.to_string());
        (new.dir, new.description) = (Some(job.dir), format!("The state before snapshot {name} was restored"));
        let safety = match taken {
            Some(safety) => safety.clone(),
            // A snapshot can appear after its request has failed, so it gets its hold only now.
            None => self.assignment.call_with(async move |cx| hold(&cx, &volume, &create(&cx, &volume, new).await?.name, &holder).await)?,
        };
        confine(applier, view, job, snapshot, safety.projects.iter().copied())?;
        let start = self.stored_cursor(job)?.unwrap_or_default();
        let cursor = applier.apply(applier.client(), Plan::restore(safety.cut, snapshot.cut), start, self)?;
        let mut relabelled = cursor.relabelled.clone();
        // A deleted directory can come back from a time before it was a project.
        let projects = view.projects_of(&job.target_id);
        let dirs = Vec::from_iter(projects.iter().filter(|(id, _)| projects.ancestry(*id).any(|above| above == job.project)));
        let queries = Vec::from_iter(dirs.iter().map(|(_, project)| Query::Describe(snapshot.cut, project.dir)));
        for ((id, _), answer) in dirs.into_iter().zip(applier.client().ask(&queries)?) {
            relabelled.extend(matches!(if_any(answer)?, Some((Answer::Object(dir), _)) if dir.label.project != id).then_some(id));
        }
        self.label(job, move |all| relabelled.iter().filter_map(|id| all.get(*id).cloned()).collect())?;
        former_quotas::reinstate(self.assignment, &applier.client(), &job.target_id, snapshot.cut..safety.cut)?;
        Ok(self.ending(JobState::Done, applier, &cursor))
    }

    /// Without the safety snapshot, what the restore replaces need not be kept.
    fn force_restore(&mut self, applier: &mut Applier, view: &ClusterView, job: &Job, snapshot: &SnapshotRecord) -> Result<Ending> {
        self.update(|view, job, transaction| transaction.discard_safety(view, job))?;
        let all = view.projects_of(&job.target_id);
        let nested = BTreeSet::from_iter(all.iter().map(|(id, _)| id).filter(|id| all.ancestry(*id).any(|above| above == job.project)));
        let covered = nested.iter().chain(&snapshot.projects).copied().filter(|_| job.project != ProjectId::ROOT);
        let covered = Vec::from_iter(covered);
        confine(applier, view, job, snapshot, nested.iter().copied())?;
        let cursor = applier.undo(snapshot.cut, &covered, self)?;
        // No cursor has recorded the labels that interrupted attempts have changed.
        self.label(job, move |all| nested.iter().filter_map(|id| all.get(*id).cloned()).collect())?;
        Ok(self.ending(JobState::Done, applier, &cursor))
    }

    /// The new volume gets the source's present quotas.
    fn clone_volume(&mut self, applier: &mut Applier, view: &ClusterView, job: &Job, snapshot: &SnapshotRecord) -> Result<Ending> {
        // The volume is stopped at the end, so a brick that has not joined by then would stay empty.
        let name = job.target.clone();
        let is_whole = move |view: &ClusterView| {
            let has_all = |group| view.group(&name, group).is_some_and(|config| config.in_sync.len() == config.members.len());
            view.volumes.get(&name).is_none_or(|volume| volume.group_numbers().all(has_all))
        };
        self.assignment.call(async move |cluster| Ok(cluster.wait_for(PEER_ANSWER, &is_whole).await))?;
        let (source, plan) = (self.source(applier, job, snapshot)?, Plan::replicate(None, snapshot.cut));
        let start = self.start_of_clone(applier, job, &source, plan)?;
        let cursor = applier.apply(source, plan, start, self)?;
        let all = view.volumes.get(&job.volume).map(|source| view.projects_of(&source.id)).unwrap_or_default();
        let limited = all.iter().map(|(_, project)| project).filter(|project| project.limits().is_some());
        let present: Vec<Project> = limited.filter(|project| !applier.client().is_gone(project.dir)).cloned().collect();
        self.label(job, move |_| present.clone())?;
        Ok(self.ending(JobState::Done, applier, &cursor))
    }

    fn clone_directory(&mut self, applier: &mut Applier, job: &Job, snapshot: &SnapshotRecord) -> Result<Ending> {
        let plan = Plan::clone_directory(snapshot.cut, snapshot.dir, u128::from_str_radix(&job.id, 16)?, job.project);
        let (parent, name) = split_source(&job.target).1.rsplit_once('/').context("the target is no directory")?;
        let source = self.source(applier, job, snapshot)?;
        let cursor = self.start_of_clone(applier, job, &source, plan)?;
        if self.state == JobState::Cancelling && !(cursor.is_done() && applier.is_published(plan, job.dir, name)?) {
            // A copy that is partly removed would pass for a published one.
            self.checkpoint(&Cursor::default()).map_err(ApplyError::Checkpoint)?;
            applier.discard(source, plan, self)?;
            return Ok((JobState::Cancelled, None));
        }
        let cursor = applier.apply(source, plan, cursor, self)?;
        let published = applier.publish(plan, job.dir, name);
        // The parent is gone or the name is taken, which no retry changes.
        if let Err(e @ ApplyError::Failed(_, Errno::ENOENT | Errno::EEXIST)) = &published {
            self.update(|view, mut job, transaction| {
                (job.state, job.reason) = (JobState::Cancelling, Some(e.to_string()));
                transaction.put_job(view, &job);
                Ok(())
            })?;
        }
        published?;
        // The parent may have got a quota meanwhile.
        let (above, used) = (applier.client().walk_path(parent).unwrap_or_default(), job.project);
        let project = move |all: &Projects| all.get(above.iter().rev().find_map(|dir| all.on(*dir)).filter(|id| *id != used)?).cloned();
        self.label(job, move |all| project(all).into_iter().collect())?;
        Ok(self.ending(JobState::Done, applier, &cursor))
    }

    /// A client of the snapshot's volume, to which the options for mounts do not apply.
    fn source(&self, applier: &Applier, job: &Job, snapshot: &SnapshotRecord) -> Result<Arc<dyn Source>> {
        if job.volume == job.target_volume() {
            return Ok(applier.client());
        }
        let network = self.assignment.call_with(async |cx| Ok(cx.network.for_volumes()))?;
        let client = Maintenance::open(network, &self.assignment.servers, &job.volume)?;
        self.update(|view, job, transaction| {
            let mut source = view.volumes.get(&job.volume).context("the snapshot's volume was deleted")?.clone();
            source.workers.insert(reader_name(&job), client.session());
            transaction.put_volume(view, &source);
            Ok(())
        })?;
        let (began, probe) = (now(), [Query::Describe(snapshot.cut, snapshot.dir)]);
        while client.ask(&probe)? == [Err(Errno::EPERM)] && since(began) < PEER_ALIVE {
            thread::sleep(MARGIN);
        }
        Ok(Arc::new(client))
    }

    /// The last step: has the trees of these projects labelled again, since the applier's labels may be from before they existed.
    fn label(&self, job: &Job, projects: impl Fn(&Projects) -> Vec<Project> + Send + 'static) -> Result<()> {
        let volume_id = job.target_id.clone();
        self.assignment.call_with(async move |cx| ProjectRecords::default().relabel(&cx, &volume_id, projects).await)?;
        Ok(())
    }
}

/// Keeps the restore of a directory within the projects that are `nested` in it now. It may itself bring back labels of dissolved ones.
fn confine(
    applier: &mut Applier,
    view: &ClusterView,
    job: &Job,
    snapshot: &SnapshotRecord,
    nested: impl Iterator<Item = ProjectId>,
) -> Result<()> {
    let all = view.projects_of(&job.target_id);
    if job.project != ProjectId::ROOT {
        let dissolved = snapshot.projects.iter().copied().filter(|id| all.get(*id).is_none());
        applier.confine(job.project, nested.chain(dissolved).collect(), u128::from_str_radix(&job.id, 16)?);
    }
    Ok(())
}

#[test]
fn a_restore_gives_up_after_minutes_on_a_full_disk_without_progress() {
    use brickraft_vocabulary::snapshot::Cut;
    let snapshot = SnapshotRecord::new("v", NewSnapshot::new("s", "/", Origin::User), Cut(1), Default::default());
    let (mut job, full) =
        (Job::new(JobKind::Restore, &snapshot, Default::default(), (1, 0)), ApplyError::Failed("write".into(), Errno::ENOSPC).into());
    let mut gives_up_at = |now_s, bytes| {
        job.progress.bytes = bytes;
        gives_up(&mut job, &full, now_s)
    };
    let (first, second) = (1000 + FULL_DISK_S, 1000 + 2 * FULL_DISK_S);
    assert_eq!(
        [gives_up_at(1000, 0), gives_up_at(first - 1, 0), gives_up_at(first, 7), gives_up_at(second, 7)],
        [false, false, false, true]
    );
}
