//! Spreads the heads of large files. They would all lie in their directory's group, which would limit writers of many such files.
//!
//! Nobody knows at its creation that a file will be large, so a mount goes by what it has just written. A file in another group costs a few
//! requests more, and each is paid for with [`BYTES_PER_FILE`] of striped data.

use super::Distribute;
use brickraft_vocabulary::fop::{Bucket, Fop, Gfid};
use brickraft_vocabulary::stripe::is_chunk;
use brickraft_vocabulary::translator::Translator;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

const BYTES_PER_FILE: usize = 8 << 20;
const CREDIT_MAX: usize = 16 * BYTES_PER_FILE;

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Heads {
    /// In bytes.
    credit: AtomicUsize,
    turn: AtomicUsize,
}

impl Heads {
    /// An operation with so many bytes was carried out.
    pub(super) fn note(&self, fop: &Fop, bytes: usize) {
        if matches!(fop, Fop::Write { gfid, .. } if is_chunk(*gfid)) {
            self.credit.store((self.credit.load(Relaxed) + bytes).min(CREDIT_MAX), Relaxed);
        }
    }

    /// A file is being created where [`Distribute::next_head_bucket`] said.
    pub(super) fn advance(&self) {
        if let Some(rest) = self.credit.load(Relaxed).checked_sub(BYTES_PER_FILE) {
            self.credit.store(rest, Relaxed);
            self.turn.fetch_add(1, Relaxed);
        }
    }
}

impl<V: Translator> Distribute<V> {
    /// A bucket of the group whose turn it is, if the next file is expected to be large. `hashed` picks one of them.
    ///
    /// The group of the directory `dir` comes last. Each create has to ask it, and would queue behind the data of an earlier file.
    pub(super) fn next_head_bucket(&self, dir: Gfid, hashed: Bucket) -> Option<Bucket> {
        let known = (self.heads.credit.load(Relaxed) >= BYTES_PER_FILE).then(|| self.map.known())?;
        let first = known.groups.iter().position(|group| *group == known.table.group_of(dir.bucket())).map_or(0, |home| home + 1);
        let group = known.groups.get((first + self.heads.turn.load(Relaxed)).checked_rem(known.groups.len())?);
        // With many groups chance is even enough, and mounts would all begin with the same ones.
        let group = group.filter(|_| known.groups.len() <= CREDIT_MAX / BYTES_PER_FILE);
        let range = known.table.ranges.iter().filter(|range| Some(&range.group) == group).max_by_key(|range| range.last - range.first);
        Some(range.map_or(hashed, |range| Bucket(range.first + hashed.0 % (range.last - range.first).max(1))))
    }
}
