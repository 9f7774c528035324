//! A volume's side of the dispatcher: requests of the kernel become operations of its top translator.

use super::backend::{attr_of, unexpected};
use super::edge::Edge;
use super::filesystem::{Asker, Change, Data, Entry, File, FileLock, FileSystem, Later, LockRequest, Lookup, Name, Open, Res, Stat, Write};
use super::handles::FENCE_IOCTL;
use super::kernel_cache::Trigger;
use super::locks::{F_UNLCK, F_WRLCK};
use super::permissions::Restricted;
use super::replies::forgo_recallable;
use super::ring::Length;
use super::seek;
use super::serve::Call;
use super::waiters;
use super::wire::{Listing, opcode};
use brickraft_vocabulary::acl::{XATTR_ACCESS, XATTR_DEFAULT};
use brickraft_vocabulary::caller::{ELSEWHERE, User};
use brickraft_vocabulary::copy::{CopyRange, OFFLOAD_BYTES_MIN};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, RENAME_EXCHANGE, Reply, StatFs};
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::translator::PendingRead;
use bytes::Bytes;
use fuser::{FileHandle, FopenFlags, INodeNo, InitFlags, WriteFlags};
use rustix::fs::{FallocateFlags, OFlags};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// What is written with one of these need not be in the kernel's pages of the file.
const PAST_CACHE: OFlags = OFlags::APPEND.union(OFlags::DIRECT);
/// `O_DSYNC`, and the bit that `O_SYNC` has besides. rustix has one value for both.
const O_DSYNC: u32 = 0o10_000;
const O_SYNC_TOO: u32 = 0o4_000_000;
/// How often a file is made whose name comes and goes meanwhile.
const CREATE_TRIES: u32 = 8;
/// A file's label for SELinux.
const XATTR_SELINUX: &[u8] = b"security.selinux";
/// The error for an unknown ioctl.
const ENOTTY: Errno = Errno(25);

/// A fresh gfid for `name` in `parent`: files share their parent's bucket, directories are spread.
fn new_gfid(parent: Gfid, name: &[u8], kind: FileKind) -> Gfid {
    let bucket = if kind == FileKind::Dir { Gfid::directory_bucket(parent, name) } else { parent.bucket() };
    Gfid::in_bucket(bucket, rand::random())
}

