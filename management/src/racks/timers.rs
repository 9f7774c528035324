//! Measures how long faults have lasted. The times are not stored, so a new leader waits for the whole delay again.

use super::plan::{Facts, Fault, Health, started_groups, wide_outage};
use crate::pool::Delays;
use crate::records::ClusterView;
use brickraft_engine::types::Time;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// One leader's measurements.
#[derive(Default)]
pub struct Timers {
    lasted: BTreeMap<Fault, Duration>,
    /// The last observation.
    previous: Option<(Time, BTreeSet<Fault>)>,
}

impl Timers {
    /// Counts the time since the last call for the faults that both calls saw.
    ///
    /// Servers return one by one from a wide outage, so the delays start again at its end, as they do after maintenance.
    pub fn observe(&mut self, now: Time, view: &ClusterView, facts: &Facts) {
        if wide_outage(view, facts).is_some() {
            return *self = Self::default();
        }
        let counts = |node| !view.pool.is_in_maintenance(node, facts.now_s);
        let disk = |id| view.bricks.get(id).filter(|brick| counts(brick.node) && !brick.reset).map(|brick| Fault::Disk(brick.id));
        let mut faults: BTreeSet<_> =
            facts.bricks.iter().filter(|(_, health)| **health == Health::Failed).filter_map(|(id, _)| disk(id)).collect();
        let stale = started_groups(view).flat_map(|(_, group)| group.members.iter().filter(|id| !group.in_sync.contains(id)));
        let stale: BTreeSet<_> = stale.filter_map(disk).collect();
        faults.extend(facts.silent.iter().copied().filter(|node| counts(*node)).map(Fault::Server));
        // A bad disk may open and fail again and again, or stall its server, so its time adds up until it is in sync.
        self.lasted.retain(|fault, _| faults.contains(fault) || stale.contains(fault));
        if let Some((then, before)) = &self.previous {
            faults.intersection(before).for_each(|fault| *self.lasted.entry(*fault).or_default() += now.since(*then));
        }
        self.previous = Some((now, faults));
    }

    /// Whether `fault` has outlasted its delay.
    pub fn is_due(&self, fault: Fault, delays: Delays) -> bool {
        let delay_s = if matches!(fault, Fault::Disk(_)) { delays.failed_disk_s } else { delays.silent_server_s };
        self.has_lasted(fault, delay_s)
    }

    pub fn has_lasted(&self, fault: Fault, delay_s: u64) -> bool {
        self.lasted.get(&fault).is_some_and(|lasted| lasted.as_secs() >= delay_s)
    }
}
