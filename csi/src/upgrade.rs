//! Hands the staged mounts over to a newly installed program.

use crate::{Driver, host, stage};
use std::io;
use std::path::Path;
use std::time::Duration;

/// The pause before a mount that could not be upgraded is tried again.
const UPGRADE_RETRY: Duration = Duration::from_secs(60);

impl Driver {
    /// Returns when all mounts run the new program. Each has a thread, because a handover waits for the mount's servers.
    pub(crate) fn upgrade_mounts(&self) {
        if !self.host.is_upgrade_pending() {
            return;
        }
        let upgraded = stage::mounts(&self.config.state_dir).and_then(|mounts| {
            std::thread::scope(|scope| mounts.iter().for_each(|mount| drop(scope.spawn(|| self.upgrade(&mount.point)))));
            self.host.finish_upgrade()
        });
        upgraded.unwrap_or_else(|e| tracing::warn!("cannot upgrade the mounts: {e}"));
    }

    fn upgrade(&self, point: &Path) {
        while let Some(process) = self.host.process_of(point) {
            let ran = host::run(self.host.command().arg("remount").arg(process.point));
            let Err(why) = ran.and_then(|ended| ended.map_err(io::Error::other)) else { return };
            tracing::warn!("{} still runs the old program: {why}", point.display());
            std::thread::sleep(UPGRADE_RETRY);
        }
    }
}
