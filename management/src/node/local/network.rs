//! Other servers over TCP, with TLS once the cluster is secure.

use crate::node::context::platform::Channel;
use crate::node::context::{LinkEvent, Network, PeerLink};
use crate::protocol::{Ask, Secret, exchange, exchange_json, within_frame};
use crate::speaker::Speaker;
use brickraft_driver::LocalFuture;
use brickraft_engine::types::NodeId;
use brickraft_net::frame::{Frame, Preface, encode};
use brickraft_net::identity::{Guard, Identity, Pool, explain};
use brickraft_net::link::Link;
use brickraft_net::server::greet_back;
use brickraft_net::stream::Stream;
use brickraft_net::tcp;
use brickraft_server::Message;
use brickraft_vocabulary::wire::BrickHello;
use bytes::Bytes;
use std::io;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;

/// Connects with the certificate of this server, or anonymously.
pub struct Tcp(pub Option<Pool>);

impl Network for Tcp {
    fn ask<'a>(&'a self, address: &'a str, ask: &'a Ask) -> LocalFuture<'a, io::Result<Bytes>> {
        exchange(self.0.clone(), address, ask)
    }

    fn ask_json<'a>(&'a self, address: &'a str, request: Vec<u8>) -> LocalFuture<'a, io::Result<Bytes>> {
        exchange_json(self.0.clone(), address, request)
    }

    fn channel(&self, address: String, credential: Option<Secret>) -> LocalFuture<'_, io::Result<Box<dyn Channel + '_>>> {
        Box::pin(async move {
            let tls = match credential {
                Some(text) => Some(Identity::read(&text.0).and_then(|identity| identity.connector()).map_err(io::Error::other)?),
                None => self.0.as_ref().filter(|pool| *pool.guard.borrow() != Guard::Open).map(|pool| pool.connector.clone()),
            };
            let mut stream = Stream::Tcp(tcp::connect(&address).await?);
            if let Some(tls) = tls {
                stream = tls.connect(&address, stream).await.map_err(explain)?;
            }
            stream.write_all(&[&Preface::Management.bytes()[..], &encode(0, &[], 0)].concat()).await?;
            Ok(Box::new(stream) as Box<dyn Channel>)
        })
    }

    fn link(&self, address: &str, node: NodeId, hello: BrickHello, on_event: Box<dyn Fn(LinkEvent)>) -> Box<dyn PeerLink> {
        let hello = postcard::to_vec(&hello).expect("plain data").into();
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

impl Channel for Stream {
    fn call(&mut self, request: Vec<u8>) -> LocalFuture<'_, io::Result<Bytes>> {
        Box::pin(async move {
            let frame = encode(1, &within_frame("request", request).map_err(io::Error::other)?, 0);
            self.write_all(&frame).await?;
            self.flush().await?;
            let closed =
                |e: io::Error| if e.kind() == io::ErrorKind::UnexpectedEof { io::Error::other("the connection was closed") } else { e };
            Ok(greet_back(self).await.map_err(closed)?.head)
        })
    }
}

impl PeerLink for Link {
    fn send(&self, Message { id, head, payload }: Message) {
        Link::send(self, Frame { id, head, payload });
    }
}
