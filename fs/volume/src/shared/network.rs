//! The way to the servers: all that the client needs of a network.

use crate::config::record::VolumeView;
use brickraft_vocabulary::fop::{Gfid, StatFs};
use brickraft_vocabulary::session::HeartbeatHello;
use brickraft_vocabulary::wire::{ClientHello, NoticeHello, SessionHello};
use bytes::Bytes;
use std::fmt::Debug;
use std::io;
use std::time::Duration;

/// How long a server holds back the answer to [`Network::watch`].
pub const WATCH: Duration = Duration::from_secs(2);

/// Why a server did not show a volume. The texts are for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unanswered {
    /// It says no.
    #[error("{0}")]
    Refused(String),
    /// It cannot be reached, or is no server of ours.
    #[error("{0}")]
    Unreachable(String),
}

/// Reaches servers by their addresses (`host:port`). Calls come from several threads, and block.
pub trait Network: Debug + Send + Sync + 'static {
    /// What `server` knows of `volume`.
    ///
    /// # Errors
    /// Its refusal, or that it did not answer within `timeout`.
    fn view(&self, server: &str, volume: &str, timeout: Duration) -> Result<VolumeView, Unanswered>;

    /// The same, once `group` has left `epoch` or [`WATCH`] has passed. `None`: the server did not answer, or cannot do that.
    fn watch(&self, _server: &str, _volume: &str, (_group, _epoch): (usize, u64), _timeout: Duration) -> Option<VolumeView> {
        None
    }

    /// The figures of each group, as `server` has gathered them. `None`: as for [`Network::watch`].
    fn usage(&self, _server: &str, _volume: &str, _timeout: Duration) -> Option<Vec<StatFs>> {
        None
    }

    /// Where a mount of `VOLUME/DIRECTORY` begins to look: a directory that it may use, and the path from there.
    ///
    /// # Errors
    /// As [`Network::view`].
    fn entry_point(&self, _server: &str, source: &str) -> Result<(Gfid, String), Unanswered> {
        Ok((Gfid::ROOT, brickraft_vocabulary::project::split_source(source).1.into()))
    }

    /// A connection to a brick.
    ///
    /// # Errors
    /// It cannot be reached within `timeout`.
    fn connect(&self, address: &str, hello: &ClientHello, timeout: Duration) -> io::Result<Box<dyn Connection>>;

    /// A connection on which a brick's server speaks.
    ///
    /// # Errors
    /// It cannot be reached within `timeout`.
    fn notices(&self, address: &str, hello: &NoticeHello, timeout: Duration) -> io::Result<Box<dyn Notices>>;

    /// The mount's session connection with a server. Without one, idle groups keep their own connections.
    ///
    /// # Errors
    /// It cannot be reached within the time.
    fn session(&self, _address: &str, _hello: &SessionHello, _timeout: Duration) -> io::Result<Box<dyn Notices>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// A connection for heartbeats. Without one, each group renews its grant by itself.
    #[doc(hidden)]
    fn heartbeats(&self, _address: &str, _hello: &HeartbeatHello, _timeout: Duration) -> io::Result<Box<dyn Connection>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Whether a server runs on this host.
    fn is_here(&self, _address: &str) -> bool {
        false
    }

    /// A connection for direct reads.
    ///
    /// # Errors
    /// It cannot be reached within the time.
    fn connect_to_read(&self, _address: &str, _hello: &NoticeHello, _timeout: Duration) -> io::Result<Box<dyn Connection>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// A connection on which the server speaks.
pub trait Notices: Debug + Send {
    /// Waits for the next notice.
    ///
    /// # Errors
    /// The connection's own; `TimedOut` when nothing was said for `patience`.
    fn next(&mut self, patience: Duration) -> io::Result<Bytes>;

    /// Shows the server that the last notice was heard; with an empty head, that it was done as it says.
    ///
    /// # Errors
    /// The connection's own.
    fn answer(&mut self, head: &[u8]) -> io::Result<()>;
}

/// A connection to a brick.
pub trait Connection: Debug + Send {
    /// Sends a request and waits for its answer, for as long as `go_on` says so; it is told how long that took by now. After any error
    /// the connection is of no more use.
    ///
    /// # Errors
    /// The connection's own; `TimedOut` when `go_on` said no.
    fn call(&mut self, head: &[u8], payload: &[u8], go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<(Bytes, Bytes)>;

    /// The first half of `call`. More requests may be sent before this one's answer is received.
    ///
    /// # Errors
    /// As `call`. With `Unsupported` the client uses that instead.
    fn send(&mut self, _head: &[u8], _payload: &[u8], _go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The second half of `call`, for the oldest request without an answer.
    ///
    /// # Errors
    /// As `call`.
    fn receive(&mut self, _go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<(Bytes, Bytes)> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// A second handle of a new connection, so that one thread can `send` while another receives. Requests get the ids 1, 2, 3 and so on.
    ///
    /// # Errors
    /// The connection's own. With `Unsupported` the client makes no direct reads.
    fn try_clone(&self) -> io::Result<Box<dyn Connection>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Waits for the next response to any request. Returns its id, its head, and the length of the payload that must be received next.
    ///
    /// # Errors
    /// As `call`.
    fn receive_head(&mut self, _go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<(u64, Bytes, usize)> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Receives that payload into a buffer of its length. `go_on` gets the time since the last byte.
    ///
    /// # Errors
    /// As `call`.
    fn receive_payload(&mut self, _into: &mut [u8], _go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// As `call`, for a request without a payload. The answer's goes to the start of `into`, and its length is told.
    ///
    /// # Errors
    /// As `call`; `InvalidData` when it does not fit.
    fn call_into(&mut self, head: &[u8], into: &mut [u8], go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<(Bytes, usize)> {
        let (head, payload) = self.call(head, &[], go_on)?;
        into.get_mut(..payload.len()).ok_or(io::ErrorKind::InvalidData)?.copy_from_slice(&payload);
        Ok((head, payload.len()))
    }
}
