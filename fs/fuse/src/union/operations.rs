//! A union's side of the dispatcher. OPENDIR and FLUSH get ENOSYS, and so does OPEN without `passthrough`; the parent module says why.

use super::edge::{Edge, News, OpenCall};
use crate::filesystem::{Asker, Change, Data, Entry, File, FileSystem, Lookup, Name, Open, Res, Stat, Write};
use crate::permissions::{Ownership, Permit, Restricted, SET_GID};
use crate::ring::Length;
use crate::serve::Call;
use crate::wire::{Listing, opcode};
use brickraft_union::{Caller, IdMap, Standing, asked_by};
use brickraft_vocabulary::acl::XATTR_ACCESS;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, SetAttr, StatFs, if_any};
use fuser::{INodeNo, InitFlags, WriteFlags};
use rustix::fs::OFlags;
use std::sync::Arc;

/// A write up to this size rarely waits for room in the page cache.
const QUICK_WRITE_BYTES_MAX: usize = 64 << 10;

/// In all of these, `seen` is [`Lifetimes::seen`](super::lifetime::Lifetimes::seen) from before the union was asked.
impl Edge {
    fn caller(&self, asker: Asker, umask: u32) -> Caller {
        let ids = self.union.overlay();
        Caller { uid: ids.uids.stored(asker.user.uid), gid: ids.gids.stored(asker.user.gid), pid: asker.pid, umask }
    }

    /// Applies `uidmapping` and `gidmapping`.
    fn shown(&self, attr: Attr) -> Attr {
        let ids = self.union.overlay();
        Attr { uid: ids.uids.shown(attr.uid), gid: ids.gids.shown(attr.gid), ..attr }
    }

    fn shown_xattr(&self, ino: u64, name: &[u8]) -> Res<Vec<u8>> {
        Ok(self.union.overlay().map_xattr(name, self.union.getxattr(ino, name)?, IdMap::shown))
    }

    fn stat(&self, (node, ino): (INodeNo, u64), attr: Attr, seen: u64) -> Stat {
        let stat = Stat { number: ino, ttl: self.life.attr(ino, &attr, seen), attr: self.shown(attr) };
        self.owners.note(node.0, &stat.attr);
        stat
    }

    fn entry(&self, parent: INodeNo, found: brickraft_union::Entry, seen: u64) -> Entry {
        let (ino, name_ttl) = (INodeNo(self.node(found.ino)), self.life.name(parent, seen));
        Entry { ino, generation: found.generation, name_ttl, stat: self.stat((ino, found.ino), found.attr, seen) }
    }

    /// Repeats the kernel's permission check if the owner may have changed in the branch.
    fn permit(&self, asker: Asker, node: INodeNo, change: Option<Restricted<'_>>) -> Res<Permit> {
        // With `writeback` the kernel stores a file's mtime in the name of any user who flushes it.
        let is_flush = |change: &Restricted<'_>| {
            self.options.writeback
                && matches!(change, Restricted::Attributes(Change { set, .. }) if *set == SetAttr { mtime: set.mtime, ..SetAttr::default() })
        };
        let Some(change) = change.filter(|change| !(asker.is_root() && self.is_root(asker) || is_flush(change))) else {
            return Ok(Permit::default());
        };
        let ino = self.ino(node.0);
        let attr = self.shown(self.union.getattr(ino)?);
        // The kernel leaves it to us whether an ACL clears set-group-id.
        let decides_set_gid = matches!(change, Restricted::Acl) && attr.mode & SET_GID != 0;
        if self.owners.is_current(node.0, &attr) && !decides_set_gid {
            return Ok(Permit::default());
        }
        change.check(asker, &attr, || self.shown_xattr(ino, XATTR_ACCESS).map(Into::into))
    }

    /// Repeats the kernel's check of a removal from a sticky directory, if the name exists. The kernel has just refreshed the
    /// directory, but not the object.
    fn check_removal(&self, asker: Asker, (parent, name): Name<'_>) -> Res<()> {
        if asker.is_root() && self.is_root(asker) {
            return Ok(());
        }
        let dir = self.shown(self.relief.patiently(|| self.union.getattr(parent.0))?);
        if !Ownership::of(&dir).is_sticky_dir {
            return Ok(());
        }
        let Some(found) = if_any(self.relief.patiently(|| self.union.lookup(parent.0, name)))? else { return Ok(()) };
        let (node, attr) = (self.node(found.ino), self.shown(found.attr));
        self.forget(INodeNo(node), 1);
        if self.owners.is_current(node, &attr) {
            return Ok(());
        }
        Restricted::Removal(dir.uid).check(asker, &attr, || Err(Errno::ENODATA)).map(drop)
    }

    /// Whether the caller is root in the branches. With `uidmapping`, an ordinary user of a container may have the mount's id 0.
    fn is_root(&self, asker: Asker) -> bool {
        self.union.overlay().uids.stored(asker.user.uid) == 0
    }

    /// Opens a file that was just created in `parent`.
    fn created(&self, parent: INodeNo, made: brickraft_union::Entry, seen: u64) -> Res<(Entry, Open)> {
        let open = self.open_made(made.ino)?;
        Ok((self.entry(parent, made, seen), open))
    }
}

