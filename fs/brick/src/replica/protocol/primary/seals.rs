//! Keeps requests from using objects that contradict their seals. Such a request runs again after the repair.

use super::Primary;
use crate::replica::guards::snapshots::{markers::deleted_markers, names_hidden};
use crate::replica::paths::Names;
use crate::replica::verify::{access, confirm::Asked, confirm::Purpose, confirm::SUSPECTS_MAX, first_use::FirstUse};
use crate::replica::{ClientRequest, Cx, ReplicaError};
use crate::store::seals::{Evidence, SealCall, SealReturn};
use crate::touches::{is_change, named_objects};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, FopResult, Gfid, Reply};
use brickraft_vocabulary::inspection::Inspection;
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::snapshot::{layout::MARKERS, record};

/// The objects of a request that are damaged. `behind`: those whose names it removes or moves.
pub(super) fn broken_objects(cx: &mut Cx, fop: &Fop, behind: &[Attr]) -> Vec<Gfid> {
    // A directory that has lost its names would be taken for an empty one.
    let dirs = behind.iter().filter(|attr| attr.kind == FileKind::Dir).map(|attr| (attr.gfid, true));
    let uses_object = fop.names().next().is_none() && !matches!(fop, Fop::Fsync { .. } | Fop::Lookup { .. });
    let is_thorough = matches!(fop, Fop::Open { .. } | Fop::ListXattr { .. } | Fop::Inspect { .. });
    let objects = named_objects(fop).filter(|_| uses_object).map(|gfid| (gfid, is_thorough));
    let mut broken: Vec<_> =
        objects.chain(dirs).filter(|&(gfid, is_thorough)| cx.has_broken_seal(gfid, is_thorough)).map(|(gfid, _)| gfid).collect();
    // Readers of snapshots open the directories of versions, where a lost name would look like an unchanged object.
    if let Fop::Open { gfid, .. } | Fop::Inspect { gfid, query: Inspection::Stat } = *fop {
        broken.extend(cx.has_wrong_names(gfid).then_some(gfid));
    }
    broken
}

/// Those that a lookup or a listing has just come across. Their directory follows, since an entry may have the wrong gfid.
/// `checks_names`: the directory's names are verified too.
pub(super) fn broken_entries(cx: &mut Cx, fop: &Fop, checks_names: bool) -> Vec<Gfid> {
    let mut broken = cx.take_broken_seals();
    let (Fop::Lookup { parent: dir, .. } | Fop::ReadDir { gfid: dir, .. }) = *fop else { return Vec::new() };
    let count = broken.len();
    broken.retain(|gfid| *gfid == dir || cx.has_broken_seal(*gfid, false));
    let has_wrong_names = checks_names && cx.has_wrong_names(dir);
    broken.extend((broken.len() < count || has_wrong_names).then_some(dir));
    broken
}

/// The directories of a change in which the lookup of its names has just met a gfid that may be wrong.
pub(super) fn broken_parents(cx: &mut Cx, fop: &Fop) -> Vec<Gfid> {
    let mut broken = cx.take_broken_seals();
    broken.retain(|gfid| fop.names().any(|(dir, _)| dir == *gfid));
    broken
}

/// Whether a name that a change has not found may come back with another brick.
pub(super) fn may_have_lost_name(cx: &mut Cx, fop: &Fop) -> bool {
    cx.awaits_second_copy() && fop.names().any(|(dir, _)| cx.has_wrong_names(dir))
}

/// A mount's request has not found an object, and no second brick can confirm that. Returns whether the object had only lost its gfid or
/// its entry in the index, and has that back or gets it when the brick is opened again.
pub(super) fn find_again(cx: &mut Cx, r: &ClientRequest) -> bool {
    let needs_object =
        is_change(&r.fop) || matches!(r.fop, Fop::Open { .. } | Fop::ReadDir { .. } | Fop::ReadLink { .. } | Fop::ListXattr { .. });
    if !needs_object || cx.group.in_sync.len() > 1 || cx.format_level < FormatLevel::V5 || r.fence == UNCACHED {
        return false;
    }
    // Both restore what they find.
    let restores = |cx: &mut Cx, gfid| inspect(cx, gfid).is_some() || Names::default().parent_of(cx, gfid).is_some();
    named_objects(&r.fop).any(|gfid| cx.attr(gfid).is_err() && (!cx.check_intact() || (restores(cx, gfid) && cx.attr(gfid).is_ok())))
}

