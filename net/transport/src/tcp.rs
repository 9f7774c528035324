//! Opens TCP connections, and bounds how long they outlive their peer.
//!
//! A host that vanishes closes no socket. By default Linux then retransmits for 15 minutes, and keeps an idle connection forever. So
//! every connection, dialled or accepted, gets keepalive probes and `TCP_USER_TIMEOUT`. The peer's kernel answers those, so a slow link
//! or a busy process breaks nothing, unless the process leaves its receive buffer full for the whole limit.

use rustix::net::sockopt;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::Duration;
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::timeout;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Long enough for the resolver to ask its second name server, which it does after 5 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(6);
/// How long one address of a name is tried alone, before the next one is tried beside it.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// How long the peer's host may acknowledge nothing before a connection fails with `TimedOut`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SilenceLimit(Duration);

impl SilenceLimit {
    /// For an end that reconnects by itself: links between servers, and mounts. The limit delays their recovery.
    pub const SHORT: Self = Self(Duration::from_secs(10));
    /// For accepted connections, where the limit only frees resources, and for requests that fail with their connection.
    pub const LONG: Self = Self(Duration::from_secs(30));

    /// The limit.
    #[must_use]
    pub const fn duration(self) -> Duration {
        self.0
    }
}

/// Sets the limit on a connection, and makes it send without delay.
///
/// # Errors
/// It is not a TCP socket.
pub fn configure(socket: impl AsFd, limit: SilenceLimit) -> io::Result<()> {
    sockopt::set_tcp_nodelay(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, limit.0 / 2)?;
    sockopt::set_tcp_keepintvl(&socket, PROBE_INTERVAL)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    // This also takes the place of the number of probes.
    Ok(sockopt::set_tcp_user_timeout(&socket, limit.0.as_millis() as u32)?)
}

/// Lets as many connections wait for a listener as `net.core.somaxconn` allows. The default is 128, and each further client waits a
/// second or longer for its SYN to be repeated. After a failover, thousands connect at once.
///
/// # Errors
/// It is not a listening socket.
#[doc(hidden)]
pub fn raise_backlog(listener: impl AsFd) -> io::Result<()> {
    Ok(rustix::net::listen(listener, i32::MAX)?)
}

/// Resolves `HOST:PORT` anew, and connects to the first of its addresses that answers, with [`SilenceLimit::LONG`].
///
/// # Errors
/// The lookup's, or that of the last address.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    connect_with(address, SilenceLimit::LONG.0, SilenceLimit::LONG).await
}

/// The same with another limit. Each address has `connect_timeout` to answer.
pub(crate) async fn connect_with(address: &str, connect_timeout: Duration, limit: SilenceLimit) -> io::Result<TcpStream> {
    let addresses = timeout(LOOKUP_TIMEOUT, lookup_host(address)).await??.collect();
    let stream = connect_to_any(addresses, connect_timeout).await?;
    configure(&stream, limit)?;
    Ok(stream)
}

/// The attempts overlap, because a name can still list the address of a vanished host.
async fn connect_to_any(addresses: Vec<SocketAddr>, connect_timeout: Duration) -> io::Result<TcpStream> {
    let (last, mut untried, mut attempts) = (addresses.last().copied(), addresses.into_iter(), JoinSet::new());
    let mut error = io::Error::new(ErrorKind::NotFound, "the name has no address");
    loop {
        if let Some(to) = untried.next() {
            attempts.spawn(async move { (to, timeout(connect_timeout, TcpStream::connect(to)).await.unwrap_or_else(|e| Err(e.into()))) });
        }
        let Ok(ended) = timeout(NEXT_ADDRESS_DELAY, attempts.join_next()).await else { continue };
        match ended.transpose()? {
            Some((_, Ok(stream))) => return Ok(stream),
            Some((to, Err(e))) if Some(to) == last => error = e,
            Some(_) => {}
            None => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn a_silent_address_does_not_hide_the_next() {
        let (silent, live) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let addresses = [&silent, &live].map(|listener| listener.local_addr().unwrap());
        // A listener with a full backlog drops SYNs.
        rustix::net::listen(&silent, 0).unwrap();
        let _queued = TcpStream::connect(addresses[0]).await.unwrap();
        let stream = timeout(Duration::from_secs(60), connect_to_any(addresses.into(), Duration::from_secs(600))).await.unwrap().unwrap();
        assert_eq!(stream.peer_addr().unwrap(), addresses[1]);
        assert_eq!(connect_to_any(vec![addresses[0]], Duration::from_millis(50)).await.unwrap_err().kind(), ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn a_process_that_is_busy_beyond_the_limit_keeps_its_connection() {
        let (listener, limit) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), SilenceLimit(Duration::from_secs(2)));
        let mut ours = connect_with(&listener.local_addr().unwrap().to_string(), Duration::from_secs(60), limit).await.unwrap();
        ours.write_u8(1).await.unwrap();
        assert!(timeout(2 * limit.0, ours.read_u8()).await.is_err(), "the connection has ended");
        let (mut theirs, _) = listener.accept().await.unwrap();
        theirs.write_u8(2).await.unwrap();
        assert_eq!(ours.read_u8().await.unwrap(), 2);
    }

    #[tokio::test]
    async fn hundreds_of_clients_connect_before_one_is_accepted() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        raise_backlog(&listener).unwrap();
        let connect = |_| std::net::TcpStream::connect_timeout(&listener.local_addr()?, LOOKUP_TIMEOUT);
        (0..300).map(connect).collect::<io::Result<Vec<_>>>().expect("no SYN is dropped");
    }
}
