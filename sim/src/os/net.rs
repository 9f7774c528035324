//! A network of TCP connections that carry whole messages.
//!
//! As with TCP, a connection delivers in order or breaks, and a short partition only delays. A dead process closes its connections and refuses
//! new ones. A host without power says nothing; once it is back, it resets each old connection on which the peer sends, unless it
//! has a new address. An end that hears nothing for its [`SilenceLimit`] breaks, and its peer is not told.

use super::{Host, Process, chance, current_process, elapsed, random, random_ms, trace, wake_at};
use brickraft_driver::task::sleep;
use brickraft_net::tcp::SilenceLimit;
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::mpsc;

/// Messages that wait for one reader; with more the connection breaks.
const UNREAD_MAX: usize = 8192;
/// Linux's first time-out for a SYN.
const SYN_RETRY: Duration = Duration::from_secs(1);
/// See [`set_distant`]. It is long beside the time that servers and disks take.
pub const DISTANCE: Duration = Duration::from_millis(15);

/// A message.
#[derive(Clone, Debug, Default)]
pub struct Packet {
    pub id: u64,
    pub head: Bytes,
    pub payload: Bytes,
}

impl Packet {
    /// One with only a head.
    pub fn of(head: impl Into<Bytes>) -> Self {
        Self { head: head.into(), ..Self::default() }
    }
}

/// One end of a connection. Its peer's id differs in the lowest bit.
struct End {
    process: Process,
    host: Host,
    peer: Host,
    /// With the time of arrival; `None` is the end of the stream.
    unread: VecDeque<(Duration, Option<Packet>)>,
    reader: Option<Waker>,
    /// The peer's host lost power, and no reset has come yet. True: this end has sent since.
    peer_lost: Option<bool>,
    /// The peer's address is no longer in use, so no reset will come.
    peer_moved: bool,
    limit: SilenceLimit,
    /// When this end breaks, if the peer stays silent.
    expires: Option<Duration>,
}

impl End {
    fn begin_silence(&mut self) {
        let expires = *self.expires.get_or_insert(elapsed() + self.limit.duration());
        self.reader.iter().for_each(|reader| wake_at(expires, reader.clone()));
    }

    fn has_expired(&self) -> bool {
        self.expires.is_some_and(|at| at <= elapsed())
    }

    fn is_between(&self, a: Host, b: Host) -> bool {
        [(a, b), (b, a)].contains(&(self.host, self.peer))
    }
}

#[derive(Default)]
struct Network {
    ends: BTreeMap<u64, End>,
    connections: u64,
    listeners: BTreeMap<(Host, u16), (Process, mpsc::UnboundedSender<Socket>)>,
    /// Nothing passes from the first host to the second.
    cut: BTreeSet<(Host, Host)>,
    off: BTreeSet<Host>,
    slow: BTreeSet<Host>,
    distant: BTreeSet<Host>,
    /// How often each host has changed its address.
    moves: BTreeMap<Host, u8>,
    has_jitter: bool,
}

thread_local! {
    static NETWORK: RefCell<Network> = RefCell::default();
}

impl Network {
    fn latency(&self, from: Host, to: Host) -> Duration {
        if from == to {
            Duration::from_micros(random(5..30))
        } else if self.distant.contains(&from) || self.distant.contains(&to) {
            DISTANCE
        } else if self.slow.contains(&from) || self.slow.contains(&to) {
            random_ms(5, 120)
        } else if chance(if self.has_jitter { 0.2 } else { 0.01 }) {
            random_ms(1, 10)
        } else {
            Duration::from_micros(random(50..500))
        }
    }

    fn deliver(&mut self, to: u64, packet: Option<Packet>, delay: Duration) {
        let Some(latency) = self.ends.get(&to).map(|end| self.latency(end.peer, end.host)) else { return };
        let end = self.ends.get_mut(&to).expect("found above");
        let at = (elapsed() + latency + delay).max(end.unread.back().map_or(Duration::ZERO, |(at, _)| *at));
        end.unread.push_back((at, packet));
        if let (1, Some(reader)) = (end.unread.len(), &end.reader) {
            wake_at(at, reader.clone());
        }
    }

    fn close(&mut self, id: u64) {
        if let Some(end) = self.ends.remove(&id) {
            end.reader.into_iter().for_each(Waker::wake);
            self.deliver(id ^ 1, None, Duration::ZERO);
        }
    }

    /// Removes an end without telling its peer. What it had sent and has not arrived is lost.
    fn forget(&mut self, id: u64) {
        let Some(end) = self.ends.remove(&id) else { return };
        end.reader.into_iter().for_each(Waker::wake);
        let Some(peer) = self.ends.get_mut(&(id ^ 1)) else { return };
        let cut = self.cut.contains(&(end.host, peer.host));
        peer.unread.retain(|(at, _)| !cut && *at <= elapsed());
        peer.peer_lost = Some(!end.unread.is_empty());
        peer.begin_silence();
    }

