//! Requests of the kernel become operations of a [`Volume`], and what the kernel may remember is decided here.

use super::attach::has_selinux;
use super::dirs::{DOT, DOTDOT, Dirs};
use super::farewell::Farewell;
use super::handles::{Handle, Handles};
use super::locks::Locks;
use super::nodes::{Nodes, generation, inode_number};
use super::retries::Retries;
use super::set_id::SET_GID;
use super::{MountOptions, seek, wire::EntryOut};
use brickraft_vocabulary::acl::XATTR_ACCESS;
use brickraft_vocabulary::caller::{self, ELSEWHERE, User};
use brickraft_vocabulary::errseq::Cursor;
use brickraft_vocabulary::fop::{Attr, DirEntry, Errno, FileKind, Fop, Gfid, RENAME_EXCHANGE, Reply, SetAttr, StatFs, XATTR_FENCE};
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::volume::{Through, Volume};
use brickraft_vocabulary::wire::NoAtime;
use bytes::Bytes;
use fuser::{FileHandle, FopenFlags, INodeNo, WriteFlags};
use rustix::fs::OFlags;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// What is written with one of these need not be in the kernel's pages of the file.
const PAST_CACHE: OFlags = OFlags::APPEND.union(OFlags::DIRECT);
const SET_UID: u32 = 0o4000;
/// `O_DSYNC`, and the bit that `O_SYNC` has besides. rustix has one value for both.
const O_DSYNC: u32 = 0o10_000;
const O_SYNC_TOO: u32 = 0o4_000_000;
/// How often a file is made whose name comes and goes meanwhile.
const CREATE_TRIES: u32 = 8;
/// A file's label for SELinux.
const XATTR_SELINUX: &[u8] = b"security.selinux";

/// Who asks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asker {
    pub(super) pid: u32,
    pub(super) user: User,
}

impl Asker {
    pub(super) const fn is_root(&self) -> bool {
        self.user.uid == 0
    }
}

/// What a name stands for, and for how long the kernel may remember it.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) ino: INodeNo,
    /// `st_ino`.
    number: u64,
    pub(super) attr: Attr,
    pub(super) names: Duration,
    pub(super) attributes: Duration,
}

impl Entry {
    pub(super) fn out(&self) -> EntryOut<'_> {
        let attr = Some((self.number, &self.attr));
        EntryOut { node: self.ino.0, generation: generation(self.attr.gfid), names: self.names, attributes: self.attributes, attr }
    }
}

/// A change of attributes.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) set: SetAttr,
    pub(super) handle: Option<FileHandle>,
    /// Set-id bits must go, where the kernel says whether they must.
    pub(super) sheds: Option<bool>,
}

/// A write, as the kernel describes it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Write {
    pub(super) handle: FileHandle,
    pub(super) offset: u64,
    pub(super) how: WriteFlags,
    /// open(2)'s.
    pub(super) flags: OFlags,
}

/// A volume at its mount.
pub(super) struct Edge {
    pub(super) volume: Arc<dyn Volume>,
    options: MountOptions,
    pub(super) nodes: Nodes,
    pub(super) dirs: Dirs,
    handles: Handles,
    retries: Retries,
    pub(super) locks: Arc<Locks>,
    /// The kernel maps what it reads and writes past its cache.
    pub(super) maps_direct: AtomicBool,
    /// The kernel sends the longer `fuse_setxattr_in`.
    pub(super) extended_setxattr: AtomicBool,
    /// The connection, for notifications.
    pub(super) device: OnceLock<Arc<OwnedFd>>,
    has_selinux: bool,
    pub(super) farewell: Farewell,
}

impl std::fmt::Debug for Edge {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Edge").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Edge {
    pub(super) fn new(volume: Arc<dyn Volume>, options: MountOptions, farewell: Farewell, waiters_max: usize) -> Self {
        let locks = Arc::new(Locks::new(Arc::clone(&volume), waiters_max));
        let (nodes, dirs, handles, maps_direct, extended_setxattr, device) = Default::default();
        let files = options.flags.no_atime || options.flags.read_only;
        volume.set_no_atime(NoAtime { files, dirs: files || options.flags.no_dir_atime });
        let retries = Retries::new(Arc::clone(&volume));
        Self {
            volume,
            options,
            nodes,
            dirs,
            handles,
            retries,
            locks,
            maps_direct,
            extended_setxattr,
            device,
            has_selinux: has_selinux(),
            farewell,
        }
    }

