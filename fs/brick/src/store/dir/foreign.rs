//! Files in a brick's directory that are not part of the volume. They are never deleted: they stay, or move to `.brickraft/lost`.

use super::DirStore;
use super::sys::{self, Res};
use crate::store::{PRIVATE_DIR, SET_ASIDE};
use brickraft_vocabulary::fop::{Errno, RENAME_NOREPLACE};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;

/// The file system's own directory, in a brick's root.
pub(super) const LOST_AND_FOUND: &str = "lost+found";
/// Names that the operator is told.
const NAMED_MAX: usize = 3;

impl DirStore {
    /// Moves what stands under a name to `lost`, if anything does.
    pub(super) fn displace(&self, dir: &File, name: &[u8]) -> Res<()> {
        let Some(stat) = sys::stat_opt(dir, name)? else { return Ok(()) };
        // Many files may have the same name, and few of them the same inode.
        for number in std::iter::once(0).chain(stat.st_ino..u64::MAX) {
            let to = [format!("lost/{number}-").as_bytes(), &name[..name.len().min(200)]].concat();
            match sys::rename(dir, name, &self.handles.private, &to, RENAME_NOREPLACE) {
                Err(Errno::EEXIST) => continue,
                moved => moved?,
            }
            tracing::warn!(brick = %self.path.display(), to = ?String::from_utf8_lossy(&to), "set aside a file that is not part of the volume");
            return Ok(());
        }
        Err(Errno::EEXIST)
    }

    /// See [`crate::store::BrickStore::set_aside`].
    pub(super) fn describe_lost(&self) -> Option<String> {
        let entries = sys::list(&sys::open_dir(&self.handles.private, b"lost").ok()?, 0, 0).ok()?;
        let mut names =
            entries.iter().filter(|entry| !entry.name.is_empty()).map(|entry| format!("{:?}", String::from_utf8_lossy(&entry.name)));
        let named: Vec<String> = names.by_ref().take(NAMED_MAX).collect();
        let more = if names.next().is_some() { " and more" } else { "" };
        (!named.is_empty()).then(|| format!("{SET_ASIDE} in {}/.brickraft/lost: {}{more}", self.path.display(), named.join(", ")))
    }

    /// Turns the brick into a plain directory. Files that have their only name inside `.brickraft` move to `lost+found`: those that were
    /// set aside, and those whose name is in another group.
    ///
    /// # Errors
    /// The disk's. The directory is still a brick if those files could not be moved.
    pub fn release(self) -> io::Result<()> {
        let private = self.path.join(OsStr::from_bytes(PRIVATE_DIR));
        for name in ["lost", "far", "limbo"] {
            // The symbolic links in `far` are mostly our own records.
            let is_content = |entry: std::fs::DirEntry| name != "far" || !entry.file_type().is_ok_and(|kind| kind.is_symlink());
            if std::fs::read_dir(private.join(name))?.any(|entry| entry.map_or(true, is_content)) {
                // A user of the volume may have made that name a symbolic link.
                let is_usable = sys::stat_opt(&self.handles.root, LOST_AND_FOUND.as_bytes())
                    .is_ok_and(|found| found.is_none_or(|stat| sys::is_dir(&stat)));
                let parent = if is_usable { self.path.join(LOST_AND_FOUND) } else { self.path.clone() };
                std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&parent)?;
                let to = parent.join(format!("brick-{:016x}-{name}", self.meta.brick));
                std::fs::rename(private.join(name), &to)?;
                tracing::warn!(to = %to.display(), "kept files that have no other name in the brick's directory");
            }
        }
        std::fs::remove_dir_all(&private)
    }
}
