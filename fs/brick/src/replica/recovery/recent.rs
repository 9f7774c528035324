//! What operations in flight may have changed on some bricks only. A new primary compares exactly that ([`super::takeover`]).

use crate::heal::{ChangeSet, HealPlan};
use crate::replica::RepOp;
use crate::touches::{Touch, touches};
use brickraft_vocabulary::fop::{Fop, Gfid};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Bytes of a file, as (start, end).
type Range = (u64, u64);

const WHOLE: Range = (0, u64::MAX);

/// One operation that is not known to be complete.
pub struct Recent {
    pub touches: Vec<Gfid>,
    /// With the length of its payload.
    fop: Option<(Fop, u64)>,
    /// The content that it changes.
    range: Option<Range>,
}

impl Recent {
    pub fn of(objects: Vec<Gfid>, rep: &RepOp, payload: &[u8]) -> Self {
        let range = |(_, touch)| match touch {
            Touch::Write { offset } => Some((offset, offset.saturating_add(payload.len() as u64))),
            Touch::Range { start, end } => Some((start, end)),
            _ => None,
        };
        let RepOp::Fop { fop, .. } = rep else { return Self { touches: objects, fop: None, range: None } };
        Self { touches: objects, fop: Some((fop.clone(), payload.len() as u64)), range: touches(fop).find_map(range) }
    }

    pub const fn whole(touches: Vec<Gfid>) -> Self {
        Self { touches, fop: None, range: Some(WHOLE) }
    }

    pub fn note_in(&self, changes: &mut ChangeSet) {
        match &self.fop {
            Some((fop, len)) => changes.note(fop, *len, &self.touches),
            None => self.touches.iter().for_each(|gfid| changes.note_whole(*gfid)),
        }
    }
}

/// The objects of such operations, each with the content that may differ.
pub struct Ranges(BTreeMap<Gfid, Vec<Range>>);

impl Ranges {
    pub fn of<'a>(operations: impl Iterator<Item = &'a Recent>) -> Self {
        let mut all: BTreeMap<Gfid, Vec<Range>> = BTreeMap::new();
        for recent in operations {
            recent.touches.iter().for_each(|gfid| all.entry(*gfid).or_default().extend(recent.range));
        }
        Self(all)
    }

    pub fn objects(&self) -> Vec<Gfid> {
        self.0.keys().copied().collect()
    }

    /// The payload of `PeerMsg::Recent`.
    pub fn encode(&self) -> Bytes {
        postcard::to_allocvec(&self.0).unwrap_or_default().into()
    }

    /// Adds another brick's list. One of an earlier release sends no payload, so its objects are compared whole.
    pub fn merge(&mut self, objects: &[Gfid], payload: &[u8]) {
        let mut ranges: BTreeMap<Gfid, Vec<Range>> = postcard::from_bytes(payload).unwrap_or_default();
        for gfid in objects {
            self.0.entry(*gfid).or_default().extend(ranges.remove(gfid).unwrap_or_else(|| vec![WHOLE]));
        }
    }

    pub fn plan(&self) -> HealPlan {
        let mut changes = ChangeSet::default();
        for (&gfid, ranges) in &self.0 {
            changes.note_names(gfid);
            ranges.iter().for_each(|&(start, end)| changes.note_data(gfid, start, end.saturating_sub(start)));
        }
        changes.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_written_ranges_are_compared_unless_a_brick_does_not_tell_them() {
        let (file, other) = (Gfid([3; 16]), Gfid([4; 16]));
        let write = |offset| Recent::of(vec![file], &RepOp::Fop { fop: Fop::Write { gfid: file, offset }, keep: Vec::new() }, b"data");
        let (mut ours, theirs) = (Ranges::of([write(10)].iter()), Ranges::of([write(100)].iter()));
        ours.merge(&theirs.objects(), &theirs.encode());
        ours.merge(&[other], &[]);
        let items = ours.plan().items;
        assert_eq!((&items[&file].data[..], &items[&other].data[..]), (&[(10, 14), (100, 104)][..], &[WHOLE][..]));
    }
}