fn inspect(cx: &mut Cx, gfid: Gfid) -> Option<Evidence> {
    let Ok(SealReturn::Evidence(found)) = cx.store.seals()?.execute(&SealCall::Inspect { gfid, lists: false }) else { return None };
    Some(found)
}

fn has_seal(cx: &mut Cx, gfid: Gfid) -> bool {
    inspect(cx, gfid).is_some_and(|found| found.seal.is_some())
}

/// Whether a lookup has found a pointer that nothing verifies, and that its mount is about to remove if it leads nowhere.
pub(super) fn is_unverified_pointer(cx: &mut Cx, r: &ClientRequest, result: &FopResult) -> bool {
    matches!(*result, Ok(Reply::Pointer { pointer, .. }) if r.fence == UNCACHED && cx.group.in_sync.len() > 1 && !has_seal(cx, pointer))
}

impl Primary {
    /// Asks this brick's disk outside the order. `None`: that has met damage, which is being repaired.
    /// `checks_absence`: a failed lookup is verified by its directory's seal, as any lookup among versions is.
    pub fn query_verified(&mut self, cx: &mut Cx, fop: &Fop, checks_absence: bool) -> Option<FopResult> {
        if named_objects(fop).any(|gfid| self.repairs.is_suspect(gfid)) {
            return None;
        }
        cx.take_broken_seals();
        let mut result = access::query_with_sizes(cx, fop);
        let needs_check = names_hidden(fop) || (checks_absence && matches!(result, Err(Errno::ENOENT)));
        let checks_names = matches!(fop, Fop::Lookup { .. }) && needs_check && !self.confirmer.hints.never_existed(fop);
        let mut broken = [broken_entries(cx, fop, checks_names), broken_objects(cx, fop, &[])].concat();
        if let (&Fop::ReadLink { gfid }, Err(Errno::ENOENT)) = (fop, &result) {
            // A lookup has just found it, so the index has lost it.
            broken.push(gfid);
        }
        broken.retain(|gfid| self.repairs.undecided.is_worth_repairing(*gfid));
        if !broken.is_empty() && self.repairs.has_room() {
            self.repairs.queue_suspects(cx, &broken, false, None);
        }
        let is_too_long = access::damaged_entry(cx, fop, &result).is_some();
        let is_known = !is_too_long && !self.repairs.undecided.forbids(fop) && self.repairs.undecided.censor(fop, &mut result);
        (broken.is_empty() && (!is_too_long || cx.awaits_second_copy())).then_some(if is_known { result } else { Err(record::DAMAGED) })
    }

    /// Only a second brick shows that a list of snapshots without a seal has lost or deleted one. So it is judged before this primary uses it.
    pub(super) fn compare_markers(&mut self, cx: &mut Cx) -> bool {
        let is_due = self.is_serving() && cx.group.in_sync.len() > 1 && !std::mem::replace(&mut self.has_compared_markers, true);
        let is_queued = is_due && cx.format_level >= FormatLevel::V4 && cx.lacks_seal(MARKERS);
        if is_queued {
            // Requests wait for the directory, so it comes last.
            let links = deleted_markers(cx).into_iter().take(SUSPECTS_MAX);
            self.repairs.queue_suspects(cx, &links.chain([MARKERS]).collect::<Vec<_>>(), false, None);
        }
        self.guards.snapshots.awaits_comparison = self.restart.is_waiting() || self.repairs.is_suspect(MARKERS);
        is_queued
    }

    /// Has the damaged markers of snapshots judged. Those without a good copy are used as they are, unless a brick may return with one.
    pub(super) fn repair_markers(&mut self, cx: &mut Cx) {
        let repairs = &mut self.repairs;
        self.guards.snapshots.damaged_markers.retain(|&gfid| {
            // Judged alone, a copy without a seal would win.
            if cx.awaits_second_copy() && !has_seal(cx, gfid) {
                return true;
            }
            if !repairs.is_suspect(gfid) && repairs.undecided.is_worth_repairing(gfid) {
                repairs.queue_suspects(cx, &[gfid], false, None);
                return true;
            }
            repairs.is_suspect(gfid) || repairs.undecided.awaits_names(gfid)
        });
    }

