//! The objects of which no copy in sync is known to be right. They are judged again by the next scrub, or when the bricks change.

use super::arbitration::Outcome;
use crate::replica::paths::paths;
use crate::replica::{BrickId, Cx};
use crate::store::NO_GOOD_COPY;
use crate::store::no_good_copy::{IN_SYNC, OF_METADATA, ON_FULL_DISK};
use crate::touches::named_objects;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Fop, FopResult, Gfid, Reply};
use brickraft_vocabulary::inspection::Inspection;
use brickraft_vocabulary::pointer::parse_far_name;
use brickraft_vocabulary::snapshot::layout::is_hidden;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Beyond this number the list starts over.
const OBJECTS_MAX: usize = 1 << 16;
/// Objects that are reported by their paths at one time. The others are only counted.
pub const NAMED_MAX: usize = 16;

/// After this time a reported path is looked up again. A good file may have taken the name.
pub const PATHS_VALID_FOR: Duration = Duration::from_secs(1);

/// For so long an object that was found intact starts no other repair. A foreign file with its gfid would do that for ever.
const INTACT_FOR: Duration = Duration::from_secs(2);

/// The line that follows the paths, if `count` objects are too many to name.
pub fn report_unnamed(count: usize) -> Option<String> {
    (count > NAMED_MAX)
        .then(|| format!("{NO_GOOD_COPY}: {} more, which are named as the others are removed or repaired", count - NAMED_MAX))
}

/// Whether it is one of the group's own directories, or a part of a snapshot's versions.
pub fn is_internal(gfid: Gfid) -> bool {
    gfid.is_per_group() || is_hidden(gfid)
}

/// A name in `FAR` contains its object's gfid. So the loss of another one need not fail all subtrees of the group.
fn is_self_evident(parent: Gfid, name: &[u8], found: &FopResult) -> bool {
    parent == Gfid::FAR && parse_far_name(name).is_some_and(|(gfid, _)| found.as_ref().ok().and_then(Reply::object) == Some(gfid))
}

/// Whether a lookup in `FAR` has found another object than its name says.
pub fn is_misnamed(fop: &Fop, found: &FopResult) -> bool {
    let (Fop::Lookup { parent: Gfid::FAR, name }, Ok(Reply::Attr(attr))) = (fop, found) else { return false };
    parse_far_name(name).is_some_and(|(gfid, _)| gfid != attr.gfid)
}

#[derive(Default)]
pub struct Undecided {
    objects: BTreeMap<Gfid, Outcome>,
    named: BTreeMap<Gfid, String>,
    named_at: Time,
    intact: BTreeMap<Gfid, Time>,
    /// The brick whose copy the operator has chosen. That holds for the object's next arbitration.
    chosen: BTreeMap<Gfid, BrickId>,
    /// Pointers in doubt whose copy on this brick leads nowhere.
    dangling: BTreeSet<Gfid>,
}

impl Undecided {
    pub fn record(&mut self, cx: &mut Cx, gfid: Gfid, outcome: Outcome) {
        if self.objects.len() >= OBJECTS_MAX {
            *self = Self::default();
        }
        self.intact.extend((outcome == Outcome::Intact).then_some((gfid, cx.now)));
        self.chosen.remove(&gfid);
        if matches!(outcome, Outcome::Intact | Outcome::Settled) {
            self.objects.remove(&gfid);
            self.dangling.remove(&gfid);
        } else if self.objects.insert(gfid, outcome).is_none() && self.named.len() < NAMED_MAX {
            let path = paths(cx, &[gfid]).concat();
            let what = if matches!(outcome, Outcome::Unverified | Outcome::DataInDoubt | Outcome::LacksRoom { is_readable: true }) {
                ""
            } else {
                "; reads fail"
            };
            cx.note_damage(format!("{path}: no checksum shows which copy is correct{what}"));
        }
        self.refresh(cx);
    }

    /// Forgets the reported objects that were deleted, and reports another one.
    pub fn refresh(&mut self, cx: &mut Cx) {
        self.intact.retain(|_, since| cx.now.since(*since) < INTACT_FOR);
        for gfid in self.named.keys().filter(|gfid| cx.is_discarded(**gfid)) {
            self.objects.remove(gfid);
        }
        self.named.retain(|gfid, _| self.objects.contains_key(gfid));
        if cx.now.since(self.named_at) >= PATHS_VALID_FOR {
            let gfids: Vec<_> = self.named.keys().copied().collect();
            (self.named, self.named_at) = (gfids.iter().copied().zip(paths(cx, &gfids)).collect(), cx.now);
        }
        let next = self.objects.keys().find(|gfid| !self.named.contains_key(gfid)).filter(|_| self.named.len() < NAMED_MAX);
        self.named.extend(next.map(|gfid| (*gfid, paths(cx, &[*gfid]).concat())));
    }

    /// Has all of them judged again.
    pub fn reset(&mut self) {
        *self = Self { chosen: std::mem::take(&mut self.chosen), ..Self::default() };
    }

    /// `volume check --repair` has dealt with the names that `FAR` has lost.
    pub fn confirm_far(&mut self, cx: &Cx) {
        self.chosen.extend((self.objects.get(&Gfid::FAR) == Some(&Outcome::Unverified)).then_some((Gfid::FAR, cx.brick)));
    }

