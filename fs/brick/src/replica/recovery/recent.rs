//! What operations in flight may have changed on some bricks only. A new primary compares exactly that ([`super::takeover`]).

use crate::heal::ChangeSet;
use crate::replica::RepOp;
use crate::touches::{Touch, touches};
use brickraft_vocabulary::fop::{Fop, Gfid, PAYLOAD_BYTES_MAX};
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

/// What such operations change.
pub struct Ranges {
    changes: ChangeSet,
    /// This brick's part as earlier releases know it: objects with the content that may differ, and all names of directories.
    objects: BTreeMap<Gfid, Vec<Range>>,
}

impl Ranges {
    pub fn of<'a>(operations: impl Iterator<Item = &'a Recent>) -> Self {
        let mut all = Self { changes: ChangeSet::chunked(), objects: BTreeMap::new() };
        for recent in operations {
            recent.note_in(&mut all.changes);
            recent.touches.iter().for_each(|gfid| all.objects.entry(*gfid).or_default().extend(recent.range));
        }
        all
    }

    pub fn objects(&self) -> Vec<Gfid> {
        self.objects.keys().copied().collect()
    }

    /// The payload of `PeerMsg::Recent`. Earlier releases ignore the change set at its end.
    pub fn encode(&self) -> Bytes {
        let changes = Some(self.changes.encode()).filter(|changes| changes.len() <= PAYLOAD_BYTES_MAX);
        [postcard::to_vec(&self.objects).unwrap_or_default(), changes.unwrap_or_default()].concat().into()
    }

    /// Adds another brick's list. Without a change set its directories are compared whole, and without any payload its files too.
    pub fn merge(&mut self, objects: &[Gfid], payload: &[u8]) {
        let (ranges, changes): (BTreeMap<Gfid, Vec<Range>>, _) = postcard::take_from_bytes(payload).unwrap_or_default();
        if self.changes.note_encoded(changes) {
            return;
        }
        for &gfid in objects {
            self.changes.note_names(gfid);
            for &(start, end) in ranges.get(&gfid).map_or(&[WHOLE][..], Vec::as_slice) {
                self.changes.note_data(gfid, start, end.saturating_sub(start));
            }
        }
    }

    pub const fn changes(&self) -> &ChangeSet {
        &self.changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_written_ranges_are_compared_unless_a_brick_does_not_tell_them() {
        let (file, other) = (Gfid([3; 16]), Gfid([4; 16]));
        let write = |offset| Recent::of(vec![file], &RepOp::Fop { fop: Fop::Write { gfid: file, offset }, keep: Vec::new() }, b"data");
        let (mut ours, theirs) = (Ranges::of([write(10)].iter()), Ranges::of([write(1_000_000)].iter()));
        ours.merge(&theirs.objects(), &theirs.encode());
        ours.merge(&[other], &[]);
        let items = ours.changes.take().items;
        assert_eq!((&items[&file].data[..], &items[&other].data[..]), (&[(10, 14), (1_000_000, 1_000_004)][..], &[WHOLE][..]));
    }

    #[test]
    fn only_changed_names_are_compared_unless_a_brick_does_not_tell_them() {
        let unlink = RepOp::Fop { fop: Fop::Unlink { parent: Gfid::ROOT, name: "name".into() }, keep: Vec::new() };
        let theirs = Ranges::of([Recent::of(vec![Gfid::ROOT], &unlink, b"")].iter());
        let merged = |payload: &[u8]| {
            let mut ours = Ranges::of([].iter());
            ours.merge(&theirs.objects(), payload);
            let (plan, names) = ours.changes.take_with_names();
            (plan.items[&Gfid::ROOT].names, names.len())
        };
        assert_eq!(merged(&theirs.encode()), (false, 1));
        let earlier: BTreeMap<Gfid, Vec<Range>> = postcard::from_bytes(&theirs.encode()).unwrap();
        assert_eq!(merged(&postcard::to_vec(&earlier).unwrap()), (true, 0));
    }
}
