//! The wall clock, and retries with a time limit.

use std::time::{Duration, UNIX_EPOCH};

/// Microseconds since 1970.
pub fn clock_us() -> u64 {
    brickraft_driver::wall().duration_since(UNIX_EPOCH).map_or(0, |d| u64::try_from(d.as_micros()).unwrap_or(u64::MAX))
}

/// Seconds since 1970.
pub fn clock_s() -> u64 {
    clock_us() / 1_000_000
}

/// Repeats `attempt` after each `pause` until it succeeds. Returns its last error once `limit` has passed.
pub async fn retry<T, E>(limit: Duration, pause: Duration, attempt: impl AsyncFn() -> Result<T, E>) -> Result<T, E> {
    let started = brickraft_driver::now();
    loop {
        match attempt().await {
            Err(_) if brickraft_driver::since(started) < limit => brickraft_driver::task::sleep(pause).await,
            result => return result,
        }
    }
}
