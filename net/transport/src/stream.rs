//! The sockets that we speak through, as one type: TCP or Unix, plain or TLS.

use crate::tcp::{SilenceLimit, configure};
use std::io;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream, tcp, unix};
use tokio_rustls::TlsStream;

/// Where connections come in.
#[derive(Debug)]
pub enum Listener {
    /// A port.
    Tcp(TcpListener),
    /// A socket in the file system; whoever made it also takes it away.
    Unix(UnixListener),
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        Self::Tcp(listener)
    }
}

impl From<UnixListener> for Listener {
    fn from(listener: UnixListener) -> Self {
        Self::Unix(listener)
    }
}

impl Listener {
    /// The next connection; a TCP one is [configured](configure).
    ///
    /// # Errors
    /// The socket's own: too many open files, a connection that was given up.
    pub async fn accept(&self) -> io::Result<Stream> {
        match self {
            Self::Tcp(listener) => {
                let (stream, _) = listener.accept().await?;
                configure(&stream, SilenceLimit::LONG)?;
                Ok(Stream::Tcp(stream))
            }
            Self::Unix(listener) => listener.accept().await.map(|(stream, _)| Stream::Unix(stream)),
        }
    }
}

/// One connection.
#[derive(Debug)]
pub enum Stream {
    /// Over TCP.
    Tcp(TcpStream),
    /// Over a Unix socket.
    Unix(UnixStream),
    /// TLS over one of the others.
    Tls(Box<TlsStream<Box<Stream>>>),
}

impl Stream {
    /// Where it comes from, as far as one can say.
    #[must_use]
    pub fn peer_addr(&self) -> String {
        match self {
            Self::Tcp(stream) => stream.peer_addr().map_or_else(|_| "unknown".into(), |address| address.to_string()),
            Self::Unix(_) => "a Unix socket".into(),
            Self::Tls(stream) => stream.get_ref().0.peer_addr(),
        }
    }

    /// The certificate that the other side has shown and that was verified, in DER.
    #[must_use]
    pub fn peer_certificate(&self) -> Option<&[u8]> {
        match self {
            Self::Tls(stream) => stream.get_ref().1.peer_certificates().and_then(<[_]>::first).map(AsRef::as_ref),
            Self::Tcp(_) | Self::Unix(_) => None,
        }
    }

    /// Registers the socket with this thread's runtime. Otherwise the thread that accepted it would have to relay every wake-up.
    pub(crate) fn register_here(&mut self) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => *stream = TcpStream::from_std(stream.as_fd().try_clone_to_owned()?.into())?,
            Self::Unix(stream) => *stream = UnixStream::from_std(stream.as_fd().try_clone_to_owned()?.into())?,
            Self::Tls(stream) => stream.get_mut().0.register_here()?,
        }
        Ok(())
    }

    /// Both directions by themselves. Only those of TLS share a lock.
    #[must_use]
    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        match self {
            Self::Tcp(stream) => {
                let (read, write) = stream.into_split();
                (ReadHalf::Tcp(read), WriteHalf::Tcp(write))
            }
            Self::Unix(stream) => {
                let (read, write) = stream.into_split();
                (ReadHalf::Unix(read), WriteHalf::Unix(write))
            }
            Self::Tls(stream) => {
                let (read, write) = tokio::io::split(stream);
                (ReadHalf::Tls(read), WriteHalf::Tls(write))
            }
        }
    }
}

/// What a connection says to us.
#[derive(Debug)]
#[allow(missing_docs, reason = "as in `Stream`")]
pub enum ReadHalf {
    Tcp(tcp::OwnedReadHalf),
    Unix(unix::OwnedReadHalf),
    Tls(tokio::io::ReadHalf<Box<TlsStream<Box<Stream>>>>),
}

/// What we say on a connection.
#[derive(Debug)]
#[allow(missing_docs, reason = "as in `Stream`")]
pub enum WriteHalf {
    Tcp(tcp::OwnedWriteHalf),
    Unix(unix::OwnedWriteHalf),
    Tls(tokio::io::WriteHalf<Box<TlsStream<Box<Stream>>>>),
}

/// Calls a method on whatever socket it is.
macro_rules! each {
    ($kind:ident, $stream:expr, $s:ident => $call:expr) => {
        match $stream {
            $kind::Tcp($s) => $call,
            $kind::Unix($s) => $call,
            $kind::Tls($s) => $call,
        }
    };
}

macro_rules! reads {
    ($kind:ident) => {
        impl AsyncRead for $kind {
            fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
                each!($kind, self.get_mut(), s => Pin::new(s).poll_read(cx, out))
            }
        }
    };
}

macro_rules! writes {
    ($kind:ident) => {
        impl AsyncWrite for $kind {
            fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
                each!($kind, self.get_mut(), s => Pin::new(s).poll_write(cx, bytes))
            }

            fn poll_write_vectored(self: Pin<&mut Self>, cx: &mut Context<'_>, slices: &[io::IoSlice<'_>]) -> Poll<io::Result<usize>> {
                each!($kind, self.get_mut(), s => Pin::new(s).poll_write_vectored(cx, slices))
            }

            fn is_write_vectored(&self) -> bool {
                each!($kind, self, s => s.is_write_vectored())
            }

            fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                each!($kind, self.get_mut(), s => Pin::new(s).poll_flush(cx))
            }

            fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
                each!($kind, self.get_mut(), s => Pin::new(s).poll_shutdown(cx))
            }
        }
    };
}

reads!(Stream);
writes!(Stream);
reads!(ReadHalf);
writes!(WriteHalf);
