//! All names that were ever used in the directories that this primary has created.
//!
//! A failed lookup is checked with a second brick, in case this one has lost the name ([`super::confirm`]). A name that never existed
//! cannot be lost, so its lookup saves that round trip. The kernel sends such a lookup before each create.

use brickraft_driver::collections::HashSet;
use brickraft_vocabulary::fop::{Fop, Gfid};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Directories and names together, which take up to 4 MiB. Beyond this all are forgotten.
const ENTRIES_MAX: usize = 110_000;

/// See the module's text.
#[derive(Default)]
pub struct UsedNames {
    dirs: HashSet<Gfid>,
    /// A collision only costs the check.
    hashes: HashSet<u64>,
}

fn hash(dir: Gfid, name: &[u8]) -> u64 {
    xxh3_64_with_seed(name, xxh3_64(&dir.0))
}

impl UsedNames {
    /// Records a change that was applied, and the empty directory that it created, if any.
    pub fn note(&mut self, change: &Fop, new_dir: Option<Gfid>) {
        if self.dirs.len() + self.hashes.len() >= ENTRIES_MAX {
            *self = Self::default();
        }
        self.hashes.extend(change.names().filter(|(dir, _)| self.dirs.contains(dir)).map(|(dir, name)| hash(dir, name)));
        self.dirs.extend(new_dir);
    }

    /// Whether `query` looks up a name that certainly never existed.
    pub fn never_existed(&self, query: &Fop) -> bool {
        let Fop::Lookup { parent, name } = query else { return false };
        name != ".." && self.dirs.contains(parent) && !self.hashes.contains(&hash(*parent, name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_forgets_its_directories_with_their_names() {
        let (mut used, parent) = (UsedNames::default(), Gfid([7; 16]));
        let lookup = |name: &'static str| Fop::Lookup { parent, name: name.into() };
        let link = |number: usize| Fop::Link { gfid: Gfid([8; 16]), parent, name: number.to_string().into() };
        used.note(&Fop::MkDir { parent: Gfid::ROOT, name: "d".into(), gfid: parent, mode: 0o755, uid: 0, gid: 0 }, Some(parent));
        used.note(&link(0), None);
        assert_eq!(["0", "..", "other"].map(|name| used.never_existed(&lookup(name))), [false, false, true]);
        (1..2 * ENTRIES_MAX).for_each(|number| used.note(&link(number), None));
        assert!(!used.never_existed(&lookup("0")) && used.hashes.is_empty());
    }
}
