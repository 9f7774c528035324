//! The state of a mounted volume, and what its operations (`operations`) share. What the kernel may cache is decided here.

use super::MountOptions;
use super::attach::has_selinux;
use super::dirs::Dirs;
use super::failed_lookups::FailedLookups;
use super::filesystem::{Asker, Entry, File, FileLock, LockRequest, Open, Stat};
use super::handles::{Handle, Handles};
use super::idmap::Idmap;
use super::kernel_cache::{KernelCache, Ticket, Ttl};
use super::locks::{Locks, Wanted};
use super::nodes::{Nodes, generation, inode_number};
use super::pause::Pause;
use super::retries::Retries;
use super::set_id::SET_GID;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::errseq::Cursor;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, Reply, XATTR_FENCE};
use brickraft_vocabulary::journal::Journal;
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use brickraft_vocabulary::wire::NoAtime;
use bytes::Bytes;
use fuser::{FileHandle, FopenFlags, INodeNo};
use rustix::fs::OFlags;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const SET_UID: u32 = 0o4000;

/// The caller that got an answer, and the ticket from before it asked.
pub(super) type Answer<'a> = (&'a Caller, Ticket);

/// A volume at its mount.
pub(super) struct Edge {
    pub(super) volume: Arc<dyn Translator>,
    options: MountOptions,
    pub(super) nodes: Arc<Nodes>,
    pub(super) cache: Arc<KernelCache>,
    pub(super) dirs: Dirs,
    pub(super) handles: Handles,
    pub(super) retries: Retries,
    pub(super) failed_lookups: FailedLookups,
    pub(super) idmap: Idmap,
    pub(super) locks: Arc<Locks>,
    /// The kernel maps what it reads and writes past its cache.
    pub(super) maps_direct: AtomicBool,
    pub(super) has_selinux: bool,
}

impl std::fmt::Debug for Edge {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Edge").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Edge {
    pub(super) fn new(
        volume: Arc<dyn Translator>,
        options: MountOptions,
        waiters_max: usize,
        journal: &Journal,
        pause: &Arc<Pause>,
    ) -> Self {
        let locks = Arc::new(Locks::new(Arc::clone(&volume), waiters_max).resumable(journal, pause));
        let (nodes, dirs, handles) = (Arc::new(Nodes::new(journal)), Dirs::new(journal), Handles::new(journal));
        let (maps_direct, cache) = (AtomicBool::default(), KernelCache::new(&volume, &nodes, pause, &options));
        let files = options.flags.no_atime || options.flags.read_only;
        volume.set_no_atime(NoAtime { files, dirs: files || options.flags.no_dir_atime });
        let retries = Retries::new(Arc::clone(&volume));
        let (failed_lookups, idmap) = Default::default();
        Self {
            volume,
            options,
            nodes,
            cache,
            dirs,
            handles,
            retries,
            failed_lookups,
            idmap,
            locks,
            maps_direct,
            has_selinux: has_selinux(),
        }
    }

    /// Has something done to an object that the kernel names by its number.
    pub(super) fn on_object<T>(&self, caller: &Caller, ino: INodeNo, act: impl FnOnce(Gfid) -> Result<T, Errno>) -> Result<T, Errno> {
        self.failed_lookups.take(caller.thread(), ino)?;
        self.nodes.gfid(ino).and_then(act).map_err(|e| self.refusal(caller, ino, e))
    }

    /// What the kernel is to hear of an error with an object that it names by its number.
    pub(super) fn refusal(&self, caller: &Caller, ino: INodeNo, e: Errno) -> Errno {
        let e = if e == Errno::ENOENT { self.nodes.gone(ino) } else { e };
        if e == Errno::ESTALE {
            self.retries.expect(caller.thread());
        }
        e
    }

    /// The caller of an operation on an open file. It has the rights of the user who opened the file, because the kernel writes pages back
    /// and closes files in nobody's name.
    pub(super) fn opener(&self, asker: Asker, fh: FileHandle) -> Caller {
        Asker { user: self.handles.opener(fh.0).unwrap_or(asker.user), ..asker }.caller()
    }

