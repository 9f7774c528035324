//! The Container Storage Interface (CSI) driver, `brickraft csi`. docs/kubernetes.md is its manual.
//!
//! A CSI volume is a directory with a quota. To tell them apart, this crate calls the brickraft volume that holds it a *pool*.
//! The driver may be killed at any time: each call works out what is left to do from the pool and the mount table.
//!
//! | module | job |
//! |---|---|
//! | `server`, `authority` | gRPC on a Unix socket, and the Identity service |
//! | `request`, `id`, `busy` | validation, volume ids, one call at a time for each volume |
//! | `controller`, `pool`, `quota` | the Controller service, through the volume client and management requests |
//! | `snapshots`, `clone`, `catalog` | its snapshots, and volumes that start as copies |
//! | `node`, `stage`, `stats` | the Node service: one mount for each volume, and a bind mount for each pod |
//! | `credentials`, `logs`, `upgrade` | background work for running mounts: new credentials, their logs, a new program |
//! | [`host`] | running mount processes outside the driver's container |

mod authority;
mod busy;
mod catalog;
mod clone;
mod controller;
mod credentials;
pub mod host;
mod id;
mod logs;
mod node;
mod pool;
mod quota;
mod request;
mod server;
mod snapshots;
mod stage;
mod stats;
mod upgrade;

#[allow(clippy::all, reason = "generated")]
mod pb {
    tonic::include_proto!("csi.v1");
}

use brickraft_management::speaker::Credential;
use std::fmt::Display;
use std::io;
use std::path::PathBuf;

pub use pool::Pool;
pub use server::serve;
#[doc(hidden)]
pub use stats::print_figures;

/// How the driver runs.
#[derive(Debug)]
pub struct Config {
    /// The Unix socket to listen on.
    pub socket: PathBuf,
    /// The first one is the default.
    pub pools: Vec<Pool>,
    /// The orchestrator's name for this machine.
    pub node_id: String,
    /// An absolute path that outlives the driver's container, for the options and credentials of staged volumes.
    pub state_dir: PathBuf,
    /// Mount processes join the namespaces and cgroups of this process. `None`: they stay in the driver's.
    pub host_pid: Option<u32>,
    /// The credential file for requests that carry no secret.
    pub credential: Option<PathBuf>,
}

/// Implements the services. Its methods block.
#[derive(Debug)]
struct Driver {
    config: Config,
    credential: Option<Credential>,
    host: host::Host,
    credentials: credentials::Credentials,
    logs: logs::Logs,
    /// Ids of the volumes and snapshots that a call is changing.
    volumes: busy::Busy,
    /// Target paths that a call is changing.
    targets: busy::Busy,
    /// Mount points whose statistics are being read.
    probes: busy::Busy,
}

/// Adds what was being done to an error of the operating system. The result has no particular kind, so its gRPC code is UNKNOWN.
trait Context<T> {
    fn context(self, action: impl Display) -> io::Result<T>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn context(self, action: impl Display) -> io::Result<T> {
        self.map_err(|e| io::Error::other(format!("{action}: {}", e.into())))
    }
}

/// Treats the removal of something that does not exist as a success.
fn ignore_missing(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
}

/// CSI's sizes are signed.
fn signed(size: u64) -> i64 {
    i64::try_from(size).unwrap_or(i64::MAX)
}
