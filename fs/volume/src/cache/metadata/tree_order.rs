//! The order in which a depth-first walk visits the cached listings.

use super::misses::MISSES_FIRST;
use super::{MetadataCache, Name};
use brickraft_vocabulary::fop::{DirEntry, FileKind, Gfid};

impl MetadataCache {
    /// `entries` follow the `first` names in the listing of `dir`.
    pub(super) fn note_positions(&mut self, dir: Gfid, first: usize, entries: &[DirEntry]) {
        for (index, entry) in (first..).zip(entries) {
            self.objects.entry(entry.gfid).and_modify(|object| object.position = Some((dir, index)));
        }
    }

    /// The objects of this group that the cached names of a directory have led to, in any order, from the one with the index `first` on.
    pub(crate) fn children(&self, dir: Gfid, first: usize) -> impl Iterator<Item = Gfid> {
        let names = self.object(dir).into_iter().map(|object| &object.dir.names);
        let rotated = names.flat_map(move |names| names.values().cycle().skip(first % names.len().max(1)).take(names.len()));
        rotated.filter(|name| name.is_plain()).map(|name| name.gfid)
    }

    /// The objects of the directory in which `gfid` was last listed, in that order.
    pub(crate) fn siblings(&self, gfid: Gfid) -> Option<impl Iterator<Item = Gfid>> {
        let (dir, _) = self.object(gfid)?.position?;
        Some(self.object(dir)?.dir.order.as_ref()?.iter().filter_map(move |(_, name)| Some(self.name(dir, name)?.gfid)))
    }

    /// Whether `gfid` was last listed in a directory whose names a process looks up, instead of listing them.
    pub(crate) fn is_listed_for_lookups(&self, gfid: Gfid) -> bool {
        let dir = self.object(gfid).and_then(|object| self.object(object.position?.0));
        dir.is_some_and(|dir| dir.dir.misses >= MISSES_FIRST)
    }

    /// The objects that a walk reaches after `start`, within `steps` steps. It skips directories whose listings are not cached.
    pub(crate) fn successors(&self, start: Gfid, steps: usize) -> impl Iterator<Item = Gfid> {
        let after = |gfid| self.object(gfid)?.position.map(|(dir, index)| (dir, index + 1));
        let mut path: Vec<(Gfid, usize)> = after(start).into_iter().collect();
        let step = move || {
            let (dir, index) = path.pop()?;
            let Some((_, name)) = self.object(dir).and_then(|object| object.dir.order.as_ref()?.get(index)) else {
                path.extend(after(dir).filter(|_| path.is_empty()));
                return Some(None);
            };
            let entry = self.name(dir, name).filter(Name::is_plain);
            path.push((dir, index + 1));
            path.extend(entry.filter(|entry| entry.kind == FileKind::Dir).map(|entry| (entry.gfid, 0)));
            Some(entry.map(|entry| entry.gfid))
        };
        std::iter::from_fn(step).take(steps).flatten()
    }
}
