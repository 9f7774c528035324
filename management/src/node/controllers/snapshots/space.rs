//! Refuses further snapshots of a directory whose earlier ones have reached `snap-max-space`.

use super::groups::Groups;
use crate::records::{ClusterView, VolumeRecord};
use crate::snapshot::{SnapshotRecord, SnapshotState};
use crate::snapshot_policy::{Limits, SpaceLimit};
use anyhow::{Result, ensure};
use brickraft_server::SnapshotCall;
use brickraft_vocabulary::project::ProjectId;
use std::collections::BTreeMap;

/// The bytes in all groups, by [`ProjectId::snapshots`].
#[derive(Default)]
pub(super) struct Space(BTreeMap<ProjectId, u64>);

impl Space {
    /// It asks nobody unless there is a limit.
    pub async fn read(groups: &Groups<'_>) -> Result<Self> {
        let mut sums = BTreeMap::<ProjectId, u64>::new();
        if Limits::of(groups.view, &groups.volume.id).space_limit != SpaceLimit::Off {
            for (id, bytes) in groups.call_all(&SnapshotCall::Space).await?.into_iter().flat_map(|report| report.space) {
                sums.entry(id).and_modify(|sum| *sum = sum.saturating_add(bytes)).or_insert(bytes);
            }
        }
        Ok(Self(sums))
    }

    /// A directory's first snapshot is always allowed, since it could do nothing about what the volume's snapshots keep of it.
    pub fn check(&self, view: &ClusterView, volume: &VolumeRecord, new: &SnapshotRecord) -> Result<()> {
        let quota = view.projects_of(&volume.id).get(ProjectId::of(new.dir)).and_then(|project| project.bytes).map(|limit| limit.hard);
        let Some(limit) = Limits::of(view, &volume.id).space_limit.bytes(quota).filter(|_| !new.origin.is_internal()) else {
            return Ok(());
        };
        let used = new.projects.iter().filter_map(|id| self.0.get(&id.snapshots())).fold(0, |sum: u64, bytes| sum.saturating_add(*bytes));
        let has_own = || view.snapshots_of(&volume.id).all().any(|old| old.dir == new.dir && old.state == SnapshotState::Ready);
        let (name, path) = (&volume.name, &new.path);
        ensure!(
            used < limit || !has_own(),
            "snapshots keep {} MiB of {name}{path}, and snap-max-space allows {} MiB; delete some, and wait until their space is free \
             (brickraft volume snapshot status {name})",
            used >> 20,
            limit >> 20
        );
        Ok(())
    }
}
