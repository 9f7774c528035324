//! `cluster`.

use super::Context_;
use super::print::note;
use anyhow::{Result, anyhow};
use brickraft_management::protocol::Ask;
use clap::Subcommand;
use serde_json::Value;

#[derive(Debug, Subcommand)]
pub(crate) enum Cluster {
    /// Enable TLS between servers, and require root on a server or a credential for all changes
    Secure,
    /// Create a new certificate authority and reissue the servers' certificates without downtime
    Rotate,
}

pub(crate) fn run(c: &Context_, command: &Cluster) -> Result<()> {
    let (verb, rotate) = match command {
        Cluster::Secure => ("secure", false),
        Cluster::Rotate => ("rotate", true),
    };
    let answer: Value = c.ask(&Ask::ClusterSecure { rotate }).map_err(|e| anyhow!("cluster {verb}: failed: {e}"))?;
    c.print.show(&answer, |a| match a["note"].as_str() {
        Some(already) => format!("cluster {verb}: success. {already}"),
        None if !a["warning"].is_null() => format!("cluster {verb}: success{}", note(a)),
        None if rotate => "cluster rotate: success: all servers have new certificates".into(),
        None => "cluster secure: success: changes now require root on a server, or --credential FILE (brickraft credential create NAME). \
             To restrict mounts, set the volume options client.ssl or auth.allow"
            .into(),
    });
    Ok(())
}
