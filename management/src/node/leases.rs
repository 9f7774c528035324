//! Leases at work ([`brickraft_vocabulary::leases`]): before a mount's operation goes to its brick, whoever relies on what it touches has given that
//! back. Mounts are asked on their connections for notices.

use super::bricks::Bricks;
use super::guests::Stay;
use brickraft_brick::replica::{BrickId, changes, touched as touched_by};
use brickraft_vocabulary::fop::{Bucket, Fop, Gfid};
use brickraft_vocabulary::gate::Gate;
use brickraft_vocabulary::leases::{Leases, Touched};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// A change that nobody waits for any more is over by then.
const LINGERS: Duration = Duration::from_secs(10);

/// The leases on the bricks of this server.
#[derive(Default)]
pub(super) struct Lender {
    bricks: RefCell<BTreeMap<BrickId, Leases>>,
    /// Who listens.
    ears: RefCell<HashMap<(BrickId, u64), Rc<Notify>>>,
    /// Something was given back.
    given_back: Notify,
    /// Changes whose end nobody has seen, and when they count as over.
    lingering: RefCell<Vec<(Instant, Change)>>,
}

/// Where an operation changes something.
#[derive(Clone, Debug)]
struct Change {
    brick: BrickId,
    session: u64,
    buckets: BTreeSet<Bucket>,
}

/// An operation that nobody else's lease is in the way of, while it is carried out.
pub(super) struct Passage {
    lender: Rc<Lender>,
    change: Option<Change>,
}

impl Passage {
    /// Nobody else gets a lease on the bucket until the end.
    fn changes(&mut self, (brick, session): (BrickId, u64), bucket: Bucket) {
        let change = self.change.get_or_insert_with(|| Change { brick, session, buckets: BTreeSet::new() });
        if change.buckets.insert(bucket) {
            self.lender.with(brick, |leases| leases.changes(session, bucket));
        }
    }

    /// It was carried out, or never will be.
    pub(super) fn ends(mut self) {
        if let Some(change) = self.change.take() {
            self.lender.changed(&change);
        }
    }
}

impl Drop for Passage {
    fn drop(&mut self) {
        if let Some(change) = self.change.take() {
            self.lender.lingering.borrow_mut().push((Instant::now() + LINGERS, change));
        }
    }
}

/// Listens for one session.
pub(super) struct Ear {
    lender: Rc<Lender>,
    whose: (BrickId, u64),
    rings: Rc<Notify>,
}

impl Ear {
    /// Returns when something is asked back.
    pub(super) async fn rings(&self) {
        self.rings.notified().await;
    }

    pub(super) fn asked_back(&self) -> Vec<Bucket> {
        let (brick, session) = self.whose;
        self.lender.with(brick, |leases| leases.asked_back(session))
    }

    pub(super) fn given_back(&self, buckets: &[Bucket]) {
        let (brick, session) = self.whose;
        self.lender.with(brick, |leases| leases.answered(session, buckets));
        self.lender.given_back.notify_waiters();
    }
}

impl Drop for Ear {
    fn drop(&mut self) {
        let (brick, session) = self.whose;
        let mut ears = self.lender.ears.borrow_mut();
        // It may listen on a new connection already.
        if ears.get(&self.whose).is_some_and(|rings| Rc::ptr_eq(rings, &self.rings)) {
            ears.remove(&self.whose);
            self.lender.with(brick, |leases| leases.listens(session, false));
            // Its leases end sooner now.
            self.lender.given_back.notify_waiters();
        }
    }
}

impl Lender {
    fn with<T>(&self, brick: BrickId, work: impl FnOnce(&mut Leases) -> T) -> T {
        work(self.bricks.borrow_mut().entry(brick).or_default())
    }

    /// A session can be asked for its leases from now on.
    pub(super) fn listen(self: &Rc<Self>, brick: BrickId, session: u64) -> Ear {
        let rings = Rc::<Notify>::default();
        self.ears.borrow_mut().insert((brick, session), rings.clone());
        self.with(brick, |leases| leases.listens(session, true));
        // Something may have been asked back before.
        rings.notify_one();
        Ear { lender: self.clone(), whose: (brick, session), rings }
    }

    /// A session relies on its leases until then. Their term.
    pub(super) fn renew(&self, brick: BrickId, session: u64, until: Instant) -> u64 {
        self.with(brick, |leases| leases.renew(session, until))
    }

    /// See [`Leases::reclaim`].
    pub(super) fn reclaim(&self, brick: BrickId, session: u64, buckets: &[Bucket]) {
        self.with(brick, |leases| leases.reclaim(Instant::now(), session, buckets));
        self.ring(brick);
    }

    /// See [`Leases::void`].
    pub(super) fn void(&self, brick: BrickId) {
        self.bricks.borrow_mut().entry(brick).and_modify(Leases::void);
        self.given_back.notify_waiters();
    }

