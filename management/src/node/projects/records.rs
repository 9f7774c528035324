//! Creates and changes the records of projects.

use crate::node::admin::{Admin, PEER_ALIVE};
use crate::node::cluster::{Change, Expect};
use crate::protocol::{Ask, AskError};
use crate::records::{ClusterView, VolumeRecord, encoding, project_key};
use anyhow::{Context, Result, anyhow, bail, ensure};
use brickraft_driver::task;
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::project::{PROJECTS_MAX, Phase, Project, ProjectId, Projects};
use brickraft_volume::path_error;
use futures_util::future::join_all;
use std::time::Duration;

/// Records of one transaction.
const BATCH_MAX: usize = 64;
/// How long a request waits for labels, or for this server's view to show a change.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// New records; `None` deletes one.
pub(super) type Edits = Vec<(ProjectId, Option<Project>)>;

/// A directory that was looked up.
pub(super) struct Located {
    path: String,
    pub dir: Gfid,
    /// From the root down to its parent.
    above: Vec<Gfid>,
    /// A project that had this path, and whose directory was removed.
    gone: Option<ProjectId>,
}

impl Located {
    /// Creates or updates the directory's record, and takes the path from any other.
    pub fn edits(&self, projects: &Projects, change: impl Fn(&mut Project)) -> Result<Edits> {
        let (id, dir, path) = (ProjectId::of(self.dir), self.dir, self.path.clone());
        let old = projects.get(id);
        ensure!(old.is_none_or(|old| old.dir == dir), "{path} has the same project ID as another directory; recreate it");
        ensure!(
            old.is_some() || projects.count() < PROJECTS_MAX,
            "{PROJECTS_MAX} directories have a quota or a confined client; remove some"
        );
        let phase = if id == ProjectId::ROOT || old.is_some_and(|old| old.phase == Phase::Ready) { Phase::Ready } else { Phase::Labelling };
        let parent = self.above.iter().rev().find_map(|dir| projects.on(*dir)).unwrap_or_default();
        let (bytes, objects) = old.map_or((None, None), |old| (old.bytes, old.objects));
        let mut project = Project { dir, path, is_displaced: false, parent, phase, bytes, objects };
        change(&mut project);
        let displace =
            |other| projects.get(other).filter(|_| self.gone != Some(other)).map(|old| Project { is_displaced: true, ..old.clone() });
        let displaced = projects.at(&self.path).filter(|other| *other != id).map(|other| (other, displace(other)));
        Ok(displaced.into_iter().chain([(id, Some(project))]).collect())
    }
}

impl Admin {
    /// Whether this server's view has come to meet `condition` in time.
    pub(super) async fn view_shows(&self, condition: impl Fn(&ClusterView) -> bool) -> bool {
        task::timeout(WAIT_MAX, self.cluster.changes().wait_for(|view| condition(view))).await.is_ok_and(|met| met.is_ok())
    }

    /// Commits what `plan` returns, in order. It is asked again until the records are as it wants them.
    pub(super) async fn edit_projects(&self, volume_id: &str, plan: impl Fn(&Projects) -> Result<Edits>) -> Result<()> {
        let _editing = self.projects.editing.lock().await;
        loop {
            let view = self.cluster.view();
            let (projects, mut keys, mut changes) = (view.projects_of(volume_id), Vec::new(), Vec::new());
            let level = view.volumes.values().find(|volume| volume.id == volume_id).map_or(FormatLevel::V3, VolumeRecord::format_level);
            for (id, new) in plan(&projects)?.into_iter().filter(|(id, new)| projects.get(*id) != new.as_ref()).take(BATCH_MAX) {
                let key = project_key(volume_id, id);
                changes.push(new.map_or(Change::Delete(key.clone()), |new| Change::put(key.clone(), &encoding::at_level(level, &new))));
                keys.push((view.revision(&key), key));
            }
            if keys.is_empty() {
                return Ok(());
            }
            // A view that is still in use has to be copied for the change.
            drop((view, projects));
            let expect: Vec<Expect> = keys.iter().map(|(revision, key)| Expect::At(key.clone(), *revision)).collect();
            self.cluster.commit(&expect, changes).await?;
            let has_changed = self.view_shows(|view| keys.iter().any(|(revision, key)| view.revision(key) != *revision)).await;
            ensure!(has_changed, "this server's records are out of date; try again");
        }
    }

    /// Looks up a normalized path.
    pub(super) async fn locate(&self, volume: &VolumeRecord, path: &str) -> Result<Result<Located, Errno>> {
        let projects = self.cluster.view().projects_of(&volume.id);
        let (holder, path) = (projects.at(path).and_then(|id| projects.get(id)).map(|project| project.dir), path.to_owned());
        drop(projects);
        self.with_client(volume, move |client, _| {
            let mut above = client.walk_path(&path)?;
            let dir = above.pop().ok_or(Errno::EIO)?;
            Ok(Located { path, dir, above, gone: holder.filter(|old| *old != dir && client.is_gone(*old)).map(ProjectId::of) })
        })
        .await
    }

    /// Makes a directory a project, and waits a while for its labels. Returns its gfid, and whether they are complete.
    pub(super) async fn make_project(&self, volume: &VolumeRecord, path: &str, change: impl Fn(&mut Project)) -> Result<(Gfid, bool)> {
        if !self.cluster.view().projects.contains_key(&volume.id) {
            self.check_upgraded().await?;
        }
        let located = self.locate(volume, path).await?.map_err(|e| anyhow!(path_error(&volume.name, path, e)))?;
        self.edit_projects(&volume.id, |projects| located.edits(projects, &change)).await?;
        let phase = |view: &ClusterView| view.projects_of(&volume.id).get(ProjectId::of(located.dir)).map(|project| project.phase);
        self.view_shows(|view| phase(view) != Some(Phase::Labelling)).await;
        Ok((located.dir, phase(&self.cluster.view()).context("the directory's record was removed meanwhile; try again")? == Phase::Ready))
    }

    /// An older server would neither label objects nor confine clients.
    pub(super) async fn check_upgraded(&self) -> Result<()> {
        let view = self.cluster.view();
        let others = self.pool(&view).filter(|node| node.id != self.node);
        for answer in join_all(others.map(|node| self.ask::<u64>(&node.address, &Ask::Features, PEER_ALIVE))).await {
            if let Err(AskError::Refused(why)) = answer {
                bail!(why);
            }
        }
        Ok(())
    }
}
