//! The asking side, for threads that may block: answers are read in the order of the requests, or by id on a
//! [shared](Connection::try_clone) connection.
//!
//! A FUSE worker sends straight from the kernel's request buffer and reads straight into the answer's, so
//! that no other thread and no copy lies between. Over TLS there is the one copy that encryption makes.

use crate::frame::{HEADER_BYTES, Header, Preface, encode};
use crate::identity::explain;
use crate::tcp::{self, SilenceLimit};
use crate::tls::Connector;
use brickraft_driver::buffer::Buffer;
use bytes::{Bytes, BytesMut};
use rustls::ClientConnection;
use std::io::{self, BufReader, IoSlice, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How often a waiting call asks whether it shall go on waiting.
const WAIT_SLICE: Duration = Duration::from_millis(200);
/// A socket's timeout can end early by one tick of the kernel's clock.
const TICK_MAX: Duration = Duration::from_millis(10);
/// Small answers are read with one system call of this size.
const READ_BYTES: usize = 8 << 10;

/// What lies below a connection.
#[derive(Debug)]
enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
    Tls(Arc<Mutex<ClientConnection>>, TcpStream),
}

fn lock(tls: &Mutex<ClientConnection>) -> MutexGuard<'_, ClientConnection> {
    tls.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Reads only what has already arrived.
struct Arrived<'a>(&'a TcpStream);

impl Read for Arrived<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        Ok(rustix::net::recv(self.0, into, rustix::net::RecvFlags::DONTWAIT)?.0)
    }
}

/// Waits for the socket without the lock, which the sending thread needs.
fn read_shared(shared: &Mutex<ClientConnection>, stream: &TcpStream, into: &mut [u8]) -> io::Result<usize> {
    loop {
        let mut tls = lock(shared);
        match tls.reader().read(into) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
            result => return result,
        }
        match tls.read_tls(&mut Arrived(stream)) {
            Ok(_) => _ = tls.process_new_packets().map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?,
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                drop(tls);
                stream.peek(&mut [0])?;
            }
            Err(e) => return Err(e),
        }
    }
}

impl Read for Socket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.read(into),
            Self::Unix(stream) => stream.read(into),
            Self::Tls(tls, stream) if Arc::strong_count(tls) > 1 => read_shared(tls, stream, into).map_err(explain),
            Self::Tls(tls, stream) => rustls::Stream::new(&mut *lock(tls), stream).read(into).map_err(explain),
        }
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => stream.write_vectored(slices),
            Self::Unix(stream) => stream.write_vectored(slices),
            Self::Tls(tls, stream) => rustls::Stream::new(&mut *lock(tls), stream).write_vectored(slices).map_err(explain),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            // The kernel keeps nothing back.
            Self::Tcp(_) | Self::Unix(_) => Ok(()),
            Self::Tls(tls, stream) => rustls::Stream::new(&mut *lock(tls), stream).flush().map_err(explain),
        }
    }
}

/// Shakes hands within `timeout`.
fn shake(mut tls: ClientConnection, mut stream: TcpStream, timeout: Duration) -> io::Result<Socket> {
    let started = Instant::now();
    while tls.is_handshaking() {
        match tls.complete_io(&mut stream) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock && started.elapsed() < timeout => {}
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Err(io::ErrorKind::TimedOut.into()),
            result => drop(result.map_err(explain)?),
        }
    }
    Ok(Socket::Tls(Arc::new(Mutex::new(tls)), stream))
}

/// Hears why a read or write has moved nothing, and ends the call by an error.
type Wait<'a> = &'a mut dyn FnMut(io::Error) -> io::Result<()>;

/// Waits for as long as `go_on` says, which is told the time since now.
fn patiently(mut go_on: impl FnMut(Duration) -> bool) -> impl FnMut(io::Error) -> io::Result<()> {
    let started = Instant::now();
    move |e| match e.kind() {
        io::ErrorKind::Interrupted => Ok(()),
        // The kernel has ended the connection. To callers, `TimedOut` means that their own time is up.
        io::ErrorKind::TimedOut => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the host has stopped answering")),
        io::ErrorKind::WouldBlock if go_on(started.elapsed()) => Ok(()),
        io::ErrorKind::WouldBlock => Err(io::ErrorKind::TimedOut.into()),
        _ => Err(e),
    }
}

/// A connection for requests and answers.
#[derive(Debug)]
pub struct Connection {
    stream: BufReader<Socket>,
    /// The numbers of the last request, and of the last one that was answered.
    sent: u64,
    answered: u64,
    /// What the server said last by itself.
    heard: u64,
    /// The socket's timeout for reads.
    wait_slice: Duration,
}

