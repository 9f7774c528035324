//! Removes an object's signature before its content changes.
//!
//! Invariant: a signature on disk never describes content that the brick has changed since, whatever the mtime says and wherever
//! the power fails. Data that is overwritten in place bypasses the journal, so the removal is synced before it. That costs one
//! fsync for the first change of a signed file.

use super::DirStore;
use super::sys::{At, Res};
use crate::store::XATTR_SUM;
use brickraft_vocabulary::fop::{Errno, Gfid};
use std::fs::File;

/// Most objects that are remembered to have no signature. Forgetting one costs a system call at its next change.
const UNSIGNED_MAX: usize = 65_536;

/// True when there was a signature.
fn remove(at: At<'_>) -> Res<bool> {
    match at.remove_xattr(XATTR_SUM.as_bytes()) {
        Err(Errno::ENODATA) => Ok(false),
        other => other.map(|()| true),
    }
}

impl DirStore {
    /// The object has no signature, also after a power cut.
    pub(super) fn note_unsigned(&mut self, gfid: Gfid) {
        if self.unsigned.len() >= UNSIGNED_MAX {
            self.unsigned.clear();
        }
        self.unsigned.insert(gfid);
    }

    /// Removes a file's signature. True: the caller must sync the file and call [`Self::note_unsigned`] before it changes data.
    pub(super) fn begin_unsign(&mut self, gfid: Gfid, file: &File) -> Res<bool> {
        self.watched.changed(gfid);
        if self.unsigned.contains(&gfid) {
            return Ok(false);
        }
        // A write under way may still be waiting for the sync of its own removal.
        let must_sync = remove(At::Fd(file))? || self.data.is_writing(gfid);
        if !must_sync {
            self.note_unsigned(gfid);
        }
        Ok(must_sync)
    }

    /// Removes a file's signature; durable on return.
    pub(super) fn unsign_file(&mut self, gfid: Gfid, file: &File) -> Res<()> {
        if self.begin_unsign(gfid, file)? {
            file.sync_all().inspect_err(|_| self.data.latch())?;
            self.note_unsigned(gfid);
        }
        Ok(())
    }

    /// Removes the signature before a change that goes through the journal, and so cannot become durable before the removal: a
    /// change of a directory's names, or truncation to nothing.
    pub(super) fn unsign_journaled(&mut self, gfid: Gfid, object: &File) -> Res<()> {
        self.watched.changed(gfid);
        if !self.unsigned.contains(&gfid) {
            remove(At::Fd(object))?;
            self.note_unsigned(gfid);
        }
        Ok(())
    }

    /// Sets an extended attribute. On ext4 all of them share one block, and each brick signs by itself: the signature gives way,
    /// so that all bricks take the same attributes.
    pub(super) fn set_xattr_over_signature(at: At<'_>, name: &[u8], value: &[u8], flags: u32) -> Res<()> {
        match at.set_xattr(name, value, flags) {
            Err(Errno::ENOSPC) if remove(at) == Ok(true) => at.set_xattr(name, value, flags),
            other => other,
        }
    }
}
