//! Decodes a volume's requests, whether they come over io_uring or by the device. What is not here is answered with ENOSYS.

use super::convert::{errno, node_kind};
use super::edge::{Asker, Change, Edge, Write};
use super::handles::FENCE_IOCTL;
use super::locks::{Barring, F_UNLCK, Wanted};
use super::ring::{Length, Service, keep_until_the_end};
use super::wire::{EntryOut, FSYNC_FDATASYNC, Head, Numbers, Out, cut, handle_of, names, opcode, set_attr};
use brickraft_engine::io::uring::fuse::{FuseEntry, FuseRequest, FuseReturns};
use brickraft_vocabulary::caller::{ELSEWHERE, User};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind};
use fuser::{FileHandle, INodeNo, WriteFlags};
use rustix::fs::OFlags;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const GETATTR_FH: u32 = 1;
const LK_FLOCK: u32 = 1;
const SETXATTR_ACL_KILL_SGID: u32 = 1;

/// What ioctl(2) says of a number that means nothing here.
const ENOTTY: Errno = Errno(25);

type Res<T> = Result<T, Errno>;

/// A request without its payload.
#[derive(Clone, Copy)]
pub(super) struct Call<'a> {
    asker: Asker,
    opcode: u32,
    ino: INodeNo,
    op: Numbers<'a>,
}

impl<'a> Call<'a> {
    pub(super) fn new(header: &[u8; 40], op: &'a [u8]) -> Self {
        let head = Head::new(header);
        let user = User { uid: head.uid, gid: head.gid };
        Self { asker: Asker { pid: head.pid, user }, opcode: head.opcode, ino: INodeNo(head.node), op: Numbers(op) }
    }

    /// The open file, and the node that it is of.
    fn opened(&self) -> (INodeNo, FileHandle) {
        (self.ino, FileHandle(self.op.u64(0)))
    }

    /// `fuse_lk_in`.
    fn lock(&self, edge: &Edge) -> Res<Wanted> {
        let gfid = edge.object(self.asker, self.ino)?;
        Ok(Wanted {
            gfid,
            handle: self.op.u64(0),
            owner: self.op.u64(8),
            start: self.op.u64(16),
            end: self.op.u64(24),
            kind: self.op.u32(32).cast_signed(),
            pid: self.op.u32(36),
            thread: self.asker.pid,
            flock: self.op.u32(40) & LK_FLOCK != 0,
        })
    }
}

/// A request that is answered later. If it is given up, the kernel hears of an error.
struct Kept(Option<(FuseEntry, Arc<FuseReturns>)>);

impl Kept {
    fn give(&mut self, answer: Res<&[u8]>) {
        if let Some((mut entry, returns)) = self.0.take() {
            entry.answer(|request| {
                Some(answer.map_or_else(|e| (errno(e).code(), 0), |body| (0, Out::new(request.payload).bytes(body).len())))
            });
            returns.give(entry);
        }
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.give(Err(Errno::EIO));
    }
}

impl Service for Edge {
    fn serve(&self, request: FuseRequest<'_>) -> (i32, usize) {
        let FuseRequest { header, op, payload, len } = request;
        match self.answer(Call::new(header, op), payload, len) {
            Ok(bytes) => (0, bytes),
            Err(ELSEWHERE) => (ELSEWHERE.0, 0),
            Err(e) => (errno(e).code(), 0),
        }
    }

    fn keep(&self, entry: FuseEntry, returns: &Arc<FuseReturns>) -> Option<FuseEntry> {
        keep_until_the_end(&self.farewell, entry, returns)
    }

    fn finish(&self, mut entry: FuseEntry, returns: &Arc<FuseReturns>) {
        let (header, op) = (*entry.header(), *entry.op());
        let call = Call::new(&header, &op);
        if self.needs_a_thread(call) {
            let mut kept = Kept(Some((entry, Arc::clone(returns))));
            return self.answer_later(call, move |answer| kept.give(answer));
        }
        entry.answer(|request| Some(self.serve(request)));
        returns.give(entry);
    }

