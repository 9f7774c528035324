//! The leader's background jobs, which make labels and records agree. They follow from the records, so a new leader resumes them.

use super::records::{Edits, ProjectRecords, of_removed_directory};
use crate::node::context::Subject;
use crate::node::context::{Context, Progress, Worker, check_not_replica};
use crate::node::controllers::walks::Slot;
use crate::records::{ClusterView, VolumeRecord, VolumeStatus};
use anyhow::{Context as _, Result};
use brickraft_driver::task;
use brickraft_vocabulary::project::{Phase, Project, ProjectId, Projects};
use brickraft_vocabulary::wire::ALONE;
use brickraft_volume::maintenance::{LabelCursor, Labelling};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// The first pause after a failure. Often a brick has just not heard of a new record yet.
const RETRY_MIN: Duration = Duration::from_millis(5);

/// A job runs for as long as [`due`] returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Job {
    /// Labels the objects of a new project.
    Label(ProjectId),
    /// Verifies all labels and paths for the `volume check` with this number.
    Check(u64),
    /// Marks the projects that nothing needs any more as dissolving.
    Retire,
    /// Returns a project's objects to its parent, and deletes its record.
    Dissolve(ProjectId),
    /// Deletes the records of a volume that was deleted.
    Forget,
}

/// The edits that dissolve the projects with no limit, confined client or snapshot.
fn retirements(records: &ProjectRecords, view: &ClusterView, volume: &VolumeRecord, projects: &Projects) -> Edits {
    let confined = records.with_pinned(&volume.id, confined_paths(view, volume));
    let is_needed = |project: &Project| project.limits().is_some() || (!project.is_displaced && confined.contains(&project.path));
    let snapshots = view.snapshots_of(&volume.id);
    // In a snapshot of the volume, only a nested project's record shows that its objects are within a tenant's directory.
    let keeps_nested = snapshots.all().any(|snapshot| snapshot.projects.is_empty());
    let unneeded = projects
        .unsettled()
        .filter(|(_, project)| !keeps_nested || project.parent == ProjectId::ROOT)
        .filter(|(id, project)| project.phase != Phase::Dissolving && !snapshots.needs_project(*id) && !is_needed(project));
    // No object has the root's label.
    unneeded.map(|(id, old)| (id, (id != ProjectId::ROOT).then(|| Project { phase: Phase::Dissolving, ..old.clone() }))).collect()
}

/// The jobs with their volumes' ids, the most urgent first.
pub fn due(labeller: &Labeller, view: &ClusterView) -> Vec<(Job, String)> {
    let mut jobs = Vec::new();
    for (id, projects) in &view.projects {
        let mut add = |job: Option<Job>| jobs.extend(job.map(|job| (job, id.clone())));
        match view.volumes.values().find(|volume| volume.id == *id) {
            // They may belong to a volume that this release cannot read.
            None => add(view.unsupported.is_empty().then_some(Job::Forget)),
            Some(volume) if volume.status == VolumeStatus::Started && check_not_replica(volume).is_ok() => {
                add(volume.check.as_ref().filter(|_| labeller.owes_check(view, volume)).map(|check| Job::Check(check.number)));
                add(retirements(&labeller.records, view, volume, projects).first().map(|_| Job::Retire));
                projects.unsettled().for_each(|(id, project)| match project.phase {
                    Phase::Labelling => add(Some(Job::Label(id))),
                    Phase::Dissolving => add(Some(Job::Dissolve(id))),
                    Phase::Ready => {}
                });
            }
            Some(_) => {}
        }
    }
    jobs.sort();
    jobs
}

/// What the jobs work with.
pub struct Labeller {
    pub cx: Rc<Context>,
    pub records: Rc<ProjectRecords>,
    /// For each volume ID, the number of the last `volume check` whose labels were verified.
    pub checked: RefCell<BTreeMap<String, u64>>,
}

impl Labeller {
    /// Whether a `volume check` is under way, and has not verified the labels yet.
    pub fn owes_check(&self, view: &ClusterView, volume: &VolumeRecord) -> bool {
        let running = volume.check.as_ref().filter(|check| check.findings.is_none() && view.projects.contains_key(&volume.id));
        check_not_replica(volume).is_ok() && running.is_some_and(|check| self.checked.borrow().get(&volume.id) != Some(&check.number))
    }

