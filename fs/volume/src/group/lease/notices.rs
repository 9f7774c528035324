//! What the primary says by itself: that its group has changed, that somebody waits for a lease, or only that it lives. The answers show it
//! that this mount does.
//!
//! So a mount that does nothing learns of a new primary too, and tells it in time what it has locked. When it hears nothing for
//! [`SILENCE_MAX`], it looks for another one. An idle group leaves this to its [server's session](crate::group::server_sessions).

use crate::group::{Again, Client};
use crate::shared::network::Notices;
use crate::shared::view::Route;
use brickraft_driver::mutation::Mutation;
use brickraft_driver::sync::MutexGuard;
use brickraft_driver::thread::Parker;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Gfid};
use brickraft_vocabulary::invalidation::Invalidation;
use brickraft_vocabulary::leases::{DELIVERY, MARGIN, Parts, Recall};
use brickraft_vocabulary::session::{SessionNotice, Tagged};
use brickraft_vocabulary::wire::{IDLE, LEASE, NOT_YET, NOTICE, Notice, NoticeHello, SERVER_SESSIONS, SILENCE_MAX};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The pause between attempts to reach a primary grows from a server's lease period to this. A new primary does not wait long for
/// mounts with locks.
const TRY_AGAIN_MAX: Duration = Duration::from_secs(2);

/// The thread that receives a group's notices.
#[derive(Debug, Default)]
pub(crate) enum Listener {
    #[default]
    NotStarted,
    Running(Arc<Parker>),
    /// It has ended, and the group has no connections.
    Suspended,
}

impl Client {
    pub(crate) fn listener(&self) -> MutexGuard<'_, Listener> {
        self.listener.lock().expect("no panic holds it")
    }

    /// Listens from now on, in a thread of its own.
    pub(crate) fn listen(&self) -> io::Result<()> {
        match &mut *self.listener() {
            // There is a primary again, at which others may wait for this mount's leases.
            Listener::Running(parker) => parker.unpark(),
            other => *other = self.start_listener(None)?,
        }
        Ok(())
    }

    fn start_listener(&self, lost: Option<Route>) -> io::Result<Listener> {
        let (client, parker) = (self.me.clone(), Arc::<Parker>::default());
        let own = Arc::clone(&parker);
        thread::spawn("notices", move || listen(&client, &own, lost)).map(|_| Listener::Running(parker))
    }

    pub(crate) fn is_suspended(&self) -> bool {
        matches!(*self.listener(), Listener::Suspended)
    }

    /// Ends a suspension, because the group is used again or its session on this route was `lost`.
    pub(crate) fn resume_listening(&self, lost: Option<Route>) {
        let mut listener = self.listener();
        if matches!(*listener, Listener::Suspended) && !self.is_closed() {
            match self.start_listener(lost) {
                Ok(running) => *listener = running,
                Err(e) => tracing::warn!(%e, "cannot start the thread that receives lease recalls"),
            }
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.session.is_idle() && self.locks.is_empty()
    }

    /// Keeps the view fresh while the group has requests, open files or locks. Answers from the cache depend only on leases, which are
    /// recalled before their bucket moves.
    fn note_activity_unless_quiet(&self) {
        if !(self.session.is_quiet() && self.locks.is_empty()) {
            self.view.note_activity();
        }
    }

    /// Gives up on an idle group that was removed from the volume. A new group with its number starts another listener.
    fn stop_if_removed(&self) -> bool {
        let mut listener = self.listener();
        let is_removed = self.view.has_gone() && self.is_idle();
        if is_removed {
            *listener = Listener::NotStarted;
            self.close_idle_connections();
        }
        is_removed
    }

    fn close_idle_connections(&self) {
        self.idle.lock().expect("no panic holds it").clear();
        self.direct.close_idle_connections();
    }

    /// Closes the connections of an idle group, once it is registered with its server's session.
    fn suspend(&self, route: &Route) -> bool {
        // With this lock held, whoever ends the session or opens a connection sees the outcome.
        let mut listener = self.listener();
        if self.grant.is_enrolled() || !self.primary_has(SERVER_SESSIONS) || !self.server_sessions.register(self, route) {
            return false;
        }
        self.close_idle_connections();
        // An operation may have taken a connection just before.
        let is_idle = self.is_idle();
        if is_idle {
            *listener = Listener::Suspended;
        }
        is_idle
    }

    /// The way on which the primary speaks; `None`: there is none at present.
    fn notices(&self) -> Option<(Route, Box<dyn Notices>)> {
        // Who asks for something looks whether it was started again.
        if !self.view.is_in_service() {
            return None;
        }
        let caller = &Caller::process();
        let route = self.view.route();
        let features = self.introduce(caller, &route, driver::now() + DELIVERY / 2);
        if features.as_ref().is_err_and(|again| !matches!(again, Again::Introducing)) {
            self.view.refresh_slowly(route.version);
        }
        // One of the last release says nothing by itself.
        features.ok().filter(|&features| features != 0)?;
        self.check_hold(caller);
        let hello = NoticeHello { brick: route.primary, session: self.session.id, key: Some(self.session.key) };
        match self.view.network().notices(&route.address, &hello, self.options.connect_timeout) {
            Ok(notices) => Some((route, notices)),
            Err(e) => {
                tracing::debug!(%e, address = %route.address, "no notices");
                self.view.refresh_slowly(route.version);
                None
            }
        }
    }

    /// Returns leases, and the answer that says so.
    fn recall(&self, buckets: &[Bucket], objects: &[Recall]) -> Vec<u8> {
        if self.lease_holder().is_some_and(|lease_holder| !lease_holder.recall(buckets, objects)) {
            return NOT_YET.to_vec();
        }
        let awaited = objects.iter().filter_map(|recall| Some((Some(recall.gfid), recall.host.as_deref()?)));
        awaited.chain(buckets.iter().map(|_| (None, ""))).for_each(|(gfid, host)| self.view.stats().recalled(gfid, host));
        let (cached, inherited) =
            (self.invalidate(buckets, objects).unwrap_or_else(|| vec![Duration::ZERO]), self.session.inherited_cache());
        Recall::encode_answer(&cached.into_iter().map(|time| time.max(inherited)).collect::<Vec<_>>())
    }

    /// Passes a recall on to the kernel's cache, and returns how long stale entries may remain there.
    fn invalidate(&self, buckets: &[Bucket], objects: &[Recall]) -> Option<Vec<Duration>> {
        let (cache, top) = self.view.upper_cache().get().filter(|_| !Mutation::IgnoreKernelCache.is_on())?;
        if objects.is_empty() {
            let root = buckets.contains(&top.bucket()).then_some(Gfid::ROOT.bucket());
            return Some(vec![cache.upgrade()?.invalidate_buckets(&[buckets, root.as_slice()].concat())]);
        }
        let invalidation = |Recall { gfid, rights, .. }: &Recall| {
            let gfid = if gfid == top { Gfid::ROOT } else { *gfid };
            (!rights.read.is_empty()).then(|| Invalidation::new(gfid, rights.read.contains(&Parts::LINKS), rights.read.span().is_some()))
        };
        let mut times = cache.upgrade()?.invalidate(&objects.iter().filter_map(invalidation).collect::<Vec<_>>()).into_iter();
        Some(objects.iter().map(|recall| invalidation(recall).and_then(|_| times.next()).unwrap_or_default()).collect())
    }

    /// Does as a notice says. The answer.
    pub(crate) fn notice(&self, head: &[u8]) -> Vec<u8> {
        self.session.heard();
        if let Some(objects) = Recall::decode(head) {
            return self.recall(&[], &objects);
        }
        if let Some(SessionNotice::Renew) = SessionNotice::decode(head) {
            // The volume may just have been upgraded.
            if self.view.has_sessions() { self.renew_soon() } else { self.view.reload() }
        }
        match postcard::from_bytes(head) {
            Ok(Notice::Group(config)) => {
                self.view.learn(config);
                self.view.note_activity();
            }
            Ok(Notice::GiveBack(buckets)) if buckets.is_empty() => {
                if self.lease_holder().is_some_and(|lease_holder| !lease_holder.begin_write_through()) {
                    return NOT_YET.to_vec();
                }
            }
            Ok(Notice::Alive) => drop(self.lease_holder().inspect(|lease_holder| lease_holder.end_write_through())),
            Ok(Notice::GiveBack(buckets)) => return self.recall(&buckets, &[]),
            // One that a later version sends is a sign of life at least.
            Err(_) => {}
        }
        Vec::new()
    }
}

