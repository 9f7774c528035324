//! Committed entries that the log has dropped, kept on disk for members that are joining (`joiners.rs`).
//!
//! It is a cache in an unnamed file: it is never synced, and losing it costs only another snapshot.

use crate::raft::LogBlock;
use crate::types::Index;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

/// The limit of a backlog without a directory.
const MEMORY_BYTES_MAX: u64 = 1 << 30;

/// Where a block is.
#[derive(Debug)]
struct Extent {
    /// The index before its first entry, and that of its last.
    prev: Index,
    last: Index,
    offset: u64,
    len: usize,
    checksum: u32,
}

/// Consecutive blocks of the log. All methods that change or read them block.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// `None`: the blocks are in `memory`.
    dir: Option<PathBuf>,
    file: Option<File>,
    memory: Vec<u8>,
    extents: Vec<Extent>,
}

impl Backlog {
    pub(super) fn new(dir: Option<PathBuf>) -> Self {
        Self { dir, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.extents.is_empty()
    }

    /// Drops all blocks, and frees their space.
    pub(super) fn clear(&mut self) {
        *self = Self::new(self.dir.take());
    }

    /// Adds a block. If it does not follow the last one, it replaces all others.
    ///
    /// The backlog takes at most half of the disk's free space, since a member whose log is full stops.
    pub(super) fn push(&mut self, block: &LogBlock) -> io::Result<()> {
        if self.extents.last().is_some_and(|last| last.last != block.prev) {
            self.clear();
        }
        let bytes = postcard::to_vec(block).map_err(io::Error::other)?;
        let offset = self.extents.last().map_or(0, |last| last.offset + last.len as u64);
        if let (None, Some(dir)) = (&self.file, &self.dir) {
            self.file = Some(tempfile::tempfile_in(dir)?);
        }
        let disk = self.file.as_ref().map(rustix::fs::fstatvfs).transpose()?;
        if offset + bytes.len() as u64 > disk.map_or(MEMORY_BYTES_MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize)) {
            return Err(io::Error::new(ErrorKind::StorageFull, "they would take more than half of the free space"));
        }
        match &self.file {
            Some(file) => file.write_all_at(&bytes, offset)?,
            None => self.memory.extend_from_slice(&bytes),
        }
        self.extents.push(Extent { prev: block.prev, last: block.last(), offset, len: bytes.len(), checksum: crc32fast::hash(&bytes) });
        Ok(())
    }

    /// The block with the entry that follows `after`.
    pub(super) fn read(&self, after: Index) -> io::Result<LogBlock> {
        let extent = self.extents.get(self.extents.partition_point(|extent| extent.last <= after)).filter(|extent| extent.prev <= after);
        let &Extent { offset, len, checksum, .. } = extent.ok_or_else(|| io::Error::new(ErrorKind::NotFound, "they were dropped"))?;
        let mut bytes = vec![0; len];
        match &self.file {
            Some(file) => file.read_exact_at(&mut bytes, offset)?,
            None => bytes.copy_from_slice(&self.memory[offset as usize..][..len]),
        }
        if crc32fast::hash(&bytes) != checksum {
            return Err(io::Error::new(ErrorKind::InvalidData, format!("wrong checksum at offset {offset}")));
        }
        postcard::from_bytes(&bytes).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Entry, EntryKind, Term};

    fn block(prev: u64, last: u64) -> LogBlock {
        let entry = |index| Entry { term: Term(2), index: Index(index), kind: EntryKind::Normal, data: format!("entry {index}").into() };
        LogBlock { prev: Index(prev), prev_term: Term(1), entries: (prev + 1..=last).map(entry).collect() }
    }

    #[test]
    fn it_returns_the_block_of_an_entry_and_never_bridges_a_gap() {
        let dir = tempfile::tempdir().unwrap();
        for dir in [None, Some(dir.path().to_owned())] {
            let mut backlog = Backlog::new(dir);
            backlog.push(&block(10, 13)).unwrap();
            backlog.push(&block(13, 20)).unwrap();
            let found = [9, 10, 12, 13, 19, 20].map(|after| backlog.read(Index(after)).ok());
            assert_eq!(found, [None, Some(block(10, 13)), Some(block(10, 13)), Some(block(13, 20)), Some(block(13, 20)), None]);
            backlog.push(&block(25, 26)).unwrap();
            assert_eq!([19, 20, 25].map(|after| backlog.read(Index(after)).ok()), [None, None, Some(block(25, 26))]);
        }
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0, "the file has no name");
    }

    #[test]
    fn a_damaged_block_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let mut backlog = Backlog::new(Some(dir.path().to_owned()));
        backlog.push(&block(1, 2)).unwrap();
        backlog.file.as_ref().unwrap().write_all_at(b"X", backlog.extents[0].len as u64 - 1).unwrap();
        assert_eq!(backlog.read(Index(1)).unwrap_err().kind(), ErrorKind::InvalidData);
    }
}
