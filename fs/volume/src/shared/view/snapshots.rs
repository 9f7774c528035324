//! What the volume's record says about the snapshots that a mount shows.

use super::{Shared, View};
use crate::config::record::VolumeRecord;
use brickraft_driver as driver;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::Errno;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::snapshot::Cut;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

impl Shared {
    /// A server that lags cannot take the mount back to an earlier round.
    pub(super) fn note_received_cut(&self, volume: &VolumeRecord) {
        self.received_cut.store(volume.received_cut().map_or(0, |cut| cut.0.max(self.received_cut.load(Relaxed))), Relaxed);
    }
}

impl View {
    /// See [`VolumeRecord::received_cut`].
    pub(crate) fn received_cut(&self) -> Option<Cut> {
        Some(Cut(self.shared.received_cut.load(Relaxed))).filter(|cut| cut.0 > 0)
    }

    /// Whether directories show their snapshots under this name.
    pub(crate) fn is_snapshot_directory(&self, name: &[u8]) -> bool {
        let volume = &self.shared.state.read().expect("no panic holds it").view.volume;
        volume.options().is_snapshot_directory(name) && volume.format_level() >= FormatLevel::V4
    }

    /// Asks the servers for the record, unless they were asked less than `age` ago.
    pub(crate) fn renew(&self, caller: &Caller, age: Duration) -> Result<(), Errno> {
        caller.waits()?;
        if driver::since(*self.shared.asking.lock().expect("no panic holds it")) >= age {
            self.ask_unless(|| false);
        }
        Ok(())
    }
}