    fn forget_if_expired(&mut self, id: u64) {
        if self.ends.get(&id).is_some_and(End::has_expired) {
            self.forget(id);
        }
    }

    fn select(&self, wanted: impl Fn(&End) -> bool) -> Vec<u64> {
        self.ends.iter().filter(|(_, end)| wanted(end)).map(|(id, _)| *id).collect()
    }

    fn poll_recv(&mut self, id: u64, cx: &Context<'_>) -> Poll<Option<Packet>> {
        self.forget_if_expired(id);
        let Some(end) = self.ends.get_mut(&id) else { return Poll::Ready(None) };
        match end.unread.front_mut().filter(|_| !self.cut.contains(&(end.peer, end.host))) {
            Some((at, _)) if *at > elapsed() => wake_at(*at, cx.waker().clone()),
            Some((_, None)) => return Poll::Ready(None),
            Some(_) => {
                end.reader = None;
                return Poll::Ready(end.unread.pop_front().and_then(|(_, packet)| packet));
            }
            None => {}
        }
        if let Some(expires) = end.expires.filter(|_| !end.reader.as_ref().is_some_and(|reader| reader.will_wake(cx.waker()))) {
            wake_at(expires, cx.waker().clone());
        }
        end.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// One end of a connection, which closes when its last clone is dropped. One task at a time may receive.
#[derive(Clone, Debug)]
pub struct Socket(Arc<Descriptor>);

#[derive(Debug)]
struct Descriptor {
    id: u64,
    peer: Host,
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        let _ = NETWORK.try_with(|net| net.borrow_mut().close(self.id));
    }
}

impl Socket {
    /// The host of the other end.
    pub fn peer(&self) -> Host {
        self.0.peer
    }

    /// Sends without waiting. It fails only once this end knows that the connection is broken.
    pub fn send(&self, packet: Packet) -> io::Result<()> {
        let id = self.0.id;
        NETWORK.with_borrow_mut(|net| {
            if net.ends.get(&(id ^ 1)).is_some_and(|peer| peer.unread.len() >= UNREAD_MAX) {
                net.close(id);
            }
            net.forget_if_expired(id);
            let end = net.ends.get_mut(&id).ok_or(ErrorKind::BrokenPipe)?;
            if end.unread.front().is_some_and(|(at, packet)| packet.is_none() && *at <= elapsed()) {
                return Err(ErrorKind::BrokenPipe.into());
            }
            trace::add_bytes(&packet.head);
            trace::add_bytes(&packet.payload);
            match &mut end.peer_lost {
                None => net.deliver(id ^ 1, Some(packet), Duration::ZERO),
                Some(_) if end.peer_moved => {}
                Some(sent) if net.off.contains(&end.peer) => *sent = true,
                Some(_) => net.deliver(id, None, Duration::ZERO),
            }
            Ok(())
        })
    }

