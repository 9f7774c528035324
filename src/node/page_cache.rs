//! Drops the cached pages of the member's files before they are opened.
//!
//! A member stops at a failed sync. Linux keeps the pages that it could not write, and marks them clean. Recovery must not take those
//! for durable, or it would release the log entries that are needed to write them again.

use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::io;
use std::path::Path;

/// Drops the clean pages of the files in `dir`, and in the directories up to `depth` levels below it.
pub(super) fn drop_below(dir: &Path, depth: u32) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_file() {
            fadvise(File::open(&path)?, 0, None, Advice::DontNeed)?;
        } else if depth > 0 && path.is_dir() && !path.ends_with("lost+found") {
            drop_below(&path, depth - 1)?;
        }
    }
    Ok(())
}
