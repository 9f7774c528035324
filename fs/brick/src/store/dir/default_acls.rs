//! Keeps default ACLs out of the directories of `.brickraft`.
//!
//! Objects are created there, and get their names later. If a directory above the brick had passed its default ACL on, they would have an
//! ACL that neither their seal nor another copy has, and that may let other users in.

use super::layout::{SUBDIRECTORIES, TREES};
use super::sys::{self, At, Res};
use brickraft_vocabulary::acl::XATTR_DEFAULT;
use brickraft_vocabulary::fop::{Errno, if_any};
use std::fs::File;

/// `.brickraft` loses its own last, so an interrupted removal is repeated.
pub fn remove(private: &File) -> Res<()> {
    if At::Fd(private).get_xattr(XATTR_DEFAULT).is_err() {
        return Ok(());
    }
    for (name, depth) in SUBDIRECTORIES.map(|name| (name, 0)).into_iter().chain(TREES) {
        remove_below(private, name.as_bytes(), depth)?;
    }
    // On ext4 and XFS, an fsync also commits the earlier changes of metadata.
    At::Fd(private).remove_xattr(XATTR_DEFAULT).and_then(|()| Ok(private.sync_all()?))
}

fn remove_below(parent: &File, name: &[u8], depth: u32) -> Res<()> {
    let Some(dir) = if_any(sys::open_dir(parent, name))? else { return Ok(()) };
    sys::except(Errno::ENODATA, At::Fd(&dir).remove_xattr(XATTR_DEFAULT))?;
    if depth > 0 {
        let entries: Vec<_> = sys::entries(&dir, 0, sys::LIST_BYTES_MAX).collect::<Res<_>>()?;
        entries.iter().filter(|entry| entry.is_dir).try_for_each(|entry| remove_below(&dir, &entry.name, depth - 1))?;
    }
    Ok(())
}
