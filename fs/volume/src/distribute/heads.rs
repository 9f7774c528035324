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
/// What a file costs that stays in its directory's group. So a few large files among many small ones do not add up.
const DECAY_BYTES: usize = 64 << 10;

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
        let credit = self.credit.load(Relaxed);
        match fop {
            Fop::Write { gfid, .. } if is_chunk(*gfid) => self.credit.store((credit + bytes).min(CREDIT_MAX), Relaxed),
            Fop::Create { parent, .. } if *parent != Gfid::FAR && credit < BYTES_PER_FILE => {
                self.credit.store(credit.saturating_sub(DECAY_BYTES), Relaxed);
            }
            _ => {}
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
        let home = known.table.group_of(dir.bucket());
        let first = known.groups.iter().position(|group| *group == home).map_or(0, |place| place + 1);
        let group = known.groups.get((first + self.heads.turn.load(Relaxed)).checked_rem(known.groups.len())?);
        // With many groups chance is even enough, and mounts would all begin with the same ones.
        let group = group.filter(|_| known.groups.len() <= CREDIT_MAX / BYTES_PER_FILE);
        let range = known.table.ranges.iter().filter(|range| Some(&range.group) == group).max_by_key(|range| range.last - range.first);
        Some(range.map_or(hashed, |range| Bucket(range.first + hashed.0 % (range.last - range.first).max(1))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_vocabulary::stripe::chunk_gfid;

    #[test]
    fn rare_large_files_do_not_spread_a_small_one() {
        let spreads = |files_between: usize| {
            let (heads, write) = (Heads::default(), Fop::Write { gfid: chunk_gfid(1, Bucket(1)), offset: 0 });
            let create = Fop::Create { parent: Gfid::ROOT, name: "f".into(), gfid: Gfid([7; 16]), mode: 0, uid: 0, gid: 0, open: false };
            heads.note(&write, 6 << 20);
            (0..files_between).for_each(|_| heads.note(&create, 0));
            heads.note(&write, 6 << 20);
            heads.credit.load(Relaxed) >= BYTES_PER_FILE
        };
        assert_eq!([1, 100].map(spreads), [true, false]);
    }
}
