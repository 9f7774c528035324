//! Delivers and syncs all changes of a mount in one group, for syncfs and for the unmount.

use super::{LOOK_AGAIN, WriteBehind};
use crate::leases::LeaseClient;
use brickraft_driver as driver;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::Errno;

impl<V: LeaseClient> WriteBehind<V> {
    /// Waits until the changes that are deferred by now are confirmed, or until `check` fails. That is told whether a replay is under way.
    fn wait_for_changes(&self, mut check: impl FnMut(bool) -> Result<(), Errno>) -> Result<(), Errno> {
        let mut state = self.0.state();
        let (last, mut result) = (state.queue.changes(), Ok(()));
        state.waiting += 1;
        self.0.wake_sender(&mut state);
        while state.queue.confirmed() < last && result.is_ok() {
            (state, _) = self.0.done.wait_timeout(state, LOOK_AGAIN).expect("no panic holds it");
            if state.queue.confirmed() < last {
                result = check(state.is_replaying);
            }
        }
        state.waiting -= 1;
        result
    }

    /// Waits for the changes that are deferred by now, up to the caller's timeout.
    pub(crate) fn flush_all(&self, caller: &Caller) -> Result<(), Errno> {
        let began = driver::now();
        self.wait_for_changes(|is_replaying| match () {
            () if self.0.is_interrupted(caller) => Err(Errno::EINTR),
            () if is_replaying && self.0.volume.has_timed_out(driver::since(began)) => Err(Errno::ENOTCONN),
            () => Ok(()),
        })
    }

    /// Stops deferring, and waits for the deferred changes without a time limit.
    pub(crate) fn drain(&self) {
        let mut unreported = {
            let mut state = self.0.state();
            state.is_draining = true;
            // The servers close by themselves what is open.
            state.queue.drop_closes();
            Some(state.queue.describe())
        };
        let _ = self.wait_for_changes(|_| {
            if let Some(what) = unreported.take_if(|_| self.0.volume.is_stalled()) {
                tracing::warn!("unmount: waiting for the servers; killing this process would lose up to {what}");
            }
            Ok(())
        });
    }

    /// Makes the confirmed changes durable.
    pub(crate) fn sync_confirmed(&self, caller: &Caller) -> Result<(), Errno> {
        self.0.unsynced.sync(caller, &self.0.volume)
    }
}