    /// How long the kernel may use the attributes that it is told now. Those of a program that runs with its owner's rights
    /// it asks for each time: a write takes the right away, at the servers.
    fn attr_ttl(&self, caller: &Caller, attr: &Attr, is_entry: bool) -> Duration {
        let has_stale_pages = attr.kind == FileKind::File && !self.cache.content.announce(attr, is_entry);
        let set_id = attr.kind == FileKind::File && attr.mode & (SET_UID | SET_GID) != 0;
        let lease = caller.exclusive_lease();
        // A recall could void a reply that the kernel needs: see `kernel_cache`.
        // Expired attributes make the kernel drop its ACLs before it checks permissions.
        if set_id || has_stale_pages || (lease.is_none() && self.nodes.is_changed(attr)) || self.nodes.has_stale_acl(attr, lease) {
            Duration::ZERO
        } else {
            caller.cache_timeout(self.options.attribute_timeout)
        }
    }

    /// Whether only a stale ACL keeps the kernel from caching `attr`. The notification that drops it also voids the reply, so it has to
    /// wait for a reply whose attributes the kernel already has.
    pub(super) fn should_drop_acl(&self, caller: &Caller, attr: &Attr) -> bool {
        self.nodes.has_stale_acl(attr, caller.exclusive_lease())
            && !self.nodes.is_changed(attr)
            && !caller.cache_timeout(self.options.attribute_timeout).is_zero()
    }

    pub(super) fn stat(&self, attr: Attr, ttl: Duration) -> Stat {
        Stat { number: self.number(attr.gfid), attr, ttl }
    }

    /// The attributes, and for how long the kernel may keep them.
    pub(super) fn told(&self, (caller, ticket): Answer<'_>, attr: Attr) -> Stat {
        let wanted = Ttl { name: Duration::ZERO, attributes: self.attr_ttl(caller, &attr, false) };
        self.nodes.seen(&attr);
        let ttl = self.cache.timeouts.grant(ticket, attr.gfid, None, wanted, caller.exclusive_lease().is_some());
        self.stat(attr, ttl.attributes)
    }

    /// The same for the reply to a SETATTR. The kernel takes a new mtime from that without dropping the file's pages, and would then never
    /// notice another mount's earlier write. So it gets an mtime that is off by a nanosecond and already expired: the next read or stat
    /// fetches the right one, and drops the pages.
    pub(super) fn told_after_setattr(&self, (caller, ticket): Answer<'_>, ino: INodeNo, mut attr: Attr) -> Stat {
        self.nodes.reset_owner(ino, &attr);
        self.cache.content.setattr(ino, &attr);
        if attr.kind == FileKind::File && attr.size > 0 && !self.nodes.has_mtime(ino, attr.mtime) {
            attr.mtime.nsec ^= 1;
            caller.answered_under(None);
        }
        forgo_recallable(caller);
        self.told((caller, ticket), attr)
    }

    /// To be taken before the volume is asked for anything that the kernel may cache.
    pub(super) fn ticket(&self) -> Ticket {
        self.cache.timeouts.ticket()
    }

    /// Without a `parent` the name is cached only under the exclusive lease. That suits new files, which other mounts often take away.
    pub(super) fn entry(&self, (caller, ticket): Answer<'_>, parent: Option<Gfid>, attr: Attr) -> Entry {
        let wanted = Ttl { name: caller.name_timeout(self.options.entry_timeout), attributes: self.attr_ttl(caller, &attr, true) };
        let (ino, place) = (self.nodes.looked_up(&attr), parent.map(|parent| (parent, attr.kind == FileKind::Dir)));
        let ttl = self.cache.timeouts.grant(ticket, attr.gfid, place, wanted, caller.exclusive_lease().is_some());
        Entry { ino, generation: generation(attr.gfid), name_ttl: ttl.name, stat: self.stat(attr, ttl.attributes) }
    }

    /// The same for an object that has this name.
    pub(super) fn entry_at(&self, answer: Answer<'_>, parent: Gfid, name: &[u8], attr: Attr) -> Entry {
        let entry = self.entry(answer, Some(parent), attr);
        self.nodes.found_at(entry.ino, parent, name);
        entry
    }

    /// A directory that the kernel asks for may be, or become, a working directory.
    pub(super) fn note_use(&self, asker: Asker, ino: INodeNo, attr: &Attr) {
        if attr.kind == FileKind::Dir {
            self.cache.dirs.used(ino, asker.acts_as());
        }
    }

