//! The members' connections to each other: a link to each peer, and the connections that peers open to us.

mod announcement;
mod repair;
#[cfg(test)]
mod tests;

use crate::frame::{HEADER_BYTES, Preface, encode};
use crate::identity::{Guard, Pool, Shown};
use crate::link::{Link, LinkEvent};
use crate::peer_pages;
use crate::server::{first_bytes, greet_back, greeting, meet};
use crate::stream::Stream;
use crate::tcp::{self, SilenceLimit};
use crate::tls::{Acceptor, Connector};
use crate::traffic::{PeerTraffic, Traffic};
use announcement::Announcement;
use brickraft_engine::member::driver::Transport;
use brickraft_engine::member::repair::Checks;
use brickraft_engine::member::{MemberStatus, PeerMessage};
use brickraft_engine::raft::Membership;
use brickraft_engine::types::{Index, NodeId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc, watch};

pub use repair::{RepairClient, RepairReplies};

/// Messages that wait between the sockets and the member at most, in either direction.
const MESSAGES_MAX: usize = 4096;
/// Refusals of a handshake that the log is told of.
const REFUSED_MAX: usize = 100;

/// What a member is part of. The leader of a cluster with bricks looks after everybody's bricks, and a member of the
/// store alone cannot; so members of both kinds do not let each other in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// Started as `etcd`.
    Store,
    /// Started as `brickraft server`.
    Bricks,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Store => "`etcd`",
            Self::Bricks => "`brickraft server`",
        })
    }
}

/// What there is to say when two kinds meet.
#[must_use]
pub fn mixed(cluster_id: u64, theirs: Kind, ours: Kind) -> String {
    format!(
        "cluster {cluster_id:016x} runs as {theirs}, and this member was started as {ours}: start all members the same way, because a \
         leader that runs as etcd cannot manage bricks"
    )
}

/// Who a member is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Who {
    /// Its cluster.
    pub cluster_id: u64,
    /// Its id there.
    pub id: NodeId,
    /// What it is part of.
    pub kind: Kind,
}

/// The first message of a connection between members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberHello {
    /// The cluster that the speaker belongs to.
    pub cluster_id: u64,
    /// Who speaks.
    pub from: NodeId,
    /// Whom to.
    pub to: NodeId,
    /// What the speaker is part of.
    pub kind: Kind,
}

/// What a member knows of its cluster: the answer to a connection with [`Preface::Members`], which anybody may open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersAnswer {
    /// The cluster.
    pub cluster_id: u64,
    /// The last entry that the member has applied.
    pub applied: Index,
    /// The members as of that entry.
    pub membership: Membership,
    /// What the member is part of.
    pub kind: Kind,
    /// Whether it knows a leader.
    pub has_leader: bool,
}

/// Follows a [`MembersAnswer`] in the same frame. Releases before 0.3.0 neither send nor read it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberHealth {
    /// Its disk hangs or refuses writes.
    pub disk_stalled: bool,
}

/// How long a member may take to say who belongs to its cluster.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// How a member is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// `host:port`.
    pub address: String,
    /// Its URL is https.
    pub tls: bool,
}

/// The members' addresses.
pub type Addresses = BTreeMap<NodeId, PeerAddress>;

/// A port for peers.
#[derive(Debug)]
pub struct PeerPort {
    /// Where.
    pub listener: TcpListener,
    /// Its URL is https.
    pub tls: bool,
}

/// TLS between members, both ways.
#[derive(Clone, Debug)]
pub struct PeerTls {
    /// For those who come.
    pub acceptor: Acceptor,
    /// For those we go to.
    pub connector: Connector,
}

/// All that members speak TLS with.
#[derive(Clone, Debug, Default)]
pub struct Tls {
    /// By the certificates that flags name, for https URLs.
    pub told: Option<PeerTls>,
    /// By the cluster's own authority, for the others.
    pub pool: Option<Pool>,
}

impl Tls {
    fn guard(&self) -> Guard {
        self.pool.as_ref().map_or(Guard::Open, |pool| *pool.guard.borrow())
    }

    /// Returns when servers begin to speak TLS by the cluster's authority, or one of them must.
    async fn changed(guard: &mut Option<watch::Receiver<Guard>>) {
        let changed = match guard {
            Some(watched) => watched.changed().await.is_ok(),
            None => false,
        };
        if !changed {
            std::future::pending::<()>().await;
        }
    }
}

/// Connects to a member.
async fn connect(address: &PeerAddress, tls: Option<&PeerTls>) -> io::Result<Stream> {
    let stream = tcp::connect(&address.address).await?;
    match tls {
        _ if !address.tls => Ok(Stream::Tcp(stream)),
        Some(tls) => tls.connector.connect(&address.address, Stream::Tcp(stream)).await,
        None => Err(io::Error::new(io::ErrorKind::InvalidInput, "the URL is https, but no TLS certificate is configured")),
    }
}