impl Connection {
    /// Connects to the first of `address`'s addresses that answers within `timeout`.
    ///
    /// # Errors
    /// The last attempt's.
    pub fn open(address: &str, preface: Preface, hello: &[u8], timeout: Duration) -> io::Result<Self> {
        Self::open_with(address, None, preface, hello, timeout)
    }

    /// The same, over TLS where there is a connector.
    ///
    /// # Errors
    /// The last attempt's; `PermissionDenied` when a certificate is refused.
    pub fn open_with(address: &str, tls: Option<&Connector>, preface: Preface, hello: &[u8], timeout: Duration) -> io::Result<Self> {
        let mut last = io::Error::new(io::ErrorKind::NotFound, format!("{address}: no such host"));
        let limit = if preface == Preface::Management { SilenceLimit::LONG } else { SilenceLimit::SHORT };
        for addr in crate::resolver::resolve(address)? {
            match Self::open_one(address, addr, tls, timeout, limit).and_then(|socket| Self::begin(socket, preface, hello)) {
                Ok(c) => return Ok(c),
                Err(e) => last = e,
            }
        }
        Err(last)
    }

    /// A connection over a Unix socket.
    ///
    /// # Errors
    /// The socket's own.
    pub fn over_unix(stream: UnixStream, preface: Preface, hello: &[u8], timeout: Duration) -> io::Result<Self> {
        stream.set_read_timeout(Some(WAIT_SLICE))?;
        stream.set_write_timeout(Some(timeout.min(WAIT_SLICE)))?;
        Self::begin(Socket::Unix(stream), preface, hello)
    }

    fn open_one(address: &str, addr: SocketAddr, tls: Option<&Connector>, timeout: Duration, limit: SilenceLimit) -> io::Result<Socket> {
        let stream = TcpStream::connect_timeout(&addr, timeout)?;
        tcp::configure(&stream, limit)?;
        stream.set_read_timeout(Some(WAIT_SLICE))?;
        stream.set_write_timeout(Some(WAIT_SLICE))?;
        match tls {
            None => Ok(Socket::Tcp(stream)),
            Some(tls) => shake(tls.begin(address)?, stream, timeout),
        }
    }

    fn begin(mut socket: Socket, preface: Preface, hello: &[u8]) -> io::Result<Self> {
        let mut first = preface.bytes().to_vec();
        first.extend_from_slice(&encode(0, hello, 0));
        socket.write_all(&first)?;
        socket.flush()?;
        Ok(Self { stream: BufReader::with_capacity(READ_BYTES, socket), sent: 0, answered: 0, heard: 0, wait_slice: WAIT_SLICE })
    }

    /// Sends a request and waits for its answer. `go_on` is asked five times a second; when it says no,
    /// the call ends with `TimedOut`. After any error the connection is of no more use.
    ///
    /// # Errors
    /// The connection's own, `TimedOut`, `InvalidData` for nonsense.
    pub fn call(&mut self, head: &[u8], payload: &[u8], go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<(Bytes, Bytes)> {
        let mut wait = patiently(go_on);
        self.write_request(head, payload, &mut wait)?;
        self.read_answer(&mut wait)
    }

    /// The first half of [`Self::call`]. More requests may be sent before this one's answer is received.
    ///
    /// # Errors
    /// As there.
    pub fn send_request(&mut self, head: &[u8], payload: &[u8], go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<()> {
        self.write_request(head, payload, &mut patiently(go_on))
    }

    /// The second half of [`Self::call`], for the oldest request without an answer.
    ///
    /// # Errors
    /// As there.
    pub fn receive_answer(&mut self, go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<(Bytes, Bytes)> {
        self.read_answer(&mut patiently(go_on))
    }

    /// The same for a request without a payload. The answer's goes to the start of `into`, and its length is told. `go_on` gets the time
    /// since the last byte, because a busy link is no sign of a dead server.
    ///
    /// # Errors
    /// As [`Self::call`]; `InvalidData` when it does not fit.
    pub fn call_into(&mut self, head: &[u8], into: &mut [u8], go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<(Bytes, usize)> {
        self.write_request(head, &[], &mut patiently(&mut *go_on))?;
        let (head, len) = self.read_answer_head(&mut patiently(&mut *go_on))?;
        let too_long = || io::Error::new(io::ErrorKind::InvalidData, format!("a response of {len} bytes is larger than requested"));
        self.receive_payload(into.get_mut(..len).ok_or_else(too_long)?, go_on)?;
        Ok((head, len))
    }

    /// A second handle, which only sends, while this one only receives.
    ///
    /// # Errors
    /// dup(2)'s.
    pub fn try_clone(&self) -> io::Result<Self> {
        let socket = match self.stream.get_ref() {
            Socket::Tcp(stream) => Socket::Tcp(stream.try_clone()?),
            Socket::Unix(stream) => Socket::Unix(stream.try_clone()?),
            Socket::Tls(tls, stream) => Socket::Tls(Arc::clone(tls), stream.try_clone()?),
        };
        Ok(Self { stream: BufReader::with_capacity(0, socket), ..*self })
    }

    /// Waits for the next response to any request. Returns its id, its head, and the length of the payload that must be received next.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub fn receive_head(&mut self, go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<(u64, Bytes, usize)> {
        self.read_head(&mut patiently(go_on)).map(|(header, head)| (header.id, head, header.payload_len))
    }

    /// Receives that payload into a buffer of its length. `go_on` gets the time since the last byte.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub fn receive_payload(&mut self, mut into: &mut [u8], go_on: &mut dyn FnMut(Duration) -> bool) -> io::Result<()> {
        while !into.is_empty() {
            let read = self.read_some(into, &mut patiently(&mut *go_on))?;
            into = &mut into[read..];
        }
        Ok(())
    }

    fn write_request(&mut self, head: &[u8], payload: &[u8], wait: Wait<'_>) -> io::Result<()> {
        self.sent += 1;
        self.send(&encode(self.sent, head, payload.len()), payload, wait)
    }

    fn read_answer(&mut self, wait: Wait<'_>) -> io::Result<(Bytes, Bytes)> {
        let (head, len) = self.read_answer_head(wait)?;
        Ok((head, self.receive(len, wait)?))
    }

    /// The answer's head, and the length of the payload that is to be read next.
    fn read_answer_head(&mut self, wait: Wait<'_>) -> io::Result<(Bytes, usize)> {
        self.answered += 1;
        let id = self.answered;
        let (header, head) = self.read_head(wait)?;
        if header.id != id {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("answer to request {}, expected {id}", header.id)));
        }
        Ok((head, header.payload_len))
    }

