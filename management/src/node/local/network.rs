//! Other servers over TCP, with TLS once the cluster is secure.

use crate::node::context::{LinkEvent, Network, PeerLink};
use crate::protocol::{Ask, exchange, exchange_json};
use crate::speaker::Speaker;
use brickraft_driver::LocalFuture;
use brickraft_engine::types::NodeId;
use brickraft_net::frame::{Frame, Preface};
use brickraft_net::identity::Pool;
use brickraft_net::link::Link;
use brickraft_server::Message;
use brickraft_vocabulary::wire::BrickHello;
use bytes::Bytes;
use std::io;
use std::sync::Arc;

/// Connects with the certificate of this server, or anonymously.
pub struct Tcp(pub Option<Pool>);

impl Network for Tcp {
    fn ask<'a>(&'a self, address: &'a str, ask: &'a Ask) -> LocalFuture<'a, io::Result<Bytes>> {
        exchange(self.0.clone(), address, ask)
    }

    fn ask_json<'a>(&'a self, address: &'a str, request: Vec<u8>) -> LocalFuture<'a, io::Result<Bytes>> {
        exchange_json(self.0.clone(), address, request)
    }

    fn link(&self, address: &str, node: NodeId, hello: BrickHello, on_event: Box<dyn Fn(LinkEvent)>) -> Box<dyn PeerLink> {
        let hello = postcard::to_allocvec(&hello).expect("plain data").into();
        let tls = self.0.as_ref().and_then(|pool| pool.towards(node.0));
        Box::new(Link::start_with(address.to_owned(), tls, Preface::Brick, hello, Arc::default(), on_event))
    }

    fn anonymous(&self) -> Box<dyn Network> {
        Box::new(Self(None))
    }

    fn for_volumes(&self) -> Box<dyn brickraft_volume::network::Network> {
        crate::client::network(self.0.clone().map_or(Speaker::Anybody, Speaker::Server))
    }
}

impl PeerLink for Link {
    fn send(&self, Message { id, head, payload }: Message) {
        Link::send(self, Frame { id, head, payload });
    }
}
