//! `peer probe`, `peer detach`, `peer replace` and `peer status`.

use super::levels::check_new_member;
use super::recover::check_removal;
use super::replace::put_in_place;
use super::secure::entrust;
use super::successor::{find_peer, forget, inherit_rack, lost_at, quorum, remove_member, take_over};
use crate::address::{bracketed, literal};
use crate::node::context::{
    Change, Context, PEER_ALIVE, PEER_ANSWER, check_reachable, exists, find_node, host_of_url, own_address_towards, own_name, random_id,
    retry,
};
use crate::node::security::Keys;
use crate::protocol::{Ask, JoinRequest, PeerStatus, Whoami, with_port};
use crate::records::{BrickRecord, ClusterView, NodeRecord, StandbyRecord, node_key, standby_key};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use brickraft_driver::task;
use brickraft_engine::member::{MemberError, POOL_VOTERS_MAX};
use brickraft_engine::raft::{ConfChange, MemberInfo};
use brickraft_engine::types::NodeId;
use futures_util::future::join_all;
use serde_json::{Value, json};
use std::net::{IpAddr, ToSocketAddrs};
use std::time::Duration;

/// How long a new member may take to catch up before it is left a learner.
const CATCH_UP: Duration = Duration::from_secs(40);

/// Takes a lone server in: learner first, caught up, then voter or standby.
pub async fn peer_probe(cx: &Context, keys: &Keys, host: &str) -> Result<Value> {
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
    let them = cx.ask::<Whoami>(&address, &Ask::Whoami, PEER_ANSWER).await;
    let them = them.map_err(|e| anyhow!("Probe returned with Transport endpoint is not connected: {e}"))?;
    if them.member_id == cx.node {
        return Ok(json!({ "note": "Probe on localhost not needed" }));
    }
    if them.cluster_id == cx.cluster_id {
        record_host_name(cx, them.member_id, &host).await?;
        let lost = lost_at(cx, &host, &address, them.member_id).await?;
        let membership = cx.cluster.member().members(true).await.map_err(quorum)?;
        if membership.learners.contains_key(&them.member_id) && !cx.cluster.read().await?.standbys.contains_key(&them.member_id) {
            // An earlier probe broke off.
            let voters = activate_member(cx, them.member_id, introduced(&host, &them), &host).await?;
            return Ok(json!({ "voters": voters, "warning": take_over(cx, &lost, them.member_id, None).await? }));
        }
        if !lost.is_empty() {
            return Ok(json!({ "voters": membership.voters.len(), "warning": take_over(cx, &lost, them.member_id, None).await? }));
        }
        return Ok(json!({ "note": format!("Host {host} port {} already in peer list", address.rsplit_once(':').map_or("", |(_, p)| p)) }));
    }
    ensure!(them.members <= 1, "{host} is already part of another cluster (of {} servers)", them.members);
    ensure!(them.empty, "{host} has volumes or keys of its own, or users, which it would lose; empty its data directory first");
    check_reachable(cx, &address, &them).await?;
    check_new_member(cx, &address).await?;
    let here = own_address_towards(cx, &address).await?;
    let lost = lost_at(cx, &host, &address, them.member_id).await?;
    record_own_address(cx, here).await?;
    let (id, voters) = add_member(cx, keys, &host, &address, &them).await?;
    if !lost.is_empty() {
        return Ok(json!({ "voters": voters, "warning": take_over(cx, &lost, id, None).await? }));
    }
    let note = (voters == 2).then_some(
        "a cluster of two cannot lose either server without stopping writes; add a third member, which needs no bricks: run \
             `brickraft server` on any small machine and probe it",
    );
    Ok(json!({ "voters": voters, "warning": note }))
}

/// A lone server without advertised addresses does not know its own; the first probe shows it.
async fn record_own_address(cx: &Context, ip: IpAddr) -> Result<()> {
    let here = bracketed(&ip.to_string());
    let member = cx.cluster.member();
    let membership = member.members(true).await.map_err(quorum)?;
    let me = membership.info(cx.node).cloned().unwrap_or_default();
    let unusable = |url: &String| host_of_url(url).is_none_or(|h| matches!(h.as_str(), "0.0.0.0" | "[::]"));
    if me.peer_urls.is_empty() || me.peer_urls.iter().all(unusable) {
        let own = Whoami { peer_urls: Vec::new(), client_urls: cx.config.advertise_client_urls.clone(), ..cx.whoami() };
        let info = MemberInfo { name: cx.config.name.clone(), ..introduced(&here, &own) };
        member.conf_change(ConfChange::Update(cx.node, info)).await.map_err(quorum)?;
    }
    let view = cx.cluster.read().await?;
    let known = view.nodes.get(&cx.node);
    if known.is_none_or(|n| n.address.starts_with("0.0.0.0") || n.address.starts_with("[::]")) {
        let record = NodeRecord { id: cx.node, address: format!("{here}:{}", cx.config.brick_port()), host: here };
        cx.cluster.commit(&[], vec![Change::put(node_key(cx.node), &record)]).await?;
    }
    // Cloned machines may share a host name.
    match own_name(ip).await.filter(|name| view.nodes.values().all(|n| n.id == cx.node || n.host != *name)) {
        Some(name) => record_host_name(cx, cx.node, &name).await,
        None => Ok(()),
    }
}

