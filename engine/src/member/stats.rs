//! Figures of a running member, for whoever watches it. Written by the member, read by anybody.

use crate::histogram::{Histogram, HistogramView};
use crate::types::NodeId;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Round trips are shorter than what the histograms' usual bounds are for.
const ROUND_TRIP_BOUNDS: u32 = 16;
const ROUND_TRIP_FIRST_BOUND_US: u64 = 100;
/// Leases' times, from one second on, as etcd's.
const LEASE_BOUNDS: u32 = 24;
const LEASE_FIRST_BOUND_US: u64 = 1_000_000;
/// Entries that took longer than this to apply are slow (etcd `--experimental-warning-apply-duration`).
const SLOW_APPLY: Duration = Duration::from_millis(100);

/// How long heartbeats and their answers took, by peer. Behind a lock: there are some in a second.
#[derive(Debug, Default)]
pub struct RoundTrips(Mutex<BTreeMap<NodeId, Histogram>>);

impl RoundTrips {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Histogram>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts one.
    pub fn record(&self, peer: NodeId, took: Duration) {
        self.lock().entry(peer).or_insert_with(|| Histogram::doubling(ROUND_TRIP_FIRST_BOUND_US, ROUND_TRIP_BOUNDS)).record(took);
    }

    /// What was counted so far, by peer.
    #[must_use]
    pub fn views(&self) -> Vec<(NodeId, HistogramView)> {
        self.lock().iter().map(|(peer, histogram)| (*peer, histogram.view())).collect()
    }
}

/// The times that leases are granted for.
#[derive(Debug)]
pub struct LeaseTtls(pub Histogram);

impl Default for LeaseTtls {
    fn default() -> Self {
        Self(Histogram::doubling(LEASE_FIRST_BOUND_US, LEASE_BOUNDS))
    }
}

/// See the module's text.
#[derive(Debug, Default)]
pub struct Stats {
    /// From handing a batch to the log until it is durable.
    pub log_write: Histogram,
    /// Checkpoints of the store.
    pub checkpoint: Histogram,
    /// How often a leader came up or another one did.
    pub leader_changes: AtomicU64,
    /// Heartbeats as the leader: until the answer.
    pub round_trips: RoundTrips,
    /// Heartbeats as the leader, sent more than an interval late.
    pub late_heartbeats: AtomicU64,
    /// The log's index up to which it is committed.
    pub committed: AtomicU64,
    /// The same for applied.
    pub applied: AtomicU64,
    /// Entries applied in a turn of the member's that took long.
    pub slow_applies: AtomicU64,
    /// How often the disk stalled.
    pub disk_stalls: AtomicU64,
    /// Bytes written to the log.
    pub log_bytes: AtomicU64,
    /// Linearizable reads of this member's clients that ran out of time.
    pub reads_late: AtomicU64,
    /// Those that failed otherwise.
    pub reads_failed: AtomicU64,
    /// Leases renewed as the leader.
    pub leases_renewed: AtomicU64,
    /// Leases that ran out while this member led.
    pub leases_expired: AtomicU64,
    /// Of all leases granted.
    pub lease_ttls: LeaseTtls,
    /// Learners made voters as the leader.
    pub learners_promoted: AtomicU64,
    /// Watchers of the user's keys.
    pub watchers: AtomicU64,
    /// Those of them that lag behind.
    pub slow_watchers: AtomicU64,
    /// Events that wait for room on their streams.
    pub pending_events: AtomicU64,
}

impl Stats {
    /// So many entries were applied together, which took so long.
    pub(super) fn count_applied(&self, entries: u64, took: Duration) {
        if took > SLOW_APPLY {
            self.slow_applies.fetch_add(entries, Ordering::Relaxed);
        }
    }
}

/// Shared by the member and its readers.
pub type SharedStats = Arc<Stats>;
