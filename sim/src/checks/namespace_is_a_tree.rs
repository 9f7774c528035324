//! Seen through a mount after quiet time, the namespace is a tree: each object has one name, since the workload makes no hard links; `..`
//! leads back; and whatever was only ever renamed is still reachable.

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
        require!(other.is_none(), "{path} is also {other:?}");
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
            require!(attr.as_ref().is_ok_and(|attr| attr.nlink == 1), "{path} has one name, but its attributes are {attr:?}");
        }
    }
    for name in MOVED_DIRS.iter().chain(&MOVED_FILES) {
        let places = found.iter().filter(|(path, entry)| path.starts_with(MOVES) && entry.name == name.as_bytes()).count();
        require!(places == 1, "{name} was only renamed, but is in {places} places");
    }
    Ok(paths.into_keys().collect())
}
