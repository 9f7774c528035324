//! A mount's figures, as its process sends them and `--json` prints them. The two ends may be of different releases.

use brickraft_engine::histogram::HistogramView;
use brickraft_fs::volume::stats::CONFLICT_COST;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    pub(super) mountpoint: String,
    pub(super) volume: String,
    /// When the counters started, in Unix time. A remount restarts them.
    pub(super) started_ms: u64,
    /// The time that the figures cover.
    pub(super) seconds: f64,
    pub(super) operations: BTreeMap<String, Operation>,
    pub(super) round_trips: Latencies,
    pub(super) cache_hits: u64,
    pub(super) cache_misses: u64,
    pub(super) deferred: u64,
    pub(super) hosts: BTreeMap<String, Conflicts>,
    pub(super) paths: Vec<ContendedPath>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Operation {
    #[serde(flatten)]
    pub(super) latencies: Latencies,
    pub(super) errors: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Latencies {
    pub(super) count: u64,
    /// Their sum.
    pub(super) seconds: f64,
    /// Ascending bounds in seconds, each with the number that took at most that long.
    pub(super) buckets: Vec<(f64, u64)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Conflicts {
    pub(super) recalls: u64,
    pub(super) waits: u64,
    pub(super) wait_seconds: f64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct ContendedPath {
    /// `None` for leases on a whole bucket or group.
    pub(super) gfid: Option<String>,
    /// From the mount's root, and escaped. `None` if the mount does not know it.
    pub(super) path: Option<String>,
    pub(super) host: String,
    #[serde(flatten)]
    pub(super) conflicts: Conflicts,
}

impl Report {
    /// What has happened after `before`.
    pub(super) fn since(mut self, before: &Self) -> Self {
        if self.started_ms != before.started_ms {
            return self;
        }
        self.seconds -= before.seconds;
        self.round_trips.subtract(&before.round_trips);
        self.cache_hits -= before.cache_hits;
        self.cache_misses -= before.cache_misses;
        self.deferred -= before.deferred;
        self.operations.retain(|name, operation| {
            if let Some(before) = before.operations.get(name) {
                operation.latencies.subtract(&before.latencies);
                operation.errors -= before.errors;
            }
            operation.latencies.count > 0
        });
        self.hosts.retain(|host, conflicts| conflicts.subtract(before.hosts.get(host)));
        let paths: BTreeMap<_, _> = before.paths.iter().map(|path| ((&path.gfid, &path.host), path.conflicts)).collect();
        self.paths.retain_mut(|path| path.conflicts.subtract(paths.get(&(&path.gfid, &path.host))));
        self
    }

    /// Keeps the `count` paths whose conflicts cost most, in descending order: the time waited, and a round trip for each conflict.
    pub(super) fn with_top_paths(mut self, count: usize) -> Self {
        let cost = |path: &ContendedPath| path.conflicts.wait_seconds + path.conflicts.count() as f64 * CONFLICT_COST.as_secs_f64();
        self.paths.sort_by(|a, b| cost(b).total_cmp(&cost(a)));
        self.paths.truncate(count);
        self
    }
}

impl Latencies {
    fn subtract(&mut self, before: &Self) {
        self.count -= before.count;
        self.seconds -= before.seconds;
        self.buckets.iter_mut().zip(&before.buckets).for_each(|((_, count), (_, before))| *count -= before);
    }

    pub(super) fn histogram(&self) -> HistogramView {
        HistogramView { buckets: self.buckets.clone(), count: self.count, sum_s: self.seconds }
    }
}

impl Conflicts {
    pub(super) const fn count(&self) -> u64 {
        self.recalls + self.waits
    }

    /// Returns whether any are left. A path whose figures have fallen was evicted in between, and has started from zero.
    fn subtract(&mut self, before: Option<&Self>) -> bool {
        if let Some(before) = before.filter(|b| b.recalls <= self.recalls && b.waits <= self.waits && b.wait_seconds <= self.wait_seconds) {
            self.recalls -= before.recalls;
            self.waits -= before.waits;
            self.wait_seconds -= before.wait_seconds;
        }
        self.count() > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(count: u64, paths: &[(&str, u64)]) -> Report {
        let latencies = Latencies { count, seconds: count as f64, buckets: vec![(1.0, count)] };
        let path = |&(gfid, recalls): &(&str, u64)| ContendedPath {
            gfid: Some(gfid.into()),
            conflicts: Conflicts { recalls, ..Conflicts::default() },
            ..ContendedPath::default()
        };
        let operations = [("read".into(), Operation { latencies: latencies.clone(), errors: count })].into();
        Report { operations, round_trips: latencies, cache_hits: count, paths: paths.iter().map(path).collect(), ..Report::default() }
    }

    #[test]
    fn one_long_wait_ranks_above_many_short_conflicts() {
        let mut all = report(0, &[("frequent", 50), ("slow", 0)]);
        all.paths[1].conflicts = Conflicts { recalls: 0, waits: 1, wait_seconds: 2.0 };
        assert_eq!(all.with_top_paths(1).paths[0].gfid.as_deref(), Some("slow"));
    }

    #[test]
    fn an_interval_shows_what_is_new_also_after_an_eviction_or_a_remount() {
        let before = report(5, &[("idle", 90), ("evicted", 7), ("busy", 1)]);
        let now = report(8, &[("idle", 90), ("new", 1), ("evicted", 2), ("busy", 4)]);
        assert_eq!(now.since(&before).with_top_paths(2), report(3, &[("busy", 3), ("evicted", 2)]));
        let remounted = Report { started_ms: 1, ..report(2, &[("busy", 1)]) };
        assert_eq!(remounted.clone().since(&before), remounted);
    }
}