    /// Most may be answered by what the mount knows; these never are.
    fn length(&self, header: &[u8; 40], _: &[u8; 128]) -> Length {
        match Head::new(header).opcode {
            opcode::GETLK
            | opcode::SETLK
            | opcode::SETLKW
            | opcode::FSYNC
            | opcode::FSYNCDIR
            | opcode::FALLOCATE
            | opcode::LSEEK
            | opcode::IOCTL
            | opcode::STATFS
            | opcode::LINK
            | opcode::DESTROY => Length::Long,
            _ => Length::Look,
        }
    }
}

impl Edge {
    fn attributes(&self, payload: &mut [u8], (attr, ttl): &(Attr, Duration)) -> usize {
        Out::new(payload).attr_out(*ttl, self.number(attr.gfid), attr).len()
    }

    /// Whether a request may wait for other requests of this mount, and must therefore not occupy a thread that serves the kernel.
    pub(super) fn needs_a_thread(&self, call: Call<'_>) -> bool {
        call.opcode == opcode::SETLKW || (call.opcode == opcode::LSEEK && self.may_be_mapped(call.ino))
    }

    /// Serves such a request. `reply` may be called by another thread, later.
    pub(super) fn answer_later(&self, call: Call<'_>, reply: impl FnOnce(Res<&[u8]>) + Send + 'static) {
        if call.opcode == opcode::LSEEK {
            return self.lseek_mapped(call.asker, call.opened(), (call.op.u64(8), call.op.u32(16)), move |found| {
                let mut body = [0; 8];
                let found = found.map(|at| Out::new(&mut body).u64(at).len());
                reply(found.map(|len| &body[..len]));
            });
        }
        match call.lock(self) {
            Ok(wanted) => self.locks.set(wanted, true, move |outcome| reply(outcome.map(|()| &[][..]))),
            Err(e) => reply(Err(e)),
        }
    }

    /// Serves a request whose names or data are the first `len` bytes of `payload`. The answer replaces them; its length is returned.
    pub(super) fn answer(&self, call: Call<'_>, payload: &mut [u8], len: usize) -> Res<usize> {
        let Call { asker, ino, op, .. } = call;
        match call.opcode {
            opcode::READ => {
                let size = op.u32(16).min(u32::try_from(payload.len()).unwrap_or(u32::MAX));
                if let Some(len) = self.read_direct(asker, call.opened(), op.u64(8), &mut payload[..size as usize]) {
                    return Ok(len);
                }
                let data = self.read(asker, call.opened(), op.u64(8), size)?;
                Ok(Out::new(payload).bytes(&data).len())
            }
            opcode::WRITE => {
                let data = payload.get(..(op.u32(16) as usize).min(len)).ok_or(Errno::EINVAL)?;
                let (how, flags) = (WriteFlags::from_bits_retain(op.u32(20)), OFlags::from_bits_retain(op.u32(32)));
                let written = self.write(asker, ino, Write { handle: call.opened().1, offset: op.u64(8), how, flags }, data)?;
                Ok(Out::new(payload).u32(written).u32(0).len())
            }
            opcode::READDIR | opcode::READDIRPLUS => self.read_dir(call, payload),
            opcode::LOOKUP | opcode::SYMLINK | opcode::MKNOD | opcode::MKDIR | opcode::LINK | opcode::CREATE | opcode::TMPFILE => {
                self.enter(call, payload, len)
            }
            opcode::UNLINK | opcode::RMDIR | opcode::RENAME | opcode::RENAME2 => self.leave(call, &payload[..len]).map(|()| 0),
            opcode::SETXATTR | opcode::GETXATTR | opcode::LISTXATTR | opcode::REMOVEXATTR => self.xattr(call, payload, len),
            opcode::IOCTL if op.u32(12) == FENCE_IOCTL => {
                let token = payload.get(..(op.u32(24) as usize).min(len)).ok_or(Errno::EINVAL)?;
                self.fence(asker, call.opened(), token)?;
                Ok(Out::new(payload).u64(0).u64(0).len())
            }
            opcode::IOCTL => Err(ENOTTY),
            _ => self.plain(call, payload),
        }
    }

