//! Compares objects with a second brick before a primary first shows them. A lost inode write leaves a valid seal, and an object without
//! a seal cannot show any damage by itself.
//!
//! Afterwards, and for the sealed objects that it has created, a brick notices damage alone: it knows the version of a sealed object, and
//! the digests of any other. The names of a directory without a seal are compared whenever it is opened or listed. Those of a large
//! one take an arbitration, which delays its changes, so each primary does that once: at the end of its first listing.

use crate::heal::{ENTRIES_MAX, HealCall};
use crate::replica::Cx;
use crate::replica::protocol::flight::Op;
use crate::store::seals::{Digests, Fingerprint, SealStore, name_hash};
use brickraft_vocabulary::fop::{Fop, FopResult, Gfid, Reply};
use brickraft_vocabulary::inspection::Inspection;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::lru::Lru;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// They take up to 9 MiB.
const COMPARED_MAX: usize = 1 << 16;

/// What is known of the objects without a seal.
pub struct Compared {
    /// Those that were equal on a second brick: their digests, and the hash of the name that was compared.
    equal: Lru<Gfid, (Digests, u64)>,
    /// The directories that are too large to be listed at once, and whether an arbitration has compared their names.
    large: Lru<Gfid, bool>,
}

impl Default for Compared {
    fn default() -> Self {
        Self { equal: Lru::new(COMPARED_MAX), large: Lru::new(COMPARED_MAX) }
    }
}

impl Compared {
    fn contains(&mut self, (dir, name): (Gfid, &[u8]), copy: &Fingerprint) -> bool {
        self.equal
            .get(copy.gfid)
            .is_some_and(|(digests, entry)| digests == copy.digests && (name.is_empty() || entry == name_hash(name, dir)))
    }

    /// The large directory whose listing ends with this answer, unless its names have been compared.
    pub fn uncompared_listing(&self, query: &Fop, reply: &Reply) -> Option<Gfid> {
        let (Fop::ReadDir { gfid, .. }, Reply::Entries { end: true, .. }) = (query, reply) else { return None };
        (self.large.peek(*gfid) == Some(&false)).then_some(*gfid)
    }

    pub fn note_arbitrated(&mut self, gfid: Gfid) {
        if self.large.peek(gfid).is_some() {
            self.large.put(gfid, true);
        }
    }

    /// Forgets the objects whose attributes or names an operation changes, since the disk may lose that change.
    pub fn note_change(&mut self, op: &Op) {
        let Some(fop) = op.fop().filter(|fop| !matches!(fop, Fop::Write { .. })) else { return };
        op.touches.iter().filter(|gfid| fop.names().all(|(dir, _)| dir != **gfid)).for_each(|gfid| self.equal.remove(*gfid));
    }
}

/// The primary's copies of the objects in one answer. It is the payload of a `PeerMsg::Query`.
#[derive(Debug, Serialize, Deserialize)]
pub struct FirstUse {
    pub object: Gfid,
    /// By their names in `object`, which need fewer disk reads than the index. The empty name stands for `object` itself.
    copies: Vec<(Bytes, Fingerprint)>,
    /// The only copy is a directory, which has to be listed unless its seal has the sum of its names.
    has_names: bool,
}

impl FirstUse {
    /// `None` if all objects in the answer are confirmed, or are not `wanted`. Those without a seal need `compared`.
    pub fn of(
        cx: &mut Cx,
        (query, result): (&Fop, &FopResult),
        mut compared: Option<&mut Compared>,
        wanted: impl Fn(Gfid) -> bool,
    ) -> Option<Self> {
        let may_be_due = cx.group.in_sync.len() > 1 && (compared.is_some() || cx.format_level >= FormatLevel::V5);
        let (seals, itself) = (cx.store.seals().filter(|_| may_be_due)?, &Bytes::new());
        let (object, first, entries) = match (query, result) {
            (Fop::Lookup { name, .. }, Ok(found)) if name == ".." => (found.object()?, (itself, found.object()?), &[][..]),
            (Fop::Lookup { parent, name }, Ok(found)) => (*parent, (name, found.object()?), &[][..]),
            (Fop::ReadDir { gfid, .. }, Ok(Reply::Entries { entries, .. })) => (*gfid, (itself, *gfid), &entries[..]),
            (
                Fop::GetAttr { gfid }
                | Fop::Open { gfid, .. }
                | Fop::GetXattr { gfid, .. }
                | Fop::ListXattr { gfid }
                | Fop::Inspect { gfid, query: Inspection::Stat },
                _,
            ) => (*gfid, (itself, *gfid), &[][..]),
            _ => return None,
        };
        let mut shown: Vec<_> = entries.iter().filter(|entry| entry.attr.is_some()).map(|entry| (&entry.name, entry.gfid)).collect();
        if matches!(query, Fop::ReadDir { plus: true, .. }) && shown.len() < entries.len() && !seals.is_confirmed(object) {
            // The entry of a pointer has the gfid of its target.
            let pointers = entries.iter().filter(|entry| entry.attr.is_none());
            shown.extend(pointers.filter_map(|entry| Some((&entry.name, seals.fingerprint(object, &entry.name)?.gfid))));
        }
        let unconfirmed = shown.into_iter().chain([first]).filter_map(|(name, gfid)| {
            let copy = (!seals.is_confirmed(gfid) && wanted(gfid)).then(|| seals.fingerprint(object, name))??;
            let is_due = copy.is_sealed || compared.as_mut().is_some_and(|compared| !compared.contains((object, name), &copy));
            (copy.gfid == gfid && is_due).then(|| (name.clone(), copy))
        });
        Some(Self { object, copies: unconfirmed.collect(), has_names: false }).filter(|found| !found.copies.is_empty())
    }

