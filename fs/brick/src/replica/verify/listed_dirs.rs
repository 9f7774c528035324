//! The names of the subdirectories that recent listings have shown.
//!
//! Before a directory is listed, a second brick is asked for its attributes ([`super::confirm`]). On a cold cache that brick finds it
//! with fewer disk reads by its name than by its gfid. A name is only a hint: unless both bricks agree, the gfid is asked for after all.

use crate::store::SUBDIRS_AHEAD_MAX;
use brickraft_vocabulary::fop::{FileKind, Fop, FopResult, Gfid, Reply};
use brickraft_vocabulary::lru::Lru;
use bytes::Bytes;

/// Directories that are remembered.
const DIRS_MAX: usize = 4096;

/// The parent and the name of each.
pub struct ListedDirs(Lru<Gfid, (Gfid, Bytes)>);

impl Default for ListedDirs {
    fn default() -> Self {
        Self(Lru::new(DIRS_MAX))
    }
}

impl ListedDirs {
    /// Takes the answer to a query. Entries without attributes may be in other groups.
    pub fn note(&mut self, query: &Fop, result: &FopResult) {
        let (Fop::ReadDir { gfid: parent, cookie: 0, .. }, Ok(Reply::Entries { entries, .. })) = (query, result) else { return };
        for entry in entries.iter().filter(|entry| entry.kind == FileKind::Dir && entry.attr.is_some()).take(SUBDIRS_AHEAD_MAX) {
            self.0.put(entry.gfid, (*parent, entry.name.clone()));
        }
    }

    /// The lookup that should find the directory that `query` lists. Each is returned once.
    pub fn take(&mut self, query: &Fop) -> Option<Fop> {
        let Fop::ReadDir { gfid, .. } = *query else { return None };
        let (parent, name) = self.0.get(gfid)?;
        self.0.remove(gfid);
        Some(Fop::Lookup { parent, name })
    }
}
