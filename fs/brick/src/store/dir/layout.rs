//! Clears the names in `.brickraft` at which a directory belongs, but something else is.
//!
//! When a damaged entry leads to another inode, fsck keeps the name, corrects its type, and moves the directory to `lost+found`. Nothing
//! could be created below that name, and paths would follow a symbolic link there. Once it is cleared, the directory is repaired like
//! any other that is lost. fsck runs only while the brick is closed, so a check at its start is enough.

use super::namespace::{far::OVERFLOW, foreign::move_to_lost};
use super::sys::{self, Res};
use std::fs::File;
use std::path::Path;

/// The directories that every brick has. `lost` is first, since it takes what is in the place of the others.
pub const SUBDIRECTORIES: [&str; 7] = ["lost", "index", "tmp", "orphans", "limbo", "swept", "far"];
/// The directories that hold only directories, and how many levels of them.
pub const TREES: [(&str, u32); 4] = [("index", 2), ("sums", 1), ("held", 1), (OVERFLOW, 1)];

/// What cannot be read or changed is left to a repair.
pub fn clear_misplaced(private: &File, brick: &Path) {
    for (name, depth) in SUBDIRECTORIES.map(|name| (name, 0)).into_iter().chain(TREES) {
        clear_tree(private, brick, name.as_bytes(), depth);
    }
}

fn clear_tree(private: &File, brick: &Path, path: &[u8], depth: u32) {
    let clear = || -> Res<()> {
        match sys::stat_opt(private, path)? {
            Some(stat) if !sys::is_dir(&stat) => {
                tracing::warn!(brick = %brick.display(), path = ?String::from_utf8_lossy(path), "a directory of .brickraft was replaced");
                // In `lost` it would still count as a name of its file.
                if stat.st_nlink > 1 { sys::unlink(private, path) } else { move_to_lost(private, brick, private, path) }
            }
            Some(_) if depth > 0 => {
                let entries: Vec<_> = sys::entries(sys::open_dir(private, path)?, 0, sys::LIST_BYTES_MAX).collect::<Res<_>>()?;
                // The last level has 65,536 directories, whose inodes need not be read.
                for entry in entries.iter().filter(|entry| depth > 1 || !entry.is_dir) {
                    clear_tree(private, brick, &[path, b"/", &entry.name].concat(), depth - 1);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    };
    if let Err(error) = clear() {
        tracing::warn!(brick = %brick.display(), path = ?String::from_utf8_lossy(path), %error, "cannot check a directory of .brickraft");
    }
}
