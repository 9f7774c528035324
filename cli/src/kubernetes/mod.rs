//! `brickraft kubernetes`: the sidecar, probes and hook of the Helm chart, whose image has no shell.

mod api;
mod probes;
mod setup;

use crate::Context_;
use anyhow::Result;
use clap::Subcommand;
use std::path::PathBuf;
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Failed checks in a row that end the wait before a stop. Fewer may be an election or a lost DNS answer.
const FAILURES_MAX: u32 = 4;

#[derive(Debug, Subcommand)]
pub(crate) enum Kubernetes {
    /// Form and secure the pool, create the volume, and keep credentials in the driver's Secrets
    Setup(setup::SetupArgs),
    /// Succeed if the server reaches a majority of its pool and its bricks are in sync
    Ready,
    /// Wait until the other servers are up and their bricks are in sync
    PreStop {
        /// The servers' Service; the wait ends when this name no longer resolves
        service: String,
    },
    /// Succeed if the CSI driver answers on its socket
    DriverAlive { socket: PathBuf },
}

pub(crate) fn run(c: &Context_, command: &Kubernetes) -> Result<()> {
    match command {
        Kubernetes::Setup(args) => setup::run(c, args),
        Kubernetes::Ready => probes::ready(c),
        Kubernetes::PreStop { service } => {
            let mut failures = 0;
            while failures < FAILURES_MAX {
                match probes::is_needed(c, service) {
                    Ok(false) => break,
                    Ok(true) => failures = 0,
                    Err(_) => failures += 1,
                }
                std::thread::sleep(RETRY_INTERVAL);
            }
            Ok(())
        }
        Kubernetes::DriverAlive { socket } => probes::driver_alive(socket),
    }
}

/// The pod's name in a host name such as `POD.SERVICE.NAMESPACE.svc`, or in a brick's name.
fn pod_of(name: &str) -> &str {
    name.split(['.', ':']).next().unwrap_or(name)
}
