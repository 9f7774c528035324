//! A brick that has seen later records than the store has does not serve: stale ones could admit rejected hosts, or destroy data.

use crate::node::context::policy_version::generation_on;
use crate::node::context::{DiskCalls, Disks};
use crate::records::{BrickRecord, ClusterView};
use crate::recovery::Examined;
use std::path::Path;
use std::sync::Arc;

/// What a brick's directory says about the records that it has seen.
#[derive(Clone, Debug)]
pub(in crate::node) struct Seen {
    disk: Examined,
    policy_generation: u64,
}

impl Seen {
    pub(super) fn read(disks: &dyn Disks, path: &Path) -> Option<Self> {
        let disk = disks.examine(path).ok()?;
        Some(Self { policy_generation: generation_on(disks, path, &disk.volume), disk })
    }

    pub(in crate::node) fn is_ahead_of(&self, record: &BrickRecord, view: &ClusterView) -> bool {
        let volume = view.volumes.get(&record.volume).filter(|volume| (self.disk.brick, &self.disk.volume) == (record.id, &volume.id));
        self.disk.is_ahead_of(record, view) || volume.is_some_and(|volume| self.policy_generation > view.policy_generation(&volume.id))
    }
}

/// Notes in a replaced brick which ones the volume has now. It then stays offline under an old store, and leads `volume recover` to them.
pub(super) async fn name_successors(disks: DiskCalls, BrickRecord { id, path, .. }: BrickRecord, view: Arc<ClusterView>) {
    let note = move |disks: &dyn Disks, path: &Path| {
        let label = disks.examine(path).ok().filter(|disk| disk.brick == id).and_then(|disk| disk.label?.with_successors(&view));
        label.map_or(Ok(()), |label| disks.write_label(path, &label))
    };
    if let Err(e) = disks.change(Path::new(&path), note).await {
        tracing::warn!(path, "cannot record the successors of a replaced brick: {e:#}");
    }
}