    /// The objects whose attributes or names the operator may choose, or only the one that is reported as `path`.
    pub fn choosable(&self, path: Option<&str>) -> Vec<Gfid> {
        let is_meant = |gfid: &Gfid| {
            path.is_none_or(|path| self.named.get(gfid).is_some_and(|named| named == path) || path == format!("<gfid:{gfid}>"))
        };
        // A choice that has found no room is not settled either.
        let is_open = |outcome: &Outcome| matches!(outcome, Outcome::Unverified | Outcome::AttributesInDoubt | Outcome::LacksRoom { .. });
        let in_doubt = self.objects.iter().filter(|(_, outcome)| is_open(outcome));
        in_doubt.map(|(gfid, _)| *gfid).filter(|gfid| !is_internal(*gfid) && is_meant(gfid)).collect()
    }

    pub fn choose(&mut self, gfid: Gfid, source: BrickId) {
        self.chosen.insert(gfid, source);
    }

    pub fn chosen(&self, gfid: Gfid) -> Option<BrickId> {
        self.chosen.get(&gfid).copied()
    }

    /// Whether a choice of the operator is still to be carried out.
    pub fn has_choices(&self) -> bool {
        self.chosen.keys().any(|gfid| !is_internal(*gfid))
    }

    /// A mount removes a pointer because it leads nowhere. Returns whether that is new evidence against one of several copies.
    pub fn note_dangling(&mut self, pointer: Gfid) -> bool {
        self.objects.get(&pointer) == Some(&Outcome::Unreadable) && self.dangling.insert(pointer)
    }

    pub fn is_dangling(&self, gfid: Gfid) -> bool {
        self.dangling.contains(&gfid)
    }

    pub fn gfids(&self) -> impl Iterator<Item = Gfid> {
        self.objects.keys().copied()
    }

    pub fn contains(&self, gfid: Gfid) -> bool {
        self.objects.contains_key(&gfid)
    }

    pub fn is_worth_repairing(&self, gfid: Gfid) -> bool {
        !self.contains(gfid) && !self.intact.contains_key(&gfid)
    }

    fn hides_attributes(&self, gfid: Gfid) -> bool {
        matches!(self.objects.get(&gfid), Some(Outcome::AwaitsCopy | Outcome::AttributesInDoubt))
    }

    /// Whether a brick that is away may have the right attributes or names.
    pub fn awaits_names(&self, dir: Gfid) -> bool {
        matches!(self.objects.get(&dir), Some(Outcome::AwaitsCopy | Outcome::AwaitsNames))
    }

    /// Whether an operation would use something that may be wrong. An unreadable object can still be renamed and removed.
    pub fn forbids(&self, fop: &Fop) -> bool {
        match *fop {
            _ if self.objects.is_empty() => false,
            Fop::Release { .. } | Fop::Fsync { .. } => false,
            // A mount may have acknowledged it already.
            Fop::Write { gfid, .. } | Fop::Append { gfid } if self.objects.get(&gfid) == Some(&Outcome::AttributesInDoubt) => false,
            _ if named_objects(fop).any(|gfid| self.hides_attributes(gfid)) => true,
            // The mover's copy would get a valid seal.
            Fop::Inspect { gfid, query: Inspection::Stat } if self.objects.get(&gfid) == Some(&Outcome::Unverified) => true,
            Fop::Open { gfid, .. }
            | Fop::Read { gfid, .. }
            | Fop::ReadLink { gfid }
            | Fop::Write { gfid, .. }
            | Fop::Append { gfid }
            | Fop::Inspect { gfid, .. } => matches!(
                self.objects.get(&gfid),
                Some(Outcome::Unreadable | Outcome::AwaitsNames | Outcome::LacksRoom { is_readable: false })
            ),
            Fop::GetXattr { gfid, .. } | Fop::ListXattr { gfid } => self.objects.get(&gfid) == Some(&Outcome::Unreadable),
            Fop::ReadDir { gfid, .. } => self.awaits_names(gfid),
            _ => false,
        }
    }

    /// Takes the attributes that may be wrong out of a query's answer. Returns false if all of the answer may be wrong.
    pub fn censor(&self, fop: &Fop, result: &mut FopResult) -> bool {
        match (fop, result) {
            _ if self.objects.is_empty() => {}
            (_, found) if self.contains(Gfid::FAR) && is_misnamed(fop, found) => return false,
            (Fop::Lookup { parent, name }, found) if self.awaits_names(*parent) && !is_self_evident(*parent, name, found) => return false,
            (Fop::Lookup { .. }, Ok(found)) => return !found.object().is_some_and(|gfid| self.hides_attributes(gfid)),
            (_, Ok(Reply::Entries { entries, .. })) => {
                entries.iter_mut().filter(|entry| self.hides_attributes(entry.gfid)).for_each(|entry| entry.attr = None)
            }
            _ => {}
        }
        true
    }

    pub fn reports(&self) -> impl Iterator<Item = String> {
        let named = self.named.iter().map(|(gfid, path)| match self.objects.get(gfid) {
            Some(Outcome::Unverified | Outcome::AttributesInDoubt) => format!("{NO_GOOD_COPY}{OF_METADATA}: {path}"),
            Some(Outcome::AwaitsCopy | Outcome::AwaitsNames) => format!("{NO_GOOD_COPY}{IN_SYNC}: {path}"),
            Some(Outcome::LacksRoom { .. }) => format!("{NO_GOOD_COPY}{ON_FULL_DISK}: {path}"),
            _ => format!("{NO_GOOD_COPY}: {path}"),
        });
        named.chain(report_unnamed(self.objects.len()))
    }
}
