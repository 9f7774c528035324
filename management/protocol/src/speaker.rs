//! As whom one speaks to a server's brick port, and the connections that a server's tasks make to other servers.

use crate::protocol::Ask;
use brickraft_client::net::speaker::connector;
pub use brickraft_client::net::speaker::{CREDENTIAL, Credential, Speaker, socket_name};
use brickraft_net_transport::identity::{Pool, explain, first_contact};
use brickraft_net_transport::stream::Stream;
use brickraft_net_transport::tcp;
use std::cell::RefCell;
use std::io;

thread_local! {
    /// The server whose thread this is: each has one of its own for bricks and management.
    static SERVER: RefCell<Option<Pool>> = const { RefCell::new(None) };
}

/// From now on this thread's questions are those of the server that `pool` belongs to.
pub fn speak_for(pool: Pool) {
    SERVER.set(Some(pool));
}

pub(crate) fn current() -> Option<Pool> {
    SERVER.with_borrow(Clone::clone)
}

/// Connects a task to `address`, as the server whose thread this is.
///
/// # Errors
/// The connection's own; `PermissionDenied` when a certificate is refused.
pub async fn connect(address: &str, ask: &Ask) -> io::Result<Stream> {
    connect_as(current().as_ref(), address, ask).await
}

/// The same as the server that `pool` belongs to, or as anybody.
pub(crate) async fn connect_as(pool: Option<&Pool>, address: &str, ask: &Ask) -> io::Result<Stream> {
    let tls = match ask {
        // It goes to servers that are of no cluster of ours yet, too, and tells nothing.
        Ask::Whoami | Ask::Join(_) => None,
        // It carries a secret to one.
        Ask::Entrust(_) => Some(first_contact().map_err(io::Error::other)?),
        _ => pool.and_then(connector),
    };
    let stream = tcp::connect(address).await?;
    match tls {
        None => Ok(Stream::Tcp(stream)),
        Some(tls) => tls.connect(address, Stream::Tcp(stream)).await.map_err(explain),
    }
}
