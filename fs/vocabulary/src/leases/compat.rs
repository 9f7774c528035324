//! The leases of released mounts (0.2.0 and 0.3.0) in the table, and the interface that those releases had for it.
//!
//! Such a mount asks for a whole bucket, and returns it as a whole. It gets one only if nothing has to be recalled for that. Its recalls
//! are expensive, so repeated ones cause a back-off.

pub mod objects;

use super::policy::Offer;
use super::registry::{Extent, Member};
use super::{DELIVERY, Footprint, LeaseTable, MARGIN, Parts, Rights, Scope, Ticket};
use crate::fop::{Bucket, Gfid};
use crate::gate::Span;
use crate::wire::LEASE;
use brickraft_driver::collections::HashMap;
use std::time::{Duration, Instant};

/// So many recalls in a row are a bucket that passes from one mount to another and back, not contention.
const FREE_RECALLS: u32 = 2;

#[derive(Debug)]
pub(super) struct Backoff {
    /// The first pause. Each further one is four times as long.
    pause: Duration,
    /// The last recall, and how many there were in a row.
    recalls: HashMap<Bucket, (Instant, u32)>,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { pause: LEASE / 10, recalls: HashMap::default() }
    }
}

impl Backoff {
    /// Advances the back-off, or ends it if the `recalled` leases have lasted long enough to pay for their recall.
    pub fn note<'a>(&mut self, now: Instant, bucket: Bucket, recalled: impl Iterator<Item = &'a Member>) {
        let grants = recalled.filter_map(|member| if let Extent::Whole { granted, .. } = member.extent { Some(granted) } else { None });
        let (count, Some(youngest)) = grants.fold((0, None), |(count, youngest), granted| (count + 1, youngest.max(Some(granted)))) else {
            return;
        };
        let before = self.recalls.remove(&bucket).map_or(0, |(_, times)| times);
        self.recalls.extend((now < youngest + MARGIN * count).then_some((bucket, (now, before.saturating_add(count)))));
    }

    fn is_on(&self, now: Instant, bucket: Bucket) -> bool {
        let pause = |times: u32| times.checked_sub(FREE_RECALLS + 1).map_or(Duration::ZERO, |more| self.pause * 4_u32.pow(more.min(8)));
        self.recalls.get(&bucket).is_some_and(|&(last, times)| now < last + pause(times).min(DELIVERY))
    }

    pub fn expire(&mut self, now: Instant) {
        self.recalls.retain(|_, (last, _)| now < *last + 2 * DELIVERY);
    }
}

impl LeaseTable {
    /// Answers [`Step::Lease`](crate::steps::Step::Lease).
    pub fn grant_bucket(&mut self, now: Instant, session: u64, bucket: Bucket, writes: bool) -> bool {
        let is_cached = writes && self.cached_by_others(now, session, bucket.into()).is_some();
        let is_busy = is_cached || self.in_flight.is_busy(session, bucket) || self.backoff.is_on(now, bucket);
        if is_busy || self.is_barred(bucket) || !self.accepts(now, session, bucket.into()) {
            return false;
        }
        let others = self.registry.members_of(bucket).iter().filter(|member| member.session != session && (writes || member.writes > 0));
        let others: Vec<u64> = others.map(|member| member.session).collect();
        if others.iter().filter_map(|other| self.holders.all.get(other)).any(|holder| holder.listens || holder.is_current(now)) {
            return false;
        }
        others.into_iter().for_each(|other| self.revoke(other, bucket));
        self.registry.join(session, bucket, Extent::Whole { writes, granted: now });
        if writes {
            self.registry.set_written(session, bucket.into(), Some(now));
        }
        true
    }
}

/// What an operation has to do with a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Touched {
    /// Which one.
    pub bucket: Bucket,
    /// It changes something there.
    pub changes: bool,
}

fn footprint(touched: &[Touched], only: Option<Gfid>) -> Footprint {
    let mut footprint = Footprint::default();
    for &Touched { bucket, changes } in touched {
        let scope = only.map_or(Scope::from(bucket), |gfid| gfid.moved_to(bucket).into());
        footprint.insert(scope, &if changes { Rights::ALL } else { Rights::read(Parts::ALL) });
    }
    footprint
}

/// A [`LeaseTable`] whose sessions return whole buckets. Servers no longer use it.
#[derive(Debug, Default)]
pub struct Leases {
    table: LeaseTable,
    changes: Vec<((u64, Bucket, Option<Gfid>), Ticket)>,
}

#[allow(missing_docs, reason = "each method calls the documented one of `LeaseTable`")]
impl Leases {
    #[must_use]
    pub fn with_pause(pause: Duration) -> Self {
        let mut leases = Self::default();
        leases.table.backoff.pause = pause;
        leases
    }

