//! Creates and changes the records of projects.

use super::former_quotas;
use super::sessions::{JOBS_MAX, Sessions};
use crate::node::context::{BATCH_MAX, Change, Context, Expect, PEER_ALIVE, check_not_replica};
use crate::protocol::{Ask, AskError};
use crate::records::{ClusterView, VolumeRecord, encoding, project_key};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use brickraft_driver::{now, since};
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::project::{PROJECTS_MAX, Phase, Project, ProjectId, Projects};
use brickraft_volume::maintenance::Maintenance;
use brickraft_volume::path_error;
use futures_util::future::join_all;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::RwLock;

/// How long a request waits for labels, or for this server's view to show a change.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// How long a project is kept for a confinement that has not been set yet.
const PIN_MAX: Duration = Duration::from_secs(3600);

/// New records; `None` deletes one.
pub type Edits = Vec<(ProjectId, Option<Project>)>;

/// Why a project's directory is not at its recorded path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Absence {
    Renamed,
    Removed,
}

/// The record of a project whose objects may have other labels. The root has none.
pub fn unlabelled(project: &Project) -> Project {
    let is_labelled = project.phase == Phase::Ready && ProjectId::of(project.dir) != ProjectId::ROOT;
    Project { phase: if is_labelled { Phase::Labelling } else { project.phase }, ..project.clone() }
}

/// The record is dissolved rather than deleted, because open files may still have its label.
pub fn of_removed_directory(old: &Project) -> Project {
    Project { is_displaced: true, bytes: None, objects: None, ..old.clone() }
}

/// A directory that was looked up.
pub struct Located {
    path: String,
    pub dir: Gfid,
    /// From the root down to its parent.
    above: Vec<Gfid>,
    /// A project that had this path, and whose directory was removed.
    gone: Option<ProjectId>,
}

impl Located {
    /// Looks up a normalized path. `holder` is the directory of the project that is recorded there.
    pub fn find(client: &Maintenance, path: String, holder: Option<Gfid>) -> Result<Self, Errno> {
        let mut above = client.walk_path(&path)?;
        let dir = above.pop().ok_or(Errno::EIO)?;
        Ok(Self { path, dir, above, gone: holder.filter(|old| *old != dir && client.is_gone(*old)).map(ProjectId::of) })
    }

    /// The project of what is created in it.
    pub fn project(&self, projects: &Projects) -> ProjectId {
        self.above.iter().chain([&self.dir]).rev().find_map(|dir| projects.on(*dir)).unwrap_or_default()
    }

    /// Creates or updates the directory's record, and takes the path from any other.
    pub fn edits(&self, projects: &Projects, change: impl Fn(&mut Project)) -> Result<Edits> {
        let (id, dir, path) = (ProjectId::of(self.dir), self.dir, self.path.clone());
        let old = projects.get(id);
        ensure!(old.is_none_or(|old| old.dir == dir), "{path} has the same project ID as another directory; recreate it");
        ensure!(
            old.is_some() || projects.count() < PROJECTS_MAX,
            "{PROJECTS_MAX} directories have a quota, a snapshot or a confined client; remove some"
        );
        let phase = if id == ProjectId::ROOT || old.is_some_and(|old| old.phase == Phase::Ready) { Phase::Ready } else { Phase::Labelling };
        let parent = self.above.iter().rev().find_map(|dir| projects.on(*dir)).unwrap_or_default();
        let (bytes, objects) = old.map_or((None, None), |old| (old.bytes, old.objects));
        let mut project = Project { dir, path, is_displaced: false, parent, phase, bytes, objects };
        change(&mut project);
        let displace = |other| {
            let old = projects.get(other)?;
            Some(if self.gone == Some(other) { of_removed_directory(old) } else { Project { is_displaced: true, ..old.clone() } })
        };
        let displaced = projects.at(&self.path).filter(|other| *other != id).map(|other| (other, displace(other)));
        Ok(displaced.into_iter().chain([(id, Some(project))]).collect())
    }
}

/// An older server would neither label objects nor confine clients.
pub async fn check_upgraded(cx: &Context) -> Result<()> {
    let view = cx.cluster.view();
    let others = cx.pool(&view).filter(|node| node.id != cx.node);
    for answer in join_all(others.map(|node| cx.ask::<u64>(&node.address, &Ask::Features, PEER_ALIVE))).await {
        if let Err(AskError::Refused(why)) = answer {
            bail!(why);
        }
    }
    Ok(())
}

#[derive(Default)]
pub struct ProjectRecords {
    pub sessions: Sessions,
    /// Held from the reading of records until the view shows their change.
    editing: tokio::sync::Mutex<()>,
    /// By volume ID and path: when a directory was prepared for a confinement that has not been set yet.
    pinned: RefCell<BTreeMap<(String, String), Instant>>,
    /// By volume ID: see [`Self::dissolving_legs`].
    dissolving_legs: RefCell<BTreeMap<String, Arc<RwLock<()>>>>,
}

impl ProjectRecords {
    /// Each leg of a walk that may remove the labels of dissolving projects holds this for reading, until its thread has ended.
    pub fn dissolving_legs(&self, volume_id: &str) -> Arc<RwLock<()>> {
        self.dissolving_legs.borrow_mut().entry(volume_id.to_owned()).or_default().clone()
    }

    /// Keeps the project of a directory from being dissolved until a client is confined to it, or it has a snapshot.
    pub fn pin(&self, volume_id: &str, path: &str) {
        self.pinned.borrow_mut().insert((volume_id.to_owned(), path.to_owned()), now());
    }

    pub fn unpin(&self, volume_id: &str, path: &str) {
        self.pinned.borrow_mut().remove(&(volume_id.to_owned(), path.to_owned()));
    }

