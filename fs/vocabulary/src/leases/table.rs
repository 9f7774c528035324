//! The primary's lease table. It has no clock and sends nothing: times are arguments, and recalls are polled.
//!
//! A request takes a [`Ticket`], calls [`LeaseTable::resolve`] until it need not wait, [starts](LeaseTable::start), runs, gets its
//! [leases](LeaseTable::grant), and [finishes](LeaseTable::finish).

use super::compat::Backoff;
use super::contention::Contention;
use super::holders::{Holders, Liveness};
use super::in_flight::InFlight;
use super::policy::{self, Offer};
use super::registry::{Extent, OBJECT_LEASES_MAX, Registry};
use super::removals::Removals;
use super::{DELIVERY, Footprint, LeaseRequest, Parts, RANGES_MAX, Recall, Rights, Scope, Ticket};
use crate::fop::{Bucket, Fop, FopResult, Gfid};
use crate::gate::Span;
use crate::wire::LEASE;
use brickraft_driver::collections::HashMap;
use brickraft_driver::mutation::Mutation;
use std::time::{Duration, Instant};

/// A session that has reclaimed leases has this long to open its connection for recalls.
pub(super) const RECLAIM: Duration = LEASE.saturating_mul(10);
/// A writer that has lost that connection has this long to open another. Mounts wait half a second before they try.
pub(super) const RECONNECT: Duration = LEASE.saturating_mul(3);
/// Leases that were not renewed for so long are dropped, even without a conflict.
pub(super) const IDLE_MAX: Duration = LEASE.saturating_mul(1500);
/// Sessions from which an object is recalled because a mount expects to need it.
const GUESS_HOLDERS_MAX: usize = 8;
/// Objects in one notice.
const RECALLS_MAX: usize = 4096;

/// Why a request cannot run yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Wait {
    /// When to try again, unless a lease is returned before.
    pub until: Instant,
    /// An object that it waits for, and the session that holds it.
    pub holder: Option<(Gfid, u64)>,
}

/// The content of one notice: either buckets or objects.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Recalls {
    /// All that the session holds in these.
    pub buckets: Vec<Bucket>,
    /// Single rights.
    pub objects: Vec<Recall>,
    serials: Vec<(Scope, u64)>,
}

/// See the module's text.
#[derive(Debug, Default)]
pub struct LeaseTable {
    pub(super) registry: Registry,
    pub(super) holders: Holders,
    pub(super) in_flight: InFlight,
    /// Returned leases whose data a kernel still caches: until when, and whose, unless they are those of several sessions.
    cached: HashMap<Scope, (Instant, Option<u64>)>,
    /// Buckets that are moving to another group, or have moved.
    barred: Vec<Span>,
    pub(super) backoff: Backoff,
    contention: Contention,
    removals: Removals,
}

/// Sessions.
impl LeaseTable {
    /// A session of this host has opened its connection for recalls.
    pub fn connected(&mut self, session: u64, host: &str) {
        let holder = self.holders.entry(session);
        (holder.listens, holder.is_suspended, holder.host) = (true, false, host.into());
    }

    /// An idle session is about to close that connection. Nobody has to wait for it to reconnect. Its expired leases stay until they
    /// conflict, so that it can renew them and keep its cache.
    pub fn suspend(&mut self, session: u64) {
        self.holders.entry(session).is_suspended = true;
    }

    /// That connection has ended. The mount may still have deferred changes, and reconnect.
    pub fn disconnected(&mut self, now: Instant, session: u64) {
        let holder = self.holders.entry(session);
        holder.listens = false;
        if !holder.is_suspended && self.registry.written_by(session).next().is_some() {
            holder.grace = holder.grace.max(Some(now + RECONNECT));
        }
    }

    /// A session relies on its leases until then. Returns its term: it still has all leases of that term that it has not returned.
    pub fn renew(&mut self, session: u64, until: Instant) -> u64 {
        let holder = self.holders.entry(session);
        holder.until = Some(until);
        holder.term
    }

