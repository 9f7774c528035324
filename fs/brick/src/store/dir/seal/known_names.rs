//! The names that this process has created or listed, with their objects.
//!
//! A disk can lose a name after its directory was verified, and no time stamp shows that. A lookup that contradicts this table has the
//! directory verified again. So a wrong entry only costs time.

use crate::store::seals::name_hash;
use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::fop::{Fop, Gfid, RENAME_EXCHANGE};
use xxhash_rust::xxh3::xxh3_64;

/// They take up to 4.3 MiB.
const NAMES_MAX: usize = 200_000;
/// Stands for any object.
const UNKNOWN: u64 = 0;

/// The hash of each object's gfid, by that of its directory and name.
#[derive(Default)]
pub struct KnownNames(HashMap<u64, u64>);

impl KnownNames {
    pub fn is_full(&self) -> bool {
        self.0.len() >= NAMES_MAX
    }

    pub fn insert(&mut self, dir: Gfid, name: &[u8], gfid: Option<Gfid>) {
        self.0.insert(name_hash(name, dir), gfid.map_or(UNKNOWN, |gfid| xxh3_64(&gfid.0)));
    }

    /// An operation has succeeded.
    pub fn note_change(&mut self, fop: &Fop) {
        for (index, (dir, name)) in fop.names().enumerate() {
            match *fop {
                Fop::Unlink { .. } | Fop::RmDir { .. } | Fop::Leave { .. } => self.remove(dir, name),
                Fop::Rename { flags, .. } if index == 0 && flags & RENAME_EXCHANGE == 0 => self.remove(dir, name),
                Fop::Link { gfid, .. } => self.insert(dir, name, Some(gfid)),
                _ => self.insert(dir, name, fop.creates().map(|(_, gfid)| gfid)),
            }
        }
    }

    pub fn remove(&mut self, dir: Gfid, name: &[u8]) {
        self.0.remove(&name_hash(name, dir));
    }

    /// Whether a lookup should have `found` something else.
    pub fn contradicts(&self, dir: Gfid, name: &[u8], found: Option<Gfid>) -> bool {
        self.0.get(&name_hash(name, dir)).is_some_and(|known| found.is_none_or(|gfid| ![UNKNOWN, xxh3_64(&gfid.0)].contains(known)))
    }
}
