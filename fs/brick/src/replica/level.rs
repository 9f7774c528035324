//! The volume's format level, as the replication core knows it.

use super::{Disk, ReplicaCore};
use brickraft_vocabulary::level::FormatLevel;

/// A core that is never told a level writes only what 0.3.0 reads.
pub(super) const INITIAL: FormatLevel = FormatLevel::V3;

impl<S: Disk> ReplicaCore<S> {
    /// Limits what this brick may produce. Peers and mounts can learn of an upgrade first, so it must not limit what is accepted.
    #[must_use]
    pub const fn format_level(&self) -> FormatLevel {
        self.format_level
    }

    /// Takes the level from the volume's record.
    pub const fn set_format_level(&mut self, level: FormatLevel) {
        self.format_level = level;
    }
}
