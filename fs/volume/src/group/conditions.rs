//! The [`Conditions`] of a request. A change that relies on [locks](crate::shared::lock_fence) gets a deadline, so that it cannot take effect
//! after another mount has them, however long it is in transit.
//!
//! The deadline is on the primary's clock, which is read before the locks are confirmed. So it also holds if this host's clock stops.

use crate::group::Again;
use crate::group::Client;
use crate::shared::view::Route;
use brickraft_driver as driver;
use brickraft_driver::sync::Mutex;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop};
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::session::{Conditions, SessionReply, SessionRequest, Tagged};
use brickraft_vocabulary::wire::ClientMessage;
use std::time::{Duration, Instant};

/// Clocks drift apart, so a reading is used only for so long.
const READING_AGE_MAX: Duration = Duration::from_secs(60);

/// A primary's clock showed at least `shown` at the time `received`.
#[derive(Clone, Copy, Debug)]
struct Reading {
    of: (BrickId, u64),
    shown: Duration,
    received: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct PrimaryClock(Mutex<Option<Reading>>);

impl PrimaryClock {
    /// A request was refused, perhaps for its deadline.
    pub(crate) fn forget(&self) {
        *self.0.lock().expect("no panic holds it") = None;
    }
}

/// The operations of a message, each with whether it was deferred.
fn operations(message: &ClientMessage) -> impl Iterator<Item = (&Fop, bool)> {
    let (single, steps) = match message {
        ClientMessage::Op { fop, .. } => (Some((fop, false)), &[][..]),
        ClientMessage::Several { steps, .. } | ClientMessage::Following { steps, .. } => (None, &steps[..]),
        _ => (None, &[][..]),
    };
    single.into_iter().chain(steps.iter().filter_map(|step| Some((step.fop()?, step.is_late()))))
}

impl Client {
    /// `None`: the primary does not admit this mount, and will refuse the request anyway.
    fn read_clock(&self, caller: &Caller, route: &Route) -> Result<Option<Reading>, Again> {
        let known = *self.clock.0.lock().expect("no panic holds it");
        if known.is_some_and(|known| known.of == route.life() && driver::since(known.received) < READING_AGE_MAX) {
            return Ok(known);
        }
        let SessionReply::Clock(shown) = self.ask_session(caller, route, &SessionRequest::Clock)? else { return Ok(None) };
        let reading = Reading { of: route.life(), shown, received: driver::now() };
        Ok(Some(*self.clock.0.lock().expect("no panic holds it").insert(reading)))
    }

    /// What precedes `message` on the wire. If its locks are lost it fails with `ENOTCONN`, since an earlier attempt may have succeeded.
    pub(crate) fn conditions(&self, caller: &Caller, route: &Route, message: &ClientMessage) -> Result<Result<Vec<u8>, Errno>, Again> {
        // It may have waited for deferred changes that were then put aside.
        let mut direct = operations(message).filter(|(_, is_deferred)| !is_deferred && caller.replay_of().is_none());
        if let Err(e) = direct.try_for_each(|(fop, _)| self.view.disputes().check(fop)) {
            return Ok(Err(e));
        }
        let (mut conditions, has_sessions) = (Conditions { deadline: None, replay_of: caller.replay_of() }, self.view.has_sessions());
        if let Some(scope) = caller.lock_scope().filter(|_| operations(message).any(|(fop, _)| fop.effects().is_change())) {
            let reading = if has_sessions { self.read_clock(caller, route)? } else { None };
            let on_server = |until: Instant| reading.map_or(Duration::ZERO, |at| at.shown + until.saturating_duration_since(at.received));
            match self.view.lock_fence().valid_until(caller, scope, reading.map(|reading| reading.received)) {
                Ok(until) => conditions.deadline = until.map(on_server),
                Err(e) => return Ok(Err(if e == Errno::EINTR { e } else { Errno::ENOTCONN })),
            }
        }
        Ok(Ok(if has_sessions && conditions != Conditions::default() { conditions.encode() } else { Vec::new() }))
    }
}