    /// A session is over.
    pub(super) fn leave(&self, brick: BrickId, session: u64) {
        self.with(brick, |leases| leases.leave(session));
        self.given_back.notify_waiters();
    }

    /// Gives a lease, if nobody is in its way.
    pub(super) fn lend(&self, brick: BrickId, session: u64, bucket: Bucket, writes: bool) -> bool {
        self.with(brick, |leases| leases.ask(Instant::now(), session, bucket, writes))
    }

    /// Ends what is over by now. To be called now and then.
    pub(super) fn tidy(&self) {
        let now = Instant::now();
        self.bricks.borrow_mut().values_mut().for_each(|leases| leases.tidy(now));
        let over: Vec<_> = self.lingering.borrow_mut().extract_if(.., |(at, _)| *at <= now).collect();
        over.iter().for_each(|(_, change)| self.changed(change));
    }

    /// How many leases a brick has lent.
    pub(super) fn lent(&self, brick: BrickId) -> usize {
        self.bricks.borrow().get(&brick).map_or(0, Leases::lent)
    }

    fn changed(&self, change: &Change) {
        self.with(change.brick, |leases| change.buckets.iter().for_each(|bucket| leases.changed(change.session, *bucket)));
    }

    /// Tells who has something to give back.
    fn ring(&self, brick: BrickId) {
        for asked in self.with(brick, Leases::news) {
            if let Some(rings) = self.ears.borrow().get(&(brick, asked)) {
                rings.notify_one();
            }
        }
    }

    /// Asks a session for all its leases.
    pub(super) fn recall(&self, brick: BrickId, session: u64) {
        self.with(brick, |leases| leases.recall(Instant::now(), session));
        self.ring(brick);
    }

    /// Waits until nobody else relies on what these operations of a session touch.
    pub(super) async fn clear(
        self: &Rc<Self>,
        (bricks, stay): (&Bricks, &Stay),
        (brick, session): (BrickId, u64),
        fops: impl Iterator<Item = &Fop> + Clone,
    ) -> Passage {
        let mut passage = Passage { lender: self.clone(), change: None };
        loop {
            let touched = self.touched((bricks, stay), (brick, session), fops.clone());
            touched.iter().filter(|touched| touched.changes).for_each(|touched| passage.changes((brick, session), touched.bucket));
            // A holder's changes may have put other objects behind the names.
            if !self.wait((brick, session), &touched).await {
                return passage;
            }
        }
    }

    fn touched<'a>(
        &self,
        (bricks, stay): (&Bricks, &Stay),
        (brick, session): (BrickId, u64),
        fops: impl Iterator<Item = &'a Fop> + Clone,
    ) -> Vec<Touched> {
        let mut touched: Vec<Touched> = Vec::new();
        let mut note = |bucket, changes| match touched.iter_mut().find(|known| known.bucket == bucket) {
            Some(known) => known.changes |= changes,
            None => touched.push(Touched { bucket, changes }),
        };
        for fop in fops.clone() {
            let look = |question: &Fop| {
                let matters = self.with(brick, |leases| leases.concern(session, changes(fop)));
                if matters { bricks.with_core(brick, |core, _, _| core.look(question)).flatten() } else { None }
            };
            touched_by(fop, look).into_iter().for_each(|touched| note(touched.bucket, touched.changes));
        }
        let all = fops.clone().any(changes);
        if self.with(brick, |leases| leases.concern(session, all)) && stay.is_mover() {
            // It looks again once all is closed: at what is on its way nobody has a lease then.
            touched.retain(|touched| touched.changes);
        }
        if let Some(gate) = fops.clone().find_map(next_gate).filter(|_| stay.is_mover()) {
            let spans = gate.closed.into_iter().chain(gate.gone).collect();
            touched.extend(self.with(brick, |leases| leases.bar(spans)));
        }
        touched
    }

    /// Waits for the leases that are in the way; false if there were none.
    async fn wait(&self, (brick, session): (BrickId, u64), touched: &[Touched]) -> bool {
        let mut has_waited = false;
        loop {
            // Made before the look, it misses nothing.
            let given_back = self.given_back.notified();
            let Some(over) = self.with(brick, |leases| leases.clear(Instant::now(), session, touched)) else { return has_waited };
            has_waited = true;
            self.ring(brick);
            tokio::select! {
                () = given_back => {}
                () = tokio::time::sleep_until(over.into()) => {}
            }
        }
    }
}

/// The gate that a mover is about to put in place.
fn next_gate(fop: &Fop) -> Option<Gate> {
    match fop {
        Fop::Symlink { parent: Gfid::FAR, target, .. } => std::str::from_utf8(target).ok()?.parse().ok(),
        _ => None,
    }
}
