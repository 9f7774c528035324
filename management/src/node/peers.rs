//! `peer probe`, `peer detach`, `peer status`.

use super::admin::{Admin, PEER_ALIVE, PEER_ANSWER, host_of_url};
use super::cluster::Change;
use super::lookup::own_name;
use crate::address::bracketed;
use crate::node::platform::ask_over;
use crate::protocol::{Ask, JoinRequest, PeerStatus, Whoami, with_port};
use crate::records::{BrickRecord, ClusterView, NodeRecord, StandbyRecord, node_key, standby_key};
use anyhow::{Context, Result, bail, ensure};
use brickraft_driver::task;
use brickraft_engine::member::{MemberError, POOL_VOTERS_MAX};
use brickraft_engine::raft::{ConfChange, MemberInfo};
use brickraft_engine::types::NodeId;
use serde_json::{Value, json};
use std::net::{IpAddr, ToSocketAddrs};
use std::time::Duration;

/// How long a new member may take to catch up before it is left a learner.
const CATCH_UP: Duration = Duration::from_secs(40);

impl Admin {
    /// Takes a lone server in: learner first, caught up, then voter or standby.
    pub(super) async fn peer_probe(&self, host: &str) -> Result<Value> {
        ensure!(
            !host.is_empty() && host.len() < 256 && !host.chars().any(|c| c.is_whitespace() || c.is_control()),
            "{host:?} is not a host name"
        );
        let address = with_port(host);
        let host = address.rsplit_once(':').map_or(host, |(h, _)| h).to_owned();
        let name = address.clone();
        if let Err(e) = task::blocking(move || name.to_socket_addrs()).await? {
            bail!("Probe returned with unknown host {host}: {e}");
        }
        let them: Whoami = match self.ask(&address, &Ask::Whoami, PEER_ANSWER).await {
            Ok(them) => them,
            Err(e) => bail!("Probe returned with Transport endpoint is not connected: {e}"),
        };
        if them.member_id == self.node {
            return Ok(json!({ "note": "Probe on localhost not needed" }));
        }
        if them.cluster_id == self.cluster_id {
            self.call_by_name(them.member_id, &host).await?;
            let lost = self.lost_at(&host, &address, them.member_id).await?;
            let membership = self.cluster.member().members(true).await.map_err(quorum)?;
            if membership.learners.contains_key(&them.member_id) && !self.cluster.read().await?.standbys.contains_key(&them.member_id) {
                // An earlier probe broke off.
                let voters = self.call_member(them.member_id, introduced(&host, &them), &host).await?;
                return Ok(json!({ "voters": voters, "warning": self.succeed(&lost, them.member_id, None).await? }));
            }
            if !lost.is_empty() {
                return Ok(json!({ "voters": membership.voters.len(), "warning": self.succeed(&lost, them.member_id, None).await? }));
            }
            return Ok(
                json!({ "note": format!("Host {host} port {} already in peer list", address.rsplit_once(':').map_or("", |(_, p)| p)) }),
            );
        }
        ensure!(them.members <= 1, "{host} is already part of another cluster (of {} servers)", them.members);
        ensure!(them.empty, "{host} has volumes or keys of its own, or users, which it would lose; empty its data directory first");
        self.check_reachable(&address, &them).await?;
        self.check_new_member(&address).await?;
        let here = self.own_address_towards(&address).await?;
        let lost = self.lost_at(&host, &address, them.member_id).await?;
        self.tell_own_address(here).await?;
        let (id, voters) = self.add_member(&host, &address, &them).await?;
        if !lost.is_empty() {
            return Ok(json!({ "voters": voters, "warning": self.succeed(&lost, id, None).await? }));
        }
        let note = match voters {
            2 => Some(
                "a cluster of two cannot lose either server without stopping writes; add a third member, which needs no bricks: run \
                 `brickraft server` on any small machine and probe it",
            ),
            _ => None,
        };
        Ok(json!({ "voters": voters, "warning": note }))
    }

