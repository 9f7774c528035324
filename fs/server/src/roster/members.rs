//! The sessions that have a grant in this group, and how each gets, keeps and loses it. Times are arguments.

use super::conflicts::{Mark, Watched};
use super::heartbeats::HeartbeatTable;
use super::revocations::Revocations;
use super::store::{BATCH_RECORDS_MAX, SessionStore, WriteQueue, member_prefix};
use super::unreported::{Blocker, Unreported};
use brickraft_driver::mutation::LeaseMutation;
use brickraft_driver::random;
use brickraft_vocabulary::fop::Bucket;
use brickraft_vocabulary::leases::{LeaseTable, Liveness, MARGIN};
use brickraft_vocabulary::session::{Grant, Renew, SessionReply, SessionTimeout, WriteScope};
use brickraft_vocabulary::wire::{ALONE, NOTICE};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Further sessions work without leases.
const MEMBERS_MAX: usize = 16_384;
/// A session with more leases is revoked by their buckets.
const WATCHED_OBJECTS_MAX: usize = 8192;

/// An absence is recorded from this length on, when living mounts have returned, and then at each further step.
const ABSENCE_MIN: Duration = Duration::from_secs(2);
const ABSENCE_STEP: Duration = Duration::from_millis(500);

/// What the next primary must know of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    timeout: SessionTimeout,
    scope: WriteScope,
    /// How long new primaries have waited for it in vain, so that failovers in a row do not begin that wait anew. It is zero again
    /// before the next grant.
    absence: Duration,
}

/// All that a grant depends on. When any of it changes, heartbeats no longer extend the grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Terms {
    pub timeout: SessionTimeout,
    pub has_projects: bool,
    pub may_lease: bool,
    pub is_only_mount: bool,
    pub hears_recalls: bool,
}

#[derive(Debug)]
struct Member {
    record: Record,
    /// The serial number of that record, and what may be granted until it is committed.
    serial: u64,
    durable: Option<Record>,
    id: u64,
    heard: Instant,
    lease: Duration,
    /// Those of its grant, and whether that has the whole scope. `None`: it has to renew.
    terms: Option<(Terms, bool)>,
    /// When it was last asked to renew.
    renewal_requested: Option<Instant>,
    is_active: bool,
    /// When it was last heard, plus the time since in which the brick could not take renewals.
    silent_since: Instant,
    /// Its absence at earlier primaries, until it reports.
    earlier_absence: Duration,
}

impl Member {
    fn new(record: Record, serial: u64, now: Instant) -> Self {
        let lease = record.timeout.lease() + MARGIN;
        let earlier_absence = record.absence;
        Self {
            record,
            serial,
            durable: None,
            id: random(),
            heard: now,
            lease,
            terms: None,
            renewal_requested: None,
            is_active: false,
            silent_since: now,
            earlier_absence,
        }
    }

    fn silence(&self, now: Instant) -> Duration {
        self.earlier_absence + now.saturating_duration_since(self.heard.max(self.silent_since))
    }
}

/// The outcome of [`Roster::review`].
#[derive(Default)]
pub(super) struct Review {
    /// These have sent a heartbeat since the last one.
    pub alive: Vec<u64>,
    pub must_renew: Vec<u64>,
    pub has_lapses: bool,
}

/// See the module's text.
pub(super) struct Roster {
    pub store: Rc<dyn SessionStore>,
    pub queue: WriteQueue,
    pub revocations: Revocations,
    heartbeats: Arc<HeartbeatTable>,
    members: BTreeMap<u64, Member>,
    /// The holder of the exclusive lease, which the lease table does not list.
    exclusive: Option<u64>,
    unreported: Unreported,
    /// Those of them that an earlier primary has left.
    absentees: BTreeSet<u64>,
    /// Until when the kernels of members that have reported may use their caches.
    cached: BTreeMap<u64, Instant>,
}

impl Roster {
    /// `records` are those that earlier primaries have left.
    pub fn new(store: Rc<dyn SessionStore>, heartbeats: Arc<HeartbeatTable>, records: &[(String, Vec<u8>)], since: Instant) -> Self {
        let member = |(key, value): &(String, Vec<u8>)| {
            let record = postcard::from_bytes(value).unwrap_or_else(|_| Record { scope: WriteScope::Group, ..Record::default() });
            Some((u64::from_str_radix(key, 16).ok()?, Member::new(record, 0, since)))
        };
        let members: BTreeMap<_, _> = records.iter().filter_map(member).collect();
        let absentees: BTreeSet<_> = members.keys().copied().collect();
        let (queue, revocations, exclusive, unreported, cached) = Default::default();
        let mut roster = Self { store, queue, revocations, heartbeats, members, exclusive, unreported, absentees, cached };
        roster.absentees.clone().into_iter().for_each(|session| roster.await_report(session));
        roster
    }

