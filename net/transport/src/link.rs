//! A one-way connection to a peer that is opened again whenever it breaks.
//!
//! Messages go out in order; what was queued or under way when it broke is lost, and the owner is told so.

use crate::frame::{Frame, HEADER_BYTES, Preface, encode, seal, write_all};
use crate::stream::Stream;
use crate::tcp::{self, SilenceLimit};
use crate::tls::Connector;
use crate::traffic::PeerTraffic;
use bytes::Bytes;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

/// The bound of a link's queue, in frames; what comes on top of it is dropped, as a network would.
pub const LINK_QUEUE_MAX: usize = 8192;
/// Frames that one write may carry.
const BATCH_FRAMES_MAX: usize = 64;
/// Waits between two attempts to connect: from the first to the last, doubling.
const RETRY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));
/// How long an address may take to answer. A new attempt resolves the name again, and does not back off as TCP does.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// What happens to a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkEvent {
    /// Open, or open again.
    Up,
    /// Broken; the peer may live.
    Down,
    /// The peer's host answers and has nobody listening: the process is not there.
    Refused,
}

/// A frame as it is written: header and head, and the payload.
type Parts = (Bytes, Bytes);

/// The sending end; dropping it closes the connection.
#[derive(Debug)]
pub struct Link {
    queue: mpsc::Sender<Parts>,
    task: AbortHandle,
}

impl Link {
    /// Starts connecting to `address` (`host:port`, looked up anew each time). Must be called inside a
    /// [`tokio::task::LocalSet`] or a `LocalRuntime`. Each connection begins with `preface` and `hello`.
    pub fn start(address: String, preface: Preface, hello: Bytes, on_event: impl Fn(LinkEvent) + 'static) -> Self {
        Self::start_with(address, None, preface, hello, Arc::default(), on_event)
    }

    /// The same, over TLS where there is a connector; what is sent is counted in `traffic`.
    pub fn start_with(
        address: String,
        tls: Option<Connector>,
        preface: Preface,
        hello: Bytes,
        traffic: Arc<PeerTraffic>,
        on_event: impl Fn(LinkEvent) + 'static,
    ) -> Self {
        let (queue, frames) = mpsc::channel(LINK_QUEUE_MAX);
        let far = Far { address, tls, preface, hello, traffic };
        let task = tokio::task::spawn_local(run(far, frames, on_event)).abort_handle();
        Self { queue, task }
    }

    /// Queues a frame; false when the queue is full and the frame is lost.
    pub fn send(&self, frame: Frame) -> bool {
        self.push((encode(frame.id, &frame.head, frame.payload.len()), frame.payload))
    }

    /// The same for a message that stands behind [`HEADER_BYTES`] of room, with neither number nor payload.
    pub fn send_message(&self, room_and_head: Vec<u8>) -> bool {
        debug_assert!(room_and_head.len() >= HEADER_BYTES);
        self.push((seal(0, room_and_head, 0), Bytes::new()))
    }

    fn push(&self, parts: Parts) -> bool {
        self.queue.try_send(parts).is_ok()
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Whom a link goes to, and what is said first.
struct Far {
    address: String,
    tls: Option<Connector>,
    preface: Preface,
    hello: Bytes,
    traffic: Arc<PeerTraffic>,
}

async fn run(far: Far, mut frames: mpsc::Receiver<Parts>, on_event: impl Fn(LinkEvent)) {
    let address = &far.address;
    let (mut wait, mut told) = (RETRY.0, String::new());
    loop {
        match connect(&far).await {
            Ok(stream) => {
                wait = RETRY.0;
                told.clear();
                while frames.try_recv().is_ok() {}
                on_event(LinkEvent::Up);
                let why = pump(stream, &mut frames, &far.traffic).await;
                tracing::debug!(%address, ?why, "link closed");
                on_event(LinkEvent::Down);
                if frames.is_closed() {
                    return;
                }
            }
            Err(e) if e.kind() == io::ErrorKind::ConnectionRefused => on_event(LinkEvent::Refused),
            // What TLS says: it will say so again, and nobody else does.
            Err(e) if e.kind() == io::ErrorKind::InvalidData && e.to_string() != told => {
                told = e.to_string();
                tracing::warn!(%address, "no connection to the peer: {told}");
            }
            Err(e) => tracing::trace!(%address, %e, "link: connect"),
        }
        // These would never be sent, and can be large.
        while frames.try_recv().is_ok() {}
        tokio::time::sleep(wait).await;
        wait = (wait * 2).min(RETRY.1);
    }
}

async fn connect(far: &Far) -> io::Result<Stream> {
    let stream = tcp::connect_with(&far.address, CONNECT_TIMEOUT, SilenceLimit::SHORT).await?;
    let greet = async {
        if far.preface == Preface::Brick {
            crate::congestion::apply(&stream);
        }
        let mut stream = Stream::Tcp(stream);
        if let Some(tls) = &far.tls {
            stream = tls.connect(&far.address, stream).await?;
        }
        stream.write_all(&far.preface.bytes()).await?;
        stream.write_all(&encode(0, &far.hello, 0)).await?;
        stream.flush().await?;
        Ok(stream)
    };
    tokio::time::timeout(SilenceLimit::SHORT.duration(), greet).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Sends until the connection breaks or the owner is gone.
async fn pump(stream: Stream, frames: &mut mpsc::Receiver<Parts>, traffic: &PeerTraffic) -> io::Result<()> {
    let (mut read, mut write) = tokio::io::split(stream);
    let mut batch = Vec::with_capacity(BATCH_FRAMES_MAX);
    let mut parts = Vec::with_capacity(2 * BATCH_FRAMES_MAX);
    let mut byte = [0];
    loop {
        tokio::select! {
            // The other side never speaks; what can be read is the end.
            end = read.read(&mut byte) => return end.map(|_| ()),
            n = frames.recv_many(&mut batch, BATCH_FRAMES_MAX) => {
                if n == 0 {
                    return Ok(());
                }
                parts.clear();
                for (head, payload) in batch.drain(..) {
                    parts.push(head);
                    if !payload.is_empty() {
                        parts.push(payload);
                    }
                }
                let bytes = parts.iter().map(Bytes::len).sum();
                write_all(&mut write, &mut parts).await?;
                traffic.sent(bytes);
                // TLS keeps what the socket had no room for.
                write.flush().await?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::congestion;
    use rustix::net::sockopt::tcp_congestion;
    use tokio::net::TcpListener;

    /// The algorithms of a new link and of its other end, which a brick port has accepted.
    async fn algorithms(preface: Preface) -> [String; 2] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        congestion::apply(&listener);
        let address = listener.local_addr().unwrap().to_string();
        let far = Far { address, tls: None, preface, hello: Bytes::new(), traffic: Arc::default() };
        let Ok(Stream::Tcp(link)) = connect(&far).await else { panic!("no TCP connection") };
        [link, listener.accept().await.unwrap().0].map(|end| tcp_congestion(end).unwrap())
    }

    #[tokio::test]
    async fn bricks_use_the_selected_congestion_control() {
        let host = tcp_congestion(TcpListener::bind("127.0.0.1:0").await.unwrap()).unwrap();
        // Every kernel allows Reno to every user.
        congestion::select("reno").unwrap();
        assert!(congestion::select("unknown").is_err() && congestion::select("").is_err());
        assert_eq!(algorithms(Preface::Brick).await, ["reno"; 2]);
        assert_eq!(algorithms(Preface::Member).await[0], host);
        congestion::select("system").unwrap();
        assert_eq!(algorithms(Preface::Brick).await, [host.as_str(); 2]);
    }
}
