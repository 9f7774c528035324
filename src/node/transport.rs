//! The brick server's connections on sockets.

use super::splice::Pages;
use brickraft_driver::{LocalFuture, task};
use brickraft_fs::server::{Connection, FileRange, Incoming, LoadedPages, Message, Outgoing, PageLoader};
use brickraft_fs::store::ColdReads;
use brickraft_net::frame::{Frame, FrameReader, HEADER_BYTES, encode};
use brickraft_net::places::Place;
use brickraft_net::server::{Accepted, PATIENCE, send};
use brickraft_net::stream::{ReadHalf, WriteHalf};
use bytes::Bytes;
use std::io;
use tokio::sync::{Semaphore, SemaphorePermit};

const _: () = assert!(HEADER_BYTES == brickraft_fs::server::HEADER_BYTES);

/// Below this size a copy costs less than a pipe and a change of threads.
const SPLICE_BYTES_MIN: usize = 256 << 10;
/// Reads that are spliced at once: each takes a thread and a pipe. Further ones are copied.
const SPLICES_MAX: usize = 64;
static SPLICES: Semaphore = Semaphore::const_new(SPLICES_MAX);
static COLD_READS: ColdReads = ColdReads::new();

/// `place` counts the connection against the limit of open files for as long as it lives.
pub(super) fn connection(accepted: Accepted, place: Place) -> Connection {
    let (incoming, outgoing) = split(accepted, place);
    Connection { incoming: Box::new(incoming), outgoing: Box::new(outgoing) }
}

pub(super) fn split(accepted: Accepted, place: Place) -> (Reader, Writer) {
    (Reader { frames: accepted.frames, _place: place }, Writer { socket: accepted.write })
}

pub(super) struct Reader {
    frames: FrameReader<ReadHalf>,
    _place: Place,
}

impl Incoming for Reader {
    fn next(&mut self) -> LocalFuture<'_, io::Result<Option<Message>>> {
        Box::pin(async { Ok(self.frames.next().await?.map(|Frame { id, head, payload }| Message { id, head, payload })) })
    }
}

pub(super) struct Writer {
    socket: WriteHalf,
}

impl Outgoing for Writer {
    fn send<'a>(&'a mut self, messages: &'a [Message]) -> LocalFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let mut parts: Vec<Bytes> = messages.iter().flat_map(|m| [encode(m.id, &m.head, m.payload.len()), m.payload.clone()]).collect();
            send(&mut self.socket, &mut parts, PATIENCE).await
        })
    }

    fn page_loader(&self) -> Option<&'static dyn PageLoader> {
        matches!(self.socket, WriteHalf::Tcp(_)).then_some(&Splicer)
    }

    fn send_pages<'a>(&'a mut self, message: &'a Message, pages: LoadedPages) -> LocalFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let Spliced { pages, len, _permit } = *pages.downcast().map_err(|_| io::ErrorKind::InvalidInput)?;
            send(&mut self.socket, &mut [encode(message.id, &message.head, len)], PATIENCE).await?;
            let WriteHalf::Tcp(socket) = &self.socket else { return Err(io::ErrorKind::Unsupported.into()) };
            pages.send(socket.as_ref(), PATIENCE).await
        })
    }
}

struct Splicer;

struct Spliced {
    pages: Pages,
    len: usize,
    _permit: SemaphorePermit<'static>,
}

impl PageLoader for Splicer {
    fn bytes_min(&self) -> usize {
        SPLICE_BYTES_MIN
    }

    fn load(&self, FileRange { file, offset, len }: FileRange) -> LocalFuture<'_, Option<LoadedPages>> {
        Box::pin(async move {
            let _permit = SPLICES.try_acquire().ok()?;
            // io_uring would hand a splice to a thread too.
            let read = move || COLD_READS.read(&file, offset, || Pages::of(&file, offset, len));
            let pages = task::blocking(read).await.ok()?.inspect_err(|e| tracing::debug!(%e, "a read cannot be spliced")).ok()?;
            Some(Box::new(Spliced { pages, len, _permit }) as LoadedPages)
        })
    }
}