    /// The object that a request is about; the first thing that a request asks for.
    pub(super) fn object(&self, asker: Asker, ino: INodeNo) -> Result<Gfid, Errno> {
        caller::begin(asker.pid, asker.user);
        self.nodes.gfid(ino)
    }

    /// Has something done to an object that the kernel names by its number.
    fn on_object<T>(&self, asker: Asker, ino: INodeNo, act: impl FnOnce(Gfid) -> Result<T, Errno>) -> Result<T, Errno> {
        self.object(asker, ino).and_then(act).map_err(|e| self.refusal(asker, ino, e))
    }

    /// What the kernel is to hear of an error with an object that it names by its number.
    fn refusal(&self, asker: Asker, ino: INodeNo, e: Errno) -> Errno {
        let e = if e == Errno::ENOENT { self.nodes.gone(ino) } else { e };
        if e == Errno::ESTALE {
            self.retries.expect(asker.pid);
        }
        e
    }

    /// As [`Self::object`], for what goes through an open file, with the rights of who opened it. The kernel writes pages back later, and closes
    /// files, in nobody's name.
    fn opened(&self, asker: Asker, ino: INodeNo, fh: FileHandle) -> Result<Gfid, Errno> {
        let gfid = self.object(asker, ino);
        if let Some(opener) = self.handles.opener(fh.0) {
            caller::acts_for(opener);
        }
        gfid
    }

    /// How long the kernel may use the attributes that it is told now. Those of a program that runs with its owner's rights
    /// it asks for each time: a write takes the right away, at the servers.
    fn attr_ttl(&self, attr: &Attr) -> Duration {
        let set_id = attr.kind == FileKind::File && attr.mode & (SET_UID | SET_GID) != 0;
        if set_id { Duration::ZERO } else { caller::keeps(self.options.attribute_timeout) }
    }

    /// The attributes, and for how long the kernel may keep them.
    fn told(&self, attr: Attr) -> (Attr, Duration) {
        self.nodes.seen(&attr);
        let ttl = self.attr_ttl(&attr);
        (attr, ttl)
    }

    fn entry(&self, attr: Attr) -> Entry {
        let (ino, names) = (self.nodes.looked_up(&attr), caller::keeps(self.options.entry_timeout));
        Entry { ino, number: self.number(attr.gfid), names, attributes: self.attr_ttl(&attr), attr }
    }

    /// The same for an object that has this name.
    fn entry_at(&self, parent: Gfid, name: &[u8], attr: Attr) -> Entry {
        let entry = self.entry(attr);
        if entry.attr.kind == FileKind::Dir {
            self.nodes.found_at(entry.ino, (parent, Bytes::copy_from_slice(name)));
        }
        entry
    }

    /// An object's `st_ino`.
    pub(super) fn number(&self, gfid: Gfid) -> u64 {
        inode_number(gfid, self.options.ino32)
    }

    /// The error cursor of a descriptor that is opened now.
    fn errors(&self, gfid: Gfid) -> Cursor {
        self.volume.write_errors().map(|errors| errors.open(gfid)).unwrap_or_default()
    }

    /// What a change through this handle relies on.
    fn through(&self, handle: Option<FileHandle>) -> Through {
        handle.map_or_else(Through::default, |fh| Through { fence: self.handles.token(fh.0), hold: self.locks.hold_of(fh.0) })
    }

    pub(super) fn call(&self, fop: &Fop) -> Result<Reply, Errno> {
        self.volume.call(fop, &[]).map(|(reply, _)| reply)
    }

    pub(super) fn done(&self, fop: &Fop) -> Result<(), Errno> {
        self.call(fop).map(drop)
    }

    pub(super) fn call_attr(&self, fop: &Fop) -> Result<Attr, Errno> {
        match self.call(fop)? {
            Reply::Attr(attr) => Ok(attr),
            other => Err(unexpected(fop, &other)),
        }
    }

    fn call_data(&self, fop: &Fop) -> Result<Bytes, Errno> {
        match self.call(fop)? {
            Reply::Data(data) => Ok(data),
            other => Err(unexpected(fop, &other)),
        }
    }

