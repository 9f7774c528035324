//! Opening the storage engine: a backend that knows its length, and errors that say what to do.

use super::damage::{Damage, is_lost};
use super::direct::DirectFile;
use super::error::StoreError;
use super::page_sums::PageSums;
use crate::histogram::Histogram;
use redb::backends::FileBackend;
use redb::{BackendError, Database, DatabaseError, StorageBackend, StorageError};
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// Bytes that are written before they are synced, whoever asks for it or not. A checkpoint that left all of its hundred
/// MiB to its end would keep the disk busy for some tenths of a second, and the log's writes waiting behind it.
pub(super) const UNSYNCED_BYTES_MAX: u64 = if cfg!(test) { 32 << 10 } else { 8 << 20 };

/// What is known of the store's files without a look at them.
#[derive(Debug, Default)]
pub(super) struct Figures {
    /// How long the disk took to make durable what was written.
    pub syncs: Histogram,
    /// Read transactions of the engine that are open.
    pub reads: AtomicU64,
    pub damage: OnceLock<Damage>,
}

impl Figures {
    pub(super) fn report_damage(&self, what: String) {
        self.damage.get_or_init(|| Damage::Unreadable(what));
    }

    /// Reports damage if that is why `place` could not be read.
    pub(super) fn read_failed(&self, error: &io::Error, place: std::fmt::Arguments<'_>) {
        if is_lost(error) {
            self.report_damage(format!("{place} cannot be read: {error}"));
        }
    }

    /// Does a sync and takes its time.
    pub(super) fn timed(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        // The only clock in kv: what it shows changes nothing.
        let begun = Instant::now();
        sync()?;
        self.syncs.record(begun.elapsed());
        Ok(())
    }
}

/// An open file of the storage engine. Its readers keep it open, also after defragmentation has replaced it.
#[derive(Debug)]
pub(super) struct Engine {
    pub db: Database,
    /// The file's length.
    pub len: Arc<AtomicU64>,
    pub figures: Arc<Figures>,
    sums: Arc<PageSums>,
    pages: Arc<dyn StorageBackend>,
    /// The same file; `None` on storage that was given.
    direct: Option<DirectFile>,
}

impl Engine {
    /// As [`PageSums::scrub`], bypassing all caches.
    pub(super) fn scrub(&self, first: usize, bytes: usize) -> Result<Option<usize>, StoreError> {
        let read = |offset, out: &mut [u8]| match &self.direct {
            Some(file) => Ok(file.read(offset, out)?),
            None => self.pages.read(offset, out),
        };
        self.sums.scrub(first, bytes, read).map_err(|e| StoreError::Engine { doing: "scrub", cause: redb4::Error::Io(e.into()) })
    }
}

/// Passes everything on, verifies pages, and keeps figures.
#[derive(Debug)]
struct Measured<B> {
    inner: Arc<B>,
    sums: Arc<PageSums>,
    len: Arc<AtomicU64>,
    figures: Arc<Figures>,
    /// Bytes written since the last sync.
    unsynced: AtomicU64,
}

impl<B: StorageBackend> Measured<B> {
    fn sync_pages(&self) -> Result<(), BackendError> {
        self.unsynced.store(0, Ordering::Relaxed);
        Ok(self.figures.timed(|| Ok(self.inner.sync_data()?))?)
    }
}

