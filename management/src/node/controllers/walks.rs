//! The stored positions of `volume check` and labelling, from which any server resumes them.

use crate::node::context::{BATCH_MAX, Change, Cluster, unchanged};
use crate::records::{ClusterView, VolumeRecord, WalkRecord, project_key};
use anyhow::Result;
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::walk::Estimate;
use brickraft_volume::check::GroupCheck;
use serde::{Serialize, de::DeserializeOwned};

/// Where one run of a job stores its position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slot {
    key: String,
    /// `None` if the job is over.
    run: Option<u64>,
}

impl Slot {
    /// A run is named by the revision of its project's record, or else by the number of the check.
    fn at(view: &ClusterView, key: String) -> Self {
        let run = || match key.split('/').collect::<Vec<_>>()[..] {
            [_, id, "project", project] => Some(view.revision(&project_key(id, ProjectId(project.parse().ok()?)))),
            [_, id, "skipped", project] => view.projects.get(id)?.get(ProjectId(project.parse().ok()?)).map(|_| 0),
            [_, id, ..] => {
                let check = view.volumes.values().find(|volume| volume.id == id)?.check.as_ref()?;
                check.findings.is_none().then_some(check.number)
            }
            _ => None,
        };
        Self { run: run(), key }
    }

    pub fn of_group(view: &ClusterView, volume: &VolumeRecord, group: usize) -> Self {
        Self::at(view, format!("walk/{}/check/{group}", volume.id))
    }

    /// Only a check labels the root's tree.
    pub fn of_labels(view: &ClusterView, volume: &VolumeRecord, top: ProjectId) -> Self {
        let name = if top == ProjectId::ROOT { "check/labels".to_owned() } else { format!("project/{}", top.0) };
        Self::at(view, format!("walk/{}/{name}", volume.id))
    }

    /// The objects that the last walk could not label. They are kept for as long as the project exists.
    pub fn of_skipped(view: &ClusterView, volume: &VolumeRecord, project: ProjectId) -> Self {
        Self::at(view, format!("walk/{}/skipped/{}", volume.id, project.0))
    }

    /// The default, unless this run has stored a position.
    pub fn load<T: DeserializeOwned + Default>(&self, view: &ClusterView) -> T {
        let record = view.walks.get(&self.key).filter(|record| Some(record.run) == self.run);
        record.and_then(|record| T::deserialize(&record.state).ok()).unwrap_or_default()
    }

    /// A late write of an earlier position only makes the job repeat work, so it needs no compare-and-swap.
    pub async fn save(&self, cluster: &Cluster, state: &impl Serialize) -> Result<()> {
        let Some(run) = self.run else { return Ok(()) };
        let record = WalkRecord { run, state: serde_json::to_value(state)? };
        cluster.commit(&[], vec![Change::Put(self.key.clone(), serde_json::to_vec(&record)?)]).await.map(drop)
    }
}

/// Deletes some of the positions of runs that are over.
pub async fn delete_stale(cluster: &Cluster, view: &ClusterView) -> Result<()> {
    let stale = view.walks.iter().filter(|(key, record)| Slot::at(view, (*key).clone()).run != Some(record.run));
    let (expect, changes): (Vec<_>, Vec<_>) =
        stale.take(BATCH_MAX).map(|(key, _)| (unchanged(view, key), Change::Delete(key.clone()))).unzip();
    if changes.is_empty() { Ok(()) } else { cluster.commit(&expect, changes).await.map(drop) }
}

/// Each group's part of the running check.
pub fn group_checks(view: &ClusterView, volume: &VolumeRecord) -> Vec<(usize, GroupCheck)> {
    volume.group_numbers().map(|group| (group, Slot::of_group(view, volume, group).load(view))).collect()
}

/// The progress of the group that the running check needs the most time for.
pub fn check_progress(view: &ClusterView, volume: &VolumeRecord) -> Option<Estimate> {
    let estimates = group_checks(view, volume).into_iter().map(|(_, part)| part.estimate());
    estimates.filter(|estimate| estimate.done < estimate.total).max_by_key(Estimate::time_left)
}