    /// A lone server without advertised addresses does not know its own; the first probe shows it.
    async fn tell_own_address(&self, ip: IpAddr) -> Result<()> {
        let here = bracketed(&ip.to_string());
        let member = self.cluster.member();
        let membership = member.members(true).await.map_err(quorum)?;
        let me = membership.info(self.node).cloned().unwrap_or_default();
        let unusable = |url: &String| host_of_url(url).is_none_or(|h| matches!(h.as_str(), "0.0.0.0" | "[::]"));
        if me.peer_urls.is_empty() || me.peer_urls.iter().all(unusable) {
            let who = self.own_ports();
            let info = MemberInfo {
                name: self.config.name.clone(),
                peer_urls: vec![format!("http://{here}:{}", who.0)],
                client_urls: if self.config.advertise_client_urls.is_empty() {
                    vec![format!("http://{here}:{}", who.1)]
                } else {
                    self.config.advertise_client_urls.clone()
                },
            };
            member.conf_change(ConfChange::Update(self.node, info)).await.map_err(quorum)?;
        }
        let view = self.cluster.read().await?;
        let known = view.nodes.get(&self.node);
        if known.is_none_or(|n| n.address.starts_with("0.0.0.0") || n.address.starts_with("[::]")) {
            let record = NodeRecord {
                id: self.node,
                host: here.clone(),
                address: format!("{here}:{}", self.config.listen_brick.as_deref().map_or(0, super::config::port_of)),
            };
            self.cluster.commit(&[], vec![Change::put(node_key(self.node), &record)]).await?;
        }
        // Cloned machines may share a host name.
        match own_name(ip).await.filter(|name| view.nodes.values().all(|n| n.id == self.node || n.host != *name)) {
            Some(name) => self.call_by_name(self.node, &name).await,
            None => Ok(()),
        }
    }

    /// Gives a server that is known by its address alone a name for people to read. It is reached as before.
    async fn call_by_name(&self, id: NodeId, name: &str) -> Result<()> {
        let is_address = |host: &str| host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        let view = self.cluster.read().await?;
        match view.nodes.get(&id).filter(|n| is_address(&n.host) && !is_address(name)) {
            Some(node) => {
                let named = NodeRecord { host: name.to_owned(), ..node.clone() };
                self.cluster.commit(&[], vec![Change::put(node_key(id), &named)]).await.map(drop)
            }
            None => Ok(()),
        }
    }

