//! A server in the place of another: an empty one that is probed at the address of one that was lost, and `peer replace`.
//!
//! The heir becomes a voter before the lost one leaves the store's membership, so that a majority is there all the time. Then it
//! gets the lost one's bricks at the same paths. The lost one's record goes last: until then each step can be repeated, on any
//! server.

use super::health::running_bricks;
use super::placement::take_directory;
use super::replace::put_in_place;
use crate::node::context::{Change, Context, exists, random_id, servers_on, unchanged};
use crate::pool::POOL_KEY;
use crate::protocol::with_port;
use crate::records::{BrickRecord, ClusterView, NodeRecord, brick_key, node_key};
use anyhow::{Context as _, Result, ensure};
use brickraft_brick::replica::BrickId;
use brickraft_engine::member::MemberError;
use brickraft_engine::raft::{ConfChange, MemberInfo};
use brickraft_engine::types::NodeId;
use std::collections::BTreeSet;
use std::net::SocketAddr;

async fn resolved(address: &str) -> BTreeSet<SocketAddr> {
    tokio::net::lookup_host(address).await.map(Iterator::collect).unwrap_or_default()
}

/// The servers that were where another one, `heir`, answers by now. Their peer URLs are free for it after this.
pub async fn lost_at(cx: &Context, host: &str, address: &str, heir: NodeId) -> Result<Vec<NodeRecord>> {
    let view = cx.cluster.read().await?;
    let here = resolved(address).await;
    // Several servers may run on one host, each at its own port.
    let port = |address: &str| address.rsplit_once(':').map(|(_, port)| port.to_owned());
    let mut lost = Vec::new();
    for node in view.nodes.values().filter(|n| n.id != heir && n.id != cx.node) {
        let named = node.host == host && port(&node.address) == port(address);
        let same = named || node.address == address || !resolved(&node.address).await.is_disjoint(&here);
        if same && !cx.is_up(&view, node.id).await {
            silence(cx, node.id).await?;
            lost.push(node.clone());
        }
    }
    Ok(lost)
}

/// Takes a lost member's peer URLs away: no two members may have the same.
async fn silence(cx: &Context, node: NodeId) -> Result<()> {
    let member = cx.cluster.member();
    let membership = member.members(true).await.map_err(quorum)?;
    if let Some(info) = membership.info(node).filter(|info| !info.peer_urls.is_empty()) {
        let silent = MemberInfo { peer_urls: Vec::new(), ..info.clone() };
        member.conf_change(ConfChange::Update(node, silent)).await.map_err(quorum)?;
    }
    Ok(())
}

/// Gives `heir`, which has joined by now, the places of servers that were lost for good. Returns a warning about bricks that need
/// attention. `host` replaces the host in their bricks' names.
pub async fn take_over(cx: &Context, lost: &[NodeRecord], heir: NodeId, host: Option<&str>) -> Result<Option<String>> {
    let mut told = Vec::new();
    for node in lost {
        inherit_rack(cx, node.id, heir).await?;
        // Without it no lease of its is renewed, so its bricks leave their in-sync sets.
        remove_member(cx, node.id).await?;
        let view = cx.cluster.read().await?;
        for brick in view.bricks.values().filter(|b| b.node == node.id) {
            told.extend(inherit(cx, brick, heir, host).await?);
        }
        cx.cluster.commit(&[], vec![Change::Delete(node_key(node.id))]).await?;
    }
    Ok((!told.is_empty()).then(|| told.join("\n")))
}

/// Puts `heir` into the rack of `old`, unless it has one.
pub async fn inherit_rack(cx: &Context, old: NodeId, heir: NodeId) -> Result<()> {
    let view = cx.cluster.read().await?;
    let (Some(rack), None) = (view.pool.rack(old), view.pool.rack(heir)) else { return Ok(()) };
    let mut pool = view.pool.clone();
    pool.racks.insert(heir, rack.to_owned());
    let committed = cx.cluster.commit(&[unchanged(&view, POOL_KEY)], vec![Change::put(POOL_KEY.into(), &pool)]).await?;
    ensure!(committed, "the pool's settings were changed concurrently; try again");
    Ok(())
}

