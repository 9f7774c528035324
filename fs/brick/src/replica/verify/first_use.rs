//! Compares objects with a second brick before a primary first shows them, because a lost inode write leaves a valid seal.
//!
//! Afterwards, and for the objects that it has created, a brick knows their versions and notices a lost write alone.

use crate::heal::HealCall;
use crate::replica::Cx;
use crate::store::seals::Fingerprint;
use brickraft_vocabulary::fop::{Fop, FopResult, Gfid, Reply};
use brickraft_vocabulary::inspection::Inspection;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The primary's copies of the objects in one answer. It is the payload of a `PeerMsg::Query`.
#[derive(Debug, Serialize, Deserialize)]
pub struct FirstUse {
    pub object: Gfid,
    /// By their names in `object`, which need fewer disk reads than the index. The empty name stands for `object` itself.
    copies: Vec<(Bytes, Fingerprint)>,
}

impl FirstUse {
    /// `None` if all objects in the answer are confirmed, or are not `wanted`.
    pub fn of(cx: &mut Cx, query: &Fop, result: &FopResult, wanted: impl Fn(Gfid) -> bool) -> Option<Self> {
        let (seals, itself) = (cx.store.seals().filter(|_| cx.group.in_sync.len() > 1)?, &Bytes::new());
        let (object, first, entries) = match (query, result) {
            (Fop::Lookup { parent, name }, Ok(Reply::Attr(attr))) => (*parent, (name, attr.gfid), &[][..]),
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
        let shown = entries.iter().filter(|entry| entry.attr.is_some()).map(|entry| (&entry.name, entry.gfid)).chain([first]);
        let unconfirmed = shown.filter_map(|(name, gfid)| {
            let copy = (!seals.is_confirmed(gfid) && wanted(gfid)).then(|| seals.fingerprint(object, name))??;
            (copy.gfid == gfid).then(|| (name.clone(), copy))
        });
        Some(Self { object, copies: unconfirmed.collect() }).filter(|found| !found.copies.is_empty())
    }

    pub fn encode(&self) -> Bytes {
        postcard::to_allocvec(self).expect("plain data").into()
    }

    pub fn decode(payload: &[u8]) -> Option<Self> {
        postcard::from_bytes(payload).ok()
    }

    /// What the second brick has to prefetch, if there are names.
    pub fn lookups(&self) -> Option<HealCall> {
        let names = self.copies.iter().map(|(name, _)| name.clone()).filter(|name| !name.is_empty());
        let calls: Vec<_> = names.map(|name| HealCall::Lookup { parent: self.object, name }).collect();
        (!calls.is_empty()).then_some(HealCall::Batch(calls))
    }

    /// At the second brick: the payload of its reply, which has a byte for each copy. It is 1 if the two differ.
    pub fn compare(&self, cx: &mut Cx) -> Bytes {
        let Some(seals) = cx.store.seals() else { return Bytes::new() };
        let differs = |(name, theirs): &(Bytes, Fingerprint)| {
            let equal = seals.fingerprint(self.object, name).filter(|ours| ours.matches(theirs));
            u8::from(equal.inspect(|ours| seals.confirm(ours)).is_none())
        };
        self.copies.iter().map(differs).collect()
    }

    /// At the primary: confirms the objects, except for those that it returns. They differ although no change explains it.
    pub fn conclude(&self, cx: &mut Cx, reply: &[u8], is_changing: impl Fn(Gfid) -> bool) -> Vec<Gfid> {
        let Some(seals) = cx.store.seals() else { return Vec::new() };
        let mut suspects = Vec::new();
        for (index, (name, ours)) in self.copies.iter().enumerate() {
            let now = if reply.get(index) == Some(&1) { seals.fingerprint(self.object, name) } else { None };
            if now.as_ref() == Some(ours) && !is_changing(ours.gfid) {
                suspects.push(ours.gfid);
            } else {
                seals.confirm(ours);
            }
        }
        suspects
    }
}