    /// An object's `st_ino`.
    pub(super) fn number(&self, gfid: Gfid) -> u64 {
        inode_number(gfid, self.options.ino32)
    }

    /// The error cursor of a descriptor that is opened now.
    pub(super) fn errors(&self, gfid: Gfid) -> Cursor {
        self.volume.write_errors().map(|errors| errors.open(gfid)).unwrap_or_default()
    }

    /// What a change through this handle relies on.
    pub(super) fn through(&self, handle: Option<FileHandle>) -> Through {
        handle.map_or_else(Through::default, |fh| Through { fence: self.handles.token(fh.0), hold: self.locks.hold_of(fh.0) })
    }

    pub(super) fn call(&self, caller: &Caller, fop: &Fop) -> Result<Reply, Errno> {
        self.volume.call_as(caller, fop, &[]).map(|(reply, _)| reply)
    }

    pub(super) fn done(&self, caller: &Caller, fop: &Fop) -> Result<(), Errno> {
        self.call(caller, fop).map(drop)
    }

    pub(super) fn call_attr(&self, caller: &Caller, fop: &Fop) -> Result<Attr, Errno> {
        attr_of(fop, self.call(caller, fop)?)
    }

    pub(super) fn call_data(&self, caller: &Caller, fop: &Fop) -> Result<Bytes, Errno> {
        match self.call(caller, fop)? {
            Reply::Data(data) => Ok(data),
            other => Err(unexpected(fop, &other)),
        }
    }

    /// Makes a change through a handle. `sheds`: it takes set-id bits away first, and whether set-group-id without group execute stays.
    ///
    /// All changes go through here or through [`Self::make`], so that open listings learn of them.
    pub(super) fn change(&self, caller: &Caller, fop: &Fop, data: &[u8], through: Through, sheds: Option<(Gfid, bool)>) -> Outcome {
        let bytes = u32::try_from(data.len()).map_err(|_| Errno::EINVAL)?;
        let outcome = match sheds {
            None => self.volume.call_through_as(caller, fop, data, through),
            Some((gfid, by_root)) => {
                self.volume.in_order_as(caller, &[Step::DropSetId { gfid, by_root }, Step::Do { fop: fop.clone(), through, bytes }], data)
            }
        };
        self.dirs.note_change();
        outcome
    }

    /// Makes a change that needs no handle.
    pub(super) fn apply(&self, caller: &Caller, fop: &Fop, payload: &[u8]) -> Result<Reply, Errno> {
        self.change(caller, fop, payload, Through::default(), None).map(|(reply, _)| reply)
    }
}

/// Names.
impl Edge {
    /// A fresh gfid for `name` in `parent`: files share their parent's bucket, directories are spread.
    pub(super) fn new_gfid(parent: Gfid, name: &[u8], kind: FileKind) -> Gfid {
        let bucket = if kind == FileKind::Dir { Gfid::directory_bucket(parent, name) } else { parent.bucket() };
        Gfid::in_bucket(bucket, rand::random())
    }

    /// Makes what `fop` says, with what it inherits from its directory.
    pub(super) fn make(&self, caller: &Caller, fop: Fop, umask: u32) -> Result<Attr, Errno> {
        let making = [Step::Make { fop, umask }];
        let outcome = self.volume.in_order_as(caller, &making, &[]);
        self.dirs.note_change();
        match outcome? {
            (Reply::Attr(attr), _) => Ok(attr),
            (other, _) => Err(unexpected(&making, &other)),
        }
    }
}

