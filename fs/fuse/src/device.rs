//! Requests of a volume that come by /dev/fuse. They go to the same dispatcher as those of the rings (`serve`); fuser only does the
//! handshake, because it lacks requests and flags that volumes need (TMPFILE, flock, the extended SETXATTR).

use super::convert::errno;
use super::edge::Edge;
use super::handler::VolumeFs;
use super::serve::Call;
use super::wire::{Head, Numbers, Out, opcode};
use brickraft_vocabulary::fop::{Errno, PAYLOAD_BYTES_MAX};
use fuser::{INodeNo, Session};
use rustix::io::Errno as Os;
use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{Builder, JoinHandle};

/// `fuse_in_header` and `fuse_out_header`.
const IN_BYTES: usize = 40;
const OUT_BYTES: usize = 16;
/// The largest payload, and room for the headers.
const BUFFER_BYTES: usize = PAYLOAD_BYTES_MAX + 4096;
/// `FUSE_NOTIFY_INVAL_INODE`.
const INVALIDATE_INODE: i32 = 2;

/// Serves the connection of `session` with so many threads. The returned one ends after the unmount, when the volume has been closed.
pub(super) fn serve(
    session: Session<VolumeFs>,
    device: Arc<OwnedFd>,
    edge: Arc<Edge>,
    threads: usize,
) -> io::Result<JoinHandle<io::Result<()>>> {
    Builder::new().name("fuse".into()).spawn(move || {
        let ended = std::thread::scope(|scope| {
            let start = |n| Builder::new().name(format!("fuse-{n}")).spawn_scoped(scope, || work(&device, &edge));
            let failed = |e: &io::Error| tracing::warn!(%e, "cannot start a thread to serve the kernel");
            let others: Vec<_> = (1..threads).filter_map(|n| start(n).inspect_err(failed).ok()).collect();
            let own = work(&device, &edge);
            others
                .into_iter()
                .map(|thread| thread.join().unwrap_or_else(|_| Err(io::Error::other("a thread panicked"))))
                .fold(own, Result::and)
        });
        drop(session);
        ended
    })
}

fn work(device: &Arc<OwnedFd>, edge: &Edge) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match rustix::io::read(device, &mut buffer[..]) {
            Ok(len) if len >= IN_BYTES => dispatch(device, edge, &mut buffer, len),
            Ok(len) => return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a FUSE request of {len} bytes"))),
            // ENOENT: the request was withdrawn.
            Err(Os::INTR | Os::AGAIN | Os::NOENT) => {}
            Err(Os::NODEV | Os::CONNABORTED) => {
                // This also ends the calls of other threads that still wait for a server.
                edge.volume.close();
                return Ok(());
            }
            Err(e) => return Err(e.into()),
        }
    }
}

fn dispatch(device: &Arc<OwnedFd>, edge: &Edge, buffer: &mut [u8], len: usize) {
    let (header, rest) = buffer.split_first_chunk_mut::<IN_BYTES>().expect("the buffer is larger");
    let (head, unique) = (Head::new(header), Numbers(header).u64(8));
    let op_bytes = op_bytes(head.opcode, edge.extended_setxattr.load(Ordering::Relaxed)).min(len - IN_BYTES);
    let ((op, payload), len) = (rest.split_at_mut(op_bytes), len - IN_BYTES - op_bytes);
    let (call, reply) = (Call::new(header, op), || Reply(Some((Arc::clone(device), unique))));
    match head.opcode {
        opcode::FORGET => edge.nodes.forget(INodeNo(head.node), Numbers(op).u64(0)),
        opcode::BATCH_FORGET => {
            payload[..len].chunks_exact(16).for_each(|one| edge.nodes.forget(INodeNo(Numbers(one).u64(0)), Numbers(one).u64(8)));
        }
        opcode::STATFS if edge.farewell.is_own(head.pid) => {
            let reply = reply();
            edge.farewell.keep(head.pid, move || reply.send(Err(Errno::EIO)));
        }
        _ if edge.needs_a_thread(call) => {
            let reply = reply();
            edge.answer_later(call, move |answer| reply.send(answer));
        }
        _ => reply().send(edge.answer(call, payload, len).map(|bytes| &payload[..bytes])),
    }
}

/// The size of the structure that stands between a request's header and its names or data.
const fn op_bytes(opcode: u32, extended_setxattr: bool) -> usize {
    use opcode::*;
    match opcode {
        SETXATTR if extended_setxattr => 16,
        FORGET | BATCH_FORGET | MKDIR | RENAME | LINK | OPEN | OPENDIR | SETXATTR | GETXATTR | LISTXATTR | ACCESS => 8,
        GETATTR | MKNOD | RENAME2 | FSYNC | FSYNCDIR | CREATE | TMPFILE => 16,
        RELEASE | RELEASEDIR | FLUSH | LSEEK => 24,
        IOCTL | FALLOCATE => 32,
        READ | WRITE | READDIR | READDIRPLUS => 40,
        GETLK | SETLK | SETLKW => 48,
        SETATTR => 88,
        _ => 0,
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

fn write(device: &OwnedFd, code: i32, unique: u64, body: &[u8]) -> Result<(), Os> {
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
