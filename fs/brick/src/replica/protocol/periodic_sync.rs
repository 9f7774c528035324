//! Makes changes durable within a set time although nobody calls fsync. On most kernels sync(2) does not reach a FUSE mount.
//!
//! This is also how a brick learns of a failed writeback, since the kernel reports that only to a sync.

use super::tasks::DataTask;
use crate::replica::Cx;
use crate::store::DataOp;
use brickraft_engine::types::Time;
use std::time::Duration;

/// When the next sync of the whole brick is due.
#[derive(Default)]
pub struct PeriodicSync {
    /// `None`: never.
    pub interval: Option<Duration>,
    /// The time of the oldest change that no sync covers.
    oldest: Option<Time>,
    is_running: bool,
}

impl PeriodicSync {
    pub fn note_change(&mut self, now: Time) {
        self.oldest.get_or_insert(now);
    }

    /// Whether a sync is to start now. It starts after half the interval, so that the disk has the other half.
    fn start(&mut self, now: Time) -> bool {
        let Some(interval) = self.interval.filter(|_| !self.is_running) else { return false };
        self.is_running = self.oldest.take_if(|oldest| now.since(*oldest) >= interval / 2).is_some();
        self.is_running
    }

    /// `has_flights`: the primary has operations in flight.
    pub fn tick(&mut self, cx: &mut Cx, has_flights: bool) {
        if cx.wiped || !self.start(cx.now) {
            return;
        }
        // The sync does not cover changes that are still under way.
        if has_flights || cx.tasks.first_unapplied().is_some() {
            self.note_change(cx.now);
        }
        cx.submit(DataTask::PeriodicSync, DataOp::SyncAll);
    }

    pub const fn on_done(&mut self) {
        self.is_running = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sync_starts_half_an_interval_after_the_oldest_change_and_one_at_a_time() {
        let (mut sync, at) =
            (PeriodicSync { interval: Some(Duration::from_secs(4)), ..PeriodicSync::default() }, |s: u64| Time(s * 1_000_000));
        assert!(!sync.start(at(10)), "nothing has changed");
        [10, 11].into_iter().for_each(|s| sync.note_change(at(s)));
        assert!(!sync.start(at(11)) && sync.start(at(12)));
        sync.note_change(at(13));
        assert!(!sync.start(at(20)), "one is running");
        sync.is_running = false;
        assert!(sync.start(at(20)));
    }
}