    /// Carries out `fop` through a handle. `sheds`: it takes set-id bits away first, and whether set-group-id without group execute stays.
    fn change(&self, fop: &Fop, data: &[u8], through: Through, sheds: Option<(Gfid, bool)>) -> Outcome {
        let Some((gfid, by_root)) = sheds else { return self.volume.call_through(fop, data, through) };
        let bytes = u32::try_from(data.len()).map_err(|_| Errno::EINVAL)?;
        self.volume.in_order(&[Step::DropSetId { gfid, by_root }, Step::Do { fop: fop.clone(), through, bytes }], data)
    }
}

/// Names.
impl Edge {
    pub(super) fn lookup(&self, asker: Asker, parent: INodeNo, name: &[u8]) -> Result<Entry, Errno> {
        let (ino, parent) = (parent, self.object(asker, parent));
        match name {
            b"." => self.find(ino).map(|attr| self.entry(attr)),
            b".." => self.call_attr(&Fop::GetAttr { gfid: self.parent(ino, parent?)? }).map(|attr| self.entry(attr)),
            _ => {
                let parent = parent?;
                let fop = Fop::Lookup { parent, name: Bytes::copy_from_slice(name) };
                self.retries.look_up(asker.pid, || self.call_attr(&fop)).map(|attr| self.entry_at(parent, name, attr))
            }
        }
    }

    /// A fresh gfid for `name` in `parent`: files share their parent's bucket, directories are spread.
    fn new_gfid(parent: Gfid, name: &[u8], kind: FileKind) -> Gfid {
        let bucket = if kind == FileKind::Dir { Gfid::directory_bucket(parent, name) } else { parent.bucket() };
        Gfid::in_bucket(bucket, rand::random())
    }

    /// Makes what `fop` says, with what it inherits from its directory.
    fn make(&self, fop: Fop, umask: u32) -> Result<Attr, Errno> {
        let making = [Step::Make { fop, umask }];
        match self.volume.in_order(&making, &[])? {
            (Reply::Attr(attr), _) => Ok(attr),
            (other, _) => Err(unexpected(&making, &other)),
        }
    }

    pub(super) fn make_node(
        &self,
        asker: Asker,
        (parent, name): (INodeNo, &[u8]),
        kind: FileKind,
        (mode, umask): (u32, u32),
        rdev: u64,
    ) -> Result<Entry, Errno> {
        let (parent, given, name) = (self.object(asker, parent)?, name, Bytes::copy_from_slice(name));
        let (gfid, mode, User { uid, gid }) = (Self::new_gfid(parent, &name, kind), mode & 0o7777, asker.user);
        let fop = match kind {
            FileKind::Dir => Fop::MkDir { parent, name, gfid, mode, uid, gid },
            _ => Fop::MkNod { parent, name, gfid, kind, mode, rdev, uid, gid },
        };
        self.make(fop, umask).map(|attr| self.entry_at(parent, given, attr))
    }

    pub(super) fn symlink(&self, asker: Asker, parent: INodeNo, name: &[u8], target: &[u8]) -> Result<Entry, Errno> {
        let (parent, name) = (self.object(asker, parent)?, Bytes::copy_from_slice(name));
        let (gfid, User { uid, gid }) = (Self::new_gfid(parent, &name, FileKind::Symlink), asker.user);
        self.make(Fop::Symlink { parent, name, gfid, target: Bytes::copy_from_slice(target), uid, gid }, 0).map(|attr| self.entry(attr))
    }

    pub(super) fn link(&self, asker: Asker, ino: INodeNo, parent: INodeNo, name: &[u8]) -> Result<Entry, Errno> {
        let (gfid, parent) = (self.object(asker, ino)?, self.nodes.gfid(parent)?);
        self.call_attr(&Fop::Link { gfid, parent, name: Bytes::copy_from_slice(name) }).map(|attr| self.entry(attr))
    }

    pub(super) fn unlink(&self, asker: Asker, parent: INodeNo, name: &[u8]) -> Result<(), Errno> {
        let parent = self.object(asker, parent)?;
        self.done(&Fop::Unlink { parent, name: Bytes::copy_from_slice(name) })
    }

    pub(super) fn rmdir(&self, asker: Asker, parent: INodeNo, name: &[u8]) -> Result<(), Errno> {
        let parent = self.object(asker, parent)?;
        self.done(&Fop::RmDir { parent, name: Bytes::copy_from_slice(name) })
    }