/// Gives a server that is known by its address alone a name for people to read. It is reached as before.
async fn record_host_name(cx: &Context, id: NodeId, name: &str) -> Result<()> {
    let view = cx.cluster.read().await?;
    let Some(node) = view.nodes.get(&id).filter(|n| literal(&n.host).is_some() && literal(name).is_none()) else { return Ok(()) };
    let named = NodeRecord { host: name.to_owned(), ..node.clone() };
    cx.cluster.commit(&[], vec![Change::put(node_key(id), &named)]).await.map(drop)
}

async fn add_member(cx: &Context, keys: &Keys, host: &str, address: &str, them: &Whoami) -> Result<(NodeId, usize)> {
    let member = cx.cluster.member();
    let info = introduced(host, them);
    let view = cx.cluster.read().await?;
    for (id, left) in member.members(true).await.map_err(quorum)?.learners {
        if left.peer_urls.is_empty() && left.name == host && !view.nodes.contains_key(&id) {
            // Left by a probe that failed before it reached the server.
            remove_member(cx, id).await?;
        }
    }
    let id = NodeId(random_id());
    // It gets no address yet, because it rejects the members' connections until it has restarted.
    let silent = MemberInfo { peer_urls: Vec::new(), ..info.clone() };
    let membership = member.conf_change(ConfChange::AddLearner(id, silent)).await.map_err(quorum)?;
    let known = |other: NodeId| Some(if other == id { &info } else { membership.info(other)? });
    let members = membership.ids().filter_map(|other| known(other).map(|i| (other, i.peer_urls.clone()))).collect();
    let join = JoinRequest {
        cluster_id: cx.cluster_id,
        member_id: id,
        host: host.to_owned(),
        peer_urls: info.peer_urls.clone(),
        client_urls: info.client_urls.clone(),
        members,
    };
    let invite = async {
        entrust(cx, keys, address, id).await?;
        anyhow::Ok(cx.ask::<Value>(address, &Ask::Join(join), PEER_ANSWER).await?)
    };
    if let Err(e) = invite.await {
        let _ = member.conf_change(ConfChange::Remove(id)).await;
        bail!("{host} did not join: {e}");
    }
    let record = NodeRecord { id, host: host.to_owned(), address: address.to_owned() };
    cx.cluster.commit(&[], vec![Change::put(node_key(id), &record)]).await?;
    wait_for_member(cx, address, host).await?;
    Ok((id, activate_member(cx, id, info, host).await?))
}

/// Waits until a server that was told to join has started anew as a member of this cluster.
async fn wait_for_member(cx: &Context, address: &str, host: &str) -> Result<()> {
    let is_member = async || cx.ask::<Whoami>(address, &Ask::Whoami, PEER_ALIVE).await.is_ok_and(|them| them.cluster_id == cx.cluster_id);
    retry(CATCH_UP, Duration::from_millis(50), async || is_member().await.then_some(()).ok_or(())).await.ok().context(format!(
        "{host} accepted the request to join, but did not come back after restarting; check its log, start it, and run \
         `brickraft peer probe {host}` again"
    ))
}