/// Files and their content.
impl Edge {
    /// How the kernel is to use a file that is opened with `flags`. What it writes at the end lands where the servers put it, and
    /// not where the kernel thinks, so it must not go through the kernel's cache.
    /// The cache would also split a record at a page boundary, where another mount's record could come in between.
    pub(super) fn open_file(&self, asker: Asker, ino: INodeNo, flags: OFlags, errors: Cursor) -> Open {
        // Before Linux 6.6 that rules out shared mappings, so a descriptor that cannot write keeps the cache.
        let past_cache = flags.contains(OFlags::APPEND) && (flags.intersects(OFlags::RWMODE) || self.maps_direct.load(Ordering::Relaxed));
        let (writes, maps) = (flags.intersects(OFlags::RWMODE | OFlags::CREATE), flags & OFlags::RWMODE == OFlags::RDWR);
        let may_be_sync = flags.intersects(OFlags::SYNC) || self.options.flags.sync;
        let handle = Handle { ino, opener: asker.acts_as(), token: 0, writes, maps, is_direct: past_cache, may_be_sync, errors };
        self.cache.content.files.opened(ino, (flags & OFlags::RWMODE != OFlags::WRONLY).then_some((asker.pid, asker.acts_as())), maps);
        if past_cache || flags.contains(OFlags::DIRECT) {
            self.cache.content.files.get(ino).inspect(|file| file.note_direct_io());
        }
        Open::new(FileHandle(self.handles.open(handle)), if past_cache { FopenFlags::FOPEN_DIRECT_IO } else { FopenFlags::empty() })
    }

    /// Validates the pages of a file that was just opened with `attr`. Returns whether the kernel may keep them.
    pub(super) fn confirm_pages(&self, (caller, ticket): Answer<'_>, ino: INodeNo, attr: &Attr) -> bool {
        let is_leased = || !caller.cache_timeout(Duration::MAX).is_zero() && !self.cache.timeouts.is_overtaken(ticket, attr.gfid, None);
        self.cache.content.open(ino, attr, is_leased)
    }

    pub(super) fn sync_file(&self, caller: &Caller, (ino, fh): File, data_only: bool) -> Result<(), Errno> {
        let gfid = self.nodes.gfid(ino)?;
        let synced = self.done(caller, &Fop::Fsync { gfid, data_only });
        let synced = self.handles.update(fh.0, |handle| self.after_fsync(gfid, synced, &mut handle.errors)).unwrap_or(synced);
        // After an error the journal keeps the old cursor: the process may die before the kernel has the answer.
        synced.inspect(|()| self.handles.save_one(fh.0))
    }

    /// A descriptor gets an error also if another one has got it first.
    pub(super) fn after_fsync(&self, gfid: Gfid, synced: Result<(), Errno>, cursor: &mut Cursor) -> Result<(), Errno> {
        self.volume.write_errors().map_or(Ok(()), |errors| errors.at_fsync(gfid, cursor)).and(synced)
    }

    pub(super) fn wanted(&self, asker: Asker, request: LockRequest) -> Result<Wanted, Errno> {
        let LockRequest { file: (ino, fh), owner, lock: FileLock { start, end, kind, pid }, flock, unique } = request;
        Ok(Wanted { gfid: self.nodes.gfid(ino)?, handle: fh.0, owner, start, end, kind, pid, thread: asker.pid, flock, unique })
    }

    /// Puts a token on a handle, once the file's fence is as high.
    pub(super) fn fence(&self, caller: &Caller, (ino, fh): File, token: &[u8]) -> Result<(), Errno> {
        #[allow(clippy::host_endian_bytes, reason = "the caller's own memory")]
        let token = token.try_into().map(u64::from_ne_bytes).map_err(|_| Errno::EINVAL)?;
        let gfid = self.nodes.gfid(ino)?;
        let (name, value) = (Bytes::from_static(XATTR_FENCE), Bytes::from(token.to_string()));
        self.apply(caller, &Fop::SetXattr { gfid, name, value, flags: 0 }, &[])?;
        self.handles.update(fh.0, |handle| handle.token = token);
        self.handles.save_one(fh.0);
        Ok(())
    }
}

/// The kernel applies the replies to SETATTR and LINK even after an invalidation, so it may cache them only under the exclusive lease.
pub(super) fn forgo_recallable(caller: &Caller) {
    caller.answered_under(caller.exclusive_lease());
}

/// The attributes in the reply to `fop`.
pub(super) fn attr_of(fop: &Fop, reply: Reply) -> Result<Attr, Errno> {
    match reply {
        Reply::Attr(attr) => Ok(attr),
        other => Err(unexpected(fop, &other)),
    }
}

pub(super) fn unexpected(fop: &impl std::fmt::Debug, reply: &Reply) -> Errno {
    tracing::error!(?fop, ?reply, "the server answered with the wrong kind of reply");
    Errno::EIO
}