    /// `None` unless the query opens or lists a small directory without a seal. A large one is noted. `lookup` may find it.
    pub fn of_names(cx: &mut Cx, compared: &mut Compared, query: &Fop, lookup: Option<&Fop>) -> Option<Self> {
        let (Fop::ReadDir { gfid, .. } | Fop::Open { gfid, .. } | Fop::Inspect { gfid, query: Inspection::Stat }) = *query else {
            return None;
        };
        let seals = cx.store.seals()?;
        let copy =
            (!seals.is_confirmed(gfid)).then(|| seals.fingerprint(gfid, &[]))?.filter(|copy| copy.content.is_none() && !copy.is_sealed)?;
        let Some(names) = seals.sum_of_names(gfid) else {
            let is_compared = compared.large.get(gfid) == Some(true);
            compared.large.put(gfid, is_compared);
            return None;
        };
        let copy = Fingerprint { content: Some(names), ..copy };
        let (object, name) = if let Some(Fop::Lookup { parent, name }) = lookup { (*parent, name.clone()) } else { (gfid, Bytes::new()) };
        Some(Self { object, copies: vec![(name, copy)], has_names: true })
    }

    pub fn encode(&self) -> Bytes {
        postcard::to_vec(self).expect("plain data").into()
    }

    pub fn decode(payload: &[u8]) -> Option<Self> {
        postcard::from_bytes(payload).ok()
    }

    /// What the second brick has to prefetch, if there are names.
    pub fn lookups(&self) -> Option<HealCall> {
        if self.has_names {
            return self.copies.first().map(|(_, copy)| HealCall::Entries { dir: copy.gfid, cookie: 0, max: ENTRIES_MAX as u32 });
        }
        let names = self.copies.iter().map(|(name, _)| name.clone()).filter(|name| !name.is_empty());
        let calls: Vec<_> = names.map(|name| HealCall::Lookup { parent: self.object, name }).collect();
        (!calls.is_empty()).then_some(HealCall::Batch(calls))
    }

    /// This brick's copy of an entry.
    fn own_copy(&self, seals: &mut dyn SealStore, name: &[u8]) -> Option<Fingerprint> {
        let copy = seals.fingerprint(self.object, name)?;
        Some(Fingerprint { content: copy.content.or_else(|| self.has_names.then(|| seals.sum_of_names(copy.gfid))?), ..copy })
    }

    /// At the second brick: the payload of its reply, which has a byte for each copy. It is 1 if the two differ.
    pub fn compare(&self, cx: &mut Cx) -> Bytes {
        let Some(seals) = cx.store.seals() else { return Bytes::new() };
        let differs = |(name, theirs): &(Bytes, Fingerprint)| {
            let equal = self.own_copy(seals, name).filter(|ours| ours.matches(theirs));
            u8::from(equal.inspect(|ours| seals.confirm(ours)).is_none())
        };
        self.copies.iter().map(differs).collect()
    }

    /// At the primary: confirms the objects, except for those that it returns. They differ although no change explains it.
    pub fn conclude(&self, cx: &mut Cx, compared: &mut Compared, reply: &[u8], is_changing: impl Fn(Gfid) -> bool) -> Vec<Gfid> {
        let Some(seals) = cx.store.seals() else { return Vec::new() };
        let mut suspects = Vec::new();
        for (index, (name, ours)) in self.copies.iter().enumerate() {
            let differs = reply.get(index) == Some(&1);
            if differs && !is_changing(ours.gfid) && self.own_copy(seals, name).as_ref() == Some(ours) {
                suspects.push(ours.gfid);
            } else if ours.is_sealed {
                seals.confirm(ours);
            } else if !differs && !compared.contains((self.object, name), ours) {
                compared.equal.put(ours.gfid, (ours.digests, name_hash(name, self.object)));
            }
        }
        suspects
    }
}