    pub(super) fn rename(&self, asker: Asker, from: (INodeNo, &[u8]), to: (INodeNo, &[u8]), flags: u32) -> Result<(), Errno> {
        let (parent, new_parent) = (self.object(asker, from.0)?, self.nodes.gfid(to.0)?);
        let (name, new_name) = (Bytes::copy_from_slice(from.1), Bytes::copy_from_slice(to.1));
        self.done(&Fop::Rename { parent, name: name.clone(), new_parent, new_name: new_name.clone(), flags })?;
        self.nodes.renamed((parent, name), (new_parent, new_name), flags & RENAME_EXCHANGE != 0);
        Ok(())
    }

    /// Makes a file and opens it. `ESTALE` where somebody else has just made one of that name and `flags` allow that: only the
    /// kernel can say whether the caller may open it. It looks the name up anew on this answer, checks, opens and truncates.
    pub(super) fn create(
        &self,
        asker: Asker,
        (parent, name): (INodeNo, &[u8]),
        (mode, umask): (u32, u32),
        flags: OFlags,
    ) -> Result<(Entry, FileHandle, FopenFlags), Errno> {
        let parent = self.object(asker, parent)?;
        let (name, mode, User { uid, gid }) = (Bytes::copy_from_slice(name), mode & 0o7777, asker.user);
        for _ in 0..CREATE_TRIES {
            let gfid = Self::new_gfid(parent, &name, FileKind::File);
            let errors = self.errors(gfid);
            let made = self.make(Fop::Create { parent, name: name.clone(), gfid, mode, uid, gid, open: true }, umask);
            if made != Err(Errno::EEXIST) || flags.contains(OFlags::EXCL) {
                let entry = self.entry(made?);
                let (handle, how) = self.open_file(asker, entry.ino, flags | OFlags::CREATE, errors);
                return Ok((entry, handle, how));
            }
            // It may be gone again, and the kernel asks only twice.
            match self.call(&Fop::Lookup { parent, name: name.clone() }) {
                Err(Errno::ENOENT) => {}
                Ok(_) => break,
                Err(e) => return Err(e),
            }
        }
        self.retries.expect(asker.pid);
        Err(Errno::ESTALE)
    }

    /// O_TMPFILE. Bricks make files only with a name, so it has a hidden one for a moment; they keep it while it is open, and can link it.
    pub(super) fn create_unnamed(
        &self,
        asker: Asker,
        parent: INodeNo,
        (mode, umask): (u32, u32),
        flags: OFlags,
    ) -> Result<(Entry, FileHandle, FopenFlags), Errno> {
        caller::waits()?;
        let (parent, mode, User { uid, gid }) = (self.object(asker, parent)?, mode & 0o7777, asker.user);
        let gfid = Self::new_gfid(parent, &[], FileKind::File);
        let (name, errors) = (Bytes::from(format!(".tmpfile.{gfid}")), self.errors(gfid));
        let attr = self.make(Fop::Create { parent, name: name.clone(), gfid, mode, uid, gid, open: true }, umask)?;
        if let Err(e) = caller::uninterruptible(|| self.done(&Fop::Unlink { parent, name })) {
            let _ = self.done(&Fop::Release { gfid: attr.gfid });
            return Err(e);
        }
        let entry = self.entry(Attr { nlink: 0, ..attr });
        let (handle, how) = self.open_file(asker, entry.ino, flags, errors);
        Ok((entry, handle, how))
    }

    /// While nobody else changes anything the kernel keeps listings. It drops one by itself when something is changed here.
    pub(super) fn open_dir(&self, ino: INodeNo) -> (FileHandle, FopenFlags) {
        let (alone, order) =
            self.nodes.gfid(ino).map(|dir| (self.volume.undisturbed_in(dir), self.volume.order_of(dir))).unwrap_or_default();
        let how = match (alone, self.nodes.keeps_listing(ino, alone, order)) {
            (None, _) => FopenFlags::empty(),
            (Some(_), false) => FopenFlags::FOPEN_CACHE_DIR,
            (Some(_), true) => FopenFlags::FOPEN_CACHE_DIR | FopenFlags::FOPEN_KEEP_CACHE,
        };
        (FileHandle(self.dirs.open(order, self.nodes.gfid(ino).map(|dir| self.errors(dir)).unwrap_or_default())), how)
    }

