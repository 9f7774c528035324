//! The accepting side of our TCP protocols.

use crate::frame::{Frame, FrameReader, HEADER_BYTES, Preface, encode, write_some};
use crate::stream::{ReadHalf, Stream, WriteHalf};
use crate::tcp::{self, SilenceLimit};
use crate::tls::Acceptor;
use bytes::Bytes;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

/// How long a new connection may take to say what it is.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(5);
/// Frames that one write may carry.
const BATCH_FRAMES_MAX: usize = 64;
/// How every connection of TLS begins; ours begin with [`MAGIC`](crate::frame::MAGIC).
const TLS_HANDSHAKE: u8 = 0x16;

/// An accepted connection that has said what it is.
#[derive(Debug)]
pub struct Accepted {
    /// What it is for.
    pub preface: Preface,
    /// Its first message.
    pub hello: Frame,
    /// What it says from now on.
    pub frames: FrameReader<ReadHalf>,
    /// The way back.
    pub write: WriteHalf,
}

/// Meets a fresh connection: by its first byte one tells TLS from our own protocol, so that one port has both. The certificate that was
/// shown, if any, is [`Stream::peer_certificate`].
///
/// # Errors
/// The connection's own, `TimedOut`, or TLS where there is no certificate to answer with.
pub async fn meet(stream: Stream, tls: Option<&Acceptor>) -> io::Result<Stream> {
    let Stream::Tcp(tcp) = &stream else { return Ok(stream) };
    tcp::configure(tcp, SilenceLimit::LONG)?;
    let mut first = [0];
    tokio::time::timeout(PREFACE_TIMEOUT, tcp.peek(&mut first)).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
    match tls {
        _ if first[0] != TLS_HANDSHAKE => Ok(stream),
        Some(tls) => tls.accept(stream).await,
        None => Err(io::Error::new(io::ErrorKind::InvalidData, "the client uses TLS, but no certificate is configured")),
    }
}

/// Reads preface and hello of a fresh connection.
///
/// # Errors
/// The connection's own, `TimedOut`, or `InvalidData` when somebody else's protocol is spoken.
pub async fn greet(stream: Stream) -> io::Result<Accepted> {
    Ok(Greeted::read(stream).await?.split())
}

/// A connection that has said what it is, and can still move to another thread.
#[derive(Debug)]
pub struct Greeted {
    /// What it is for.
    pub preface: Preface,
    /// Its first message.
    pub hello: Frame,
    frames: FrameReader<Stream>,
}

impl Greeted {
    /// Reads preface and hello of a fresh connection.
    ///
    /// # Errors
    /// As [`greet`].
    pub async fn read(mut stream: Stream) -> io::Result<Self> {
        let first = first_bytes(&mut stream).await?;
        let (preface, hello, frames) = greeting(first, stream).await?;
        Ok(Self { preface, hello, frames })
    }

    /// For use on the thread that accepted it.
    #[must_use]
    pub fn split(self) -> Accepted {
        let mut write = None;
        let frames = self.frames.map(|stream| {
            let halves = stream.into_split();
            write = Some(halves.1);
            halves.0
        });
        Accepted { preface: self.preface, hello: self.hello, frames, write: write.expect("the closure has run") }
    }

    /// For use on the calling thread, which has another runtime than the one that accepted it.
    ///
    /// # Errors
    /// The process has no descriptor left.
    pub fn adopt(mut self) -> io::Result<Accepted> {
        self.frames.get_mut().register_here()?;
        Ok(self.split())
    }
}

/// Reads the first bytes of a fresh connection, by which one tells who speaks.
///
/// # Errors
/// The connection's own, and `TimedOut`.
pub async fn first_bytes(read: &mut (impl AsyncRead + Unpin)) -> io::Result<[u8; 8]> {
    let mut first = [0; 8];
    let all = tokio::time::timeout(PREFACE_TIMEOUT, read.read_exact(&mut first));
    all.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
    Ok(first)
}

/// As [`greet`], for a connection on which only the other side speaks, and whose [`first_bytes`] have been read.
///
/// # Errors
/// As [`greet`].
pub async fn greeting<R: AsyncRead + Unpin>(first: [u8; 8], read: R) -> io::Result<(Preface, Frame, FrameReader<R>)> {
    let preface = Preface::parse(first)?;
    let mut frames = FrameReader::new(read);
    let hello = tokio::time::timeout(PREFACE_TIMEOUT, frames.next()).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    Ok((preface, hello?.ok_or(io::ErrorKind::UnexpectedEof)?, frames))
}

