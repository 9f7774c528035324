//! The file that holds the changes whose bits were cleared from the dirty bitmap (`.brickraft/changes`). FORMAT.md, "Changes", is its
//! specification. The brick's accounts (`.brickraft/usage`) have the same frame.

use crate::store::dir::sys::{self, Res};
use brickraft_vocabulary::fop::{Errno, if_any};
use bytes::Bytes;
use std::fs::File;
use std::io::{Read, Write};

/// A file's name and magic.
type Kind = (&'static [u8], &'static [u8; 8]);
const CHANGES: Kind = (b"changes", b"BRKCHNG1");
const USAGE: Kind = (b"usage", b"BRKUSAG2");
const NEW_FILE: &[u8] = b"tmp/changes";
/// A longer file is damaged.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Replaces the file atomically; durable on return.
pub fn write(private: &File, generation: u64, record: &[u8]) -> Res<()> {
    write_file(private, CHANGES, generation, record)
}

/// See [`crate::store::BrickStore::save_usage`]. The next [`write`] syncs the directory, and with it a removal.
pub fn write_usage(private: &File, record: &[u8]) -> Res<()> {
    write_file(private, USAGE, 0, record).inspect_err(|_| _ = sys::unlink(private, USAGE.0))
}

fn write_file(private: &File, (name, magic): Kind, generation: u64, record: &[u8]) -> Res<()> {
    let mut bytes = [&magic[..], &generation.to_le_bytes(), record].concat();
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    if_any(sys::unlink(private, NEW_FILE))?;
    let mut file = sys::create_file(private, NEW_FILE, 0o600)?;
    file.write_all(&bytes).and_then(|()| file.sync_all()).inspect_err(|_| _ = sys::unlink(private, NEW_FILE))?;
    sys::rename(private, NEW_FILE, private, name, 0)?;
    Ok(private.sync_all()?)
}

/// The record, which must not be older than `generation`. A newer one contains the older ones.
pub fn read(private: &File, generation: u64) -> Res<Bytes> {
    read_file(private, CHANGES, generation)
}

pub fn read_usage(private: &File) -> Option<Bytes> {
    read_file(private, USAGE, 0).ok()
}

fn read_file(private: &File, (name, magic): Kind, generation: u64) -> Res<Bytes> {
    let mut bytes = Vec::new();
    sys::open_file(private, name)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    decode(&bytes, magic).filter(|(found, _)| *found >= generation).map(|(_, record)| Bytes::copy_from_slice(record)).ok_or(Errno::EIO)
}

fn decode<'a>(bytes: &'a [u8], magic: &[u8]) -> Option<(u64, &'a [u8])> {
    let (covered, crc) = bytes.split_last_chunk()?;
    let (generation, record) = covered.strip_prefix(magic)?.split_first_chunk()?;
    (crc32fast::hash(covered) == u32::from_le_bytes(*crc)).then_some((u64::from_le_bytes(*generation), record))
}

/// A failure is harmless: the file is not read unless the bitmap refers to it.
pub fn remove(private: &File) {
    let _ = sys::unlink(private, CHANGES.0);
}

#[cfg(test)]
mod tests {
    use super::super::{Durability, bitmap};
    use super::*;
    use crate::store::BucketSet;

    #[test]
    fn a_missing_damaged_or_outdated_file_is_not_taken_for_no_changes() {
        let dir = tempfile::tempdir().unwrap();
        let (private, path) = (File::open(dir.path()).unwrap(), dir.path().join("changes"));
        sys::mkdir(&private, b"tmp").unwrap();
        bitmap::create_bitmap(&private).unwrap();
        let open = || Durability::new(&private, bitmap::Bitmap::open(&private, dir.path()).unwrap());
        let [older, good] = [b"one", b"two"].map(|record| {
            open().save_changes(&private, record, &BucketSet::new()).unwrap();
            std::fs::read(&path).unwrap()
        });
        let reopened = open();
        assert_eq!(reopened.saved_changes(&private), Ok(Some("two".into())));
        let flipped = (0..good.len()).map(|at| [&good[..at], &[good[at] ^ 1], &good[at + 1..]].concat());
        for bad in flipped.chain([older, Vec::new()]) {
            std::fs::write(&path, bad).unwrap();
            assert_eq!(reopened.saved_changes(&private), Err(Errno::EIO));
        }
        remove(&private);
        assert_eq!(reopened.saved_changes(&private), Err(Errno::ENOENT));
        write(&private, 3, b"cut off before the bitmap was written").unwrap();
        assert!(open().saved_changes(&private).unwrap().is_some());
    }
}
