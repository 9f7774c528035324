//! What the brick server needs of a network: ordered streams of messages.

use brickraft_driver::LocalFuture;
use brickraft_vocabulary::checksum::{append_trailer, payload_crc};
use brickraft_vocabulary::level::FormatLevel;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Display;
use std::fs::File;
use std::io;
use std::sync::Arc;

/// What framing adds to each message, for flow control and traffic counters.
pub const HEADER_BYTES: usize = 20;
/// Most messages fit into this, so they are encoded without a reallocation.
const HEAD_BYTES_USUAL: usize = 192;

/// One request, response or notice.
#[derive(Clone, Debug)]
pub struct Message {
    /// The request's number, which its response repeats.
    pub id: u64,
    /// The encoded message.
    pub head: Bytes,
    /// File content.
    pub payload: Bytes,
}

impl Message {
    /// A message with `head` in the wire format.
    ///
    /// # Panics
    /// If `head` is not plain data.
    pub fn encode(id: u64, head: &impl Serialize, payload: Bytes) -> Self {
        Self { id, head: brickraft_vocabulary::wire::append(head, Vec::with_capacity(HEAD_BYTES_USUAL)).into(), payload }
    }

    /// `what` names the message in the error.
    pub(crate) fn decode<T: DeserializeOwned>(&self, what: &str) -> io::Result<T> {
        postcard::from_bytes(&self.head).map_err(|e| invalid(what, e))
    }

    /// Adds the payload's checksum to the head, if the volume's level allows that. It may be `known` already.
    pub(crate) fn with_checksum(mut self, level: FormatLevel, known: Option<u32>) -> Self {
        if level >= FormatLevel::V4 && !self.payload.is_empty() {
            self.head = append_trailer(&self.head, known.unwrap_or_else(|| payload_crc(&self.payload)));
        }
        self
    }

    pub(crate) fn wire_bytes(&self) -> usize {
        HEADER_BYTES + self.head.len() + self.payload.len()
    }
}

/// The error for a message that breaks the protocol.
pub(crate) fn invalid(what: &str, why: impl Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid {what}: {why}"))
}

/// The receiving half of a connection.
pub trait Incoming {
    /// The next message; `None` when the peer has closed the connection.
    fn next(&mut self) -> LocalFuture<'_, io::Result<Option<Message>>>;
}

/// A part of a file, as the payload of a response.
#[derive(Clone, Debug)]
pub struct FileRange {
    /// The file.
    pub file: Arc<File>,
    /// Where the part begins.
    pub offset: u64,
    /// Its length in bytes.
    pub len: usize,
}

/// Pages of a file, in a form that only the transport knows.
pub type LoadedPages = Box<dyn std::any::Any>;

/// Prepares payloads that are sent without a copy. It does not use the connection, so many loads can wait for the disk at once.
pub trait PageLoader {
    /// Smaller payloads are cheaper to copy.
    fn bytes_min(&self) -> usize;

    /// `None`: the range must be copied.
    fn load(&self, range: FileRange) -> LocalFuture<'_, Option<LoadedPages>>;
}

/// The sending half of a connection.
pub trait Outgoing {
    /// Sends `messages` in order. Fails with `TimedOut` if the peer stops reading.
    fn send<'a>(&'a mut self, messages: &'a [Message]) -> LocalFuture<'a, io::Result<()>>;

    /// `None` if this connection cannot send straight from the page cache.
    fn page_loader(&self) -> Option<&'static dyn PageLoader> {
        None
    }

    /// Sends `message` with a payload from [`Outgoing::page_loader`].
    fn send_pages<'a>(&'a mut self, _message: &'a Message, _pages: LoadedPages) -> LocalFuture<'a, io::Result<()>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::Unsupported.into())))
    }

    /// Unused: replaced by [`Outgoing::page_loader`].
    fn is_zero_copy(&self, _bytes: usize) -> bool {
        false
    }

    /// Unused: replaced by [`Outgoing::send_pages`].
    fn send_file<'a>(&'a mut self, _message: &'a Message, _payload: FileRange) -> LocalFuture<'a, io::Result<bool>> {
        Box::pin(std::future::ready(Ok(false)))
    }
}

/// A connection whose greeting has been read. Dropping both halves closes it.
pub struct Connection {
    /// What the peer sends.
    pub incoming: Box<dyn Incoming>,
    /// The way back.
    pub outgoing: Box<dyn Outgoing>,
}