impl FileSystem for Edge {
    fn init(self: Arc<Self>, offered: InitFlags) -> InitFlags {
        let mut wanted = InitFlags::empty();
        wanted.set(InitFlags::FUSE_AUTO_INVAL_DATA, self.options.caching.watch_times);
        // With this the kernel asks for attributes with the first part of a listing only, and looks up all other names one by one.
        wanted.set(InitFlags::FUSE_READDIRPLUS_AUTO, !self.union.is_local());
        wanted.set(InitFlags::FUSE_WRITEBACK_CACHE, self.options.writeback);
        if self.options.passthrough {
            let passes = offered.contains(InitFlags::FUSE_PASSTHROUGH);
            if passes {
                // OPEN sees O_TRUNC, so a file that is truncated need not be copied up.
                wanted |= InitFlags::FUSE_PASSTHROUGH | InitFlags::FUSE_ATOMIC_O_TRUNC;
            } else {
                tracing::warn!("this kernel does not support FUSE_PASSTHROUGH (Linux 6.9); all files are read through the union");
            }
            let _ = self.passes.set(passes);
        }
        self.kernel.found(offered);
        self.life.on(&self.kernel, &self.opens);
        self.union.tell(News(Arc::downgrade(&self)));
        wanted
    }

    fn sync_fs(&self, _: Asker) -> Res<()> {
        self.union.sync_fs()
    }

    fn destroy(&self) {
        self.union.close();
    }

    fn length(&self, call: Call<'_>) -> Length {
        if call.opcode == opcode::OPEN {
            // Most opens need no I/O. `open` returns ELSEWHERE for the others.
            return Length::Look;
        }
        let names =
            matches!(call.opcode, opcode::SYMLINK | opcode::MKNOD | opcode::MKDIR | opcode::CREATE | opcode::TMPFILE | opcode::UNLINK);
        let Standing::Settled { writable } = self.union.standing(self.ino(call.ino.0), names) else { return Length::Long };
        let in_place = |short: bool| if short && writable { Length::Change } else { Length::Long };
        match call.opcode {
            opcode::WRITE => in_place(call.bytes() <= QUICK_WRITE_BYTES_MAX),
            opcode::SETATTR => in_place(call.change().set.size.is_none()),
            opcode::SETXATTR | opcode::REMOVEXATTR => in_place(true),
            opcode::UNLINK if self.union.has_lazy_copies() => Length::Long,
            _ if names => Length::Change,
            // These read a whole directory, may copy a file, or sync.
            opcode::READDIR
            | opcode::READDIRPLUS
            | opcode::RMDIR
            | opcode::LINK
            | opcode::RENAME
            | opcode::RENAME2
            | opcode::FALLOCATE
            | opcode::COPY_FILE_RANGE
            | opcode::FSYNC
            | opcode::FSYNCDIR
            | opcode::SYNCFS
            | opcode::DESTROY => Length::Long,
            // Reads, and requests that are not served.
            _ => Length::Look,
        }
    }

    /// A copy-up stops when the thread that waits for it is killed.
    fn on_behalf_of(&self, asker: Asker, serve: &mut dyn FnMut() -> Res<usize>) -> Res<usize> {
        asked_by(asker.pid, serve)
    }

    fn lookup(&self, _: Asker, (parent, name): Name<'_>) -> Res<Lookup> {
        let (seen, parent) = (self.life.seen(), INodeNo(self.ino(parent.0)));
        match self.relief.patiently(|| self.union.lookup(parent.0, name)) {
            Err(Errno::ENOENT) => Ok(Lookup::Absent(self.life.name(parent, seen))),
            found => Ok(Lookup::Found(self.entry(parent, found?, seen))),
        }
    }

    fn forget(&self, node: INodeNo, count: u64) {
        let ino = self.ino(node.0);
        if self.union.forget(ino, count) {
            [ino].into_iter().chain(self.opens.moved(ino)).for_each(|node| self.owners.forget(node));
            self.opens.losses.forget(ino);
            if let Some(opens) = self.opens() {
                opens.forget(ino);
            }
        }
    }

