//! A brick as it lies on the disk: read without a lock and without a change, so that its server may run meanwhile.

use super::namespace::far::{self, far_overflow_path};
use super::namespace::index::{DirPlace, decode_places, leaf_path, place_path};
use super::seal::record::{RECORD_BYTES, Record, read_header};
use super::sums::{GENERATIONS_FILE, PlainFile};
use super::{durability::history::HistoryFile, own, sys, sys::At, sys::LIST_BYTES_MAX};
use crate::store::{BrickMeta, PRIVATE_DIR, StoreError, XATTR_GFID};
use brickraft_vocabulary::checksum::{self, BLOCK_BYTES};
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid};
use brickraft_vocabulary::gate::{GATE, Gate, Passage};
use brickraft_vocabulary::pointer::{Pointer, parse_far_name};
use brickraft_vocabulary::stripe::XATTR_LAYOUT;
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// No path is that deep.
const DEPTH_MAX: usize = 4096;
/// Where [`Gfid::FAR`] lies under `.brickraft`.
const FAR: &str = "far";

/// See the module's text.
#[derive(Clone, Debug)]
pub struct PlainBrick {
    path: PathBuf,
    private: PathBuf,
    meta: BrickMeta,
}

impl PlainBrick {
    /// Reads who the brick at `path` is.
    ///
    /// # Errors
    /// It is no brick, or its identity is damaged or cannot be read.
    pub fn look(path: &Path) -> Result<Self, StoreError> {
        let private = path.join(OsStr::from_bytes(PRIVATE_DIR));
        let no_brick = || StoreError::NotABrick { path: path.into() };
        let dir = File::open(&private).map_err(|e| match e.kind() {
            std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory => no_brick(),
            _ => StoreError::Io { path: private.clone(), doing: "open .brickraft", source: e },
        })?;
        let meta = own::read_meta(&dir, &private)?.ok_or_else(no_brick)?;
        Ok(Self { path: path.into(), private, meta })
    }

    /// The brick's directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Who it is.
    #[must_use]
    pub const fn meta(&self) -> &BrickMeta {
        &self.meta
    }

    /// Whether a file of this brick does not match its block checksums or its signature.
    ///
    /// # Errors
    /// The disk's.
    pub fn is_damaged(&self, file: &File) -> std::io::Result<bool> {
        Ok(self.verify(file)? == Some(false))
    }

    /// Whether it matches them; `None` if it differs only where it was being written, so that another copy must decide.
    ///
    /// # Errors
    /// The disk's.
    pub fn verify(&self, file: &File) -> std::io::Result<Option<bool>> {
        let (private, io_error) = (File::open(&self.private)?, |e: Errno| std::io::Error::from_raw_os_error(e.0));
        let Some(Record { gfid, seal, .. }) = Record::read(At::Fd(file)).map_err(io_error)? else { return Ok(Some(true)) };
        // Without its layout, a striped file would read as zeros.
        if seal.and_then(|seal| seal.digests).is_some_and(|digests| digests.layout != 0)
            && At::Fd(file).get_xattr(XATTR_LAYOUT) == Err(Errno::ENODATA)
        {
            return Ok(Some(false));
        }
        let verdict = crate::checksums::verify_file(&mut PlainFile::open(&private, gfid, file)?, gfid).map_err(io_error)?;
        Ok(if verdict == Some(false) || crate::heal::scrub::is_damaged(file)? { Some(false) } else { verdict })
    }

    /// Whether the mode, owner, link text or extended attributes of a brick's object contradict its seal.
    ///
    /// # Errors
    /// The disk's.
    pub fn has_wrong_attributes(path: &Path) -> std::io::Result<bool> {
        super::seal::plain::has_wrong_attributes(path).map_err(|e| std::io::Error::from_raw_os_error(e.0))
    }

    /// Whether the names in a brick's directory contradict its seal.
    ///
    /// # Errors
    /// The disk's.
    pub fn has_wrong_names(dir: &Path) -> std::io::Result<bool> {
        super::seal::plain::has_wrong_names(dir).map_err(|e| std::io::Error::from_raw_os_error(e.0))
    }

    /// Whether it has open regions, in which [`Self::verify`] cannot prove damage.
    ///
    /// # Errors
    /// The disk's.
    pub fn has_open_regions(&self) -> std::io::Result<bool> {
        let record = HistoryFile::peek_at(&File::open(&self.private)?, GENERATIONS_FILE).unwrap_or_default();
        Ok(crate::checksums::had_open_regions(&record))
    }

    /// Whether a file of a former brick differs from what its attributes record: its size, its signature, and the checksums of a small
    /// file. It is damaged, or was changed since.
    ///
    /// # Errors
    /// The disk's.
    pub fn contradicts_attributes(file: &File) -> std::io::Result<bool> {
        let io_error = |e: Errno| std::io::Error::from_raw_os_error(e.0);
        let header = read_header(At::Fd(file)).map_err(io_error)?;
        let (recorded, sums) = crate::checksums::layout::header_content(&header.unwrap_or_default());
        let (size, start) = (file.metadata()?.len(), sys::read_up_to(file, 0, sums.len() * BLOCK_BYTES as usize)?);
        Ok(recorded.is_some_and(|recorded| recorded != size)
            || !checksum::matches(0, &start, &sums)
            || crate::heal::scrub::is_damaged(file)?)
    }