impl FileSystem for Edge {
    fn init(self: Arc<Self>, offered: InitFlags) -> InitFlags {
        self.files.maps_direct.store(offered.contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP), Ordering::Relaxed);
        let locks =
            if self.backend.volume.has_locks() { InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS } else { InitFlags::empty() };
        // Not FUSE_READDIRPLUS_AUTO: the kernel would take attributes with the first part of a large directory only, and look up the other names.
        locks
            | self.idmap.capability()
            // The kernel says when setting an ACL must clear set-group-id.
            | InitFlags::FUSE_SETXATTR_EXT
            // Before a read the kernel revalidates its pages if the attributes have expired.
            | InitFlags::FUSE_AUTO_INVAL_DATA
            // For files that are opened to append.
            | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP
    }

    fn sync_fs(&self, asker: Asker) -> Res<()> {
        self.backend.volume.sync_as(&asker.caller())
    }

    fn interrupt(&self, unique: u64) -> bool {
        self.files.locks.interrupt(unique);
        true
    }

    fn destroy(&self) {
        self.backend.volume.close();
    }

    /// This also ends the calls of other threads that still wait for a server.
    fn disconnected(&self) {
        self.backend.volume.close();
    }

    /// Most requests may be answered from the mount's caches; these never are.
    fn length(&self, call: Call<'_>) -> Length {
        match call.opcode {
            opcode::GETLK
            | opcode::FSYNC
            | opcode::FSYNCDIR
            | opcode::SYNCFS
            | opcode::FALLOCATE
            | opcode::LSEEK
            | opcode::IOCTL
            | opcode::STATFS
            | opcode::LINK
            | opcode::DESTROY => Length::Long,
            _ => Length::Look,
        }
    }

    fn lookup(&self, asker: Asker, name: Name<'_>) -> Res<Lookup> {
        self.idmap.note(asker);
        let found = self.lookups.look_up(asker, name);
        found.inspect(|entry| self.replies.note_use(asker, entry.ino, &entry.stat.attr)).map(Lookup::Found)
    }

    fn forget(&self, ino: INodeNo, count: u64) {
        self.nodes.forget(ino, count);
    }

    fn make_node(&self, asker: Asker, (parent, name): Name<'_>, kind: FileKind, (mode, umask): (u32, u32), rdev: u64) -> Res<Entry> {
        let (asker, owner) = self.idmap.creator(asker);
        let (caller, ticket) = (&asker.caller(), self.replies.ticket());
        let (parent, given, name) = (self.dirs.dir_to_change(parent)?, name, Bytes::copy_from_slice(name));
        let (gfid, mode, User { uid, gid }) = (new_gfid(parent, &name, kind), mode & 0o7777, owner);
        let fop = match kind {
            FileKind::Dir => Fop::MkDir { parent, name, gfid, mode, uid, gid },
            _ => Fop::MkNod { parent, name, gfid, kind, mode, rdev, uid, gid },
        };
        self.backend
            .make(caller, fop, umask)
            .map(|attr| self.replies.entry_at((caller, ticket), parent, given, attr))
            .inspect(|entry| self.replies.note_use(asker, entry.ino, &entry.stat.attr))
    }

    fn symlink(&self, asker: Asker, (parent, given): Name<'_>, target: &[u8]) -> Res<Entry> {
        let (asker, owner) = self.idmap.creator(asker);
        let (caller, ticket) = (&asker.caller(), self.replies.ticket());
        let (parent, name) = (self.dirs.dir_to_change(parent)?, Bytes::copy_from_slice(given));
        let (gfid, User { uid, gid }) = (new_gfid(parent, &name, FileKind::Symlink), owner);
        self.backend
            .make(caller, Fop::Symlink { parent, name, gfid, target: Bytes::copy_from_slice(target), uid, gid }, 0)
            .map(|attr| self.replies.entry_at((caller, ticket), parent, given, attr))
    }

    fn link(&self, asker: Asker, ino: INodeNo, (parent, name): Name<'_>) -> Res<Entry> {
        self.lookups.failed.take(asker.pid, ino)?;
        let (caller, ticket) = (&asker.caller(), self.replies.ticket());
        let (gfid, parent) = (self.nodes.gfid(ino)?, self.dirs.dir_to_change(parent)?);
        let fop = Fop::Link { gfid, parent, name: Bytes::copy_from_slice(name) };
        self.permissions.if_permitted(asker, ino, Some(Restricted::Link), |_, _| Ok(()))?;
        let attr = attr_of(&fop, self.backend.apply(caller, &fop, &[])?)?;
        forgo_recallable(caller);
        Ok(self.replies.entry((caller, ticket), None, attr))
    }

    fn unlink(&self, asker: Asker, (parent, name): Name<'_>) -> Res<()> {
        let caller = &asker.caller();
        let name = Bytes::copy_from_slice(name);
        self.permissions.check_removal(asker, parent, &name)?;
        let parent = self.dirs.dir_to_change(parent)?;
        self.backend.apply(caller, &Fop::Unlink { parent, name: name.clone() }, &[]).map(|_| self.nodes.removed(&(parent, name)))
    }

    fn rmdir(&self, asker: Asker, (parent, name): Name<'_>) -> Res<()> {
        let caller = &asker.caller();
        let name = Bytes::copy_from_slice(name);
        self.permissions.check_removal(asker, parent, &name)?;
        let parent = self.dirs.dir_to_change(parent)?;
        self.backend.apply(caller, &Fop::RmDir { parent, name: name.clone() }, &[]).map(|_| self.nodes.removed(&(parent, name)))
    }

    fn rename(&self, asker: Asker, from: Name<'_>, to: Name<'_>, flags: u32) -> Res<()> {
        self.lookups.renames.end(asker.pid);
        let caller = &asker.caller();
        let (parent, new_parent) = (self.dirs.dir_to_change(from.0)?, self.dirs.dir_to_change(to.0)?);
        let (name, new_name) = (Bytes::copy_from_slice(from.1), Bytes::copy_from_slice(to.1));
        self.permissions.check_removal(asker, from.0, &name)?;
        self.permissions.check_removal(asker, to.0, &new_name)?;
        self.backend.apply(caller, &Fop::Rename { parent, name: name.clone(), new_parent, new_name: new_name.clone(), flags }, &[])?;
        self.nodes.renamed((parent, name), (new_parent, new_name), flags & RENAME_EXCHANGE != 0);
        Ok(())
    }

    /// Makes a file and opens it. `ESTALE` where somebody else has just made one of that name and `flags` allow that: only the
    /// kernel can say whether the caller may open it. It looks the name up anew on this answer, checks, opens and truncates.
    fn create(&self, asker: Asker, (parent, name): Name<'_>, (mode, umask): (u32, u32), flags: OFlags) -> Res<(Entry, Open)> {
        let (asker, owner) = self.idmap.creator(asker);
        let (caller, ticket) = (&asker.caller().exclusive(flags.contains(OFlags::EXCL)), self.replies.ticket());
        let parent = self.dirs.dir_to_change(parent)?;
        let (name, mode, User { uid, gid }) = (Bytes::copy_from_slice(name), mode & 0o7777, owner);
        for _ in 0..CREATE_TRIES {
            let gfid = new_gfid(parent, &name, FileKind::File);
            let errors = self.backend.errors(gfid);
            let made = self.backend.make(caller, Fop::Create { parent, name: name.clone(), gfid, mode, uid, gid, open: true }, umask);
            if made != Err(Errno::EEXIST) || flags.contains(OFlags::EXCL) {
                let entry = self.replies.entry((caller, ticket), None, made?);
                self.nodes.found_at(entry.ino, parent, &name);
                let open = self.files.open(asker, entry.ino, flags | OFlags::CREATE, errors);
                self.replies.confirm_pages((caller, ticket), entry.ino, &entry.stat.attr);
                return Ok((entry, open));
            }
            // It may be gone again, and the kernel asks only twice.
            match self.backend.call(caller, &Fop::Lookup { parent, name: name.clone() }) {
                Err(Errno::ENOENT) => {}
                Ok(_) => break,
                Err(e) => return Err(e),
            }
        }
        self.lookups.retries.expect(asker.pid);
        Err(Errno::ESTALE)
    }

    /// O_TMPFILE. Bricks make files only with a name, so it has a hidden one for a moment; they keep it while it is open, and can link it.
    fn tmpfile(&self, asker: Asker, parent: INodeNo, (mode, umask): (u32, u32), flags: OFlags) -> Res<(Entry, Open)> {
        let (asker, owner) = self.idmap.creator(asker);
        let (caller, ticket) = (&asker.caller(), self.replies.ticket());
        caller.waits()?;
        let (parent, mode, User { uid, gid }) = (self.dirs.dir_to_change(parent)?, mode & 0o7777, owner);
        let gfid = new_gfid(parent, &[], FileKind::File);
        let (name, errors) = (Bytes::from(format!(".tmpfile.{gfid}")), self.backend.errors(gfid));
        let attr = self.backend.make(caller, Fop::Create { parent, name: name.clone(), gfid, mode, uid, gid, open: true }, umask)?;
        if let Err(e) = self.backend.apply(&caller.uninterruptible(), &Fop::Unlink { parent, name }, &[]) {
            let _ = self.backend.done(caller, &Fop::Release { gfid: attr.gfid });
            return Err(e);
        }
        let entry = self.replies.entry((caller, ticket), None, Attr { nlink: 0, ..attr });
        let open = self.files.open(asker, entry.ino, flags, errors);
        self.replies.confirm_pages((caller, ticket), entry.ino, &entry.stat.attr);
        Ok((entry, open))
    }

    fn open_dir(&self, ino: INodeNo) -> Res<Open> {
        Ok(self.dirs.open_listing(ino))
    }

    fn read_dir(&self, asker: Asker, dir: File, offset: u64, listing: &mut Listing<'_>) -> Res<()> {
        let caller = &asker.caller();
        let (parent, plus) = (self.nodes.gfid(dir.0)?, listing.is_plus());
        self.dirs.list(caller, (dir, parent), offset, plus, |e, next, ticket| {
            let entry = match &e.attr {
                // The kernel resolves `.` and `..` by itself.
                _ if !plus || matches!(&e.name[..], b"." | b"..") => None,
                Some(attr) if self.cache.timeouts.is_overtaken(ticket, attr.gfid, Some(parent)) => None,
                Some(attr) => Some(self.replies.entry_at((caller, ticket), parent, &e.name, attr.clone())),
                // Its group is down, or its attributes may be outdated. The kernel looks it up when it needs to.
                None => None,
            };
            let full = !listing.add(self.replies.number(e.gfid), next, e.kind, &e.name, entry.as_ref());
            if full && let Some(entry) = entry {
                self.nodes.forget(entry.ino, 1);
            }
            full
        })
    }

    fn fsync_dir(&self, asker: Asker, (ino, fh): File, data_only: bool) -> Res<()> {
        let caller = &asker.caller();
        let gfid = self.nodes.gfid(ino)?;
        let synced = self.backend.done(caller, &Fop::Fsync { gfid, data_only });
        self.dirs.get(fh.0).map_or(synced, |dir| self.backend.after_fsync(gfid, synced, &mut dir.lock().expect("no panic holds it").errors))
    }

    fn release_dir(&self, handle: FileHandle) {
        self.dirs.close(handle.0);
    }

    fn getattr(&self, asker: Asker, ino: INodeNo, reads: bool) -> Res<Stat> {
        if let Some(attr) = reads.then(|| self.nodes.unchanged(ino)).flatten().filter(|_| !self.cache.content.needs_refresh(ino)) {
            return Ok(self.replies.stat(attr, Duration::ZERO));
        }
        let caller = &match reads {
            true => asker.caller().reading(),
            false if self.contended.checks_permissions(asker, ino) => asker.caller().checking_permissions(),
            false => asker.caller(),
        };
        let ticket = self.replies.ticket();
        let changes = self.nodes.changes_of(ino);
        let fetch = || self.lookups.on_object(caller, ino, |gfid| self.backend.call_attr(caller, &Fop::GetAttr { gfid }));
        let attr = match self.cache.content.getattr(caller, ino, if reads { Trigger::Read } else { Trigger::Stat }, fetch) {
            Err(Errno::ENOENT) => {
                return self.nodes.removed_dir(ino).map(|attr| self.replies.stat(attr, Duration::ZERO)).ok_or(Errno::ENOENT);
            }
            attr => attr?,
        };
        if let Some(before) = reads.then(|| self.nodes.as_before(caller.exclusive_lease(), ino, changes, &attr)).flatten() {
            return Ok(self.replies.stat(before, Duration::ZERO));
        }
        if caller.checks_permissions() {
            caller.expire_attributes();
        } else if attr.kind == FileKind::Dir {
            self.contended.note(ino, !caller.cache_timeout(Duration::MAX).is_zero());
        }
        self.replies.note_use(asker, ino, &attr);
        // A rename changes only the ctime. The kernel checks a directory's permissions just before it resolves `..` there.
        if attr.kind == FileKind::Dir && attr.ctime != attr.mtime && !self.nodes.has_ctime(ino, attr.ctime) {
            self.cache.dirs.follow(caller, ino)?;
        }
        let drops_acl = self.replies.should_drop_acl(caller, &attr);
        let told = self.replies.told((caller, ticket), attr);
        self.nodes.told(caller.exclusive_lease(), ino, changes, told.attr.mtime);
        if drops_acl {
            self.nodes.forget_acl(ino);
            let _ = self.cache.notifier.expire_attributes(ino);
        }
        Ok(told)
    }

    fn setattr(&self, asker: Asker, ino: INodeNo, change: Change) -> Res<Stat> {
        self.lookups.failed.take(asker.pid, ino)?;
        let Change { ref set, handle, kill_priv, .. } = change;
        let ticket = self.replies.ticket();
        // With FUSE_HANDLE_KILLPRIV_V2 the kernel says it of a new size alone.
        let sheds = set.size.is_some().then_some(kill_priv).filter(|_| set.uid.is_none() && set.gid.is_none());
        // Only a file's size is a matter of how it was opened.
        let caller = &handle.filter(|_| set.size.is_some()).map_or_else(|| asker.caller(), |fh| self.files.opener(asker, fh));
        let result = self.nodes.gfid(ino).and_then(|gfid| {
            self.nodes.changes(ino);
            // Who is not root has no CAP_FSETID.
            let by_root = asker.is_root();
            let by_user = || set.mode.is_none() && (set.uid.is_some() || set.gid.is_some() || (set.size.is_some() && !by_root));
            let sheds = sheds.unwrap_or_else(by_user);
            self.permissions.if_permitted(asker, ino, Restricted::attributes(&change), |permit, owner| {
                let fop = Fop::SetAttr { gfid, set: permit.limit(set) };
                let sheds = sheds.then(|| (gfid, self.permissions.keeps_set_gid(asker, ino)));
                attr_of(&fop, self.backend.change(caller, &fop, owner, self.files.through(handle), sheds)?.0)
            })
        });
        self.nodes.changes(ino);
        result.map(|attr| self.replies.told_after_setattr((caller, ticket), ino, attr)).map_err(|e| self.lookups.refusal(caller, ino, e))
    }

    fn readlink(&self, asker: Asker, ino: INodeNo) -> Res<Data> {
        let caller = &asker.caller();
        let text = |gfid| self.lookups.retries.link(gfid).map_or_else(|| self.backend.call_data(caller, &Fop::ReadLink { gfid }), Ok);
        self.lookups.on_object(caller, ino, text).map(Data::Shared)
    }

    /// The kernel itself checks permissions (`default_permissions`); only the object's existence is left to see.
    fn access(&self, asker: Asker, ino: INodeNo) -> Res<()> {
        let caller = &asker.caller();
        self.lookups.on_object(caller, ino, |gfid| self.backend.done(caller, &Fop::GetAttr { gfid }))
    }

    fn set_xattr(&self, asker: Asker, ino: INodeNo, (name, value): (&[u8], &[u8]), flags: u32, kills: bool) -> Res<()> {
        let caller = &asker.caller();
        self.lookups.on_object(caller, ino, |gfid| {
            let fop = Fop::SetXattr { gfid, name: Bytes::copy_from_slice(name), value: Bytes::copy_from_slice(value), flags };
            let result = self.permissions.if_permitted(asker, ino, Restricted::xattr(name, self.nodes.is_dir(ino)), |permit, owner| {
                if (kills || permit.clears_set_gid) && name == XATTR_ACCESS {
                    self.permissions.clear_set_gid(caller, gfid, owner)?;
                }
                self.backend.apply(caller, &fop, owner).map(drop)
            });
            self.nodes.changes(ino);
            result
        })
    }

    fn acl_clears_set_gid(&self, asker: Asker, ino: INodeNo) -> bool {
        !self.permissions.keeps_set_gid(asker, ino)
    }

    fn get_xattr(&self, asker: Asker, ino: INodeNo, name: &[u8]) -> Res<Data> {
        let caller = &asker.caller();
        if matches!(name, XATTR_ACCESS | XATTR_DEFAULT) {
            self.nodes.reads_acl(ino, self.backend.volume.undisturbed_in(self.nodes.gfid(ino)?));
        }
        let value = self
            .lookups
            .on_object(caller, ino, |gfid| self.backend.call_data(caller, &Fop::GetXattr { gfid, name: Bytes::copy_from_slice(name) }));
        // `ls -l` asks each file for its label, unless it hears that the file system has none.
        let has_none = name == XATTR_SELINUX && !self.has_selinux;
        value.map(Data::Shared).map_err(|e| if has_none && e == Errno::ENODATA { Errno::EOPNOTSUPP } else { e })
    }

    fn list_xattr(&self, asker: Asker, ino: INodeNo) -> Res<Data> {
        let caller = &asker.caller();
        self.lookups.on_object(caller, ino, |gfid| self.backend.call_data(caller, &Fop::ListXattr { gfid })).map(Data::Shared)
    }

    fn remove_xattr(&self, asker: Asker, ino: INodeNo, name: &[u8]) -> Res<()> {
        let caller = &asker.caller();
        let result = self.lookups.on_object(caller, ino, |gfid| {
            let fop = Fop::RemoveXattr { gfid, name: Bytes::copy_from_slice(name) };
            self.permissions.if_permitted(asker, ino, Restricted::xattr(name, self.nodes.is_dir(ino)), |_, owner| {
                self.backend.apply(caller, &fop, owner).map(drop)
            })
        });
        self.nodes.changes(ino);
        result
    }

    fn statfs(&self, asker: Asker, ino: INodeNo) -> Res<StatFs> {
        let caller = &asker.caller();
        match self.backend.volume.stat_fs_as(caller, self.nodes.gfid(ino).unwrap_or(Gfid::ROOT))?.0 {
            Reply::StatFs(room) => Ok(room),
            other => Err(unexpected(&Fop::StatFs, &other)),
        }
    }

    fn open(&self, asker: Asker, ino: INodeNo, flags: OFlags, _: bool) -> Res<Open> {
        let (caller, ticket) = (&asker.caller(), self.replies.ticket());
        let (attr, errors) = self.lookups.on_object(caller, ino, |gfid| {
            let steps = [Step::plain(Fop::Open { gfid, flags: flags.bits() }), Step::plain(Fop::GetAttr { gfid })];
            let mut outcomes = self.backend.volume.compound_as(caller, &steps, &[]).into_iter();
            outcomes.next().unwrap_or(Err(Errno::EIO))?;
            Ok((outcomes.next(), self.backend.errors(gfid)))
        })?;
        let mut open = self.files.open(asker, ino, flags, errors);
        let Some(Ok((Reply::Attr(attr), _))) = &attr else { return Ok(open) };
        if self.replies.confirm_pages((caller, ticket), ino, attr) {
            open.flags |= FopenFlags::FOPEN_KEEP_CACHE;
        }
        Ok(open)
    }

    fn submits_reads(&self) -> bool {
        true
    }

    fn submit_read(&self, asker: Asker, (ino, fh): File, offset: u64, read: Box<dyn PendingRead>) {
        match self.files.locks.check_kept(fh.0).and(self.nodes.gfid(ino)) {
            Ok(gfid) => self.cache.content.submit_read((ino, asker.pid), offset, read, |read| {
                self.backend.volume.submit_read(&self.files.opener(asker, fh), gfid, offset, read);
            }),
            Err(_) => read.complete(None),
        }
    }

    fn read(&self, asker: Asker, (ino, fh): File, offset: u64, into: &mut [u8]) -> Res<usize> {
        let caller = &self.files.opener(asker, fh);
        let gfid = self.nodes.gfid(ino)?;
        let len = self.cache.content.read(caller, (ino, offset), into, |into| {
            if let Some(len) = self.backend.volume.read_direct_as(caller, gfid, offset, into) {
                return Ok(len);
            }
            let len = u32::try_from(into.len()).expect("a request's payload");
            let (_, data) = self.backend.volume.call_as(caller, &Fop::Read { gfid, offset, len }, &[])?;
            into.get_mut(..data.len()).ok_or(Errno::EIO)?.copy_from_slice(&data);
            Ok(data.len())
        })?;
        self.files.locks.check_kept(fh.0).and(Ok(len))
    }

    fn write(&self, asker: Asker, ino: INodeNo, write: Write, data: &[u8]) -> Res<u32> {
        let is_mapped = write.how.contains(WriteFlags::FUSE_WRITE_CACHE);
        // Any thread may write pages back. Without one, root's changes depend on the locks of all users.
        let is_anonymous = is_mapped && self.files.handles.opener(write.handle.0).is_some_and(|user| user.uid == 0);
        // So do those of a file that several users may have mapped: the kernel takes the handle of any of them.
        let is_shared = is_mapped && self.cache.content.files.get(ino).is_some_and(|file| file.has_several_users());
        let caller =
            &self.files.opener(Asker { pid: if is_anonymous { 0 } else { asker.pid }, ..asker }, write.handle).for_any_user(is_shared);
        let past_cache = write.flags.intersects(PAST_CACHE);
        // The kernel follows an O_SYNC write with an fsync, except on a handle that bypasses its cache.
        let is_direct = || self.files.handles.get(write.handle.0).is_some_and(|handle| handle.is_direct);
        let syncs = write.flags.bits() & O_DSYNC != 0 && is_direct();
        if syncs {
            caller.waits()?;
        }
        // Only the primary knows where the end is. What comes from mapped pages has its place.
        let appends = write.flags.contains(OFlags::APPEND) && !is_mapped;
        let send = |data: &[u8]| {
            let gfid = self.nodes.gfid(ino)?;
            let fop = if appends { Fop::Append { gfid } } else { Fop::Write { gfid, offset: write.offset } };
            let begun = self.nodes.writes(ino);
            let sheds = write.how.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID).then(|| (gfid, self.permissions.keeps_set_gid(asker, ino)));
            match self.backend.change(caller, &fop, data, self.files.through(Some(write.handle)), sheds)? {
                (Reply::Written { len, attr }, _) => {
                    if !past_cache {
                        self.nodes.wrote(caller.exclusive_lease(), ino, begun, attr);
                    }
                    Ok(len)
                }
                (other, _) => Err(unexpected(&fop, &other)),
            }
        };
        let serve = || self.cache.content.write(ino, write, data, send);
        let result = match past_cache || is_mapped {
            false => self.cache.content.write_buffered(caller, (ino, write.offset), data, serve),
            true if appends && is_direct() => self.cache.content.append(caller, ino, write.offset, serve),
            true if appends => serve().inspect(|_| self.cache.content.note_cached_append(ino)),
            true => serve(),
        };
        if result != Err(ELSEWHERE) && (past_cache || result.is_err()) {
            self.nodes.changes(ino);
        }
        if syncs && result.is_ok() {
            // After EINTR the caller would write the same again.
            self.files.sync(&asker.caller().uninterruptible(), (ino, write.handle), write.flags.bits() & O_SYNC_TOO == 0)?;
        }
        result
    }

    /// Gives up locks, and tells a writer of changes that are known to have failed. Without locks the kernel asks no more (`ENOSYS`).
    fn flush(&self, asker: Asker, (ino, fh): File, owner: u64) -> Res<()> {
        let caller = &asker.caller().closing();
        if !self.backend.volume.has_locks() {
            return Err(Errno::ENOSYS);
        }
        let gfid = self.nodes.gfid(ino)?;
        self.files.locks.flush(caller, gfid, fh.0, owner)?;
        let Some(handle) = self.files.handles.get(fh.0).filter(|handle| handle.writes) else { return Ok(()) };
        let known = || self.backend.volume.write_errors().map_or(Ok(()), |errors| errors.at_close(gfid, handle.errors));
        match self.backend.volume.prepare_close_as(caller, gfid).and_then(|()| known()) {
            Err(Errno::ESTALE) => Ok(()),
            flushed => flushed,
        }
    }

    fn release(&self, asker: Asker, (ino, fh): File) -> Res<()> {
        // After a crash it may come a second time.
        self.files.handles.get(fh.0).ok_or(Errno::EBADF)?;
        let caller = &self.files.opener(asker, fh);
        let object = self.nodes.gfid(ino);
        self.files.locks.release(caller, fh.0)?;
        let released = object.and_then(|gfid| self.backend.done(caller, &Fop::Release { gfid }));
        if released != Err(ELSEWHERE) {
            self.files.handles.close(fh.0);
            self.cache.content.files.closed(ino);
        }
        released
    }

    fn fsync(&self, asker: Asker, file: File, data_only: bool) -> Res<()> {
        self.files.sync(&asker.caller(), file, data_only)
    }

    fn fallocate(&self, asker: Asker, (ino, fh): File, span: (u64, u64), mode: u32) -> Res<()> {
        let caller = &self.files.opener(asker, fh);
        self.nodes.changes(ino);
        let result = self.nodes.gfid(ino).and_then(|gfid| {
            let fop = Fop::Fallocate { gfid, offset: span.0, len: span.1, mode };
            // The kernel leaves this to us, and does not say who may do without (CAP_FSETID).
            self.backend.change(
                caller,
                &fop,
                &[],
                self.files.through(Some(fh)),
                (!asker.is_root()).then(|| (gfid, self.permissions.keeps_set_gid(asker, ino))),
            )
        });
        self.nodes.changes(ino);
        if result.is_ok() && mode & FallocateFlags::KEEP_SIZE.bits() == 0 {
            self.cache.content.files.get(ino).iter().for_each(|file| file.extended(span.0.saturating_add(span.1)));
        }
        result.map(drop)
    }

    /// The kernel has limited `len` to the size of the source, and has written back the dirty pages of both ranges. After
    /// `EXDEV` it copies that one range by itself, with reads and writes.
    fn copy_range(&self, asker: Asker, (source, from): (File, u64), ((ino, fh), to): (File, u64), len: u64) -> Res<u64> {
        let caller = &self.files.opener(asker, fh);
        let may_be_sync = self.files.handles.get(fh.0).is_none_or(|handle| handle.may_be_sync);
        // The servers check each file's permissions for the user who opened it, and a request has only one user.
        if len < OFFLOAD_BYTES_MIN || may_be_sync || self.files.opener(asker, source.1).user() != caller.user() {
            return Err(Errno::EXDEV);
        }
        caller.waits()?;
        let gfid = self.nodes.gfid(ino)?;
        let mut range = CopyRange::new((self.nodes.gfid(source.0)?, from), (gfid, to), len);
        range.through = self.files.through(Some(fh));
        self.nodes.changes(ino);
        if !asker.is_root() {
            self.backend.volume.in_order_as(
                caller,
                &[Step::DropSetId { gfid, by_root: self.permissions.keeps_set_gid(asker, ino) }],
                &[],
            )?;
        }
        let copied = self.backend.volume.copy_range_as(caller, range);
        self.nodes.changes(ino);
        self.backend.note_change();
        // The kernel raises its size, as after a write.
        copied.inspect(|copied| self.cache.content.files.get(ino).iter().for_each(|file| file.extended(to + copied)))
    }

    fn ioctl(&self, asker: Asker, file: File, command: u32, input: &[u8]) -> Res<()> {
        let caller = &asker.caller();
        if command == FENCE_IOCTL { self.files.fence(caller, file, input) } else { Err(ENOTTY) }
    }

    fn lseek(&self, asker: Asker, (ino, fh): File, offset: u64, whence: u32) -> Res<u64> {
        let caller = &self.files.opener(asker, fh);
        seek::on_bricks(&*self.backend.volume, caller, self.nodes.gfid(ino)?, offset, whence)
    }

    /// The file may have dirty mapped pages, which have to be written back first.
    fn lseek_waits(&self, ino: INodeNo) -> bool {
        self.files.handles.may_map(ino)
    }

    /// The kernel sends one at a time for a file, which bounds the threads.
    fn lseek_later(&self, asker: Asker, (ino, fh): File, offset: u64, whence: u32, reply: Later<u64>) {
        let (gfid, caller) = (self.nodes.gfid(ino), self.files.opener(asker, fh).non_blocking(false));
        let (volume, device) = (Arc::clone(&self.backend.volume), self.cache.notifier.device().cloned());
        let seek = move || {
            reply(device.and_then(|device| seek::with_dirty_pages((&*volume, &device), &caller, (ino, gfid?), offset, whence)));
        };
        if let Err(e) = brickraft_vocabulary::roam::spawn("lseek", seek) {
            tracing::warn!(%e, "cannot start a thread for lseek");
        }
    }

    fn test_lock(&self, asker: Asker, request: LockRequest) -> Res<FileLock> {
        let caller = &asker.caller();
        Ok(self.files.locks.test(caller, &self.files.wanted(asker, request)?)?.unwrap_or(FileLock {
            kind: F_UNLCK,
            pid: 0,
            ..request.lock
        }))
    }

    /// Taking a lock twice has no effect, so the request may be repeated after the grant.
    fn set_lock(&self, asker: Asker, request: LockRequest) -> Res<()> {
        let (caller, (ino, fh), FileLock { start, end, kind, .. }) = (&asker.caller(), request.file, request.lock);
        if kind != F_WRLCK {
            self.cache.content.unlocking(caller, ino, start..end.saturating_add(1), self.files.locks.check_kept(fh.0).is_err())?;
        }
        let (tell, told) = std::sync::mpsc::channel();
        self.files.locks.set(caller, self.files.wanted(asker, request)?, false, move |outcome| tell.send(outcome).unwrap_or_default());
        told.recv().unwrap_or(Err(Errno::EIO))?;
        if kind == F_UNLCK { Ok(()) } else { self.cache.content.locked(&self.files.opener(asker, fh), ino, kind == F_WRLCK) }
    }

    fn wait_for_lock(&self, asker: Asker, request: LockRequest, reply: Later<()>) {
        let ((ino, fh), FileLock { start, end, kind, .. }) = (request.file, request.lock);
        let (cache, locks, opener) = (Arc::clone(&self.cache), Arc::clone(&self.files.locks), self.files.opener(asker, fh));
        let (wanted, same_cache) = (self.files.wanted(asker, request), Arc::clone(&cache));
        let (range, is_lost) = (start..end.saturating_add(1), locks.check_kept(fh.0).is_err());
        let write_back =
            move || if kind == F_WRLCK { Ok(()) } else { same_cache.content.unlocking(&asker.caller(), ino, range.clone(), is_lost) };
        let answer = move |outcome: Res<()>| match outcome {
            Ok(()) if kind != F_UNLCK => waiters::run(move || cache.content.locked(&opener, ino, kind == F_WRLCK), reply),
            _ => reply(outcome),
        };
        waiters::run(write_back, move |written| match written.and(wanted) {
            Ok(wanted) => locks.set(&asker.caller(), wanted, true, answer),
            Err(e) => answer(Err(e)),
        });
    }
}
