//! A checksum for each page of the engine's file, verified whenever a page is read: FORMAT.md, "Page checksums".
//!
//! redb has checksums too, but verifies them only in a walk of the whole file. Ours are in memory, 1 MiB for each GiB, and are saved in a
//! second file after each commit. redb never overwrites a page that its durable header leads to. So the saved checksums hold for as
//! long as that header does, and they are sealed with it. Without a matching seal they are computed again, and redb's walk vouches
//! for the pages. That covers a crash between the two files, a file of an earlier release, and damage to the checksums themselves.

use super::backend::Figures;
use super::damage::is_lost;
use super::store::{lock, read_lock, write_lock};
use rangemap::RangeSet;
use redb::{BackendError, StorageBackend};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use xxhash_rust::xxh3::Xxh3;

/// The engine's page, and the unit in which checksums are saved. Page 0 is its header, which it overwrites in place.
const PAGE: usize = 4096;
const SUM_BYTES: usize = 4;
const MAGIC: [u8; 8] = *b"brkrsum1";
/// The magic, the length of the checksums, and the seal.
const HEAD_BYTES: usize = 24;
/// Read at once when the checksums are computed.
const SCAN_BYTES: usize = 1 << 20;

/// Reads the engine's file at an offset.
pub(super) trait Read: Fn(u64, &mut [u8]) -> Result<(), BackendError> {}
impl<F: Fn(u64, &mut [u8]) -> Result<(), BackendError>> Read for F {}

/// The checksums in memory.
#[derive(Debug, Default)]
struct Table {
    /// A multiple of [`PAGE`], which never shrinks.
    sums: Vec<u8>,
    /// The pages of `sums` that differ from the saved ones.
    unsaved: BTreeSet<usize>,
}

impl Table {
    fn record(&mut self, first: usize, data: &[u8]) {
        let (from, to) = (first * SUM_BYTES, (first + data.len() / PAGE) * SUM_BYTES);
        self.unsaved.extend(from.min(self.sums.len()) / PAGE..to.div_ceil(PAGE));
        self.sums.resize(self.sums.len().max(to.next_multiple_of(PAGE)), 0);
        for (sum, page) in self.sums[from..to].as_chunks_mut().0.iter_mut().zip(data.chunks(PAGE)) {
            *sum = checksum(page);
        }
    }

    /// The beginning of their file, for this header of the engine.
    fn head(&self, header: &[u8]) -> Vec<u8> {
        let mut seal = Xxh3::new();
        seal.update(header);
        seal.update(&self.sums);
        [MAGIC, (self.sums.len() as u64).to_le_bytes(), seal.digest().to_le_bytes()].concat()
    }
}

fn checksum(page: &[u8]) -> [u8; SUM_BYTES] {
    crc32c::crc32c(page).to_le_bytes()
}

fn read(file: &dyn StorageBackend, offset: usize, len: usize) -> Result<Vec<u8>, BackendError> {
    let mut bytes = vec![0; len];
    file.read(offset as u64, &mut bytes).map(|()| bytes)
}

/// The number of the first page of an access; `None` for the header.
fn first_page(offset: u64, len: usize) -> Result<Option<usize>, BackendError> {
    match offset as usize {
        offset if offset + len <= PAGE => Ok(None),
        offset if offset >= PAGE && offset.is_multiple_of(PAGE) && len.is_multiple_of(PAGE) => Ok(Some(offset / PAGE)),
        _ => Err(io::Error::new(ErrorKind::Unsupported, format!("{len} bytes at offset {offset} are not whole pages")).into()),
    }
}

/// The checksums of one open file of the engine.
#[derive(Debug)]
pub(super) struct PageSums {
    file: Box<dyn StorageBackend>,
    table: RwLock<Table>,
    /// A bit for each page that this process has verified or written.
    seen: Mutex<Vec<u64>>,
    /// Held while the file differs from the table, so that a scrub can exclude writes.
    changing: Mutex<()>,
    /// They are known to be those of undamaged pages. Only then are they saved.
    is_trusted: AtomicBool,
    has_new_header: AtomicBool,
    figures: Arc<Figures>,
}

impl PageSums {
    /// Loads the checksums of `pages` from `file`, or else computes them.
    pub(super) fn open(file: Box<dyn StorageBackend>, pages: &dyn StorageBackend, figures: Arc<Figures>) -> Result<Self, BackendError> {
        let saved = Self::load(&*file, pages);
        let is_trusted = AtomicBool::new(saved.is_some());
        let table = RwLock::new(saved.map_or_else(|| Self::compute(pages), Ok)?);
        Ok(Self {
            file,
            table,
            seen: Mutex::default(),
            changing: Mutex::default(),
            is_trusted,
            has_new_header: AtomicBool::new(false),
            figures,
        })
    }

    fn load(file: &dyn StorageBackend, pages: &dyn StorageBackend) -> Option<Table> {
        let head = read(file, 0, HEAD_BYTES).ok()?;
        let len = u64::from_le_bytes(*head[MAGIC.len()..].first_chunk()?);
        let len = usize::try_from(len).ok().filter(|_| file.len().is_ok_and(|all| len < all))?;
        let table = Table { sums: read(file, PAGE, len).ok()?, unsaved: BTreeSet::new() };
        (table.head(&read(pages, 0, PAGE).ok()?) == head).then_some(table)
    }

