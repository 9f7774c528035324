//! The space of snapshots: versions and retired files, which are charged to [`ProjectId::snapshots`].
//!
//! Most versions with data are sparse, and there can be millions, so their entries are evicted even in a volume with projects. An
//! entry is measured once more at its eviction. By then the file's block count has settled, so the next measurement gives the same.

use super::accounts::{Accounts, Entry, add_to, optional};
use super::read_label;
use crate::heal::HealCall;
use crate::replica::{Cx, SnapshotView};
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::project::{ProjectId, XATTR_LABEL};
use brickraft_vocabulary::quota::Usage;
use brickraft_vocabulary::snapshot::layout::MARKERS;
use std::collections::BTreeMap;

impl Entry {
    pub(super) const fn is_sparse_snapshot(&self) -> bool {
        !self.is_dense && self.label.is_snapshots()
    }
}

impl Accounts {
    /// Whether the volume has ever had a snapshot.
    pub fn has_snapshots(&mut self, cx: &mut Cx) -> Result<bool, Errno> {
        match self.has_snapshots {
            Some(known) => Ok(known),
            None => Ok(*self.has_snapshots.insert(optional(cx.attr(MARKERS))?.is_some())),
        }
    }

    /// The id that an object is charged to. A volume that has no projects and never had a snapshot reads no label.
    pub(super) fn label(&mut self, cx: &mut Cx, gfid: Gfid) -> Result<ProjectId, Errno> {
        if self.generation.is_some() {
            return read_label(cx, gfid);
        }
        let label = self.has_snapshots(cx)?.then(|| read_label(cx, gfid)).transpose()?;
        Ok(label.filter(|label| label.is_snapshots()).unwrap_or(ProjectId::ROOT))
    }
}

/// A heal may bring versions before it brings the markers.
pub(super) fn heals_snapshot(call: &HealCall) -> bool {
    match call {
        HealCall::Batch(calls) => calls.iter().any(heals_snapshot),
        HealCall::SetXattr { name, value: Some(value), .. } => name == XATTR_LABEL && ProjectId::from_label(value).is_snapshots(),
        _ => false,
    }
}

impl SnapshotView<'_> {
    /// The labels of the group's objects that have no project's record, as after a restore of the store. [`ProjectId::ROOT`] among them
    /// says that the objects are still being counted. It reads no disk.
    #[must_use]
    pub fn unknown_labels(&self) -> Vec<ProjectId> {
        let (Some(config), totals) = (&self.cx.projects, &self.primary.guards.accounts.totals) else { return Vec::new() };
        let used = totals.by_label.iter().filter(|(label, usage)| usage.objects > 0 && !label.is_snapshots()).map(|(label, _)| *label);
        used.filter(|label| config.projects.resolve(*label) != *label).chain((!totals.is_counted).then_some(ProjectId::ROOT)).collect()
    }

    /// The usage of each [`ProjectId::snapshots`] in the group's buckets, and whether all buckets are counted. It reads no disk.
    pub fn space(&mut self) -> (BTreeMap<ProjectId, Usage>, bool) {
        let (accounts, mut sums) = (&self.primary.guards.accounts, BTreeMap::new());
        for (&(bucket, label), usage) in &accounts.by_bucket {
            // Bytes without objects are what block counts have drifted by.
            if label.is_snapshots() && usage.objects > 0 && !self.cx.has_left(Gfid::placeholder(bucket)) {
                add_to(&mut sums, label, *usage);
            }
        }
        (sums, accounts.count.due.is_empty())
    }
}
