//! Makes the page cache agree with the disk when a brick is opened.
//!
//! After a failed write Linux keeps the page and marks it clean, and reports the error once, perhaps to a process that is gone. A heal
//! that compared such pages would find the brick up to date. Every failed sync ends in a new opening of the brick, so this is the one
//! place that drops them: the heal then reads the disk, and rewrites what is missing.

use crate::heal::HealPlan;
use crate::store::dir::namespace::index::{bucket_path, leaf_path};
use crate::store::dir::sys::{self, Res};
use brickraft_vocabulary::fop::{Errno, FileKind, if_any};
use rustix::fs::{Advice, Mode, OFlags};
use std::fs::File;

/// Writes the dirty pages, which cannot be dropped. Returns false if the disk has lost writes. Later syncs use `root` too, so they do not
/// report that again.
pub fn write_back(root: &File) -> bool {
    sys::sync_fs(root).inspect_err(|error| tracing::warn!(%error, "the brick's disk has lost writes that were not synced")).is_ok()
}

/// Drops the cached pages of the files that have `changed` since the last checkpoint, which was a successful sync.
pub fn drop_unsynced(private: &File, changed: &HealPlan) -> Res<()> {
    for path in changed.buckets.iter().copied().map(bucket_path).chain(["orphans".to_owned()]) {
        if let Some(dir) = if_any(sys::open_dir(private, path.as_bytes()))? {
            drop_files_in(&dir)?;
        }
    }
    changed.items.iter().filter(|(_, item)| !item.data.is_empty()).try_for_each(|(gfid, _)| drop_file(private, &leaf_path(*gfid)))
}

/// Drops the clean pages of the regular files in a directory.
pub fn drop_files_in(dir: &File) -> Res<()> {
    sys::entries(dir, 0, sys::LIST_BYTES_MAX).try_for_each(|entry| drop_file(dir, &entry?.name))
}

fn drop_file(dir: &File, path: &[u8]) -> Res<()> {
    // An inode that cannot be read has no pages, and must not keep the brick from starting.
    if sys::except(Errno::EIO, sys::stat_opt(dir, path))?
        .flatten()
        .is_some_and(|stat| sys::kind(&stat) == FileKind::File && stat.st_size > 0)
    {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        rustix::fs::fadvise(rustix::fs::openat(dir, path, flags, Mode::empty())?, 0, None, Advice::DontNeed)?;
    }
    Ok(())
}
