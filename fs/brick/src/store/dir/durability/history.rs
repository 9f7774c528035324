//! The file that holds the brick's history (`.brickraft/history`). FORMAT.md, "History", is its specification. The generations of the
//! block checksums are kept in another such file.
//!
//! It has two slots, which are overwritten in place: a save needs no space and no journal commit. A write always goes to the
//! slot that does not hold the last durable record, so a power cut leaves one valid record.

use crate::store::HISTORY_BYTES_MAX;
use crate::store::dir::sys::read_up_to;
use bytes::Bytes;
use rustix::fs::{self, Mode, OFlags};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

pub const FILE: &str = "history";
const MAGIC: [u8; 8] = *b"BRKHIST1";
const SLOT_BYTES: usize = 4096;
/// Magic 8, CRC-32 4, length 4, counter 8.
const HEADER_BYTES: usize = 24;
const _: () = assert!(HEADER_BYTES + HISTORY_BYTES_MAX <= SLOT_BYTES);

/// See the module's text.
pub struct HistoryFile {
    name: &'static str,
    /// `None` until the first write, on a brick of an earlier release.
    file: Option<Arc<File>>,
    record: Bytes,
    /// Of the last write; the record with the higher counter is the newer one.
    counter: u64,
    /// The slot that may be overwritten.
    spare: usize,
}

/// A slot without its padding.
pub(super) fn encode(counter: u64, record: &[u8]) -> Vec<u8> {
    let mut slot = [&MAGIC[..], &[0; 4], &(record.len() as u32).to_le_bytes(), &counter.to_le_bytes(), record].concat();
    let crc = crc32fast::hash(&slot[12..]);
    slot[8..12].copy_from_slice(&crc.to_le_bytes());
    slot
}

pub(super) fn decode(slot: &[u8]) -> Option<(u64, &[u8])> {
    let (crc, covered) = slot.strip_prefix(&MAGIC)?.split_first_chunk::<4>()?;
    let (len, rest) = covered.split_first_chunk::<4>()?;
    let (counter, rest) = rest.split_first_chunk::<8>()?;
    let record = rest.get(..u32::from_le_bytes(*len) as usize)?;
    (crc32fast::hash(&covered[..12 + record.len()]) == u32::from_le_bytes(*crc)).then(|| (u64::from_le_bytes(*counter), record))
}

fn open_file(private: &File, name: &str, flags: OFlags) -> io::Result<File> {
    Ok(fs::openat(private, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::from_raw_mode(0o600))?.into())
}

impl HistoryFile {
    /// Opens it for reading.
    pub fn peek(private: &File) -> io::Result<Self> {
        Self::load(private, FILE, OFlags::RDONLY)
    }

    /// The newest valid record, without changing anything. Empty if there is none.
    pub fn peek_at(private: &File, name: &'static str) -> io::Result<Bytes> {
        Self::load(private, name, OFlags::RDONLY).map(|history| history.record)
    }

    /// Opens it for writing.
    pub fn open(private: &File) -> io::Result<Self> {
        Self::open_at(private, FILE)
    }

    pub fn open_at(private: &File, name: &'static str) -> io::Result<Self> {
        let history = Self::load(private, name, OFlags::RDWR)?;
        // A killed process may have left its last record in the page cache only.
        history.file.as_ref().map_or(Ok(()), |file| file.sync_data())?;
        Ok(history)
    }

