//! A group's part of the mount's [session](brickraft_vocabulary::session): it gets a grant, renews it when
//! [heartbeats](super::heartbeats) no longer extend it, and releases it when the group is idle.

use super::RENEW_INTERVAL;
use crate::group::Again;
use crate::group::Client;
use crate::shared::view::Route;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Fop};
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::leases::{DELIVERY, MARGIN};
use brickraft_vocabulary::session::{Grant, Renew, Report, SessionReply, SessionRequest, SessionTimeout, Tagged, WriteScope};
use brickraft_vocabulary::wire::{HAS_PROJECTS, LEASE, NOTICE};
use std::time::{Duration, Instant};

/// A request about the session is then repeated on another connection, because TCP retransmits ever more slowly during a cut.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);
/// A heartbeat confirms its primary until the next one is overdue, with the default timeout. A failover takes about as long.
const PRIMARY_CONFIRMED_FOR: Duration = NOTICE.saturating_add(MARGIN);

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct GroupGrant {
    state: Mutex<State>,
    /// Held during a renewal or release, so that replies take effect in order.
    renewing: Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    /// From the primary's last reply.
    id: u64,
    /// The primary at which heartbeats extend that id.
    extended_at: Option<(BrickId, u64)>,
    /// When the last heartbeat that it has accepted was sent.
    confirmed: Option<Instant>,
    /// The group's roster may have this session.
    is_enrolled: bool,
    timeout: SessionTimeout,
    granted: WriteScope,
    wanted: WriteScope,
    /// When the scope was last needed.
    needed: Option<Instant>,
    attempted: Option<Instant>,
    /// The background thread has work, and runs.
    is_due: bool,
    has_thread: bool,
}

impl State {
    /// The scope for a renewal. That gives up whatever else was granted, such as the scope of the process before a remount.
    fn request_scope(&mut self) -> WriteScope {
        if let WriteScope::Buckets(wanted) = &self.wanted {
            self.granted = WriteScope::Buckets(wanted.iter().copied().filter(|bucket| self.granted.has(*bucket)).collect());
        }
        self.wanted.clone()
    }

    fn has_unused_scope(&self) -> bool {
        self.needed.is_some_and(|needed| driver::since(needed) >= DELIVERY)
    }
}

impl GroupGrant {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic holds it")
    }

    pub(crate) fn is_enrolled(&self) -> bool {
        self.state().is_enrolled
    }

    /// Whether the primary's server has just confirmed that it still is the primary. A call that is slow then needs no other server.
    pub(crate) fn is_confirmed_by(&self, route: &Route) -> bool {
        let state = self.state();
        state.extended_at == Some(route.life()) && state.confirmed.is_some_and(|sent| driver::since(sent) < PRIMARY_CONFIRMED_FOR)
    }

    pub(super) fn timeout(&self) -> SessionTimeout {
        self.state().timeout
    }

    /// Whether a change in these buckets may be deferred. The caller holds the lock of the queue until it has queued the change.
    pub(crate) fn may_defer(&self, buckets: &[Bucket]) -> bool {
        let mut state = self.state();
        let is_granted = buckets.iter().all(|bucket| state.granted.has(*bucket) && state.wanted.has(*bucket));
        if is_granted {
            state.needed = Some(driver::now());
        }
        is_granted
    }
}

impl Client {
    /// One request about the session, to a primary that knows this mount.
    pub(crate) fn ask_session(&self, caller: &Caller, route: &Route, request: &SessionRequest) -> Result<SessionReply, Again> {
        let (mut connection, sent) = (self.connection(route)?, driver::now());
        let limit = ATTEMPT_MAX.max(self.grant.timeout().lease());
        let deadline = sent + caller.limit(|| self.session.is_stalled()).map_or(limit, |own| own.min(limit));
        let (head, _) =
            connection.call(&request.encode(), &[], &mut self.patience(caller, route, deadline)).map_err(|_| Again::Unreachable)?;
        self.keep(route.primary, connection);
        self.view.stats().round_trip(driver::since(sent));
        // A mount that is not admitted gets the refusal of an operation.
        Ok(SessionReply::decode(&head).unwrap_or(SessionReply::Later))
    }

    pub(crate) fn has_leases(&self) -> bool {
        self.exclusive.alone().or_else(|| self.exclusive.leases()).is_some()
    }

