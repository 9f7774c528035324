//! The hint cache: what recent operations have shown about directories. Losing a hint costs only time.
//!
//! - **Shortcuts.** A tree walk next asks for the subdirectories that it has just seen. Their inodes are in memory then, whereas the
//!   index would cost three more disk reads for each. A store keeps them open, and a primary names them to the brick that confirms a listing.
//! - **Used names.** A primary confirms a failed lookup with a second brick, in case it has lost the name. A name that never existed
//!   cannot be lost, which saves that round trip before each create. This is known only for directories that the primary has created.

use brickraft_driver::collections::HashSet;
use brickraft_vocabulary::fop::{FileKind, Fop, FopResult, Gfid, Reply};
use brickraft_vocabulary::lru::Lru;
use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// One listing may replace half of them.
const SHORTCUTS_MAX: usize = 512;
/// New directories and their names together, which take up to 4 MiB. Beyond this all are forgotten.
const NAMES_MAX: usize = 110_000;

/// `T` is a shortcut to a directory: its parent and name, or a descriptor.
pub(crate) struct HintCache<T = (Gfid, Bytes)> {
    shortcuts: Lru<Gfid, T>,
    new_dirs: HashSet<Gfid>,
    /// Hashes of all names that were ever used in `new_dirs`. A collision only costs the confirmation.
    used_names: HashSet<u64>,
}

impl<T: Clone> Default for HintCache<T> {
    fn default() -> Self {
        Self { shortcuts: Lru::new(SHORTCUTS_MAX), new_dirs: HashSet::default(), used_names: HashSet::default() }
    }
}

impl<T: Clone> HintCache<T> {
    pub fn get(&mut self, dir: Gfid) -> Option<T> {
        self.shortcuts.get(dir)
    }

    pub fn insert(&mut self, dir: Gfid, shortcut: T) {
        self.shortcuts.put(dir, shortcut);
    }

    pub fn remove(&mut self, dir: Gfid) {
        self.shortcuts.remove(dir);
    }
}

impl HintCache {
    /// Records the subdirectories in the answer to a query, if that is a listing.
    pub fn note_listing(&mut self, query: &Fop, result: &FopResult) {
        for_each_subdir(query, result, |parent, name, dir| self.insert(dir, (parent, name.clone())));
    }

    /// The lookup that should find the directory that `query` lists. Each is returned once.
    pub fn take_lookup(&mut self, query: &Fop) -> Option<Fop> {
        let Fop::ReadDir { gfid, .. } = *query else { return None };
        let (parent, name) = self.get(gfid)?;
        self.remove(gfid);
        Some(Fop::Lookup { parent, name })
    }

    /// Records a change that was applied, and the empty directory that it created, if any.
    pub fn note_change(&mut self, change: &Fop, new_dir: Option<Gfid>) {
        if self.new_dirs.len() + self.used_names.len() >= NAMES_MAX {
            *self = Self::default();
        }
        self.used_names.extend(change.names().filter(|(dir, _)| self.new_dirs.contains(dir)).map(|(dir, name)| hash(dir, name)));
        self.new_dirs.extend(new_dir);
    }

    /// Whether this primary has created the directory.
    pub fn is_new(&self, dir: Gfid) -> bool {
        self.new_dirs.contains(&dir)
    }

    /// Whether `query` looks up a name that certainly never existed.
    pub fn never_existed(&self, query: &Fop) -> bool {
        let Fop::Lookup { parent, name } = query else { return false };
        name != ".." && self.new_dirs.contains(parent) && !self.used_names.contains(&hash(*parent, name))
    }
}

/// Calls `note` with the parent, name and gfid of each directory that a tree walk visits after this query, if it is a listing.
pub(crate) fn for_each_subdir(query: &Fop, result: &FopResult, mut note: impl FnMut(Gfid, &Bytes, Gfid)) {
    let (Fop::ReadDir { gfid: parent, cookie: 0, .. }, Ok(Reply::Entries { entries, .. })) = (query, result) else { return };
    // Entries without attributes may be in other groups.
    let subdirs = entries.iter().filter(|entry| entry.kind == FileKind::Dir && entry.attr.is_some());
    subdirs.take(SHORTCUTS_MAX / 2).for_each(|entry| note(*parent, &entry.name, entry.gfid));
}

fn hash(dir: Gfid, name: &[u8]) -> u64 {
    xxh3_64_with_seed(name, xxh3_64(&dir.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_forgets_its_directories_with_their_names() {
        let (mut hints, parent) = (<HintCache>::default(), Gfid([7; 16]));
        let lookup = |name: &'static str| Fop::Lookup { parent, name: name.into() };
        let link = |number: usize| Fop::Link { gfid: Gfid([8; 16]), parent, name: number.to_string().into() };
        hints.note_change(&Fop::MkDir { parent: Gfid::ROOT, name: "d".into(), gfid: parent, mode: 0o755, uid: 0, gid: 0 }, Some(parent));
        hints.note_change(&link(0), None);
        assert_eq!(["0", "..", "other"].map(|name| hints.never_existed(&lookup(name))), [false, false, true]);
        (1..2 * NAMES_MAX).for_each(|number| hints.note_change(&link(number), None));
        assert!(!hints.never_existed(&lookup("0")) && hints.used_names.is_empty());
    }
}
