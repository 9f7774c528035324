//! Open files.

mod locks;
mod open;

pub(crate) use locks::Extent;
pub use locks::LockKind;
pub use open::OpenOptions;

use crate::Metadata;
use crate::attributes::Object;
use crate::error::{Context, Result, ensure, retry_stale};
use crate::session::{Session, attr_of};
use brickraft_vocabulary::copy::CopyRange;
use brickraft_vocabulary::errseq::Cursor;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, LockHow, PAYLOAD_BYTES_MAX, Reply, SetAttr};
use brickraft_vocabulary::locks::Lock;
use brickraft_vocabulary::steps::{Step, without_set_id};
use brickraft_vocabulary::translator::{PendingRead, Translator};
use brickraft_vocabulary::volume::Through;
use locks::Locks;
use std::fs::{Permissions, TryLockError};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

/// How long each further request of a close may take, after one has used up the timeout.
const LATE_REQUEST_TIMEOUT: Duration = Duration::from_millis(200);

pub(crate) fn guard<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A range of a file must fit into `off_t`.
fn check_range(offset: u64, len: u64) -> Result<()> {
    ensure(i64::try_from(offset.saturating_add(len)).is_ok(), Errno::EINVAL)
}

/// An open file, like [`std::fs::File`]. [`FileExt`] has the reads and writes at an offset, which threads may call at the same time.
///
/// One call reads or writes at most 1 MiB. There is no page cache, so use a [`io::BufReader`] for small reads.
///
/// Locks are advisory, belong to this `File`, and conflict with those of mounts. If the servers have dropped them because they did not
/// hear from the client, writes and further locks fail with `EIO`.
#[derive(Debug)]
pub struct File {
    session: Arc<Session>,
    /// For error messages.
    path: PathBuf,
    /// As of the open.
    attr: Attr,
    options: OpenOptions,
    position: Mutex<u64>,
    errors: Mutex<Cursor>,
    locks: Locks,
    is_closed: bool,
}

impl File {
    fn new(session: &Arc<Session>, path: &Path, attr: Attr, options: OpenOptions, errors: Cursor) -> Self {
        let (session, locks) = (Arc::clone(session), Locks::new(attr.gfid));
        Self { session, path: path.into(), attr, options, position: Mutex::new(0), errors: errors.into(), locks, is_closed: false }
    }

    /// The current attributes.
    pub fn metadata(&self) -> io::Result<Metadata> {
        self.session.attr(self.attr.gfid).map(Metadata).at("stat", &self.path)
    }

    /// Truncates or extends the file.
    pub fn set_len(&self, size: u64) -> io::Result<()> {
        self.truncate(size).at("truncate", &self.path)
    }

    /// Changes the mode.
    pub fn set_permissions(&self, permissions: Permissions) -> io::Result<()> {
        retry_stale(|| self.object()?.set_mode(permissions.mode())).at("chmod", &self.path)
    }

    /// Changes the atime and the mtime. `None` leaves one unchanged.
    pub fn set_times(&self, accessed: Option<SystemTime>, modified: Option<SystemTime>) -> io::Result<()> {
        retry_stale(|| self.object()?.set_times(accessed, modified)).at("set the times of", &self.path)
    }

    /// Makes the file durable on all in-sync bricks, like fsync(2). It reports deferred changes that have failed.
    pub fn sync_all(&self) -> io::Result<()> {
        self.sync(false)
    }

    /// The same without the times, like fdatasync(2).
    pub fn sync_data(&self) -> io::Result<()> {
        self.sync(true)
    }

    /// Copies `len` bytes to a file of the same connection, like copy_file_range(2). The count is short only at the end of this file.
    pub fn copy_range(&self, offset: u64, target: &Self, target_offset: u64, len: u64) -> io::Result<u64> {
        let copy = || {
            ensure(Arc::ptr_eq(&self.session, &target.session), Errno::EXDEV)?;
            ensure(target.options.writes() && !target.options.append, Errno::EBADF)?;
            self.check_read(offset, len).and(check_range(target_offset, len))?;
            let (volume, mut copied) = (&self.session.volume, 0);
            if let Some(step) = target.before_write() {
                volume.in_order_as(&self.session.caller(), &[step], &[])?;
            }
            while copied < len {
                let mut range = CopyRange::new((self.attr.gfid, offset + copied), (target.attr.gfid, target_offset + copied), len - copied);
                range.through = target.through();
                match volume.copy_range_as(&self.session.caller(), range)? {
                    0 => break,
                    count => copied += count,
                }
            }
            Ok(copied)
        };
        copy().between("copy", &self.path, &target.path)
    }

    /// Waits for an exclusive lock on the file, like flock(2).
    pub fn lock(&self) -> io::Result<()> {
        self.wait_for_lock(None, LockKind::Exclusive)
    }

    /// Waits for a shared lock on the file.
    pub fn lock_shared(&self) -> io::Result<()> {
        self.wait_for_lock(None, LockKind::Shared)
    }

