//! Makes changes durable within a set time although nobody calls fsync. On most kernels sync(2) does not reach a FUSE mount.
//!
//! This is also how a brick learns of a failed writeback, since the kernel reports that only to a sync.

use super::{DataTask, Disk, ReplicaCore, Role};
use crate::store::{DataDone, DataOp};
use brickraft_engine::types::Time;
use std::time::Duration;

/// When the next sync of the whole brick is due.
#[derive(Default)]
pub(super) struct PeriodicSync {
    /// `None`: never.
    interval: Option<Duration>,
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
}

impl<S: Disk> ReplicaCore<S> {
    /// Sets the time within which changes become durable. `None`, the initial value, leaves that to the kernel's writeback.
    pub fn set_sync_interval(&mut self, interval: Option<Duration>) {
        self.periodic_sync.interval = interval;
    }

    pub(super) fn tick_periodic_sync(&mut self) {
        if self.wiped || !self.periodic_sync.start(self.now) {
            return;
        }
        // The sync does not cover changes that are still under way.
        if !self.p.flights.is_empty() || self.first_unapplied().is_some() {
            self.periodic_sync.note_change(self.now);
        }
        self.submit(DataTask::PeriodicSync, DataOp::SyncAll);
    }

    pub(super) fn periodic_sync_done(&mut self, done: &DataDone) {
        self.periodic_sync.is_running = false;
        if !self.wiped {
            self.check_synced(done);
        }
    }

    /// Takes the result of a sync of the whole brick. False: it failed, and the brick leaves its group if another one can serve.
    pub(super) fn check_synced(&mut self, done: &DataDone) -> bool {
        let why = match done {
            DataDone::Synced(Ok(())) => return true,
            DataDone::Synced(Err(e)) => format!("cannot sync the brick: {e}"),
            _ => format!("cannot sync the brick: {done:?}"),
        };
        if self.role == Role::Primary {
            self.note_damage(why);
            self.p.checkpoint = None;
            self.p.failed = Some(self.others()).filter(|others| !others.is_empty());
        } else {
            // It may have lost data, so it must neither stay in sync nor answer when the primary asks again.
            self.fatal(why);
        }
        false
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
