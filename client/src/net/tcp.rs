//! The [`Network`] of a volume's client, on TCP.

use super::address::is_wildcard;
use super::request::{ANSWER_TIMEOUT, Ask, AskError, ask_as};
use super::speaker::{Speaker, connector};
use brickraft_net_transport::client::Connection;
use brickraft_net_transport::frame::Preface;
use brickraft_net_transport::resolver::resolve;
use brickraft_vocabulary::fop::{Gfid, StatFs};
use brickraft_vocabulary::session::{HeartbeatHello, Tagged};
use brickraft_vocabulary::wire::{ClientHello, FEATURES, NoticeHello, SessionHello};
use brickraft_volume::network::{self, Network, Unanswered};
use brickraft_volume::record::VolumeView;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

/// The servers of a volume, as `speaker` reaches them.
#[must_use]
pub fn network(speaker: Speaker) -> Box<dyn Network> {
    Box::new(Tcp(speaker))
}

#[derive(Debug)]
struct Tcp(Speaker);

impl Tcp {
    fn open(&self, address: &str, preface: Preface, hello: &impl Serialize, timeout: Duration) -> io::Result<Stream> {
        self.open_encoded(address, preface, &postcard::to_vec(hello).expect("plain data"), timeout)
    }

    fn open_encoded(&self, address: &str, preface: Preface, hello: &[u8], timeout: Duration) -> io::Result<Stream> {
        let connection = match &self.0 {
            Speaker::With(credential) => credential.connect(address, preface, hello, timeout),
            Speaker::Server(pool) => Connection::open_with(address, connector(pool).as_ref(), preface, hello, timeout),
            Speaker::Anybody | Speaker::User => Connection::open(address, preface, hello, timeout),
        };
        connection.map(Stream)
    }

    fn ask<T: DeserializeOwned>(&self, server: &str, ask: &Ask, timeout: Duration) -> Result<T, Unanswered> {
        ask_as(&self.0, server, ask, timeout).map_err(|e| match e {
            AskError::Refused(why) => Unanswered::Refused(why),
            // Its own text recommends `--server`, which mounts do not have.
            AskError::Unreachable { address, what } => Unanswered::Unreachable(format!("{address}: {what}")),
            e => Unanswered::Unreachable(e.to_string()),
        })
    }

    fn ask_view(&self, server: &str, ask: &Ask, timeout: Duration) -> Result<VolumeView, Unanswered> {
        let mut view: VolumeView = self.ask(server, ask, timeout)?;
        // A single server that listens on all addresses does not know which one its mounts use.
        for address in view.bricks.values_mut().chain(&mut view.servers).filter(|address| is_wildcard(address)) {
            server.clone_into(address);
        }
        Ok(view)
    }
}

impl Network for Tcp {
    fn view(&self, server: &str, volume: &str, timeout: Duration) -> Result<VolumeView, Unanswered> {
        self.ask_view(server, &Ask::VolumeView { name: volume.into(), features: FEATURES }, timeout)
    }

    fn watch(&self, server: &str, volume: &str, (group, epoch): (usize, u64), timeout: Duration) -> Option<VolumeView> {
        self.ask_view(server, &Ask::WatchView { name: volume.into(), features: FEATURES, group, epoch }, timeout).ok()
    }

    fn usage(&self, server: &str, volume: &str, timeout: Duration) -> Option<Vec<StatFs>> {
        ask_as(&self.0, server, &Ask::VolumeUsage { name: volume.into() }, timeout).ok()
    }

    fn entry_point(&self, server: &str, source: &str) -> Result<(Gfid, String), Unanswered> {
        self.ask(server, &Ask::EntryPoint { source: source.into() }, ANSWER_TIMEOUT)
    }

    fn connect(&self, address: &str, hello: &ClientHello, timeout: Duration) -> io::Result<Box<dyn network::Connection>> {
        Ok(Box::new(self.open(address, Preface::Client, hello, timeout)?))
    }

    fn is_here(&self, address: &str) -> bool {
        // The way to an address of one's own begins at that address. Nothing is sent.
        let is_own = |to: SocketAddr| -> io::Result<bool> {
            let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
            socket.connect(to)?;
            Ok(socket.local_addr()?.ip() == to.ip())
        };
        resolve(address).is_ok_and(|mut all| all.any(|to| to.ip().is_loopback() || is_own(to).unwrap_or(false)))
    }

    fn connect_to_read(&self, address: &str, hello: &NoticeHello, timeout: Duration) -> io::Result<Box<dyn network::Connection>> {
        Ok(Box::new(self.open(address, Preface::Direct, hello, timeout)?))
    }

    fn session(&self, address: &str, hello: &SessionHello, timeout: Duration) -> io::Result<Box<dyn network::Notices>> {
        Ok(Box::new(self.open(address, Preface::Session, hello, timeout)?))
    }

    fn heartbeats(&self, address: &str, hello: &HeartbeatHello, timeout: Duration) -> io::Result<Box<dyn network::Connection>> {
        Ok(Box::new(self.open_encoded(address, Preface::Session, &hello.encode(), timeout)?))
    }

    fn notices(&self, address: &str, hello: &NoticeHello, timeout: Duration) -> io::Result<Box<dyn network::Notices>> {
        Ok(Box::new(self.open(address, Preface::Notices, hello, timeout)?))
    }
}

#[derive(Debug)]
struct Stream(Connection);

impl network::Connection for Stream {
    fn try_clone(&self) -> io::Result<Box<dyn network::Connection>> {
        Ok(Box::new(Self(self.0.try_clone()?)))
    }

    fn receive_head(&mut self, go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<(u64, Bytes, usize)> {
        self.0.receive_head(go_on)
    }

    fn receive_payload(&mut self, into: &mut [u8], go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<()> {
        self.0.receive_payload(into, go_on)
    }

    fn call(&mut self, head: &[u8], payload: &[u8], go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<(Bytes, Bytes)> {
        self.0.call(head, payload, go_on)
    }

    fn send(&mut self, head: &[u8], payload: &[u8], go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<()> {
        self.0.send_request(head, payload, go_on)
    }

    fn receive(&mut self, go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<(Bytes, Bytes)> {
        self.0.receive_answer(go_on)
    }
}

impl network::Notices for Stream {
    fn next(&mut self, patience: Duration) -> io::Result<Bytes> {
        self.0.listen(patience)
    }

    fn answer(&mut self, head: &[u8]) -> io::Result<()> {
        self.0.heard(head)
    }
}
