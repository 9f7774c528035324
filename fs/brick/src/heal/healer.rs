//! The healer as its caller sees it: a plan in, calls out, answers in.

use super::calls::{HealCall, HealResult};
use super::cx::Cx;
use super::leg::Leg;
use super::task::{Task, Work};
use super::wire::Wire;
use brickraft_copy::Counts;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Bucket, Errno, Gfid};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Which brick is right.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The local brick is; the remote one is changed.
    Push,
    /// The remote brick is; the local one is changed.
    Pull,
}

/// What of one object is to be made equal. Its existence, kind, attributes and extended attributes always are; of a
/// directory its place too.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealItem {
    /// Of a directory: its names, and the objects behind them where the target lacks them.
    pub names: bool,
    /// Of a directory: only add names that the target lacks, take none away, and leave its attributes. For damage where
    /// nothing says which side is right: push and pull one after the other make the union.
    pub merge: bool,
    /// Of a file: ranges of data, as (start, end), sorted and apart. Size and holes are made equal with them.
    pub data: Vec<(u64, u64)>,
}

impl HealItem {
    /// A directory's missing names, both ways (see `merge`).
    #[must_use]
    pub const fn union() -> Self {
        Self { names: true, merge: true, data: Vec::new() }
    }

    /// Everything of an object.
    #[must_use]
    pub fn whole() -> Self {
        Self { names: true, merge: false, data: vec![(0, u64::MAX)] }
    }
}

/// Single names, by their directory.
pub(crate) type ChangedNames = BTreeMap<Gfid, BTreeSet<Bytes>>;

/// What a heal covers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealPlan {
    /// Buckets, ascending: everything in them, what only the target has included.
    pub buckets: Vec<Bucket>,
    /// Single objects, of other buckets.
    pub items: BTreeMap<Gfid, HealItem>,
    /// Objects without a name that the source keeps since they are open: no bucket lists them. The target has them
    /// without a name then, until it is told to keep them ([`HealStore::heal_orphan`](super::HealStore::heal_orphan)).
    pub nameless: Vec<Gfid>,
}

impl HealPlan {
    /// Every bucket.
    #[must_use]
    pub fn full() -> Self {
        Self { buckets: (0..=u16::MAX).map(Bucket).collect(), ..Self::default() }
    }

    /// Some buckets.
    pub fn buckets(buckets: impl IntoIterator<Item = Bucket>) -> Self {
        let mut buckets: Vec<_> = buckets.into_iter().collect();
        buckets.sort_unstable();
        buckets.dedup();
        Self { buckets, ..Self::default() }
    }

    /// Single objects, wholly.
    pub fn objects(gfids: impl IntoIterator<Item = Gfid>) -> Self {
        Self { items: gfids.into_iter().map(|g| (g, HealItem::whole())).collect(), ..Self::default() }
    }

    /// Nothing to do.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.buckets.is_empty() && self.items.is_empty()
    }
}

/// The copies besides the source's. By default the target is in sync, and an operation or a verdict explains how it differs.
#[derive(Clone, Copy, Default)]
pub(crate) struct Peers {
    /// The target returns after an absence.
    pub is_target_stale: bool,
    /// A third brick is in sync, and no scrub has compared the source with it.
    pub has_unexamined_copy: bool,
}

/// What is known of the time since the target was in sync.
#[derive(Default)]
pub(crate) struct Absence {
    /// It began when the source's last process ended, so the target has all that was synced until then.
    pub is_restart: bool,
    /// The objects that have changed in it, if that is known.
    pub changed: Option<BTreeSet<Gfid>>,
    /// The plan has all that has changed in it, since it comes from both journals.
    pub is_journaled: bool,
    /// The last operation that the journals covered when the heal began.
    pub last_seq: u64,
}

/// How far a heal is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Buckets (and groups of single objects) done.
    pub units_done: u64,
    /// Left to do.
    pub units_left: u64,
    /// Objects compared.
    pub objects_checked: u64,
    /// Objects that were made or changed.
    pub objects_healed: u64,
    /// Objects removed.
    pub objects_removed: u64,
    /// Names that the source had lost and has again.
    pub objects_restored: u64,
    /// The source has objects without a name.
    pub lost_some: bool,
    /// It failed because the source lost what it was about to take away, and a third brick has to be compared first.
    pub refused: bool,
    /// There was more to remember than there is room for: after this heal another must go over everything.
    pub left_out: bool,
    /// Bytes of file data written to the target.
    pub bytes_sent: u64,
    /// Bytes sent in a second, on average.
    pub rate: u64,
    /// Time left, from the share of units done; `None` before the first is.
    pub left: Option<Duration>,
    /// Objects that could not be made equal: they changed while they were compared (the change set brings them again), or
    /// names outside the plan hold them. Must be 0 after the last round under freeze; otherwise heal more buckets.
    pub unresolved: u64,
}

