//! The dispatcher: decodes a request, calls the [`FileSystem`], and encodes the reply. It serves volumes and unions, by the device (`device`)
//! and over io_uring (`ring`). An opcode that is not here gets ENOSYS.

use super::convert::node_kind;
use super::counters::Counters;
use super::farewell::Farewell;
use super::filesystem::{Asker, Change, File, FileLock, FileSystem, LockRequest, Lookup, Res, Write};
use super::pause::{FILLER_XATTR, Pause};
use super::waiters;
use super::wire::{Head, Listing, Numbers, Out, cut, handle_of, names, opcode, set_attr};
use brickraft_vocabulary::caller::{ELSEWHERE, User};
use brickraft_vocabulary::fop::{Errno, FileKind, PAYLOAD_BYTES_MAX};
use brickraft_vocabulary::translator::PendingRead;
use fuser::{FileHandle, INodeNo, WriteFlags};
use rustix::fs::OFlags;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

const FSYNC_FDATASYNC: u32 = 1;
const GETATTR_FH: u32 = 1;
const LK_FLOCK: u32 = 1;
const OPEN_KILL_SUIDGID: u32 = 1;
const SETXATTR_ACL_KILL_SGID: u32 = 1;
/// `fuse_attr_out`.
const ATTR_OUT_BYTES: usize = 104;
/// The most that one COPY_FILE_RANGE copies: its reply has 32 bits.
const COPY_BYTES_MAX: u64 = 1 << 30;

/// A request without its payload.
#[derive(Clone, Copy)]
pub(super) struct Call<'a> {
    pub(super) asker: Asker,
    pub(super) opcode: u32,
    pub(super) ino: INodeNo,
    unique: u64,
    op: Numbers<'a>,
}

impl<'a> Call<'a> {
    pub(super) fn new(header: &[u8; 40], op: &'a [u8]) -> Self {
        let head = Head::new(header);
        let user = User { uid: head.uid, gid: head.gid };
        Self {
            asker: Asker { pid: head.pid, user },
            opcode: head.opcode,
            ino: INodeNo(head.node),
            unique: Numbers(header).u64(8),
            op: Numbers(op),
        }
    }

    /// The bytes that a READ, WRITE, READDIR or READDIRPLUS asks to transfer.
    pub(super) fn bytes(&self) -> usize {
        self.op.u32(16) as usize
    }

    /// What a SETATTR changes.
    pub(super) fn change(&self) -> Change {
        let (set, kill_priv) = set_attr(self.op);
        Change { set, handle: handle_of(self.op).map(FileHandle), kill_priv, is_touch: super::wire::is_touch(self.op) }
    }

    /// Whether it is safe to serve although a process that died may have carried it out.
    pub(super) fn is_repeatable(&self) -> bool {
        use opcode::*;
        let has = |at, flag| OFlags::from_bits_retain(self.op.u32(at)).contains(flag);
        match self.opcode {
            SYMLINK | MKNOD | MKDIR | LINK | UNLINK | RMDIR | RENAME | RENAME2 | REMOVEXATTR => false,
            CREATE => !has(0, OFlags::EXCL),
            WRITE => !has(32, OFlags::APPEND),
            // XATTR_CREATE would fail the second time.
            SETXATTR => self.op.u32(4) == 0,
            _ => true,
        }
    }

    /// Whether it goes to [`Dispatcher::answer_later`] if even a thread that may block gets [`ELSEWHERE`].
    pub(super) const fn may_wait_for_pages(&self) -> bool {
        matches!(self.opcode, opcode::GETATTR | opcode::SETLK)
    }

    /// For requests whose structure begins with a handle.
    fn file(&self) -> File {
        (self.ino, FileHandle(self.op.u64(0)))
    }

    /// The offset and the `whence` of an LSEEK.
    fn seek(&self) -> (u64, u32) {
        (self.op.u64(8), self.op.u32(16))
    }

    /// `fuse_lk_in`.
    fn lock(&self) -> LockRequest {
        let op = self.op;
        let lock = FileLock { start: op.u64(16), end: op.u64(24), kind: op.u32(32).cast_signed(), pid: op.u32(36) };
        LockRequest { file: self.file(), owner: op.u64(8), lock, flock: op.u32(40) & LK_FLOCK != 0, unique: self.unique }
    }
}

/// Serves the requests of one mount.
#[derive(Debug)]
pub(super) struct Dispatcher {
    pub(super) fs: Arc<dyn FileSystem>,
    /// Keeps umount(2) waiting until the file system is closed.
    pub(super) farewell: Farewell,
    /// The kernel sends the longer `fuse_setxattr_in`. Set by the handshake.
    pub(super) extended_setxattr: AtomicBool,
    pub(super) pause: Arc<Pause>,
    pub(super) counters: Arc<Counters>,
}