    pub fn worker(self: Rc<Self>, job: Job, volume_id: String) -> impl Worker {
        JobWorker { labeller: self, job, volume_id, pause: RETRY_MIN }
    }
}

struct JobWorker {
    labeller: Rc<Labeller>,
    job: Job,
    volume_id: String,
    pause: Duration,
}

impl Worker for JobWorker {
    const NAME: &'static str = "labelling";
    const INTERVAL: Duration = Duration::from_secs(1);

    fn subject(&self) -> Subject {
        let view = self.labeller.cx.cluster.view();
        let volume = view.volumes.values().find(|volume| volume.id == self.volume_id);
        volume.map_or(Subject::Server, |volume| Subject::Volume(volume.name.clone()))
    }

    fn retry_pause(&mut self) -> Duration {
        self.pause = 2 * self.pause.min(Self::INTERVAL);
        self.pause
    }

    async fn work(&mut self) -> Result<Progress> {
        run_job(&self.labeller, self.job, &self.volume_id).await?;
        self.pause = Self::INTERVAL;
        Ok(Progress::Idle)
    }
}

async fn run_job(Labeller { cx, records, checked }: &Labeller, job: Job, id: &str) -> Result<()> {
    let Some(volume) = &cx.cluster.view().volumes.values().find(|volume| volume.id == id).cloned() else {
        anyhow::ensure!(cx.cluster.view().unsupported.is_empty(), "the volume may have been upgraded");
        return records.edit(cx, id, |projects| Ok(projects.iter().map(|(project, _)| (project, None)).collect())).await;
    };
    match job {
        Job::Forget => Ok(()),
        Job::Retire => records.edit(cx, id, |projects| Ok(retirements(records, &cx.cluster.view(), volume, projects))).await,
        Job::Label(project) => {
            // Mounts hear of a volume's first project when they renew their leases. `volume quota enable` has waited for that.
            if !volume.options().has_quotas() && cx.cluster.view().projects_of(id).iter().all(|(_, other)| other.phase != Phase::Ready) {
                task::sleep(ALONE).await;
            }
            // It may have been dissolving. A leg that began then could remove a label after this walk has verified it.
            let legs = records.dissolving_legs(id);
            if legs.try_write().is_err() {
                tracing::debug!(volume = volume.name, "labelling waits for an earlier leg");
                drop(legs.write().await);
            }
            end_phase(cx, records, volume, project, Phase::Labelling).await
        }
        Job::Dissolve(project) => end_phase(cx, records, volume, project, Phase::Dissolving).await,
        Job::Check(number) => {
            check_projects(cx, records, volume).await?;
            checked.borrow_mut().insert(id.to_owned(), number);
            Ok(())
        }
    }
}

/// What is stored after each leg of a walk.
#[derive(Default, Serialize, Deserialize)]
struct Position {
    cursor: LabelCursor,
    /// Labels that were wrong.
    changed: u64,
    /// The projects that were found at another path than their records have.
    renamed: Vec<(ProjectId, String)>,
}

/// Whether one of these projects, which were dissolving, is needed again.
fn is_any_revived(projects: &Projects, dissolving: &[ProjectId]) -> bool {
    dissolving.iter().any(|id| projects.get(*id).is_some_and(|project| project.phase != Phase::Dissolving))
}