    /// The servers that belong to the cluster. The record of one that was removed as a member of the store may outlive that.
    pub(super) fn pool<'a>(&self, view: &'a ClusterView) -> impl Iterator<Item = &'a NodeRecord> + use<'a> {
        let (me, membership) = (self.node, self.cluster.member().last_status().membership);
        view.nodes.values().filter(move |n| n.id == me || membership.contains(n.id))
    }

    fn own_ports(&self) -> (u16, u16) {
        let port = |urls: &[super::url::Url]| urls.first().map_or(0, super::url::Url::port);
        (port(&self.config.listen_peer), port(&self.config.listen_client))
    }

    async fn add_member(&self, host: &str, address: &str, them: &Whoami) -> Result<(NodeId, usize)> {
        let member = self.cluster.member();
        let info = introduced(host, them);
        let view = self.cluster.read().await?;
        for (id, left) in member.members(true).await.map_err(quorum)?.learners {
            if left.peer_urls.is_empty() && left.name == host && !view.nodes.contains_key(&id) {
                // Of a probe that broke off before the server heard of it.
                self.remove_member(id).await?;
            }
        }
        let id = NodeId(brickraft_driver::random::<u64>().max(1));
        // Without an address: whoever called it before it knows that it belongs here would be taken for a stranger.
        let silent = MemberInfo { peer_urls: Vec::new(), ..info.clone() };
        let membership = member.conf_change(ConfChange::AddLearner(id, silent)).await.map_err(quorum)?;
        let known = |other: NodeId| Some(if other == id { &info } else { membership.info(other)? });
        let members = membership.ids().filter_map(|other| known(other).map(|i| (other, i.peer_urls.clone()))).collect();
        let join = JoinRequest {
            cluster_id: self.cluster_id,
            member_id: id,
            host: host.to_owned(),
            peer_urls: info.peer_urls.clone(),
            client_urls: info.client_urls.clone(),
            members,
        };
        let joined = match self.entrust(address, id).await {
            Ok(()) => self.ask::<Value>(address, &Ask::Join(join), PEER_ANSWER).await.map_err(anyhow::Error::new),
            Err(e) => Err(e),
        };
        if let Err(e) = joined {
            let _ = member.conf_change(ConfChange::Remove(id)).await;
            bail!("{host} did not join: {e}");
        }
        let record = NodeRecord { id, host: host.to_owned(), address: address.to_owned() };
        self.cluster.commit(&[], vec![Change::put(node_key(id), &record)]).await?;
        self.wait_for_member(address, host).await?;
        Ok((id, self.call_member(id, info, host).await?))
    }

    /// Waits until a server that was told to join has started anew as a member of this cluster.
    async fn wait_for_member(&self, address: &str, host: &str) -> Result<()> {
        let asked = brickraft_driver::now();
        while brickraft_driver::since(asked) < CATCH_UP {
            if self.ask::<Whoami>(address, &Ask::Whoami, PEER_ALIVE).await.is_ok_and(|them| them.cluster_id == self.cluster_id) {
                return Ok(());
            }
            task::sleep(Duration::from_millis(50)).await;
        }
        bail!(
            "{host} accepted the request to join, but did not come back after restarting; check its log, start it, and run \
             `brickraft peer probe {host}` again"
        )
    }

    /// Tells the members where a new one is, and lets it vote unless there are enough voters. Returns their number.
    async fn call_member(&self, id: NodeId, info: MemberInfo, host: &str) -> Result<usize> {
        let voters = self.cluster.member().conf_change(ConfChange::Update(id, info)).await.map_err(quorum)?.voters.len();
        if voters < POOL_VOTERS_MAX {
            return self.promote(id, host).await;
        }
        self.wait_for_learner(id, host).await?;
        self.cluster.commit(&[], vec![Change::put(standby_key(id), &StandbyRecord {})]).await?;
        Ok(voters)
    }

    /// Waits until a learner can read the current records.
    async fn wait_for_learner(&self, id: NodeId, host: &str) -> Result<()> {
        let (view, started) = (self.cluster.read().await?, brickraft_driver::now());
        let address = &view.nodes.get(&id).with_context(|| format!("{host} has not registered yet; run `peer probe` again"))?.address;
        while let Err(e) = self.ask::<Value>(address, &Ask::VolumeList, PEER_ANSWER).await {
            ensure!(
                brickraft_driver::since(started) < CATCH_UP,
                "{host} has joined, but did not catch up in {} s ({e}); run `peer probe` again to retry",
                CATCH_UP.as_secs()
            );
            task::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Waits until the learner has caught up, and lets it vote.
    async fn promote(&self, id: NodeId, host: &str) -> Result<usize> {
        let started = brickraft_driver::now();
        loop {
            match self.cluster.member().conf_change(ConfChange::Promote(id)).await {
                Ok(membership) => return Ok(membership.voters.len()),
                Err(MemberError::NotLearner) => return Ok(self.cluster.member().last_status().membership.voters.len()),
                Err(e) if brickraft_driver::since(started) > CATCH_UP => bail!(
                    "{host} has joined, but did not catch up in {} s, so it does not vote yet ({e}); run `peer probe` again to retry",
                    CATCH_UP.as_secs()
                ),
                Err(_) => task::sleep(Duration::from_millis(100)).await,
            }
        }
    }

    /// Takes a server out of the cluster. It must not hold bricks.
    pub(super) async fn peer_detach(&self, host: &str, force: bool) -> Result<Value> {
        let view = self.cluster.read().await?;
        let node = self.peer(&view, host).await?;
        ensure!(node.id != self.node, "{host} is localhost; detach it from another server");
        let bricks: Vec<&BrickRecord> = view.bricks.values().filter(|b| b.node == node.id).collect();
        ensure!(bricks.is_empty(), "{}", still_needed(&view, host, &bricks));
        let membership = self.cluster.member().members(true).await.map_err(quorum)?;
        if membership.voters.len() == 2 && membership.is_voter(node.id) && !force {
            let reachable = self.ask::<Whoami>(&node.address, &Ask::Whoami, PEER_ALIVE).await.is_ok();
            ensure!(reachable, "{host} does not answer; use 'force' to detach it anyway");
        }
        self.forget(node.id).await?;
        Ok(json!({}))
    }

    /// Takes a server out of the store's members, then out of the records: what breaks off in between can be repeated.
    pub(super) async fn forget(&self, node: NodeId) -> Result<()> {
        self.remove_member(node).await?;
        self.cluster.commit(&[], vec![Change::Delete(node_key(node))]).await.map(drop)
    }

    pub(super) async fn remove_member(&self, node: NodeId) -> Result<()> {
        match self.cluster.member().conf_change(ConfChange::Remove(node)).await {
            Ok(_) | Err(MemberError::MemberNotFound) => Ok(()),
            Err(e) => Err(quorum(e)),
        }
    }

    /// The server that `host` names, as `peer status` shows it. One that is no member of the store any more counts while
    /// bricks are said to be on it.
    pub(super) async fn peer<'a>(&self, view: &'a ClusterView, host: &str) -> Result<&'a NodeRecord> {
        let address = with_port(host);
        let is_it = |n: &&NodeRecord| n.host == host || n.address == address || format!("{:016x}", n.id.0) == host;
        let has_bricks = |n: &&NodeRecord| view.bricks.values().any(|b| b.node == n.id);
        if let Some(found) = self.pool(view).find(is_it).or_else(|| view.nodes.values().filter(has_bricks).find(is_it)) {
            return Ok(found);
        }
        let on_host = match self.servers_on(view, host).await[..] {
            // With a port, only that very address is meant.
            [only] if address != host => view.nodes.get(&only),
            _ => None,
        };
        on_host.with_context(|| {
            let others: Vec<&str> = self.pool(view).filter(|n| n.id != self.node).map(|n| n.host.as_str()).collect();
            format!("{host} is not part of cluster; its peers are: {}", if others.is_empty() { "none".into() } else { others.join(", ") })
        })
    }

    pub(super) async fn peers(&self) -> Result<Vec<PeerStatus>> {
        // Without a majority the last known records must do: that is when they are needed most.
        let view = self.cluster.view();
        let status = self.cluster.member().last_status();
        let mut answers = Vec::new();
        for node in self.pool(&view) {
            let local = node.id == self.node;
            let ask = (!local).then(|| {
                let address = node.address.clone();
                let network = self.network.clone();
                task::spawn(async move { ask_over::<Whoami>(&*network, &address, &Ask::Whoami, PEER_ALIVE).await.is_ok() })
            });
            answers.push((node.clone(), ask));
        }
        let mut peers = Vec::new();
        for (node, ask) in answers {
            let connected = match ask {
                None => true,
                Some(ask) => ask.await.unwrap_or(false),
            };
            peers.push(PeerStatus {
                local: node.id == self.node,
                connected,
                voter: status.membership.is_voter(node.id),
                leader: status.leader == Some(node.id),
                node,
            });
        }
        Ok(peers)
    }
}