    pub fn listens(&mut self, session: u64, listens: bool) {
        if listens { self.table.connected(session, "") } else { self.table.holders.entry(session).listens = false }
    }

    pub fn suspend(&mut self, session: u64) {
        self.table.suspend(session);
    }

    pub fn disconnected(&mut self, now: Instant, session: u64) {
        self.table.disconnected(now, session);
    }

    #[must_use]
    pub const fn lent(&self) -> usize {
        self.table.registry.members
    }

    pub fn renew(&mut self, session: u64, until: Instant) -> u64 {
        self.table.renew(session, until)
    }

    pub fn tidy(&mut self, now: Instant) {
        self.table.expire(now);
    }

    pub fn void(&mut self) {
        self.table.void();
    }

    pub fn leave(&mut self, session: u64) {
        self.table.leave(session);
    }

    pub fn ask(&mut self, now: Instant, session: u64, bucket: Bucket, writes: bool) -> bool {
        self.table.grant_bucket(now, session, bucket, writes)
    }

    #[must_use]
    pub fn offers_objects(&self, now: Instant, bucket: Bucket) -> bool {
        self.table.backoff.is_on(now, bucket)
    }

    pub fn ask_object(&mut self, now: Instant, session: u64, gfid: Gfid) -> bool {
        let (mut ticket, offer) = (self.table.ticket(session), Offer { used: Rights::read(Parts::ALL), size: None });
        self.table.in_flight.begin_asking(&mut ticket);
        let is_granted = self.offers_objects(now, gfid.bucket()) && self.table.grant_object(now, &ticket, gfid, &offer, false).is_some();
        self.table.finish(ticket);
        is_granted
    }

    pub fn reclaim(&mut self, now: Instant, session: u64, buckets: &[Bucket]) {
        self.table.reclaim(now, session, buckets);
    }

    pub fn changes(&mut self, session: u64, bucket: Bucket) {
        self.begin_change(session, bucket, None);
    }

    pub fn changed(&mut self, session: u64, bucket: Bucket) {
        self.end_change(session, bucket, None);
    }

    pub fn begin_change(&mut self, session: u64, bucket: Bucket, only: Option<Gfid>) {
        let mut ticket = self.table.ticket(session);
        self.table.in_flight.announce(&mut ticket, &footprint(&[Touched { bucket, changes: true }], only));
        self.changes.push(((session, bucket, only), ticket));
    }

    pub fn end_change(&mut self, session: u64, bucket: Bucket, only: Option<Gfid>) {
        if let Some((_, ticket)) = self.changes.extract_if(.., |(change, _)| *change == (session, bucket, only)).next() {
            self.table.finish(ticket);
        }
    }

    #[must_use]
    pub fn concern(&self, session: u64, changes: bool) -> bool {
        self.table.may_conflict(session, changes)
    }

    pub fn clear(&mut self, now: Instant, session: u64, touched: &[Touched]) -> Option<Instant> {
        self.clear_for(now, session, touched, None)
    }

    pub fn clear_for(&mut self, now: Instant, session: u64, touched: &[Touched], only: Option<Gfid>) -> Option<Instant> {
        let mut ticket = self.table.ticket(session);
        let wait = self.table.resolve(now, &mut ticket, &footprint(touched, only));
        self.table.finish(ticket);
        wait.map(|wait| wait.until)
    }

    pub fn recall(&mut self, _now: Instant, session: u64) {
        self.table.recall_all(session);
    }

    pub fn bar(&mut self, spans: Vec<Span>) -> Vec<Touched> {
        self.table.bar(spans).into_iter().map(|bucket| Touched { bucket, changes: true }).collect()
    }

    pub fn news(&mut self) -> Vec<u64> {
        self.table.news()
    }

    #[must_use]
    pub fn asked_back(&self, session: u64) -> Vec<Bucket> {
        let scopes = self.table.holders.all.get(&session).into_iter().flat_map(|holder| holder.pending.keys());
        let mut buckets: Vec<Bucket> = scopes.map(|scope| scope.bucket).collect();
        buckets.dedup();
        buckets
    }

    pub fn answered(&mut self, session: u64, buckets: &[Bucket]) {
        self.given_back(session, &self.asked_back(session).into_iter().filter(|bucket| buckets.contains(bucket)).collect::<Vec<_>>());
    }

    pub fn still_cached(&mut self, session: u64, buckets: &[Bucket], until: Instant) {
        buckets.iter().for_each(|bucket| self.table.still_cached(session, (*bucket).into(), until));
    }

    pub fn given_back(&mut self, session: u64, buckets: &[Bucket]) {
        buckets.iter().for_each(|bucket| self.table.returned(session, *bucket));
    }
}

#[cfg(test)]
mod tests;
