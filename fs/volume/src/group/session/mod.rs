//! What a mount must remember so that each operation happens once and open files stay open.

mod resume;

use crate::shared::polling::FAILOVER;
use brickraft_driver as driver;
use brickraft_driver::sync::Mutex;
use brickraft_vocabulary::fop::{Fop, Gfid};
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::key::SessionKey;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A primary that hung up so often is one of the last release: it does not know the question.
const HUNG_UP_MAX: u32 = 3;
/// Longer than a mount keeps renewing its leases, and than its intents take to finish.
const IDLE_AFTER: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) id: u64,
    pub(crate) key: SessionKey,
    state: Mutex<State>,
    /// The cache has answered since the last [`Session::is_idle`].
    was_used: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    last_op: u64,
    under_way: BTreeSet<u64>,
    open: BTreeMap<Gfid, u32>,
    /// The primary that knows this mount, its life (a process that was started anew knows nothing), and the features that it has.
    knows: Option<((BrickId, u64), u64)>,
    /// A primary that hangs up on the question for its features, and how often it did.
    hung_up: ((BrickId, u64), u32),
    /// No server could be told that a file was closed, and none has done anything since.
    cut_off: bool,
    /// The last sign that the group serves: an outcome, or a notice while no attempt is failing.
    alive: Option<Instant>,
    failed: Option<Instant>,
    /// The last operation that [`Session::is_quiet`] has seen, and since when.
    quiet: Option<(u64, Instant)>,
    /// When [`Session::is_idle`] has last found that the cache was used.
    used: Option<Instant>,
    journaled: resume::Journaled,
}

/// The numbers of operations; they count as under way until this is dropped.
#[derive(Debug)]
pub(crate) struct Ticket<'a> {
    op: u64,
    session: &'a Session,
    /// See [`Ticket::opening`].
    opening: Vec<Gfid>,
}

impl Ticket<'_> {
    /// The first one's. The others follow.
    pub(crate) const fn op(&self) -> u64 {
        self.op
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut state = self.session.state.lock().expect("no panic holds it");
        state.under_way.remove(&self.op);
        self.opening.iter().for_each(|gfid| state.count_opening(*gfid, -1));
    }
}

impl Session {
    pub(crate) fn new(key: SessionKey) -> Self {
        Self { id: key.session(), key, state: Mutex::default(), was_used: AtomicBool::default() }
    }