/// What [`Healer::step`] leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// More local work waits: step again soon (it stopped so that the thread can serve others).
    More,
    /// Waits for answers of the other brick, or for deferred calls.
    Waiting,
    /// Done, or failed: see [`Healer::finished`].
    Finished,
}

/// One heal of one brick from another.
pub struct Healer {
    task: Task,
    counts: Arc<Mutex<Progress>>,
    copied: Arc<Counts>,
    refused: Arc<Mutex<BTreeMap<Gfid, Errno>>>,
    damaged: Arc<Mutex<Vec<Gfid>>>,
    started: Option<Time>,
}

impl Healer {
    /// A heal that has not begun.
    #[must_use]
    pub fn new(direction: Direction, plan: HealPlan) -> Self {
        Self::with_names(direction, plan, ChangedNames::new(), Peers::default())
    }

    /// The same, and it compares `names` too. Their directories must be items of the plan.
    pub(crate) fn with_names(direction: Direction, plan: HealPlan, names: ChangedNames, peers: Peers) -> Self {
        Self::with(direction, plan, names, (peers, Absence::default()), None)
    }

    /// A round for a brick that returns.
    pub(crate) fn of_return(plan: HealPlan, names: ChangedNames, peers: Peers, absence: Absence) -> Self {
        Self::with(Direction::Push, plan, names, (peers, absence), None)
    }

    /// One leg of a full heal of the other brick.
    pub(crate) fn of_leg(leg: Leg, peers: Peers) -> Self {
        Self::with(Direction::Push, HealPlan::default(), ChangedNames::new(), (peers, Absence::default()), Some(leg))
    }

    fn with(direction: Direction, plan: HealPlan, names: ChangedNames, (peers, absence): (Peers, Absence), leg: Option<Leg>) -> Self {
        let (wire, counts) = (Wire::default(), Arc::new(Mutex::new(Progress::default())));
        let mut cx = Cx::new(wire.clone(), direction, plan, counts.clone());
        (cx.peers, cx.absence) = (peers, Arc::new(absence));
        cx.state().names = names;
        let (copied, refused) = (Arc::clone(cx.copied()), Arc::clone(cx.refused()));
        let damaged = Arc::clone(&cx.damaged);
        let work = super::work::run(cx, leg);
        Self { task: Task::new(wire, work), counts, copied, refused, damaged, started: None }
    }

    /// Objects that a brick's disk did not take, or did not give, each with its reason: they differ still, and all others were
    /// made equal. Not all of them when there are very many.
    #[must_use]
    pub fn refused(&self) -> Vec<(Gfid, Errno)> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner).iter().map(|(&g, &e)| (g, e)).collect()
    }

    /// Some of the objects that still contradict their seals at the source. They need a repair once the target is in sync.
    pub(crate) fn damaged(&self) -> Vec<Gfid> {
        super::cx::lock(&self.damaged).clone()
    }

    /// How it ended, once it did. An error is one that the caller must deal with (`EIO`, `ENOSPC` of a brick); see also
    /// [`Healer::refused`].
    #[must_use]
    pub const fn finished(&self) -> Option<Result<(), Errno>> {
        self.task.finished()
    }

    /// How far it is.
    #[must_use]
    pub fn progress(&self, now: Time) -> Progress {
        let mut p = *self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        (p.objects_healed, p.bytes_sent) = (self.copied.objects(), self.copied.bytes());
        let passed = now.since(self.started.unwrap_or(now));
        let micros = u64::try_from(passed.as_micros()).unwrap_or(u64::MAX).max(1);
        p.rate = u64::try_from(u128::from(p.bytes_sent) * 1_000_000 / u128::from(micros)).unwrap_or(u64::MAX);
        p.left = (p.units_done > 0).then(|| {
            let left = u128::from(micros) * u128::from(p.units_left) / u128::from(p.units_done);
            Duration::from_micros(u64::try_from(left).unwrap_or(u64::MAX))
        });
        p
    }
}

impl Work for Healer {
    fn task(&mut self) -> &mut Task {
        &mut self.task
    }

    fn step_or_defer(&mut self, now: Time, local: &mut dyn FnMut(u64, &HealCall) -> Option<HealResult>) -> Step {
        self.started.get_or_insert(now);
        self.task.step(local)
    }
}

/// A heal of single objects, in either direction: the last short round under freeze, or the repair of damage.
#[must_use]
pub fn heal_objects(direction: Direction, items: BTreeMap<Gfid, HealItem>) -> Healer {
    Healer::new(direction, HealPlan { items, ..HealPlan::default() })
}
