//! The failure of one server stalls a lone mount no longer than docs/promises/volumes.md says.

use super::require;
use std::time::Duration;

/// How a server fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Its host refuses connections.
    Killed,
    PowerCut,
    CutOff,
}

/// `stall` is the time that the slowest write and its fsync took.
pub fn check(failure: Failure, led_the_store: bool, stall: Duration) {
    let promised = Duration::from_millis(if failure == Failure::Killed && !led_the_store { 500 } else { 3_000 });
    require!(stall < promised, "a write stalled for {stall:?} after {failure:?}; the server led the store: {led_the_store}");
}