    /// Operations on an object, without names.
    fn plain(&self, call: Call<'_>, payload: &mut [u8]) -> Res<usize> {
        let Call { asker, ino, op, .. } = call;
        let nothing = |()| 0;
        match call.opcode {
            opcode::GETATTR => self.getattr(asker, ino, op.u32(0) & GETATTR_FH != 0).map(|told| self.attributes(payload, &told)),
            opcode::SETATTR => {
                let (set, sheds) = set_attr(op);
                // With FUSE_HANDLE_KILLPRIV_V2 the kernel says it of a new size alone.
                let sheds = set.size.is_some().then_some(sheds).filter(|_| set.uid.is_none() && set.gid.is_none());
                let change = Change { set, handle: handle_of(op).map(FileHandle), sheds };
                self.setattr(asker, ino, change).map(|told| self.attributes(payload, &told))
            }
            opcode::READLINK => self.readlink(asker, ino).map(|target| Out::new(payload).bytes(&target).len()),
            opcode::ACCESS => self.access(asker, ino).map(nothing),
            opcode::OPEN => {
                let (handle, how) = self.open(asker, ino, op.u32(0))?;
                Ok(Out::new(payload).u64(handle.0).u32(how.bits()).u32(0).len())
            }
            opcode::OPENDIR => {
                let (handle, how) = self.open_dir(ino);
                Ok(Out::new(payload).u64(handle.0).u32(how.bits()).u32(0).len())
            }
            opcode::RELEASE => self.release(asker, ino, call.opened().1).map(nothing),
            opcode::RELEASEDIR => {
                self.dirs.close(op.u64(0));
                Ok(0)
            }
            opcode::FLUSH => self.flush(asker, call.opened(), op.u64(16)).map(nothing),
            opcode::FSYNC => self.fsync(asker, call.opened(), op.u32(8) & FSYNC_FDATASYNC != 0).map(nothing),
            opcode::FSYNCDIR => self.fsync_dir(asker, call.opened(), op.u32(8) & FSYNC_FDATASYNC != 0).map(nothing),
            opcode::FALLOCATE => self.fallocate(asker, call.opened(), (op.u64(8), op.u64(16)), op.u32(24)).map(nothing),
            opcode::LSEEK => self.lseek(asker, call.opened(), op.u64(8), op.u32(16)).map(|at| Out::new(payload).u64(at).len()),
            opcode::GETLK => {
                let wanted = call.lock(self)?;
                let free = Barring { start: wanted.start, end: wanted.end, kind: F_UNLCK, pid: 0 };
                let Barring { start, end, kind, pid } = self.locks.test(&wanted)?.unwrap_or(free);
                Ok(Out::new(payload).u64(start).u64(end).u32(kind.cast_unsigned()).u32(pid).len())
            }
            opcode::SETLK => {
                let (tell, told) = std::sync::mpsc::channel();
                self.locks.set(call.lock(self)?, false, move |outcome| tell.send(outcome).unwrap_or_default());
                told.recv().unwrap_or(Err(Errno::EIO)).map(nothing)
            }
            opcode::STATFS => {
                let room = self.statfs(asker)?;
                Ok(Out::new(payload).stat_fs(&room).len())
            }
            opcode::DESTROY => {
                self.volume.close();
                Ok(0)
            }
            _ => Err(Errno::ENOSYS),
        }
    }

