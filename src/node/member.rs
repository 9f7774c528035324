//! The thread that runs this server's member of the coordination store: consensus, log, store, and the sockets of
//! peers and etcd clients, so that a request never changes threads.

use super::data_dir;
use super::discovery::find_founders;
use super::join::{self, JoinFile};
use super::keys::Keys;
use super::refill::{MemberDir, Opening};
use super::removal;
use super::web::{self, Asking, Surveyor};
use anyhow::{Context, Result, ensure};
use brickraft_engine::kv::types::Command;
use brickraft_engine::member::identity::{Identity, InitialMember, bootstrap, member_id};
use brickraft_engine::member::repair::{Checks, Schedule};
use brickraft_engine::member::stats::SharedStats;
use brickraft_engine::member::{Clock, MemberConfig, MemberHandle, MemberStatus, Start, driver};
use brickraft_engine::raft::{Membership, Role};
use brickraft_engine::types::NodeId;
use brickraft_management::node::config::ServerConfig;
use brickraft_management::node::tls::{self, Stamp};
use brickraft_management::node::url::{Url, peer_address};
use brickraft_net::etcd::{Access, Limits, Metrics, Port, Settings};
use brickraft_net::peers::{self, Addresses, PeerPort, PeerTls, RepairClient, Tls, Who};
use brickraft_net::stream::Listener;
use brickraft_net::tls::Acceptor;
use brickraft_net::traffic::Traffic;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::Duration;
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::{JoinError, spawn_local};

/// What the rest of the server needs to know of its member.
#[derive(Clone)]
pub struct Started {
    /// The way to it.
    pub handle: MemberHandle,
    /// Who it is.
    pub id: NodeId,
    /// Its cluster.
    pub cluster_id: u64,
    /// What it has of the cluster's authority; a member of `etcd` has nothing.
    pub keys: Option<Keys>,
}

/// Who this member is and how it begins.
struct Plan {
    identity: Identity,
    start: Start,
    /// Peers by the latest we were told before the log is read.
    addresses: Addresses,
}

/// Runs until the member is stopped through its handle or fails. Tells `started` once the ports are bound and the
/// log is open, or why not. The web page gets its surveys from `bricks`, where the server has any.
///
/// # Errors
/// What ended it.
pub fn run(
    config: &ServerConfig,
    schedule: Schedule,
    clock: Clock,
    bricks: Asking,
    started: &SyncSender<Result<Started>>,
    mut stop: watch::Receiver<bool>,
) -> Result<()> {
    let runtime = super::local_runtime().context("start the member's runtime")?;
    // Whatever is still connected when it ends is cut off.
    runtime.block_on(async {
        let (run, handle) = open(config, schedule, clock, bricks, started).await?;
        // A task of its own: to wake what `block_on` itself waits for takes a system call.
        let mut run = spawn_local(run);
        tokio::select! {
            ended = &mut run => return unless_panicked(ended),
            _ = stop.wait_for(|&stop| stop) => {}
        }
        handle.stop().await;
        unless_panicked(run.await)
    })
}

fn unless_panicked(ended: Result<Result<()>, JoinError>) -> Result<()> {
    ended.unwrap_or_else(|e| match e.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(e) => Err(e).context("the member's task"),
    })
}