    /// A session comes from an earlier primary with deferred changes in these buckets. Other mounts wait until it has delivered them,
    /// except where it comes too late and this primary has granted leases already.
    pub fn reclaim(&mut self, now: Instant, session: u64, buckets: &[Bucket]) {
        for &bucket in buckets {
            self.holders.entry(session).grace = Some(now + RECLAIM);
            let is_in_time = self.registry.members_of(bucket).iter().all(|member| member.extent == Extent::Reclaimed);
            if is_in_time && self.registry.has_room_for(session, bucket) {
                self.registry.join(session, bucket, Extent::Reclaimed);
                self.registry.set_written(session, bucket.into(), Some(now));
            }
        }
        if !buckets.is_empty() {
            self.recall_all(session);
        }
    }

    /// Sets the state of a session's grant. Returns its term, as [`Self::renew`] does.
    pub fn set_liveness(&mut self, now: Instant, session: u64, liveness: Liveness) -> u64 {
        let holder = self.holders.entry(session);
        (holder.liveness, holder.until) = (liveness, holder.until.max(Some(now)));
        holder.term
    }

    /// A session has given up leases that this table did not list. Others wait for its deferred changes in these buckets.
    pub fn inherit(&mut self, now: Instant, session: u64, buckets: &[Bucket]) {
        self.set_liveness(now, session, Liveness::Active);
        self.revoke_all(session);
        for &bucket in buckets {
            self.registry.join(session, bucket, Extent::Reclaimed);
            self.registry.set_written(session, bucket.into(), Some(now));
        }
        self.recall_all(session);
    }

    /// Takes all leases of a session, and returns those with a right to write.
    pub fn revoke_session(&mut self, now: Instant, session: u64) -> Vec<Scope> {
        let written = self.registry.written_by(session).map(|(scope, _)| *scope).collect();
        self.set_liveness(now, session, Liveness::Timed);
        self.revoke_all(session);
        written
    }

    /// Whether a request has waited for a session for `limit`, during which that has delivered nothing.
    #[must_use]
    pub fn is_stalled(&self, now: Instant, session: u64, limit: Duration) -> bool {
        let quiet = self.holders.all.get(&session).filter(|holder| holder.delivered.is_none_or(|last| now >= last + limit));
        quiet.is_some_and(|holder| holder.pending.values().filter_map(|pending| pending.waiter).any(|(_, since)| now >= since + limit))
    }

    /// A session has ended.
    pub fn leave(&mut self, session: u64) {
        self.revoke_all(session);
        self.holders.all.remove(&session);
    }

    /// Another brick has become the primary, so no lease counts if this one becomes it again.
    pub fn void(&mut self) {
        self.holders.all.keys().copied().collect::<Vec<_>>().into_iter().for_each(|session| self.revoke_all(session));
    }

    /// Drops expired leases, recalls unused rights to write, and keeps the table within its bounds. To be called periodically.
    pub fn expire(&mut self, now: Instant) {
        self.registry.escalate();
        let unused = if self.registry.object_leases >= OBJECT_LEASES_MAX / 4 { LEASE } else { DELIVERY };
        for session in self.holders.all.keys().copied().collect::<Vec<_>>() {
            let (has_leases, holder) = (self.registry.buckets_of(session).next().is_some(), &self.holders.all[&session]);
            if holder.liveness != Liveness::Timed {
                self.recall_unused(now, session, unused);
            } else if !(holder.listens || holder.is_current(now) || holder.is_suspended && has_leases) {
                self.leave(session);
            } else if has_leases && holder.expiry().is_none_or(|expiry| now >= expiry + IDLE_MAX) {
                self.revoke_all(session);
            } else if holder.listens {
                self.recall_unused(now, session, unused);
            } else if !holder.is_current(now) && self.registry.written_by(session).any(|(scope, _)| scope.object.is_some()) {
                // It cannot be asked for them, and they would stay in the table.
                self.revoke_all(session);
            }
        }
        self.cached.retain(|_, (until, _)| now < *until);
        self.backoff.expire(now);
        self.contention.expire(now);
        self.removals.expire(now);
    }