    /// Operations whose answer is an entry.
    fn enter(&self, call: Call<'_>, payload: &mut [u8], len: usize) -> Res<usize> {
        let (Call { asker, ino, op, .. }, sent) = (call, &payload[..len]);
        let entry = match call.opcode {
            opcode::SYMLINK => {
                let [name, target] = cut(sent)?;
                self.symlink(asker, ino, name, target)?
            }
            opcode::MKNOD => {
                let ([name], mode) = (cut(sent)?, op.u32(0));
                let kind = node_kind(mode).ok_or(Errno::EINVAL)?;
                self.make_node(asker, (ino, name), kind, (mode, op.u32(8)), op.u32(4).into())?
            }
            opcode::MKDIR => {
                let [name] = cut(sent)?;
                self.make_node(asker, (ino, name), FileKind::Dir, (op.u32(0), op.u32(4)), 0)?
            }
            opcode::LINK => {
                let [name] = cut(sent)?;
                self.link(asker, INodeNo(op.u64(0)), ino, name)?
            }
            opcode::CREATE | opcode::TMPFILE => {
                let ([name], flags, mode) = (cut(sent)?, OFlags::from_bits_retain(op.u32(0)), (op.u32(4), op.u32(8)));
                let (entry, handle, how) = match call.opcode {
                    opcode::CREATE => self.create(asker, (ino, name), mode, flags)?,
                    _ => self.create_unnamed(asker, ino, mode, flags)?,
                };
                return Ok(Out::new(payload).entry(&entry.out()).u64(handle.0).u32(how.bits()).u32(0).len());
            }
            _ => {
                let [name] = cut(sent)?;
                self.lookup(asker, ino, name)?
            }
        };
        Ok(Out::new(payload).entry(&entry.out()).len())
    }

    /// Operations that take a name away.
    fn leave(&self, call: Call<'_>, sent: &[u8]) -> Res<()> {
        let Call { asker, ino, op, .. } = call;
        match call.opcode {
            opcode::UNLINK => self.unlink(asker, ino, cut::<1>(sent)?[0]),
            opcode::RMDIR => self.rmdir(asker, ino, cut::<1>(sent)?[0]),
            _ => {
                let [old, new] = cut(sent)?;
                let flags = if call.opcode == opcode::RENAME2 { op.u32(8) } else { 0 };
                self.rename(asker, (ino, old), (INodeNo(op.u64(0)), new), flags)
            }
        }
    }

    fn xattr(&self, call: Call<'_>, payload: &mut [u8], len: usize) -> Res<usize> {
        let (Call { asker, ino, op, .. }, sent) = (call, &payload[..len]);
        match call.opcode {
            opcode::SETXATTR => {
                let ([name], value) = names(sent).ok_or(Errno::EINVAL)?;
                let value = value.get(..op.u32(0) as usize).ok_or(Errno::EINVAL)?;
                let kills = self.extended_setxattr.load(Ordering::Relaxed) && op.u32(8) & SETXATTR_ACL_KILL_SGID != 0;
                self.set_xattr(asker, ino, (name, value), op.u32(4), kills).map(|()| 0)
            }
            opcode::REMOVEXATTR => self.remove_xattr(asker, ino, cut::<1>(sent)?[0]).map(|()| 0),
            opcode::GETXATTR => {
                let value = self.get_xattr(asker, ino, cut::<1>(sent)?[0])?;
                Out::new(payload).xattr(op.u32(0), &value).map(|out| out.len())
            }
            _ => {
                let names = self.list_xattr(asker, ino)?;
                Out::new(payload).xattr(op.u32(0), &names).map(|out| out.len())
            }
        }
    }

    fn read_dir(&self, call: Call<'_>, payload: &mut [u8]) -> Res<usize> {
        let (offset, size) = (call.op.u64(8), (call.op.u32(16) as usize).min(payload.len()));
        let mut out = Out::new(&mut payload[..size]);
        if call.opcode == opcode::READDIR {
            self.list(call.asker, call.opened(), offset, false, |e, next| !out.dirent(self.number(e.gfid), next, e.kind, &e.name))?;
            return Ok(out.len());
        }
        self.list_plus(call.asker, call.opened(), offset, |e, next, entry| {
            let ino = self.number(e.gfid);
            // Of `.` and `..` a name and a number, and nothing for the kernel to remember.
            let shown = entry.map_or_else(EntryOut::default, |entry| entry.out());
            !out.direntplus(&shown, ino, next, e.kind, &e.name)
        })?;
        Ok(out.len())
    }
}
