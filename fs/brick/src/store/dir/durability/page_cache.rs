//! Makes the page cache agree with the disk when a brick is opened.
//!
//! After a failed write Linux keeps the page and marks it clean, and reports the error once, perhaps to a process that is gone. A heal
//! that compared such pages would find the brick up to date. Every failed sync ends in a new opening of the brick, so this is the one
//! place that drops them: the heal then reads the disk, and rewrites what is missing.

use crate::store::BucketSet;
use crate::store::dir::namespace::index::bucket_path;
use crate::store::dir::sys::{self, Res};
use brickraft_vocabulary::fop::{FileKind, if_any};
use rustix::fs::{Advice, Mode, OFlags};
use std::fs::File;

/// Drops the cached pages of all files that may have changed since the last checkpoint, which was a successful sync.
pub fn drop_unsynced(root: &File, private: &File, dirty: &BucketSet) -> Res<()> {
    if dirty.is_empty() {
        return Ok(());
    }
    // Dirty pages cannot be dropped. Later syncs use `root` too, so they do not report an earlier error again.
    if let Err(error) = sys::sync_fs(root) {
        tracing::warn!(%error, "the brick's disk has lost writes that were not synced");
    }
    for path in dirty.iter().map(bucket_path).chain(["orphans".to_owned()]) {
        if let Some(dir) = if_any(sys::open_dir(private, path.as_bytes()))? {
            drop_files_in(&dir)?;
        }
    }
    Ok(())
}

/// Drops the clean pages of the regular files in a directory.
pub fn drop_files_in(dir: &File) -> Res<()> {
    for name in sys::list_all(dir)? {
        if sys::stat_opt(dir, &name)?.is_some_and(|stat| sys::kind(&stat) == FileKind::File && stat.st_size > 0) {
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let file = rustix::fs::openat(dir, &name[..], flags, Mode::empty())?;
            rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
        }
    }
    Ok(())
}