    /// The number of leases, on buckets and on objects.
    #[must_use]
    pub const fn count(&self) -> usize {
        self.registry.members + self.registry.object_leases
    }

    /// The address of a session's host; empty if it is unknown.
    #[must_use]
    pub fn host(&self, session: u64) -> &str {
        self.holders.all.get(&session).map_or("", |holder| &holder.host)
    }
}

/// Requests.
impl LeaseTable {
    /// False if no operation of this session can conflict with a lease, or none that `changes` nothing.
    #[must_use]
    pub fn may_conflict(&self, session: u64, changes: bool) -> bool {
        self.registry.has_others(session, !changes) || (changes && !self.cached.is_empty())
    }

    /// Whether a session holds a lease on the bucket that can be split. Only then must [`Footprint::created`] be exact.
    #[must_use]
    pub fn has_readers(&self, bucket: Bucket) -> bool {
        self.registry.members_of(bucket).iter().any(|member| member.extent == Extent::Unlisted)
    }

    /// Whether an object must not be recalled for a mere guess: it is contended, many sessions hold it, or another has written it within
    /// a lease period.
    #[must_use]
    pub fn is_in_demand(&self, now: Instant, session: u64, gfid: Gfid) -> bool {
        let readers = || self.registry.members_of(gfid.bucket()).iter().filter(|member| member.extent != Extent::Listed).count();
        let mut others = self.registry.leases_on(gfid).iter().filter(|lease| lease.session != session);
        self.contention.limits_lease(now, session, gfid)
            || self.registry.object(gfid).map_or_else(readers, |object| object.leases.len()) > GUESS_HOLDERS_MAX
            || others.any(|lease| self.registry.last_write(lease.session, gfid).is_some_and(|used| now < used + LEASE))
    }

    /// Whether a session has a lease on this object with a right to write.
    #[must_use]
    pub fn is_writer(&self, session: u64, gfid: Gfid) -> bool {
        self.registry.last_write(session, gfid).is_some()
    }

    /// True if it is certain, at little cost, that a request has to go on waiting.
    #[must_use]
    pub fn still_waits(&self, wait: &Wait) -> bool {
        wait.holder.is_some_and(|(gfid, session)| {
            self.holders.all.get(&session).is_some_and(|holder| {
                holder.listens && !matches!(holder.liveness, Liveness::Lapsed { .. }) && holder.pending.contains_key(&gfid.into())
            })
        })
    }

    /// Begins a request.
    pub fn ticket(&mut self, session: u64) -> Ticket {
        self.in_flight.ticket(session)
    }