impl Dispatcher {
    pub(super) fn new(fs: Arc<dyn FileSystem>, farewell: Farewell) -> Arc<Self> {
        Self::with_pause(fs, farewell, Arc::default())
    }

    pub(super) fn with_pause(fs: Arc<dyn FileSystem>, farewell: Farewell, pause: Arc<Pause>) -> Arc<Self> {
        Arc::new(Self { fs, farewell, extended_setxattr: AtomicBool::new(false), pause, counters: Arc::default() })
    }

    /// The size of the structure between a request's header and its names or data. Rings deliver the two apart; the device does not.
    pub(super) fn op_bytes(&self, opcode: u32) -> usize {
        use opcode::*;
        match opcode {
            SETXATTR if self.extended_setxattr.load(Ordering::Relaxed) => 16,
            FORGET | BATCH_FORGET | MKDIR | RENAME | LINK | OPEN | OPENDIR | SETXATTR | GETXATTR | LISTXATTR | ACCESS => 8,
            INTERRUPT | SYNCFS => 8,
            GETATTR | MKNOD | RENAME2 | FSYNC | FSYNCDIR | CREATE | TMPFILE => 16,
            RELEASE | RELEASEDIR | FLUSH | LSEEK => 24,
            IOCTL | FALLOCATE => 32,
            READ | WRITE | READDIR | READDIRPLUS => 40,
            GETLK | SETLK | SETLKW => 48,
            COPY_FILE_RANGE => 56,
            SETATTR => 88,
            _ => 0,
        }
    }

    /// Serves FORGET, BATCH_FORGET and INTERRUPT, which get no reply. Returns false for any other request.
    pub(super) fn serve_without_reply(&self, call: Call<'_>, sent: &[u8]) -> bool {
        match call.opcode {
            opcode::FORGET => self.fs.forget(call.ino, call.op.u64(0)),
            opcode::BATCH_FORGET => {
                sent.as_chunks::<16>().0.iter().map(|one| Numbers(one)).for_each(|one| self.fs.forget(INodeNo(one.u64(0)), one.u64(8)))
            }
            opcode::INTERRUPT => return self.fs.interrupt(call.op.u64(0)),
            _ => return false,
        }
        true
    }

    /// Whether this is the mount's own STATFS, which [`Farewell`] keeps unanswered.
    pub(super) fn is_farewell(&self, call: Call<'_>) -> bool {
        call.opcode == opcode::STATFS && self.farewell.is_own(call.asker.pid)
    }

    /// Whether a request is a READ for [`Self::submit_read`].
    pub(super) fn can_submit(&self, call: Call<'_>) -> bool {
        call.opcode == opcode::READ && call.bytes() <= PAYLOAD_BYTES_MAX && self.fs.submits_reads()
    }

    /// See [`FileSystem::submit_read`].
    pub(super) fn submit_read(&self, call: Call<'_>, read: Box<dyn PendingRead>) {
        self.fs.submit_read(call.asker, call.file(), call.op.u64(8), self.counters.timed(read));
    }

    /// Whether a request may wait for other requests of this mount, and must therefore not occupy a thread that serves the kernel.
    pub(super) fn needs_a_thread(&self, call: Call<'_>) -> bool {
        call.opcode == opcode::SETLKW || (call.opcode == opcode::LSEEK && self.fs.lseek_waits(call.ino))
    }

    /// Serves such a request. `reply` may be called by another thread, later. It gets `ELSEWHERE` if the request is to be parked.
    pub(super) fn answer_later(&self, call: Call<'_>, reply: impl FnOnce(Res<&[u8]>) + Send + 'static) {
        let (counters, opcode, began) = (Arc::clone(&self.counters), call.opcode, Instant::now());
        let reply = move |result: Res<&[u8]>| {
            counters.record(opcode, began, &result);
            reply(result);
        };
        if call.opcode == opcode::SETLKW {
            return self.fs.wait_for_lock(call.asker, call.lock(), Box::new(move |taken| reply(taken.map(|()| &[][..]))));
        }
        let (fs, Call { asker, ino, .. }) = (Arc::clone(&self.fs), call);
        if call.opcode == opcode::SETLK {
            let request = call.lock();
            return waiters::spawn(move || reply(fs.set_lock(asker, request).map(|()| &[][..])));
        }
        if call.opcode == opcode::GETATTR {
            let (reads, mut body) = (call.op.u32(0) & GETATTR_FH != 0, [0; ATTR_OUT_BYTES]);
            return waiters::spawn(move || {
                let len = fs.getattr(asker, ino, reads).map(|stat| Out::new(&mut body).attr_out(&stat).len());
                reply(len.map(|len| &body[..len]));
            });
        }
        let (offset, whence) = call.seek();
        let reply = move |found: Res<u64>| {
            let mut body = [0; 8];
            let found = found.map(|at| Out::new(&mut body).u64(at).len());
            reply(found.map(|len| &body[..len]));
        };
        self.fs.lseek_later(call.asker, call.file(), offset, whence, Box::new(reply));
    }

