//! What a mount knows of the free space on its group's bricks. A change that needs space is deferred only while this is recent and ample.

use brickraft_driver as driver;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::fop::{Fop, StatFs};
use brickraft_vocabulary::leases::MARGIN;
use brickraft_vocabulary::wire::LEASE;
use std::time::{Duration, Instant};

/// What must stay free, in bytes and in inodes. It covers what others use up between two measurements.
const RESERVE_BYTES: u64 = 256 << 20;
const RESERVE_INODES: u64 = 10_000;
/// A measurement counts for so long. (Unit tests count requests, and must not depend on the machine's load.)
pub(crate) const AGE_MAX: Duration = if cfg!(test) { Duration::from_secs(20) } else { LEASE.saturating_add(MARGIN) };

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct Room(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// When the last measurement was requested.
    measured: Option<Instant>,
    /// A change has relied on it, so the next one is likely to be needed.
    was_used: bool,
    /// Bytes that this mount has written or allocated so far.
    used: u64,
    /// How far `used` may grow.
    limit: u64,
}

impl Room {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no panic holds it")
    }

    pub(super) fn measured(&self) -> Option<Instant> {
        self.state().measured
    }

    pub(crate) fn used(&self) -> u64 {
        self.state().used
    }

    pub(super) fn note_use(&self) {
        self.state().was_used = true;
    }

    pub(super) fn was_used(&self) -> bool {
        self.state().was_used
    }

    pub(super) fn is_outdated(&self) -> bool {
        self.measured().is_none_or(|measured| driver::since(measured) >= AGE_MAX)
    }

    pub(super) fn is_ample(&self) -> bool {
        let state = self.state();
        state.used < state.limit && state.measured.is_some_and(|measured| driver::since(measured) < AGE_MAX)
    }

    /// Counts an operation with `bytes` of payload.
    pub(crate) fn charge(&self, fop: &Fop, bytes: usize) {
        // No disk is so large, and the counter must not overflow.
        const CHARGE_MAX: u64 = 1 << 48;
        let mut state = self.state();
        state.used = state.used.wrapping_add(if let Fop::Fallocate { len, .. } = fop { CHARGE_MAX.min(*len) } else { bytes as u64 });
    }

    /// Takes a measurement that was requested at `asked`, when `used` bytes had been counted.
    pub(crate) fn measure(&self, free: Option<StatFs>, asked: Instant, used: u64) {
        let free = free.filter(|free| free.files == 0 || free.ffree >= RESERVE_INODES);
        let spare = free.map_or(0, |free| free.bavail.saturating_mul(free.frsize.into()).saturating_sub(RESERVE_BYTES));
        let mut state = self.state();
        (state.measured, state.limit, state.was_used) = (Some(asked), used.saturating_add(spare), false);
    }
}
