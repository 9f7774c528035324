//! How much data goes into one request.
//!
//! A brick passes a request on only when it has all of it, and other changes wait behind it on the link to the next brick. At 100 Mbit/s
//! that takes 90 ms for a full request. So slow groups get smaller ones; on fast links these would only cost CPU time.

use brickraft_vocabulary::fop::PAYLOAD_BYTES_MAX;
use std::time::Duration;

/// Bytes per second below which a group is slow.
const SLOW: f64 = 25e6;
const SMALL_BYTES: usize = 256 << 10;
/// A shorter stream says little about the bandwidth.
const SAMPLE_BYTES_MIN: usize = 2 << 20;

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct BatchSize {
    is_slow: bool,
}

impl BatchSize {
    /// The size up to which writes are merged, and at which they are split.
    pub(super) const fn bytes(&self) -> usize {
        if self.is_slow { SMALL_BYTES } else { PAYLOAD_BYTES_MAX }
    }

    /// How much of a request's payload a write takes up. Small files still fill whole requests, so that their fsyncs share a commit.
    pub(super) const fn weight(&self, bytes: usize) -> usize {
        if bytes >= self.bytes() { PAYLOAD_BYTES_MAX } else { bytes }
    }

    /// The group has confirmed `bytes` in a `time` in which requests were always in flight.
    pub(super) fn measure(&mut self, bytes: usize, time: Duration) {
        let is_slow = (bytes as f64) < SLOW * time.as_secs_f64();
        if bytes >= SAMPLE_BYTES_MIN && is_slow != self.is_slow {
            self.is_slow = is_slow;
            tracing::debug!(bytes = self.bytes(), "new batch size");
        }
    }
}
