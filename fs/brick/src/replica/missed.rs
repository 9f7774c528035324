//! What a brick that is out of sync has missed: the objects and byte ranges for its heal, and the answer to "how much is left".

use super::flight::Flight;
use super::types::{BrickId, GroupConfig, HealInfo, RepOp};
use super::unhealed::{Names, Place};
use super::{Disk, ReplicaCore};
use crate::heal::{ChangeSet, HealPlan};
use crate::store::BucketSet;
use brickraft_vocabulary::fop::{Fop, Gfid};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

/// Objects that are listed; others are only counted.
const LISTED_MAX: usize = 1000;
/// Bits of the count.
const BITS: usize = 1 << 20;

/// See the module's text.
#[derive(Default)]
pub(super) struct Missed {
    /// Some of the objects, with a name that each has or had, where the change told it.
    listed: BTreeMap<Gfid, Option<Place>>,
    /// One bit for the hash of each object, once there are too many to list: the share of bits that are set tells how many there
    /// are, within a percent up to some millions (linear counting).
    bits: Vec<u64>,
    set: usize,
    /// Data that was written.
    bytes: u64,
    /// It was out of sync before this brick became primary: there is more.
    partly: bool,
    /// The buckets that were dirty here when it left, and what has changed since. `None`: not known.
    changes: Option<(BucketSet, ChangeSet)>,
}

impl Missed {
    pub fn forget_changes(&mut self) {
        self.changes = None;
    }

    /// A heal of all that this brick has changed since the last checkpoint, and of the `dirty` buckets of the other one.
    pub fn plan(&self, dirty: &BucketSet) -> Option<HealPlan> {
        let (before, since) = self.changes.as_ref()?;
        let mut all = since.clone();
        before.iter().chain(dirty.iter()).for_each(|bucket| all.note_bucket(bucket));
        Some(all.take())
    }

    fn note(&mut self, f: &Flight) {
        if let Some((_, changes)) = &mut self.changes {
            f.note_in(changes);
        }
        self.bytes += f.payload.len() as u64;
        let fop = if let RepOp::Fop { fop, .. } = &f.rep { Some(fop) } else { None };
        for &gfid in &f.touches {
            self.note_object(gfid, fop.and_then(|fop| place_of(fop, gfid)));
        }
    }

    fn note_object(&mut self, gfid: Gfid, place: Option<Place>) {
        if let Some(known) = self.listed.get_mut(&gfid) {
            if place.is_some() {
                *known = place;
            }
            return;
        }
        if self.listed.len() < LISTED_MAX {
            self.listed.insert(gfid, place);
            return;
        }
        if self.bits.is_empty() {
            self.bits = vec![0; BITS / 64];
            self.listed.keys().copied().collect::<Vec<_>>().into_iter().for_each(|g| self.count_in(g));
        }
        self.count_in(gfid);
    }

    fn count_in(&mut self, gfid: Gfid) {
        let bit = xxh3_64(&gfid.0) as usize % BITS;
        let word = &mut self.bits[bit / 64];
        self.set += usize::from(*word >> (bit % 64) & 1 == 0);
        *word |= 1 << (bit % 64);
    }

    /// Different objects; exact as long as all are listed.
    fn objects(&self) -> u64 {
        if self.bits.is_empty() {
            return self.listed.len() as u64;
        }
        let free = (BITS - self.set).max(1) as f64 / BITS as f64;
        (-(BITS as f64) * free.ln()).round() as u64
    }
}

/// The name that an operation gives or takes away from an object.
fn place_of(fop: &Fop, object: Gfid) -> Option<Place> {
    match fop {
        Fop::Create { parent, name, gfid, .. }
        | Fop::MkNod { parent, name, gfid, .. }
        | Fop::MkDir { parent, name, gfid, .. }
        | Fop::Symlink { parent, name, gfid, .. }
        | Fop::Point { parent, name, gfid, .. }
        | Fop::Link { gfid, parent, name }
            if *gfid == object =>
        {
            Some((*parent, name.clone()))
        }
        Fop::Unlink { parent, name } | Fop::RmDir { parent, name } | Fop::Leave { parent, name, .. } if *parent != object => {
            Some((*parent, name.clone()))
        }
        _ => None,
    }
}

