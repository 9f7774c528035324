//! `peer` and `pool`.

use super::Context_;
use super::print::{note, table};
use super::racks::{self, change, seconds};
use anyhow::{Result, anyhow};
use brickraft_management::pool::PoolRequest;
use brickraft_management::protocol::{Ask, PeerStatus, ask_as};
use clap::Subcommand;
use serde_json::Value;
use std::time::Duration;

/// A server is started anew and catches up, and each brick may have to wait for others.
const REPLACED: Duration = Duration::from_secs(300);

#[derive(Debug, Subcommand)]
pub(crate) enum Peer {
    /// Add a server to the cluster
    Probe {
        /// HOST or HOST:PORT of a running `brickraft server`
        host: String,
    },
    /// Remove a server from the cluster
    Detach {
        /// The host, as shown by `peer status`
        host: String,
        /// "force": detach it even if it is unreachable
        #[arg(value_parser = ["force"])]
        force: Option<String>,
    },
    /// Replace a server, failed or not, and move its bricks to the new one
    Replace {
        /// The host, as shown by `peer status`
        old: String,
        /// HOST or HOST:PORT of a running `brickraft server`
        new: String,
    },
    /// Show the status of the other servers
    Status,
    /// Set a server's rack
    Set {
        /// The host, as shown by `peer status`
        host: String,
        /// "rack"
        #[arg(value_parser = ["rack"])]
        key: String,
        /// The rack's name, or "none"
        name: String,
    },
    /// Keep a server and its bricks from being replaced automatically for a while
    Maintenance {
        /// The host, as shown by `peer status`
        host: String,
        /// Such as 30m, 2h or 1d; 0 ends the maintenance
        #[arg(value_parser = seconds)]
        duration: u64,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Pool {
    /// List all servers
    List,
    /// Manage the directories that replace lost bricks
    #[command(subcommand)]
    Spare(racks::Spare),
    /// Set how long a fault must last before the pool acts
    Set {
        /// failed-disk-delay (5m by default), silent-server-delay (30m) or detach-voter-delay (0: never)
        option: String,
        /// Such as 90s, 30m or 2h
        #[arg(value_parser = seconds)]
        duration: u64,
    },
}

pub(crate) fn run(c: &Context_, command: &Peer) -> Result<()> {
    match command {
        Peer::Probe { host } => {
            let answer: Value = c.ask(&Ask::PeerProbe { host: host.clone() }).map_err(|e| anyhow!("peer probe: failed: {e}"))?;
            c.print.show(&answer, |a| {
                let already = a["note"].as_str().map(|why| format!(". {why}")).unwrap_or_default();
                format!("peer probe: success{already}{}", note(a))
            });
        }
        Peer::Detach { host, force } => {
            if !c.confirm(
                "Mounts that list only this peer must be given another server before they are mounted again. Do you want to proceed?",
            )? {
                return Ok(());
            }
            let ask = Ask::PeerDetach { host: host.clone(), force: force.is_some() };
            let answer: Value = c.ask(&ask).map_err(|e| anyhow!("peer detach: failed: {e}"))?;
            c.print.show(&answer, |_| "peer detach: success".into());
        }
        Peer::Replace { old, new } => {
            let question = Ask::PeerReplace { old: old.clone(), new: new.clone() };
            let answer: Value = ask_as(&c.speaker, &c.server, &question, REPLACED).map_err(|e| anyhow!("peer replace: failed: {e}"))?;
            c.print
                .show(&answer, |a| format!("peer replace: success: `brickraft volume heal NAME info` shows the heal progress{}", note(a)));
        }
        Peer::Set { host, key: _, name } => {
            change(c, "peer set", &PoolRequest::PeerSetRack { host: host.clone(), rack: (name != "none").then(|| name.clone()) })?;
        }
        Peer::Maintenance { host, duration } => {
            change(c, "peer maintenance", &PoolRequest::PeerMaintenance { host: host.clone(), seconds: *duration })?;
        }
        Peer::Status => {
            let peers: Vec<PeerStatus> = c.ask(&Ask::PeerStatus).map_err(|e| anyhow!("peer status: failed: {e}"))?;
            c.print.show(&peers, |peers| {
                let others: Vec<_> = peers.iter().filter(|p| !p.local).collect();
                let mut text = format!("Number of Peers: {}\n", others.len());
                let has_all_voters = peers.iter().filter(|p| p.voter).count() >= brickraft_engine::member::POOL_VOTERS_MAX;
                for p in others {
                    let state = if p.voter || has_all_voters { "Peer in Cluster" } else { "Peer is catching up" };
                    let link = if p.connected { "Connected" } else { "Disconnected" };
                    text.push_str(&format!("\nHostname: {}\nUuid: {:016x}\nState: {state} ({link})\n", p.node.host, p.node.id.0));
                }
                text
            });
        }
    }
    Ok(())
}

pub(crate) fn pool(c: &Context_, command: &Pool) -> Result<()> {
    match command {
        Pool::List => list(c),
        Pool::Spare(command) => racks::spare(c, command),
        Pool::Set { option, duration } => change(c, "pool set", &PoolRequest::PoolSet { option: option.clone(), seconds: *duration }),
    }
}

fn list(c: &Context_) -> Result<()> {
    let peers: Vec<PeerStatus> = c.ask(&Ask::PoolList).map_err(|e| anyhow!("pool list: failed: {e}"))?;
    c.print.show(&peers, |peers| {
        let rows: Vec<_> = peers
            .iter()
            .map(|p| {
                let host = if p.local { "localhost".to_owned() } else { p.node.host.clone() };
                let role = if p.leader {
                    "leader"
                } else if p.voter {
                    "voter"
                } else {
                    "learner"
                };
                vec![format!("{:016x}", p.node.id.0), host, if p.connected { "Connected" } else { "Disconnected" }.into(), role.into()]
            })
            .collect();
        table(&["UUID", "Hostname", "State", "Role"], &rows)
    });
    Ok(())
}