async fn open(
    config: &ServerConfig,
    schedule: Schedule,
    clock: Clock,
    bricks: Asking,
    started: &SyncSender<Result<Started>>,
) -> Result<(impl Future<Output = Result<()>> + use<>, MemberHandle)> {
    removal::check(&config.data_dir)?;
    let files = MemberDir(join::member_dir(&config.data_dir));
    files.restore_identity()?;
    let is_empty = !join::is_member(&config.data_dir);
    let read = (config.client_tls.stamp(), config.peer_tls.stamp());
    let peer_tls = tls_for_peers(config)?;
    let found;
    let config = if config.discovery.is_empty() || join::is_member(&config.data_dir) {
        config
    } else {
        found = ServerConfig { initial_cluster: find_founders(config, &config.discovery).await?, ..config.clone() };
        &found
    };
    let plan = plan(config, peer_tls.as_ref()).await?;
    let id = plan.identity.member_id;
    let cluster_id = plan.identity.cluster_id;
    let dir = join::member_dir(&config.data_dir);
    let stats = SharedStats::default();
    let member_config = MemberConfig {
        id,
        cluster_id,
        heartbeat: config.heartbeat,
        election_timeout: config.election_timeout,
        lease_reads: config.lease_reads,
        strict_changes: config.strict_changes,
        learners_max: config.learners_max,
        spool_dir: Some(dir.clone()),
        probe_dirs: vec![dir.join(join::LOG), dir.clone()],
        request_bytes_max: config.request_bytes_max,
        force_new_cluster: config.force_new_cluster,
        stats: stats.clone(),
        ..MemberConfig::default()
    };
    let keys = config.listen_brick.as_ref().map(|_| Keys::open(&config.data_dir, cluster_id)).transpose()?;
    let who = Who { cluster_id, id, kind: config.kind() };
    let tls = Tls { told: peer_tls.clone(), pool: keys.as_ref().map(|keys| keys.pool().clone()) };
    let opening = Opening { config: member_config, start: plan.start, clock, who, tls, addresses: plan.addresses };
    // A server with bricks may have lost its certificate too, and needs its ports in order to be probed again.
    if is_empty && config.listen_brick.is_none() {
        files.notice_emptied(&plan.identity, &opening).await?;
    }
    let mut ports = Some(bind(config).await?);
    // A refill can take long: clients and peers are refused meanwhile, so that they turn to other members.
    let core = files.open(&opening, || ports = None).await?;
    let (peer_ports, client_ports) = if let Some(ports) = ports { ports } else { bind(config).await? };
    let (handle, inbox) = MemberHandle::new(core.store().clone(), core.status(), clock);
    let (addresses, addresses_rx) = watch::channel(opening.addresses);
    let traffic = Arc::new(Traffic::default());
    let checks = Rc::new(Checks::new(handle.clone(), RepairClient::new(who, opening.tls.clone(), addresses_rx.clone()), schedule));
    let status = handle.status_watch();
    let transport = peers::start_with_checks(who, peer_ports, opening.tls, addresses_rx, status, traffic.clone(), Some(checks.clone()));
    spawn_local(save_peers(addresses.subscribe(), files.clone(), plan.identity));
    spawn_local(follow_membership(handle.clone(), addresses));
    // The addresses come first.
    tokio::task::yield_now().await;
    checks.before_serving().await;
    if let Some(damage) = handle.store().damage() {
        return Err(files.record(damage));
    }
    spawn_local(async move { checks.run().await });
    let (publish, published) = watch::channel(false);
    spawn_local(introduce(handle.clone(), config.clone(), publish));
    spawn_local(super::compactor::run(handle.clone(), config.auto_compaction));
    follow_certificates(config, read, peer_tls.clone(), client_ports.iter().find_map(|port| port.tls.clone()));
    let (closing, closed) = watch::channel(false);
    let surveyor = if config.listen_brick.is_some() { Surveyor::Bricks(bricks) } else { Surveyor::Etcd(handle.clone(), peer_tls.clone()) };
    let settings = Settings { published: Some(published), ..settings(config, stats, traffic, surveyor) };
    for port in client_ports {
        let mut closed = closed.clone();
        let serve = brickraft_net::etcd::serve_with(port, handle.clone(), settings.clone(), async move {
            let _ = closed.wait_for(|&c| c).await;
        });
        spawn_local(serve);
    }
    let _ = started.send(Ok(Started { handle: handle.clone(), id, cluster_id, keys }));
    let removed = removal::watch(handle.clone(), who, config.data_dir.clone(), peer_tls);
    let sockets: Vec<String> = config.client_urls().filter(|url| url.scheme.is_unix()).map(|url| url.address.clone()).collect();
    let store = handle.store().clone();
    let run = async move {
        let result = tokio::select! {
            result = driver::run(core, inbox, transport) => result.map_err(Into::into),
            removed = removed => Err(removed),
        };
        let _ = closing.send(true);
        let result = result.map_err(|e| store.damage().map_or(e, |damage| files.record(damage)));
        for socket in sockets {
            if let Err(e) = data_dir::remove_socket(&socket) {
                tracing::warn!("{e:#}");
            }
        }
        result
    };
    Ok((run, handle))
}

/// A lease must outlast an election: one and a half time-outs, in whole seconds, as in etcd.
fn shortest_lease_s(election_timeout: Duration) -> i64 {
    i64::try_from((election_timeout * 3 / 2).as_millis().div_ceil(1000)).unwrap_or(i64::MAX)
}