    pub(crate) fn begin(&self, operations: usize) -> Ticket<'_> {
        let mut state = self.state.lock().expect("no panic holds it");
        state.alive.get_or_insert_with(driver::now);
        let op = state.last_op + 1;
        state.last_op += operations as u64;
        state.under_way.insert(op);
        self.reserve_numbers(&mut state);
        Ticket { op, session: self, opening: Vec::new() }
    }

    /// Takes up the numbers of an earlier ticket again. The primary may have forgotten them, if it has had a request since.
    pub(crate) fn repeat(&self, op: u64) -> Ticket<'_> {
        self.state.lock().expect("no panic holds it").under_way.insert(op);
        Ticket { op, session: self, opening: Vec::new() }
    }

    /// All ops up to this one have been answered.
    pub(crate) fn acked(&self) -> u64 {
        let state = self.state.lock().expect("no panic holds it");
        state.under_way.first().map_or(state.last_op, |first| first - 1)
    }

    pub(crate) fn has_requests(&self) -> bool {
        !self.state.lock().expect("no panic holds it").under_way.is_empty()
    }

    /// True when it is in vain to tell the servers that a file was closed.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.state.lock().expect("no panic holds it").cut_off
    }

    /// An attempt has ended, with an outcome or without.
    pub(crate) fn attempted(&self, served: bool) {
        let mut state = self.state.lock().expect("no panic holds it");
        state.failed = (!served).then(driver::now);
        state.alive = served.then(driver::now).or(state.alive);
    }

    pub(crate) fn note_use(&self) {
        self.was_used.store(true, Ordering::Relaxed);
    }

    /// Whether nothing is open, and no operation has begun for [`IDLE_AFTER`]. It has to be asked regularly.
    pub(crate) fn is_quiet(&self) -> bool {
        let state = &mut *self.state.lock().expect("no panic holds it");
        state.quiet.take_if(|(op, _)| *op != state.last_op || !state.under_way.is_empty() || !state.open.is_empty());
        driver::since(state.quiet.get_or_insert((state.last_op, driver::now())).1) >= IDLE_AFTER
    }

    /// The same, and the cache has not answered for as long.
    pub(crate) fn is_idle(&self) -> bool {
        let (is_quiet, mut state) = (self.is_quiet(), self.state.lock().expect("no panic holds it"));
        state.used = self.was_used.swap(false, Ordering::Relaxed).then(driver::now).or(state.used);
        is_quiet && state.used.is_none_or(|used| driver::since(used) >= IDLE_AFTER)
    }

    /// The primary has sent a notice.
    pub(crate) fn heard(&self) {
        let mut state = self.state.lock().expect("no panic holds it");
        state.alive = state.failed.is_none_or(|failed| driver::since(failed) >= FAILOVER).then(driver::now).or(state.alive);
    }

    /// See [`crate::group::lease::LeaseClient::is_stalled`].
    pub(crate) fn is_stalled(&self) -> bool {
        self.state.lock().expect("no panic holds it").alive.is_some_and(|alive| driver::since(alive) >= FAILOVER)
    }

    /// Counts opens that have succeeded, and releases, which the kernel does not repeat. `reached`: a server has answered.
    pub(crate) fn note(&self, fop: &Fop, reached: bool) {
        let mut state = self.state.lock().expect("no panic holds it");
        state.cut_off = !reached;
        match fop {
            Fop::Open { gfid, .. } | Fop::Create { gfid, open: true, .. } => *state.open.entry(*gfid).or_default() += 1,
            Fop::Release { gfid } => {
                if let Some(count) = state.open.get_mut(gfid) {
                    *count -= 1;
                    if *count == 0 {
                        state.open.remove(gfid);
                    }
                }
            }
            _ => {}
        }
        if let Fop::Open { gfid, .. } | Fop::Create { gfid, .. } | Fop::Release { gfid } = fop {
            state.save_open(*gfid);
        }
    }

    /// One entry for each time that a file is open.
    pub(crate) fn open_files(&self) -> Vec<Gfid> {
        let state = self.state.lock().expect("no panic holds it");
        state.open.iter().flat_map(|(gfid, &count)| (0..count).map(|_| *gfid)).collect()
    }

    /// The features of `primary`, once it knows this mount.
    pub(crate) fn features(&self, primary: (BrickId, u64)) -> Option<u64> {
        self.state.lock().expect("no panic holds it").knows.filter(|(known, _)| *known == primary).map(|(_, features)| features)
    }

    pub(crate) fn introduced(&self, primary: (BrickId, u64), features: u64) {
        let mut state = self.state.lock().expect("no panic holds it");
        state.knows = Some((primary, features));
        self.save_session(&mut state);
    }

    pub(crate) fn has_hung_up(&self, primary: (BrickId, u64)) -> bool {
        matches!(self.state.lock().expect("no panic holds it").hung_up, (known, 1..) if known == primary)
    }

    /// `primary` has hung up on the question for its features; true when that is its answer.
    pub(crate) fn hung_up(&self, primary: (BrickId, u64)) -> bool {
        let mut state = self.state.lock().expect("no panic holds it");
        let before = if state.hung_up.0 == primary { state.hung_up.1 } else { 0 };
        state.hung_up = (primary, before + 1);
        before + 1 >= HUNG_UP_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acked_is_below_the_oldest_under_way() {
        let s = Session::new(SessionKey::new([1; 16]));
        let (a, b) = (s.begin(1), s.begin(3));
        assert_eq!(s.acked(), 0);
        drop(a);
        assert_eq!(s.acked(), 1);
        drop(b);
        assert_eq!(s.acked(), 4);
    }

    #[test]
    fn each_life_of_a_primary_is_told_what_is_open() {
        let s = Session::new(SessionKey::new([1; 16]));
        let g = Gfid([3; 16]);
        s.introduced((1, 7), 1);
        s.note(&Fop::Open { gfid: g, flags: 0 }, true);
        s.note(&Fop::Open { gfid: g, flags: 0 }, true);
        s.note(&Fop::Release { gfid: g }, true);
        assert_eq!((s.features((1, 7)), s.features((1, 8)), s.features((2, 7))), (Some(1), None, None));
        assert_eq!(s.open_files(), [g]);
    }

    #[test]
    fn one_that_hangs_up_again_and_again_is_an_older_one() {
        let s = Session::new(SessionKey::new([1; 16]));
        assert!(!s.hung_up((1, 7)) && !s.hung_up((1, 7)) && !s.hung_up((1, 8)), "it may have been the network");
        assert!(!s.hung_up((1, 8)) && s.hung_up((1, 8)));
    }
}