    /// Gets a grant before an operation, so that its answer can be cached. The operation does not depend on that.
    pub(crate) fn renew_if_missing(&self, caller: &Caller, route: &Route) {
        let is_due = |state: &State| !state.has_thread && state.attempted.is_none_or(|last| driver::since(last) >= RENEW_INTERVAL);
        if !self.has_leases() && is_due(&self.grant.state()) && self.session.features(route.life()).is_some() {
            self.renew_now(caller, route);
        }
    }

    fn renew_now(&self, caller: &Caller, route: &Route) {
        if !self.grant.renewing.try_lock().is_ok_and(|_renewing| self.renew(caller, route).is_ok()) {
            self.renew_soon();
        }
    }

    /// Asks for the right to defer changes in these buckets.
    pub(crate) fn widen_scope(&self, caller: &Caller, buckets: &[Bucket]) {
        let mut state = self.grant.state();
        let is_waiting = !state.granted.contains(&state.wanted);
        state.wanted.add(&WriteScope::Buckets(buckets.iter().copied().collect()));
        state.needed = Some(driver::now());
        drop(state);
        // Otherwise the store is slow, and the primary will ask for a renewal.
        if !is_waiting {
            self.renew_now(caller, &self.view.route());
        }
    }

    fn unconfirmed(&self) -> Vec<Bucket> {
        self.lease_holder().map(|holder| holder.unconfirmed()).unwrap_or_default()
    }

    /// The caller holds [`GroupGrant::renewing`].
    fn renew(&self, caller: &Caller, route: &Route) -> Result<(), Again> {
        self.exclusive.turn_to(route.life());
        // Changes that were deferred before an upgrade need a scope too.
        let is_first = self.grant.state().id == 0;
        if is_first && !self.unconfirmed().is_empty() {
            let mut state = self.grant.state();
            (state.wanted, state.needed) = (WriteScope::Group, Some(driver::now()));
        }
        let mut report = None;
        for _ in 0..2 {
            let (sent, mut state) = (driver::now(), self.grant.state());
            (state.attempted, state.is_enrolled, state.extended_at) = (Some(sent), true, None);
            let request = Renew { previous: state.id, scope: state.request_scope(), report: report.take() };
            drop(state);
            match self.ask_session(caller, route, &SessionRequest::Renew(request))? {
                SessionReply::Granted(grant) => return self.accept_grant(route, sent, grant),
                SessionReply::Recalled(id) => {
                    // The report ends a new primary's wait for locks. Only an operation shows whether this is the one that knows them.
                    if !self.locks.is_empty() {
                        self.tell(&Caller::process(), route, 0, &[Fop::StatFs], driver::now() + ATTEMPT_MAX)?;
                    }
                    self.grant.state().id = id;
                    let cached = self.exclusive.give_up().max(self.session.inherited_cache());
                    report = Some(Report { unconfirmed: self.unconfirmed(), cached });
                }
                _ => break,
            }
        }
        Err(Again::Later)
    }

    /// Fails if the scope is too small yet.
    fn accept_grant(&self, route: &Route, sent: Instant, Grant { id, term, scope, timeout, has_projects }: Grant) -> Result<(), Again> {
        self.view.note_projects(if has_projects { HAS_PROJECTS } else { &[] });
        let mut state = self.grant.state();
        (state.id, state.extended_at, state.granted, state.timeout) = (id, Some(route.life()), scope, timeout);
        let answer = match term {
            Some(_) => self.exclusive.not_alone(sent, term),
            None => self.exclusive.still_alone(sent, driver::now(), route.verifier),
        };
        self.exclusive.served(route.life(), sent, Some(answer.until(sent + timeout.lease())));
        let is_enough = state.granted.contains(&state.wanted);
        drop(state);
        self.server_sessions.heartbeats.register(self, &route.address);
        is_enough.then_some(()).ok_or(Again::Later)
    }

    /// The grant for the next heartbeat. It also starts the work that has become due.
    pub(super) fn next_heartbeat(&self) -> Option<(BrickId, u64)> {
        self.close_surplus_connections();
        let (life, is_idle, state) = (self.view.life(), self.is_idle(), self.grant.state());
        let (grant, has_unused_scope) = ((state.extended_at == Some(life)).then_some((life.0, state.id)), state.has_unused_scope());
        drop(state);
        if grant.is_none() || is_idle || has_unused_scope {
            self.renew_soon();
        }
        grant
    }

