//! Operations that span replica groups: new trees, hard links, and directories that are removed or replaced.

use super::files::{encode_block, sync_dir};
use super::syscalls::{Mount, Result};
use crate::checks::synced_data_survives::{check_named, check_removed};
use crate::os::{chance, pick};
use brickraft_vocabulary::fop::{Errno, Gfid};
use std::cell::RefCell;

/// The directories in which all of this happens. The last one spreads its files over the groups.
pub const DIRS: [&str; 3] = ["/span0", "/span1", "/wide"];

/// A synced file that must keep one of these paths.
#[derive(Clone)]
struct Kept {
    number: u64,
    paths: Vec<String>,
}

/// The model of these operations.
#[derive(Default)]
pub struct Spanning {
    kept: RefCell<Vec<Kept>>,
    /// Paths whose removal was synced.
    removed: RefCell<Vec<String>>,
}

fn write_synced(mount: &Mount, dir: Gfid, name: &str, number: u64) -> Result<Gfid> {
    let mut file = mount.create(dir, name)?;
    let (gfid, synced) = (file.attr.gfid, mount.write(&file, Some(0), &encode_block(number, 1)).and_then(|()| mount.fsync(&mut file)));
    mount.close(file);
    synced.map(|()| gfid)
}

impl Spanning {
    /// Makes two levels of directories and a file in them. Only the file is synced, which must cover its path.
    pub fn make_tree(&self, mount: &Mount, number: u64) -> Result<()> {
        let (top, name) = (*pick(&DIRS), format!("t{number}"));
        let inner = mount.mkdir(mount.mkdir(mount.resolve(top)?, &name)?, "inner")?;
        write_synced(mount, inner, "file", number)?;
        self.kept.borrow_mut().push(Kept { number, paths: vec![format!("{top}/{name}/inner/file")] });
        Ok(())
    }

    /// Removes a new tree as `rm -r` does. If the parent is synced afterwards, it must not come back.
    pub fn remove_tree(&self, mount: &Mount, number: u64) -> Result<()> {
        let (top, name) = (*pick(&DIRS), format!("r{number}"));
        let mut parent = mount.open_dir(top)?;
        let dir = mount.mkdir(parent.attr.gfid, &name)?;
        write_synced(mount, dir, "file", number)?;
        mount.list(dir)?;
        mount.unlink(dir, "file")?;
        mount.rmdir(parent.attr.gfid, &name)?;
        if chance(0.5) && sync_dir(mount, &mut parent) {
            self.removed.borrow_mut().push(format!("{top}/{name}"));
        }
        Ok(())
    }

    /// Moves a synced file through the directories by linking it to the next and unlinking it from the last.
    pub fn relink(&self, mount: &Mount, number: u64) -> Result<()> {
        let (name, mut from) = (format!("l{number}"), mount.resolve(pick::<&str>(&DIRS))?);
        let gfid = write_synced(mount, from, &name, number)?;
        self.kept.borrow_mut().push(Kept { number, paths: DIRS.iter().map(|dir| format!("{dir}/{name}")).collect() });
        while chance(0.7) {
            let to = mount.resolve(pick::<&str>(&DIRS))?;
            if to != from {
                mount.link(gfid, to, &name)?;
                mount.unlink(std::mem::replace(&mut from, to), &name)?;
            }
        }
        Ok(())
    }

    /// Renames a new directory over another one, and removes it.
    pub fn replace_dir(mount: &Mount, number: u64) -> Result<()> {
        let (mut from, to) = (mount.open_dir(pick::<&str>(&DIRS))?, mount.resolve(pick::<&str>(&DIRS))?);
        let (old, new) = (format!("old{number}"), format!("new{number}"));
        mount.mkdir(from.attr.gfid, &old)?;
        mount.mkdir(to, &new)?;
        chance(0.3).then(|| sync_dir(mount, &mut from));
        mount.rename((from.attr.gfid, &old), (to, &new), 0)?;
        mount.rmdir(to, &new)
    }

    /// Reads the synced files, while nothing else runs.
    pub fn verify(&self, mount: &Mount) -> Result<()> {
        for Kept { number, paths } in self.kept.borrow().clone() {
            let mut is_intact = false;
            for path in &paths {
                let file = match mount.resolve(path) {
                    Err(Errno::ENOENT) => continue,
                    found => mount.open(found?, 0)?,
                };
                let content = mount.read(&file);
                mount.close(file);
                is_intact = content? == encode_block(number, 1);
            }
            check_named(&paths, is_intact);
        }
        self.removed.borrow().clone().iter().for_each(|path| check_removed(path, mount.resolve(path).is_ok()));
        Ok(())
    }
}
