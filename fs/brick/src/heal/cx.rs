//! What the parts of a heal share: the way to both bricks, the plan, the counts, and what is still to be looked at.

use super::calls::{HealCall, HealReturn, NameEntry, ObjectInfo, Place, STRANGER, Signature};
use super::healer::{Absence, ChangedNames, Direction, HealPlan, Peers, Progress};
use super::judge::Permit;
use super::leg::Span;
use super::loss::Restored;
use super::seals::inspect;
use super::wire::{self, Side, Wire};
use crate::store::seals::Evidence;
use brickraft_copy::{Copier, Counts, Purpose};
use brickraft_vocabulary::fop::{Attr, Errno, Gfid};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Most directories that are remembered as being in their place.
const VERIFIED_MAX: usize = 1 << 18;
/// After so many objects that could not be copied no more are tried: what goes on is listing, and removing, which makes room.
pub(super) const REFUSED_MAX: usize = 1024;

/// Most objects of each kind in [`State`]. What does not fit is left to another heal ([`Progress::left_out`]).
pub(super) const OBJECTS_MAX: usize = 1 << 17;

#[derive(Default)]
pub(super) struct State {
    /// Directories of the target whose parent and name are the source's. Such a one is only ever moved to limbo, so a
    /// chain of them is a chain of the source and has no cycle.
    pub verified: BTreeSet<Gfid>,
    /// Single names that are still to be compared.
    pub names: ChangedNames,
    /// Directories whose times must be restored at the end.
    pub touched: BTreeSet<Gfid>,
    /// Objects outside the plan to look at; true: wholly (the target did not have it).
    pub extra: BTreeMap<Gfid, bool>,
    /// Objects that the target has got for a name or a place. They are still empty, whatever their seals say.
    pub unfilled: BTreeSet<Gfid>,
    /// The directories in `extra` that the target did not have before this heal.
    pub created_dirs: BTreeSet<Gfid>,
    /// Directories that the source has got back, and that are unfinished until their names are back too.
    pub unfinished_dirs: BTreeSet<Gfid>,
    /// Objects that have vanished while they were healed, and are looked at once more.
    retried: BTreeSet<Gfid>,
    /// Objects that only the target has.
    pub gone: BTreeSet<Gfid>,
    /// Names that the source lost: the object, the directory that they were in, the name.
    pub lost: BTreeSet<(Gfid, Gfid, NameEntry)>,
    /// Names that the source lacks although the seals of their directories count them.
    pub missed_by_seal: BTreeSet<(Gfid, NameEntry)>,
    /// Names that it has although they do not.
    pub unknown_to_seal: BTreeSet<(Gfid, NameEntry)>,
    /// The source's damaged directories from which a directory is to be moved, and whether their names have been compared since.
    pub reviewed: BTreeMap<Gfid, bool>,
    /// The source's directories whose names were corrected, with the sum of those names. Their seals follow at the end.
    pub corrected: BTreeMap<Gfid, u64>,
    /// The source has a directory whose imbalance no set of names has explained.
    pub has_unexplained_names: bool,
    /// The source's directories whose names were copied although they contradict their seals.
    pub unbalanced: BTreeSet<Gfid>,
    /// Its files that are being copied although they are longer than recorded.
    pub unconfirmed_sizes: BTreeSet<Gfid>,
    /// Some of the source's files that had no name when they were compared.
    pub nameless: BTreeSet<Gfid>,
    /// The source's directories that are being compared whole, once they are verified.
    pub listed: BTreeMap<Gfid, Evidence>,
}

#[derive(Clone)]
pub(super) struct Cx {
    pub wire: Wire,
    copier: Copier,
    pub source: Side,
    pub target: Side,
    pub plan: Arc<HealPlan>,
    /// Limits the plan's buckets to one leg of a pass.
    pub span: Span,
    pub peers: Peers,
    /// The two bricks are in sync, so any difference is damage.
    pub is_repair: bool,
    pub absence: Arc<Absence>,
    /// See [`super::Healer::damaged`].
    pub damaged: Arc<Mutex<Vec<Gfid>>>,
    pub restored: Restored,
    state: Arc<Mutex<State>>,
    counts: Arc<Mutex<Progress>>,
    /// Objects that a brick's disk did not take or give, and why.
    refused: Arc<Mutex<BTreeMap<Gfid, Errno>>>,
}

