//! Requests that come by /dev/fuse. They go to the same dispatcher as those of the rings (`serve`). fuser does not
//! read them, because requests of rings need a parser of our own anyway.

mod readers;

use super::convert::errno;
use super::handshake::Handshake;
use super::pause::{Parked, Worker};
use super::serve::{Call, Dispatcher};
use super::wire::{Head, Numbers, Out, opcode};
use brickraft_driver::buffer::Buffer;
use brickraft_vocabulary::caller::ELSEWHERE;
use brickraft_vocabulary::fop::{Errno, PAYLOAD_BYTES_MAX};
use brickraft_vocabulary::translator::PendingRead;
use bytes::Bytes;
use fuser::{INodeNo, Session};
use readers::Readers;
use rustix::io::Errno as Os;
use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Builder, JoinHandle};

/// `fuse_in_header` and `fuse_out_header`.
pub(super) const IN_BYTES: usize = 40;
const OUT_BYTES: usize = 16;
/// The largest payload, and room for the headers.
const BUFFER_BYTES: usize = PAYLOAD_BYTES_MAX + 4096;
/// `FUSE_NOTIFY_INVAL_INODE`.
const INVALIDATE_INODE: i32 = 2;
/// `FUSE_NOTIFY_RESEND`, and `FUSE_UNIQUE_RESEND`, which marks the requests that it brings.
const RESEND: i32 = 7;
const RESENT: u64 = 1 << 63;

/// Serves a connection with so many threads, and holds the `session` of a mount that fusermount made.
/// The returned one ends after the unmount, when all of them have ended.
pub(super) fn serve(
    session: Option<Session<Handshake>>,
    device: Arc<OwnedFd>,
    dispatcher: Arc<Dispatcher>,
    threads: usize,
) -> io::Result<JoinHandle<io::Result<()>>> {
    serve_with(session, device, dispatcher, threads, false)
}

/// The same. `in_bursts` suits file systems whose requests rarely block: see [`readers`].
pub(super) fn serve_with(
    session: Option<Session<Handshake>>,
    device: Arc<OwnedFd>,
    dispatcher: Arc<Dispatcher>,
    threads: usize,
    in_bursts: bool,
) -> io::Result<JoinHandle<io::Result<()>>> {
    let (readers, worker) = (in_bursts.then(Readers::default), dispatcher.pause.worker());
    Builder::new().name("fuse".into()).spawn(move || {
        let ended = std::thread::scope(|scope| {
            let start = |n| {
                let worker = dispatcher.pause.worker();
                Builder::new().name(format!("fuse-{n}")).spawn_scoped(scope, || work(&device, &dispatcher, readers.as_ref(), worker))
            };
            let failed = |e: &io::Error| tracing::warn!(%e, "cannot start a thread to serve the kernel");
            let others: Vec<_> = (1..threads).filter_map(|n| start(n).inspect_err(failed).ok()).collect();
            let own = work(&device, &dispatcher, readers.as_ref(), worker);
            others
                .into_iter()
                .map(|thread| thread.join().unwrap_or_else(|_| Err(io::Error::other("a thread panicked"))))
                .fold(own, Result::and)
        });
        dispatcher.fs.disconnected();
        drop(session);
        ended
    })
}

/// Waits for the thread that [`serve`] returned.
pub(super) fn join(thread: JoinHandle<io::Result<()>>) -> io::Result<()> {
    thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread that served the mount panicked")))
}

