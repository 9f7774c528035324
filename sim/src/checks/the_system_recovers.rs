//! Once the faults are repaired, every brick is in sync again by itself, and the administrator's commands succeed.

use super::require;
use crate::os::{elapsed, ms};
use brickraft_driver::task::sleep;
use std::time::Duration;

pub const RECOVERY_MAX: Duration = Duration::from_secs(90);

/// Repeats `attempt` until it succeeds.
pub async fn eventually<T>(what: &str, mut attempt: impl AsyncFnMut() -> Result<T, String>) -> T {
    let began = elapsed();
    loop {
        match attempt().await {
            Ok(result) => return result,
            Err(why) => require!(elapsed() - began < RECOVERY_MAX, "waited {RECOVERY_MAX:?} for {what}: {why}"),
        }
        sleep(ms(200).max((elapsed() - began) / 10)).await;
    }
}
