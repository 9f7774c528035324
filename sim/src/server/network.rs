//! The product's network traits on simulated sockets, and the port for mounts, bricks and management.

use super::link::Link;
use super::{host_at, ip};
use crate::os::net::{self, Packet, Socket};
use crate::os::{block_on, current_process, ms};
use brickraft_driver::task::{spawn, timeout};
use brickraft_driver::{LocalFuture, now, since};
use brickraft_engine::types::NodeId;
use brickraft_management::node::access::Caller;
use brickraft_management::node::admin::Admin;
use brickraft_management::node::platform::{self, LinkEvent, PeerLink};
use brickraft_management::protocol::{Ask, BRICK_PORT, CONNECT_TIMEOUT};
use brickraft_net::frame::Preface;
use brickraft_net::tcp::SilenceLimit;
use brickraft_server::{Incoming, Message, Outgoing};
use brickraft_vocabulary::fop::{Gfid, StatFs};
use brickraft_vocabulary::session::{HeartbeatHello, Tagged};
use brickraft_vocabulary::stripe::ReclaimTicket;
use brickraft_vocabulary::wire::{BrickHello, ClientHello, FEATURES, NoticeHello, SessionHello};
use brickraft_volume::network::{self as client, Unanswered};
use brickraft_volume::record::VolumeView;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

/// How often a blocked call asks whether to go on, as in `brickraft_net::client`.
const WAIT_SLICE: Duration = ms(200);

/// The first message of a connection.
fn greeting(preface: Preface, hello: &impl Serialize) -> Packet {
    Packet { id: 0, head: postcard::to_vec(hello).expect("plain data").into(), payload: preface.bytes().to_vec().into() }
}

async fn connect(address: &str, greeting: Packet, limit: Duration) -> io::Result<Socket> {
    let silence = if greeting.payload == Preface::Management.bytes()[..] { SilenceLimit::LONG } else { SilenceLimit::SHORT };
    let socket = timeout(limit, net::connect(host_at(address).ok_or(ErrorKind::InvalidInput)?, BRICK_PORT, silence)).await??;
    socket.send(greeting)?;
    Ok(socket)
}

/// Accepts connections until the future is dropped.
pub async fn serve(admin: Rc<Admin>) {
    let mut port = net::listen(BRICK_PORT);
    while let Some(socket) = port.recv().await {
        let admin = admin.clone();
        spawn(async move {
            let hello = socket.recv().await?;
            let caller = Caller::at(super::source_ip(socket.peer()));
            match Preface::parse(hello.payload[..].try_into().expect("8 bytes")).expect("a preface") {
                Preface::Management => {
                    let seen_by = SocketAddr::new(ip(current_process().host()), BRICK_PORT);
                    socket.send(Packet::of(admin.answer_json(&socket.recv().await?.head, &caller, seen_by).await)).ok()
                }
                preface => {
                    let adopt = || Ok(brickraft_server::Connection { incoming: Box::new(socket.clone()), outgoing: Box::new(socket) });
                    admin.accept(preface, &hello.head, &caller, Box::new(adopt)).await.ok()
                }
            }
        });
    }
}

thread_local! {
    /// Whether bits flip in some payloads, as they do in a faulty network card.
    pub static CORRUPTS: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
    /// Stalls the thread that sends the next request with a [`ReclaimTicket`], until the sender is dropped.
    pub static RECLAIM_STALL: std::cell::RefCell<Option<tokio::sync::oneshot::Receiver<()>>> = const { std::cell::RefCell::new(None) };
}

fn in_transit(payload: Bytes) -> Bytes {
    if !CORRUPTS.get() || payload.is_empty() || crate::os::chance(0.95) {
        return payload;
    }
    let mut bytes = payload.to_vec();
    bytes[crate::os::random(0..payload.len())] ^= 1;
    bytes.into()
}

impl Incoming for Socket {
    fn next(&mut self) -> LocalFuture<'_, io::Result<Option<Message>>> {
        Box::pin(async { Ok(self.recv().await.map(|Packet { id, head, payload }| Message { id, head, payload })) })
    }
}