impl<B: StorageBackend> StorageBackend for Measured<B> {
    fn len(&self) -> Result<u64, BackendError> {
        let len = self.inner.len()?;
        self.len.store(len, Ordering::Relaxed);
        Ok(len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.sums.read(offset, out, |offset, out| self.inner.read(offset, out))
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.sums.resize(len, || self.inner.set_len(len))?;
        self.len.store(len, Ordering::Relaxed);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.sync_pages().map(|()| self.sums.synced(&*self.inner))
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.sums.write(offset, data, || self.inner.write(offset, data))?;
        let before = self.unsynced.fetch_add(data.len() as u64, Ordering::Relaxed);
        if before >= UNSYNCED_BYTES_MAX { self.sync_pages() } else { Ok(()) }
    }

    fn close(&self) -> Result<(), BackendError> {
        self.inner.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.query_lock_range(start, end)
    }
}

/// The engine on a backend, with another one for the checksums of its pages, counting in `figures`.
pub(super) fn open_backend(
    backend: impl StorageBackend,
    sums: Box<dyn StorageBackend>,
    path: &Path,
    cache_bytes: usize,
    figures: Arc<Figures>,
) -> Result<Engine, StoreError> {
    let len = Arc::<AtomicU64>::default();
    let sums = PageSums::open(sums, &backend, Arc::clone(&figures)).map_err(|e| read_error(path, &e.into()))?;
    let backend = Arc::new(backend);
    let pages = Arc::clone(&backend);
    let (sums, unsynced) = (Arc::new(sums), AtomicU64::new(0));
    let backend = Measured { inner: backend, sums: Arc::clone(&sums), len: Arc::clone(&len), figures: Arc::clone(&figures), unsynced };
    // The engine may panic on a header that something else altered. What is on the disk must never take the process down without a word.
    let opened = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        Database::builder().set_cache_size(cache_bytes).set_check_integrity_on_open(!sums.is_trusted()).create_with_backend(backend)
    }));
    match opened {
        Ok(Ok(db)) => {
            sums.trust();
            Ok(Engine { db, len, figures, sums, pages, direct: None })
        }
        Ok(Err(error)) => Err(open_error(path, &error)),
        Err(_) => Err(open_failed(path, "the storage engine cannot read the file".into(), REJOIN)),
    }
}

/// Where the checksums of a file's pages are saved.
pub(super) fn sums_path(path: &Path) -> PathBuf {
    path.with_added_extension("sums")
}

/// Opens or creates a file.
pub(super) fn file_backend(path: &Path) -> Result<FileBackend, StoreError> {
    let file = std::fs::OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path);
    file.map(FileBackend::new).map_err(|e| open_failed(path, e.to_string(), "check that the directory exists and is writable"))
}

/// The engine on a file.
pub(super) fn open_file(path: &Path, cache_bytes: usize, figures: Arc<Figures>) -> Result<Engine, StoreError> {
    let engine = open_backend(file_backend(path)?, Box::new(file_backend(&sums_path(path))?), path, cache_bytes, figures)?;
    Ok(Engine { direct: Some(DirectFile::open(path).map_err(|e| open_failed(path, e.to_string(), CHECK_DISK))?), ..engine })
}

/// Has a missing file made by `make` under another name, so that a crash in the midst of it leaves no half
/// file where the next start looks: the engine would refuse it.
pub(super) fn make_file(path: &Path, make: impl FnOnce(&Path) -> Result<(), StoreError>) -> Result<(), StoreError> {
    const ADVICE: &str = "check that the directory exists and is writable";
    let failed = |e: io::Error| open_failed(path, e.to_string(), ADVICE);
    if path.try_exists().map_err(failed)? {
        return Ok(());
    }
    let mut new = path.as_os_str().to_owned();
    new.push(".new");
    let new = Path::new(&new);
    match std::fs::remove_file(new) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(failed(e)),
        _ => make(new)?,
    }
    std::fs::rename(new, path).map_err(failed)?;
    sync_parent(path).map_err(failed)
}

/// Makes the name of a file durable.
pub(super) fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    std::fs::File::open(parent)?.sync_all()
}

const CHECK_DISK: &str = "check the disk (space, permissions, kernel messages), then start again";
pub(super) const REJOIN: &str =
    "remove this member's data and let it join again if it has peers; otherwise restore a backup with `brickraft snapshot restore`";

fn open_failed(path: &Path, cause: String, advice: &'static str) -> StoreError {
    StoreError::Open { path: path.to_owned(), cause, advice }
}

fn read_error(path: &Path, error: &io::Error) -> StoreError {
    open_failed(path, error.to_string(), if is_lost(error) { REJOIN } else { CHECK_DISK })
}

fn open_error(path: &Path, error: &DatabaseError) -> StoreError {
    match error {
        DatabaseError::DatabaseAlreadyOpen => StoreError::InUse { path: path.to_owned() },
        DatabaseError::UpgradeRequired(_) => {
            open_failed(path, error.to_string(), "it was written by an older version: start that one, or join again")
        }
        DatabaseError::Storage(StorageError::Io(e)) => read_error(path, e),
        _ => open_failed(path, error.to_string(), REJOIN),
    }
}