    /// Feeds entries after `offset` to `add` until it says that the kernel's buffer is full.
    pub(super) fn list(
        &self,
        asker: Asker,
        (dir, fh): (INodeNo, FileHandle),
        offset: u64,
        plus: bool,
        mut add: impl FnMut(&DirEntry, u64) -> bool,
    ) -> Result<(), Errno> {
        let gfid = self.object(asker, dir)?;
        let stream = self.dirs.get(fh.0).ok_or(Errno::EBADF)?;
        let mut stream = stream.lock().expect("no panic holds it");
        let parent = match matches!(offset, 0 | DOT).then(|| self.parent(dir, gfid)) {
            Some(Ok(parent)) => parent,
            Some(Err(e @ (ELSEWHERE | Errno::EINTR | Errno::ENOTCONN))) => return Err(e),
            // It is not needed, or the directory was removed.
            _ => gfid,
        };
        for (at, next, name, gfid) in [(0, DOT, &b"."[..], gfid), (DOT, DOTDOT, b"..", parent)] {
            if (offset == 0 || offset == DOT) && offset <= at {
                let dot = DirEntry { cookie: next, name: Bytes::from_static(name), gfid, kind: FileKind::Dir, attr: None };
                if add(&dot, next) {
                    return Ok(());
                }
            }
        }
        let mut added = offset == 0 || offset == DOT;
        let position = if matches!(offset, 0 | DOT | DOTDOT) { 0 } else { offset };
        // A rewind must see the directory anew; going on where the last answer stopped need not ask again.
        if position == 0 || stream.position != position || stream.plus != plus {
            stream.cursor.seek(position);
            stream.ahead.clear();
            stream.end = false;
            stream.position = position;
            stream.plus = plus;
        }
        loop {
            while let Some(entry) = stream.ahead.front() {
                if add(entry, entry.cookie) {
                    return Ok(());
                }
                stream.position = entry.cookie;
                stream.ahead.pop_front();
                added = true;
            }
            if stream.end {
                return Ok(());
            }
            let (entries, end) = match stream.cursor.page(&*self.volume, gfid, plus) {
                // The kernel asks for the rest.
                Err(ELSEWHERE) if added => return Ok(()),
                page => page?,
            };
            (stream.ahead, stream.end) = (entries.into(), end);
        }
    }

    /// The same with attributes. `add` gets an entry without them for `.` and `..`: a name and a number, which the kernel looks up by itself.
    pub(super) fn list_plus(
        &self,
        asker: Asker,
        at: (INodeNo, FileHandle),
        offset: u64,
        mut add: impl FnMut(&DirEntry, u64, Option<&Entry>) -> bool,
    ) -> Result<(), Errno> {
        let dir = self.nodes.gfid(at.0)?;
        self.list(asker, at, offset, true, |e, next| {
            if matches!(&e.name[..], b"." | b"..") {
                return add(e, next, None);
            }
            // Gone since the listing was made: nothing to show.
            let Some(attr) = e.attr.as_ref() else { return false };
            let entry = self.entry_at(dir, &e.name, attr.clone());
            let full = add(e, next, Some(&entry));
            if full {
                self.nodes.forget(entry.ino, 1);
            }
            full
        })
    }
}

/// Attributes.
impl Edge {
    /// The kernel names a file handle when it is about to read, and not for stat(2).
    pub(super) fn getattr(&self, asker: Asker, ino: INodeNo, reads: bool) -> Result<(Attr, Duration), Errno> {
        if let Some(attr) = reads.then(|| self.nodes.unchanged(ino)).flatten() {
            return Ok((attr, Duration::ZERO));
        }
        let changes = self.nodes.changes_of(ino);
        let attr = self.on_object(asker, ino, |gfid| self.call_attr(&Fop::GetAttr { gfid }))?;
        if let Some(before) = reads.then(|| self.nodes.as_before(ino, changes, &attr)).flatten() {
            return Ok((before, Duration::ZERO));
        }
        let told = self.told(attr);
        self.nodes.told(ino, changes, told.0.mtime);
        Ok(told)
    }

