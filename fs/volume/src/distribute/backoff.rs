//! Paces the attempts of an operation that waits for a lock on a name, or for a bucket that moves.

use brickraft_driver::{self as driver, thread};
use std::time::Duration;

/// How long such an operation is retried.
pub(super) const RETRY_MAX: Duration = Duration::from_secs(60);
/// The longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// How often the pause doubles before it reaches that.
const DOUBLINGS: u32 = 7;

/// Exponential backoff with jitter.
#[derive(Default)]
pub(crate) struct Backoff {
    doubled: u32,
}

impl Backoff {
    pub(super) fn sleep(&mut self) {
        thread::sleep((PAUSE_MAX / (1 << (DOUBLINGS - self.doubled))).mul_f64(driver::random()));
        self.doubled = DOUBLINGS.min(self.doubled + 1);
    }
}