    /// Makes requests wait for a member whose lease is no longer extended.
    fn await_report(&mut self, session: u64) {
        if let Some(member) = self.members.get(&session) {
            self.unreported.insert(session, member.record.scope.clone(), member.heard + member.lease);
        }
    }

    /// Enrols the sessions that were active when the volume was upgraded, each with whether it may have the exclusive lease.
    pub fn adopt(&mut self, now: Instant, table: &mut LeaseTable, sessions: &[(u64, bool)], timeout: SessionTimeout) {
        for &(session, is_exclusive) in sessions {
            let record = Record { timeout, scope: WriteScope::Group, ..Record::default() };
            let serial = self.queue.put(self.key(session), &record);
            self.members.insert(session, Member { is_active: true, ..Member::new(record, serial, now) });
            if is_exclusive {
                self.absentees.remove(&session);
            }
            if is_exclusive || self.unreported.contains(session) {
                self.await_report(session);
            }
            table.set_liveness(now, session, Liveness::Active);
        }
    }

    fn key(&self, session: u64) -> String {
        format!("{}{session:016x}", member_prefix(self.store.group()))
    }

    fn has_others(&self, session: u64) -> bool {
        self.members.keys().any(|other| *other != session)
    }

    /// Whether members of an earlier primary have neither returned nor expired.
    pub fn has_absentees(&self) -> bool {
        !self.absentees.is_empty()
    }

    pub fn may_defer(&self, session: u64) -> bool {
        self.members.get(&session).is_some_and(|member| !member.record.scope.is_empty())
    }

    /// Takes what a renewal gives up and asks for. Returns the serial number of a new record, or the reply if there can be no grant.
    pub fn enrol(
        &mut self,
        now: Instant,
        table: &mut LeaseTable,
        session: u64,
        request: &Renew,
        terms: Terms,
    ) -> Result<u64, SessionReply> {
        let (key, own) = (self.key(session), (session, self.store.group()));
        // A former member has expired with nothing to protect, or its records are lost.
        if request.previous != 0 && !request.scope.is_empty() && !self.members.contains_key(&session) {
            match &request.report {
                Some(report) if !report.unconfirmed.is_empty() => self.revoke_unknown(session),
                None if self.revocations.get(own).is_none() => return Err(SessionReply::Recalled(request.previous)),
                _ => {}
            }
        }
        if let Some(revocation) = self.revocations.get(own) {
            if request.previous != revocation.id || request.report.as_ref().is_none_or(|report| !report.unconfirmed.is_empty()) {
                return Err(SessionReply::Recalled(revocation.id));
            }
            self.revocations.remove(&mut self.queue, own);
        }
        let mut record = Record { timeout: terms.timeout, ..Record::default() };
        record.scope.add(&request.scope);
        let has_room = self.members.len() < MEMBERS_MAX;
        let Some(member) = self.members.get_mut(&session) else {
            let serial = has_room.then(|| self.queue.put(key, &record)).ok_or(SessionReply::Later)?;
            self.members.insert(session, Member::new(record, serial, now));
            return Ok(serial);
        };
        if request.previous != member.id {
            record.scope.add(&member.record.scope);
        } else if let Some(report) = &request.report
            && (self.unreported.remove(session) || self.exclusive.take_if(|holder| *holder == session).is_some())
        {
            self.absentees.remove(&session);
            self.cached.extend((!report.cached.is_zero()).then(|| (session, now + report.cached.min(ALONE) + 2 * MARGIN)));
            (member.heard, member.is_active, member.earlier_absence) = (now, true, Duration::ZERO);
            table.inherit(now, session, &report.unconfirmed);
        }
        if record == member.record || member.serial > self.queue.committed {
            return Ok(0);
        }
        let old = std::mem::replace(&mut member.record, record);
        let scope = if member.record.scope.contains(&old.scope) { old.scope } else { WriteScope::default() };
        member.durable = (old.timeout == terms.timeout).then_some(Record { scope, ..old });
        let serial = self.queue.put(key, &member.record);
        member.serial = serial;
        if self.unreported.contains(session) {
            self.await_report(session);
        }
        Ok(serial)
    }

