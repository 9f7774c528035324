//! The part of its server's lease with the coordination store that one brick may use.
//!
//! The management thread writes it and the brick reads it before each event. So a revocation takes effect without any help from the
//! brick's thread, which may be blocked in its disk.

use brickraft_engine::types::Time;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// See the module's text.
#[derive(Debug, Default)]
pub struct NodeLease {
    until: AtomicU64,
    epoch_min: AtomicU64,
}

impl NodeLease {
    /// Extends the lease. `epoch` is the newest one of the brick's group that the server knows; the brick must know it too.
    pub fn extend(&self, until: Time, epoch: u64) {
        self.epoch_min.fetch_max(epoch, SeqCst);
        self.until.store(until.0, SeqCst);
    }

    /// Stops the brick from admitting requests in `epoch` or an earlier one. Only a new epoch ends that.
    pub fn revoke(&self, epoch: u64) {
        self.epoch_min.fetch_max(epoch + 1, SeqCst);
    }

    /// Whether the brick may not serve in `epoch`.
    #[must_use]
    pub fn is_revoked(&self, epoch: u64) -> bool {
        epoch < self.epoch_min.load(SeqCst)
    }

    /// Until when a brick that acts in `epoch` may serve.
    pub(crate) fn until(&self, epoch: u64) -> Time {
        // Loaded first, so that an extension is never seen without its epoch.
        let until = self.until.load(SeqCst);
        Time(if self.is_revoked(epoch) { 0 } else { until })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_outlasts_extensions_and_ends_with_the_epoch() {
        let lease = NodeLease::default();
        lease.extend(Time(900), 4);
        assert_eq!([3, 4, 5].map(|epoch| lease.until(epoch)), [Time(0), Time(900), Time(900)]);
        lease.revoke(4);
        lease.extend(Time(1150), 4);
        assert_eq!([4, 5].map(|epoch| lease.until(epoch)), [Time(0), Time(1150)]);
    }
}
