//! A server in the place of another: an empty one that is probed at the address of one that was lost, and `peer replace`.
//!
//! The heir becomes a voter before the lost one leaves the store's membership, so that a majority is there all the time. Then it
//! gets the lost one's bricks at the same paths. The lost one's record goes last: until then each step can be repeated, on any
//! server.

use super::admin::{Admin, PEER_ALIVE};
use super::cluster::{Change, Expect};
use super::peers::quorum;
use super::volumes::exists;
use crate::protocol::{Ask, Whoami, with_port};
use crate::records::{BrickRecord, ClusterView, NodeRecord, brick_key, node_key};
use anyhow::{Context, Result, ensure};
use brickraft_brick::replica::BrickId;
use brickraft_engine::raft::{ConfChange, MemberInfo};
use brickraft_engine::types::NodeId;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::net::SocketAddr;

async fn resolved(address: &str) -> BTreeSet<SocketAddr> {
    tokio::net::lookup_host(address).await.map(Iterator::collect).unwrap_or_default()
}

impl Admin {
    /// Whether a server answers at its address, as itself.
    pub(super) async fn is_up(&self, view: &ClusterView, node: NodeId) -> bool {
        let Some(record) = view.nodes.get(&node) else { return false };
        node == self.node || self.ask::<Whoami>(&record.address, &Ask::Whoami, PEER_ALIVE).await.is_ok_and(|them| them.member_id == node)
    }

    /// The servers that were where another one, `heir`, answers by now. Their peer URLs are free for it after this.
    pub(super) async fn lost_at(&self, host: &str, address: &str, heir: NodeId) -> Result<Vec<NodeRecord>> {
        let view = self.cluster.read().await?;
        let here = resolved(address).await;
        // Several servers may run on one host, each at its own port.
        let port = |address: &str| address.rsplit_once(':').map(|(_, port)| port.to_owned());
        let mut lost = Vec::new();
        for node in view.nodes.values().filter(|n| n.id != heir && n.id != self.node) {
            let named = node.host == host && port(&node.address) == port(address);
            let same = named || node.address == address || !resolved(&node.address).await.is_disjoint(&here);
            if same && !self.is_up(&view, node.id).await {
                self.silence(node.id).await?;
                lost.push(node.clone());
            }
        }
        Ok(lost)
    }

    /// Takes a lost member's peer URLs away: no two members may have the same.
    async fn silence(&self, node: NodeId) -> Result<()> {
        let member = self.cluster.member();
        let membership = member.members(true).await.map_err(quorum)?;
        if let Some(info) = membership.info(node).filter(|info| !info.peer_urls.is_empty()) {
            let silent = MemberInfo { peer_urls: Vec::new(), ..info.clone() };
            member.conf_change(ConfChange::Update(node, silent)).await.map_err(quorum)?;
        }
        Ok(())
    }

    /// Gives `heir`, which has joined by now, the places of servers that were lost for good; what is to be said of bricks that need a
    /// hand. `host`: what their bricks' names begin with from now on, if not with the same.
    pub(super) async fn succeed(&self, lost: &[NodeRecord], heir: NodeId, host: Option<&str>) -> Result<Option<String>> {
        let mut told = Vec::new();
        for node in lost {
            // Without it no lease of its is renewed, so its bricks leave their in-sync sets.
            self.remove_member(node.id).await?;
            let view = self.cluster.read().await?;
            for brick in view.bricks.values().filter(|b| b.node == node.id) {
                told.extend(self.inherit(brick, heir, host).await?);
            }
            self.cluster.commit(&[], vec![Change::Delete(node_key(node.id))]).await?;
        }
        Ok((!told.is_empty()).then(|| told.join("\n")))
    }

    /// Makes a lost brick anew on `heir`. Where that cannot be, the brick is `heir`'s all the same: `volume status` says what it
    /// lacks, and it starts once that is there.
    async fn inherit(&self, brick: &BrickRecord, heir: NodeId, host: Option<&str>) -> Result<Option<String>> {
        let host = host.map_or_else(|| brick.host.clone(), str::to_owned);
        let moved = BrickRecord { node: heir, host, reset: false, ..brick.clone() };
        let view = self.cluster.read().await?;
        let volume = exists(&view, &brick.volume)?;
        let config = view.group(&brick.volume, brick.group).context("the volume has no group")?;
        let others: Vec<BrickId> = config.in_sync.iter().copied().filter(|other| *other != brick.id).collect();
        let running = self.running(&view, others.iter().copied()).await;
        let serves = others.iter().filter_map(|other| running.get(other)).any(|b| b.error.is_none() && config.holds(b.id, b.incarnation));
        let placed = if serves {
            let anew = BrickRecord { id: brickraft_driver::random::<u64>().max(1), ..moved.clone() };
            let Err(why) = self.put_in_place(brick, anew, brick.on_root).await else { return Ok(None) };
            Err(why)
        } else {
            // Nobody could heal a new brick, and this one may be the best copy: it keeps its identity and its place in the group.
            match self.take(&view, volume, &moved, Some(brick.id), brick.on_root).await {
                // An empty one with that identity leaves the group by itself, unless it was the last in sync.
                Err(_) if !others.is_empty() => self.take(&view, volume, &moved, None, brick.on_root).await.map(drop),
                taken => taken.map(drop),
            }
        };
        let key = brick_key(brick.id);
        let committed = self.cluster.commit(&[Expect::At(key.clone(), view.revision(&key))], vec![Change::put(key, &moved)]).await?;
        ensure!(committed, "{brick} was changed by another command; try again");
        let Err(why) = placed else { return Ok(None) };
        tracing::warn!(brick = %moved, "could not recreate the brick: {why:#}");
        Ok(Some(format!("brick {moved} of volume {} is not there yet: {why:#}", brick.volume)))
    }

    pub(super) async fn peer_replace(&self, old: &str, new: &str) -> Result<Value> {
        let view = self.cluster.read().await?;
        let lost = self.peer(&view, old).await?.clone();
        ensure!(lost.id != self.node, "{old} is localhost; ask another server (--server HOST)");
        let probed = self.peer_probe(new).await?;
        let view = self.cluster.read().await?;
        if !view.nodes.contains_key(&lost.id) {
            // It was at the same address.
            return Ok(probed);
        }
        let heir = match self.peer(&view, new).await {
            Ok(peer) => peer.id,
            Err(_) => self.find_node(&view, new).await?,
        };
        ensure!(heir != lost.id, "{old} and {new} are the same server");
        let host = with_port(new).rsplit_once(':').map(|(host, _)| host.to_owned()).context("no host given")?;
        if self.is_up(&view, lost.id).await {
            for brick in view.bricks.values().filter(|b| b.node == lost.id) {
                let anew = BrickRecord {
                    id: brickraft_driver::random::<u64>().max(1),
                    node: heir,
                    host: host.clone(),
                    reset: false,
                    ..brick.clone()
                };
                self.put_in_place(brick, anew, brick.on_root).await.with_context(|| format!("{old} keeps {brick}"))?;
            }
            self.forget(lost.id).await?;
            return Ok(json!({}));
        }
        Ok(json!({ "warning": self.succeed(&[lost], heir, Some(&host)).await? }))
    }
}