/// How the client ports behave.
fn settings(config: &ServerConfig, stats: SharedStats, traffic: Arc<Traffic>, surveyor: Surveyor) -> Settings {
    let metrics = Arc::new(Metrics::new(stats, traffic, super::process::metrics));
    Settings {
        limits: Limits { txn_ops_max: config.txn_ops_max, request_bytes_max: config.request_bytes_max },
        quota_bytes: config.quota_bytes,
        lease_ttl_s_min: shortest_lease_s(config.election_timeout),
        no_leader_grace: 3 * config.election_timeout,
        watch_progress_interval: config.watch_progress_interval,
        gateway: config.gateway,
        client_cert_auth: config.client_tls.cert_auth,
        auth: config.auth.clone(),
        site: Some(web::start(surveyor, metrics.clone())),
        metrics,
        ..Settings::default()
    }
}

/// From what lies in the data directory, then from the flags.
async fn plan(config: &ServerConfig, tls: Option<&PeerTls>) -> Result<Plan> {
    let dir = join::member_dir(&config.data_dir);
    data_dir::make_private(&dir).with_context(|| format!("create {}", dir.display()))?;
    if let Some(file) = join::read(&config.data_dir)? {
        return joined(config, &file);
    }
    match Identity::load(&dir)? {
        Some(identity) if join::is_member(&config.data_dir) => return returning(config, identity),
        Some(_) => Identity::give_up(&dir)?,
        None => ensure!(
            !join::is_member(&config.data_dir),
            "{} holds a log and a store, but its identity file is missing: restore that file, or remove this member's data and \
             rebuild it from its peers",
            dir.display()
        ),
    }
    config.check_beginning()?;
    if config.join_existing {
        let file = JoinFile { request: join::find_self(config, tls).await? };
        join::write(&config.data_dir, &file)?;
        return joined(config, &file);
    }
    let members = if config.initial_cluster.is_empty() { vec![lone(config)] } else { config.initial_cluster.clone() };
    let salted = config.initial_cluster.is_empty();
    let (cluster_id, membership) = if salted {
        // Two lone servers with the same flags must not be the same cluster.
        let id = member_id(&members[0].peer_urls, &config.token, rand::random());
        (rand::random::<u64>().max(1), Membership { voters: BTreeMap::from([(id, info(config, &members[0]))]), learners: BTreeMap::new() })
    } else {
        bootstrap(&members, &config.token)
    };
    let me = membership.voters.iter().find(|(_, info)| info.name == config.name).map(|(id, _)| *id);
    let me = me.with_context(|| format!("--initial-cluster does not name {:?}", config.name))?;
    let identity = Identity { cluster_id, member_id: me, name: config.name.clone() };
    identity.claim(&dir)?;
    Ok(Plan { identity, addresses: addresses(&membership), start: Start::Founder(membership) })
}

/// A member that has been here before: what it is, and what its cluster became since, is in its data. As in etcd, the flags about
/// the cluster's beginning count only where that beginning was interrupted, and then only if they are those that it began with.
fn returning(config: &ServerConfig, identity: Identity) -> Result<Plan> {
    // One of several founders, whose number comes from a list, is no lone one when the list is left out.
    let is_listed = identity.member_id == member_id(&lone(config).peer_urls, &config.token, 0);
    let lone_founder = config.initial_cluster.is_empty() && !config.join_existing && !is_listed;
    let founders = if lone_founder {
        Membership { voters: BTreeMap::from([(identity.member_id, info(config, &lone(config)))]), learners: BTreeMap::new() }
    } else {
        let (cluster_id, founders) = bootstrap(&config.initial_cluster, &config.token);
        if cluster_id != identity.cluster_id {
            return Ok(Plan { identity, addresses: Addresses::new(), start: Start::Joiner });
        }
        founders
    };
    let addresses = addresses(&founders);
    let start = match founders.info(identity.member_id) {
        Some(found) if !lone_founder && found.name != config.name => {
            // Another founder's directory: two servers would pass for one.
            let me = founders.voters.iter().find(|(_, info)| info.name == config.name).map_or(NodeId(0), |(id, _)| *id);
            let dir = join::member_dir(&config.data_dir);
            Identity { member_id: me, name: config.name.clone(), ..identity.clone() }.claim(&dir)?;
            Start::Joiner
        }
        Some(_) => Start::Founder(founders),
        // Restored from a backup: nothing is founded with these.
        None => Start::Joiner,
    };
    Ok(Plan { identity, addresses, start })
}