    /// Whether `fop` is a lookup whose entry may lead to the wrong object, for all that the seals have shown.
    pub(super) fn has_unverified_name(&self, cx: &mut Cx, fop: &Fop) -> bool {
        let (Fop::Lookup { parent, name }, 2..) = (fop, cx.group.in_sync.len()) else { return false };
        name != ".." && !self.confirmer.hints.is_new(*parent) && cx.store.seals().is_some_and(|seals| seals.has_unchecked_names(*parent))
    }

    /// A large directory without a seal whose names must be compared before this answer ends its listing.
    pub fn uncompared_listing(&self, cx: &mut Cx, query: &Fop, reply: &Reply) -> Option<Gfid> {
        self.confirmer.compared.uncompared_listing(query, reply).filter(|dir| cx.group.in_sync.len() > 1 && cx.lacks_seal(*dir))
    }

    /// Has a second brick confirm the objects in an answer, if it is their first use. Returns whether it has taken charge of the request.
    pub(super) fn compares_first(&mut self, cx: &mut Cx, r: &ClientRequest, result: &FopResult, asked: Asked) -> bool {
        // What has changed since this request's comparison must not delay it for ever.
        let compared = (asked != Asked::Objects).then_some(&mut self.confirmer.compared);
        let is_wanted = |gfid| self.repairs.undecided.is_worth_repairing(gfid);
        let Some(copies) = FirstUse::of(cx, (&r.fop, result), compared, is_wanted) else { return false };
        let (peer, probe) = (cx.others()[0], Fop::GetAttr { gfid: copies.object });
        self.confirmer.probe(cx, &mut self.pipeline, peer, probe, Purpose::FirstUse { request: r.clone(), copies });
        true
    }

    /// Whether a file whose blocks could not be repaired should be judged as a whole. Its size and checksums may be older ones.
    pub(super) fn may_have_lost_inode_write(&self, cx: &mut Cx, gfid: Gfid) -> bool {
        let is_possible = cx.group.in_sync.len() > 1 && self.repairs.has_room() && self.repairs.undecided.is_worth_repairing(gfid);
        is_possible && cx.store.seals().is_some_and(|seals| !seals.is_confirmed(gfid))
    }

    /// `fop` waits for this brick's disk. If a comparison is going to follow, the other disk should read at the same time.
    pub(super) fn prefetch_at_second_brick(&mut self, cx: &mut Cx, fop: &Fop) {
        if matches!(fop, Fop::ReadDir { cookie: 0, plus: true, .. } | Fop::Lookup { .. })
            && let Some(&peer) = cx.others().first()
        {
            self.confirmer.probe(cx, &mut self.pipeline, peer, fop.clone(), Purpose::Prefetch);
        }
    }

    /// Whether a mount removes a dangling pointer whose copies have tied. The other copy wins instead.
    fn removes_good_pointer(&mut self, cx: &mut Cx, r: &ClientRequest) -> bool {
        let (Fop::Leave { gfid, .. }, UNCACHED, 2..) = (&r.fop, r.fence, cx.group.in_sync.len()) else { return false };
        if self.repairs.undecided.contains(*gfid)
            && cx.attr(*gfid).is_ok_and(|attr| attr.kind == FileKind::Symlink)
            && self.repairs.undecided.note_dangling(*gfid)
        {
            self.repairs.queue_suspects(cx, &[*gfid], false, None);
        }
        self.repairs.undecided.is_dangling(*gfid) && self.repairs.is_suspect(*gfid)
    }

    /// Returns whether it has taken charge of the request.
    pub(super) fn repairs_first(&mut self, cx: &mut Cx, r: &ClientRequest, mut broken: Vec<Gfid>) -> bool {
        broken.retain(|gfid| self.repairs.undecided.is_worth_repairing(*gfid));
        if self.repairs.undecided.forbids(&r.fop) || self.removes_good_pointer(cx, r) {
            self.pipeline.end_request(r);
            cx.refuse(r, ReplicaError::Errno(Errno::EIO));
        } else if broken.is_empty() {
            return false;
        } else if !self.repairs.has_room() || !cx.check_intact() {
            self.pipeline.busy(cx, r);
        } else if matches!(r.fop, Fop::ReadDir { gfid, cookie: 1.., .. } if broken.contains(&gfid) && has_seal(cx, gfid)) {
            // The seal may have shown that the earlier pages lacked a name.
            self.repairs.queue_suspects(cx, &broken, false, None);
            cx.refuse(r, ReplicaError::Errno(Errno::EIO));
        } else {
            self.repairs.queue_suspects(cx, &broken, false, Some(r.clone()));
        }
        true
    }
}