    /// A session has deferred changes that no record covers, because the store was restored or the volume upgraded in its absence.
    /// Nobody has tracked what changed meanwhile, so everything conflicts.
    pub fn revoke_unknown(&mut self, session: u64) {
        let own = (session, self.store.group());
        if self.revocations.get(own).is_none() {
            self.revocations.add(&mut self.queue, own, Watched::default());
            self.revocations.get_mut(own).into_iter().for_each(|new| new.mark(&mut self.queue, vec![Mark::Everything]));
        }
    }

    /// Answers a renewal after [`Self::enrol`].
    pub fn grant(&mut self, now: Instant, table: &mut LeaseTable, session: u64, terms: Terms) -> SessionReply {
        let terms = Terms { is_only_mount: terms.is_only_mount && !self.has_others(session), ..terms };
        if !terms.is_only_mount {
            self.recall_group(|holder| holder == session);
        }
        let Some(member) = self.members.get_mut(&session) else { return SessionReply::Later };
        if self.unreported.contains(session) {
            return SessionReply::Recalled(member.id);
        }
        let is_saved = member.serial <= self.queue.committed;
        let record = if is_saved { Some(member.record.clone()) } else { member.durable.clone() };
        let record = record.filter(|record| record.absence.is_zero());
        let Some(Record { timeout, scope, .. }) = record.filter(|_| !table.is_stalled(now, session, terms.timeout.duration())) else {
            return SessionReply::Later;
        };
        // The mount may miss this reply, and rely on a longer lease from before a change of the option.
        let remaining = (self.heartbeats.close(session).unwrap_or(member.heard) + member.lease).saturating_duration_since(now);
        (member.id, member.heard, member.lease) = (random(), now, remaining.max(timeout.lease() + MARGIN));
        (member.terms, member.is_active) = (Some((terms, is_saved)), true);
        if terms.hears_recalls {
            self.heartbeats.open(session, member.id, now, timeout.lease());
        }
        if !terms.may_lease {
            table.recall_all(session);
        }
        self.exclusive = terms.is_only_mount.then_some(session).or(self.exclusive);
        let term = table.set_liveness(now, session, Liveness::Active);
        let term = (!terms.is_only_mount).then_some(term);
        SessionReply::Granted(Grant { id: member.id, term, scope, timeout, has_projects: terms.has_projects })
    }

    /// Recalls the exclusive lease from a session that `is_meant`, and returns that.
    pub fn recall_group(&mut self, is_meant: impl Fn(u64) -> bool) -> Option<u64> {
        let holder = self.exclusive.take_if(|holder| is_meant(*holder))?;
        self.stop_extending(holder);
        self.await_report(holder);
        Some(holder)
    }

    fn stop_extending(&mut self, session: u64) {
        if let Some(member) = self.members.get_mut(&session) {
            (member.heard, member.terms) = (self.heartbeats.close(session).unwrap_or(member.heard), None);
        }
    }

    /// The brick is about to hand over to another primary.
    pub fn stop_extending_all(&mut self) {
        self.members.keys().copied().collect::<Vec<_>>().into_iter().for_each(|session| self.stop_extending(session));
    }

    /// Another session that may have cached or deferred something which the lease table does not show. `None` stands for any bucket.
    /// Its exclusive lease must have been [recalled](Self::recall_group).
    pub fn blocker(&self, now: Instant, session: u64, changes: bool, buckets: Option<impl Iterator<Item = Bucket>>) -> Option<Blocker> {
        let cached = || {
            let (other, until) = self.cached.iter().find(|(other, until)| **other != session && now < **until)?;
            Some(Blocker { session: *other, until: Some(*until), changed: None })
        };
        let blocker = self.unreported.blocker(now, session, changes, buckets).or_else(|| changes.then(cached)?);
        blocker.filter(|_| !LeaseMutation::IgnoreRoster.is_on())
    }

    /// A session gives up the grant with this id, or else ends.
    pub fn release(&mut self, now: Instant, table: &mut LeaseTable, session: u64, id: Option<u64>) {
        if id.is_none() {
            self.cached.remove(&session);
            self.revocations.remove(&mut self.queue, (session, self.store.group()));
        }
        if self.members.get(&session).is_some_and(|member| id.is_none_or(|id| id == member.id)) {
            self.remove(now, table, session);
        }
    }

    fn remove(&mut self, now: Instant, table: &mut LeaseTable, session: u64) {
        self.heartbeats.close(session);
        self.members.remove(&session);
        self.exclusive.take_if(|holder| *holder == session);
        self.unreported.remove(session);
        self.absentees.remove(&session);
        self.queue.delete(self.key(session));
        table.set_liveness(now, session, Liveness::Timed);
    }

