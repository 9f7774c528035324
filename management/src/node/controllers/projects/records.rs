//! Creates and changes the records of projects.

use super::sessions::Sessions;
use crate::node::context::{BATCH_MAX, Change, Context, Expect, PEER_ALIVE};
use crate::protocol::{Ask, AskError};
use crate::records::{ClusterView, VolumeRecord, encoding, project_key};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::project::{PROJECTS_MAX, Phase, Project, ProjectId, Projects};
use brickraft_volume::path_error;
use futures_util::future::join_all;
use std::time::Duration;

/// How long a request waits for labels, or for this server's view to show a change.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// New records; `None` deletes one.
pub type Edits = Vec<(ProjectId, Option<Project>)>;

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
    pub(super) sessions: Sessions,
    /// Held from the reading of records until the view shows their change.
    editing: tokio::sync::Mutex<()>,
}

impl ProjectRecords {
    /// Commits what `plan` returns, in order. It is asked again until the records are as it wants them.
    pub async fn edit(&self, cx: &Context, volume_id: &str, plan: impl Fn(&Projects) -> Result<Edits>) -> Result<()> {
        let _editing = self.editing.lock().await;
        loop {
            let view = cx.cluster.view();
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
        self.sessions
            .with_client(cx, volume, move |client, _| {
                let mut above = client.walk_path(&path)?;
                let dir = above.pop().ok_or(Errno::EIO)?;
                Ok(Located { path, dir, above, gone: holder.filter(|old| *old != dir && client.is_gone(*old)).map(ProjectId::of) })
            })
            .await
    }

    /// Makes a directory a project, and waits a while for its labels. Returns its gfid, and whether they are complete.
    pub async fn make_project(
        &self,
        cx: &Context,
        volume: &VolumeRecord,
        path: &str,
        change: impl Fn(&mut Project),
    ) -> Result<(Gfid, bool)> {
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
