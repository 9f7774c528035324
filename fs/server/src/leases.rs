//! The lease manager of one brick. Before an operation goes to the core, every conflicting lease is recalled or has expired.
//! [`Leases`] holds the rules; recalls travel on the mounts' notice connections.

use crate::admission::Admission;
use crate::brick::BrickServer;
use crate::sessions::BUCKET_LEASE;
use brickraft_brick::replica::{changes, touched as touched_by};
use brickraft_driver::{now, task};
use brickraft_vocabulary::fop::{Attr, Bucket, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::gate::Gate;
use brickraft_vocabulary::leases::objects::{is_unchanged, sole_change};
use brickraft_vocabulary::leases::{Leases, Touched};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// A change whose outcome nobody waits for any more counts as finished after this long.
const ABANDONED_CHANGE: Duration = Duration::from_secs(10);

/// See the module's text.
#[derive(Default)]
pub(crate) struct LeaseManager {
    leases: RefCell<Leases>,
    /// Wakes the notice connection of each session.
    recall_channels: RefCell<BTreeMap<u64, Rc<Notify>>>,
    /// Notified when a lease was returned or will end sooner.
    released: Notify,
    /// Abandoned changes, each with the time when it counts as finished.
    abandoned: RefCell<Vec<(Instant, Change)>>,
}

/// The buckets that a session's operation changes.
#[derive(Debug, Default)]
struct Change {
    session: u64,
    buckets: BTreeSet<Bucket>,
    /// The object, if it changes only one.
    only: Option<Gfid>,
}

/// Permission to execute an operation. Until it is finished, no other session gets a lease on the buckets that it changes.
pub(crate) struct Permit {
    manager: Rc<LeaseManager>,
    change: Change,
}

impl Permit {
    fn add(&mut self, bucket: Bucket) {
        if self.change.buckets.insert(bucket) {
            self.manager.leases.borrow_mut().begin_change(self.change.session, bucket, self.change.only);
        }
    }

    /// False: it keeps nobody from getting a lease, and need not be finished.
    pub(crate) fn has_changes(&self) -> bool {
        !self.change.buckets.is_empty()
    }

    /// The operation was executed, or never will be.
    pub(crate) fn finish(mut self) {
        self.manager.finish(&std::mem::take(&mut self.change));
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if !self.change.buckets.is_empty() {
            self.manager.abandoned.borrow_mut().push((now() + ABANDONED_CHANGE, std::mem::take(&mut self.change)));
        }
    }
}

/// Carries the recalls for one session.
pub(crate) struct RecallChannel {
    manager: Rc<LeaseManager>,
    session: u64,
    wake: Rc<Notify>,
}

impl RecallChannel {
    /// Returns when there may be new recalls.
    pub(crate) async fn changed(&self) {
        self.wake.notified().await;
    }

    /// The buckets whose leases the session has to return.
    pub(crate) fn pending(&self) -> Vec<Bucket> {
        self.manager.leases.borrow().asked_back(self.session)
    }

    /// See [`Leases::still_cached`].
    pub(crate) fn still_cached(&self, buckets: &[Bucket], time: Duration) {
        self.manager.leases.borrow_mut().still_cached(self.session, buckets, now() + time);
    }

    /// False if the session has opened a newer channel.
    fn is_current(&self) -> bool {
        self.manager.recall_channels.borrow().get(&self.session).is_some_and(|wake| Rc::ptr_eq(wake, &self.wake))
    }

    /// See [`Leases::suspend`].
    pub(crate) fn suspend(self) {
        if self.is_current() {
            self.manager.leases.borrow_mut().suspend(self.session);
        }
    }

    pub(crate) fn returned(&self, buckets: &[Bucket]) {
        self.manager.leases.borrow_mut().answered(self.session, buckets);
        self.manager.released.notify_waiters();
    }
}

impl Drop for RecallChannel {
    fn drop(&mut self) {
        if self.is_current() {
            self.manager.recall_channels.borrow_mut().remove(&self.session);
            self.manager.leases.borrow_mut().disconnected(now(), self.session);
            self.manager.released.notify_waiters();
        }
    }
}

impl LeaseManager {
    pub(crate) fn open_recall_channel(self: &Rc<Self>, session: u64) -> RecallChannel {
        let wake = Rc::<Notify>::default();
        self.recall_channels.borrow_mut().insert(session, wake.clone());
        self.leases.borrow_mut().listens(session, true);
        // Recalls may be pending already.
        wake.notify_one();
        RecallChannel { manager: self.clone(), session, wake }
    }

    /// Renews all leases of a session, and returns their term.
    pub(crate) fn renew(&self, session: u64) -> u64 {
        self.leases.borrow_mut().renew(session, now() + BUCKET_LEASE)
    }

    /// See [`Leases::reclaim`].
    pub(crate) fn reclaim(&self, session: u64, buckets: &[Bucket]) {
        self.leases.borrow_mut().reclaim(now(), session, buckets);
        self.send_recalls();
    }

    /// See [`Leases::void`].
    pub(crate) fn void(&self) {
        self.leases.borrow_mut().void();
        self.released.notify_waiters();
    }

    /// Releases all leases of a session that has ended.
    pub(crate) fn end_session(&self, session: u64) {
        self.leases.borrow_mut().leave(session);
        self.released.notify_waiters();
    }

    /// Grants a lease unless it conflicts with another session.
    pub(crate) fn grant(&self, session: u64, bucket: Bucket, writes: bool) -> bool {
        let is_granted = self.leases.borrow_mut().ask(now(), session, bucket, writes);
        self.send_recalls();
        is_granted
    }

    /// Recalls all leases of a session.
    pub(crate) fn recall_all(&self, session: u64) {
        self.leases.borrow_mut().recall(now(), session);
        self.send_recalls();
    }

    /// Removes expired leases and abandoned changes. To be called periodically.
    pub(crate) fn expire(&self) {
        let now = now();
        self.leases.borrow_mut().tidy(now);
        self.abandoned.borrow_mut().extract_if(.., |(at, _)| *at <= now).for_each(|(_, change)| self.finish(&change));
    }

    pub(crate) fn count(&self) -> usize {
        self.leases.borrow().lent()
    }

    fn finish(&self, change: &Change) {
        change.buckets.iter().for_each(|bucket| self.leases.borrow_mut().end_change(change.session, *bucket, change.only));
    }

    fn send_recalls(&self) {
        let channels = self.recall_channels.borrow();
        self.leases.borrow_mut().news().iter().filter_map(|session| channels.get(session)).for_each(|wake| wake.notify_one());
    }

    /// Whether other sessions hold leases that an operation could conflict with.
    pub(crate) fn may_conflict(&self, session: u64, changes: bool) -> bool {
        self.leases.borrow().concern(session, changes)
    }

    /// Recalls the conflicting leases and waits for them; false if there were none.
    async fn resolve_conflicts(&self, session: u64, touched: &[Touched], only: Option<Gfid>) -> bool {
        let mut has_waited = false;
        loop {
            // Created before the check, so that no notification is missed.
            let released = self.released.notified();
            let Some(expiry) = self.leases.borrow_mut().clear_for(now(), session, touched, only) else { return has_waited };
            has_waited = true;
            self.send_recalls();
            tokio::select! {
                biased;
                () = released => {}
                () = task::sleep_until(expiry) => {}
            }
        }
    }
}

impl BrickServer {
    /// False while another session has locked names there: a mount that cached them would miss how that ends.
    pub(crate) fn may_lease(&self, admission: &Admission, session: u64, bucket: Option<Bucket>) -> bool {
        !admission.squashes() && self.core(|core| core.may_lease(session, bucket)) != Some(false)
    }

    /// Grants an object lease on what `fop` has returned, unless that has changed since.
    pub(crate) fn lease_object(&self, admission: &Admission, session: u64, fop: &Fop, returned: &Attr) -> bool {
        let (gfid, leases) = (returned.gfid, &self.leases.leases);
        // The lease also covers the name in `FAR`.
        let query = if matches!(fop, Fop::Lookup { parent: Gfid::FAR, .. }) { fop } else { &Fop::GetAttr { gfid } };
        let is_offered = leases.borrow().offers_objects(now(), gfid.bucket());
        // Its creator is about to write it. That would recall all objects of this session in the bucket, and start a back-off.
        let is_unwritten = returned.kind == FileKind::File && returned.size == 0 && !matches!(fop, Fop::Create { .. });
        let is_granted = is_offered
            && !is_unwritten
            && self.may_lease(admission, session, Some(gfid.bucket()))
            && matches!(self.core(|core| core.look(query)), Some(Some(Ok(Reply::Attr(attr)))) if is_unchanged(returned, &attr))
            && leases.borrow_mut().ask_object(now(), session, gfid);
        self.leases.send_recalls();
        is_granted
    }

    /// Waits until no other session holds a lease that conflicts with `fops`.
    pub(crate) async fn permit<'a>(&self, admission: &Admission, session: u64, fops: impl Iterator<Item = &'a Fop> + Clone) -> Permit {
        let mut changed = fops.clone().filter(|fop| changes(fop)).map(sole_change);
        let only = changed.next().flatten().filter(|first| changed.all(|next| next == Some(*first)) && !admission.is_mover());
        let mut permit = Permit { manager: self.leases.clone(), change: Change { session, buckets: BTreeSet::new(), only } };
        loop {
            let touched = self.touched(admission, session, fops.clone());
            touched.iter().filter(|touched| touched.changes).for_each(|touched| permit.add(touched.bucket));
            // After a wait, the holder's changes may have put other objects behind the names.
            if !self.leases.resolve_conflicts(session, &touched, only).await {
                return permit;
            }
        }
    }

    fn touched<'a>(&self, admission: &Admission, session: u64, mut fops: impl Iterator<Item = &'a Fop> + Clone) -> Vec<Touched> {
        let mut touched: Vec<Touched> = Vec::new();
        for fop in fops.clone().filter(|fop| self.core(|core| core.is_reclaim_step(fop)) != Some(true)) {
            let look = |query: &Fop| self.leases.may_conflict(session, changes(fop)).then(|| self.core(|core| core.look(query))?)?;
            for new in touched_by(fop, look) {
                match touched.iter_mut().find(|known| known.bucket == new.bucket) {
                    Some(known) => known.changes |= new.changes,
                    None => touched.push(new),
                }
            }
        }
        if self.leases.may_conflict(session, fops.clone().any(changes)) && admission.is_mover() {
            // A rebalance learns of deferred changes from the change log, once its migration barrier has recalled the leases.
            touched.retain(|touched| touched.changes);
        }
        if let Some(barrier) = fops.find_map(new_barrier).filter(|_| admission.is_mover()) {
            touched.extend(self.leases.leases.borrow_mut().bar(barrier.closed.into_iter().chain(barrier.gone).collect()));
        }
        touched
    }
}

/// The migration barrier that `fop` installs, if any.
fn new_barrier(fop: &Fop) -> Option<Gate> {
    match fop {
        Fop::Symlink { parent: Gfid::FAR, target, .. } => std::str::from_utf8(target).ok()?.parse().ok(),
        _ => None,
    }
}