    /// The brick no longer is the primary. The records stay for the next one.
    pub fn abandon(self, now: Instant, table: &mut LeaseTable) {
        for session in self.members.into_keys() {
            self.heartbeats.close(session);
            table.revoke_session(now, session);
        }
    }

    /// The brick could not take renewals for this long, which does not count as anybody's silence.
    pub fn excuse_silence(&mut self, now: Instant, pause: Duration) {
        self.members.values_mut().for_each(|member| member.silent_since = (member.heard.max(member.silent_since) + pause).min(now));
    }

    /// Takes note of heartbeats, of their absence, and of new terms. To be called periodically.
    pub fn review(&mut self, now: Instant, table: &mut LeaseTable, terms_of: impl Fn(u64) -> Terms) -> Review {
        let (mut review, mut expired, is_single) = (Review::default(), Vec::new(), self.members.len() == 1);
        for (&session, member) in &mut self.members {
            if let Some(heard) = self.heartbeats.heard(session).filter(|heard| *heard > member.heard) {
                member.heard = heard;
                review.alive.push(session);
            }
            let (terms, has_lapsed) = (terms_of(session), now >= member.heard + member.lease);
            let terms = Terms { is_only_mount: terms.is_only_mount && is_single, ..terms };
            let is_outdated = member.terms != Some((terms, member.serial <= self.queue.committed));
            // A mount that is slow to renew is busy, or else this brick is. More notices would slow both down.
            let is_due = member.terms.is_some() || member.renewal_requested.is_none_or(|at| now >= at + NOTICE);
            if is_due && (has_lapsed || is_outdated || table.is_stalled(now, session, terms.timeout.duration())) {
                member.renewal_requested = Some(now);
                review.must_renew.push(session);
            }
            if has_lapsed && std::mem::take(&mut member.is_active) {
                table.set_liveness(now, session, Liveness::Lapsed { may_have_changes: !member.record.scope.is_empty() });
                review.has_lapses = true;
            }
            expired.extend((has_lapsed && member.silence(now) >= member.record.timeout.expiry()).then_some(session));
        }
        review.must_renew.iter().for_each(|session| self.stop_extending(*session));
        review.has_lapses |= !expired.is_empty();
        expired.into_iter().for_each(|session| self.expire(now, table, session));
        self.record_absences(now);
        self.cached.retain(|_, until| now < *until);
        self.revocations.stop_tracking_old(&mut self.queue);
        review
    }

    /// It writes one batch at most, and none to a store that is behind.
    fn record_absences(&mut self, now: Instant) {
        let is_due = |member: &Member| member.silence(now) >= ABSENCE_MIN.max(member.record.absence + ABSENCE_STEP);
        let absent = self.absentees.iter().filter(|session| self.members.get(session).is_some_and(is_due));
        let room = if self.queue.last() == self.queue.committed { BATCH_RECORDS_MAX } else { 0 };
        for session in absent.copied().take(room).collect::<Vec<_>>() {
            let key = self.key(session);
            self.members.entry(session).and_modify(|member| {
                (member.record.absence, member.durable) = (member.silence(now), None);
                member.serial = self.queue.put(key, &member.record);
            });
        }
    }

    fn expire(&mut self, now: Instant, table: &mut LeaseTable, session: u64) {
        let (written, mut watched) = (table.revoke_session(now, session), Watched::default());
        let ranges = |buckets: &BTreeSet<Bucket>| buckets.iter().map(|bucket| bucket.0..=bucket.0).collect();
        watched.buckets = match &self.members[&session].record.scope {
            scope if !scope.is_empty() && !self.unreported.contains(session) && self.exclusive != Some(session) => {
                let is_listed = written.len() <= WATCHED_OBJECTS_MAX;
                watched.objects = written.iter().filter_map(|scope| scope.object.filter(|_| is_listed)).collect();
                ranges(&written.iter().filter(|scope| !is_listed || scope.object.is_none()).map(|scope| scope.bucket).collect())
            }
            WriteScope::Buckets(buckets) => ranges(buckets),
            WriteScope::Group => self.store.buckets(),
        };
        if watched != Watched::default() {
            tracing::warn!(session = format_args!("{session:016x}"), host = table.host(session), "revoked the leases of a silent mount");
            self.revocations.add(&mut self.queue, (session, self.store.group()), watched);
        }
        self.remove(now, table, session);
    }
}

#[cfg(test)]
mod tests;
