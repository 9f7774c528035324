//! Balances the files that are being written in one directory over the groups.
//!
//! The head of a striped file lies where the file was created, so writers of many large files would all wait for their directory's group.
//! But a file in another group costs three more round trips, and its size is unknown when it is created. So a new file leaves its
//! directory's group only if [`CROWD`] other new files are still open there, if one of them is growing large, or if the file before it was
//! striped. It then goes to the group that has got the fewest of these files. What the mount does in other directories has no effect.

use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::lru::Lru;
use std::collections::BTreeMap;

/// Fewer open files are usual for one program, such as a database with its log and journal.
const CROWD: usize = 4;
/// Directories that are tracked. Forgetting one only affects the balance.
const DIRS_MAX: usize = 1024;

/// A directory's new files in one group. The group with the least load gets the next one.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Load {
    /// Those that are open, and the striped ones that were closed meanwhile: a group that finishes early has not had less to do.
    files: usize,
    /// The sequence number of the latest one, so that equal groups take turns.
    latest: u64,
}

/// What is known of the sizes of a directory's new files.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Sizes {
    #[default]
    Unknown,
    /// One file of a crowd was closed without being striped. This holds until all are closed.
    Small,
    /// One has grown large. This holds until a file is closed without being striped.
    Large,
}

#[derive(Clone, Default)]
struct Dir {
    loads: BTreeMap<usize, Load>,
    open: usize,
    sizes: Sizes,
}

struct NewFile {
    parent: Gfid,
    group: usize,
    is_striped: bool,
}

/// The files that this mount has created and not closed yet.
pub(super) struct Writers {
    files: HashMap<Gfid, NewFile>,
    dirs: Lru<Gfid, Dir>,
    created: u64,
}

impl Writers {
    pub(super) fn new() -> Self {
        Self { files: HashMap::default(), dirs: Lru::new(DIRS_MAX), created: 0 }
    }

    pub(super) fn created(&mut self, file: Gfid, parent: Gfid, group: usize) {
        self.files.insert(file, NewFile { parent, group, is_striped: false });
        self.created += 1;
        let mut dir = self.dirs.get(parent).unwrap_or_default();
        let load = dir.loads.entry(group).or_default();
        *load = Load { files: load.files + 1, latest: self.created };
        dir.open += 1;
        self.dirs.put(parent, dir);
    }

    /// A file has reached the size of a stripe unit, or has got an extent.
    pub(super) fn grown(&mut self, file: Gfid, is_striped: bool) {
        let Some(file) = self.files.get_mut(&file) else { return };
        file.is_striped |= is_striped;
        let dir = self.dirs.get(file.parent).unwrap_or_default();
        self.dirs.put(file.parent, Dir { sizes: Sizes::Large, ..dir });
    }

    pub(super) fn closed(&mut self, file: Gfid) {
        let Some(file) = self.files.remove(&file) else { return };
        let Some(mut dir) = self.dirs.get(file.parent) else { return };
        if !file.is_striped && dir.sizes != Sizes::Small {
            dir.sizes = if dir.open >= CROWD { Sizes::Small } else { Sizes::Unknown };
        }
        dir.open = dir.open.saturating_sub(1);
        if dir.open == 0 {
            dir.loads.values_mut().for_each(|load| load.files = 0);
        } else if !file.is_striped {
            dir.loads.entry(file.group).and_modify(|load| load.files = load.files.saturating_sub(1));
        }
        if dir.open > 0 || dir.sizes == Sizes::Large { self.dirs.put(file.parent, dir) } else { self.dirs.remove(file.parent) }
    }

    /// The loads by group, if the next file of `parent` is to be balanced.
    pub(super) fn loads(&self, parent: Gfid) -> Option<BTreeMap<usize, Load>> {
        let dir = self.dirs.peek(parent)?;
        (dir.sizes == Sizes::Large || (dir.sizes == Sizes::Unknown && dir.open >= CROWD)).then(|| dir.loads.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_whose_large_files_end_early_gets_no_more_than_its_share() {
        let (mut writers, file) = (Writers::new(), |number| Gfid([number; 16]));
        let next = |writers: &Writers| writers.loads(Gfid::ROOT)?.into_iter().min_by_key(|(_, load)| *load).map(|(group, _)| group);
        for (number, group) in [(1, 0), (2, 0), (3, 1)] {
            writers.created(file(number), Gfid::ROOT, group);
            writers.grown(file(number), true);
        }
        [1, 2].into_iter().for_each(|number| writers.closed(file(number)));
        assert_eq!(next(&writers), Some(1));
        writers.closed(file(3));
        assert_eq!(next(&writers), Some(0), "without open files the groups take turns");
    }
}