    /// After a power cut, synced files may exist only in the redo log of 0.3.0. This restores them, and is
    /// the only call here that can change the brick.
    ///
    /// # Errors
    /// The log is damaged, or it has such files and the brick cannot be written.
    pub fn replay_redo_log(&self) -> Result<(), StoreError> {
        let is_needed = File::open(&self.private).map_err(Into::into).and_then(|private| super::redo::replay::is_needed(&private));
        match (is_needed != Ok(false)).then(|| super::DirStore::open(&self.path)) {
            // A server that holds the lock has replayed the log.
            None | Some(Ok(_) | Err(StoreError::Locked { .. })) => {}
            Some(Err(e)) => return Err(e),
        }
        let path = self.private.join(&*String::from_utf8_lossy(super::redo::DAMAGED_PATH));
        if path.exists() {
            let found = "a damaged one, so this brick may lack synced changes; use another brick of its group".to_owned();
            return Err(StoreError::Damaged { path, offset: 0, expected: "an intact redo log".to_owned(), found });
        }
        Ok(())
    }

    /// Its history record, as [`BrickStore::history`](crate::store::BrickStore::history) gives it.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn history(&self) -> std::io::Result<bytes::Bytes> {
        super::durability::history_copy::peek(&File::open(&self.private)?, self.meta())
    }

    /// The objects that repairs have put aside.
    ///
    /// # Errors
    /// The disk's.
    pub fn held(&self) -> std::io::Result<Vec<super::HeldObject>> {
        super::held::list(&self.private).map_err(|e| std::io::Error::from_raw_os_error(e.0))
    }

    /// What its group says of its buckets; `None`: it was never told.
    #[must_use]
    pub fn gate(&self) -> Option<Gate> {
        let text = std::fs::read_link(self.private.join(FAR).join(OsStr::from_bytes(GATE))).ok()?;
        text.to_str()?.parse().ok()
    }

    /// A path at which the object lies; `None`: this brick does not have it, or has what is left of it since it moved.
    #[must_use]
    pub fn find(&self, gfid: Gfid) -> Option<PathBuf> {
        if self.gate().is_some_and(|gate| gate.passage(0, gfid.bucket()) == Passage::Gone) {
            return None;
        }
        let leaf = self.private.join(OsStr::from_bytes(&leaf_path(gfid)));
        if leaf.symlink_metadata().is_ok() {
            return Some(leaf);
        }
        self.dir(gfid, 0).filter(|dir| gfid_of(dir) == Some(gfid))
    }

    /// The objects that other groups name, each with what names it: of a directory its parent, of all else a pointer. A file is
    /// listed once for each of its pointers.
    ///
    /// # Errors
    /// The disk's.
    pub fn far_objects(&self) -> std::io::Result<impl Iterator<Item = std::io::Result<(Gfid, Gfid)>> + use<>> {
        let entries = far::entries(Gfid::FAR, &File::open(self.private.join(FAR))?.into(), 0, LIST_BYTES_MAX);
        let entries = entries.map(|entry| entry.map_err(|e| std::io::Error::from_raw_os_error(e.0)));
        Ok(entries.filter_map(|entry| entry.map(|entry| parse_far_name(far::name_of(&entry.name))).transpose()))
    }

    fn dir(&self, gfid: Gfid, depth: usize) -> Option<PathBuf> {
        match gfid {
            Gfid::ROOT => return Some(self.path.clone()),
            Gfid::FAR => return Some(self.private.join(FAR)),
            _ if depth == DEPTH_MAX => return None,
            _ => {}
        }
        let places = std::fs::read_link(self.private.join(OsStr::from_bytes(&place_path(gfid)))).ok()?;
        // Two of them while it moves.
        decode_places(&places.into_os_string().into_vec())?.into_iter().find_map(|place| match place {
            DirPlace::At(parent, name) => {
                let path = self.dir(parent, depth + 1)?.join(OsStr::from_bytes(&name));
                let overflow =
                    far_overflow_path(&name).filter(|_| parent == Gfid::FAR).map(|path| self.path.join(OsStr::from_bytes(&path)));
                [path].into_iter().chain(overflow).find(|path| gfid_of(path) == Some(gfid))
            }
            DirPlace::Limbo => None,
        })
    }
}

/// The gfid of what lies at `path`; `None`: it is no object of a volume.
#[must_use]
pub fn gfid_of(path: &Path) -> Option<Gfid> {
    let mut value = [0; RECORD_BYTES];
    let len = rustix::fs::lgetxattr(path, XATTR_GFID, &mut value).ok()?;
    Record::decode(&value[..len]).map(|record| record.gfid)
}

/// What the object at `path` points to, if it is a pointer.
#[must_use]
pub fn pointer_of(path: &Path, meta: &Metadata) -> Option<Pointer> {
    let kind = if meta.is_symlink() { FileKind::Symlink } else { FileKind::File };
    let text = || std::fs::read_link(path).map(|text| text.into_os_string().into_vec()).map_err(Into::into);
    crate::store::pointer::pointer(kind, meta.uid(), meta.gid(), text).ok().flatten()
}
