//! A pod's fsGroup, as kubelet applies it with `fsGroupChangePolicy: OnRootMismatch`.
//!
//! This runs as root in a tree that other pods may be changing. So it works on descriptors, and follows no symbolic link.

use rustix::fs::{Mode, OFlags};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

/// Each level holds two descriptors.
const DEPTH_MAX: usize = 256;
/// Group access. The set-group-id bit passes the group on to new files.
const DIR_BITS: u32 = 0o2070;
const FILE_BITS: u32 = 0o060;

/// Makes the tree readable and writable for the group `gid`, unless its root already is. The root changes last, so an interrupted run is
/// repeated.
pub(crate) fn apply(root: &Path, gid: u32) -> io::Result<()> {
    let found = root.metadata()?;
    if found.gid() == gid && found.mode() & DIR_BITS == DIR_BITS { Ok(()) } else { change(root, gid, 0) }
}

fn change(path: &Path, gid: u32, depth: usize) -> io::Result<()> {
    if depth > DEPTH_MAX {
        return Err(io::Error::other(format!("the tree is more than {DEPTH_MAX} levels deep; set the group by hand")));
    }
    let object = File::from(rustix::fs::open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?);
    let (found, pinned) = (object.metadata()?, format!("/proc/self/fd/{}", object.as_raw_fd()));
    if found.is_symlink() {
        return Ok(());
    }
    if found.is_dir() {
        for entry in fs::read_dir(&pinned)? {
            match change(&entry?.path(), gid, depth + 1) {
                Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::StaleNetworkFileHandle) => {}
                changed => changed?,
            }
        }
    }
    chown(&pinned, None, Some(gid))?;
    // A file loses its set-id bits, as with any change of owner.
    let mode = if found.is_dir() { found.mode() | DIR_BITS } else { found.mode() & 0o1777 | FILE_BITS };
    fs::set_permissions(&pinned, Permissions::from_mode(mode))
}
