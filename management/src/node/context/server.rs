//! This server as a member of its pool.

use super::clock::retry;
use super::cluster::Cluster;
use super::config::ServerConfig;
use super::platform::{Network, ask_over};
use super::url::Url;
use crate::protocol::{Ask, AskError, Whoami, answer_within, decode};
use crate::records::{ClusterView, NodeRecord};
use anyhow::{Context as _, Result};
use brickraft_brick::replica::{AdminRequest, BrickId, GroupInfo};
use brickraft_driver::LocalFuture;
use brickraft_engine::kv::types::{Keyspace, RangeRequest};
use brickraft_engine::types::NodeId;
use futures_util::future::join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

/// The timeout of a request to another server.
pub const PEER_ANSWER: Duration = Duration::from_secs(10);
/// The timeout of a liveness or status request.
pub const PEER_ALIVE: Duration = Duration::from_millis(1500);
/// How long a request waits for an election.
const ELECTION_WAIT: Duration = Duration::from_secs(5);

/// Answers the requests about this server's bricks.
pub trait LocalService {
    fn answer(&self, ask: Ask) -> LocalFuture<'_, Result<Value>>;
}

/// What every command and controller needs: who this server is, the records, and a way to each server. It never changes.
pub struct Context {
    pub config: ServerConfig,
    pub node: NodeId,
    pub cluster_id: u64,
    pub cluster: Cluster,
    pub network: Arc<dyn Network>,
    pub local: Box<dyn LocalService>,
}

impl Context {
    /// The servers that belong to the cluster. The record of one that was removed as a member of the store may outlive that.
    pub fn pool<'a>(&self, view: &'a ClusterView) -> impl Iterator<Item = &'a NodeRecord> + use<'a> {
        let (me, membership) = (self.node, self.cluster.member().last_status().membership);
        view.nodes.values().filter(move |n| n.id == me || membership.contains(n.id))
    }

    pub fn whoami(&self) -> Whoami {
        let members = self.cluster.member().last_status().membership;
        let store = self.cluster.member().store();
        let view = self.cluster.view();
        let empty = view.volumes.is_empty()
            && view.unsupported.is_empty()
            && !store.auth().enabled()
            && store.revision(Keyspace::User).0 <= 1
            && members.ids().count() <= 1;
        let first = |urls: &[Url]| urls.first().map_or(0, Url::port);
        Whoami {
            member_id: self.node,
            cluster_id: self.cluster_id,
            members: members.ids().count(),
            empty,
            peer_port: first(&self.config.listen_peer),
            client_port: first(&self.config.listen_client),
            peer_urls: reachable_urls(&self.config.advertise_peer_urls, &self.config.listen_peer),
            client_urls: reachable_urls(&self.config.advertise_client_urls, &self.config.listen_client),
        }
    }

    /// Whether a server answers at its address, as itself.
    pub async fn is_up(&self, view: &ClusterView, node: NodeId) -> bool {
        // A new server takes commands before it has stored its own record.
        if node == self.node {
            return true;
        }
        let Some(record) = view.nodes.get(&node) else { return false };
        self.ask::<Whoami>(&record.address, &Ask::Whoami, PEER_ALIVE).await.is_ok_and(|them| them.member_id == node)
    }

    /// Waits for an election to end. Returns the leader, unless that is this server.
    /// A leader that has just failed is not returned: a linearizable read waits for its successor.
    pub async fn remote_leader(&self) -> Result<Option<NodeId>> {
        if self.last_remote_leader().await?.is_none() {
            return Ok(None);
        }
        self.cluster.range(&RangeRequest { key: "leader".into(), count_only: true, ..RangeRequest::default() }).await?;
        self.last_remote_leader().await
    }

    /// The same without that round trip, for callers that retry.
    pub async fn last_remote_leader(&self) -> Result<Option<NodeId>> {
        let leader = async || self.cluster.member().last_status().leader.context("the cluster has no leader; see `brickraft peer status`");
        Ok(Some(retry(ELECTION_WAIT, Duration::from_millis(50), leader).await?).filter(|leader| *leader != self.node))
    }

    /// Asks the server at `address`.
    pub async fn ask<T: DeserializeOwned>(&self, address: &str, ask: &Ask, timeout: Duration) -> Result<T, AskError> {
        ask_over(&*self.network, address, ask, timeout).await
    }

    /// Asks a server about its bricks. This server answers without the network.
    pub async fn ask_node<T: DeserializeOwned>(&self, view: &ClusterView, node: NodeId, ask: Ask, timeout: Duration) -> Result<T> {
        if node == self.node {
            // Through JSON text, so that each type of answer needs only one decoder.
            return Ok(serde_json::from_slice(&serde_json::to_vec(&self.local.answer(ask).await?)?)?);
        }
        let address = view.nodes.get(&node).map(|n| n.address.clone()).with_context(|| format!("unknown server {:016x}", node.0))?;
        Ok(self.ask(&address, &ask, timeout).await?)
    }

    /// Sends an administrative request to the primary of a volume's replica group.
    pub async fn ask_primary(&self, view: &ClusterView, volume: &str, group: usize, request: AdminRequest) -> Result<GroupInfo> {
        let config = view.group(volume, group).context("the record of a replica group is missing")?;
        let brick = view.bricks.get(&config.primary).context("the group's primary is not known")?;
        let ask = Ask::BrickAdmin { brick: brick.id, request };
        self.ask_node(view, brick.node, ask, PEER_ANSWER).await.with_context(|| format!("{brick} (primary)"))
    }

    /// Sends a request that is not an [`Ask`] to a server, which may be this one.
    pub async fn ask_json<T: DeserializeOwned>(
        &self,
        view: &ClusterView,
        node: NodeId,
        request: &impl Serialize,
        timeout: Duration,
    ) -> Result<T> {
        let address = &view.nodes.get(&node).with_context(|| format!("unknown server {:016x}", node.0))?.address;
        Ok(decode(address, &answer_within(address, timeout, self.network.ask_json(address, serde_json::to_vec(request)?)).await?)?)
    }

    /// Sends a request to the servers of these bricks, all at once.
    pub async fn ask_servers<T: DeserializeOwned>(
        &self,
        view: &ClusterView,
        bricks: Vec<BrickId>,
        ask: &Ask,
        timeout: Duration,
    ) -> Vec<(NodeId, Result<T>)> {
        join_all(view.servers_of(bricks).into_iter().map(async |node| (node, self.ask_node(view, node, ask.clone(), timeout).await))).await
    }
}

/// The URLs that others can use: the advertised ones, else the listen URLs that are not wildcards.
fn reachable_urls(told: &[String], listened: &[Url]) -> Vec<String> {
    if !told.is_empty() {
        return told.to_vec();
    }
    listened.iter().filter(|u| !u.scheme.is_unix() && !u.is_wildcard()).map(ToString::to_string).collect()
}

/// A new ID for a brick or a member; never 0.
pub fn random_id() -> u64 {
    brickraft_driver::random::<u64>().max(1)
}

pub fn value(v: impl Serialize) -> Result<Value> {
    Ok(serde_json::to_value(v)?)
}
