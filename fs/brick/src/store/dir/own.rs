//! The brick's identity (`.brickraft/brick`). FORMAT.md, "brick", is its specification.

use super::sys::read_up_to;
use crate::store::{BrickMeta, StoreError};
use brickraft_vocabulary::level::FormatLevel;
use rustix::fs::{self, Mode, OFlags, RenameFlags};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

pub(super) const META_FILE: &str = "brick";
pub(super) const META_MAGIC: [u8; 8] = *b"BRKBRICK";
/// The version up to format level 3, whose releases accept no other. From level 4 on, the version is the level.
pub(super) const META_VERSION: u32 = 1;
/// magic 8, version 4, volume 16, brick 8, incarnation 8, epoch 8, synced epoch 8, held 8, CRC-32 4.
pub(super) const META_BYTES: usize = 72;
const META_CRC_AT: usize = META_BYTES - 4;
/// The identity as it stands on disk.
fn encode_meta(m: &BrickMeta, version: u32) -> [u8; META_BYTES] {
    let mut out = [0; META_BYTES];
    out[..8].copy_from_slice(&META_MAGIC);
    out[8..12].copy_from_slice(&version.to_le_bytes());
    out[12..28].copy_from_slice(&m.volume.to_le_bytes());
    for (i, n) in [m.brick, m.incarnation, m.epoch, m.synced_epoch, m.held].into_iter().enumerate() {
        out[28 + i * 8..36 + i * 8].copy_from_slice(&n.to_le_bytes());
    }
    let crc = crc32fast::hash(&out[..META_CRC_AT]);
    out[META_CRC_AT..].copy_from_slice(&crc.to_le_bytes());
    out
}

fn damaged(path: &Path, offset: u64, expected: impl Into<String>, found: impl Into<String>) -> StoreError {
    StoreError::Damaged { path: path.into(), offset, expected: expected.into(), found: found.into() }
}

/// The identity in `bytes`, and its version; `path` is for the error.
fn decode_meta(path: &Path, bytes: &[u8]) -> Result<(BrickMeta, u32), StoreError> {
    if bytes.len() != META_BYTES {
        return Err(damaged(path, 0, format!("{META_BYTES} bytes"), format!("{} bytes", bytes.len())));
    }
    if bytes[..8] != META_MAGIC {
        return Err(damaged(path, 0, "the magic BRKBRICK", format!("{:02x?}", &bytes[..8])));
    }
    let word = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"));
    let half = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"));
    let crc = crc32fast::hash(&bytes[..META_CRC_AT]);
    if half(META_CRC_AT) != crc {
        return Err(damaged(path, META_CRC_AT as u64, format!("CRC {crc:08x}"), format!("{:08x}", half(META_CRC_AT))));
    }
    if let Err(e) = FormatLevel::new(half(8)).supported() {
        return Err(StoreError::Io {
            path: path.into(),
            doing: "read the identity",
            source: io::Error::new(io::ErrorKind::Unsupported, e),
        });
    }
    let volume = u128::from_le_bytes(bytes[12..28].try_into().expect("16 bytes"));
    Ok((BrickMeta { volume, brick: word(28), incarnation: word(36), epoch: word(44), synced_epoch: word(52), held: word(60) }, half(8)))
}

/// The identity that comes next, or else the one before: a brick whose disk is full must still be able to note things.
const SPARE_FILE: &str = "brick.new";

/// Replaces the identity, and keeps its format level.
pub(super) fn write_meta(private: &File, path: &Path, meta: &BrickMeta) -> Result<(), StoreError> {
    write_versioned(private, path, meta, read_versioned(private, path)?.map_or(META_VERSION, |(_, version)| version))
}

