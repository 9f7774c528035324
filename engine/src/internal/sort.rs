//! An external merge sort of byte strings. Sorted runs go to one temporary file, in blocks with checksums, so damage is an error and
//! never a gap.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// A run is written in about so many blocks. The merge keeps one block of each run in memory.
const BLOCKS_PER_RUN: usize = 128;

/// Bytes that were appended to a file.
pub struct Block {
    offset: u64,
    len: usize,
    crc: u32,
}

impl Block {
    /// Nothing else may write to `file`.
    pub fn append(mut file: &File, bytes: &[u8]) -> io::Result<Self> {
        let offset = file.metadata()?.len();
        file.write_all(bytes)?;
        Ok(Self { offset, len: bytes.len(), crc: crc32fast::hash(bytes) })
    }

    /// Fails unless the file still has the same bytes.
    pub fn read(&self, file: &File) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.len];
        file.read_exact_at(&mut bytes, self.offset)?;
        if crc32fast::hash(&bytes) == self.crc { Ok(bytes) } else { Err(io::Error::other("a temporary file has a wrong checksum")) }
    }
}

/// Sorted records in the file, each after its length.
struct Run {
    blocks: std::vec::IntoIter<Block>,
    current: Vec<u8>,
    at: usize,
}

/// Collects records.
pub struct Sorter {
    memory_bytes_max: usize,
    data: Vec<u8>,
    records: Vec<Range<usize>>,
    file: Option<File>,
    runs: Vec<Run>,
}

impl Sorter {
    /// Records and their positions take about so much memory.
    pub const fn new(memory_bytes_max: usize) -> Self {
        Self { memory_bytes_max, data: Vec::new(), records: Vec::new(), file: None, runs: Vec::new() }
    }

    /// Adds the record that consists of `parts`. `temp_file` is called when the memory is full for the first time.
    pub fn push(&mut self, parts: &[&[u8]], temp_file: impl FnOnce() -> io::Result<File>) -> io::Result<()> {
        if self.data.len() + size_of_val(&self.records[..]) >= self.memory_bytes_max {
            let file = self.file.take().map_or_else(temp_file, Ok)?;
            let spilled = self.spill(&file);
            self.file = Some(file);
            spilled?;
        }
        let start = self.data.len();
        parts.iter().for_each(|part| self.data.extend_from_slice(part));
        self.records.push(start..self.data.len());
        Ok(())
    }

    /// Starts to merge.
    pub fn finish(mut self) -> io::Result<Sorted> {
        self.sort();
        self.records.reverse();
        let mut heads = BinaryHeap::new();
        for run in 0..=self.runs.len() {
            let mut record = Vec::new();
            heads.extend(self.read(run, &mut record)?.then_some(Reverse((record, run))));
        }
        Ok(Sorted { runs: self, heads, record: Vec::new() })
    }

    fn sort(&mut self) {
        self.records.sort_unstable_by_key(|record| &self.data[record.clone()]);
    }

    fn spill(&mut self, file: &File) -> io::Result<()> {
        self.sort();
        let (mut blocks, mut block) = (Vec::new(), Vec::new());
        for (index, record) in self.records.iter().enumerate() {
            block.extend(u32::try_from(record.len()).map_err(io::Error::other)?.to_le_bytes());
            block.extend_from_slice(&self.data[record.clone()]);
            if block.len() >= self.memory_bytes_max / BLOCKS_PER_RUN || index + 1 == self.records.len() {
                blocks.push(Block::append(file, &block)?);
                block.clear();
            }
        }
        self.records.clear();
        self.data.clear();
        self.runs.push(Run { blocks: blocks.into_iter(), current: Vec::new(), at: 0 });
        Ok(())
    }

    /// Reads the next record of a run; false at its end. The last run is in memory.
    fn read(&mut self, run: usize, record: &mut Vec<u8>) -> io::Result<bool> {
        let Some((run, file)) = self.runs.get_mut(run).zip(self.file.as_ref()) else {
            return Ok(self.records.pop().map(|next| self.data[next].clone_into(record)).is_some());
        };
        if run.at == run.current.len() {
            let Some(block) = run.blocks.next() else { return Ok(false) };
            (run.current, run.at) = (block.read(file)?, 0);
        }
        let (len, rest) = run.current[run.at..].split_first_chunk().expect("the block has its checksum");
        rest[..u32::from_le_bytes(*len) as usize].clone_into(record);
        run.at += len.len() + record.len();
        Ok(true)
    }
}

/// Returns the records in ascending order. Duplicates are kept.
pub struct Sorted {
    runs: Sorter,
    /// The next record of each run.
    heads: BinaryHeap<Reverse<(Vec<u8>, usize)>>,
    record: Vec<u8>,
}

impl Sorted {
    /// The record that [`Self::pop`] will return.
    pub fn peek(&self) -> Option<&[u8]> {
        self.heads.peek().map(|Reverse((record, _))| &record[..])
    }

    /// Removes the smallest record. It must not be called again after an error.
    pub fn pop(&mut self) -> io::Result<Option<&[u8]>> {
        let Some(mut head) = self.heads.peek_mut() else { return Ok(None) };
        let Reverse((record, run)) = &mut *head;
        std::mem::swap(record, &mut self.record);
        if !self.runs.read(*run, record)? {
            PeekMut::pop(head);
        }
        Ok(Some(&self.record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records() -> impl Iterator<Item = Vec<u8>> {
        (0..2000_usize).map(|n| vec![(n * 7919 % 251) as u8; n % 40])
    }

    fn filled(memory_bytes_max: usize) -> Sorter {
        let mut sorter = Sorter::new(memory_bytes_max);
        records().for_each(|record| sorter.push(&[&record], tempfile::tempfile).unwrap());
        sorter
    }

    fn drain(sorter: Sorter) -> io::Result<Vec<Vec<u8>>> {
        let mut sorted = sorter.finish()?;
        std::iter::from_fn(|| sorted.pop().map(|record| record.map(<[u8]>::to_vec)).transpose()).collect()
    }

    #[test]
    fn the_order_does_not_depend_on_the_memory() {
        let mut expected = Vec::from_iter(records());
        expected.sort();
        [1, 500, 20_000, usize::MAX].into_iter().for_each(|memory| assert_eq!(drain(filled(memory)).unwrap(), expected));
    }

    #[test]
    fn a_damaged_run_is_an_error() {
        let sorter = filled(20_000);
        sorter.file.as_ref().unwrap().write_all_at(&[255; 4], 5000).unwrap();
        assert!(drain(sorter).unwrap_err().to_string().contains("checksum"));
    }
}
