//! Disk space that a brick keeps for finishing renames between buckets, and for removing or replacing files that may be open.
//!
//! Such a rename locks its names until each group has applied it, and that takes new directory entries. If a full disk refused them, the
//! names could be neither read nor removed. An open file needs a new entry too, as an orphan, and a new primary treats all files as open.
//!
//! The space belongs to a nameless file, so it is not part of the brick's format, and is free once the brick is closed.

use super::sys::{self, Res};
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use rustix::fs::{FallocateFlags, Mode, OFlags};
use std::fs::File;

/// Enough for thousands of directory entries.
const BYTES: u64 = 1 << 20;
/// XFS allocates all that one call asks for, or nothing.
const STEP: u64 = 32 << 10;

/// See the module's text. It does its best: where the file system refuses the file, there is no ballast.
#[derive(Default)]
pub struct Ballast {
    file: Option<File>,
    bytes: u64,
}

impl Ballast {
    /// Whether `fop` may use the space. Removals leave half of it, since one that fails locks nothing. Other renames may only add
    /// a name, so they leave a quarter more for removals.
    fn covers(&self, fop: &Fop) -> bool {
        match fop {
            Fop::Rename { parent, new_parent, .. } => {
                [parent, new_parent].iter().any(|dir| matches!(**dir, Gfid::FAR | Gfid::INTENTS)) || self.bytes > BYTES / 4 * 3
            }
            Fop::Unlink { .. } | Fop::Leave { .. } => self.bytes > BYTES / 2,
            _ => false,
        }
    }

    /// Runs `fop`, and again with the space if the disk is full and that is allowed.
    pub fn run<T>(&mut self, fop: &Fop, mut operation: impl FnMut() -> Res<T>) -> Res<T> {
        match operation() {
            Err(Errno::ENOSPC) if self.covers(fop) => self.lend(operation),
            result => result,
        }
    }

    /// Allocates what is missing, unless that would take the last space that users have freed.
    pub fn refill(&mut self, private: &File) {
        if self.bytes == BYTES || !sys::stat_vfs(private).is_ok_and(|fs| fs.f_bavail * fs.f_frsize >= 4 * BYTES) {
            return;
        }
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        self.file = self.file.take().or_else(|| rustix::fs::openat(private, ".", flags, Mode::empty()).ok().map(File::from));
        self.allocate();
    }

    /// Runs an operation that has failed with `ENOSPC` again while the space is free, and takes back what it leaves.
    fn lend<T>(&mut self, operation: impl FnOnce() -> Res<T>) -> Res<T> {
        let file = self.file.as_ref().filter(|_| self.bytes > 0).ok_or(Errno::ENOSPC)?;
        self.bytes = 0;
        // ext4 reuses freed blocks only after a commit of its journal.
        let result = file.set_len(0).and_then(|()| file.sync_all()).map_err(|_| Errno::ENOSPC).and_then(|()| operation());
        self.allocate();
        result
    }

    fn allocate(&mut self) {
        let Some(file) = &self.file else { return };
        while self.bytes < BYTES && rustix::fs::fallocate(file, FallocateFlags::empty(), self.bytes, STEP).is_ok() {
            self.bytes += STEP;
        }
    }
}
