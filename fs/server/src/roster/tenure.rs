//! The roster's life while the brick is the primary: it is loaded, reviewed periodically, and its changes are committed.

use super::RosterState;
use super::holds::record_holds;
use super::members::Roster;
use super::store::{RETRY_INTERVAL, REVOCATION_PREFIX, member_prefix};
use crate::brick::BrickServer;
use crate::leases::LeaseManager;
use brickraft_brick::replica::{ReplicaError, ReplicaEvent};
use brickraft_driver::now;
use brickraft_driver::task::{self, Guard};
use brickraft_vocabulary::leases::MARGIN;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::wire::NOTICE;
use std::cell::RefMut;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The time between two reviews.
const REVIEW_INTERVAL: Duration = MARGIN.saturating_mul(2);

pub(super) struct Tenure {
    since: Instant,
    epoch: u64,
    reviewed: Instant,
    /// The brick has proposed another primary, which may be serving already.
    is_handing_over: bool,
    /// How many reads of the revocations were asked for, and how many of those are done.
    reads: (u64, u64),
    /// The volume was upgraded, and these are yet to be [adopted](Roster::adopt).
    upgraded: Vec<(u64, bool)>,
    _tasks: [Guard; 3],
}

impl RosterState {
    fn tenure(&self) -> Option<RefMut<'_, Tenure>> {
        RefMut::filter_map(self.tenure.borrow_mut(), Option::as_mut).ok()
    }

    pub(super) fn tenure_start(&self) -> Option<Instant> {
        Some(self.tenure()?.since)
    }

    /// See [`Roster::has_absentees`].
    pub(crate) fn has_absentees(&self) -> bool {
        self.get().is_some_and(|roster| roster.has_absentees())
    }

    /// Waits until a primary knows its roster.
    pub(crate) async fn loaded(&self) -> Result<(), ReplicaError> {
        self.wait(NOTICE, || self.get().is_some() || self.tenure().is_none()).await
    }

    /// Reads the revocations of other groups again, before buckets arrive from them.
    pub(crate) async fn reload(&self) -> Result<(), ReplicaError> {
        let wanted = self.tenure().map_or(0, |mut tenure| {
            tenure.reads.0 += 1;
            tenure.reads.0
        });
        self.wait(5 * NOTICE, || self.tenure().is_none_or(|tenure| tenure.reads.1 >= wanted)).await
    }

    /// The brick proposes another primary, or that proposal has failed.
    pub(crate) fn set_handing_over(&self, is_on: bool) {
        self.tenure().into_iter().for_each(|mut tenure| tenure.is_handing_over = is_on);
        self.get().into_iter().filter(|_| is_on).for_each(|mut roster| roster.stop_extending_all());
    }

    /// Does what is due with the store, or waits for work. `None`: the store has failed.
    async fn synchronize(&self, leases: &LeaseManager) -> Option<()> {
        let ((store, heartbeats), (since, (wanted, done))) = (self.store.get()?, self.tenure().map(|tenure| (tenure.since, tenure.reads))?);
        let Some(batch) = self.get().map(|roster| roster.queue.batch()) else {
            let (members, revoked) = tokio::join!(biased; store.read(member_prefix(store.group())), store.read(REVOCATION_PREFIX.into()));
            let mut roster = Roster::new(store.clone(), heartbeats.clone(), &members?, since);
            roster.revocations.merge(&mut roster.queue, revoked?, None);
            let upgraded = std::mem::take(&mut self.tenure()?.upgraded);
            leases.update(|table| roster.adopt(now(), table, &upgraded, self.timeout.get()));
            self.roster.replace(Some(roster));
            return Some(());
        };
        if wanted > done {
            let records = store.read(REVOCATION_PREFIX.into()).await?;
            let roster = &mut *self.get()?;
            roster.revocations.merge(&mut roster.queue, records, Some(store.group()));
            self.tenure()?.reads.1 = wanted;
        } else if let count @ 1.. = batch.len() {
            store.commit(batch).await.then_some(())?;
            self.get()?.queue.confirm(count);
        } else {
            self.work.notified().await;
        }
        Some(())
    }
}

