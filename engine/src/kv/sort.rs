//! An external merge sort of byte strings.

use super::error::StoreError;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Memory for records and their positions. Beyond it, a sorted run goes to a temporary file.
const MEMORY_BYTES_MAX: usize = if cfg!(test) { 8 << 10 } else { 64 << 20 };
const BUFFER_BYTES: usize = 128 << 10;

fn failed(dir: &Path, cause: &io::Error) -> StoreError {
    let cause = io::Error::new(cause.kind(), format!("{}: {cause}", dir.display()));
    StoreError::Engine { doing: "sort keys in a temporary file", cause: redb::Error::Io(cause) }
}

/// Collects records.
pub(super) struct Sorter {
    dir: PathBuf,
    data: Vec<u8>,
    records: Vec<Range<usize>>,
    files: Vec<BufReader<File>>,
}

impl Sorter {
    /// Its temporary files are in `dir`, and have no names.
    pub(super) const fn new(dir: PathBuf) -> Self {
        Self { dir, data: Vec::new(), records: Vec::new(), files: Vec::new() }
    }

    /// Adds the record that consists of `parts`.
    pub(super) fn push(&mut self, parts: &[&[u8]]) -> Result<(), StoreError> {
        if self.data.len() + size_of_val(&self.records[..]) >= MEMORY_BYTES_MAX {
            self.spill().map_err(|e| failed(&self.dir, &e))?;
        }
        let start = self.data.len();
        parts.iter().for_each(|part| self.data.extend_from_slice(part));
        self.records.push(start..self.data.len());
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<Sorted, StoreError> {
        self.sort();
        self.records.reverse();
        let mut heads = BinaryHeap::new();
        for run in 0..=self.files.len() {
            let mut record = Vec::new();
            heads.extend(self.read(run, &mut record)?.then_some(Reverse((record, run))));
        }
        Ok(Sorted { runs: self, heads, record: Vec::new() })
    }

    fn sort(&mut self) {
        self.records.sort_unstable_by_key(|record| &self.data[record.clone()]);
    }

    fn spill(&mut self) -> io::Result<()> {
        self.sort();
        let mut file = BufWriter::with_capacity(BUFFER_BYTES, tempfile::tempfile_in(&self.dir)?);
        for record in self.records.drain(..) {
            file.write_all(&u32::try_from(record.len()).map_err(io::Error::other)?.to_le_bytes())?;
            file.write_all(&self.data[record])?;
        }
        self.data.clear();
        file.rewind()?;
        self.files.push(BufReader::with_capacity(BUFFER_BYTES, file.into_inner()?));
        Ok(())
    }

    /// Reads the next record of a run; false at its end. The last run is in memory.
    fn read(&mut self, run: usize, record: &mut Vec<u8>) -> Result<bool, StoreError> {
        let Some(file) = self.files.get_mut(run) else {
            return Ok(self.records.pop().map(|next| self.data[next].clone_into(record)).is_some());
        };
        let mut read = || {
            if file.fill_buf()?.is_empty() {
                return Ok(false);
            }
            let mut length = [0; 4];
            file.read_exact(&mut length)?;
            record.resize(u32::from_le_bytes(length) as usize, 0);
            file.read_exact(record).map(|()| true)
        };
        read().map_err(|e| failed(&self.dir, &e))
    }
}

/// Returns the records in ascending order.
pub(super) struct Sorted {
    runs: Sorter,
    /// The next record of each run.
    heads: BinaryHeap<Reverse<(Vec<u8>, usize)>>,
    record: Vec<u8>,
}

impl Sorted {
    pub(super) fn peek(&self) -> Option<&[u8]> {
        self.heads.peek().map(|Reverse((record, _))| &record[..])
    }

    pub(super) fn next(&mut self) -> Result<Option<&[u8]>, StoreError> {
        let Some(mut head) = self.heads.peek_mut() else { return Ok(None) };
        let Reverse((record, run)) = &mut *head;
        std::mem::swap(record, &mut self.record);
        if !self.runs.read(*run, record)? {
            PeekMut::pop(head);
        }
        Ok(Some(&self.record))
    }
}
