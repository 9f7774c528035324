//! What one client has counted since it was opened: round trips, cache hits, and lease conflicts with other hosts.
//!
//! Ordinary operations only add to atomics. A conflict, which has already cost a round trip, also takes a lock.

use brickraft_driver::histogram::Histogram;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::fop::Gfid;
use std::collections::BTreeMap;
use std::sync::PoisonError;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Further hosts are summed up as [`OTHER_HOSTS`], because each is a label of metrics.
const HOSTS_MAX: usize = 64;
const OTHER_HOSTS: &str = "other";
/// Pairs of an object and a host that are remembered.
const OBJECTS_MAX: usize = 1024;
/// Enough for any IP address.
const HOST_CHARS_MAX: usize = 64;
/// What a conflict counts for in a ranking, besides the time that it was waited for: about a round trip.
#[doc(hidden)]
pub const CONFLICT_COST: Duration = Duration::from_millis(1);

/// The collector, shared by the clients of all groups.
#[derive(Debug)]
pub(crate) struct Stats {
    round_trips: Histogram,
    round_trip_min_us: AtomicU64,
    cache_hits: AtomicU64,
    cache_misses: AtomicU64,
    deferred: AtomicU64,
    contention: Mutex<Contention>,
}

/// Lease conflicts with another host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Conflicts {
    /// Leases that the host took from this client.
    pub recalls: u64,
    /// Requests of this client that waited for a lease of the host.
    pub waits: u64,
    /// How long they waited in total.
    pub waited: Duration,
}

/// A client's counters at one moment.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Snapshot {
    /// Requests that bricks have answered.
    pub round_trips: u64,
    /// How long they took in total.
    pub round_trip_time: Duration,
    /// Ascending bounds, each with the number of round trips that took at most that long.
    pub round_trip_buckets: Vec<(Duration, u64)>,
    /// Operations that the client answered from its cache.
    pub cache_hits: u64,
    /// Operations that were not in its cache.
    pub cache_misses: u64,
    /// Changes that were acknowledged before they were sent.
    pub deferred: u64,
    /// All conflicts, by the host's address. Hosts after the first 64 are summed up as `other`.
    pub hosts: BTreeMap<String, Conflicts>,
    /// The most costly and the most recent conflicts, by object and host. `None` stands for leases on a whole bucket or group.
    pub objects: BTreeMap<(Option<Gfid>, String), Conflicts>,
}

impl Default for Stats {
    fn default() -> Self {
        let (cache_hits, cache_misses, deferred, contention) = Default::default();
        Self { round_trips: Histogram::of_operations(), round_trip_min_us: u64::MAX.into(), cache_hits, cache_misses, deferred, contention }
    }
}

impl Stats {
    /// A brick has answered a request after `time`.
    pub(crate) fn round_trip(&self, time: Duration) {
        self.round_trips.record(time);
        if time < self.link_delay() {
            self.round_trip_min_us.fetch_min(time.as_micros() as u64, Relaxed);
        }
    }

    /// The shortest round trip so far.
    pub(crate) fn link_delay(&self) -> Duration {
        Duration::from_micros(self.round_trip_min_us.load(Relaxed))
    }

    pub(crate) fn cache_hit(&self) {
        self.cache_hits.fetch_add(1, Relaxed);
    }

    pub(crate) fn cache_miss(&self) {
        self.cache_misses.fetch_add(1, Relaxed);
    }

    /// A change was acknowledged before it was sent.
    pub(crate) fn deferred(&self) {
        self.deferred.fetch_add(1, Relaxed);
    }

    /// A host took a lease from this client; `None`: on a whole bucket or group. The host is empty if the server did not name it.
    pub(crate) fn recalled(&self, object: Option<Gfid>, by_host: &str) {
        self.contention().record(object, by_host, |conflicts| conflicts.recalls += 1);
    }