    /// Adds the pinned paths to the `confined` ones, which need no pin any more.
    pub fn with_pinned(&self, volume_id: &str, mut confined: BTreeSet<String>) -> BTreeSet<String> {
        self.pinned.borrow_mut().retain(|(id, path), at| since(*at) < PIN_MAX && (id != volume_id || confined.insert(path.clone())));
        confined
    }

    /// Those of the projects `ids` whose directories are not where their records say. What cannot be looked up in time counts as present.
    pub async fn absent(&self, cx: &Context, volume: &VolumeRecord, ids: &[ProjectId]) -> BTreeMap<ProjectId, Absence> {
        let (projects, began) = (cx.cluster.view().projects_of(&volume.id), now());
        let check = |ids: &[ProjectId]| {
            let records: Vec<Project> = ids.iter().filter_map(|id| projects.get(*id).cloned()).collect();
            self.sessions.with_client(cx, volume, move |client, _| {
                let mut absent = Vec::new();
                for Project { dir, path, .. } in records.into_iter().take_while(|_| since(began) < WAIT_MAX) {
                    match client.walk_path(&path) {
                        Ok(found) if found.last() == Some(&dir) => {}
                        Ok(_) | Err(Errno::ENOENT | Errno::ENOTDIR) => {
                            absent.push((ProjectId::of(dir), if client.is_gone(dir) { Absence::Removed } else { Absence::Renamed }));
                        }
                        Err(_) => break,
                    }
                }
                absent
            })
        };
        join_all(ids.chunks(ids.len().div_ceil(JOBS_MAX).max(1)).map(check)).await.into_iter().flatten().flatten().collect()
    }

    /// Stores the projects that `select` returns, and has their trees labelled again.
    pub async fn relabel(&self, cx: &Context, volume_id: &str, select: impl Fn(&Projects) -> Vec<Project>) -> Result<()> {
        let plan = |all: &Projects| Ok(select(all).iter().map(|project| (ProjectId::of(project.dir), Some(unlabelled(project)))).collect());
        self.edit(cx, volume_id, plan).await
    }

    /// Commits what `plan` returns, in order. It is asked again until the records are as it wants them.
    pub async fn edit(&self, cx: &Context, volume_id: &str, plan: impl Fn(&Projects) -> Result<Edits>) -> Result<()> {
        let _editing = self.editing.lock().await;
        loop {
            let view = cx.cluster.view();
            let (projects, mut keys, mut changes) = (view.projects_of(volume_id), Vec::new(), Vec::new());
            let level = view.volumes.values().find(|volume| volume.id == volume_id).map_or(FormatLevel::V3, VolumeRecord::format_level);
            for (id, new) in plan(&projects)?.into_iter().filter(|(id, new)| projects.get(*id) != new.as_ref()).take(BATCH_MAX / 2) {
                let key = project_key(volume_id, id);
                changes.extend(former_quotas::record(&view, volume_id, projects.get(id), new.as_ref()));
                changes.push(new.map_or(Change::Delete(key.clone()), |new| Change::put(key.clone(), &encoding::at_level(level, &new))));
                keys.push((view.revision(&key), key));
            }
            if keys.is_empty() {
                return Ok(());
            }
            if changes.len() > keys.len() {
                changes.extend(former_quotas::obsolete(cx, &view, volume_id).await?);
            }
            // A view that is still in use has to be copied for the change.
            drop((view, projects));
            let expect: Vec<Expect> = keys.iter().map(|(revision, key)| Expect::At(key.clone(), *revision)).collect();
            cx.cluster.commit(&expect, changes).await?;
            let has_changed =
                cx.cluster.wait_for(WAIT_MAX, &|view| keys.iter().any(|(revision, key)| view.revision(key) != *revision)).await;
            ensure!(has_changed, "this server's records are out of date; try again");
        }
    }

    /// Looks up a normalized path.
    pub async fn locate(&self, cx: &Context, volume: &VolumeRecord, path: &str) -> Result<Result<Located, Errno>> {
        let projects = cx.cluster.view().projects_of(&volume.id);
        let (holder, path) = (projects.at(path).and_then(|id| projects.get(id)).map(|project| project.dir), path.to_owned());
        drop(projects);
        self.sessions.with_client(cx, volume, move |client, _| Located::find(client, path, holder)).await
    }

    /// Makes a directory a project, and waits a while for its labels. Returns its gfid, and whether they are complete.
    pub async fn make_project(
        &self,
        cx: &Context,
        volume: &VolumeRecord,
        path: &str,
        change: impl Fn(&mut Project),
    ) -> Result<(Gfid, bool)> {
        if let Err(refusal) = check_not_replica(volume) {
            let projects = cx.cluster.view().projects_of(&volume.id);
            let found = projects.at(path).and_then(|id| projects.get(id)).map(|project| (project.dir, project.phase == Phase::Ready));
            return found.ok_or_else(|| refusal.context(format!("{path} has no quota, snapshot or confined client at the source")));
        }
        if !cx.cluster.view().projects.contains_key(&volume.id) {
            check_upgraded(cx).await?;
        }
        let located = self.locate(cx, volume, path).await?.map_err(|e| anyhow!(path_error(&volume.name, path, e)))?;
        self.edit(cx, &volume.id, |projects| located.edits(projects, &change)).await?;
        let phase = |view: &ClusterView| view.projects_of(&volume.id).get(ProjectId::of(located.dir)).map(|project| project.phase);
        cx.cluster.wait_for(WAIT_MAX, &|view| phase(view) != Some(Phase::Labelling)).await;
        Ok((located.dir, phase(&cx.cluster.view()).context("the directory's record was removed meanwhile; try again")? == Phase::Ready))
    }
}
