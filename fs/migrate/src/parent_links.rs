//! GlusterFS's count of a file's names in each directory, `trusted.pgfid.DIRECTORY`, which it keeps with quotas or `storage.build-pgfid`.
//!
//! It adds a missing count only at a lookup by name, which a client skips after a listing. Without the count a rename fails with ENODATA,
//! and a removal into the trash does nothing. So an undo writes the counts.

use crate::format::uuid;
use crate::protocol::Op;
use brickraft_vocabulary::fop::Gfid;
use std::collections::{BTreeMap, HashMap};

/// The directories that get a count on one file. They take 1 KiB, a quarter of what ext4 has for its attributes.
const PARENTS_MAX: u32 = 16;

/// A file, and its replica group.
pub(crate) type File = (Gfid, usize);

/// The counts of files that have several names. They are complete when a directory has been listed.
#[derive(Default)]
pub(crate) struct ParentLinks {
    by_dir: HashMap<Gfid, BTreeMap<File, u32>>,
    parents: HashMap<Gfid, u32>,
}

impl ParentLinks {
    /// Counts a name of `file` in `dir`.
    pub(crate) fn add(&mut self, dir: Gfid, file: File) {
        *self.by_dir.entry(dir).or_default().entry(file).or_default() += 1;
    }

    /// The counts to write for a directory that is complete.
    pub(crate) fn take(&mut self, dir: Gfid) -> BTreeMap<File, u32> {
        let mut counts = self.by_dir.remove(&dir).unwrap_or_default();
        counts.retain(|(id, _), _| {
            let parents = self.parents.entry(*id).or_default();
            *parents += 1;
            *parents <= PARENTS_MAX
        });
        counts
    }
}

/// Records on a file that it has `count` names in `dir`.
pub(crate) fn tag(dir: Gfid, count: u32) -> Op {
    Op::Tag(vec![(format!("trusted.pgfid.{}", uuid(dir)).into(), count.to_be_bytes().to_vec().into())])
}
