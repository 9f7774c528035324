//! A checksum for each page of the engine's file, verified whenever a page is read: FORMAT.md, "Page checksums".
//!
//! redb has checksums too, but verifies them only in a walk of the whole file. Ours are in memory, 1 MiB for each GiB, and are saved in a
//! second file after each commit. redb never overwrites a page that its durable header leads to. So the saved checksums hold for as
//! long as that header does, and they are sealed with it. Without a matching seal they are computed again, and redb's walk vouches
//! for the pages. That covers a crash between the two files, a file of an earlier release, and damage to the checksums themselves.

use super::backend::Figures;
use super::store::{read_lock, write_lock};
use redb::{BackendError, StorageBackend};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};
use xxhash_rust::xxh3::Xxh3;

/// The engine's page, and the unit in which checksums are saved. Page 0 is its header, which it overwrites in place.
const PAGE: usize = 4096;
const SUM_BYTES: usize = 4;
const MAGIC: [u8; 8] = *b"brkrsum1";
/// The magic, the length of the checksums, and the seal.
const HEAD_BYTES: usize = 24;
/// Read at once when the checksums are computed.
const SCAN_BYTES: usize = 1 << 20;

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
        Ok(Self { file, table, is_trusted, has_new_header: AtomicBool::new(false), figures })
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

    /// Takes note of a write.
    pub(super) fn written(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        match first_page(offset, data.len())? {
            Some(first) => write_lock(&self.table).record(first, data),
            None => self.has_new_header.store(true, Ordering::Release),
        }
        Ok(())
    }

    /// Checks what was read. After a failure the next start verifies the whole file.
    pub(super) fn verify(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let Some(first) = first_page(offset, data.len())? else { return Ok(()) };
        let is_wrong = |&(number, page): &(usize, &[u8])| {
            let found = checksum(page);
            read_lock(&self.table).sums.as_chunks().0.get(number) != Some(&found)
        };
        let Some((number, _)) = (first..).zip(data.chunks(PAGE)).find(is_wrong) else { return Ok(()) };
        let what = format!("the page at offset {} has a wrong checksum", number * PAGE);
        self.figures.damage.get_or_init(|| what.clone());
        if self.is_trusted.swap(false, Ordering::AcqRel) {
            // If this fails, the damage is found when the page is read again.
            let _ = self.file.set_len(0).and_then(|()| self.file.sync_data());
        }
        Err(io::Error::new(ErrorKind::InvalidData, what).into())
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