    /// [`Self::lock`] without waiting.
    pub fn try_lock(&self) -> std::result::Result<(), TryLockError> {
        try_lock_result(self.request_lock(None, LockKind::Exclusive, LockHow::Try))
    }

    /// [`Self::lock_shared`] without waiting.
    pub fn try_lock_shared(&self) -> std::result::Result<(), TryLockError> {
        try_lock_result(self.request_lock(None, LockKind::Shared, LockHow::Try))
    }

    /// Releases the lock on the file.
    pub fn unlock(&self) -> io::Result<()> {
        self.locks.release(&self.session, &self.session.caller(), None).at("unlock", &self.path)
    }

    /// Waits for a lock on a range of bytes, like fcntl(2)'s `F_OFD_SETLKW`. Such locks are independent of [`Self::lock`].
    pub fn lock_range(&self, range: Range<u64>, kind: LockKind) -> io::Result<()> {
        self.wait_for_lock(Some(range), kind)
    }

    /// [`Self::lock_range`] without waiting.
    pub fn try_lock_range(&self, range: Range<u64>, kind: LockKind) -> std::result::Result<(), TryLockError> {
        try_lock_result(self.request_lock(Some(range), kind, LockHow::Try))
    }

    /// Releases the locks on a range.
    pub fn unlock_range(&self, range: Range<u64>) -> io::Result<()> {
        self.locks.release(&self.session, &self.session.caller(), Some(range)).at("unlock", &self.path)
    }

    /// Closes the file as a drop does, and reports writes that are known to have failed. It does not sync.
    pub fn close(mut self) -> io::Result<()> {
        self.release()
    }

    fn release(&mut self) -> io::Result<()> {
        if std::mem::replace(&mut self.is_closed, true) {
            return Ok(());
        }
        let (session, gfid) = (&self.session, self.attr.gfid);
        let flush = || session.volume.prepare_close_as(&session.caller(), gfid).and(session.errors().at_close(gfid, *guard(&self.errors)));
        let flushed = if self.options.writes() { flush() } else { Ok(()) };
        let (caller, began) = (session.caller(), Instant::now());
        let bounded = |request: &dyn Fn() -> Result<()>| {
            let is_late = flushed == Err(Errno::ENOTCONN) || began.elapsed() >= session.timeout;
            if is_late { caller.within(LATE_REQUEST_TIMEOUT, request) } else { request() }
        };
        let unlock = |extent: Extent| bounded(&|| self.locks.release(session, &caller, extent.clone()));
        let unlocked = unlock(None).and(unlock(Some(0..u64::MAX)));
        if self.attr.kind == FileKind::File {
            // A server that misses this closes the file at the end of the session.
            let _ = bounded(&|| session.volume.call_as(&caller, &Fop::Release { gfid }, &[]).map(drop));
        }
        flushed.and(unlocked).at("close", &self.path)
    }