    fn make_node(&self, asker: Asker, (parent, name): Name<'_>, kind: FileKind, (mode, umask): (u32, u32), rdev: u64) -> Res<Entry> {
        let (seen, mode, caller) = (self.life.seen(), mode & 0o7777, self.caller(asker, umask));
        let made = self.relief.patiently(|| match kind {
            FileKind::Dir => self.union.mkdir(parent.0, name, mode, &caller),
            _ => self.union.mknod(parent.0, name, kind, mode, rdev, &caller),
        })?;
        Ok(self.entry(parent, made, seen))
    }

    fn symlink(&self, asker: Asker, (parent, name): Name<'_>, target: &[u8]) -> Res<Entry> {
        let seen = self.life.seen();
        Ok(self.entry(parent, self.union.symlink(parent.0, name, target, &self.caller(asker, 0))?, seen))
    }

    fn link(&self, asker: Asker, node: INodeNo, (parent, name): Name<'_>) -> Res<Entry> {
        self.permit(asker, node, Some(Restricted::Link))?;
        let seen = self.life.seen();
        Ok(self.entry(parent, self.union.link(self.ino(node.0), parent.0, name)?, seen))
    }

    fn unlink(&self, asker: Asker, (parent, name): Name<'_>) -> Res<()> {
        self.check_removal(asker, (parent, name))?;
        self.relief.patiently(|| self.union.unlink(parent.0, name))
    }

    fn rmdir(&self, asker: Asker, (parent, name): Name<'_>) -> Res<()> {
        self.check_removal(asker, (parent, name))?;
        self.relief.patiently(|| self.union.rmdir(parent.0, name))
    }

    fn rename(&self, asker: Asker, (parent, name): Name<'_>, (new_parent, new_name): Name<'_>, flags: u32) -> Res<()> {
        self.check_removal(asker, (parent, name))?;
        self.check_removal(asker, (new_parent, new_name))?;
        self.relief.patiently(|| self.union.rename(parent.0, name, new_parent.0, new_name, flags))
    }

    /// After ENOSYS the kernel sends MKNOD instead, and nothing when the file is closed.
    fn create(&self, asker: Asker, (parent, name): Name<'_>, (mode, umask): (u32, u32), flags: OFlags) -> Res<(Entry, Open)> {
        if self.options.create_by_mknod && self.opens().is_none() {
            return Err(Errno::ENOSYS);
        }
        let (seen, caller) = (self.life.seen(), self.caller(asker, umask));
        match self.relief.patiently(|| self.union.mknod(parent.0, name, FileKind::File, mode & 0o7777, 0, &caller)) {
            // Somebody else created it first. Without O_EXCL this is an open of that file, and the kernel checks no permissions on a file that
            // CREATE returns. ESTALE makes it look the name up again and check them.
            Err(Errno::EEXIST) if !flags.contains(OFlags::EXCL) => Err(Errno::ESTALE),
            made => self.created(parent, made?, seen),
        }
    }

    /// Only over io_uring, as docs/promises/unions.md says.
    fn tmpfile(&self, asker: Asker, parent: INodeNo, (mode, umask): (u32, u32), _: OFlags) -> Res<(Entry, Open)> {
        if !self.ring {
            return Err(Errno::ENOSYS);
        }
        let (seen, caller) = (self.life.seen(), self.caller(asker, umask));
        self.created(parent, self.relief.patiently(|| self.union.tmpfile(parent.0, mode & 0o7777, &caller))?, seen)
    }

    fn read_dir(&self, _: Asker, (dir, _): File, offset: u64, listing: &mut Listing<'_>) -> Res<()> {
        let seen = self.life.seen();
        self.relief.patiently(|| {
            listing.clear();
            self.union.readdir(dir.0, offset, listing.is_plus(), &mut |e| {
                let entry = e.entry.map(|found| self.entry(dir, found, seen));
                !listing.add(e.ino, e.cookie, e.kind, e.name, entry.as_ref())
            })
        })
    }

    fn fsync_dir(&self, asker: Asker, dir: File, data_only: bool) -> Res<()> {
        self.fsync(asker, dir, data_only)
    }

    fn getattr(&self, _: Asker, node: INodeNo, _: bool) -> Res<Stat> {
        let (seen, ino) = (self.life.seen(), self.ino(node.0));
        Ok(self.stat((node, ino), self.union.getattr(ino)?, seen))
    }

    fn setattr(&self, asker: Asker, node: INodeNo, change: Change) -> Res<Stat> {
        let set = self.permit(asker, node, Restricted::attributes(&change))?.limit(&change.set);
        let ids = self.union.overlay();
        let set = SetAttr { uid: set.uid.map(|uid| ids.uids.stored(uid)), gid: set.gid.map(|gid| ids.gids.stored(gid)), ..set };
        // By the device a union takes root, and nobody else, to have CAP_FSETID.
        let kill_priv = if self.ring { change.kill_priv } else { set.mode.is_none() && set.size.is_some() && !self.is_root(asker) };
        let (seen, ino) = (self.life.seen(), self.ino(node.0));
        let stat = self.stat((node, ino), self.set_attr(ino, &set, kill_priv)?, seen);
        self.owners.reset(node.0, &stat.attr);
        Ok(stat)
    }

