//! Knows which names the directories of versions lack, so that reading an old snapshot needs no lookup in each later one.
//!
//! A directory is listed once, and the listing counts only if it matches the directory's seal. Later names are added, and none is removed.
//! So the filter can only err by sending a reader to the disk.

use crate::replica::Cx;
use crate::store::seals::{NameCheck, SealCall, SealReturn, name_hash};
use brickraft_driver::collections::HashSet;
use brickraft_vocabulary::fop::{DirEntry, Fop, Gfid, Reply};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::listing::PAGE_BYTES;

/// The filter starts again when it has more directories and names. They take up to about 16 MiB.
const ENTRIES_MAX: usize = 400_000;

#[derive(Default)]
pub struct NameFilter {
    dirs: HashSet<Gfid>,
    /// The hash of each name in those, with its directory.
    names: HashSet<u64>,
}

impl NameFilter {
    /// Whether a directory is known not to have a name.
    pub fn lacks(&self, dir: Gfid, name: &[u8]) -> bool {
        self.dirs.contains(&dir) && !self.names.contains(&name_hash(name, dir))
    }

    /// This disk has applied a change.
    pub fn note(&mut self, fop: &Fop) {
        self.names.extend(fop.names().filter(|(dir, _)| self.dirs.contains(dir)).map(|(dir, name)| name_hash(name, dir)));
        self.reset_if_full();
    }

    /// Adds a directory, unless its names are too many or cannot be verified.
    pub fn add(&mut self, cx: &mut Cx, dir: Gfid) {
        self.reset_if_full();
        if !self.dirs.contains(&dir)
            && let Some(entries) = verified_listing(cx, dir)
        {
            self.dirs.insert(dir);
            self.names.extend(entries.iter().map(|entry| name_hash(&entry.name, dir)));
        }
    }

    fn reset_if_full(&mut self) {
        if self.dirs.len() + self.names.len() > ENTRIES_MAX {
            *self = Self::default();
        }
    }
}

fn verified_listing(cx: &mut Cx, gfid: Gfid) -> Option<Vec<DirEntry>> {
    // In a store without seals, a lookup verifies no more than a listing.
    let Some(seals) = cx.store.seals() else { return list(cx, gfid) };
    (cx.format_level >= FormatLevel::V5).then_some(())?;
    let Ok(SealReturn::Evidence(found)) = seals.execute(&SealCall::Inspect { gfid, lists: false }) else { return None };
    let sum = found.recorded().names.filter(|_| !found.is_damaged() && seals.check_names(gfid) == NameCheck::Passed)?;
    list(cx, gfid).filter(|all| all.iter().fold(sum, |sum, entry| sum ^ name_hash(&entry.name, entry.gfid)) == 0)
}

fn list(cx: &mut Cx, gfid: Gfid) -> Option<Vec<DirEntry>> {
    let (mut all, mut next) = (Vec::new(), Some(0));
    while let Some(cookie) = next {
        let Ok(Reply::Entries { entries, end }) = cx.store.query(&Fop::ReadDir { gfid, cookie, bytes: PAGE_BYTES, plus: false }) else {
            return None;
        };
        next = entries.last().filter(|_| !end).map(|last| last.cookie);
        all.extend(entries);
    }
    Some(all)
}