    /// Recalls what conflicts with a request, and keeps it from being granted again. `None`: the request may run.
    pub fn resolve(&mut self, now: Instant, ticket: &mut Ticket, footprint: &Footprint) -> Option<Wait> {
        self.in_flight.announce(ticket, footprint);
        let (session, mut wait) = (ticket.session, None);
        if !self.may_conflict(session, !ticket.is_empty()) || Mutation::DropRecall.is_on() {
            return None;
        }
        // The objects that deferred operations could not be resolved to are leased to their own mount.
        for (&scope, used) in footprint.uses.iter().filter(|(scope, _)| scope.object.is_some() || !footprint.is_deferred) {
            let cached =
                (used.writes() && !footprint.guessed.contains(&scope)).then(|| self.cached_by_others(now, session, scope)).flatten();
            let cached = cached.filter(|_| !(footprint.is_deferred && scope.object.is_some_and(|gfid| self.is_writer(session, gfid))));
            wait = wait.max(cached.map(|until| Wait { until, holder: None }));
            let conflicts = self.conflicts(session, scope, used, footprint);
            let is_new = |holder| self.holders.pending(holder, scope.bucket.into()).is_none();
            let recalled = conflicts.iter().filter(|(holder, scope, _)| scope.object.is_none() && is_new(*holder));
            self.backoff.note(now, scope.bucket, recalled.filter_map(|(holder, ..)| self.registry.member(*holder, scope.bucket)));
            if let Some(gfid) = scope.object.filter(|_| !conflicts.is_empty() && !ticket.has_waited) {
                self.note_conflict(now, gfid, conflicts.iter().map(|(holder, ..)| *holder), footprint);
            }
            for (holder, recalled, rights) in conflicts {
                let until = self.recall_for(now, session, holder, recalled, &rights);
                wait = wait.max(until.map(|until| Wait { until, holder: scope.object.map(|gfid| (gfid, holder)) }));
            }
        }
        if wait.is_some() && !std::mem::replace(&mut ticket.has_waited, true) {
            self.in_flight.announce(ticket, footprint);
        }
        wait
    }

    /// A request is about to recall an object from `holders`.
    fn note_conflict(&mut self, now: Instant, gfid: Gfid, holders: impl Iterator<Item = u64>, footprint: &Footprint) {
        if footprint.directories.contains(&gfid) {
            self.contention.note_recall(now, gfid);
        }
        if !footprint.unlinked.contains(&gfid) {
            return;
        }
        let bucket = gfid.bucket();
        for holder in holders.filter(|holder| self.removals.note_recall(now, *holder, bucket)) {
            if self.registry.member(holder, bucket).is_some_and(|member| member.extent == Extent::Unlisted) {
                self.holders.recall(holder, bucket.into(), &Rights::ALL);
                continue;
            }
            // The holder may well be working in the request's own directory.
            for other in self.registry.only_read_by(holder, bucket).filter(|other| !footprint.uses.contains_key(&(*other).into())) {
                self.holders.recall(holder, other.into(), &Rights::ALL);
            }
        }
    }

    /// The sessions whose leases conflict with a use, each with what it has to return.
    fn conflicts(&mut self, session: u64, scope: Scope, used: &Rights, footprint: &Footprint) -> Vec<(u64, Scope, Rights)> {
        let is_new = |gfid| footprint.created.iter().any(|(_, new)| *new == gfid);
        if let Some(gfid) = scope.object.filter(|_| used.writes() && self.has_readers(scope.bucket))
            && (is_new(gfid) || self.registry.object_leases < OBJECT_LEASES_MAX)
        {
            self.registry.split(gfid, is_new(gfid)).is_hot = true;
        }
        let object = scope.object.and_then(|gfid| self.registry.object(gfid));
        // The changes that several mounts bring from an earlier primary do not conflict, and must not wait for each other.
        let has_reclaimed = || self.registry.written_by(session).any(|(scope, _)| scope.object.is_none());
        let members = self.registry.members_of(scope.bucket).iter().filter(|member| match member.extent {
            _ if member.session == session => false,
            Extent::Reclaimed => !(footprint.is_deferred && has_reclaimed()),
            _ if scope.object.is_none() => used.writes() || member.writes > 0,
            _ => member.rights(object.is_some()).is_some_and(|rights| rights.writes() || used.writes()),
        });
        let mut conflicts: Vec<_> = members.map(|member| (member.session, scope.bucket.into(), Rights::ALL)).collect();
        let Some(object) = object else { return conflicts };
        let recalls_readers = used.writes() && !Mutation::KeepObjectLease.is_on();
        for lease in object.leases.iter().filter(|lease| lease.session != session && (recalls_readers || lease.rights.writes())) {
            let conflict = lease.rights.conflict(used);
            if !conflict.is_empty() {
                let is_recalled = self.holders.pending(lease.session, scope).is_some_and(|pending| pending.rights.contains(&conflict));
                conflicts.push((lease.session, scope, if is_recalled { conflict } else { policy::recall(lease, &conflict, object.size) }));
            }
        }
        conflicts
    }