    fn compute(pages: &dyn StorageBackend) -> Result<Table, BackendError> {
        let (mut table, end) = (Table::default(), pages.len()? as usize / PAGE * PAGE);
        for offset in (PAGE..end).step_by(SCAN_BYTES) {
            table.record(offset / PAGE, &read(pages, offset, SCAN_BYTES.min(end - offset))?);
        }
        Ok(table)
    }

    pub(super) fn is_trusted(&self) -> bool {
        self.is_trusted.load(Ordering::Acquire)
    }

    /// The engine has verified the whole file.
    pub(super) fn trust(&self) {
        self.is_trusted.store(true, Ordering::Release);
    }

    fn set_seen(&self, pages: Range<usize>) {
        let mut seen = lock(&self.seen);
        let len = seen.len().max(pages.end.div_ceil(64));
        seen.resize(len, 0);
        pages.for_each(|page| seen[page / 64] |= 1 << (page % 64));
    }

    /// Runs `set_len`. Pages that are cut off may come back as zeros.
    pub(super) fn resize(&self, len: u64, set_len: impl FnOnce() -> Result<(), BackendError>) -> Result<(), BackendError> {
        let (_changing, pages) = (lock(&self.changing), len as usize / PAGE);
        {
            let mut seen = lock(&self.seen);
            seen.truncate(pages / 64 + 1);
            seen.get_mut(pages / 64).into_iter().for_each(|word| *word &= (1 << (pages % 64)) - 1);
        }
        set_len()
    }

    /// Runs `write`, and takes note of it.
    pub(super) fn write(&self, offset: u64, data: &[u8], write: impl FnOnce() -> Result<(), BackendError>) -> Result<(), BackendError> {
        let _changing = lock(&self.changing);
        write()?;
        match first_page(offset, data.len())? {
            Some(first) => {
                write_lock(&self.table).record(first, data);
                self.set_seen(first..first + data.len() / PAGE);
            }
            None => self.has_new_header.store(true, Ordering::Release),
        }
        Ok(())
    }

    /// Reads and verifies those pages in `bytes` from page `first` on that this process has seen. Returns the next page, unless that
    /// was the last.
    pub(super) fn scrub(&self, first: usize, bytes: usize, read: impl Read) -> Result<Option<usize>, BackendError> {
        let (_changing, end) = (lock(&self.changing), first + bytes / PAGE);
        let (runs, has_more) = {
            let seen = lock(&self.seen);
            let pages = (first..end).filter(|page| seen.get(page / 64).is_some_and(|word| word >> (page % 64) & 1 == 1));
            (RangeSet::from_iter(pages.map(|page| page..page + 1)), end < seen.len() * 64)
        };
        runs.iter().try_for_each(|run| self.read((run.start * PAGE) as u64, &mut vec![0; run.len() * PAGE], &read))?;
        Ok(has_more.then_some(end))
    }

    /// Runs `read`, and verifies what it has read. After damage the next start verifies the whole file.
    pub(super) fn read(&self, offset: u64, out: &mut [u8], read: impl Read) -> Result<(), BackendError> {
        let Err(error) = read(offset, out).and_then(|()| self.verify(offset, out)).map_err(io::Error::from) else { return Ok(()) };
        self.figures.read_failed(&error, format_args!("its file"));
        if is_lost(&error) && self.is_trusted.swap(false, Ordering::AcqRel) {
            // If this fails, the damage is found when the page is read again.
            let _ = self.file.set_len(0).and_then(|()| self.file.sync_data());
        }
        Err(error.into())
    }

    fn verify(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let Some(first) = first_page(offset, data.len())? else { return Ok(()) };
        let is_wrong = |&(number, page): &(usize, &[u8])| {
            let found = checksum(page);
            read_lock(&self.table).sums.as_chunks().0.get(number) != Some(&found)
        };
        if let Some((number, _)) = (first..).zip(data.chunks(PAGE)).find(is_wrong) {
            return Err(io::Error::new(ErrorKind::InvalidData, format!("the page at offset {} has a wrong checksum", number * PAGE)).into());
        }
        self.set_seen(first..first + data.len() / PAGE);
        Ok(())
    }

    /// All writes to `pages` are durable. If they were a commit, this saves the checksums; a failure only slows the next start.
    pub(super) fn synced(&self, pages: &dyn StorageBackend) {
        if self.is_trusted()
            && self.has_new_header.swap(false, Ordering::AcqRel)
            && let Err(error) = self.save(pages)
        {
            tracing::warn!("cannot save the checksums of the store's pages: {}", io::Error::from(error));
            let Table { sums, unsaved } = &mut *write_lock(&self.table);
            unsaved.extend(0..sums.len() / PAGE);
        }
    }

    fn save(&self, pages: &dyn StorageBackend) -> Result<(), BackendError> {
        let header = read(pages, 0, PAGE)?;
        // Readers do not wait for the disk: the lock is released first.
        let (writes, len) = {
            let mut table = write_lock(&self.table);
            let unsaved = std::mem::take(&mut table.unsaved).into_iter().map(|number| number * PAGE);
            let sums = unsaved.map(|at| (PAGE + at, table.sums[at..at + PAGE].to_vec()));
            (Vec::from_iter(sums.chain([(0, table.head(&header))])), (PAGE + table.sums.len()) as u64)
        };
        if self.file.len()? != len {
            self.file.set_len(len)?;
        }
        writes.iter().try_for_each(|(offset, bytes)| self.file.write(*offset as u64, bytes))?;
        self.file.sync_data()
    }
}