pub(super) fn lock<T>(m: &Mutex<T>) -> MutexGuard<'_, T> {
    m.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Cx {
    pub fn new(wire: Wire, direction: Direction, plan: HealPlan, counts: Arc<Mutex<Progress>>) -> Self {
        let (source, target) = match direction {
            Direction::Push => (Side::Local, Side::Remote),
            Direction::Pull => (Side::Remote, Side::Local),
        };
        let copier = Copier::new(wire.clone(), source, Purpose::Heal);
        Self {
            wire,
            copier,
            source,
            target,
            plan: Arc::new(plan),
            span: Span::default(),
            peers: Peers::default(),
            is_repair: false,
            absence: Arc::default(),
            damaged: Arc::default(),
            restored: Restored::default(),
            state: Arc::default(),
            counts,
            refused: Arc::default(),
        }
    }

    /// Overwrites the target.
    pub const fn copier(&self, _: Permit) -> &Copier {
        &self.copier
    }

    /// A clone whose copier stops, and leaves the object to another attempt, once the source loses an inode write of it.
    /// The end that a file loses in that way would be copied as a hole.
    pub fn until_write_is_lost(&self, gfid: Gfid) -> Self {
        async fn check(cx: Arc<Cx>, gfid: Gfid) -> Result<(), Errno> {
            if inspect(&cx, cx.source, gfid, false).await?.has_lost_write {
                cx.look_at(gfid, true);
                return Err(Errno::ESTALE);
            }
            Ok(())
        }
        let cx = Arc::new(self.clone());
        Self { copier: self.copier.guarded_by(move || Box::pin(check(Arc::clone(&cx), gfid))), ..self.clone() }
    }

    /// Overwrites the source.
    pub fn reverse_copier(&self, _: Permit) -> Copier {
        Copier::new(self.wire.clone(), self.target, Purpose::Heal)
    }

    pub const fn copied(&self) -> &Arc<Counts> {
        self.copier.counts()
    }

    /// See [`Copier::signature`].
    pub async fn signature(&self, side: Side, attr: &Attr) -> Result<Option<Signature>, Errno> {
        self.copier.signature(side, attr).await
    }

    /// See [`Copier::content_sum`].
    pub async fn content_sum(&self, side: Side, gfid: Gfid, size: u64) -> Result<u128, Errno> {
        self.copier.content_sum(side, gfid, size).await
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub fn counts(&self) -> MutexGuard<'_, Progress> {
        lock(&self.counts)
    }

    pub fn refused(&self) -> &Arc<Mutex<BTreeMap<Gfid, Errno>>> {
        &self.refused
    }

    /// As [`Cx::tolerate`], but what the disk refuses is noted for this object, and holds up no other. (What is refused for the sake
    /// of something lost ends the heal.)
    pub fn set_aside(&self, gfid: Gfid, result: Result<(), Errno>) -> Result<(), Errno> {
        if let Err(e) = self.tolerate(result) {
            if self.counts().refused {
                return Err(e);
            }
            lock(&self.refused).entry(gfid).or_insert(e);
        }
        Ok(())
    }

    /// Must precede a repair of the source from a stale target. It ends the heal if another brick may have a newer copy.
    pub fn require_all_current_copies(&self) -> Result<(), Errno> {
        self.counts().refused |= self.peers.has_unexamined_copy;
        if self.peers.has_unexamined_copy { Err(Errno::EBUSY) } else { Ok(()) }
    }

    /// Whether the target was in sync at a restart, and the object has not changed since.
    pub fn is_current_at_target(&self, gfid: Gfid) -> bool {
        self.absence.is_restart && self.is_unchanged(gfid)
    }

    /// Whether no operation has changed the object since the target was in sync.
    pub fn is_unchanged(&self, gfid: Gfid) -> bool {
        match &self.absence.changed {
            Some(changed) => !changed.contains(&gfid),
            None => self.absence.is_journaled && !self.planned(gfid) && !self.plan.items.contains_key(&gfid),
        }
    }

    pub fn note_damaged(&self, gfid: Gfid) {
        let mut damaged = lock(&self.damaged);
        damaged.truncate(REFUSED_MAX - 1);
        damaged.push(gfid);
    }

    /// So many were refused that no more are to be copied.
    pub fn gives_up(&self) -> bool {
        lock(&self.refused).len() >= REFUSED_MAX
    }

    pub async fn ask(&self, call: HealCall) -> Result<HealReturn, Errno> {
        self.wire.call(self.source, call).await
    }

    pub async fn tell(&self, call: HealCall) -> Result<HealReturn, Errno> {
        self.wire.call(self.target, call).await
    }

    pub async fn stats(&self, side: Side, gfids: Vec<Gfid>) -> Result<Vec<Option<ObjectInfo>>, Errno> {
        let count = gfids.len();
        let stats = wire::stats(self.wire.call(side, HealCall::Stat { gfids }).await?)?;
        if stats.len() == count { Ok(stats) } else { Err(wire::PROTOCOL) }
    }

    pub async fn stat(&self, side: Side, gfid: Gfid) -> Result<Option<ObjectInfo>, Errno> {
        let stat = async |side| Ok(self.stats(side, vec![gfid]).await?.pop().flatten());
        let (found, other) = (stat(side).await, if side == self.source { self.target } else { self.source });
        if found == Err(Errno::EIO)
            && let Ok(Some(ObjectInfo { place: Some(Place::At { parent, name }), .. })) = stat(other).await
        {
            // A lookup restores a directory's damaged index entry.
            let _ = self.wire.call(side, HealCall::Lookup { parent, name }).await;
            return stat(side).await;
        }
        found
    }

    /// Whether the plan or a later leg reaches the whole object anyway.
    pub fn planned(&self, gfid: Gfid) -> bool {
        self.plan.buckets.binary_search(&gfid.bucket()).is_ok() || self.span.ends_before(gfid)
    }

    pub fn look_at(&self, gfid: Gfid, whole: bool) {
        if gfid == STRANGER || (gfid == Gfid::ROOT && !whole) {
            return;
        }
        let mut state = self.state();
        if state.extra.len() < OBJECTS_MAX || state.extra.contains_key(&gfid) {
            *state.extra.entry(gfid).or_default() |= whole;
        } else {
            self.counts().left_out = true;
        }
    }

    /// As [`Cx::look_at`], for a directory that the target has just got.
    pub fn look_at_created(&self, dir: Gfid) {
        self.look_at(dir, true);
        let mut state = self.state();
        if state.extra.contains_key(&dir) {
            state.created_dirs.insert(dir);
        }
    }

    pub fn note_unfilled(&self, gfid: Gfid) {
        let mut state = self.state();
        if state.unfilled.len() < OBJECTS_MAX {
            state.unfilled.insert(gfid);
        }
    }

    pub fn is_first_retry(&self, gfid: Gfid) -> bool {
        let mut state = self.state();
        let has_room = state.retried.len() < OBJECTS_MAX;
        self.counts().left_out |= !has_room;
        has_room && state.retried.insert(gfid)
    }

    /// Once all else is equal: nothing may lie in it any more.
    pub fn remove_later(&self, gfid: Gfid) {
        let mut state = self.state();
        if state.gone.len() < OBJECTS_MAX {
            state.gone.insert(gfid);
        } else {
            self.counts().left_out = true;
        }
    }

    pub fn touch(&self, dir: Gfid) {
        self.state().touched.insert(dir);
    }

    pub fn touch_place(&self, place: Option<&Place>) {
        if let Some(Place::At { parent, .. }) = place {
            self.touch(*parent);
        }
    }

    pub fn verified(&self, dir: Gfid) {
        let mut state = self.state();
        if state.verified.len() >= VERIFIED_MAX {
            state.verified.clear();
        }
        state.verified.insert(dir);
    }

    pub fn healed(&self) {
        self.copier.counts().add_object();
    }

    /// An object that changed while it was looked at is not a failure of the heal: the change set brings it up again.
    /// What the disk refuses is.
    pub fn tolerate(&self, result: Result<(), Errno>) -> Result<(), Errno> {
        const RACES: [Errno; 7] =
            [Errno::ENOENT, Errno::EEXIST, Errno::ENOTDIR, Errno::EISDIR, Errno::EINVAL, Errno::ENOTEMPTY, Errno::ESTALE];
        match result {
            Err(e) if RACES.contains(&e) => {
                self.counts().unresolved += 1;
                Ok(())
            }
            other => other,
        }
    }
}