/// Tells the members where a new one is, and lets it vote unless there are enough voters. Returns their number.
async fn activate_member(cx: &Context, id: NodeId, info: MemberInfo, host: &str) -> Result<usize> {
    let voters = cx.cluster.member().conf_change(ConfChange::Update(id, info)).await.map_err(quorum)?.voters.len();
    let (pause, late) = (Duration::from_millis(100), format!("{host} has joined, but did not catch up in {} s", CATCH_UP.as_secs()));
    if voters < POOL_VOTERS_MAX {
        let promote = async || match cx.cluster.member().conf_change(ConfChange::Promote(id)).await {
            Ok(membership) => Ok(membership.voters.len()),
            Err(MemberError::NotLearner) => Ok(cx.cluster.member().last_status().membership.voters.len()),
            Err(e) => bail!("{late}, so it does not vote yet ({e}); run `peer probe` again to retry"),
        };
        return retry(CATCH_UP, pause, promote).await;
    }
    // A standby has caught up when it can read the current records.
    let view = cx.cluster.read().await?;
    let address = &view.nodes.get(&id).with_context(|| format!("{host} has not registered yet; run `peer probe` again"))?.address;
    let read = retry(CATCH_UP, pause, async || cx.ask::<Value>(address, &Ask::VolumeList, PEER_ANSWER).await).await;
    read.map_err(|e| anyhow!("{late} ({e}); run `peer probe` again to retry"))?;
    cx.cluster.commit(&[], vec![Change::put(standby_key(id), &StandbyRecord {})]).await?;
    Ok(voters)
}

/// Takes a server out of the cluster. It must not hold bricks.
pub async fn peer_detach(cx: &Context, host: &str, force: bool) -> Result<Value> {
    let view = cx.cluster.read().await?;
    let node = find_peer(cx, &view, host).await?;
    ensure!(node.id != cx.node, "{host} is localhost; detach it from another server");
    let bricks: Vec<&BrickRecord> = view.bricks.values().filter(|b| b.node == node.id).collect();
    ensure!(bricks.is_empty(), "{}", still_needed(&view, host, &bricks));
    let membership = cx.cluster.member().members(true).await.map_err(quorum)?;
    if membership.voters.len() == 2 && membership.is_voter(node.id) && !force {
        let reachable = cx.ask::<Whoami>(&node.address, &Ask::Whoami, PEER_ALIVE).await.is_ok();
        ensure!(reachable, "{host} does not answer; use 'force' to detach it anyway");
    }
    forget(cx, node.id).await?;
    Ok(json!({}))
}

pub async fn peer_status(cx: &Context) -> Result<Vec<PeerStatus>> {
    // Without a majority the last known records must do: that is when they are needed most.
    let view = cx.cluster.view();
    let status = cx.cluster.member().last_status();
    let peer = async |node: &NodeRecord| {
        let local = node.id == cx.node;
        let connected = local || cx.ask::<Whoami>(&node.address, &Ask::Whoami, PEER_ALIVE).await.is_ok();
        let (voter, leader) = (status.membership.is_voter(node.id), status.leader == Some(node.id));
        PeerStatus { node: node.clone(), local, connected, voter, leader }
    };
    Ok(join_all(cx.pool(&view).map(peer)).await)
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

/// The error for detaching a server that still has bricks.
fn still_needed(view: &ClusterView, host: &str, bricks: &[&BrickRecord]) -> String {
    let Some(brick @ BrickRecord { volume, .. }) = bricks.first() else { return String::new() };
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

pub async fn peer_replace(cx: &Context, keys: &Keys, old: &str, new: &str) -> Result<Value> {
    let view = cx.cluster.read().await?;
    let lost = find_peer(cx, &view, old).await?.clone();
    ensure!(lost.id != cx.node, "{old} is localhost; ask another server (--server HOST)");
    for brick in view.bricks.values().filter(|brick| brick.node == lost.id) {
        check_removal(cx, &view, exists(&view, &brick.volume)?, &[brick.id]).await?;
    }
    let probed = peer_probe(cx, keys, new).await?;
    let view = cx.cluster.read().await?;
    if !view.nodes.contains_key(&lost.id) {
        // It was at the same address.
        return Ok(probed);
    }
    let heir = match find_peer(cx, &view, new).await {
        Ok(peer) => peer.id,
        Err(_) => find_node(cx, &view, new).await?,
    };
    ensure!(heir != lost.id, "{old} and {new} are the same server");
    let host = with_port(new).rsplit_once(':').map(|(host, _)| host.to_owned()).context("no host given")?;
    if cx.is_up(&view, lost.id).await {
        inherit_rack(cx, lost.id, heir).await?;
        for brick in view.bricks.values().filter(|b| b.node == lost.id) {
            let anew = BrickRecord { id: random_id(), node: heir, host: host.clone(), reset: false, ..brick.clone() };
            put_in_place(cx, brick, anew, brick.on_root).await.with_context(|| format!("cannot move {brick} away from {old}"))?;
        }
        forget(cx, lost.id).await?;
        return Ok(json!({}));
    }
    Ok(json!({ "warning": take_over(cx, &[lost], heir, Some(&host)).await? }))
}