    /// A request of this client waited for the lease of a host.
    pub(crate) fn waited(&self, object: Gfid, for_host: &str, time: Duration) {
        self.contention().record(Some(object), for_host, |conflicts| {
            conflicts.waits += 1;
            conflicts.waited = conflicts.waited.saturating_add(time);
        });
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        let (round_trips, contention) = (self.round_trips.clone(), self.contention());
        Snapshot {
            round_trips: round_trips.count(),
            round_trip_time: Duration::from_micros(round_trips.sum_us()),
            round_trip_buckets: round_trips.cumulative().map(|(bound_us, count)| (Duration::from_micros(bound_us), count)).collect(),
            cache_hits: self.cache_hits.load(Relaxed),
            cache_misses: self.cache_misses.load(Relaxed),
            deferred: self.deferred.load(Relaxed),
            hosts: contention.hosts.clone(),
            objects: contention.objects.iter().map(|(key, (conflicts, _))| (key.clone(), *conflicts)).collect(),
        }
    }

    fn contention(&self) -> MutexGuard<'_, Contention> {
        self.contention.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Default)]
struct Contention {
    hosts: BTreeMap<String, Conflicts>,
    /// Each with the value of `count` at its last conflict.
    objects: BTreeMap<(Option<Gfid>, String), (Conflicts, u64)>,
    count: u64,
}

impl Contention {
    fn record(&mut self, object: Option<Gfid>, host: &str, add: impl Fn(&mut Conflicts)) {
        let host: String = if host.is_empty() { "unknown" } else { host }.chars().take(HOST_CHARS_MAX).collect();
        let label = if self.hosts.len() < HOSTS_MAX || self.hosts.contains_key(&host) { &host } else { OTHER_HOSTS };
        add(self.hosts.entry(label.into()).or_default());
        self.count += 1;
        let (conflicts, last) = self.objects.entry((object, host)).or_default();
        add(conflicts);
        *last = self.count;
        if self.objects.len() > OBJECTS_MAX {
            self.evict();
        }
    }

    /// Keeps the most recent half, so that a new hot spot gets in, and the most costly quarter, so that a scan does not push one out.
    fn evict(&mut self) {
        let mut all: Vec<_> = std::mem::take(&mut self.objects).into_iter().collect();
        all.sort_unstable_by_key(|(_, (_, last))| *last);
        all[..OBJECTS_MAX / 2]
            .sort_by_key(|(_, (c, _))| c.waited.as_micros() + u128::from(c.recalls + c.waits) * CONFLICT_COST.as_micros());
        self.objects = all.into_iter().skip(OBJECTS_MAX / 4).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_by_many_hosts_keeps_the_bounds_the_totals_and_the_hot_spot() {
        let (stats, gfid) = (Stats::default(), |n: u128| Gfid(n.to_be_bytes()));
        (0..3).for_each(|_| stats.waited(gfid(0), "hot", Duration::from_secs(1)));
        (1..=5000).flat_map(|n| [n; 4]).for_each(|n| stats.recalled(Some(gfid(n)), &n.to_string()));
        let Snapshot { hosts, objects, .. } = stats.snapshot();
        assert_eq!((hosts.len(), hosts.values().map(|host| host.recalls).sum()), (HOSTS_MAX + 1, 20_000_u64));
        assert!(objects.len() <= OBJECTS_MAX && objects.contains_key(&(Some(gfid(5000)), "5000".into())));
        assert_eq!(objects[&(Some(gfid(0)), "hot".into())], Conflicts { recalls: 0, waits: 3, waited: Duration::from_secs(3) });
    }

    #[test]
    fn round_trips_fall_into_the_bucket_that_bounds_them() {
        let stats = Stats::default();
        [0, 16, 17, 60_000_000].into_iter().for_each(|us| stats.round_trip(Duration::from_micros(us)));
        let Snapshot { round_trips, round_trip_buckets: buckets, .. } = stats.snapshot();
        assert_eq!((buckets[0].1, buckets[1], buckets[20].1, round_trips), (2, (Duration::from_micros(32), 3), 3, 4));
    }
}
