//! A copy of the volume's records on each of its bricks (`.brickraft/volume`), so that the bricks alone can rebuild them.

use crate::records::{BrickRecord, ClusterView, NodeRecord, VolumeRecord};
use anyhow::Result;
use brickraft_brick::replica::BrickId;
use brickraft_volume::rebalance::Rebalance;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// See the module's text. It leaves out group configurations, which change at every failover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    /// When it was written, in seconds since 1970. Only breaks ties between labels with the same placement table.
    pub written: u64,
    /// The volume, without its checks and the progress of a rebalance.
    pub volume: VolumeRecord,
    /// All its bricks.
    pub bricks: Vec<BrickRecord>,
    /// Their servers.
    pub servers: Vec<NodeRecord>,
}

fn file(brick: &Path) -> PathBuf {
    brick.join(".brickraft/volume")
}

impl Label {
    /// The label of a volume, not yet dated.
    pub(crate) fn of(volume: &str, view: &ClusterView) -> Option<Self> {
        let mut volume = view.volumes.get(volume)?.clone();
        volume.rebalance = volume.rebalance.as_ref().map(without_progress);
        (volume.check, volume.workers) = Default::default();
        let ids = || volume.groups.iter().flatten().copied();
        let bricks = ids().filter_map(|id| view.bricks.get(&id)).cloned().collect();
        let servers = view.servers_of(ids()).iter().filter_map(|node| view.nodes.get(node)).cloned().collect();
        Some(Self { written: 0, volume, bricks, servers })
    }

    /// The last label of a brick that has left its volume. It also names the present bricks, which an old store does not know.
    pub(crate) fn with_successors(mut self, view: &ClusterView) -> Option<Self> {
        let present = Self::of(&self.volume.name, view).filter(|present| present.volume.id == self.volume.id)?;
        let bricks = Vec::from_iter(present.bricks.into_iter().filter(|new| self.bricks.iter().all(|old| old.id != new.id)));
        let servers = Vec::from_iter(present.servers.into_iter().filter(|new| self.servers.iter().all(|old| old.id != new.id)));
        self.bricks.extend(bricks);
        self.servers.extend(servers);
        self.has_successors().then_some(self)
    }

    pub(super) fn has_successors(&self) -> bool {
        self.bricks.len() > self.volume.groups.iter().map(Vec::len).sum()
    }

    /// `None` if there is none or it cannot be read; the running brick then writes a new one.
    pub(crate) fn read(brick: &Path) -> Option<Self> {
        let label: Self = serde_json::from_slice(&std::fs::read(file(brick)).ok()?).ok()?;
        label.volume.buckets.check(label.volume.groups.len()).is_ok().then_some(label)
    }

    /// Stores it in a brick with the date `now`, unless the same is there.
    pub(crate) fn write(&self, brick: &Path, now: u64) -> Result<()> {
        if Self::read(brick).is_some_and(|stored| Self { written: self.written, ..stored } == *self) {
            return Ok(());
        }
        crate::files::replace_file(&file(brick), &serde_json::to_vec(&Self { written: now, ..self.clone() })?, 0o600)
    }

    /// The group that lists a brick.
    pub(super) fn group_of(&self, brick: BrickId) -> Option<usize> {
        self.volume.groups.iter().position(|group| group.contains(&brick))
    }
}

/// What stays true of a rebalance while it runs. The move in hand is left out: acting on an old one would delete data.
pub(super) fn without_progress(rebalance: &Rebalance) -> Rebalance {
    let Rebalance { state, term, .. } = *rebalance;
    Rebalance { state, term, salvage: rebalance.salvage.clone(), began: 0, ..Rebalance::begin(None, rebalance.emptied.clone()) }
}
