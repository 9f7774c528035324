//! A mount's open files: how the kernel uses each, and what a change through it relies on.

use super::backend::Backend;
use super::filesystem::{Asker, File, FileLock, LockRequest, Open};
use super::handles::{Handle, Handles};
use super::kernel_cache::KernelCache;
use super::locks::{Locks, Wanted};
use super::nodes::Nodes;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::errseq::Cursor;
use brickraft_vocabulary::fop::{Errno, Fop, XATTR_FENCE};
use brickraft_vocabulary::journal::Journal;
use brickraft_vocabulary::volume::Through;
use bytes::Bytes;
use fuser::{FileHandle, FopenFlags, INodeNo};
use rustix::fs::OFlags;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The handles of files, and the locks that were taken through them.
pub(super) struct Files {
    backend: Arc<Backend>,
    nodes: Arc<Nodes>,
    cache: Arc<KernelCache>,
    pub(super) handles: Handles,
    pub(super) locks: Arc<Locks>,
    /// The kernel maps what it reads and writes past its cache.
    pub(super) maps_direct: AtomicBool,
    /// The mount has the flag `sync`.
    is_sync: bool,
}

impl Files {
    pub(super) fn new(
        backend: Arc<Backend>,
        nodes: Arc<Nodes>,
        cache: Arc<KernelCache>,
        locks: Locks,
        journal: &Journal,
        is_sync: bool,
    ) -> Self {
        let (handles, locks, maps_direct) = (Handles::new(journal), Arc::new(locks), AtomicBool::new(false));
        Self { backend, nodes, cache, handles, locks, maps_direct, is_sync }
    }

    /// How the kernel is to use a file that is opened with `flags`. What it writes at the end lands where the servers put it, and
    /// not where the kernel thinks, so it must not go through the kernel's cache.
    /// The cache would also split a record at a page boundary, where another mount's record could come in between.
    pub(super) fn open(&self, asker: Asker, ino: INodeNo, flags: OFlags, errors: Cursor) -> Open {
        // Before Linux 6.6 that rules out shared mappings, so a descriptor that cannot write keeps the cache.
        let past_cache = flags.contains(OFlags::APPEND) && (flags.intersects(OFlags::RWMODE) || self.maps_direct.load(Ordering::Relaxed));
        let (writes, maps) = (flags.intersects(OFlags::RWMODE | OFlags::CREATE), flags & OFlags::RWMODE == OFlags::RDWR);
        let may_be_sync = flags.intersects(OFlags::SYNC) || self.is_sync;
        let handle = Handle { ino, opener: asker.acts_as(), token: 0, writes, maps, is_direct: past_cache, may_be_sync, errors };
        self.cache.content.files.opened(ino, (flags & OFlags::RWMODE != OFlags::WRONLY).then_some((asker.pid, asker.acts_as())), maps);
        if past_cache || flags.contains(OFlags::DIRECT) {
            self.cache.content.files.get(ino).inspect(|file| file.note_direct_io());
        }
        Open::new(FileHandle(self.handles.open(handle)), if past_cache { FopenFlags::FOPEN_DIRECT_IO } else { FopenFlags::empty() })
    }

    /// The caller of an operation on an open file. It has the rights of the user who opened the file, because the kernel writes pages back
    /// and closes files in nobody's name.
    pub(super) fn opener(&self, asker: Asker, fh: FileHandle) -> Caller {
        Asker { user: self.handles.opener(fh.0).unwrap_or(asker.user), ..asker }.caller()
    }

    /// What a change through this handle relies on.
    pub(super) fn through(&self, handle: Option<FileHandle>) -> Through {
        handle.map_or_else(Through::default, |fh| Through { fence: self.handles.token(fh.0), hold: self.locks.hold_of(fh.0) })
    }

    pub(super) fn sync(&self, caller: &Caller, (ino, fh): File, data_only: bool) -> Result<(), Errno> {
        let gfid = self.nodes.gfid(ino)?;
        let synced = self.backend.done(caller, &Fop::Fsync { gfid, data_only });
        let synced = self.handles.update(fh.0, |handle| self.backend.after_fsync(gfid, synced, &mut handle.errors)).unwrap_or(synced);
        // After an error the journal keeps the old cursor: the process may die before the kernel has the answer.
        synced.inspect(|()| self.handles.save_one(fh.0))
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
        self.backend.apply(caller, &Fop::SetXattr { gfid, name, value, flags: 0 }, &[])?;
        self.handles.update(fh.0, |handle| handle.token = token);
        self.handles.save_one(fh.0);
        Ok(())
    }
}
