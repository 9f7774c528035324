//! The leader's background jobs, which make labels and records agree. They follow from the records, so a new leader resumes them.

use super::confinement::confined_paths;
use super::{INTERVAL, Leader};
use crate::node::admin::Admin;
use crate::records::{ClusterView, VolumeRecord, VolumeStatus};
use anyhow::{Context, Result};
use brickraft_driver::task;
use brickraft_vocabulary::project::{Phase, Project, ProjectId, Projects};
use brickraft_vocabulary::wire::ALONE;
use brickraft_volume::maintenance::Walked;
use std::rc::Rc;
use std::time::Duration;

/// Jobs that run at once.
pub(super) const JOBS_MAX: usize = 16;
/// The first pause after a failure. Often a brick has just not heard of a new record yet.
const RETRY_MIN: Duration = Duration::from_millis(5);

/// A job runs for as long as [`due`] returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Job {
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

impl Leader {
    /// Whether a `volume check` is under way, and has not verified the labels yet.
    pub fn owes_check(&self, view: &ClusterView, volume: &VolumeRecord) -> bool {
        let running = volume.check.as_ref().filter(|check| check.findings.is_none() && view.projects.contains_key(&volume.id));
        running.is_some_and(|check| self.checked.borrow().get(&volume.id) != Some(&check.number))
    }
}

/// The projects that have neither a limit nor a confined client.
fn unneeded<'a>(
    view: &ClusterView,
    volume: &VolumeRecord,
    projects: &'a Projects,
) -> impl Iterator<Item = (ProjectId, &'a Project)> + use<'a> {
    let confined = confined_paths(view, volume);
    let is_needed = move |project: &Project| project.limits().is_some() || (!project.is_displaced && confined.contains(&project.path));
    projects.unsettled().filter(move |(_, project)| project.phase != Phase::Dissolving && !is_needed(project))
}

/// The jobs with their volumes' ids, the most urgent first.
pub(super) fn due(admin: &Admin, view: &ClusterView) -> Vec<(Job, String)> {
    let mut jobs = Vec::new();
    for (id, projects) in &view.projects {
        let mut add = |job: Option<Job>| jobs.extend(job.map(|job| (job, id.clone())));
        match view.volumes.values().find(|volume| volume.id == *id) {
            // They may belong to a volume that this release cannot read.
            None => add(view.unsupported.is_empty().then_some(Job::Forget)),
            Some(volume) if volume.status == VolumeStatus::Started => {
                add(volume.check.as_ref().filter(|_| admin.projects.owes_check(view, volume)).map(|check| Job::Check(check.number)));
                add(unneeded(view, volume, projects).next().map(|_| Job::Retire));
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

pub(super) async fn run(admin: Rc<Admin>, (job, volume_id): (Job, String)) {
    let mut pause = RETRY_MIN;
    loop {
        if let Err(e) = admin.run_job(job, &volume_id).await {
            tracing::debug!(?job, volume_id, "labelling failed, and is retried: {e:#}");
            pause = (pause * 2).min(4 * INTERVAL);
        } else {
            pause = 2 * INTERVAL;
        }
        task::sleep(pause).await;
    }
}

impl Admin {
    async fn run_job(&self, job: Job, id: &str) -> Result<()> {
        let Some(volume) = &self.cluster.view().volumes.values().find(|volume| volume.id == id).cloned() else {
            anyhow::ensure!(self.cluster.view().unsupported.is_empty(), "the volume may have been upgraded");
            return self.edit_projects(id, |projects| Ok(projects.iter().map(|(project, _)| (project, None)).collect())).await;
        };
        match job {
            Job::Forget => Ok(()),
            Job::Retire => {
                // No object has the root's label.
                let retire = |(id, old): (ProjectId, &Project)| {
                    (id, (id != ProjectId::ROOT).then(|| Project { phase: Phase::Dissolving, ..old.clone() }))
                };
                self.edit_projects(id, |projects| Ok(unneeded(&self.cluster.view(), volume, projects).map(retire).collect())).await
            }
            Job::Label(project) => {
                // Mounts hear of a volume's first project when they renew their leases. `volume quota enable` has waited for that.
                if !volume.options().has_quotas()
                    && self.cluster.view().projects_of(id).iter().all(|(_, other)| other.phase != Phase::Ready)
                {
                    task::sleep(ALONE).await;
                }
                self.end_phase(volume, project, Phase::Labelling).await
            }
            Job::Dissolve(project) => self.end_phase(volume, project, Phase::Dissolving).await,
            Job::Check(number) => {
                self.check_projects(volume).await?;
                self.projects.checked.borrow_mut().insert(id.to_owned(), number);
                Ok(())
            }
        }
    }

    /// Walks a project's tree until all labels are right.
    async fn walk(&self, volume: &VolumeRecord, top: ProjectId) -> Result<Walked> {
        loop {
            let projects = self.cluster.view().projects_of(&volume.id);
            (projects.resolve(top) == top).then_some(()).context("the project is gone")?;
            let walked = self.with_client(volume, move |client, go_on| client.relabel(&projects, top, go_on)).await??;
            // Until a nested project knows its new parent, its usage is missing there.
            self.edit_projects(&volume.id, |projects| {
                let adopt = |(id, (parent, _)): (&ProjectId, &(ProjectId, String))| {
                    Some((*id, Some(Project { parent: *parent, ..projects.get(*id)?.clone() })))
                };
                Ok(walked.projects.iter().filter_map(adopt).collect())
            })
            .await?;
            if walked.changed == 0 {
                return Ok(walked);
            }
        }
    }

    async fn end_phase(&self, volume: &VolumeRecord, id: ProjectId, phase: Phase) -> Result<()> {
        self.walk(volume, id).await?;
        let next = |old: &Project| (id, (phase == Phase::Labelling).then(|| Project { phase: Phase::Ready, ..old.clone() }));
        self.edit_projects(&volume.id, |projects| Ok(projects.get(id).filter(|old| old.phase == phase).map(next).into_iter().collect()))
            .await
    }

    /// Also updates the paths of renamed directories, and deletes the records of removed ones.
    async fn check_projects(&self, volume: &VolumeRecord) -> Result<()> {
        let found = self.walk(volume, ProjectId::ROOT).await?.projects;
        let missed: Vec<_> =
            self.cluster.view().projects_of(&volume.id).iter().filter(|(id, _)| !found.contains_key(id)).map(|(_, p)| p.dir).collect();
        let gone: Vec<_> = self.with_client(volume, |client, _| missed.into_iter().filter(|dir| client.is_gone(*dir)).collect()).await?;
        self.edit_projects(&volume.id, |projects| {
            let rename = |(id, (_, path)): (&ProjectId, &(ProjectId, String))| {
                Some((*id, Some(Project { path: path.clone(), is_displaced: false, ..projects.get(*id)?.clone() })))
            };
            Ok(gone.iter().map(|dir| (ProjectId::of(*dir), None)).chain(found.iter().filter_map(rename)).collect())
        })
        .await
    }
}