    /// Recalls rights for a `waiter`, and returns when they can be revoked. `None`: they have been.
    fn recall_for(&mut self, now: Instant, waiter: u64, holder: u64, scope: Scope, rights: &Rights) -> Option<Instant> {
        let member = *self.registry.member(holder, scope.bucket)?;
        let used = scope.object.and_then(|gfid| self.registry.last_write(holder, gfid));
        if used.is_some_and(|used| now >= used + LEASE) && self.holders.pending(holder, scope).is_none() {
            // The holder has moved on, and the waiter may go on to the other objects that it has left behind.
            self.recall_unused(now, holder, LEASE);
        }
        let (_, since) = *self.holders.recall(holder, scope, rights).waiter.get_or_insert((waiter, now));
        let deadline = self.holders.entry(holder).deadline(since, member.writes > 0);
        // Nothing is cached under a reclaimed lease, so renewals do not extend it.
        let deadline = if member.extent == Extent::Reclaimed { deadline.min(Some(since + DELIVERY)) } else { deadline };
        let deadline = match self.holders.entry(holder).liveness {
            Liveness::Timed => deadline.filter(|deadline| now < *deadline),
            Liveness::Lapsed { may_have_changes } if !may_have_changes || member.writes == 0 => None,
            // Other leases in the bucket protect deferred changes, but this one does not.
            Liveness::Lapsed { .. } if scope.object.is_some() && used.is_none() => {
                self.registry.remove(holder, scope.object?, &Rights::ALL);
                self.holders.entry(holder).pending.remove(&scope);
                self.holders.start_term(holder);
                return None;
            }
            Liveness::Active | Liveness::Lapsed { .. } => Some(now + LEASE),
        };
        if deadline.is_none() {
            self.revoke(holder, scope.bucket);
        }
        deadline
    }

    /// A request begins to run. A mount that has deferred a creation holds the new object, as it holds the directory.
    pub fn start(&mut self, now: Instant, ticket: &mut Ticket, footprint: &Footprint, asks_for_leases: bool) {
        let session = ticket.session;
        if footprint.is_deferred && !ticket.is_empty() {
            self.holders.all.entry(session).and_modify(|holder| holder.delivered = Some(now));
        }
        for &(dir, gfid) in footprint.created.iter().filter(|_| footprint.is_deferred) {
            if self.is_writer(session, dir) {
                self.registry.split(gfid, true);
                self.registry.add(now, session, gfid, &Rights::ALL);
            }
        }
        for (gfid, used) in footprint.uses.iter().filter_map(|(scope, used)| Some((scope.object?, used))) {
            self.registry.note_use(now, session, gfid, used);
            if !footprint.guessed.contains(&gfid.into()) {
                self.contention.note_use(now, session, gfid, used, 0);
            }
        }
        if asks_for_leases {
            self.in_flight.begin_asking(ticket);
        }
    }

