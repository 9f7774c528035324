//! Seen through a mount after quiet time, the namespace is a tree: each directory has one name, and `..` leads back; a file's
//! link count is the number of its names; and whatever was only ever renamed is still reachable.

use super::require;
use crate::workload::races::{MOVED_DIRS, MOVED_FILES, MOVES};
use crate::workload::syscalls::{Mount, Result};
use brickraft_vocabulary::fop::{FileKind, Gfid};
use std::collections::{BTreeMap, BTreeSet};

/// More entries than any run makes; a cycle ends here.
const ENTRIES_MAX: usize = 10_000;

/// Returns all objects that have a name.
pub fn check(mount: &Mount) -> Result<BTreeSet<Gfid>> {
    let found = mount.walk("", ENTRIES_MAX)?;
    let mut paths: BTreeMap<Gfid, &str> = BTreeMap::new();
    for (path, entry) in &found {
        let other = paths.insert(entry.gfid, path);
        require!(other.is_none() || entry.kind != FileKind::Dir, "{path} is also {other:?}");
        let (dir, name) = path.rsplit_once('/').expect("an absolute path");
        let dir = mount.resolve(dir)?;
        let attr = mount.lookup(dir, name);
        require!(
            attr.as_ref().is_ok_and(|attr| attr.gfid == entry.gfid),
            "{path} is listed as {}, but its lookup says {attr:?}",
            entry.gfid
        );
        if entry.kind == FileKind::Dir {
            let parent = mount.parent(entry.gfid)?;
            require!(parent == dir, "{path}/.. is {parent}, not {dir}");
        } else {
            let names = found.iter().filter(|(_, other)| other.gfid == entry.gfid).count();
            require!(
                attr.as_ref().is_ok_and(|attr| attr.nlink as usize == names),
                "{path} has {names} names, but its attributes are {attr:?}"
            );
        }
    }
    for name in MOVED_DIRS.iter().chain(&MOVED_FILES) {
        let places = found.iter().filter(|(path, entry)| path.starts_with(MOVES) && entry.name == name.as_bytes()).count();
        require!(places == 1, "{name} was only renamed, but is in {places} places");
    }
    let moved: BTreeSet<Gfid> = found.iter().filter(|(path, _)| path.starts_with(MOVES)).map(|(_, entry)| entry.gfid).collect();
    require!(moved.len() == 1 + MOVED_DIRS.len() + MOVED_FILES.len(), "two names in {MOVES} stand for one file");
    Ok(paths.into_keys().collect())
}