fn work(device: &Arc<OwnedFd>, dispatcher: &Arc<Dispatcher>, readers: Option<&Readers>, _worker: Worker) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        if let Some(readers) = readers {
            readers.wait_for_turn();
        }
        let read = rustix::io::read(device, &mut buffer[..]);
        if let Some(readers) = readers {
            // One caller can have many READs in flight.
            let head = read.ok().and_then(|len| buffer[..len].first_chunk()).map(Head::new);
            readers.received(head.filter(|head| head.pid != 0 && head.opcode != opcode::READ).map(|head| head.pid));
        }
        match read {
            Ok(len) if len >= IN_BYTES => dispatch(device, dispatcher, &mut buffer, len, true),
            Ok(len) => return Err(io::Error::new(io::ErrorKind::InvalidData, format!("malformed FUSE request of {len} bytes"))),
            // ENOENT: the request was withdrawn.
            Err(Os::INTR | Os::AGAIN | Os::NOENT) => {}
            Err(Os::NODEV | Os::CONNABORTED) => {
                dispatcher.fs.disconnected();
                return Ok(());
            }
            Err(e) => return Err(e.into()),
        }
    }
}

/// Serves a parked request, or a read that has to block after all, in a thread of its own.
pub(super) fn replay(device: &Arc<OwnedFd>, dispatcher: &Arc<Dispatcher>, request: Bytes) {
    let (unique, worker) = (Numbers(&request).u64(8), dispatcher.pause.worker());
    let (own, dispatcher) = (Arc::clone(device), Arc::clone(dispatcher));
    let serve = move || {
        let mut buffer = vec![0; BUFFER_BYTES];
        buffer[..request.len()].copy_from_slice(&request);
        dispatch(&own, &dispatcher, &mut buffer, request.len(), false);
        drop(worker);
    };
    if let Err(e) = Builder::new().name("fuse-replay".into()).spawn(serve) {
        tracing::warn!(%e, "cannot start a thread for a parked request");
        Reply(Some((Arc::clone(device), unique))).send(Err(Errno::EIO));
    }
}

/// Has the kernel send all unanswered requests again (Linux 6.9).
pub(super) fn resend(device: &OwnedFd) -> Result<(), Os> {
    write(device, RESEND, 0, &[])
}

fn answer_later(device: &Arc<OwnedFd>, dispatcher: &Arc<Dispatcher>, call: Call<'_>, request: Bytes, mut reply: Reply) {
    let (device, own, worker) = (Arc::clone(device), Arc::clone(dispatcher), dispatcher.pause.worker());
    dispatcher.answer_later(call, move |answer| {
        if answer != Err(ELSEWHERE) {
            return reply.send(answer);
        }
        // Whoever serves it next answers it.
        reply.0.take();
        Arc::clone(&own.pause).park(Parked::Device(request.clone()), move || {
            replay(&device, &own, request);
            drop(worker);
        });
    });
}

/// A READ that is answered by its completion.
struct DeviceRead {
    device: Arc<OwnedFd>,
    dispatcher: Arc<Dispatcher>,
    request: Bytes,
    data: Buffer,
    /// Set by the submitter when it is done, and by a completion without data. The second of them serves the request.
    handoff: Arc<AtomicBool>,
    /// A pause waits for the read.
    _worker: Worker,
}

impl PendingRead for DeviceRead {
    fn buffer(&mut self) -> &mut [u8] {
        self.data.as_mut()
    }

    fn complete(self: Box<Self>, len: Option<usize>) {
        match len {
            Some(len) => Reply(Some((self.device, Numbers(&self.request).u64(8)))).send(Ok(&self.data[..len])),
            None if self.handoff.swap(true, Ordering::Relaxed) => replay(&self.device, &self.dispatcher, self.request),
            None => {}
        }
    }
}

/// False: this thread has to serve the read.
fn submit_read(device: &Arc<OwnedFd>, dispatcher: &Arc<Dispatcher>, call: Call<'_>, request: Bytes) -> bool {
    let handoff = Arc::<AtomicBool>::default();
    let read = DeviceRead {
        device: Arc::clone(device),
        dispatcher: Arc::clone(dispatcher),
        request,
        data: Buffer::for_overwrite(call.bytes()),
        handoff: Arc::clone(&handoff),
        _worker: dispatcher.pause.worker(),
    };
    dispatcher.submit_read(call, Box::new(read));
    !handoff.swap(true, Ordering::Relaxed)
}

