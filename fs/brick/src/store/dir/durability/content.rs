//! Tracks changes of content, and removes an object's signature before one.
//!
//! Invariant: a signature on disk never describes content that the brick has changed since, whatever the mtime says and wherever
//! the power fails. Data that is overwritten in place bypasses the journal, so the removal is synced before it. That costs one
//! fsync for the first change of a signed file.

use crate::heal::Reader;
use crate::store::XATTR_SUM;
use crate::store::dir::sys::{self, At, Res};
use crate::store::watch::Watched;
use brickraft_vocabulary::fop::{Errno, Gfid, TimeSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;

/// Most objects that are remembered to have no signature. Forgetting one costs a system call at its next change.
const UNSIGNED_MAX: usize = 65_536;

#[derive(Default)]
pub struct ContentTracker {
    unsigned: BTreeSet<Gfid>,
    watched: Watched,
    /// Files with writes in flight: how many, and the latest of their times.
    writing: BTreeMap<Gfid, (u32, TimeSpec)>,
}

impl ContentTracker {
    /// The object has no signature, also after a power cut.
    pub fn note_unsigned(&mut self, gfid: Gfid) {
        if self.unsigned.len() >= UNSIGNED_MAX {
            self.unsigned.clear();
        }
        self.unsigned.insert(gfid);
    }

    pub fn is_known_unsigned(&self, gfid: Gfid) -> bool {
        self.unsigned.contains(&gfid)
    }

    pub fn sign(&mut self, gfid: Gfid, at: At<'_>, signature: &[u8]) -> Res<()> {
        self.unsigned.remove(&gfid);
        at.set_xattr(XATTR_SUM.as_bytes(), signature, 0)
    }

    /// Removes a file's signature. True: the caller must sync the file and call [`Self::note_unsigned`] before it changes data.
    pub(super) fn begin_unsign(&mut self, gfid: Gfid, file: &File) -> Res<bool> {
        self.watched.changed(gfid);
        if self.unsigned.contains(&gfid) {
            return Ok(false);
        }
        // A write in flight may still be waiting for the sync of its own removal.
        let must_sync = remove_signature(At::Fd(file))? || self.writing.contains_key(&gfid);
        if !must_sync {
            self.note_unsigned(gfid);
        }
        Ok(must_sync)
    }

    /// Removes the signature before a change that goes through the journal, and so cannot become durable before the removal: a
    /// change of a directory's names, or truncation to nothing.
    pub fn unsign_journaled(&mut self, gfid: Gfid, object: &File) -> Res<()> {
        if self.begin_unsign(gfid, object)? {
            self.note_unsigned(gfid);
        }
        Ok(())
    }

    /// Counts a write as in flight. The result is that of [`Self::begin_unsign`].
    pub fn begin_write(&mut self, gfid: Gfid, file: &File, time: TimeSpec) -> Res<bool> {
        let must_sync = self.begin_unsign(gfid, file)?;
        let writing = self.writing.entry(gfid).or_default();
        *writing = (writing.0 + 1, writing.1.max(time));
        Ok(must_sync)
    }

    /// Returns the file's mtime. It is the same on replicas whose disks finish the writes in another order.
    pub fn end_write(&mut self, gfid: Gfid) -> Option<TimeSpec> {
        // A reader that began while the write was in flight may have missed it.
        self.watched.changed(gfid);
        let (in_flight, latest) = self.writing.remove(&gfid)?;
        self.writing.extend((in_flight > 1).then_some((gfid, (in_flight - 1, latest))));
        Some(latest)
    }

    pub fn watch(&mut self, gfid: Gfid, reader: Reader) {
        self.watched.begin(gfid, reader);
    }

    /// Whether the content is what it was at [`Self::watch`].
    pub fn is_unchanged(&self, gfid: Gfid, reader: Reader) -> bool {
        self.watched.is_unchanged(gfid, reader) && !self.writing.contains_key(&gfid)
    }
}

/// True when there was one.
fn remove_signature(at: At<'_>) -> Res<bool> {
    Ok(sys::except(Errno::ENODATA, at.remove_xattr(XATTR_SUM.as_bytes()))?.is_some())
}

/// Sets an extended attribute. On ext4 all of them share one block, and each brick signs by itself: the signature gives way,
/// so that all bricks take the same attributes.
pub fn set_xattr_over_signature(at: At<'_>, name: &[u8], value: &[u8], flags: u32) -> Res<()> {
    match at.set_xattr(name, value, flags) {
        Err(Errno::ENOSPC) if remove_signature(at) == Ok(true) => at.set_xattr(name, value, flags),
        other => other,
    }
}