/// Asks the member at `address` who belongs to its cluster.
///
/// # Errors
/// The connection's own; `InvalidData` when somebody else answers.
pub async fn ask_members(address: &PeerAddress, tls: Option<&PeerTls>) -> io::Result<MembersAnswer> {
    ask_health(address, tls).await.map(|(answer, _)| answer)
}

/// As [`ask_members`], with what the member says of its own health.
///
/// # Errors
/// As [`ask_members`].
pub async fn ask_health(address: &PeerAddress, tls: Option<&PeerTls>) -> io::Result<(MembersAnswer, MemberHealth)> {
    let ask = async {
        let mut stream = connect(address, tls).await?;
        stream.write_all(&Preface::Members.bytes()).await?;
        stream.write_all(&encode(0, &[], 0)).await?;
        stream.flush().await?;
        let answer = greet_back(stream).await?;
        let (members, rest) = postcard::take_from_bytes(&answer.head).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
        Ok((members, postcard::from_bytes(rest).unwrap_or_default()))
    };
    tokio::time::timeout(ASK_TIMEOUT, ask).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

async fn answer_members(me: &Me, mut write: impl AsyncWrite + Unpin) -> io::Result<()> {
    let answer = {
        let status = me.status.borrow();
        let members = MembersAnswer {
            cluster_id: me.who.cluster_id,
            applied: status.applied,
            membership: status.membership.clone(),
            kind: me.who.kind,
            has_leader: status.leader.is_some(),
        };
        (members, MemberHealth { disk_stalled: status.disk_stalled })
    };
    let head = postcard::to_vec(&answer).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
    write.write_all(&encode(0, &head, 0)).await?;
    write.shutdown().await
}

/// Makes the transport of member `who` and the tasks that serve it. Must be called inside a
/// [`tokio::task::LocalSet`] or a `LocalRuntime`. `addresses` changes with the membership; peers that are not in it are not let in, unless one that is
/// has announced a later membership with them. Ports and addresses with https are of no use without what `tls` was told. Once the
/// cluster is secure, members believe only who shows the certificate of the member that he says he is.
///
/// `status` is what strangers are told who ask for the members; what goes and comes is counted in `traffic`.
pub fn start(
    who: Who,
    ports: Vec<PeerPort>,
    tls: Tls,
    addresses: watch::Receiver<Addresses>,
    status: watch::Receiver<MemberStatus>,
    traffic: Arc<Traffic>,
) -> Transport {
    start_with_checks(who, ports, tls, addresses, status, traffic, None)
}

/// As [`start`]. `checks` answers the members that compare their stores with this one's, or refill theirs from it.
pub fn start_with_checks(
    who: Who,
    ports: Vec<PeerPort>,
    tls: Tls,
    addresses: watch::Receiver<Addresses>,
    status: watch::Receiver<MemberStatus>,
    traffic: Arc<Traffic>,
    checks: Option<Rc<Checks<RepairClient>>>,
) -> Transport {
    let (outgoing, to_send) = mpsc::channel(MESSAGES_MAX);
    let (received, incoming) = mpsc::channel(MESSAGES_MAX);
    let (lost, unreachable) = mpsc::channel(MESSAGES_MAX);
    let me = Rc::new(Me {
        who,
        addresses,
        status,
        announced: RefCell::default(),
        unannounced: RefCell::default(),
        wake_sender: Notify::new(),
        tls,
        traffic,
        checks,
        others: RefCell::default(),
        refused: RefCell::default(),
    });
    tokio::task::spawn_local(send(me.clone(), to_send, lost));
    for port in ports {
        tokio::task::spawn_local(accept(me.clone(), port, received.clone()));
    }
    Transport { outgoing, incoming, unreachable }
}

struct Me {
    who: Who,
    addresses: watch::Receiver<Addresses>,
    status: watch::Receiver<MemberStatus>,
    /// The latest addresses that a peer has announced, while this member is behind.
    announced: RefCell<Announcement>,
    /// Peers that have yet to get this member's announcement.
    unannounced: RefCell<BTreeSet<NodeId>>,
    /// One of the two has changed.
    wake_sender: Notify,
    tls: Tls,
    traffic: Arc<Traffic>,
    checks: Option<Rc<Checks<RepairClient>>>,
    /// Members of the other kind or of another cluster, which the log has been told of.
    others: RefCell<BTreeSet<NodeId>>,
    /// Why TLS refused whom, as far as the log has been told.
    refused: RefCell<BTreeSet<(IpAddr, String)>>,
}

impl Me {
    fn applied(&self) -> Index {
        self.status.borrow().applied
    }

    fn admits(&self, peer: NodeId) -> bool {
        self.addresses.borrow().contains_key(&peer) || self.announced.borrow().admits(peer, self.applied())
    }

    /// Sends this member's addresses to the peers that lack them. A member that is joining or was removed has nothing to announce.
    fn announce(&self, links: &Links) {
        let peers = self.unannounced.take();
        if self.status.borrow().membership.contains(self.who.id) {
            let announcement = Announcement::new(self.applied(), &self.addresses.borrow());
            for (_, link, _) in peers.iter().filter_map(|peer| links.get(peer)) {
                link.send(announcement.to_frame());
            }
        }
    }

    /// Shakes hands with who has just connected.
    async fn shake(&self, tls: &PeerTls, stream: TcpStream) -> io::Result<Stream> {
        let from = stream.peer_addr()?.ip();
        tls.acceptor.accept(Stream::Tcp(stream)).await.inspect_err(|e| {
            let mut refused = self.refused.borrow_mut();
            if refused.len() < REFUSED_MAX && refused.insert((from, e.to_string())) {
                tracing::warn!(%from, error = %e, "rejected connection on peer endpoint");
            }
        })
    }
}

type Links = BTreeMap<NodeId, (PeerAddress, Link, Arc<PeerTraffic>)>;

async fn send(me: Rc<Me>, mut messages: mpsc::Receiver<(NodeId, PeerMessage)>, lost: mpsc::Sender<NodeId>) {
    let mut links = Links::new();
    let mut addresses = me.addresses.clone();
    addresses.mark_changed();
    let mut guard = me.tls.pool.as_ref().map(|pool| pool.guard.clone());
    loop {
        tokio::select! {
            changed = addresses.changed() => {
                if changed.is_err() {
                    return;
                }
                me.announced.borrow_mut().expire(me.applied());
                me.unannounced.borrow_mut().extend(links.keys());
            }
            () = me.wake_sender.notified() => {}
            () = Tls::changed(&mut guard) => {
                if me.tls.guard() == Guard::Closing {
                    // Those that there are speak in plain.
                    links.clear();
                }
            }
            message = messages.recv() => {
                let Some((to, message)) = message else { return };
                let Some((_, link, traffic)) = links.get(&to) else { continue };
                let Ok(message) = message.encode_behind(HEADER_BYTES) else { continue };
                let connected = traffic.connected.load(Ordering::Relaxed);
                if !connected {
                    let _ = lost.try_send(to);
                }
                let queued = link.send_message(message);
                if !queued {
                    tracing::debug!(%to, "queue to the peer is full, message dropped");
                }
                if !connected || !queued {
                    traffic.send_failures.fetch_add(1, Ordering::Relaxed);
                }
                continue;
            }
        }
        update_links(&me, &mut links, &lost);
        me.announce(&links);
    }
}

/// Keeps one link to each peer, at its latest known address.
fn update_links(me: &Rc<Me>, links: &mut Links, lost: &mpsc::Sender<NodeId>) {
    let wanted = me.announced.borrow().over(me.addresses.borrow().clone());
    links.retain(|id, (address, ..)| wanted.get(id) == Some(address));
    me.traffic.retain(|id| wanted.contains_key(&id));
    for (peer, address) in wanted {
        if peer == me.who.id || links.contains_key(&peer) {
            continue;
        }
        let hello = MemberHello { cluster_id: me.who.cluster_id, from: me.who.id, to: peer, kind: me.who.kind };
        let hello = Bytes::from(postcard::to_vec(&hello).expect("plain data"));
        let (traffic, lost) = (me.traffic.of(peer), lost.clone());
        traffic.connected.store(false, Ordering::Relaxed);
        let (counted, owner) = (traffic.clone(), me.clone());
        let connector = match address.tls {
            true => me.tls.told.as_ref().map(|tls| tls.connector.clone()),
            false => me.tls.pool.as_ref().and_then(|pool| pool.towards(peer.0)),
        };
        if address.tls && connector.is_none() {
            tracing::error!(
                peer = format_args!("{:016x}", peer.0),
                "the peer's URL is https, but no TLS certificate is configured (--peer-cert-file)"
            );
            continue;
        }
        let link = Link::start_with(address.address.clone(), connector, Preface::Member, hello, traffic.clone(), move |event| {
            let was_up = counted.connected.swap(event == LinkEvent::Up, Ordering::Relaxed);
            counted.disconnections.fetch_add(u64::from(was_up && event != LinkEvent::Up), Ordering::Relaxed);
            if event == LinkEvent::Up {
                owner.unannounced.borrow_mut().insert(peer);
                owner.wake_sender.notify_one();
            } else {
                let _ = lost.try_send(peer);
            }
        });
        links.insert(peer, (address, link, traffic));
    }
}

async fn accept(me: Rc<Me>, port: PeerPort, received: mpsc::Sender<(NodeId, PeerMessage)>) {
    loop {
        match port.listener.accept().await {
            Ok((stream, from)) => {
                let (me, received, tls) = (me.clone(), received.clone(), port.tls);
                tokio::task::spawn_local(async move {
                    let result = receive(&me, stream, tls, &received).await;
                    if let Err(e) = result {
                        tracing::debug!(%from, %e, "peer connection ended");
                    }
                });
            }
            Err(e) => {
                tracing::warn!(%e, "cannot accept a connection on the peer port");
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            }
        }
        if received.is_closed() {
            return;
        }
    }
}

async fn receive(me: &Me, stream: TcpStream, tls: bool, received: &mpsc::Sender<(NodeId, PeerMessage)>) -> std::io::Result<()> {
    let refuse = |why: String| Err(std::io::Error::new(std::io::ErrorKind::PermissionDenied, why));
    tcp::configure(&stream, SilenceLimit::LONG)?;
    let mut stream = match (&me.tls.told, tls) {
        (Some(ours), true) => me.shake(ours, stream).await?,
        (None, true) => return refuse("no TLS certificate is configured".into()),
        (_, false) => meet(Stream::Tcp(stream), me.tls.pool.as_ref().map(|pool| &pool.acceptor)).await?,
    };
    let shown = stream.peer_certificate().and_then(Shown::read);
    let first = first_bytes(&mut stream).await?;
    if peer_pages::is_http(first) {
        let membership = me.status.borrow().membership.clone();
        return peer_pages::serve(first, stream, me.who.cluster_id, membership).await.map_err(std::io::Error::other);
    }
    let (read, write) = tokio::io::split(stream);
    // Such a connection is admitted by the same rules as one for Raft.
    let checks = me.checks.as_ref().filter(|_| first == repair::PREFACE);
    let (preface, hello, mut frames) = greeting(if checks.is_some() { Preface::Member.bytes() } else { first }, read).await?;
    if preface == Preface::Members {
        return answer_members(me, write).await;
    }
    let hello: MemberHello = match postcard::from_bytes(&hello.head) {
        Ok(hello) if preface == Preface::Member => hello,
        _ => return refuse("the greeting is not from a member".into()),
    };
    if hello.cluster_id != me.who.cluster_id && me.others.borrow_mut().insert(hello.from) {
        let (peer, theirs, ours) = (hello.from.0, hello.cluster_id, me.who.cluster_id);
        tracing::error!("rejected a member (cluster ID mismatch: peer[{peer:x}]={theirs:x}, local={ours:x})");
    }
    if hello.cluster_id != me.who.cluster_id || hello.to != me.who.id {
        return refuse(format!("greeting of member {:016x} of cluster {:016x} to {:016x}", hello.from.0, hello.cluster_id, hello.to.0));
    }
    if hello.kind != me.who.kind {
        if me.others.borrow_mut().insert(hello.from) {
            let (peer, theirs, ours) = (format_args!("{:016x}", hello.from.0), hello.kind, me.who.kind);
            tracing::error!(%peer, "rejected a member that was started as {theirs}, because this one was started as {ours}");
        }
        return refuse(format!("{:016x} was started as {}", hello.from.0, hello.kind));
    }
    // Whom https lets in, the flags say.
    let is_proved = tls || shown.and_then(|shown| shown.server()) == Some(hello.from.0);
    if is_proved || me.tls.guard() != Guard::Closed {
        me.others.borrow_mut().remove(&hello.from);
    }
    let mut traffic = None;
    while let Some(frame) = frames.next().await? {
        if !me.admits(hello.from) {
            return refuse(format!("{:016x} is not a member", hello.from.0));
        }
        if !is_proved && me.tls.guard() == Guard::Closed {
            if me.others.borrow_mut().insert(hello.from) {
                tracing::error!(
                    peer = format_args!("{:016x}", hello.from.0),
                    "rejected a member without its certificate, because the cluster is secured"
                );
            }
            return refuse(format!("{:016x} is not authenticated", hello.from.0));
        }
        if let Some(checks) = checks {
            return repair::answer(checks, &frame.head, write).await;
        }
        let traffic = traffic.get_or_insert_with(|| me.traffic.of(hello.from));
        traffic.received(HEADER_BYTES + frame.head.len() + frame.payload.len());
        if let Some(announcement) = Announcement::from_frame(&frame) {
            if me.announced.borrow_mut().update(announcement, me.applied()) {
                me.wake_sender.notify_one();
            }
            continue;
        }
        match PeerMessage::decode(&frame.head) {
            Ok(message) => {
                if received.send((hello.from, message)).await.is_err() {
                    return Ok(());
                }
            }
            Err(e) => return refuse(e.to_string()),
        }
    }
    Ok(())
}
