//! What a primary must know of this mount before it is asked for anything: what it speaks, and what it has deferred, open and locked.

use crate::group::Again;
use crate::group::Client;
use crate::group::reopen::Progress;
use crate::shared::view::Route;
use crate::support::timeouts::ASK_AGAIN;
use brickraft_driver::sync::{Condvar, Mutex};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Fop, Reply};
use brickraft_vocabulary::wire::{Behind, ClientMessage, FEATURES, LOCKS, ServerMessage, VERSION};
use std::io::ErrorKind;
use std::sync::PoisonError;
use std::time::Instant;

/// Lets one thread at a time introduce the mount.
#[derive(Debug)]
pub(super) struct IntroductionLock {
    /// `None` while it is held.
    progress: Mutex<Option<Progress>>,
    ended: Condvar,
}

impl Default for IntroductionLock {
    fn default() -> Self {
        Self { progress: Mutex::new(Some(Progress::default())), ended: Condvar::default() }
    }
}

struct Guard<'a>(&'a IntroductionLock, Progress);

impl IntroductionLock {
    /// The wait is short, since the caller may be killed meanwhile.
    fn take(&self) -> Result<Guard<'_>, Again> {
        let progress = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = self.ended.wait_timeout_while(progress, ASK_AGAIN, |progress| progress.is_none());
        waited.unwrap_or_else(PoisonError::into_inner).0.take().map(|progress| Guard(self, progress)).ok_or(Again::Introducing)
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        *self.0.progress.lock().unwrap_or_else(PoisonError::into_inner) = Some(std::mem::take(&mut self.1));
        self.0.ended.notify_all();
    }
}

impl Client {
    /// Asks a primary what it speaks, and tells it what its predecessor knew of this mount, before anything else is asked of it.
    /// The features that it has; 0: it is one of the last release.
    pub(super) fn introduce(&self, caller: &Caller, route: &Route, deadline: Instant) -> Result<u64, Again> {
        if let Some(features) = self.session.features(route.life()) {
            return Ok(features);
        }
        let Guard(_, progress) = &mut self.introduction.take()?;
        // An introduction to a former primary would undo that to the present one.
        if self.view.life() != route.life() {
            return Err(Again::Rerouted);
        }
        if let Some(features) = self.session.features(route.life()) {
            return Ok(features);
        }
        // Who is refused gets to know it by what it asks next.
        let Some(features) = self.ask_features(caller, route, deadline)? else { return Ok(FEATURES) };
        self.reopen_files(caller, (route, features), progress, deadline)?;
        if features & LOCKS != 0 {
            self.say_locks(caller, route, features, deadline)?;
        }
        self.session.introduced(route.life(), features);
        *progress = Progress::default();
        if let Err(e) = self.listen() {
            tracing::warn!(%e, "cannot start the thread that receives the servers' notices");
        }
        if self.grant.is_enrolled() {
            self.renew_soon();
        }
        Ok(features)
    }

    /// `None`: this mount is not let in.
    fn ask_features(&self, caller: &Caller, route: &Route, deadline: Instant) -> Result<Option<u64>, Again> {
        // Idle connections may be to an earlier life of the server, and hung up for that reason.
        self.idle.lock().expect("no panic holds it").clear();
        // Nothing more is deferred under the leases of another one.
        self.exclusive.turn_to(route.life());
        // With a session they are reported when the primary asks, which knows whether they are still protected.
        let reclaims = self.lease_holder().map(|holder| if self.view.has_sessions() { Vec::new() } else { holder.unconfirmed() });
        let mut connection = self.connect(route, reclaims)?;
        // A server whose brick hangs also closes connections. Only one that answers an operation and then hangs up is an old one.
        if self.session.has_hung_up(route.life()) {
            let ticket = self.session.begin(1);
            // No group has this epoch, so it is refused.
            let probe = ClientMessage::Op { op: ticket.op(), acked: 0, retry: false, epoch: 0, fence: 0, fop: Fop::StatFs };
            if connection.call(&probe.encode(Behind::default()), &[], &mut self.patience(caller, route, deadline)).is_err() {
                self.view.refresh_slowly(route.version);
                return Err(Again::Later);
            }
        }
        let head = ClientMessage::Session { version: VERSION, features: FEATURES }.encode(Behind::default());
        match connection.call(&head, &[], &mut self.patience(caller, route, deadline)) {
            Ok((head, flags)) => {
                self.view.note_projects(&flags);
                self.keep(route.primary, connection);
                match postcard::from_bytes::<ServerMessage>(&head) {
                    Ok(Ok(Reply::Session { features, .. })) => Ok(Some(features)),
                    Ok(Err(_)) => Ok(None),
                    _ => Ok(Some(0)),
                }
            }
            Err(e) => {
                tracing::debug!(%e, brick = route.primary, "the primary did not answer the feature negotiation");
                let hung_up = matches!(e.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe);
                if hung_up && self.session.hung_up(route.life()) { Ok(Some(0)) } else { Err(Again::Rerouted) }
            }
        }
    }
}
