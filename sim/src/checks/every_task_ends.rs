//! No thread outlives its mount or its server, and a quiet server keeps no connection of a mount that has gone.

use super::require;
use crate::os::{Process, elapsed, ms};
use brickraft_driver::task::{sleep, timeout};
use std::time::Duration;

/// How long an unmount or a stop may take. Calls that wait for the servers give up after a minute.
const RETURN_MAX: Duration = Duration::from_secs(90);
/// How long threads may take to notice it.
const EXIT_MAX: Duration = Duration::from_secs(15);

pub async fn check_returns(what: &str, work: impl Future) {
    require!(timeout(RETURN_MAX, work).await.is_ok(), "{what} has not returned after {RETURN_MAX:?}");
}

/// The main function of `process` has returned. It is killed in the end, as by exit(2).
pub async fn check_exit(process: Process, what: &str) {
    let deadline = elapsed() + EXIT_MAX;
    while !process.threads().is_empty() && elapsed() < deadline {
        sleep(ms(50)).await;
    }
    require!(process.threads().is_empty(), "{EXIT_MAX:?} after the end of {what}, these threads still run: {:?}", process.threads());
    crate::os::kill(process);
}

/// `connections` are those of a server with the hosts of mounts, after all mounts have ended.
pub fn check_idle(server: usize, connections: usize) {
    require!(connections == 0, "server {server} still has {connections} connections of mounts that have gone");
}