impl Outgoing for Socket {
    fn send<'a>(&'a mut self, messages: &'a [Message]) -> LocalFuture<'a, io::Result<()>> {
        let send = |Message { id, head, payload }| Socket::send(self, Packet { id, head, payload: in_transit(payload) });
        Box::pin(std::future::ready(messages.iter().cloned().try_for_each(send)))
    }
}

impl PeerLink for Link {
    fn send(&self, Message { id, head, payload }: Message) {
        Link::send(self, Packet { id, head, payload: in_transit(payload) });
    }
}

async fn exchange(address: &str, request: &impl Serialize) -> io::Result<Bytes> {
    exchange_json(address, serde_json::to_vec(request).expect("plain data")).await
}

async fn exchange_json(address: &str, request: Vec<u8>) -> io::Result<Bytes> {
    let socket = connect(address, greeting(Preface::Management, &()), CONNECT_TIMEOUT).await?;
    socket.send(Packet::of(request))?;
    Ok(socket.recv().await.ok_or(ErrorKind::UnexpectedEof)?.head)
}

/// Sends a management request to the server at `address`.
pub async fn ask<T: DeserializeOwned>(address: &str, request: &impl Serialize, limit: Duration) -> Result<T, Unanswered> {
    let answer = async { timeout(limit, exchange(address, request)).await? }.await;
    let answer = answer.map_err(|e: io::Error| Unanswered::Unreachable(format!("{address}: {e}")))?;
    serde_json::from_slice::<Result<T, String>>(&answer).expect("a server's answer").map_err(Unanswered::Refused)
}

/// The network of servers and mounts.
#[derive(Debug)]
pub struct Network;

impl platform::Network for Network {
    fn ask<'a>(&'a self, address: &'a str, request: &'a Ask) -> LocalFuture<'a, io::Result<Bytes>> {
        Box::pin(exchange(address, request))
    }

    fn ask_json<'a>(&'a self, address: &'a str, request: Vec<u8>) -> LocalFuture<'a, io::Result<Bytes>> {
        Box::pin(exchange_json(address, request))
    }

    fn link(&self, address: &str, _: NodeId, hello: BrickHello, on_event: Box<dyn Fn(LinkEvent)>) -> Box<dyn PeerLink> {
        Box::new(Link::start(host_at(address).expect("a server's address"), BRICK_PORT, greeting(Preface::Brick, &hello), on_event))
    }

    fn anonymous(&self) -> Box<dyn platform::Network> {
        Box::new(Self)
    }

    fn for_volumes(&self) -> Box<dyn client::Network> {
        Box::new(Self)
    }
}

impl client::Network for Network {
    fn view(&self, server: &str, volume: &str, limit: Duration) -> Result<VolumeView, Unanswered> {
        // The threads of a killed process run on. They stop retrying deferred changes only if the volume seems to be gone.
        if !crate::os::current_process().is_alive() {
            return Err(Unanswered::Refused("the process was killed".into()));
        }
        block_on(ask(server, &Ask::VolumeView { name: volume.into(), features: FEATURES }, limit))
    }

    fn watch(&self, server: &str, volume: &str, (group, epoch): (usize, u64), limit: Duration) -> Option<VolumeView> {
        block_on(ask(server, &Ask::WatchView { name: volume.into(), features: FEATURES, group, epoch }, limit)).ok()
    }

    fn usage(&self, server: &str, volume: &str, limit: Duration) -> Option<Vec<StatFs>> {
        block_on(ask(server, &Ask::VolumeUsage { name: volume.into() }, limit)).ok()
    }

    fn entry_point(&self, server: &str, source: &str) -> Result<(Gfid, String), Unanswered> {
        block_on(ask(server, &Ask::EntryPoint { source: source.into() }, brickraft_management::protocol::ANSWER_TIMEOUT))
    }

    fn connect(&self, address: &str, hello: &ClientHello, limit: Duration) -> io::Result<Box<dyn client::Connection>> {
        Ok(Stream::open(address, greeting(Preface::Client, hello), limit)?)
    }

