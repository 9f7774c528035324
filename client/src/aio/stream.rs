//! Tokio's I/O traits for an open file.
//!
//! One call at a time runs on the pool. It belongs to the stream and not to a future, so a cancelled future loses nothing.
//!
//! [`File`] cannot implement the traits itself. Its `read`, `write_all` and `seek` would hide the methods of tokio's extension traits,
//! and on a `&mut File` or a `Box<File>` those would hide its own, which would break existing callers.

use super::File;
use super::file::filled;
use super::writes::WriteResult;
use crate::Metadata;
use brickraft_vocabulary::fop::PAYLOAD_BYTES_MAX;
use bytes::Bytes;
use std::convert::identity;
use std::future::poll_fn;
use std::io::{self, IoSlice, Read, Seek, SeekFrom, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncSeek, AsyncWrite, ReadBuf};
use tokio::sync::oneshot::{self, Receiver};

/// An open file that implements [`AsyncRead`], [`AsyncWrite`] and [`AsyncSeek`], like `tokio::fs::File`. See [`File::into_stream`].
///
/// - A write returns once it has copied up to 1 MiB, and continues in the background. All later calls on the stream wait for it.
/// - If that write fails, the next write, flush or shutdown reports the error, or any method below. Reads and seeks do not.
/// - A flush makes the data visible to other files and clients. Neither it nor a shutdown syncs or closes the file.
/// - A cancelled `read` has consumed nothing, and a cancelled `write` has written nothing. A cancelled seek may take effect.
/// - After a drop the last write still runs. [`Client::sync`](super::Client::sync) and [`Client::close`](super::Client::close) wait for
///   it, and return an error that the stream has not reported.
///
/// ```no_run
/// use tokio::io::{AsyncBufReadExt, BufReader};
///
/// # async fn example(client: brickraft_client::aio::Client, mut socket: tokio::net::TcpStream) -> std::io::Result<()> {
/// let mut upload = client.create("upload").await?.into_stream();
/// tokio::io::copy(&mut socket, &mut upload).await?;
/// upload.sync_all().await?;
/// upload.close().await?;
/// let first_line = BufReader::new(client.open("upload").await?.into_stream()).lines().next_line().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct FileStream {
    running: Option<Call>,
    /// Starts when `running` has ended.
    next_seek: Option<SeekFrom>,
    /// What a read has fetched and no caller has taken. The file's position is ahead of the stream's by its length.
    unread: Bytes,
    /// Invariant: no write starts until this is reported.
    last_write: Option<WriteResult>,
    file: File,
}

#[derive(Debug)]
enum Call {
    Read(Receiver<io::Result<Vec<u8>>>),
    Write(Receiver<WriteResult>),
    Seek(Receiver<io::Result<u64>>),
}

/// The result of a read or a seek. It is discarded if the caller has gone on to another kind of call.
enum Ended {
    Read(io::Result<()>),
    Seek(io::Result<u64>),
}

fn poll_result<T>(result: &mut Receiver<T>, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
    Pin::new(result).poll(cx).map_err(|_| io::Error::other("the operation panicked"))
}

impl FileStream {
    pub(super) fn new(file: File) -> Self {
        Self { running: None, next_seek: None, unread: Bytes::new(), last_write: None, file }
    }

    /// Flushes the stream, and returns its file at the stream's position, for locks and all other calls.
    pub async fn file(&mut self) -> io::Result<&File> {
        poll_fn(|cx| self.poll_idle(cx)).await;
        if !self.unread.is_empty() {
            poll_fn(|cx| Pin::new(&mut *self).poll_complete(cx)).await?;
        }
        self.report_write().map(|()| &self.file)
    }

    /// Flushes the stream, and calls [`File::sync_all`].
    pub async fn sync_all(&mut self) -> io::Result<()> {
        self.file().await?.sync_all().await
    }

    /// Flushes the stream, and calls [`File::sync_data`].
    pub async fn sync_data(&mut self) -> io::Result<()> {
        self.file().await?.sync_data().await
    }

    /// Flushes the stream, and calls [`File::set_len`]. The position stays.
    pub async fn set_len(&mut self, size: u64) -> io::Result<()> {
        self.file().await?.set_len(size).await
    }