    /// Serves a request whose names or data are the first `len` bytes of `payload`. The reply replaces them; its length is returned.
    /// After an error they are unchanged.
    pub(super) fn answer(&self, call: Call<'_>, payload: &mut [u8], len: usize) -> Res<usize> {
        let began = Instant::now();
        let result = self.fs.on_behalf_of(call.asker, &mut || match call.opcode {
            opcode::READ | opcode::WRITE | opcode::READDIR | opcode::READDIRPLUS | opcode::IOCTL => self.transfer(call, payload, len),
            opcode::LOOKUP | opcode::SYMLINK | opcode::MKNOD | opcode::MKDIR | opcode::LINK | opcode::CREATE | opcode::TMPFILE => {
                self.enter(call, payload, len)
            }
            opcode::UNLINK | opcode::RMDIR | opcode::RENAME | opcode::RENAME2 => self.remove(call, &payload[..len]).map(|()| 0),
            opcode::SETXATTR | opcode::GETXATTR | opcode::LISTXATTR | opcode::REMOVEXATTR => self.xattr(call, payload, len),
            _ => self.plain(call, Out::new(payload)),
        });
        self.counters.record(call.opcode, began, &result);
        result
    }

    /// Operations that carry data.
    fn transfer(&self, call: Call<'_>, payload: &mut [u8], len: usize) -> Res<usize> {
        let (Call { asker, ino, op, .. }, room) = (call, call.bytes().min(payload.len()));
        match call.opcode {
            opcode::READ => self.fs.read(asker, call.file(), op.u64(8), &mut payload[..room]),
            opcode::WRITE => {
                let (how, flags) = (WriteFlags::from_bits_retain(op.u32(20)), OFlags::from_bits_retain(op.u32(32)));
                let write = Write { handle: call.file().1, offset: op.u64(8), how, flags };
                let written = self.fs.write(asker, ino, write, &payload[..room.min(len)])?;
                Ok(Out::new(payload).written(written).len())
            }
            opcode::IOCTL => {
                self.fs.ioctl(asker, call.file(), op.u32(12), &payload[..(op.u32(24) as usize).min(len)])?;
                Ok(Out::new(payload).u64(0).u64(0).len())
            }
            _ => {
                let mut listing = Listing::new(&mut payload[..room], call.opcode == opcode::READDIRPLUS);
                self.fs.read_dir(asker, call.file(), op.u64(8), &mut listing)?;
                Ok(listing.len())
            }
        }
    }

    /// Operations whose request has no payload.
    fn plain(&self, call: Call<'_>, mut out: Out<'_>) -> Res<usize> {
        let (Call { asker, ino, op, .. }, fs) = (call, &*self.fs);
        let data_only = || op.u32(8) & FSYNC_FDATASYNC != 0;
        match call.opcode {
            opcode::GETATTR => _ = out.attr_out(&fs.getattr(asker, ino, op.u32(0) & GETATTR_FH != 0)?),
            opcode::SETATTR => _ = out.attr_out(&fs.setattr(asker, ino, call.change())?),
            opcode::READLINK => _ = out.bytes(&fs.readlink(asker, ino)?),
            opcode::ACCESS => fs.access(asker, ino)?,
            opcode::OPEN => _ = out.open(fs.open(asker, ino, OFlags::from_bits_retain(op.u32(0)), op.u32(4) & OPEN_KILL_SUIDGID != 0)?),
            opcode::OPENDIR => _ = out.open(fs.open_dir(ino)?),
            opcode::RELEASE => fs.release(asker, call.file())?,
            opcode::RELEASEDIR => fs.release_dir(call.file().1),
            opcode::FLUSH => fs.flush(asker, call.file(), op.u64(16))?,
            opcode::FSYNC => fs.fsync(asker, call.file(), data_only())?,
            opcode::FSYNCDIR => fs.fsync_dir(asker, call.file(), data_only())?,
            opcode::FALLOCATE => fs.fallocate(asker, call.file(), (op.u64(8), op.u64(16)), op.u32(24))?,
            opcode::LSEEK => {
                let (offset, whence) = call.seek();
                out.u64(fs.lseek(asker, call.file(), offset, whence)?);
            }
            opcode::COPY_FILE_RANGE => {
                let to = (INodeNo(op.u64(16)), FileHandle(op.u64(24)));
                let copied = fs.copy_range(asker, (call.file(), op.u64(8)), (to, op.u64(32)), op.u64(40).min(COPY_BYTES_MAX))?;
                out.written(u32::try_from(copied).expect("at most what was asked for"));
            }
            opcode::GETLK => _ = out.lock(fs.test_lock(asker, call.lock())?),
            opcode::SETLK => fs.set_lock(asker, call.lock())?,
            // Only a thread that must not block tries it here. Waiting is left to `answer_later`.
            opcode::SETLKW => fs.set_lock(asker, call.lock()).map_err(|e| if e == Errno::EAGAIN { ELSEWHERE } else { e })?,
            opcode::STATFS => _ = out.stat_fs(&fs.statfs(asker, ino)?),
            opcode::SYNCFS => fs.sync_fs(asker)?,
            opcode::DESTROY => fs.destroy(),
            _ => return Err(Errno::ENOSYS),
        }
        Ok(out.len())
    }