impl BrickServer {
    /// Begins or ends the tenure, as the configuration and the brick's state require.
    pub(crate) fn follow_tenure(&self) {
        let (state, epoch) = (&self.roster, self.config.borrow().epoch);
        let level = self.core(|core| core.format_level()).filter(|_| self.config.borrow().primary == self.id);
        let is_due = level >= Some(FormatLevel::V5);
        let is_upgrade = state.has_timed_leases.replace(level.is_some() && !is_due);
        // Another brick may have been the primary in an epoch that was skipped.
        if state.tenure.borrow_mut().take_if(|tenure| !is_due || epoch > tenure.epoch + 1).is_some() {
            state.roster.take().into_iter().for_each(|roster| self.leases.release(|table| roster.abandon(now(), table)));
            self.hold_records(|records| records.reset(false));
            state.progress.notify_waiters();
        }
        if let Some(((store, heartbeats), server)) = state.store.get().filter(|_| is_due).zip(self.me.upgrade()) {
            let mut tenure = state.tenure.borrow_mut();
            let tenure = tenure.get_or_insert_with(|| {
                self.hold_records(|records| records.reset(true));
                let holds = task::spawn(record_holds(server.clone(), store.clone())).guard();
                let upgraded = if is_upgrade { self.sessions.borrow().active() } else { Vec::new() };
                let _tasks = [holds, task::spawn(synchronize(server.clone())).guard(), task::spawn(review(server)).guard()];
                Tenure { since: now(), epoch, reviewed: now(), is_handing_over: false, reads: (0, 0), upgraded, _tasks }
            });
            tenure.is_handing_over &= std::mem::replace(&mut tenure.epoch, epoch) == epoch;
            heartbeats.set_epoch(epoch);
        }
    }

    /// Whether it is certain that no other brick serves the group.
    pub(super) fn may_grant(&self) -> bool {
        self.roster.tenure().is_some_and(|tenure| !tenure.is_handing_over && self.clock.now() < self.node_lease.until(tenure.epoch))
            && self.core(|core| core.snapshots()?.tenure()).flatten().is_some()
    }

    /// Expires silent members, and has those renew whose terms have changed.
    pub(crate) fn review_roster(&self) {
        let (now, state) = (now(), &self.roster);
        state.channels.borrow_mut().retain(|_, channel| channel.strong_count() > 0);
        let has_absentees = state.has_absentees();
        self.core(|core| core.set_lock_expiry(state.timeout.get().expiry(), has_absentees));
        let Some(mut roster) = state.get() else { return };
        let elapsed = state.tenure().map_or(Duration::ZERO, |mut tenure| now - std::mem::replace(&mut tenure.reviewed, now));
        if elapsed >= NOTICE || !self.may_grant() {
            roster.excuse_silence(now, elapsed);
        }
        let review = self.leases.update(|table| roster.review(now, table, |session| self.terms(session, false)));
        if roster.queue.last() > roster.queue.committed {
            state.work.notify_one();
        }
        drop(roster);
        if review.has_lapses {
            self.leases.release(|_| ());
        }
        review.must_renew.into_iter().for_each(|session| state.ask_to_renew(session));
        for session in review.alive {
            self.snapshots.writers.renewed(session, self.leases.table().host(session));
            self.deliver(ReplicaEvent::SessionAlive(session));
        }
    }
}

async fn synchronize(server: Rc<BrickServer>) {
    loop {
        match server.roster.synchronize(&server.leases).await {
            Some(()) => server.roster.progress.notify_waiters(),
            None => task::sleep(RETRY_INTERVAL).await,
        }
    }
}

async fn review(server: Rc<BrickServer>) {
    loop {
        task::sleep(REVIEW_INTERVAL).await;
        server.review_roster();
    }
}