    /// The next message; `None`: the connection has ended. Cancelling it loses nothing.
    pub async fn recv(&self) -> Option<Packet> {
        poll_fn(|cx| NETWORK.with_borrow_mut(|net| net.poll_recv(self.0.id, cx))).await
    }
}

/// Opens a port of the running process until the receiver is dropped. The connections in it are bounded by the threads that connect.
pub fn listen(port: u16) -> mpsc::UnboundedReceiver<Socket> {
    let (process, (accept, accepted)) = (current_process(), mpsc::unbounded_channel());
    if process.is_alive() {
        NETWORK.with_borrow_mut(|net| net.listeners.insert((process.host(), port), (process, accept)));
    }
    accepted
}

/// Connects, for as long as it takes. The error is `ConnectionRefused`.
pub async fn connect(to: Host, port: u16, limit: SilenceLimit) -> io::Result<Socket> {
    let process = current_process();
    let (from, resolved) = (process.host(), moves(to));
    loop {
        sleep(NETWORK.with_borrow(|net| net.latency(from, to) * 2)).await;
        let reachable = |net: &Network| !net.off.contains(&to) && !net.cut.contains(&(from, to)) && !net.cut.contains(&(to, from));
        if !process.is_alive() || (NETWORK.with_borrow(reachable) && moves(to) == resolved) {
            break;
        }
        sleep(SYN_RETRY).await;
    }
    let listener = NETWORK.with_borrow(|net| net.listeners.get(&(to, port)).cloned()).filter(|_| process.is_alive());
    let (server, accept) = listener.ok_or(ErrorKind::ConnectionRefused)?;
    let id = NETWORK.with_borrow_mut(|net| {
        net.connections += 1;
        let id = net.connections * 2;
        for (id, process, host, peer, limit) in [(id, process, from, to, limit), (id + 1, server, to, from, SilenceLimit::LONG)] {
            net.ends.insert(
                id,
                End {
                    process,
                    host,
                    peer,
                    unread: VecDeque::new(),
                    reader: None,
                    peer_lost: None,
                    peer_moved: false,
                    limit,
                    expires: None,
                },
            );
        }
        id
    });
    let socket = Socket(Arc::new(Descriptor { id, peer: to }));
    accept.send(Socket(Arc::new(Descriptor { id: id + 1, peer: from }))).map_err(|_| ErrorKind::ConnectionRefused)?;
    Ok(socket)
}

/// Closes the ports and connections of a process.
pub(super) fn close_all(process: Process) {
    NETWORK.with_borrow_mut(|net| {
        net.listeners.retain(|_, (owner, _)| *owner != process);
        net.select(|end| end.process == process).into_iter().for_each(|id| net.close(id));
    });
}

/// The host forgets its connections without telling anybody, and answers nothing until [`power_on`].
pub fn power_off(host: Host) {
    NETWORK.with_borrow_mut(|net| {
        net.off.insert(host);
        net.select(|end| end.host == host).into_iter().for_each(|id| net.forget(id));
    });
}

/// The host answers again. Retransmissions on its old connections get a reset.
pub fn power_on(host: Host) {
    NETWORK.with_borrow_mut(|net| {
        if net.off.remove(&host) {
            net.select(|end| end.peer == host && end.peer_lost == Some(true) && !end.peer_moved)
                .into_iter()
                .for_each(|id| net.deliver(id, None, random_ms(0, 800)));
        }
    });
}

/// Gives a host without power a new address. Its name leads there, but its old connections and attempts to connect lead nowhere.
pub fn change_address(host: Host) {
    NETWORK.with_borrow_mut(|net| {
        *net.moves.entry(host).or_default() += 1;
        net.ends.values_mut().filter(|end| end.peer == host).for_each(|end| end.peer_moved = true);
    });
}

/// How often the host has changed its address.
pub fn moves(host: Host) -> u8 {
    NETWORK.with_borrow(|net| net.moves.get(&host).copied().unwrap_or(0))
}

/// Breaks the idle connections whose peer is gone, to save simulating the rest of their [`SilenceLimit`].
pub fn expire_half_open() {
    NETWORK
        .with_borrow_mut(|net| net.select(|end| end.peer_lost.is_some()).into_iter().for_each(|id| net.deliver(id, None, Duration::ZERO)));
}

/// Breaks each connection of `host` with this probability. What was on its way is lost.
pub fn reset(host: Host, probability: f64) {
    NETWORK.with_borrow_mut(|net| {
        for id in net.select(|end| end.host == host && chance(probability)) {
            for id in [id, id ^ 1] {
                net.ends.entry(id).and_modify(|end| end.unread.clear());
                net.deliver(id, None, Duration::ZERO);
            }
        }
    });
}

/// Nothing passes from `from` to `to` until [`mend`].
pub fn cut(from: Host, to: Host) {
    NETWORK.with_borrow_mut(|net| {
        net.cut.insert((from, to));
        // One end misses the data, and the other the acknowledgements.
        net.ends.values_mut().filter(|end| end.is_between(from, to)).for_each(End::begin_silence);
    });
}

/// Ends a [`cut`]. What was held up arrives with the next retransmission of each connection.
pub fn mend(from: Host, to: Host) {
    NETWORK.with_borrow_mut(|net| {
        net.select(End::has_expired).into_iter().for_each(|id| net.forget(id));
        net.cut.remove(&(from, to));
        if !net.cut.contains(&(to, from)) {
            net.ends.values_mut().filter(|end| end.is_between(from, to) && end.peer_lost.is_none()).for_each(|end| end.expires = None);
        }
        for end in net.ends.values_mut().filter(|end| (end.peer, end.host) == (from, to) && !end.unread.is_empty()) {
            let retransmitted = elapsed() + random_ms(0, 300);
            end.unread.iter_mut().for_each(|(at, _)| *at = retransmitted.max(*at));
            end.reader.iter().for_each(Waker::wake_by_ref);
        }
    });
}

/// Makes the links of a host slow, or fast again.
pub fn set_slow(host: Host, slow: bool) {
    NETWORK.with_borrow_mut(|net| if slow { net.slow.insert(host) } else { net.slow.remove(&host) });
}

/// Delays many messages by some milliseconds, so that those on other connections overtake them.
pub fn set_jitter(has_jitter: bool) {
    NETWORK.with_borrow_mut(|net| net.has_jitter = has_jitter);
}

/// From now on, each message to or from this host takes exactly [`DISTANCE`].
pub fn set_distant(host: Host) {
    NETWORK.with_borrow_mut(|net| net.distant.insert(host));
}

/// How many connections `process` has open with other hosts than `except`.
pub fn connections(process: Process, except: &[Host]) -> usize {
    NETWORK.with_borrow(|net| net.select(|end| end.process == process && !except.contains(&end.peer)).len())
}

/// Forgets everything, so that sockets that outlive the simulation do nothing when they are dropped.
pub fn shut_down() {
    drop(NETWORK.take());
}
