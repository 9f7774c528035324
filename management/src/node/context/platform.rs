//! What management needs of its machine. [`super::local`] implements it for a real one, and the simulator for its own.

use crate::protocol::{Ask, AskError, DiskDetail, Secret, Taken, answer_within, decode};
use crate::records::{BrickRecord, ClusterView};
use crate::recovery::{Examined, Label};
use anyhow::Result;
use brickraft_brick::replica::BrickId;
use brickraft_brick::store::BrickMeta;
use brickraft_driver::LocalFuture;
use brickraft_engine::types::{NodeId, Time};
pub use brickraft_net::link::LinkEvent;
use brickraft_server::{Message, Replica};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::wire::BrickHello;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::io;
use std::path::Path;
use std::time::Duration;

/// The directories of bricks. Every method may block for as long as a disk hangs, so none is called on the management thread.
/// Error texts are for the operator.
pub trait Disks: Send + Sync {
    /// Makes `path` the empty brick `meta`. `force` allows the root file system; the result tells whether the brick is on it.
    ///
    /// # Errors
    /// The directory is not suitable.
    fn create(&self, path: &Path, meta: BrickMeta, force: bool) -> Result<bool>;

    /// Makes `path` the brick `meta`, and keeps what a brick of the same volume has left there. With `only`, that brick must be there.
    ///
    /// # Errors
    /// The directory is in use, is not suitable, or holds something else.
    fn take(&self, path: &Path, meta: BrickMeta, only: Option<BrickId>, force: bool) -> Result<Taken>;

    /// Removes the identity of the brick `meta` from `path`, once the brick has closed. Its files stay.
    ///
    /// # Errors
    /// Another brick is there, or it is still open.
    fn release(&self, path: &Path, meta: BrickMeta) -> Result<()>;

    /// Reads the brick at `path` without locking or changing it.
    ///
    /// # Errors
    /// There is none, or it cannot be read.
    fn examine(&self, path: &Path) -> Result<Examined>;

    /// Opens the brick `meta` on the calling thread's event loop. One whose directory was emptied is created again.
    ///
    /// # Errors
    /// Its disk is missing or damaged, or another brick is there.
    fn open(&self, path: &Path, meta: BrickMeta, now: Time) -> Result<Replica, String>;

    /// Stores the volume's records in a brick.
    ///
    /// # Errors
    /// The disk's.
    fn write_label(&self, path: &Path, label: &Label) -> Result<()>;

    /// A brick's copy of its volume's quotas and schedules; `None` if it has none that can be read.
    #[doc(hidden)]
    fn read_policies(&self, _path: &Path) -> Option<String> {
        None
    }

    /// Replaces that copy atomically.
    #[doc(hidden)]
    fn write_policies(&self, _path: &Path, _copy: &str) -> Result<()> {
        Ok(())
    }

    /// Stores in a brick which part of the volume it holds, for `brick export`.
    fn write_share(&self, brick: &BrickRecord, view: &ClusterView) -> Result<()>;

    /// Raises the format level of the brick `meta` to `level`, and returns the level that it has then. Only the brick's thread calls this.
    ///
    /// # Errors
    /// The disk's, or that another brick is there.
    fn raise_format_level(&self, _path: &Path, _meta: BrickMeta, level: FormatLevel) -> Result<FormatLevel> {
        Ok(level)
    }

    /// Whether the brick holds chunks of striped files. It may read a large directory.
    fn has_chunks(&self, _path: &Path) -> bool {
        false
    }

    /// The brick has been removed from the records.
    fn forget(&self, _brick: BrickId) {}

    /// Returns when the disk below the brick at `path` has answered, even with an error.
    fn probe(&self, path: &Path);

    /// The file system below `path`.
    ///
    /// # Errors
    /// The directory is missing.
    fn detail(&self, path: &Path) -> Result<DiskDetail, String>;
}

/// A one-way connection to another brick, which reconnects by itself until it is dropped.
pub trait PeerLink {
    /// Queues a message. It is lost if the link is down or its queue is full.
    fn send(&self, message: Message);
}

/// A management connection for several requests, one at a time. After an error or a cancelled call it is of no more use.
pub trait Channel {
    /// As [`Network::ask_json`].
    fn call(&mut self, request: Vec<u8>) -> LocalFuture<'_, io::Result<Bytes>>;
}

/// Makes a new connection for each request.
struct Reconnecting<'a, N: ?Sized>(&'a N, String);

impl<N: Network + ?Sized> Channel for Reconnecting<'_, N> {
    fn call(&mut self, request: Vec<u8>) -> LocalFuture<'_, io::Result<Bytes>> {
        self.0.ask_json(&self.1, request)
    }
}

/// The way to other servers, by their addresses (`host:port`).
pub trait Network: Send + Sync {
    /// Sends a management request, and returns the JSON of `Result<Value, String>` that the server answers.
    fn ask<'a>(&'a self, address: &'a str, ask: &'a Ask) -> LocalFuture<'a, io::Result<Bytes>>;

    /// The same for an encoded request that is not an [`Ask`].
    fn ask_json<'a>(&'a self, _address: &'a str, _request: Vec<u8>) -> LocalFuture<'a, io::Result<Bytes>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }

    /// Connects as this server, or to another cluster with the text of a credential.
    fn channel(&self, address: String, credential: Option<Secret>) -> LocalFuture<'_, io::Result<Box<dyn Channel + '_>>> {
        let channel: Box<dyn Channel> = Box::new(Reconnecting(self, address));
        Box::pin(std::future::ready(if credential.is_none() { Ok(channel) } else { Err(io::ErrorKind::Unsupported.into()) }))
    }

    /// Starts a link to a brick of the server `node`, on the calling thread's event loop. `on_event` is called from a task of its own.
    fn link(&self, address: &str, node: NodeId, hello: BrickHello, on_event: Box<dyn Fn(LinkEvent)>) -> Box<dyn PeerLink>;

    /// The same network without this server's certificate.
    fn anonymous(&self) -> Box<dyn Network>;

    /// The network for a volume client that acts as this server.
    fn for_volumes(&self) -> Box<dyn brickraft_volume::network::Network>;
}

/// Sends a request over `network`, and decodes the answer.
pub(crate) async fn ask_over<T: DeserializeOwned>(network: &dyn Network, to: &str, ask: &Ask, timeout: Duration) -> Result<T, AskError> {
    decode(to, &answer_within(to, timeout, network.ask(to, ask)).await?)
}