    /// The leases that go with a reply. `executed` has each operation with the length of its data and its result.
    ///
    /// `may_lease` can exclude buckets. Unless writers may `share_buckets`, only one session gets rights to write in each.
    pub fn grant<'a>(
        &mut self,
        now: Instant,
        (ticket, request): (&Ticket, &LeaseRequest),
        executed: impl Iterator<Item = (&'a Fop, usize, &'a FopResult)>,
        may_lease: impl Fn(Bucket) -> bool,
        share_buckets: bool,
    ) -> Vec<(Gfid, Rights)> {
        let offers = policy::offers(ticket, request, executed).into_iter();
        let allowed = offers.filter(|(gfid, _)| !gfid.is_per_group() && may_lease(gfid.bucket()));
        allowed.filter_map(|(gfid, offer)| Some((gfid, self.grant_object(now, ticket, gfid, &offer, share_buckets)?))).collect()
    }

    pub(super) fn grant_object(&mut self, now: Instant, ticket: &Ticket, gfid: Gfid, offer: &Offer, share_buckets: bool) -> Option<Rights> {
        let (session, bucket, is_listed) = (ticket.session, gfid.bucket(), self.registry.object(gfid).is_some());
        self.contention.note_use(now, session, gfid, &offer.used, 1);
        if !self.accepts(now, session, gfid.into()) || (self.is_barred(bucket) && offer.used != Rights::read(Parts::LINKS)) {
            return None;
        }
        let (mut others, mut own) = (self.in_flight.of_others(ticket, gfid), None);
        let mut members = self.registry.members_of(bucket).iter().filter(|member| member.session != session);
        members.clone().filter_map(|member| member.rights(is_listed)).for_each(|rights| others.add(&rights));
        for lease in self.registry.leases_on(gfid) {
            if lease.session == session { own = Some(&lease.rights) } else { others.add(&lease.rights) }
        }
        if own.is_some_and(|own| own.read.ranges().len().max(own.write.ranges().len()) >= RANGES_MAX) {
            self.holders.recall(session, gfid.into(), &Rights::exclusive(Parts::CONTENT));
            return None;
        }
        let has_room = own.is_some() || self.registry.object_leases < OBJECT_LEASES_MAX;
        let mut rights = policy::grant(&offer.used, &others);
        if self.contention.limits_lease(now, session, gfid) {
            rights = Rights::read(rights.read.within(&Parts::STABLE));
        }
        if rights.is_empty() {
            return None;
        }
        let is_second_writer = !share_buckets && members.any(|member| member.writes > 0);
        if !has_room || is_second_writer || self.cached_by_others(now, session, gfid.into()).is_some() {
            rights.write = Parts::NONE;
        }
        let prefers_bucket = (self.registry.is_crowded(bucket) || self.has_readers(bucket)) && !self.removals.has_recalled(session, bucket);
        if !is_listed && !rights.writes() && prefers_bucket {
            self.registry.join(session, bucket, Extent::Unlisted);
        } else {
            has_room.then(|| self.registry.add(now, session, gfid, &rights))?;
            self.registry.note_use(now, session, gfid, &offer.used);
            offer.size.inspect(|size| self.registry.split(gfid, false).size = *size);
        }
        Some(rights)
    }

    /// A request has ended, or will never run.
    pub fn finish(&mut self, ticket: Ticket) {
        self.in_flight.finish(ticket);
    }

    /// Sets all buckets that are moving to another group or have moved. Returns those that the mover has to recall.
    pub fn bar(&mut self, spans: Vec<Span>) -> Vec<Bucket> {
        self.barred = spans;
        self.registry.buckets().chain(self.cached.keys().map(|scope| scope.bucket)).filter(|bucket| self.is_barred(*bucket)).collect()
    }

    pub(super) fn is_barred(&self, bucket: Bucket) -> bool {
        self.barred.iter().any(|span| span.has(bucket))
    }

    pub(super) fn accepts(&self, now: Instant, session: u64, scope: Scope) -> bool {
        self.holders.all.get(&session).is_some_and(|holder| holder.accepts(now, scope)) && self.registry.has_room_for(session, scope.bucket)
    }

    /// Until when the kernels of other sessions cache something in a scope.
    pub(super) fn cached_by_others(&self, now: Instant, session: u64, scope: Scope) -> Option<Instant> {
        let around = [scope, scope.bucket.into()].into_iter().filter_map(|scope| self.cached.get(&scope));
        let inside = scope.object.is_none().then_some(&self.cached).into_iter().flatten().filter(|(other, _)| other.bucket == scope.bucket);
        let all = around.chain(inside.map(|(_, cached)| cached));
        all.filter(|(until, by)| now < *until && *by != Some(session)).map(|(until, _)| *until).max()
    }
}