    /// Waits for what the other side says by itself.
    ///
    /// # Errors
    /// The connection's own, `TimedOut` after `patience`, `InvalidData` for nonsense.
    pub fn listen(&mut self, patience: Duration) -> io::Result<Bytes> {
        // Nothing else can end this wait, so a quiet connection need not wake its thread five times a second.
        if std::mem::replace(&mut self.wait_slice, patience) != patience {
            let slice = Some(patience + TICK_MAX);
            match self.stream.get_ref() {
                Socket::Tcp(stream) | Socket::Tls(_, stream) => stream.set_read_timeout(slice)?,
                Socket::Unix(stream) => stream.set_read_timeout(slice)?,
            }
        }
        let mut wait = patiently(|waited| waited < patience);
        let (header, head) = self.read_head(&mut wait)?;
        self.receive(header.payload_len, &mut wait)?;
        self.heard = header.id;
        Ok(head)
    }

    /// Answers the server's last frame.
    ///
    /// # Errors
    /// The connection's own.
    pub fn heard(&mut self, head: &[u8]) -> io::Result<()> {
        self.send(&encode(self.heard, head, 0), &[], &mut patiently(|_| false))
    }

    fn send(&mut self, head: &[u8], payload: &[u8], wait: Wait<'_>) -> io::Result<()> {
        let (stream, mut parts) = (self.stream.get_mut(), [IoSlice::new(head), IoSlice::new(payload)]);
        let mut rest = &mut parts[..];
        while !rest.is_empty() {
            match stream.write_vectored(rest) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(n) => IoSlice::advance_slices(&mut rest, n),
                Err(e) => wait(e)?,
            }
        }
        while let Err(e) = stream.flush() {
            wait(e)?;
        }
        Ok(())
    }

    fn read_head(&mut self, wait: Wait<'_>) -> io::Result<(Header, Bytes)> {
        let mut header = [0; HEADER_BYTES];
        self.read_exact(&mut header, wait)?;
        let header = Header::parse(&header)?;
        let head = self.receive(header.head_len, wait)?;
        header.check(&head)?;
        Ok((header, head))
    }

    fn receive(&mut self, len: usize, wait: Wait<'_>) -> io::Result<Bytes> {
        if let Some(mut buffer) = Buffer::take(len) {
            return self.read_exact(buffer.as_mut(), wait).map(|()| Bytes::from_owner(buffer));
        }
        let mut bytes = BytesMut::zeroed(len);
        self.read_exact(&mut bytes, wait)?;
        Ok(bytes.freeze())
    }

    fn read_exact(&mut self, mut into: &mut [u8], wait: Wait<'_>) -> io::Result<()> {
        while !into.is_empty() {
            let read = self.read_some(into, wait)?;
            into = &mut into[read..];
        }
        Ok(())
    }

    fn read_some(&mut self, into: &mut [u8], wait: Wait<'_>) -> io::Result<usize> {
        loop {
            match self.stream.read(into) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(n) => return Ok(n),
                Err(e) => wait(e)?,
            }
        }
    }
}
