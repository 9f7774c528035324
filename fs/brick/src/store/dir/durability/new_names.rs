//! Names that are not durable yet, so that an fsync of their object also syncs their directories.
//!
//! A sync of the whole brick covers them only when it has ended: an fsync that begins later may end sooner.

use crate::store::dir::namespace::far::Shard;
use brickraft_vocabulary::fop::Gfid;
use std::collections::{BTreeMap, BTreeSet};

/// Objects whose new names are remembered; beyond that an fsync syncs everything.
const NAMED_MAX: usize = 65_536;

/// A directory on the disk that holds a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Parent {
    Dir(Gfid),
    Shard(Shard),
}

/// See the module's text. Each sync of the whole brick begins a new generation.
#[derive(Default)]
pub struct NewNames {
    /// For each object: the generation of its latest name, and the directories of its new names.
    parents: BTreeMap<Gfid, (u64, BTreeSet<Parent>)>,
    /// The last generation in which names were forgotten.
    overflowed: Option<u64>,
    generation: u64,
}

impl NewNames {
    /// `path` is the new name's, relative to `parent`.
    pub fn add(&mut self, gfid: Gfid, parent: Gfid, path: &[u8]) {
        if self.parents.len() >= NAMED_MAX {
            self.parents.clear();
            self.overflowed = Some(self.generation);
        }
        let (generation, parents) = self.parents.entry(gfid).or_default();
        *generation = self.generation;
        parents.insert(Shard::of_path(path).map_or(Parent::Dir(parent), Parent::Shard));
    }

    pub fn forget(&mut self, gfid: Gfid) {
        self.parents.remove(&gfid);
    }

    pub const fn has_overflowed(&self) -> bool {
        self.overflowed.is_some()
    }

    /// The directories whose syncs make the object's names durable: those that hold them and, as long as they are
    /// new themselves, those above.
    pub fn take(&mut self, gfid: Gfid) -> BTreeSet<Parent> {
        let (mut found, mut todo) = (BTreeSet::new(), vec![Parent::Dir(gfid)]);
        while let Some(at) = todo.pop() {
            let Parent::Dir(at) = at else { continue };
            todo.extend(self.parents.remove(&at).unwrap_or_default().1.into_iter().filter(|parent| found.insert(*parent)));
        }
        found
    }

    /// A sync of the whole brick begins. Returns the argument for [`Self::synced`].
    pub const fn next_generation(&mut self) -> u64 {
        self.generation += 1;
        self.generation
    }

    /// All generations before this one are durable.
    pub fn synced(&mut self, generation: u64) {
        self.parents.retain(|_, (latest, _)| *latest >= generation);
        self.overflowed.take_if(|last| *last < generation);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sync_of_the_brick_covers_earlier_names_once_it_has_ended() {
        let (mut names, [early, covered, late]) = (NewNames::default(), [3, 4, 5].map(|byte| Gfid([byte; 16])));
        [early, covered].into_iter().for_each(|file| names.add(file, Gfid::ROOT, b"name"));
        let sync = names.next_generation();
        names.add(late, Gfid::ROOT, b"name");
        assert_eq!(names.take(early), [Parent::Dir(Gfid::ROOT)].into());
        names.synced(sync);
        assert_eq!((names.take(covered).len(), names.take(late).len()), (0, 1));
    }
}