fn dispatch(device: &Arc<OwnedFd>, dispatcher: &Arc<Dispatcher>, buffer: &mut [u8], len: usize, may_submit: bool) {
    let (header, rest) = buffer.split_first_chunk_mut::<IN_BYTES>().expect("the buffer is larger");
    let op_bytes = dispatcher.op_bytes(Head::new(header).opcode).min(len - IN_BYTES);
    let ((op, payload), len) = (rest.split_at_mut(op_bytes), len - IN_BYTES - op_bytes);
    let call = Call::new(header, op);
    if dispatcher.serve_without_reply(call, &payload[..len]) {
        return;
    }
    let (unique, request) = (Numbers(header).u64(8), || Bytes::from([&header[..], op, &payload[..len]].concat()));
    if dispatcher.pause.is_on() {
        let (wake, woken) = std::sync::mpsc::channel::<()>();
        dispatcher.pause.park(Parked::Device(request()), move || drop(wake));
        let _ = woken.recv();
    }
    if may_submit && dispatcher.can_submit(call) && submit_read(device, dispatcher, call, request()) {
        return;
    }
    let reply = Reply(Some((Arc::clone(device), unique)));
    if unique & RESENT != 0 && !call.is_repeatable() {
        reply.send(Err(Errno::EIO));
    } else if dispatcher.is_farewell(call) {
        dispatcher.farewell.keep(call.asker.pid, move || reply.send(Err(Errno::EIO)));
    } else if dispatcher.needs_a_thread(call) {
        answer_later(device, dispatcher, call, request(), reply);
    } else {
        match dispatcher.answer(call, payload, len) {
            Err(ELSEWHERE) if call.may_wait_for_pages() => answer_later(device, dispatcher, call, [&header[..], op].concat().into(), reply),
            answer => reply.send(answer.map(|bytes| &payload[..bytes])),
        }
    }
}

/// A request that awaits its answer. If it is dropped, the kernel gets an error.
struct Reply(Option<(Arc<OwnedFd>, u64)>);

impl Reply {
    fn send(mut self, answer: Result<&[u8], Errno>) {
        let Some((device, unique)) = self.0.take() else { return };
        let (error, body) = answer.map_or_else(|e| (-errno(e).code(), &[][..]), |body| (0, body));
        match write(&device, error, unique, body) {
            // The request was aborted, or the mount is gone.
            Ok(()) | Err(Os::NOENT | Os::NODEV) => {}
            Err(e) => tracing::warn!(%e, "the kernel did not accept an answer"),
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if self.0.is_some() {
            Self(self.0.take()).send(Err(Errno::EIO));
        }
    }
}

pub(super) fn write(device: &OwnedFd, code: i32, unique: u64, body: &[u8]) -> Result<(), Os> {
    let mut header = [0; OUT_BYTES];
    Out::new(&mut header).u32((OUT_BYTES + body.len()) as u32).u32(code.cast_unsigned()).u64(unique);
    rustix::io::writev(device, &[IoSlice::new(&header), IoSlice::new(body)]).map(drop)
}

/// Has the kernel write back and drop a file's pages from `start` to `end`, or to the end of the file. It waits for the writes, so another
/// thread must be free to serve them.
pub(super) fn write_back(device: &OwnedFd, ino: INodeNo, start: u64, end: Option<u64>) -> Result<(), Errno> {
    let mut body = [0; 24];
    Out::new(&mut body).u64(ino.0).u64(start).u64(end.map_or(0, |end| end - start));
    Ok(write(device, INVALIDATE_INODE, 0, &body)?)
}

/// Has the kernel ask for a file's attributes before it uses them again. It does not wait.
pub(super) fn invalidate_attributes(device: &OwnedFd, ino: INodeNo) -> Result<(), Errno> {
    // A negative offset leaves the pages alone.
    write_back(device, ino, u64::MAX, None)
}