    pub(super) fn setattr(&self, asker: Asker, ino: INodeNo, change: Change) -> Result<(Attr, Duration), Errno> {
        let Change { set, handle, sheds } = change;
        // Only a file's size is a matter of how it was opened.
        let object = match handle.filter(|_| set.size.is_some()) {
            Some(fh) => self.opened(asker, ino, fh),
            None => self.object(asker, ino),
        };
        let result = object.and_then(|gfid| {
            self.nodes.changes(ino);
            // Who is not root has no CAP_FSETID.
            let by_root = asker.is_root();
            let by_user = || set.mode.is_none() && (set.uid.is_some() || set.gid.is_some() || (set.size.is_some() && !by_root));
            let sheds = sheds.unwrap_or_else(by_user);
            let fop = Fop::SetAttr { gfid, set };
            match self.change(&fop, &[], self.through(handle), sheds.then(|| (gfid, self.keeps_set_gid(asker, ino))))? {
                (Reply::Attr(attr), _) => Ok(attr),
                (other, _) => Err(unexpected(&fop, &other)),
            }
        });
        self.nodes.changes(ino);
        result.map(|attr| self.told(attr)).map_err(|e| self.refusal(asker, ino, e))
    }

    pub(super) fn readlink(&self, asker: Asker, ino: INodeNo) -> Result<Bytes, Errno> {
        self.on_object(asker, ino, |gfid| self.call_data(&Fop::ReadLink { gfid }))
    }

    /// The kernel itself checks permissions (`default_permissions`); only the object's existence is left to see.
    pub(super) fn access(&self, asker: Asker, ino: INodeNo) -> Result<(), Errno> {
        self.on_object(asker, ino, |gfid| self.done(&Fop::GetAttr { gfid }))
    }

    /// `kills`: the caller may not keep the set-group-id bit when it sets an ACL.
    pub(super) fn set_xattr(
        &self,
        asker: Asker,
        ino: INodeNo,
        (name, value): (&[u8], &[u8]),
        flags: u32,
        kills: bool,
    ) -> Result<(), Errno> {
        self.on_object(asker, ino, |gfid| {
            if kills && name == XATTR_ACCESS {
                self.clear_set_gid(gfid)?;
            }
            let (name, value) = (Bytes::copy_from_slice(name), Bytes::copy_from_slice(value));
            let result = self.done(&Fop::SetXattr { gfid, name, value, flags });
            self.nodes.changes(ino);
            result
        })
    }

    pub(super) fn get_xattr(&self, asker: Asker, ino: INodeNo, name: &[u8]) -> Result<Bytes, Errno> {
        let value = self.on_object(asker, ino, |gfid| self.call_data(&Fop::GetXattr { gfid, name: Bytes::copy_from_slice(name) }));
        // `ls -l` asks each file for its label, unless it hears that the file system has none.
        let has_none = name == XATTR_SELINUX && !self.has_selinux;
        value.map_err(|e| if has_none && e == Errno::ENODATA { Errno::EOPNOTSUPP } else { e })
    }

    pub(super) fn list_xattr(&self, asker: Asker, ino: INodeNo) -> Result<Bytes, Errno> {
        self.on_object(asker, ino, |gfid| self.call_data(&Fop::ListXattr { gfid }))
    }

    pub(super) fn remove_xattr(&self, asker: Asker, ino: INodeNo, name: &[u8]) -> Result<(), Errno> {
        let result = self.on_object(asker, ino, |gfid| self.done(&Fop::RemoveXattr { gfid, name: Bytes::copy_from_slice(name) }));
        self.nodes.changes(ino);
        result
    }

    pub(super) fn statfs(&self, asker: Asker) -> Result<StatFs, Errno> {
        caller::begin(asker.pid, asker.user);
        match self.call(&Fop::StatFs)? {
            Reply::StatFs(room) => Ok(room),
            other => Err(unexpected(&Fop::StatFs, &other)),
        }
    }
}

/// Files and their content.
impl Edge {
    /// How the kernel is to use a file that is opened with `flags`. What it writes at the end lands where the servers put it, and
    /// not where the kernel thinks, so it must not go through the kernel's cache. (Only what can be read can be mapped.)
    fn open_file(&self, asker: Asker, ino: INodeNo, flags: OFlags, errors: Cursor) -> (FileHandle, FopenFlags) {
        let maps = self.maps_direct.load(Ordering::Relaxed);
        let past_cache = flags.contains(OFlags::APPEND) && (maps || flags & OFlags::RWMODE == OFlags::WRONLY);
        let (writes, maps) = (flags.intersects(OFlags::RWMODE | OFlags::CREATE), flags & OFlags::RWMODE == OFlags::RDWR);
        let handle = Handle { ino, opener: asker.user, token: 0, writes, maps, is_direct: past_cache, errors };
        (FileHandle(self.handles.open(handle)), if past_cache { FopenFlags::FOPEN_DIRECT_IO } else { FopenFlags::empty() })
    }