    fn load(private: &File, name: &'static str, flags: OFlags) -> io::Result<Self> {
        let mut history = Self { name, file: None, record: Bytes::new(), counter: 0, spare: 0 };
        let file = match open_file(private, name, flags) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(history),
            file => file?,
        };
        let bytes = read_up_to(&file, 0, 2 * SLOT_BYTES)?;
        let valid = bytes.chunks(SLOT_BYTES).enumerate().filter_map(|(slot, bytes)| Some((decode(bytes)?, slot)));
        if let Some(((counter, record), slot)) = valid.max() {
            (history.record, history.counter, history.spare) = (Bytes::copy_from_slice(record), counter, 1 - slot);
        }
        history.file = (bytes.len() == 2 * SLOT_BYTES).then(|| Arc::new(file));
        Ok(history)
    }

    /// Whether the file in the directory holds an earlier record than the last one written.
    pub fn went_back(&self, private: &File) -> bool {
        Self::load(private, self.name, OFlags::RDONLY).is_ok_and(|found| found.file.is_some() && found.counter < self.counter)
    }

    pub fn record(&self) -> Bytes {
        self.record.clone()
    }

    pub const fn counter(&self) -> u64 {
        self.counter
    }

    /// Writes a record again that was lost. `counter` is the one that it had, and is later than the file's. The record counts
    /// even if this fails.
    pub fn restore(&mut self, private: &File, counter: u64, record: &[u8]) -> io::Result<()> {
        (self.counter, self.record) = (counter - 1, Bytes::copy_from_slice(record));
        self.write_durably(private, record)
    }

    /// Writes a record. Returns the file to sync, and the counter to pass to [`Self::synced`] afterwards.
    pub fn write(&mut self, private: &File, record: &[u8]) -> io::Result<(Arc<File>, u64)> {
        if record.len() > HISTORY_BYTES_MAX {
            return Err(rustix::io::Errno::TOOBIG.into());
        }
        let file = match &self.file {
            Some(file) => Arc::clone(file),
            None => Arc::clone(self.file.insert(Arc::new(allocate(private, self.name)?))),
        };
        let mut slot = encode(self.counter + 1, record);
        slot.resize(SLOT_BYTES, 0);
        file.write_all_at(&slot, (self.spare * SLOT_BYTES) as u64)?;
        self.counter += 1;
        self.record = Bytes::copy_from_slice(record);
        Ok((file, self.counter))
    }

    pub fn write_durably(&mut self, private: &File, record: &[u8]) -> io::Result<()> {
        let (file, counter) = self.write(private, record)?;
        file.sync_data().map(|()| self.synced(counter))
    }

    /// The write with this counter is durable. If a later one has overwritten its slot since, that one decides.
    pub const fn synced(&mut self, counter: u64) {
        if counter == self.counter {
            self.spare = 1 - self.spare;
        }
    }
}

/// Creates the file at its full size, or completes one whose creation was interrupted.
pub fn allocate(private: &File, name: &str) -> io::Result<File> {
    let file = open_file(private, name, OFlags::RDWR | OFlags::CREATE)?;
    let have = file.metadata()?.len().min(2 * SLOT_BYTES as u64);
    file.write_all_at(&vec![0; 2 * SLOT_BYTES - have as usize], have)?;
    file.sync_all()?;
    private.sync_all()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_torn_write_leaves_the_last_durable_record() {
        let dir = tempfile::tempdir().expect("a directory");
        let private = File::open(dir.path()).expect("open it");
        let mut history = HistoryFile::open(&private).expect("no file yet");
        assert!(history.record().is_empty());
        let (_, first) = history.write(&private, b"overtaken").expect("write");
        let (_, second) = history.write(&private, b"durable").expect("write");
        history.synced(second);
        history.synced(first);
        let (file, _) = history.write(&private, b"torn").expect("write");
        assert_eq!(HistoryFile::peek(&private).expect("read").record(), "torn");
        assert!(!history.went_back(&private));
        file.write_all_at(b"x", (history.spare * SLOT_BYTES + HEADER_BYTES) as u64).expect("damage it");
        assert_eq!(HistoryFile::open(&private).expect("open").record(), "durable");
        assert!(history.went_back(&private));
        assert!(history.write(&private, &[0; HISTORY_BYTES_MAX + 1]).is_err());
    }

    #[test]
    fn format_md_says_what_the_code_does() {
        let page = include_str!("../../../../../../FORMAT.md");
        for fact in [format!("two slots of {SLOT_BYTES} bytes"), format!("magic `{}`", String::from_utf8_lossy(&MAGIC))] {
            assert!(page.contains(&fact), "FORMAT.md lacks {fact:?}");
        }
    }
}
