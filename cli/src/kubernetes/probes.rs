//! The checks behind the chart's probes and its `preStop` hook. Kubelet limits how long they may take.

use super::pod_of;
use crate::Context_;
use anyhow::{Context, Result, bail, ensure};
use brickraft_management::protocol::{Ask, BrickStatus, PeerStatus, VolumeStatusReport, with_port};
use std::io::{Read, Write};
use std::net::ToSocketAddrs;
use std::os::unix::net::UnixStream;
use std::path::Path;

/// The pool as this pod's server sees it.
struct Health {
    all_connected: bool,
    all_in_sync: bool,
    /// A brick of this server that is not in sync.
    own_stale: Option<BrickStatus>,
}

/// Fails unless this server reaches the majority of a pool that has a volume.
fn health(c: &Context_) -> Result<Health> {
    // This read needs a majority, and brings the server's records up to date for the next two.
    let volumes: Vec<String> = c.ask(&Ask::VolumeList)?;
    ensure!(!volumes.is_empty(), "this server is not in a pool with a volume yet; a new or emptied one needs `brickraft peer probe`");
    let servers: Vec<PeerStatus> = c.ask(&Ask::PoolList)?;
    let own = servers.iter().find(|server| server.local).context("this server has not registered yet")?;
    let volumes: Vec<VolumeStatusReport> = c.ask(&Ask::VolumeStatus { name: None })?;
    let is_stale = |brick: &&BrickStatus| !brick.online || !matches!(brick.state.as_str(), "primary" | "in sync");
    let stale: Vec<_> = volumes.iter().flat_map(|volume| &volume.bricks).filter(is_stale).collect();
    Ok(Health {
        all_connected: servers.iter().all(|server| server.connected),
        all_in_sync: stale.is_empty(),
        own_stale: stale.into_iter().find(|brick| pod_of(&brick.name) == pod_of(&own.node.host)).cloned(),
    })
}

/// Fails unless this server is ready. Another server's failure does not count, or one failure would make all pods unready.
pub(super) fn ready(c: &Context_) -> Result<()> {
    let Some(brick) = health(c)?.own_stale else { return Ok(()) };
    bail!("{}: {}", brick.name, brick.error.as_deref().unwrap_or(if brick.online { &brick.state } else { "offline" }))
}

/// Whether stopping this server would be the pool's second failure. A StatefulSet that starts its pods in parallel begins an update
/// even if one of them is not ready. It fails without a majority, and without the Service, which an uninstallation removes.
pub(super) fn is_needed(c: &Context_, service: &str) -> Result<bool> {
    let needs_vote_or_copies = |pool: Health| !pool.all_connected || (!pool.all_in_sync && pool.own_stale.is_none());
    Ok(needs_vote_or_copies(health(c)?) && with_port(service).to_socket_addrs()?.len() > 0)
}

/// Opens an HTTP/2 connection, and waits for the header of the driver's first frame.
pub(super) fn driver_alive(socket: &Path) -> Result<()> {
    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let greet = |mut stream: UnixStream| {
        stream.set_read_timeout(Some(brickraft_management::protocol::ANSWER_TIMEOUT))?;
        stream.write_all(PREFACE_AND_SETTINGS).and_then(|()| stream.read_exact(&mut [0; 9]))
    };
    UnixStream::connect(socket).and_then(greet).with_context(|| format!("connect to the driver at {}", socket.display()))
}
