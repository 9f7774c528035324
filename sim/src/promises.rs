//! Which of the product's conditional promises are in force.
//!
//! docs/promises/volumes.md and docs/mounts.md make some promises only in the absence of certain faults. The fault schedule suspends
//! such a promise before it injects such a fault, and restores it when the system has recovered. A check relies on a promise only if it
//! has been in force without a break since the moment in question. Synced data depends on none of them.

use std::cell::Cell;

/// A conditional promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promise {
    /// A deferred change reaches the bricks before another mount's call that would see it. Its mount must be able to deliver it.
    Delivery,
    /// What the bricks have applied stays, and is applied once, though it is not synced. One in-sync brick must keep running.
    Retention,
    /// No call fails but for reasons that a local file system would have. The disks must work and have room.
    NoErrors,
    /// Locks and open files without a name are kept. Nothing may fail; groups may come and go.
    Continuity,
}

thread_local! {
    /// For each promise a counter that is even while it is in force.
    static PERIODS: Cell<[u32; 4]> = const { Cell::new([0; 4]) };
}

/// Takes a promise out of force.
pub fn suspend(promise: Promise) {
    let mut periods = PERIODS.get();
    periods[promise as usize] |= 1;
    PERIODS.set(periods);
}

/// Puts all promises back in force.
pub fn restore_all() {
    PERIODS.set(PERIODS.get().map(|period| period.next_multiple_of(2)));
}

/// A moment of the run. An earlier one compares as less, or as equal if no promise changed in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Since([u32; 4]);

impl Since {
    pub fn now() -> Self {
        Self(PERIODS.get())
    }

    /// Whether all of `promises` have been in force from that moment until now.
    pub fn kept(self, promises: &[Promise]) -> bool {
        let now = PERIODS.get();
        promises.iter().map(|&promise| promise as usize).all(|at| self.0[at] == now[at] && now[at].is_multiple_of(2))
    }
}
