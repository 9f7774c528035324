//! Reads etcd's write-ahead log. Its files are named `SEQUENCE-FIRST_INDEX.wal`, and hold frames: a little-endian u64 with the length of a
//! protocol buffer, that buffer, and padding. Each record carries the CRC-32C of all data up to its own.

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use prost::Message;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const RECORD_BYTES_MAX: u64 = 256 << 20;
const SECTOR_BYTES: u64 = 512;

const METADATA: u64 = 1;
const ENTRY: u64 = 2;
const HARD_STATE: u64 = 3;
/// The first record of a file, with the CRC at the end of the previous one.
const CRC: u64 = 4;
const SNAPSHOT: u64 = 5;

#[derive(Message)]
struct Record {
    #[prost(uint64, tag = 1)]
    kind: u64,
    #[prost(uint32, tag = 2)]
    crc: u32,
    #[prost(bytes = "bytes", tag = 3)]
    data: Bytes,
}

#[derive(Message)]
pub(super) struct Metadata {
    #[prost(uint64, tag = 1)]
    pub member: u64,
    #[prost(uint64, tag = 2)]
    pub cluster: u64,
}

#[derive(Message)]
pub(super) struct Entry {
    #[prost(bool, tag = 1)]
    pub is_conf_change: bool,
    #[prost(uint64, tag = 3)]
    pub index: u64,
    #[prost(bytes = "bytes", tag = 4)]
    pub data: Bytes,
}

#[derive(Message)]
struct HardState {
    #[prost(uint64, tag = 3)]
    commit: u64,
}

/// Where an entry's record is.
#[derive(Clone, Copy)]
pub(super) struct Location {
    pub index: u64,
    pub is_conf_change: bool,
    file: usize,
    offset: u64,
    bytes: usize,
}

/// The end of a log, verified.
#[derive(Default)]
pub(super) struct Wal {
    files: Vec<(PathBuf, File)>,
    pub metadata: Metadata,
    /// etcd does not sync it, so after a crash it may be lower than it was.
    pub commit: u64,
    /// Ascending, with gaps where the member received a snapshot.
    pub entries: Vec<Location>,
    crc: u32,
}

/// The files `A-B.SUFFIX` in `dir`, sorted, with those hexadecimal numbers.
pub(super) fn numbered_files(dir: &Path, suffix: &str) -> Result<Vec<(u64, u64, PathBuf)>> {
    let parse = |path: PathBuf| {
        let (a, b) = path.file_name()?.to_str()?.strip_suffix(suffix)?.split_once('-')?;
        path.is_file().then_some((u64::from_str_radix(a, 16).ok()?, u64::from_str_radix(b, 16).ok()?, path))
    };
    let paths = std::fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>, _>>());
    let mut files: Vec<_> = paths.with_context(|| format!("list {}", dir.display()))?.into_iter().filter_map(parse).collect();
    files.sort();
    Ok(files)
}

impl Wal {
    /// Reads the files that hold the entries from `index` on.
    pub(super) fn read(dir: &Path, index: u64) -> Result<Self> {
        let files = if dir.is_dir() { numbered_files(dir, ".wal")? } else { Vec::new() };
        ensure!(!files.is_empty(), "{} holds no log; if etcd ran with --wal-dir, pass the same", dir.display());
        let files = &files[files.iter().rposition(|(_, first, _)| *first <= index).unwrap_or(0)..];
        let mut wal = Self::default();
        for (number, (sequence, _, path)) in files.iter().enumerate() {
            ensure!(sequence - files[0].0 == number as u64, "the file before {} is missing; migrate another member", path.display());
            let (file, mut offset) = (File::open(path).with_context(|| format!("open {}", path.display()))?, 0);
            if let Err(e) = wal.read_file(&file, number + 1 == files.len(), &mut offset) {
                bail!(
                    "{}: at byte {offset}: {e:#}; after a power cut, start etcd once to repair it; otherwise migrate another member",
                    path.display()
                );
            }
            wal.files.push((path.clone(), file));
        }
        Ok(wal)
    }

    /// The last file may end with a write that a crash has torn, and that was therefore never acknowledged.
    fn read_file(&mut self, file: &File, is_last: bool, offset: &mut u64) -> Result<()> {
        let (length, mut reader) = (file.metadata()?.len(), BufReader::with_capacity(1 << 20, file));
        while *offset + 8 <= length {
            let mut header = [0; 8];
            reader.read_exact(&mut header)?;
            let bytes = u64::from_le_bytes(header) << 8 >> 8;
            let padded = bytes.next_multiple_of(8);
            ensure!(bytes <= RECORD_BYTES_MAX && u64::from(header[7] & 0x7f) == padded - bytes, "invalid length of a record");
            if bytes == 0 || (is_last && *offset + 8 + padded > length) {
                break;
            }
            let mut frame = vec![0; padded as usize];
            reader.read_exact(&mut frame)?;
            let frame = Bytes::from(frame);
            match self.verify(frame.slice(..bytes as usize), *offset) {
                Some(record) => self.take(record, *offset + 8, bytes as usize)?,
                None if is_last && has_unwritten_sector(&frame, *offset + 8) && is_zero(&mut reader)? => return Ok(()),
                None => bail!("the record is damaged"),
            }
            *offset += 8 + padded;
            if reader.fill_buf()?.starts_with(&[0; 8]) {
                ensure!(is_zero(&mut reader)?, "the log has a hole here");
                break;
            }
        }
        ensure!(*offset > 0, "the file is empty");
        Ok(())
    }