/// Answers the notices on one connection until it is lost or the primary changes; true if there was any. `None`: the client was closed or
/// suspended.
fn serve(here: &impl Fn() -> Option<Arc<Client>>, route: &Route, notices: &mut dyn Notices) -> Option<bool> {
    let (mut has_heard, mut alive, mut patience) = (false, driver::now(), SILENCE_MAX);
    loop {
        let said = notices.next(patience);
        let client = here()?;
        // The primary says nothing while its server answers heartbeats.
        if said.is_ok() || (client.view.has_sessions() && client.has_leases()) {
            alive = driver::now();
            client.session.heard();
        }
        let is_quiet = said.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::TimedOut);
        patience = if is_quiet { NOTICE } else { SILENCE_MAX };
        if is_quiet && driver::since(alive) < SILENCE_MAX && client.view.life() == route.life() {
            client.note_activity_unless_quiet();
            continue;
        }
        let answer = said.map(|head| client.notice(&head));
        client.note_activity_unless_quiet();
        if client.is_idle() && answer.as_ref().is_ok_and(Vec::is_empty) && client.suspend(route) {
            let _ = notices.answer(IDLE);
            return None;
        }
        if let Err(e) = answer.and_then(|answer| notices.answer(&answer)) {
            tracing::debug!(%e, address = %route.address, "lost the notice connection to the primary");
            return Some(has_heard);
        }
        has_heard = true;
        if client.view.life() != route.life() {
            return Some(has_heard);
        }
    }
}

/// `lost` is the route of a connection that has just ended.
fn listen(client: &Weak<Client>, parker: &Parker, mut lost: Option<Route>) -> Option<()> {
    let mut pause = LEASE + MARGIN;
    let here = || client.upgrade().filter(|client| !client.is_closed());
    while !here()?.stop_if_removed() {
        if lost.is_none() {
            here()?.view.note_activity();
            let opened = here()?.notices();
            if let Some((route, mut notices)) = opened {
                pause = if serve(&here, &route, &mut *notices)? { LEASE + MARGIN } else { pause };
                lost = Some(route);
            }
        }
        if let Some(route) = lost.take() {
            if here()?.is_idle() {
                // Thousands of idle mounts must not all come at once. One that is used meanwhile is woken.
                parker.park_timeout(Duration::ZERO);
                parker.park_timeout(TRY_AGAIN_MAX.mul_f64(driver::random()));
            }
            let client = here()?;
            if client.view.life() == route.life() {
                client.view.refresh(route.version);
            }
            if client.view.life() != route.life() {
                continue;
            }
        }
        parker.park_timeout(pause);
        pause = (pause * 2).min(TRY_AGAIN_MAX);
    }
    None
}