impl<S: Disk> ReplicaCore<S> {
    /// Of the bricks that are out of sync, each has missed this change.
    pub(super) fn note_missed(&mut self, f: &Flight) {
        self.p.missed.values_mut().for_each(|missed| missed.note(f));
    }

    /// Who is out of sync by the configuration of this epoch. `before`: the one of the last epoch that this brick knew.
    pub(super) fn follow_missed(&mut self, before: &GroupConfig) {
        let out: Vec<_> = self.group.members.iter().copied().filter(|b| !self.group.in_sync.contains(b)).collect();
        self.p.missed.retain(|brick, _| out.contains(brick));
        for brick in out {
            if self.p.missed.contains_key(&brick) {
                continue;
            }
            let left_now = before.in_sync.contains(&brick) && before.epoch + 1 == self.group.epoch;
            // A write that an earlier primary sent may not have marked its bucket yet.
            let mut dirty = self.store.dirty().clone();
            dirty.extend(self.s.recent.values().flat_map(|recent| &recent.touches).map(|gfid| gfid.bucket()));
            let changes = (left_now && self.p.take_over.is_none()).then(|| (dirty, ChangeSet::default()));
            let mut missed = Missed { partly: !left_now, changes, ..Missed::default() };
            self.p.flights.values().filter(|f| !f.is_sync()).for_each(|f| missed.note(f));
            self.p.missed.insert(brick, missed);
        }
    }

    /// How much there is still to be healed on a brick that is out of sync; `info` tells how far its heal is.
    pub(super) fn count_left(&self, info: &mut HealInfo) {
        let Some(missed) = self.p.missed.get(&info.brick) else { return };
        let (mut objects, mut more) = (missed.objects().saturating_sub(info.objects), missed.partly);
        let heal = self.p.join.as_ref().filter(|j| j.brick == info.brick).map(|j| j.progress(self.now));
        if let Some(p) = heal.filter(|p| p.units_done > 0) {
            // By what was compared so far.
            let rest = p.objects_checked.saturating_mul(p.units_left) / p.units_done;
            (objects, more) = (if missed.partly { objects.max(rest) } else { objects }, false);
        } else if missed.partly {
            objects = objects.max(self.store.dirty().len() as u64);
        }
        info.entries = objects.max(1);
        info.at_least = more;
        info.bytes_left = missed.bytes.saturating_sub(info.bytes);
        info.rate = info.bytes.saturating_mul(1_000_000) / info.elapsed_us.max(1);
    }

    /// Lists by their paths what a brick has missed.
    pub(crate) fn list_missed(&mut self, brick: BrickId) -> Vec<String> {
        let Some(missed) = self.p.missed.get(&brick) else { return Vec::new() };
        let listed: Vec<_> = missed.listed.iter().map(|(g, place)| (*g, place.clone())).collect();
        let mut names = Names::default();
        let mut paths: Vec<String> = listed.into_iter().map(|(gfid, place)| self.name_of(&mut names, gfid, place)).collect();
        paths.sort_unstable();
        paths
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_counted_within_a_percent_in_bounded_room() {
        let mut missed = Missed::default();
        for n in 0..300_000u128 {
            // Each is changed again and again.
            missed.note_object(Gfid((n % 100_000).to_be_bytes()), None);
            if n == 499 {
                assert_eq!(missed.objects(), 500);
            }
        }
        let objects = missed.objects();
        assert!((99_000..101_000).contains(&objects), "{objects}");
        assert_eq!((missed.listed.len(), missed.bits.len() * 64), (LISTED_MAX, BITS));
    }
}