    fn session(&self, address: &str, hello: &SessionHello, limit: Duration) -> io::Result<Box<dyn client::Notices>> {
        Ok(Stream::open(address, greeting(Preface::Session, hello), limit)?)
    }

    fn heartbeats(&self, address: &str, hello: &HeartbeatHello, limit: Duration) -> io::Result<Box<dyn client::Connection>> {
        Ok(Stream::open(address, Packet { head: hello.encode().into(), ..greeting(Preface::Session, &()) }, limit)?)
    }

    fn notices(&self, address: &str, hello: &NoticeHello, limit: Duration) -> io::Result<Box<dyn client::Notices>> {
        Ok(Stream::open(address, greeting(Preface::Notices, hello), limit)?)
    }

    fn is_here(&self, address: &str) -> bool {
        host_at(address) == Some(current_process().host())
    }

    fn connect_to_read(&self, address: &str, hello: &NoticeHello, limit: Duration) -> io::Result<Box<dyn client::Connection>> {
        Ok(Stream::open(address, greeting(Preface::Direct, hello), limit)?)
    }
}

/// A connection of a thread that blocks.
#[derive(Clone, Debug)]
struct Stream {
    socket: Socket,
    /// Of the last request, or of the last notice.
    id: u64,
    /// Of the last request that was answered.
    answered: u64,
    /// Of the response whose head was received last.
    payload: Bytes,
}

impl Stream {
    fn open(address: &str, greeting: Packet, limit: Duration) -> io::Result<Box<Self>> {
        Ok(Box::new(Self { socket: block_on(connect(address, greeting, limit))?, id: 0, answered: 0, payload: Bytes::new() }))
    }

    fn next_packet(&self, go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<Packet> {
        let began = now();
        loop {
            match block_on(timeout(WAIT_SLICE, self.socket.recv())) {
                Ok(packet) => return packet.ok_or(ErrorKind::UnexpectedEof.into()),
                Err(_) if go_on(since(began)) => {}
                Err(elapsed) => return Err(elapsed.into()),
            }
        }
    }
}

impl client::Connection for Stream {
    fn call(&mut self, head: &[u8], payload: &[u8], go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<(Bytes, Bytes)> {
        self.send(head, payload, go_on)?;
        self.receive(go_on)
    }

    fn send(&mut self, head: &[u8], payload: &[u8], _: &mut dyn FnMut(Duration) -> bool) -> io::Result<()> {
        if let Some(resumed) = ReclaimTicket::decode(payload).and_then(|_| RECLAIM_STALL.take()) {
            let _ = block_on(resumed);
        }
        self.id += 1;
        self.socket.send(Packet { id: self.id, head: Bytes::copy_from_slice(head), payload: in_transit(Bytes::copy_from_slice(payload)) })
    }

    fn receive(&mut self, go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<(Bytes, Bytes)> {
        let answer = self.next_packet(go_on)?;
        self.answered += 1;
        assert_eq!(answer.id, self.answered, "an answer to another request");
        Ok((answer.head, answer.payload))
    }

    fn try_clone(&self) -> io::Result<Box<dyn client::Connection>> {
        Ok(Box::new(self.clone()))
    }

    fn receive_head(&mut self, go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<(u64, Bytes, usize)> {
        let Packet { id, head, payload } = self.next_packet(go_on)?;
        self.payload = payload;
        Ok((id, head, self.payload.len()))
    }

    fn receive_payload(&mut self, into: &mut [u8], _: &mut dyn FnMut(Duration) -> bool) -> io::Result<()> {
        into.copy_from_slice(&std::mem::take(&mut self.payload));
        Ok(())
    }
}

impl client::Notices for Stream {
    fn next(&mut self, patience: Duration) -> io::Result<Bytes> {
        let notice = self.next_packet(&mut |waited| waited < patience)?;
        self.id = notice.id;
        Ok(notice.head)
    }

    fn answer(&mut self, head: &[u8]) -> io::Result<()> {
        self.socket.send(Packet { id: self.id, ..Packet::of(head.to_vec()) })
    }
}