    pub(super) fn open(&self, asker: Asker, ino: INodeNo, flags: u32) -> Result<(FileHandle, FopenFlags), Errno> {
        let (attr, errors) = self.on_object(asker, ino, |gfid| {
            let steps = [Step::plain(Fop::Open { gfid, flags }), Step::plain(Fop::GetAttr { gfid })];
            let mut outcomes = self.volume.several(&steps, &[]).into_iter();
            outcomes.next().unwrap_or(Err(Errno::EIO))?;
            Ok((outcomes.next(), self.errors(gfid)))
        })?;
        let (handle, mut how) = self.open_file(asker, ino, OFlags::from_bits_retain(flags), errors);
        if matches!(&attr, Some(Ok((Reply::Attr(attr), _))) if self.nodes.has_pages_of(ino, attr)) {
            how |= FopenFlags::FOPEN_KEEP_CACHE;
        }
        Ok((handle, how))
    }

    pub(super) fn read(&self, asker: Asker, (ino, fh): (INodeNo, FileHandle), offset: u64, len: u32) -> Result<Bytes, Errno> {
        let gfid = self.opened(asker, ino, fh)?;
        self.volume.call(&Fop::Read { gfid, offset, len }, &[]).map(|(_, data)| data)
    }

    /// The same into the kernel's buffer, where it can be done without a copy.
    pub(super) fn read_direct(&self, asker: Asker, (ino, fh): (INodeNo, FileHandle), offset: u64, into: &mut [u8]) -> Option<usize> {
        self.volume.read_direct(self.opened(asker, ino, fh).ok()?, offset, into)
    }