    fn object(&self) -> Result<Object<'_>> {
        Ok(Object { session: &self.session, attr: self.session.ownership(self.attr.gfid)? })
    }

    fn sync(&self, data_only: bool) -> io::Result<()> {
        let synced = self.session.call(&Fop::Fsync { gfid: self.attr.gfid, data_only }).map(drop);
        self.session.errors().at_fsync(self.attr.gfid, &mut guard(&self.errors)).and(synced).at("sync", &self.path)
    }

    pub(crate) fn request_lock(&self, extent: Extent, kind: LockKind, how: LockHow) -> io::Result<bool> {
        let is_allowed = extent.is_none() || if kind == LockKind::Shared { self.options.read } else { self.options.writes() };
        ensure(is_allowed, Errno::EBADF).and_then(|()| self.locks.acquire(&self.session, extent, kind, how)).at("lock", &self.path)
    }

    pub(crate) fn held_locks(&self) -> Vec<Lock> {
        self.locks.held()
    }

    /// Returns `extent` to an earlier result of [`Self::held_locks`].
    pub(crate) fn restore_locks(&self, extent: Extent, before: &[Lock]) -> io::Result<()> {
        self.locks.restore(&self.session, extent, before).at("undo a cancelled lock on", &self.path)
    }

    fn wait_for_lock(&self, extent: Extent, kind: LockKind) -> io::Result<()> {
        let mut how = LockHow::Try;
        while !self.request_lock(extent.clone(), kind, how)? {
            how = LockHow::Wait;
        }
        Ok(())
    }

    fn check_read(&self, offset: u64, len: u64) -> Result<()> {
        ensure(self.options.read, Errno::EBADF).and(ensure(self.attr.kind == FileKind::File, Errno::EISDIR)).and(check_range(offset, len))
    }

    /// Starts a read without blocking.
    pub(crate) fn submit_read(&self, offset: u64, mut read: Box<dyn PendingRead>) -> io::Result<()> {
        self.check_read(offset, read.buffer().len() as u64).at("read", &self.path)?;
        self.session.volume.submit_read(&self.session.caller().non_blocking(true), self.attr.gfid, offset, read);
        Ok(())
    }

    fn read_some(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        let (gfid, len) = (self.attr.gfid, buffer.len().min(PAYLOAD_BYTES_MAX));
        self.check_read(offset, len as u64)?;
        if len == 0 {
            return Ok(0);
        }
        if let Some(count) = self.session.volume.read_direct_as(&self.session.caller(), gfid, offset, &mut buffer[..len]) {
            return Ok(count);
        }
        let (_, data) = self.session.call(&Fop::Read { gfid, offset, len: len as u32 })?;
        buffer.get_mut(..data.len()).ok_or(Errno::EIO)?.copy_from_slice(&data);
        Ok(data.len())
    }

    fn through(&self) -> Through {
        Through { hold: self.locks.hold(), ..Through::default() }
    }

    /// The step that clears set-id bits, unless the cache shows that there are none.
    fn before_write(&self) -> Option<Step> {
        let has_none = || {
            let caller = self.session.caller().checking_permissions().non_blocking(true);
            let cached = attr_of(self.session.volume.call_as(&caller, &Fop::GetAttr { gfid: self.attr.gfid }, &[]));
            cached.is_ok_and(|attr| without_set_id(&attr, false).is_none())
        };
        (!self.session.identity.is_root() && !has_none()).then(|| self.session.drop_set_id(&self.attr))
    }

    fn truncate(&self, size: u64) -> Result<()> {
        ensure(self.options.writes(), Errno::EINVAL).and(check_range(0, size))?;
        let fop = Fop::SetAttr { gfid: self.attr.gfid, set: SetAttr { size: Some(size), ..SetAttr::default() } };
        self.session.change(self.before_write(), fop, &[], self.through()).map(drop)
    }

    /// Moves `offset` to the end of what was written.
    fn write_some(&self, data: &[u8], offset: &mut u64) -> Result<usize> {
        let (gfid, data) = (self.attr.gfid, &data[..data.len().min(PAYLOAD_BYTES_MAX)]);
        ensure(self.options.writes(), Errno::EBADF).and(check_range(*offset, data.len() as u64))?;
        if data.is_empty() {
            return Ok(0);
        }
        let fop = if self.options.append { Fop::Append { gfid } } else { Fop::Write { gfid, offset: *offset } };
        let (Reply::Written { len, attr }, _) = self.session.change(self.before_write(), fop, data, self.through())? else {
            return Err(Errno::EIO);
        };
        *offset = if self.options.append { attr.size } else { *offset + u64::from(len) };
        Ok(len as usize)
    }
}

pub(crate) fn try_lock_result(granted: io::Result<bool>) -> std::result::Result<(), TryLockError> {
    granted.map_err(TryLockError::Error)?.then_some(()).ok_or(TryLockError::WouldBlock)
}

impl Drop for File {
    fn drop(&mut self) {
        if let Err(e) = self.release() {
            tracing::warn!("{e}");
        }
    }
}

impl FileExt for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.read_some(buffer, offset).at("read", &self.path)
    }

    fn write_at(&self, data: &[u8], mut offset: u64) -> io::Result<usize> {
        self.write_some(data, &mut offset).at("write", &self.path)
    }
}

impl Read for &File {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut position = guard(&self.position);
        self.read_at(buffer, *position).inspect(|count| *position += *count as u64)
    }

    /// The default would start with tiny reads, and each may take a round trip. Here a short read shows the end of the file.
    fn read_to_end(&mut self, data: &mut Vec<u8>) -> io::Result<usize> {
        let (start, mut len) = (data.len(), self.attr.size.saturating_add(1).min(PAYLOAD_BYTES_MAX as u64) as usize);
        loop {
            let filled = data.len();
            data.try_reserve(len)?;
            data.resize(filled + len, 0);
            let count = self.read(&mut data[filled..]);
            data.truncate(filled + count.as_ref().unwrap_or(&0));
            if count? < len {
                return Ok(data.len() - start);
            }
            len = PAYLOAD_BYTES_MAX;
        }
    }
}

impl Write for &File {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.write_some(data, &mut guard(&self.position)).at("write", &self.path)
    }

    /// Does nothing: other clients see a write as soon as it has returned.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for &File {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let mut position = guard(&self.position);
        let target = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::Current(distance) => position.checked_add_signed(distance),
            SeekFrom::End(distance) => self.metadata()?.len().checked_add_signed(distance),
        };
        *position = target.filter(|target| check_range(*target, 0).is_ok()).ok_or(Errno::EINVAL).at("seek in", &self.path)?;
        Ok(*position)
    }
}

impl Read for File {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self).read(buffer)
    }

    fn read_to_end(&mut self, data: &mut Vec<u8>) -> io::Result<usize> {
        (&*self).read_to_end(data)
    }
}

impl Write for File {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        (&*self).write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        (&*self).flush()
    }
}

impl Seek for File {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        (&*self).seek(to)
    }
}