/// Replaces the identity: durable and whole, whenever the power fails. It and the spare change places, and the spare is
/// written over in place, so that only the first two of a brick need room on the disk.
pub(super) fn write_versioned(private: &File, path: &Path, meta: &BrickMeta, version: u32) -> Result<(), StoreError> {
    let fail = |doing| move |e: io::Error| StoreError::Io { path: path.join(META_FILE), doing, source: e };
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = fs::openat(private, SPARE_FILE, flags, Mode::from_raw_mode(0o600)).map(File::from);
    let file = file.map_err(io::Error::from).map_err(fail("create the new identity"))?;
    file.write_all_at(&encode_meta(meta, version), 0).map_err(fail("write the new identity"))?;
    file.set_len(META_BYTES as u64).map_err(fail("write the new identity"))?;
    file.sync_all().map_err(fail("sync the new identity"))?;
    let placed = match fs::renameat_with(private, SPARE_FILE, private, META_FILE, RenameFlags::EXCHANGE) {
        Err(rustix::io::Errno::NOENT) => fs::renameat(private, SPARE_FILE, private, META_FILE),
        other => other,
    };
    placed.map_err(io::Error::from).map_err(fail("rename the new identity file"))?;
    private.sync_all().map_err(fail("sync the directory of the identity"))
}

/// Reads the identity; `None` when there is none.
pub(super) fn read_meta(private: &File, path: &Path) -> Result<Option<BrickMeta>, StoreError> {
    Ok(read_versioned(private, path)?.map(|(meta, _)| meta))
}

pub(super) fn read_versioned(private: &File, path: &Path) -> Result<Option<(BrickMeta, u32)>, StoreError> {
    let path = path.join(META_FILE);
    let file = match fs::openat(private, META_FILE, OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
        Ok(fd) => File::from(fd),
        Err(rustix::io::Errno::NOENT) => return Ok(None),
        Err(e) => return Err(StoreError::Io { path, doing: "open the identity", source: e.into() }),
    };
    let bytes =
        read_up_to(&file, 0, META_BYTES + 1).map_err(|e| StoreError::Io { path: path.clone(), doing: "read the identity", source: e })?;
    decode_meta(&path, &bytes).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_of_the_identity_is_found() {
        let meta = BrickMeta { volume: 7 << 100, brick: 2, incarnation: 3, epoch: 4, synced_epoch: 5, held: 6 };
        let good = encode_meta(&meta, META_VERSION);
        assert_eq!(decode_meta(Path::new("x"), &good).unwrap(), (meta, META_VERSION));
        for bit in 0..META_BYTES * 8 {
            let mut bad = good;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(decode_meta(Path::new("x"), &bad).is_err(), "bit {bit}");
        }
        assert!(decode_meta(Path::new("x"), &good[..71]).is_err());
    }

    /// So that it needs no room, which a full disk does not have.
    #[test]
    fn the_identity_is_replaced_without_new_files() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().unwrap();
        let private = File::open(dir.path()).unwrap();
        let inodes =
            || dir.path().read_dir().unwrap().map(|e| e.unwrap().metadata().unwrap().ino()).collect::<std::collections::BTreeSet<_>>();
        let write = |brick| write_meta(&private, dir.path(), &BrickMeta { brick, ..BrickMeta::default() }).unwrap();
        (1..3).for_each(write);
        let before = inodes();
        for brick in 3..6 {
            write(brick);
            assert_eq!(read_meta(&private, dir.path()).unwrap().unwrap().brick, brick);
            assert_eq!(inodes(), before);
        }
    }

    #[test]
    fn format_md_says_what_the_code_does() {
        let page = include_str!("../../../../../FORMAT.md");
        for fact in [
            format!("### Identity: `brick`, {META_BYTES} bytes"),
            format!("magic `{}`", String::from_utf8_lossy(&META_MAGIC)),
            format!("version = {META_VERSION}"),
            format!("| {META_CRC_AT} | 4 | CRC-32"),
        ] {
            assert!(page.contains(&fact), "FORMAT.md lacks {fact:?}");
        }
    }
}