/// Who takes nothing of what is sent to him for so long is hung up on.
pub const PATIENCE: Duration = Duration::from_secs(30);

/// Sends queued frames until the queue's senders are gone or the connection breaks. `sent` hears the number of each answer that has
/// gone out. The queue needs no bound of its own where the requests have one that counts these.
///
/// # Errors
/// The connection's own; `TimedOut` when the other side takes nothing for `patience`.
pub async fn answer(
    mut write: WriteHalf,
    mut frames: mpsc::UnboundedReceiver<Frame>,
    patience: Duration,
    mut sent: impl FnMut(u64, usize),
) -> io::Result<()> {
    // Most connections are silent most of the time: what is kept for them meanwhile is small.
    let (mut batch, mut parts, mut numbers) = (Vec::new(), Vec::new(), Vec::new());
    while frames.recv_many(&mut batch, BATCH_FRAMES_MAX).await > 0 {
        for frame in batch.drain(..) {
            numbers.push((frame.id, HEADER_BYTES + frame.head.len() + frame.payload.len()));
            parts.extend([encode(frame.id, &frame.head, frame.payload.len()), frame.payload]);
        }
        send(&mut write, &mut parts, patience).await?;
        parts.clear();
        numbers.drain(..).for_each(|(id, bytes)| sent(id, bytes));
    }
    Ok(())
}

/// Sends `parts` to somebody who may have stopped reading.
///
/// # Errors
/// As [`answer`].
pub async fn send(write: &mut WriteHalf, parts: &mut [Bytes], patience: Duration) -> io::Result<()> {
    let mut left = parts;
    while !left.is_empty() {
        left = tokio::time::timeout(patience, write_some(write, left)).await.map_err(|_| not_taken(patience))??;
    }
    // TLS keeps what the socket had no room for; the others have nothing to do.
    tokio::time::timeout(patience, write.flush()).await.map_err(|_| not_taken(patience))?
}

fn not_taken(patience: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("the client has not read any response for {patience:?}"))
}

/// The asking side's counterpart: waits for the one answer on a connection.
///
/// # Errors
/// The connection's own.
pub async fn greet_back(stream: impl AsyncRead + Unpin) -> io::Result<Frame> {
    FrameReader::new(stream).next().await?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::UnixStream;

    #[tokio::test]
    async fn who_takes_nothing_is_hung_up_on() {
        let (ours, theirs) = UnixStream::pair().expect("a pair of sockets");
        let (_, write) = Stream::Unix(ours).into_split();
        let (frames, queue) = mpsc::unbounded_channel();
        for id in 0..20 {
            frames.send(Frame { id, head: Bytes::new(), payload: vec![0; 1 << 20].into() }).expect("the queue is there");
        }
        let mut told = Vec::new();
        let ended = answer(write, queue, Duration::from_millis(100), |id, _| told.push(id)).await;
        assert_eq!(ended.expect_err("nobody reads").kind(), io::ErrorKind::TimedOut);
        assert!(told.is_empty(), "none of them has gone out: {told:?}");
        drop(theirs);
    }

    #[tokio::test]
    async fn a_slow_reader_gets_all() {
        let (ours, theirs) = UnixStream::pair().expect("a pair of sockets");
        let (_, write) = Stream::Unix(ours).into_split();
        let (frames, queue) = mpsc::unbounded_channel();
        for id in 0..100 {
            frames.send(Frame { id, head: Bytes::new(), payload: vec![id as u8; 10_000].into() }).expect("the queue is there");
        }
        drop(frames);
        let (mut told, mut reader) = (Vec::new(), FrameReader::new(theirs));
        let all = async {
            let mut read = 0;
            while let Some(frame) = reader.next().await.expect("a frame") {
                assert_eq!((frame.id, frame.payload.len()), (read, 10_000));
                read += 1;
                if read % 10 == 0 {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
            read
        };
        let (ended, read) = tokio::join!(answer(write, queue, Duration::from_secs(5), |id, bytes| told.push((id, bytes))), all);
        ended.expect("all is taken");
        assert_eq!(read, 100);
        assert_eq!(told, (0..100).map(|id| (id, HEADER_BYTES + 10_000)).collect::<Vec<_>>());
    }
}