/// Walks a project's tree until all labels are right. Returns the paths of the projects below it; after a restart, only the new paths are
/// complete.
async fn walk(cx: &Context, records: &ProjectRecords, volume: &VolumeRecord, top: ProjectId) -> Result<BTreeMap<ProjectId, String>> {
    let slot = Slot::of_labels(&cx.cluster.view(), volume, top);
    let mut position: Position = slot.load(&cx.cluster.view());
    'pass: loop {
        let projects = cx.cluster.view().projects_of(&volume.id);
        let dissolving = Vec::from_iter(projects.unsettled().filter(|(_, it)| it.phase == Phase::Dissolving).map(|(id, _)| id));
        (projects.resolve(top) == top).then_some(()).context("the project is gone")?;
        let (mut labelling, mut paths) = (Labelling::new(top, position.cursor.clone()), BTreeMap::from_iter(position.renamed.clone()));
        loop {
            let guard = if dissolving.is_empty() { None } else { Some(records.dissolving_legs(&volume.id).read_owned().await) };
            if is_any_revived(&cx.cluster.view().projects_of(&volume.id), &dissolving) {
                position = Position::default();
                continue 'pass;
            }
            let known = projects.clone();
            let walked;
            (walked, labelling) = records
                .sessions
                .with_client(cx, volume, move |client, go_on| {
                    let _guard = guard;
                    client.relabel_leg(&known, &mut labelling, go_on).map(|leg| (leg, labelling))
                })
                .await??;
            // Until a nested project knows its new parent, its usage is missing there.
            let adopt = |all: &Projects, id, parent| Some((id, Some(Project { parent, ..all.get(id)?.clone() })));
            let edits = |all: &Projects| Ok(walked.projects.iter().filter_map(|(id, (parent, _))| adopt(all, *id, *parent)).collect());
            records.edit(cx, &volume.id, edits).await?;
            let found = walked.projects.iter().map(|(id, (_, path))| (*id, path.clone()));
            position.renamed.extend(found.clone().filter(|(id, path)| projects.at(path) != Some(*id)));
            paths.extend(found);
            (position.cursor, position.changed) = (labelling.cursor(), position.changed + walked.changed);
            if labelling.is_done() {
                break;
            }
            let path = projects.get(top).map_or("/", |top| &top.path);
            tracing::info!(volume = volume.name, path, changed = position.changed, "labelling: {}", position.cursor.estimate);
            if let Err(e) = slot.save(&cx.cluster, &position).await {
                tracing::debug!("cannot store the position of the labelling: {e:#}");
            }
        }
        if let Position { cursor, changed: 0, .. } = std::mem::take(&mut position) {
            for &project in paths.keys().chain([&top]) {
                let (slot, skipped) = (Slot::of_skipped(&cx.cluster.view(), volume, project), cursor.skipped(project));
                skipped.iter().for_each(|object| tracing::warn!(volume = volume.name, "cannot label {object}"));
                if slot.load::<Vec<String>>(&cx.cluster.view()) != skipped {
                    slot.save(&cx.cluster, &skipped).await?;
                }
            }
            return Ok(paths);
        }
    }
}

async fn end_phase(cx: &Context, records: &ProjectRecords, volume: &VolumeRecord, id: ProjectId, phase: Phase) -> Result<()> {
    walk(cx, records, volume, id).await?;
    let next = |old: &Project| (id, (phase == Phase::Labelling).then(|| Project { phase: Phase::Ready, ..old.clone() }));
    records.edit(cx, &volume.id, |projects| Ok(projects.get(id).filter(|old| old.phase == phase).map(next).into_iter().collect())).await
}

/// Also updates the paths of renamed directories, and drops the limits of removed ones.
async fn check_projects(cx: &Context, records: &ProjectRecords, volume: &VolumeRecord) -> Result<()> {
    let found = walk(cx, records, volume, ProjectId::ROOT).await?;
    let missed: Vec<_> =
        cx.cluster.view().projects_of(&volume.id).iter().filter(|(id, _)| !found.contains_key(id)).map(|(_, p)| p.dir).collect();
    let gone: Vec<_> =
        records.sessions.with_client(cx, volume, |client, _| missed.into_iter().filter(|dir| client.is_gone(*dir)).collect()).await?;
    let edits = |all: &Projects| {
        let rename = |id, path| Some((id, Some(Project { path, is_displaced: false, ..all.get(id)?.clone() })));
        let renamed = found.iter().filter_map(|(id, path)| rename(*id, path.clone()));
        Ok(gone.iter().map(|dir| (ProjectId::of(*dir), all.get(ProjectId::of(*dir)).map(of_removed_directory))).chain(renamed).collect())
    };
    records.edit(cx, &volume.id, edits).await
}

/// The paths to which some client of the volume is confined.
pub fn confined_paths(view: &ClusterView, volume: &VolumeRecord) -> BTreeSet<String> {
    let credentials = view.confinements.values().filter(|only| only.volume == volume.name).map(|only| only.path.as_str());
    volume.options().allow().directories().map(|(path, _)| path).chain(credentials).map(str::to_owned).collect()
}
