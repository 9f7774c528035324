//! `--discovery` and `--discovery-token`: the founders of a new cluster find each other by a list at another etcd.

use anyhow::{Result, bail, ensure};
use brickraft_engine::member::identity::{InitialMember, member_id};
use brickraft_management::node::config::{ServerConfig, initial_cluster};
use brickraft_net::discovery::{DiscoveryError, Registry};
use std::time::{Duration, Instant};

/// Between two looks at the list.
const LOOK: Duration = Duration::from_millis(500);
/// The log says so often whom it waits for.
const TELL_INTERVAL: Duration = Duration::from_secs(10);

/// Puts this server on the list, and waits until that is complete.
///
/// # Errors
/// The service refuses, there is no such list, or it is complete without this server.
pub async fn find_founders(config: &ServerConfig, registries: &[Registry]) -> Result<Vec<InitialMember>> {
    ensure!(
        !config.advertise_peer_urls.is_empty(),
        "discovery needs --initial-advertise-peer-urls, so that the other members can reach this server"
    );
    // The same after a restart, so that the place on the list is kept.
    let id = format!("{:x}", member_id(&config.advertise_peer_urls, &config.token, 0).0);
    let own: Vec<String> = config.advertise_peer_urls.iter().map(|url| format!("{}={url}", config.name)).collect();
    let own = own.join(",");
    let mut told: Option<Instant> = None;
    let mut is_listed = false;
    for registry in registries.iter().cycle() {
        let found = match look(registry, &id, &own, &mut is_listed).await {
            Err(e @ DiscoveryError::Silent(..)) => Err(format!("{e}; will retry")),
            Err(e) => return Err(e.into()),
            Ok((size, founders)) => {
                let place = founders.iter().position(|(key, _)| *key == id);
                if founders.len() >= size && place.is_none_or(|place| place >= size) {
                    bail!(
                        "discovery: cluster is full: {size} other servers are registered; add this one with `member add`, or use a \
                         new token"
                    );
                }
                if founders.len() >= size {
                    let all: Vec<&str> = founders[..size].iter().map(|(_, value)| value.as_str()).collect();
                    tracing::info!(cluster = all.join(","), "discovery found all initial members");
                    let members = initial_cluster(&all.join(","))?;
                    ensure!(members.len() == size, "discovery: found duplicate name: each server needs a unique --name: {}", all.join(","));
                    return Ok(members);
                }
                Ok(format!(
                    "{} of {size} initial members have registered with the discovery service; waiting for the others",
                    founders.len()
                ))
            }
        };
        if told.is_none_or(|at| at.elapsed() > TELL_INTERVAL) {
            told = Some(Instant::now());
            match found {
                Ok(waiting) => tracing::info!("{waiting}"),
                Err(silent) => tracing::warn!("{silent}"),
            }
        }
        tokio::time::sleep(LOOK).await;
    }
    bail!("--discovery-endpoints is empty")
}

/// The list, once this server is on it or can no longer be.
async fn look(registry: &Registry, id: &str, own: &str, is_listed: &mut bool) -> Result<(usize, Vec<(String, String)>), DiscoveryError> {
    let (size, founders) = registry.founders().await?;
    if *is_listed || founders.len() >= size || founders.iter().any(|(key, _)| key == id) {
        return Ok((size, founders));
    }
    registry.register(id, own).await?;
    *is_listed = true;
    registry.founders().await
}
