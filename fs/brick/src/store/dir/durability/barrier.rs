//! Ends a group commit on XFS with one fsync instead of three for each file.
//!
//! XFS has one strictly ordered log, and logs a write's extents and size before its pages count as written. An fsync forces the log up to
//! the file's last change, and flushes the disk's cache. So the fsync of a file that was changed *after* the data of a commit was written
//! makes that data durable, with all names and attributes. Separate fsyncs would each flush the disk again.
//!
//! XFS does not promise this, so it needs the option `storage.xfs-batch-fsync`. It does not hold for btrfs or ZFS, nor for ext4 with fast
//! commits or without a journal.

use super::bitmap::DIRTY_FILE;
use crate::store::dir::sys;
use std::fs::File;
use std::sync::Arc;
use std::time::SystemTime;

const XFS_MAGIC: u32 = 0x5846_5342;

/// Any regular file of the brick would do. The descriptor is its own, because the kernel reports a failed write once to each.
#[derive(Debug)]
pub(super) struct Barrier(Arc<File>);

impl Barrier {
    /// `None` on other file systems.
    pub(super) fn open(private: &File) -> Option<Self> {
        let file = sys::open_file(private, DIRTY_FILE.as_bytes()).ok()?;
        (u32::try_from(rustix::fs::fstatfs(&file).ok()?.f_type) == Ok(XFS_MAGIC)).then(|| Self(Arc::new(file)))
    }

    /// Logs a change, and returns the file to sync. A time that is set explicitly is logged also with `lazytime`.
    pub(super) fn place(&self) -> Option<Arc<File>> {
        self.0.set_modified(SystemTime::now()).ok().map(|()| Arc::clone(&self.0))
    }
}
