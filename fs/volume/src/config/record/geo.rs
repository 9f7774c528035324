//! What mounts and bricks must know of a volume's part in geo-replication.

use super::VolumeRecord;
use brickraft_vocabulary::snapshot::Cut;

/// The key of the [`GeoState`] in [`VolumeRecord::options`]. It cannot be set or reset like an option.
#[doc(hidden)]
pub const GEO_KEY: &str = "geo-replication";

/// Why mounts may not change a volume that takes part in geo-replication.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GeoState {
    /// Mounts show the live tree.
    ReadOnly,
    /// See [`VolumeRecord::received_cut`].
    Received(Cut),
}

impl VolumeRecord {
    /// `None` if mounts may change the volume. It is stored among the options, where all releases keep and read it.
    #[doc(hidden)]
    #[must_use]
    pub fn geo_state(&self) -> Option<GeoState> {
        self.options.get(GEO_KEY).map(|value| value.parse().map_or(GeoState::ReadOnly, |cut| GeoState::Received(Cut(cut))))
    }

    #[doc(hidden)]
    pub fn set_geo_state(&mut self, state: Option<GeoState>) {
        // Bricks keep this version, and refuse to serve under older records. Those of a target would undo what users have written since.
        self.buckets.version += u64::from(self.geo_state().is_some() != state.is_some());
        match state {
            None => self.options.remove(GEO_KEY),
            Some(GeoState::ReadOnly) => self.options.insert(GEO_KEY.into(), "read-only".into()),
            Some(GeoState::Received(cut)) => self.options.insert(GEO_KEY.into(), cut.0.to_string()),
        };
    }

    /// At a target of geo-replication, the snapshot of the last complete round. Mounts show it instead of the live tree.
    #[must_use]
    pub fn received_cut(&self) -> Option<Cut> {
        if let GeoState::Received(cut) = self.geo_state()? { Some(cut) } else { None }
    }
}
