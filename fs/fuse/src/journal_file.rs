//! A mount's journal in an anonymous file in memory, which lives while any process has its descriptor. FORMAT.md has the layout.
//!
//! Each change appends a record. A process that is killed leaves at most an incomplete last one. Compaction appends all live rows, moves the
//! start to them with one write, and frees what lies before; it can be cut off anywhere, because repeating a row changes nothing.

use brickraft_vocabulary::journal::{Saved, Store};
use rustix::fs::{FallocateFlags, MemfdFlags};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

/// The header is the offset of the first record.
const HEADER_BYTES: u64 = 8;
/// The value length of a record that removes its row.
const REMOVED: u32 = u32::MAX;
/// The records may take this much more than twice the live rows.
const GARBAGE_BYTES_MAX: u64 = if cfg!(test) { 1 << 10 } else { 4 << 20 };

/// See the module's text.
#[derive(Debug)]
pub struct JournalFile {
    file: File,
    end: u64,
    compact_at: u64,
    has_failed: bool,
}

fn encode(out: &mut Vec<u8>, key: &[u8], value: Option<&[u8]>) {
    let lengths = [key.len() as u32, value.map_or(REMOVED, |value| value.len() as u32)].map(u32::to_le_bytes);
    [lengths.as_flattened(), key, value.unwrap_or_default()].into_iter().for_each(|part| out.extend_from_slice(part));
}

/// The live rows, and the length of an incomplete last record.
fn decode(mut records: &[u8]) -> (BTreeMap<&[u8], &[u8]>, usize) {
    let mut rows = BTreeMap::new();
    let mut next = || {
        let (key_len, rest) = records.split_first_chunk()?;
        let (value_len, rest) = rest.split_first_chunk()?;
        let (key, mut rest) = rest.split_at_checked(u32::from_le_bytes(*key_len) as usize)?;
        match u32::from_le_bytes(*value_len) {
            REMOVED => rows.remove(key),
            len => rows.insert(key, rest.split_off(..len as usize)?),
        };
        records = rest;
        Some(())
    };
    while next().is_some() {}
    (rows, records.len())
}

impl JournalFile {
    /// An empty journal, and a descriptor of it for the next process.
    ///
    /// # Errors
    /// There is no memory or descriptor left, or the process has a limit on file sizes, which the journal would reach in time.
    pub fn create() -> io::Result<(Self, OwnedFd)> {
        if rustix::process::getrlimit(rustix::process::Resource::Fsize).current.is_some() {
            return Err(io::Error::other("the mount's journal needs an unlimited file size (ulimit -f)"));
        }
        let file = rustix::fs::memfd_create("mount-journal", MemfdFlags::CLOEXEC)?;
        rustix::io::write(&file, &HEADER_BYTES.to_le_bytes())?;
        Ok((Self::open(&file)?.0, file))
    }

    /// Reads the journal of a process that has ended.
    ///
    /// # Errors
    /// That process could not write it.
    pub fn open(file: &OwnedFd) -> io::Result<(Self, Saved)> {
        Self::check(file)?;
        let file = File::from(file.try_clone()?);
        let mut journal = Self { end: file.metadata()?.len(), file, compact_at: 0, has_failed: false };
        let records = journal.records()?;
        let (rows, incomplete) = decode(&records);
        journal.end -= incomplete as u64;
        journal.file.set_len(journal.end)?;
        let live: usize = rows.iter().map(|(key, value)| 8 + key.len() + value.len()).sum();
        journal.compact_at = journal.end + GARBAGE_BYTES_MAX + 2 * live as u64 - (records.len() - incomplete) as u64;
        Ok((journal, Saved::new(rows.into_iter().map(|(key, value)| (key.to_vec(), value.to_vec())).collect())))
    }

    /// Checks that no write has failed.
    ///
    /// # Errors
    /// One has.
    pub fn check(file: &OwnedFd) -> io::Result<()> {
        if rustix::fs::fstat(file)?.st_size == 0 { Err(io::Error::other("the mount's journal could not be written")) } else { Ok(()) }
    }

    fn records(&self) -> io::Result<Vec<u8>> {
        let mut header = [0; HEADER_BYTES as usize];
        self.file.read_exact_at(&mut header, 0)?;
        let start = u64::from_le_bytes(header);
        let mut records = vec![0; self.end.saturating_sub(start) as usize];
        self.file.read_exact_at(&mut records, start).map(|()| records)
    }

    fn append(&mut self, records: &[u8]) -> io::Result<()> {
        self.file.write_all_at(records, self.end).map(|()| self.end += records.len() as u64)
    }

    fn compact_if_due(&mut self) -> io::Result<()> {
        if self.end < self.compact_at {
            return Ok(());
        }
        let (start, mut live) = (self.end, Vec::new());
        decode(&self.records()?).0.into_iter().for_each(|(key, value)| encode(&mut live, key, Some(value)));
        self.append(&live)?;
        self.file.write_all_at(&start.to_le_bytes(), 0)?;
        self.compact_at = self.end + live.len() as u64 + GARBAGE_BYTES_MAX;
        Ok(rustix::fs::fallocate(&self.file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, HEADER_BYTES, start - HEADER_BYTES)?)
    }
}

impl Store for JournalFile {
    fn write(&mut self, key: &[u8], value: Option<&[u8]>) {
        let mut record = Vec::with_capacity(128);
        encode(&mut record, key, value);
        if !self.has_failed
            && let Err(e) = self.append(&record).and_then(|()| self.compact_if_due())
        {
            tracing::error!(%e, "cannot write the mount's journal: the mount will end with this process");
            self.has_failed = true;
            let _ = self.file.set_len(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_vocabulary::journal::{Journal, Table};

    const NUMBERS: Table<u8, u32> = Table::new("numbers");

    fn reopen(file: &OwnedFd) -> (Journal, Vec<(u8, u32)>) {
        let (journal, (store, saved)) = (Journal::default(), JournalFile::open(file).expect("open"));
        journal.set_store(Some(Box::new(store)));
        (journal, saved.rows(NUMBERS).expect("decode"))
    }

    #[test]
    fn compaction_keeps_the_rows_and_frees_the_rest() {
        let (_, file) = JournalFile::create().expect("create");
        let (journal, _) = reopen(&file);
        journal.set(NUMBERS, 1, || Some(7));
        journal.set(NUMBERS, 2, || Some(8));
        journal.set(NUMBERS, 2, || None);
        (0..=1000).for_each(|n| journal.set(NUMBERS, 3, || Some(n)));
        assert_eq!(reopen(&file).1, [(1, 7), (3, 1000)]);
        assert!(JournalFile::open(&file).expect("open").0.records().expect("read").len() < 2 * GARBAGE_BYTES_MAX as usize);
    }

    #[test]
    fn a_record_that_is_cut_off_anywhere_is_dropped() {
        for missing in 1..=19 {
            let (_, file) = JournalFile::create().expect("create");
            (1..=2).for_each(|n| reopen(&file).0.set(NUMBERS, 1, || Some(n)));
            rustix::fs::ftruncate(&file, HEADER_BYTES + 2 * 19 - missing).expect("truncate");
            reopen(&file).0.set(NUMBERS, 2, || Some(3));
            assert_eq!(reopen(&file).1, [(1, 1), (2, 3)]);
        }
    }
}