    /// Flushes the stream, and calls [`File::metadata`].
    pub async fn metadata(&mut self) -> io::Result<Metadata> {
        self.file().await?.metadata().await
    }

    /// Flushes the stream, and calls [`File::close`] even if that fails.
    pub async fn close(mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_idle(cx)).await;
        let closed = self.file.close().await;
        self.last_write.map_or(Ok(()), WriteResult::report).and(closed)
    }

    fn report_write(&mut self) -> io::Result<()> {
        self.last_write.take().map_or(Ok(()), WriteResult::report)
    }

    /// Runs `call` at the stream's position, and `finish` on its result. `guard` is dropped after the delivery.
    fn start<T, U: Send + 'static>(
        &mut self,
        call: impl FnOnce(&crate::File) -> io::Result<T> + Send + 'static,
        finish: impl FnOnce(io::Result<T>) -> U + Send + 'static,
        guard: impl Send + 'static,
    ) -> Receiver<U> {
        let (file, unread) = (Arc::clone(self.file.blocking()), std::mem::take(&mut self.unread).len() as i64);
        let (done, result) = oneshot::channel();
        let job = move || {
            let result = finish((&*file).seek_relative(-unread).and_then(|()| call(&file)));
            // `close` must find the file unshared.
            drop(file);
            drop(done.send(result));
            drop(guard);
        };
        // The thread that opened the file still exists, so this cannot fail.
        let _ = self.file.pool().spawn(Box::new(job));
        result
    }

    /// Waits until no call runs or is due.
    fn poll_idle(&mut self, cx: &mut Context<'_>) -> Poll<Option<Ended>> {
        loop {
            let ended = match &mut self.running {
                None => None,
                Some(Call::Read(data)) => Some(Ended::Read(ready!(poll_result(data, cx)).flatten().map(|data| self.unread = data.into()))),
                Some(Call::Seek(position)) => Some(Ended::Seek(ready!(poll_result(position, cx)).flatten())),
                Some(Call::Write(result)) => {
                    self.last_write = Some(ready!(poll_result(result, cx)).unwrap_or_else(|e| self.file.pool().writes.track(Err(e))));
                    None
                }
            };
            self.running = None;
            let Some(to) = self.next_seek.take() else { return Poll::Ready(ended) };
            self.running = Some(Call::Seek(self.start(move |mut file| file.seek(to), identity, ())));
        }
    }
}

impl AsyncRead for FileStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let len = buffer.remaining().min(PAYLOAD_BYTES_MAX);
        if len == 0 {
            return Poll::Ready(Ok(()));
        }
        loop {
            match ready!(self.poll_idle(cx)) {
                Some(Ended::Read(result)) => break result?,
                _ if !self.unread.is_empty() => break,
                _ => {
                    let read = move |mut file: &crate::File| filled(vec![0; len], |data| file.read(data));
                    self.running = Some(Call::Read(self.start(read, identity, ())));
                }
            }
        }
        let count = len.min(self.unread.len());
        buffer.put_slice(&self.unread.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for FileStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        ready!(self.as_mut().poll_flush(cx))?;
        let mut data = Vec::new();
        for slice in slices {
            data.extend_from_slice(&slice[..slice.len().min(PAYLOAD_BYTES_MAX - data.len())]);
        }
        let count = data.len();
        if count > 0 {
            let writes = self.file.pool().writes.clone();
            let running = writes.begin();
            let result = self.start(move |mut file| file.write_all(&data), move |result| writes.track(result), running);
            self.running = Some(Call::Write(result));
        }
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_idle(cx));
        Poll::Ready(self.report_write())
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}

impl AsyncSeek for FileStream {
    /// A read or a write may still be running: `BufReader` and `BufWriter` do not wait for it.
    fn start_seek(mut self: Pin<&mut Self>, to: SeekFrom) -> io::Result<()> {
        if self.next_seek.is_some() {
            return Err(io::Error::other("another seek is pending; call poll_complete before start_seek"));
        }
        self.next_seek = Some(to);
        Ok(())
    }

    fn poll_complete(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<u64>> {
        loop {
            if let Some(Ended::Seek(position)) = ready!(self.poll_idle(cx)) {
                return Poll::Ready(position);
            }
            self.next_seek = Some(SeekFrom::Current(0));
        }
    }
}