    fn readlink(&self, _: Asker, node: INodeNo) -> Res<Data> {
        self.union.readlink(node.0).map(Data::Owned)
    }

    fn set_xattr(&self, asker: Asker, node: INodeNo, (name, value): (&[u8], &[u8]), flags: u32, clears_set_gid: bool) -> Res<()> {
        if self.own_xattr(node.0, name).is_some() {
            return Err(Errno::EPERM);
        }
        let ino = self.ino(node.0);
        if (self.permit(asker, node, Restricted::xattr(name, true))?.clears_set_gid || clears_set_gid) && name == XATTR_ACCESS {
            let mode = self.union.getattr(ino)?.mode;
            let cleared = Permit { clears_set_gid: true }.limit(&SetAttr { mode: Some(mode), ..SetAttr::default() });
            if cleared.mode != Some(mode) {
                self.set_attr(ino, &cleared, false)?;
            }
        }
        self.union.setxattr(self.ino(node.0), name, &self.union.overlay().map_xattr(name, value.to_vec(), IdMap::stored), flags)
    }

    fn get_xattr(&self, _: Asker, node: INodeNo, name: &[u8]) -> Res<Data> {
        self.own_xattr(node.0, name).unwrap_or_else(|| self.shown_xattr(self.ino(node.0), name)).map(Data::Owned)
    }

    fn list_xattr(&self, asker: Asker, node: INodeNo) -> Res<Data> {
        self.union.listxattr(self.ino(node.0), asker.user.uid).map(Data::Owned)
    }

    fn remove_xattr(&self, asker: Asker, node: INodeNo, name: &[u8]) -> Res<()> {
        if self.own_xattr(node.0, name).is_some() {
            return Err(Errno::EPERM);
        }
        self.permit(asker, node, Restricted::xattr(name, true))?;
        self.union.removexattr(self.ino(node.0), name)
    }

    fn statfs(&self, _: Asker, _: INodeNo) -> Res<StatFs> {
        self.union.statfs()
    }

    fn open(&self, asker: Asker, node: INodeNo, flags: OFlags, kill_priv: bool) -> Res<Open> {
        // As in `setattr`.
        let kill_priv = if self.ring { kill_priv } else { !self.is_root(asker) };
        self.open_file(&OpenCall { node: node.0, flags: flags.bits(), kill_priv })
    }

    fn read(&self, _: Asker, (node, _): File, offset: u64, into: &mut [u8]) -> Res<usize> {
        self.relief.patiently(|| self.union.read(self.ino(node.0), offset, into))
    }

    /// Writes less than all where the disk is full.
    fn write(&self, _: Asker, node: INodeNo, Write { offset, how, .. }: Write, data: &[u8]) -> Res<u32> {
        let (ino, kill_priv) = (self.ino(node.0), how.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID));
        let written = self.relief.patiently(|| {
            // The writer of cached pages cannot be told of a short write, only of an error.
            if how.contains(WriteFlags::FUSE_WRITE_CACHE) {
                return self.union.write(ino, offset, data, kill_priv).map(|()| data.len());
            }
            self.union.write_some(ino, offset, data, kill_priv)
        })?;
        Ok(u32::try_from(written).expect("a request's payload"))
    }

    /// Comes only for files that CREATE, TMPFILE or OPEN opened.
    fn release(&self, _: Asker, (node, handle): File) -> Res<()> {
        if let Some(opens) = self.opens() {
            opens.release(node.0, handle);
        }
        Ok(())
    }

    fn fsync(&self, _: Asker, (node, _): File, data_only: bool) -> Res<()> {
        self.union.fsync(self.ino(node.0), data_only)
    }

    fn fallocate(&self, asker: Asker, (node, _): File, (offset, len): (u64, u64), mode: u32) -> Res<()> {
        self.union.fallocate_by(self.ino(node.0), offset, len, mode, !self.is_root(asker))
    }

    fn copy_range(&self, asker: Asker, ((from, _), from_offset): (File, u64), ((to, _), to_offset): (File, u64), len: u64) -> Res<u64> {
        self.union.copy_range_by((self.ino(from.0), from_offset), (self.ino(to.0), to_offset), len, !self.is_root(asker))
    }

    fn lseek(&self, _: Asker, (node, _): File, offset: u64, whence: u32) -> Res<u64> {
        i64::try_from(offset).map_err(|_| Errno::ENXIO)?;
        self.union.lseek(self.ino(node.0), offset, whence)
    }
}
