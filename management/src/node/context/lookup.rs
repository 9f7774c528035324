//! Which server a host name in a command refers to, and which address of this server the others can use.
//!
//! A name may resolve differently on each machine: Debian's installer maps a machine's own name to 127.0.1.1. So a name that
//! resolves to this machine identifies this server, but its address is never passed on.

use super::config::host_of_url;
use super::server::{Context, PEER_ALIVE};
use crate::address::{self, bracketed, host_of, is_local, is_loopback, is_wildcard};
use crate::protocol::{Whoami, with_port};
use crate::records::{ClusterView, NodeRecord};
use anyhow::{Context as _, Result, bail, ensure};
use brickraft_driver::task;
use brickraft_engine::types::NodeId;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use tokio::net::{TcpStream, lookup_host};

/// A name server may take many seconds to answer, and this thread renews the server's lease.
async fn resolve(host: &str) -> BTreeSet<IpAddr> {
    let host = host.to_owned();
    task::blocking(move || resolve_blocking(&host)).await.unwrap_or_default()
}

fn resolve_blocking(host: &str) -> BTreeSet<IpAddr> {
    with_port(host).to_socket_addrs().map(|all| all.map(|a| a.ip().to_canonical()).collect()).unwrap_or_default()
}

/// The server that `host` names. If several run on that host, the first one.
pub(crate) async fn find_node(cx: &Context, view: &ClusterView, host: &str) -> Result<NodeId> {
    if let Some(node) = servers_on(cx, view, host).await.first() {
        return Ok(*node);
    }
    ensure!(!resolve(host).await.is_empty(), "Host {host} is not known: its name cannot be resolved");
    if let Some(own) = view.nodes.get(&cx.node).filter(|own| is_loopback(host) && !is_loopback(&own.host)) {
        bail!("Host {host} is a loopback address, which refers to a different machine on each server; this server is {}", own.host);
    }
    bail!("Host {host} is not in 'Peer in Cluster' state (brickraft peer probe {host})")
}

/// The servers on `host`: by their recorded name, else by address, else this server if `host` is its machine.
pub(crate) async fn servers_on(cx: &Context, view: &ClusterView, host: &str) -> Vec<NodeId> {
    let is_named = |n: &&NodeRecord| bracketed(&n.host).eq_ignore_ascii_case(&bracketed(host));
    let mut found: Vec<NodeId> = cx.pool(view).filter(is_named).map(|n| n.id).collect();
    if !found.is_empty() {
        return found;
    }
    let wanted = resolve(host).await;
    for n in cx.pool(view) {
        if !resolve(&n.host).await.is_disjoint(&wanted) || !resolve(host_of(&n.address)).await.is_disjoint(&wanted) {
            found.push(n.id);
        }
    }
    if found.is_empty() && is_own_host(cx, view, host, &wanted).await { vec![cx.node] } else { found }
}

async fn is_own_host(cx: &Context, view: &ClusterView, host: &str, addresses: &BTreeSet<IpAddr>) -> bool {
    let is_hostname = address::hostname().is_some_and(|own| own.eq_ignore_ascii_case(host));
    if !is_hostname && !addresses.iter().copied().any(is_local) {
        return false;
    }
    // Members that have not written their records yet count too.
    if cx.cluster.member().last_status().membership.ids().count() <= 1 {
        return true;
    }
    // Where several servers share this machine, its name does not say which one is meant.
    for other in cx.pool(view).filter(|n| n.id != cx.node) {
        if resolve(host_of(&other.address)).await.into_iter().any(is_local) {
            return false;
        }
    }
    !is_loopback(host)
}

/// This server's address as the server at `address` sees it, of a family that this server listens on.
pub(crate) async fn own_address_towards(cx: &Context, address: &str) -> Result<IpAddr> {
    let peer = cx.config.listen_peer.first().map(|url| &url.address).filter(|_| cx.config.advertise_peer_urls.is_empty());
    let ipv4_only = peer.is_some_and(|listened| host_of(listened) == "0.0.0.0");
    let all = lookup_host(address).await.with_context(|| format!("resolve {address}"))?;
    let usable: Vec<SocketAddr> = all.filter(|a| a.is_ipv4() || !ipv4_only).collect();
    ensure!(
        !usable.is_empty(),
        "{} has only IPv6 addresses, and this server listens on IPv4 only; restart it with --listen-client-urls 'http://[::]:2379' \
         --listen-peer-urls 'http://[::]:2380' --listen-brick-addr '[::]:24007'",
        host_of(address)
    );
    let connected = tokio::time::timeout(PEER_ALIVE, TcpStream::connect(&usable[..])).await;
    let stream = connected.unwrap_or_else(|e| Err(e.into())).with_context(|| format!("connect to {address}"))?;
    Ok(stream.local_addr()?.ip().to_canonical())
}

/// Refuses to join a server on another machine while either side is known by a loopback address.
pub(crate) async fn check_reachable(cx: &Context, address: &str, them: &Whoami) -> Result<()> {
    if resolve(address).await.into_iter().any(is_local) {
        return Ok(());
    }
    let (view, membership) = (cx.cluster.view(), cx.cluster.member().last_status().membership);
    let ours = membership.ids().filter_map(|id| membership.info(id)?.peer_urls.first());
    let peers = ours.chain(them.peer_urls.first()).filter_map(|url| Some((url, host_of_url(url)?)));
    let bricks = cx.pool(&view).map(|n| (&n.address, host_of(&n.address).to_owned()));
    if let Some((known_as, _)) = peers.chain(bricks).find(|(_, host)| is_loopback(host)) {
        bail!(
            "{} is another machine, but a server is known as {known_as}, which only its own machine can reach; use addresses that \
             all servers can reach (--listen-peer-urls, --initial-advertise-peer-urls, --listen-brick-addr)",
            host_of(address)
        );
    }
    Ok(())
}

/// The name under which to list this machine, whose address is `here`: one that resolves to `here`, else its host name if that
/// resolves to a loopback address. Other servers connect to `here`, not to the name.
pub(crate) async fn own_name(here: IpAddr) -> Option<String> {
    if here.is_loopback() {
        return None;
    }
    let own = address::hostname();
    let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
    let entries = hosts.lines().map(|l| l.split('#').next().unwrap_or_default().split_whitespace().collect::<Vec<_>>());
    let listed = entries.filter(|e| e.first().is_some_and(|ip| ip.parse() == Ok(here))).flat_map(|e| e[1..].to_vec());
    for name in own.as_deref().into_iter().chain(listed) {
        if lookup_host((name, 0)).await.is_ok_and(|mut found| found.any(|a| a.ip() == here)) {
            return Some(name.to_owned());
        }
    }
    let own = own?;
    let is_mapped = lookup_host((own.as_str(), 0)).await.is_ok_and(|mut found| found.any(|a| a.ip().is_loopback()));
    is_mapped.then_some(own)
}

/// Warns of a listen address whose name resolves to loopback addresses only, so that no other machine can connect.
pub fn warn_if_unreachable(listened: &str) {
    let host = host_of(listened);
    if is_wildcard(listened) || is_loopback(host) {
        return;
    }
    let found = resolve_blocking(host);
    if let Some(ip) = found.first().filter(|_| found.iter().all(IpAddr::is_loopback)) {
        tracing::warn!("{host} resolves to {ip} (see /etc/hosts), so other machines cannot reach {listened}; listen on 0.0.0.0 or [::]");
    }
}