fn joined(config: &ServerConfig, file: &JoinFile) -> Result<Plan> {
    let dir = join::member_dir(&config.data_dir);
    let request = &file.request;
    let identity = Identity { cluster_id: request.cluster_id, member_id: request.member_id, name: config.name.clone() };
    match Identity::load(&dir)? {
        Some(found) if found.cluster_id == identity.cluster_id && found.member_id == identity.member_id => {}
        found => {
            if found.is_some() {
                // The cluster of one that this server was before it was probed.
                let aside = data_dir::put_aside(&dir)?;
                tracing::info!("the data from before this server joined was moved to {} and can be deleted", aside.display());
                data_dir::make_private(&dir).with_context(|| format!("create {}", dir.display()))?;
            }
            identity.claim(&dir)?;
        }
    }
    let mut known: Addresses = Addresses::new();
    for (id, urls) in &request.members {
        if let Some(address) = peer_address(urls) {
            known.insert(*id, address);
        }
    }
    Ok(Plan { identity, addresses: known, start: Start::Joiner })
}

fn lone(config: &ServerConfig) -> InitialMember {
    let peer_urls = if config.advertise_peer_urls.is_empty() {
        config.listen_peer.iter().map(ToString::to_string).collect()
    } else {
        config.advertise_peer_urls.clone()
    };
    InitialMember { name: config.name.clone(), peer_urls }
}

fn info(config: &ServerConfig, member: &InitialMember) -> brickraft_engine::raft::MemberInfo {
    brickraft_engine::raft::MemberInfo { name: config.name.clone(), peer_urls: member.peer_urls.clone(), client_urls: Vec::new() }
}

pub(super) fn addresses(membership: &Membership) -> Addresses {
    membership.ids().filter_map(|id| peer_address(&membership.info(id)?.peer_urls).map(|a| (id, a))).collect()
}

fn tls_for_peers(config: &ServerConfig) -> Result<Option<PeerTls>> {
    config.peer_tls.for_peers(&config.listen_peer, &config.data_dir, config.self_signed_years, &config.tls_policy)
}

fn tls_for_clients(config: &ServerConfig) -> Result<Option<Acceptor>> {
    let urls: Vec<Url> = config.client_urls().cloned().collect();
    config.client_tls.for_clients(&urls, &config.data_dir, config.self_signed_years, &config.tls_policy)
}

/// Takes certificates into use that change; `read`: what clients' and peers' were when they were read.
fn follow_certificates(config: &ServerConfig, read: (Stamp, Stamp), peers: Option<PeerTls>, clients: Option<Acceptor>) {
    if let Some(acceptor) = clients {
        let config = config.clone();
        spawn_local(tls::follow(config.client_tls.clone(), read.0, move || {
            tls_for_clients(&config)?.inspect(|fresh| acceptor.renew(fresh));
            Ok(())
        }));
    }
    if let Some(PeerTls { acceptor, connector }) = peers {
        let config = config.clone();
        spawn_local(tls::follow(config.peer_tls.clone(), read.1, move || {
            tls_for_peers(&config)?.inspect(|fresh| {
                acceptor.renew(&fresh.acceptor);
                connector.renew(&fresh.connector);
            });
            Ok(())
        }));
    }
}

async fn bind(config: &ServerConfig) -> Result<(Vec<PeerPort>, Vec<Port>)> {
    let tls = tls_for_clients(config)?;
    let mut peers = Vec::new();
    for url in &config.listen_peer {
        let listener = bind_tcp(&url.address).await.with_context(|| format!("listen on {url} for peers (--listen-peer-urls)"))?;
        peers.push(PeerPort { listener, tls: url.scheme.is_tls() });
    }
    let mut clients = Vec::new();
    for (urls, flag, pages_only) in [
        (&config.listen_client, "--listen-client-urls", false),
        (&config.listen_http, "--listen-client-http-urls", false),
        (&config.listen_metrics, "--listen-metrics-urls", true),
    ] {
        for url in urls {
            let listener = bind_url(url).await.with_context(|| format!("listen on {url} for clients ({flag})"))?;
            let is_tls = url.scheme.is_tls();
            let access = match pages_only {
                true => Access::default(),
                // Who has the certificate is whom he says he is.
                false if is_tls => Access { hosts: None, ..config.access.clone() },
                false => config.access.clone(),
            };
            clients.push(Port { listener, tls: tls.clone().filter(|_| is_tls), pages_only, access });
        }
    }
    Ok((peers, clients))
}