/// A server as the members will know it.
fn introduced(host: &str, them: &Whoami) -> MemberInfo {
    let urls = |told: &[String], port: u16| if told.is_empty() { vec![format!("http://{host}:{port}")] } else { told.to_vec() };
    MemberInfo {
        name: host.to_owned(),
        peer_urls: urls(&them.peer_urls, them.peer_port),
        client_urls: urls(&them.client_urls, them.client_port),
    }
}

/// What keeps a server in the cluster, and how it gets free.
fn still_needed(view: &ClusterView, host: &str, bricks: &[&BrickRecord]) -> String {
    let Some(first) = bricks.first() else { return String::new() };
    let (brick, volume) = (first, &first.volume);
    let fewer = match view.volumes.get(volume).map_or(1, |v| v.replica) {
        1 => String::new(),
        n => format!(" or `brickraft volume remove-brick {volume} replica {} {brick} force`", n - 1),
    };
    let others = if bricks.len() > 1 { format!(", and likewise for {} more", bricks.len() - 1) } else { String::new() };
    format!(
        "Peer {host} hosts one or more bricks: replace the server (`brickraft peer replace {host} NEW-HOST`), or move each brick \
         with `brickraft volume replace-brick {volume} {brick} HOST:/DIR commit force`{fewer}{others}"
    )
}

pub(super) fn quorum(e: MemberError) -> anyhow::Error {
    anyhow::anyhow!("the membership could not be changed: {e} (see `brickraft peer status`)")
}