    /// Operations whose reply is an entry.
    fn enter(&self, call: Call<'_>, payload: &mut [u8], len: usize) -> Res<usize> {
        let (Call { asker, ino, op, .. }, fs) = (call, &*self.fs);
        let ([name], rest) = names(&payload[..len]).ok_or(Errno::EINVAL)?;
        let name = (ino, name);
        let entry = match call.opcode {
            opcode::LOOKUP => match fs.lookup(asker, name)? {
                Lookup::Found(entry) => entry,
                Lookup::Absent(ttl) => return Ok(Out::new(payload).no_entry(ttl).len()),
            },
            opcode::SYMLINK => fs.symlink(asker, name, cut::<1>(rest)?[0])?,
            opcode::MKNOD => {
                let kind = node_kind(op.u32(0)).ok_or(Errno::EINVAL)?;
                fs.make_node(asker, name, kind, (op.u32(0), op.u32(8)), op.u32(4).into())?
            }
            opcode::MKDIR => fs.make_node(asker, name, FileKind::Dir, (op.u32(0), op.u32(4)), 0)?,
            opcode::LINK => fs.link(asker, INodeNo(op.u64(0)), name)?,
            _ => {
                let (flags, mode) = (OFlags::from_bits_retain(op.u32(0)), (op.u32(4), op.u32(8)));
                let (entry, open) = match call.opcode {
                    opcode::CREATE => fs.create(asker, name, mode, flags)?,
                    _ => fs.tmpfile(asker, ino, mode, flags)?,
                };
                return Ok(Out::new(payload).entry(&entry).open(open).len());
            }
        };
        Ok(Out::new(payload).entry(&entry).len())
    }

    /// Operations that remove a name.
    fn remove(&self, call: Call<'_>, sent: &[u8]) -> Res<()> {
        let Call { asker, ino, op, .. } = call;
        match call.opcode {
            opcode::UNLINK => self.fs.unlink(asker, (ino, cut::<1>(sent)?[0])),
            opcode::RMDIR => self.fs.rmdir(asker, (ino, cut::<1>(sent)?[0])),
            _ => {
                let [old, new] = cut(sent)?;
                let flags = if call.opcode == opcode::RENAME2 { op.u32(8) } else { 0 };
                self.fs.rename(asker, (ino, old), (INodeNo(op.u64(0)), new), flags)
            }
        }
    }

    fn xattr(&self, call: Call<'_>, payload: &mut [u8], len: usize) -> Res<usize> {
        let (Call { asker, ino, op, .. }, sent) = (call, &payload[..len]);
        let value = match call.opcode {
            opcode::SETXATTR => {
                let ([name], value) = names(sent).ok_or(Errno::EINVAL)?;
                let value = value.get(..op.u32(0) as usize).ok_or(Errno::EINVAL)?;
                let kills = if self.extended_setxattr.load(Ordering::Relaxed) {
                    op.u32(8) & SETXATTR_ACL_KILL_SGID != 0
                } else {
                    self.fs.acl_clears_set_gid(asker, ino)
                };
                return self.fs.set_xattr(asker, ino, (name, value), op.u32(4), kills).map(|()| 0);
            }
            opcode::REMOVEXATTR => return self.fs.remove_xattr(asker, ino, cut::<1>(sent)?[0]).map(|()| 0),
            opcode::GETXATTR if cut::<1>(sent)?[0] == FILLER_XATTR.as_bytes() => return Err(Errno::ENODATA),
            opcode::GETXATTR => self.fs.get_xattr(asker, ino, cut::<1>(sent)?[0])?,
            _ => self.fs.list_xattr(asker, ino)?,
        };
        Out::new(payload).xattr(op.u32(0), &value).map(|out| out.len())
    }
}