    /// The heartbeat that was `sent` for this grant has ended.
    pub(super) fn heartbeat_ended(&self, id: u64, sent: Instant, is_extended: bool) {
        let mut state = self.grant.state();
        let Some(life) = state.extended_at.filter(|_| state.id == id) else { return };
        if is_extended {
            state.confirmed = Some(sent);
            self.exclusive.extend(life, sent, state.timeout.lease());
            return self.session.heard();
        }
        state.extended_at = None;
        drop(state);
        self.renew_soon();
    }

    /// Has a background thread renew the grant until that succeeds, or release it.
    pub(crate) fn renew_soon(&self) {
        let (mut state, client) = (self.grant.state(), self.me.clone());
        let run = move || {
            let began = driver::now();
            while client.upgrade().is_some_and(|client| client.tend_grant(driver::since(began))) {}
        };
        (state.is_due, state.has_thread) = (true, state.has_thread || thread::spawn("session-grant", run).is_ok());
    }

    /// One turn of that thread, which has `waited` so far. False at its end.
    fn tend_grant(&self, waited: Duration) -> bool {
        let is_over = self.is_closed() || self.view.has_gone() || !self.view.is_in_service();
        let mut state = self.grant.state();
        if !std::mem::take(&mut state.is_due) || is_over {
            (state.has_thread, state.is_enrolled) = (false, state.is_enrolled && !is_over);
            return false;
        }
        drop(state);
        let (caller, route) = (&Caller::process(), self.view.route());
        let result = self.introduce(caller, &route, driver::now() + DELIVERY / 2).and_then(|_| {
            let _renewing = self.grant.renewing.lock().expect("no panic holds it");
            self.shrink_scope();
            if self.try_release(caller, &route) { Ok(()) } else { self.renew(caller, &route) }
        });
        if let Err(again) = result {
            if matches!(again, Again::Later) && waited >= LEASE {
                self.view.refresh_slowly(route.version);
            }
            self.prepare_retry(&again, &route, waited);
            let (is_needed, mut state) = (!self.is_idle(), self.grant.state());
            (state.is_due, state.is_enrolled) = (is_needed, is_needed && state.is_enrolled);
        }
        true
    }

    /// Gives up a scope that has long been unused, so that nobody waits for this mount if it vanishes.
    fn shrink_scope(&self) {
        let unused = Some(self.grant.state()).filter(|state| state.has_unused_scope()).and_then(|state| state.needed);
        if unused.is_some() && self.unconfirmed().is_empty() {
            let mut state = self.grant.state();
            if state.needed == unused {
                (state.needed, state.granted, state.wanted) = Default::default();
            }
        }
    }

    /// Releases the grant of an idle group. Its leases on objects count again after the next grant, if their term is the same.
    fn try_release(&self, caller: &Caller, route: &Route) -> bool {
        let is_unused = |state: &State| state.wanted.is_empty() && state.extended_at == Some(route.life());
        if !self.is_idle() || !is_unused(&self.grant.state()) {
            return false;
        }
        self.grant.state().extended_at = None;
        self.exclusive.suspend();
        // A caller may have used a lease just before. It holds the lock of the queue until it has noted that.
        let is_idle = self.unconfirmed().is_empty() && self.is_idle();
        if is_idle {
            let mut state = self.grant.state();
            (state.is_enrolled, state.is_due, state.attempted) = (false, false, None);
            let request = SessionRequest::Release(state.id);
            drop(state);
            // Otherwise the grant expires.
            let _ = self.ask_session(caller, route, &request);
        }
        is_idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_deferred_in_a_scope_that_a_renewal_in_flight_gives_up() {
        let (grant, scope) = (GroupGrant::default(), |bucket| WriteScope::Buckets([Bucket(bucket)].into()));
        *grant.state() = State { granted: WriteScope::Group, wanted: scope(1), ..State::default() };
        assert_eq!(grant.state().request_scope(), scope(1));
        grant.state().wanted.add(&scope(2));
        assert_eq!([1, 2].map(|bucket| grant.may_defer(&[Bucket(bucket)])), [true, false]);
    }
}