    pub(super) fn write(&self, asker: Asker, ino: INodeNo, write: Write, data: &[u8]) -> Result<u32, Errno> {
        let past_cache = write.flags.intersects(PAST_CACHE);
        // The kernel follows an O_SYNC write with an fsync, except on a handle that bypasses its cache.
        let syncs = write.flags.bits() & O_DSYNC != 0 && self.handles.get(write.handle.0).is_some_and(|handle| handle.is_direct);
        if syncs {
            caller::waits()?;
        }
        let result = self.opened(asker, ino, write.handle).and_then(|gfid| {
            // Only the primary knows where the end is. What comes from mapped pages has its place.
            let appends = write.flags.contains(OFlags::APPEND) && !write.how.contains(WriteFlags::FUSE_WRITE_CACHE);
            let fop = if appends { Fop::Append { gfid } } else { Fop::Write { gfid, offset: write.offset } };
            let begun = self.nodes.writes(ino);
            let sheds = write.how.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID).then(|| (gfid, self.keeps_set_gid(asker, ino)));
            match self.change(&fop, data, self.through(Some(write.handle)), sheds)? {
                (Reply::Written { len, attr }, _) => {
                    if !past_cache {
                        self.nodes.wrote(ino, begun, attr);
                    }
                    Ok(len)
                }
                (other, _) => Err(unexpected(&fop, &other)),
            }
        });
        if result != Err(ELSEWHERE) && (past_cache || result.is_err()) {
            self.nodes.changes(ino);
        }
        if syncs && result.is_ok() {
            // After EINTR the caller would write the same again.
            caller::uninterruptible(|| self.fsync(asker, (ino, write.handle), write.flags.bits() & O_SYNC_TOO == 0))?;
        }
        result
    }

    /// Gives up locks, and tells a writer of changes that are known to have failed. Without locks the kernel asks no more (`ENOSYS`).
    pub(super) fn flush(&self, asker: Asker, (ino, fh): (INodeNo, FileHandle), owner: u64) -> Result<(), Errno> {
        if !self.volume.has_locks() {
            return Err(Errno::ENOSYS);
        }
        let gfid = self.object(asker, ino)?;
        self.locks.flush(gfid, fh.0, owner)?;
        let Some(handle) = self.handles.get(fh.0).filter(|handle| handle.writes) else { return Ok(()) };
        let known = || self.volume.write_errors().map_or(Ok(()), |errors| errors.at_close(gfid, handle.errors));
        match self.volume.prepare_close(gfid).and_then(|()| known()) {
            Err(Errno::ESTALE) => Ok(()),
            flushed => flushed,
        }
    }

    pub(super) fn release(&self, asker: Asker, ino: INodeNo, fh: FileHandle) -> Result<(), Errno> {
        let object = self.opened(asker, ino, fh);
        self.locks.release(fh.0)?;
        let released = object.and_then(|gfid| self.done(&Fop::Release { gfid }));
        if released != Err(ELSEWHERE) {
            self.handles.close(fh.0);
        }
        released
    }

    pub(super) fn fsync(&self, asker: Asker, (ino, fh): (INodeNo, FileHandle), data_only: bool) -> Result<(), Errno> {
        let gfid = self.object(asker, ino)?;
        let synced = self.done(&Fop::Fsync { gfid, data_only });
        self.handles.update(fh.0, |handle| self.after_fsync(gfid, synced, &mut handle.errors)).unwrap_or(synced)
    }

    pub(super) fn fsync_dir(&self, asker: Asker, (ino, fh): (INodeNo, FileHandle), data_only: bool) -> Result<(), Errno> {
        let gfid = self.object(asker, ino)?;
        let synced = self.done(&Fop::Fsync { gfid, data_only });
        self.dirs.get(fh.0).map_or(synced, |dir| self.after_fsync(gfid, synced, &mut dir.lock().expect("no panic holds it").errors))
    }

    /// A descriptor gets an error also if another one has got it first.
    fn after_fsync(&self, gfid: Gfid, synced: Result<(), Errno>, cursor: &mut Cursor) -> Result<(), Errno> {
        self.volume.write_errors().map_or(Ok(()), |errors| errors.at_fsync(gfid, cursor)).and(synced)
    }

    pub(super) fn fallocate(&self, asker: Asker, (ino, fh): (INodeNo, FileHandle), span: (u64, u64), mode: u32) -> Result<(), Errno> {
        self.nodes.changes(ino);
        let result = self.opened(asker, ino, fh).and_then(|gfid| {
            let fop = Fop::Fallocate { gfid, offset: span.0, len: span.1, mode };
            // The kernel leaves this to us, and does not say who may do without (CAP_FSETID).
            self.change(&fop, &[], self.through(Some(fh)), (!asker.is_root()).then(|| (gfid, self.keeps_set_gid(asker, ino))))
        });
        self.nodes.changes(ino);
        result.map(drop)
    }

    pub(super) fn lseek(&self, asker: Asker, (ino, fh): (INodeNo, FileHandle), offset: u64, whence: u32) -> Result<u64, Errno> {
        seek::on_bricks(&*self.volume, self.opened(asker, ino, fh)?, offset, whence)
    }

    pub(super) fn may_be_mapped(&self, ino: INodeNo) -> bool {
        self.handles.may_map(ino)
    }

    /// lseek on such a file. The kernel sends one at a time for a file, which bounds the threads.
    pub(super) fn lseek_mapped(
        &self,
        asker: Asker,
        (ino, fh): (INodeNo, FileHandle),
        (offset, whence): (u64, u32),
        answer: impl FnOnce(Result<u64, Errno>) + Send + 'static,
    ) {
        let (gfid, user) = (self.opened(asker, ino, fh), caller::user());
        let (volume, device) = (Arc::clone(&self.volume), self.device.get().cloned().ok_or(Errno::EIO));
        let seek = move || {
            caller::begin(asker.pid, user);
            answer(device.and_then(|device| seek::with_dirty_pages((&*volume, &device), (ino, gfid?), offset, whence)));
        };
        if let Err(e) = std::thread::Builder::new().name("lseek".into()).spawn(seek) {
            tracing::warn!(%e, "cannot start a thread for lseek");
        }
    }

    /// Puts a token on a handle, once the file's fence is as high.
    pub(super) fn fence(&self, asker: Asker, (ino, fh): (INodeNo, FileHandle), token: &[u8]) -> Result<(), Errno> {
        #[allow(clippy::host_endian_bytes, reason = "the caller's own memory")]
        let token = token.try_into().map(u64::from_ne_bytes).map_err(|_| Errno::EINVAL)?;
        let gfid = self.object(asker, ino)?;
        let (name, value) = (Bytes::from_static(XATTR_FENCE), Bytes::from(token.to_string()));
        self.done(&Fop::SetXattr { gfid, name, value, flags: 0 })?;
        self.handles.update(fh.0, |handle| handle.token = token);
        Ok(())
    }
}

fn unexpected(fop: &impl std::fmt::Debug, reply: &Reply) -> Errno {
    tracing::error!(?fop, ?reply, "the server answered with the wrong kind of reply");
    Errno::EIO
}