    fn verify(&mut self, bytes: Bytes, offset: u64) -> Option<Record> {
        let record = Record::decode(bytes).ok()?;
        let is_start = (record.kind, offset) == (CRC, 0) && self.files.is_empty();
        self.crc = if is_start { record.crc } else { crc32c::crc32c_append(self.crc, &record.data) };
        (self.crc == record.crc).then_some(record)
    }

    fn take(&mut self, record: Record, offset: u64, bytes: usize) -> Result<()> {
        match record.kind {
            METADATA => self.metadata = Metadata::decode(record.data)?,
            HARD_STATE => self.commit = self.commit.max(HardState::decode(record.data)?.commit),
            ENTRY => {
                let Entry { index, is_conf_change, .. } = Entry::decode(record.data)?;
                // A new leader replaces entries that were not committed.
                while self.entries.pop_if(|last| last.index >= index).is_some() {}
                self.entries.push(Location { index, is_conf_change, file: self.files.len(), offset, bytes });
            }
            CRC | SNAPSHOT => {}
            kind => bail!("a record of the unknown type {kind}"),
        }
        Ok(())
    }

    pub(super) fn entry(&self, location: &Location) -> Result<Entry> {
        let ((path, file), mut record) = (&self.files[location.file], vec![0; location.bytes]);
        file.read_exact_at(&mut record, location.offset).with_context(|| format!("read {}", path.display()))?;
        Ok(Entry::decode(Record::decode(Bytes::from(record))?.data)?)
    }
}

/// The file was preallocated, so what did not reach the disk reads as zeros.
fn has_unwritten_sector(frame: &[u8], offset: u64) -> bool {
    let (first, rest) = frame.split_at(frame.len().min((SECTOR_BYTES - offset % SECTOR_BYTES) as usize));
    [first].into_iter().chain(rest.chunks(SECTOR_BYTES as usize)).any(|sector| sector.iter().all(|byte| *byte == 0))
}

/// Whether the rest of the file is unwritten. Records after a bad one may have been acknowledged, so they are not dropped silently.
fn is_zero(reader: &mut impl BufRead) -> Result<bool> {
    const ZEROS: [u8; 4096] = [0; 4096];
    loop {
        let buffer = reader.fill_buf()?;
        let bytes = buffer.len().min(ZEROS.len());
        if bytes == 0 || buffer[..bytes] != ZEROS[..bytes] {
            return Ok(bytes == 0);
        }
        reader.consume(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log with these entries of 1,000 bytes, and where its last one begins and ends.
    fn log(indexes: &[u64]) -> (Vec<u8>, usize, usize) {
        let (mut file, mut crc, mut last) = (Vec::new(), 0, 0);
        let entry = |(number, index): (u8, &u64)| {
            (ENTRY, Entry { is_conf_change: false, index: *index, data: vec![number; 1000].into() }.encode_to_vec())
        };
        for (kind, data) in [(CRC, Vec::new())].into_iter().chain((1..).zip(indexes).map(entry)) {
            (crc, last) = (crc32c::crc32c_append(crc, &data), file.len());
            let record = Record { kind, crc, data: data.into() }.encode_to_vec();
            let padding = record.len().wrapping_neg() % 8;
            file.extend((record.len() as u64 | (0x80 | padding as u64) << 56).to_le_bytes());
            file.extend(record.into_iter().chain(vec![0; padding]));
        }
        let end = file.len();
        file.resize(end + 2000, 0);
        (file, last, end)
    }

    /// The index of each entry, and its number in the file.
    fn read(file: &[u8]) -> Result<Vec<(u64, u8)>> {
        let dir = tempfile::tempdir()?;
        std::fs::write(dir.path().join("0-0.wal"), file)?;
        let wal = Wal::read(dir.path(), 0)?;
        wal.entries.iter().map(|location| wal.entry(location).map(|entry| (entry.index, entry.data[0]))).collect()
    }

    #[test]
    fn a_new_leaders_entries_replace_the_old_ones() {
        assert_eq!(read(&log(&[1, 2, 3, 4, 2, 3]).0).unwrap(), [(1, 1), (2, 5), (3, 6)]);
    }

    #[test]
    fn a_torn_tail_is_dropped_and_damage_is_refused() {
        let (file, last, end) = log(&[1, 2, 3]);
        let changed = |range: std::ops::Range<usize>, byte| {
            let mut file = file.clone();
            file[range].fill(byte);
            read(&file)
        };
        for torn in [changed(last.next_multiple_of(512)..end, 0), read(&file[..end - 100])] {
            assert_eq!(torn.unwrap(), [(1, 1), (2, 2)]);
        }
        for (range, byte) in
            [(512..1024, 0), (600..601, 9), (end - 20..end - 19, 9), (last..last + 8, 0), (last..last + 8, 0xff), (0..end, 0)]
        {
            assert!(changed(range.clone(), byte).unwrap_err().to_string().contains("0-0.wal: at byte"), "{range:?}");
        }
    }
}
