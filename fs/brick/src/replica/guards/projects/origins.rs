//! Remembers the last directory of each open, unlinked file, so that a project that is created later can label it.
//!
//! Each brick keeps this in memory, because storing it would add a replicated change to such unlinks, also on volumes without projects.

use crate::replica::Cx;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid};
use brickraft_vocabulary::inspection::Orphans;
use brickraft_vocabulary::pointer::parse_far_name;
use std::collections::{BTreeMap, BTreeSet};

/// Files in one answer.
const LISTED_MAX: usize = 1 << 16;
/// Files that are gone are dropped when the table has doubled and grown by this many.
const STALE_MAX: usize = 1024;

#[derive(Default)]
pub struct Origins {
    by_dir: BTreeMap<Gfid, Vec<Gfid>>,
    /// Files that may be added before the table is pruned.
    room: usize,
}

impl Origins {
    /// `fop` has taken the names of `behind`, and left the files `kept` as orphans. The files of a removed directory pass to its parent.
    pub fn note(&mut self, cx: &mut Cx, (fop, payload): (&Fop, &[u8]), behind: &[Attr], kept: &[Gfid]) {
        let Some((parent, name)) = fop.names().last() else { return };
        let (files, far_parent) = match (fop, behind) {
            (Fop::RmDir { .. } | Fop::Leave { .. }, [dir]) if dir.kind == FileKind::Dir => {
                (self.by_dir.remove(&dir.gfid).unwrap_or_default(), parse_far_name(name).map(|(_, parent)| parent))
            }
            // The name of a file in `FAR` does not tell its directory, so the mount sends that.
            _ => (kept.to_vec(), payload.try_into().ok().map(Gfid)),
        };
        let Some(dir) = (if parent == Gfid::FAR { far_parent } else { Some(parent) }).filter(|_| !files.is_empty()) else { return };
        self.by_dir.entry(dir).or_default().extend(files);
        self.room = self.room.saturating_sub(kept.len());
        if self.room == 0 {
            let mut orphans = BTreeSet::from_iter(cx.store.orphans().unwrap_or_default());
            self.room = orphans.len() + STALE_MAX;
            self.by_dir.values_mut().for_each(|files| files.retain(|file| orphans.remove(file)));
            self.by_dir.retain(|_, files| !files.is_empty());
        }
    }

    /// The orphans of this brick, the open ones first.
    pub fn list(&self, cx: &mut Cx) -> Result<Orphans, Errno> {
        let dirs: BTreeMap<Gfid, Gfid> = self.by_dir.iter().flat_map(|(dir, files)| files.iter().map(|file| (*file, *dir))).collect();
        let mut orphans = cx.store.orphans()?;
        orphans.sort_by_key(|file| !cx.sessions.is_open(*file));
        Ok(orphans.into_iter().take(LISTED_MAX).map(|file| (file, dirs.get(&file).copied())).collect())
    }
}