/// A host name may have several addresses; as etcd does, an IPv4 one is taken where there is one.
async fn bind_tcp(address: &str) -> Result<TcpListener> {
    let mut found: Vec<_> = tokio::net::lookup_host(address).await.with_context(|| format!("resolve {address}"))?.collect();
    found.sort_by_key(std::net::SocketAddr::is_ipv6);
    let first = *found.first().with_context(|| format!("{address} has no address"))?;
    let listener = TcpListener::bind(first).await?;
    brickraft_net::tcp::raise_backlog(&listener)?;
    Ok(listener)
}

async fn bind_url(url: &Url) -> Result<Listener> {
    if !url.scheme.is_unix() {
        return Ok(bind_tcp(&url.address).await?.into());
    }
    // A socket that an earlier process left behind; one that somebody listens on stays.
    if UnixStream::connect(&url.address).await.is_err_and(|e| e.kind() == std::io::ErrorKind::ConnectionRefused) {
        data_dir::remove_socket(&url.address)?;
    }
    Ok(UnixListener::bind(&url.address)?.into())
}

/// Saves the members' addresses whenever they change. It has a task of its own, since the disk may hang.
async fn save_peers(mut addresses: watch::Receiver<Addresses>, dir: MemberDir, identity: Identity) {
    while addresses.changed().await.is_ok() {
        let (dir, identity, latest) = (dir.clone(), identity.clone(), addresses.borrow_and_update().clone());
        if let Ok(Err(e)) = tokio::task::spawn_blocking(move || dir.save_peers(&identity, &latest)).await {
            tracing::warn!("cannot save the members' addresses: {e:#}");
        }
    }
}

/// Keeps the transport's addresses in step with the membership.
async fn follow_membership(handle: MemberHandle, addresses_tx: watch::Sender<Addresses>) {
    // The first membership is saved even if the flags had the same addresses.
    let mut is_first = true;
    let mut status = handle.status_watch();
    status.mark_changed();
    while status.changed().await.is_ok() {
        let (membership, is_member) = {
            let now = status.borrow_and_update();
            (now.membership.clone(), now.membership.contains(now.id))
        };
        // A member that is just joining knows only what it was told.
        if membership.ids().next().is_some() {
            addresses_tx.send_if_modified(|old| {
                let mut new = addresses(&membership);
                if !is_member {
                    // A joiner is first sent a state from before it was added. Whoever sends it the rest may not be in there.
                    new.extend(old.clone());
                }
                let changed = std::mem::take(&mut is_first) || *old != new;
                *old = new;
                changed
            });
        }
    }
}

/// Tells the cluster this member's name and client URLs, as etcd's members do once they run.
async fn introduce(handle: MemberHandle, config: ServerConfig, published: watch::Sender<bool>) {
    let mut changes = handle.status_watch();
    let told = |status: &MemberStatus| status.membership.info(status.id).cloned();
    let client_urls = if config.advertise_client_urls.is_empty() {
        config.listen_client.iter().filter(|u| !u.is_wildcard()).map(ToString::to_string).collect()
    } else {
        config.advertise_client_urls.clone()
    };
    loop {
        let status = changes.borrow_and_update().clone();
        if status.stopped.is_some() {
            return;
        }
        if let Some(info) = told(&status) {
            let keep = client_urls.is_empty();
            let wanted = if keep { info.client_urls.clone() } else { client_urls.clone() };
            if info.name == config.name && info.client_urls == wanted {
                break;
            }
            if status.role == Role::Leader || status.leader.is_some() {
                let command = Command::MemberAttributes { id: status.id, name: config.name.clone(), client_urls: wanted };
                if handle.propose(command).await.is_ok() {
                    break;
                }
            }
        }
        if let Ok(Err(_)) = tokio::time::timeout(Duration::from_millis(200), changes.changed()).await {
            return;
        }
    }
    published.send_replace(true);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_outlasts_an_election() {
        for (timeout_ms, shortest_s) in [(500, 1), (1000, 2), (2000, 3), (5000, 8), (50_000, 75)] {
            assert_eq!(shortest_lease_s(Duration::from_millis(timeout_ms)), shortest_s, "{timeout_ms}");
        }
    }
}