/// Makes a lost brick anew on `heir`. Where that cannot be, the brick is `heir`'s all the same: `volume status` says what it
/// lacks, and it starts once that is there.
async fn inherit(cx: &Context, brick: &BrickRecord, heir: NodeId, host: Option<&str>) -> Result<Option<String>> {
    let host = host.map_or_else(|| brick.host.clone(), str::to_owned);
    let moved = BrickRecord { node: heir, host, reset: false, ..brick.clone() };
    let view = cx.cluster.read().await?;
    let volume = exists(&view, &brick.volume)?;
    let config = view.group(&brick.volume, brick.group).context("the record of a replica group is missing")?;
    let others: Vec<BrickId> = config.in_sync.iter().copied().filter(|other| *other != brick.id).collect();
    let running = running_bricks(cx, &view, others.clone()).await;
    let serves = others.iter().filter_map(|other| running.get(other)).any(|b| b.error.is_none() && config.holds(b.id, b.incarnation));
    let placed = if serves {
        let anew = BrickRecord { id: random_id(), ..moved.clone() };
        let Err(why) = put_in_place(cx, brick, anew, brick.on_root).await else { return Ok(None) };
        Err(why)
    } else {
        // Nobody could heal a new brick, and this one may be the best copy: it keeps its identity and its place in the group.
        match take_directory(cx, &view, volume, &moved, Some(brick.id), brick.on_root).await {
            // An empty one with that identity leaves the group by itself, unless it was the last in sync.
            Err(_) if !others.is_empty() => take_directory(cx, &view, volume, &moved, None, brick.on_root).await.map(drop),
            taken => taken.map(drop),
        }
    };
    let key = brick_key(brick.id);
    let committed = cx.cluster.commit(&[unchanged(&view, &key)], vec![Change::put(key, &moved)]).await?;
    ensure!(committed, "{brick} was changed by another command; try again");
    let Err(why) = placed else { return Ok(None) };
    tracing::warn!(brick = %moved, "could not recreate the brick: {why:#}");
    Ok(Some(format!("brick {moved} of volume {} could not be created yet: {why:#}", brick.volume)))
}

/// Takes a server out of the store's members, then out of the records: what breaks off in between can be repeated.
pub async fn forget(cx: &Context, node: NodeId) -> Result<()> {
    remove_member(cx, node).await?;
    cx.cluster.commit(&[], vec![Change::Delete(node_key(node))]).await.map(drop)
}

pub async fn remove_member(cx: &Context, node: NodeId) -> Result<()> {
    match cx.cluster.member().conf_change(ConfChange::Remove(node)).await {
        Ok(_) | Err(MemberError::MemberNotFound) => Ok(()),
        Err(e) => Err(quorum(e)),
    }
}

/// The server that `host` names, as `peer status` shows it. One that is no member of the store any more counts while
/// bricks are said to be on it.
pub async fn find_peer<'a>(cx: &Context, view: &'a ClusterView, host: &str) -> Result<&'a NodeRecord> {
    let address = with_port(host);
    let is_it = |n: &&NodeRecord| n.host == host || n.address == address || format!("{:016x}", n.id.0) == host;
    let has_bricks = |n: &&NodeRecord| view.bricks.values().any(|b| b.node == n.id);
    if let Some(found) = cx.pool(view).find(is_it).or_else(|| view.nodes.values().filter(has_bricks).find(is_it)) {
        return Ok(found);
    }
    let on_host = match servers_on(cx, view, host).await[..] {
        // With a port, only that very address is meant.
        [only] if address != host => view.nodes.get(&only),
        _ => None,
    };
    on_host.with_context(|| {
        let others: Vec<&str> = cx.pool(view).filter(|n| n.id != cx.node).map(|n| n.host.as_str()).collect();
        format!("{host} is not part of cluster; its peers are: {}", if others.is_empty() { "none".into() } else { others.join(", ") })
    })
}

pub fn quorum(e: MemberError) -> anyhow::Error {
    anyhow::anyhow!("the membership could not be changed: {e} (see `brickraft peer status`)")
}