/// Recalls.
impl LeaseTable {
    /// Recalls all leases of a session.
    pub fn recall_all(&mut self, session: u64) {
        self.registry.buckets_of(session).for_each(|bucket| _ = self.holders.recall(session, bucket.into(), &Rights::ALL));
    }

    /// Recalls the rights to write that a session has not used for so long. Nobody waits for them.
    pub fn recall_unused(&mut self, now: Instant, session: u64, unused: Duration) {
        for (scope, _) in self.registry.written_by(session).filter(|(scope, used)| scope.object.is_some() && now >= **used + unused) {
            self.holders.recall(session, *scope, &Rights::new(Parts::NONE, Parts::ALL));
        }
    }

    /// The sessions that have new recalls since the last call.
    pub fn news(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.holders.news)
    }

    /// A session's next notice. It is repeated until it is answered: a connection may break, and the mount may need more time.
    #[must_use]
    pub fn recalls(&self, session: u64) -> Option<Recalls> {
        let pending = &self.holders.all.get(&session)?.pending;
        let ranked = pending.iter().map(|(scope, pending)| ((scope.object.is_some(), pending.waiter.is_none()), *scope, pending));
        let (first, mut recalls) = (ranked.clone().map(|(rank, ..)| rank).min()?, Recalls::default());
        for (_, scope, pending) in
            ranked.filter(|(rank, ..)| rank.0 == first.0 && (rank.1 == first.1 || pending.len() <= RECALLS_MAX)).take(RECALLS_MAX)
        {
            recalls.serials.push((scope, pending.serial));
            let host = pending.waiter.map(|(waiter, _)| self.host(waiter).into());
            match scope.object {
                Some(gfid) => recalls.objects.push(Recall { gfid, rights: pending.rights.clone(), host }),
                None => recalls.buckets.push(scope.bucket),
            }
        }
        Some(recalls)
    }

    /// A session has answered a notice. Others must not change what its kernel still has `cached` ([`Recall::encode_answer`]).
    pub fn answered(&mut self, now: Instant, session: u64, recalls: &Recalls, cached: &[Duration]) {
        for (index, &(scope, serial)) in recalls.serials.iter().enumerate() {
            let Some(pending) = self.holders.pending(session, scope) else { continue };
            let (rights, is_answered) = (pending.rights.clone(), pending.serial == serial);
            if let Some(time) = cached.get(index).or(cached.last()).filter(|time| !time.is_zero() && !rights.read.is_empty()) {
                self.still_cached(session, scope, now + *time);
            }
            match scope.object {
                _ if !is_answered => {}
                None => self.returned(session, scope.bucket),
                Some(gfid) => {
                    self.holders.entry(session).pending.remove(&scope);
                    self.registry.remove(session, gfid, &rights);
                }
            }
        }
    }

    pub(super) fn still_cached(&mut self, session: u64, scope: Scope, until: Instant) {
        let known = self.cached.entry(scope).or_insert((until, Some(session)));
        *known = (known.0.max(until), known.1.filter(|other| *other == session));
    }

    pub(super) fn returned(&mut self, session: u64, bucket: Bucket) {
        self.registry.leave(session, bucket);
        let Some(pending) = self.holders.all.get_mut(&session).map(|holder| &mut holder.pending) else { return };
        while let Some((&scope, _)) = pending.range(Scope::from(bucket)..).next().filter(|(scope, _)| scope.bucket == bucket) {
            pending.remove(&scope);
        }
    }

    /// Takes expired leases without their holder's answer. The new term tells it so.
    pub(super) fn revoke(&mut self, session: u64, bucket: Bucket) {
        self.returned(session, bucket);
        self.holders.start_term(session);
    }

    fn revoke_all(&mut self, session: u64) {
        self.registry.buckets_of(session).collect::<Vec<_>>().into_iter().for_each(|bucket| self.returned(session, bucket));
        self.holders.start_term(session);
    }
}
