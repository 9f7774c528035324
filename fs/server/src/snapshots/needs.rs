//! What a change destroys, and a cache of what is known to be saved.

use brickraft_brick::replica::Tenure;
use brickraft_driver::mutation::SnapshotMutation;
use brickraft_driver::{now, since};
use brickraft_vocabulary::fop::{FALLOC_KEEP_SIZE, Fop, Gfid};
use brickraft_vocabulary::internal::effects::{Change, Effects, NameChange, Named};
use brickraft_vocabulary::leases::DELIVERY;
use brickraft_vocabulary::pointer::bucket_of_name;
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::snapshot::layout::{BLOCK_BYTES, is_hidden};
use brickraft_vocabulary::stripe::SizeOp;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Instant;

/// Entries of the cache. It is emptied when it has more.
const CACHED_MAX: usize = 1 << 18;
/// After a run of so many saved blocks a writer counts as sequential.
const SEQUENTIAL_BLOCKS_MIN: u64 = 4;
/// Blocks that are saved ahead of such a writer.
const AHEAD_BLOCKS_MAX: u64 = 128;

/// What must be saved of an object. Each includes the record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    Record,
    /// A name in the directory, and the record of the object behind it.
    Name(Bytes),
    /// The bytes (start, end) get new content.
    Overwrite(u64, u64),
    /// The bytes (start, end) become zeros, so holes need no saving. A truncation has the end `u64::MAX`.
    Discard(u64, u64),
}

/// The blocks that have these bytes.
pub(super) const fn blocks_of(start: u64, end: u64) -> Range<u64> {
    if start < end { start / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES) } else { 0..0 }
}

/// The needs of an operation, each with its object.
pub(super) fn needs(fop: &Fop, payload: &[u8]) -> Vec<(Gfid, Need)> {
    let object = match fop.effects() {
        Effects::Change(gfid, change) => Some((gfid, need_of(change, payload))),
        Effects::Names(NameChange::Add(_, gfid, Named::Existing)) => Some((gfid, Need::Record)),
        Effects::Names(NameChange::Add(..) | NameChange::Remove(..) | NameChange::Move(..)) => None,
        Effects::None | Effects::Lookup(_) | Effects::Query(..) | Effects::Close(_) | Effects::Lock(..) | Effects::Sync(_) => {
            return Vec::new();
        }
    };
    // Of a name in `FAR` only the object counts, and a creation there affects none.
    let counts = |(dir, name): &(Gfid, &Bytes)| match *dir {
        Gfid::FAR => fop.creates().is_none() && bucket_of_name(*dir, name).is_some(),
        dir => dir != Gfid::INTENTS,
    };
    let names = fop.names().take(if SnapshotMutation::SkipRenameTarget.is_on() { 1 } else { 2 }).filter(counts);
    names.map(|(dir, name)| (dir, Need::Name(name.clone()))).chain(object.filter(|(gfid, _)| has_versions(*gfid))).collect()
}

fn need_of(change: Change<'_>, payload: &[u8]) -> Need {
    match change {
        Change::Write(offset) => Need::Overwrite(offset, offset.saturating_add(payload.len() as u64)),
        Change::Resize(size, _) => Need::Discard(size, u64::MAX),
        Change::Allocate { offset, len, mode } if mode & !FALLOC_KEEP_SIZE != 0 => Need::Discard(offset, offset.saturating_add(len)),
        Change::Layout(op) => match SizeOp::decode(op, payload) {
            Some(SizeOp::RollBack { size, .. }) => Need::Discard(size, u64::MAX),
            _ => Need::Record,
        },
        Change::Append | Change::Allocate { .. } | Change::Attributes(_) | Change::Xattr(..) | Change::Project => Need::Record,
    }
}

/// Whether snapshots can have this object.
pub(super) fn has_versions(gfid: Gfid) -> bool {
    !gfid.is_per_group() && !is_hidden(gfid)
}

/// How far a long [`Need::Discard`] has got.
#[derive(Clone, Copy)]
pub(super) struct Discarding {
    pub offset: u64,
    pub first_hole: Option<u64>,
}

/// It only has what is on all in-sync bricks, and blocks only once they are durable. That stays true until the next cut.
#[derive(Default)]
pub(super) struct Saved {
    /// With the highest cut.
    pub valid_for: (Tenure, Cut),
    /// Objects that are newer than every snapshot. What has a name in such a directory was saved when it got the name.
    pub new: BTreeSet<Gfid>,
    /// The objects whose record is saved or not needed, each with the offset from which on its data needs no saving.
    pub floors: BTreeMap<Gfid, u64>,
    /// Names and discards.
    pub done: BTreeSet<(Gfid, Need)>,
    pub discarding: BTreeMap<(Gfid, Need), Discarding>,
    /// The discards that were under way at the last cut, and when one of them last made progress.
    restarted: (BTreeSet<(Gfid, Need)>, Option<Instant>),
    /// The words of maps, by their number.
    pub words: BTreeMap<(Gfid, u64), u64>,
}

impl Saved {
    pub fn revalidate(&mut self, valid_for: (Tenure, Cut)) {
        if self.valid_for == valid_for {
            return;
        }
        let old = std::mem::replace(self, Self { valid_for, ..Self::default() });
        // Each step of a rebalance ends the tenure, and a long discard must outlast that.
        if (old.valid_for.0.primary, old.valid_for.1) == (valid_for.0.primary, valid_for.1) {
            (self.discarding, self.restarted) = (old.discarding, old.restarted);
        } else {
            self.restarted.0 = old.discarding.into_keys().collect();
        }
    }

    pub fn note_progress(&mut self, key: (Gfid, Need), at: Discarding) {
        self.restarted.1 = self.restarted.0.contains(&key).then(now).or(self.restarted.1);
        self.discarding.insert(key, at);
    }

    /// Each cut makes a discard start again. The second one has to wait, or frequent snapshots would keep it from ever ending.
    pub fn delays_cut(&self) -> bool {
        self.restarted.1.is_some_and(|at| since(at) < DELIVERY / 4) && self.restarted.0.iter().any(|key| self.discarding.contains_key(key))
    }

    pub fn evict(&mut self) {
        if self.new.len() + self.floors.len() + self.done.len() + self.discarding.len() + self.words.len() > CACHED_MAX {
            *self = Self { valid_for: self.valid_for, ..Self::default() };
        }
    }

    fn has_block(&self, gfid: Gfid, block: u64) -> bool {
        self.words.get(&(gfid, block / 64)).is_some_and(|word| word >> (block % 64) & 1 == 1)
    }

    pub fn has(&self, key @ (gfid, need): &(Gfid, Need)) -> bool {
        self.new.contains(gfid)
            || match (need, self.floors.get(gfid)) {
                (Need::Record, floor) => floor.is_some(),
                (&Need::Overwrite(start, end), Some(&floor)) => blocks_of(start, end.min(floor)).all(|block| self.has_block(*gfid, block)),
                (Need::Discard(start, _), Some(floor)) if start >= floor => true,
                _ => self.done.contains(key),
            }
    }

    /// Extends the blocks of a sequential writer by as many as it has behind it, so that it pays for few flushes.
    pub fn with_ahead(&self, gfid: Gfid, blocks: Range<u64>) -> Range<u64> {
        let run = (0..blocks.start).rev().take(AHEAD_BLOCKS_MAX as usize).take_while(|block| self.has_block(gfid, *block)).count() as u64;
        blocks.start..blocks.end + if run >= SEQUENTIAL_BLOCKS_MIN { run } else { 0 }
    }
}
