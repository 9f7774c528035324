//! What mounts and bricks must know of a volume's part in geo-replication.

use super::VolumeRecord;
use brickraft_vocabulary::snapshot::Cut;

/// The key in [`VolumeRecord::options`] that makes a target or a demoted source read-only. At a target, its value is a cut.
/// It cannot be set or reset like an option.
#[doc(hidden)]
pub const GEO_KEY: &str = "geo-replication";

impl VolumeRecord {
    /// At a target of geo-replication, the snapshot of the last complete round. Mounts show it instead of the live tree.
    #[must_use]
    pub fn received_cut(&self) -> Option<Cut> {
        self.options.get(GEO_KEY)?.parse().ok().map(Cut)
    }
}
