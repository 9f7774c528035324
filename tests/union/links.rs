//! mount(8)'s helpers in /sbin, as the README has them installed, for as long as a test needs them.

use crate::support::{BRICKRAFT, lock_machine, unique};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

const NAMES: [&str; 3] = ["mount.aufs", "mount.fuse.aufs", "mount.brickraft.union"];

/// The links are there while one of these lives.
pub struct Links {
    before: [Option<PathBuf>; 3],
    _lock: fs::File,
}

fn place(name: &str, target: &Path) {
    let link = Path::new("/sbin").join(name);
    let new = link.with_file_name(unique(name));
    symlink(target, &new).and_then(|()| fs::rename(&new, &link)).unwrap_or_else(|e| panic!("{}: {e}", link.display()));
}

impl Links {
    pub fn install() -> Self {
        let _lock = lock_machine("mount-helpers");
        let before = NAMES.map(|name| fs::read_link(Path::new("/sbin").join(name)).ok());
        NAMES.iter().for_each(|name| place(name, Path::new(BRICKRAFT)));
        Self { before, _lock }
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        for (name, before) in NAMES.iter().zip(&self.before) {
            match before {
                // One that an interrupted run left behind is not the user's.
                Some(target) if target != Path::new(BRICKRAFT) => place(name, target),
                _ => drop(fs::remove_file(Path::new("/sbin").join(name))),
            }
        }
    }
}
