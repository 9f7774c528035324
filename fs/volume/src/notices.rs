//! What the primary says by itself: that its group has changed, that somebody waits for a lease, or only that it lives. The answers show it
//! that this mount does.
//!
//! So a mount that does nothing learns of a new primary too, and tells it in time what it has locked. When it hears nothing for
//! [`SILENCE_MAX`], it looks for another one. A mount with nothing to lose asks for rare heartbeats ([`IDLE`]).

use crate::Client;
use crate::network::Notices;
use crate::view::Route;
use brickraft_driver::thread::Parker;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::wire::{IDLE, IDLE_NOTICE, NOT_YET, Notice, NoticeHello, SILENCE_MAX, STILL_CACHED};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Pause before the next attempt to reach a primary. It grows, but a new one does not wait for long for mounts with locks.
const TRY_AGAIN: Duration = Duration::from_millis(500);
const TRY_AGAIN_MAX: Duration = Duration::from_secs(2);
/// How often an idle listener checks whether the mount is in use again.
const IDLE_CHECK: Duration = Duration::from_millis(400);
/// How long a primary may take to learn what it must know of this mount.
const INTRODUCTION: Duration = Duration::from_secs(5);

impl Client {
    /// Listens from now on, in a thread of its own.
    pub(super) fn listen(&self) -> io::Result<()> {
        let mut listener = self.listener.lock().expect("no panic holds it");
        if let Some(listener) = &*listener {
            // There is a primary again, at which others may wait for this mount's leases.
            listener.unpark();
        } else {
            let (client, parker) = (self.me.clone(), Arc::<Parker>::default());
            let own = Arc::clone(&parker);
            thread::spawn("notices", move || listen(&client, &own))?;
            *listener = Some(parker);
        }
        Ok(())
    }

    /// The way on which the primary speaks; `None`: there is none at present.
    fn notices(&self) -> Option<(Route, Box<dyn Notices>)> {
        // Who asks for something looks whether it was started again.
        if !self.view.is_in_service() {
            return None;
        }
        let caller = &Caller::process();
        let route = self.view.route();
        let features = self.introduce(caller, &route, driver::now() + INTRODUCTION);
        if features.is_err() {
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

    /// Does as a notice says. The answer.
    fn notice(&self, head: &[u8]) -> Vec<u8> {
        self.session.heard();
        match postcard::from_bytes(head) {
            Ok(Notice::Group(config)) => {
                self.view.learn(config);
                self.view.note_activity();
            }
            Ok(Notice::GiveBack(buckets)) => {
                if self.lease_holder().is_some_and(|lease_holder| !lease_holder.recall(&buckets)) {
                    return NOT_YET.to_vec();
                }
                let cached = self.lease_holder().map(|holder| holder.still_cached(&buckets).max(self.session.inherited_cache()));
                if let Some(time) = cached.filter(|time| !time.is_zero()) {
                    return vec![STILL_CACHED, u8::try_from(time.as_millis() + 1).unwrap_or(u8::MAX)];
                }
            }
            // One that a later version sends is a sign of life at least.
            Ok(Notice::Alive) | Err(_) => {}
        }
        Vec::new()
    }
}

/// Why a connection for notices is given up.
#[derive(PartialEq, Eq)]
enum End {
    /// An idle mount is in use again, and needs frequent heartbeats.
    InUse,
    Lost,
    NewPrimary,
}

/// Answers the notices on one connection: why it ended, and whether there was any. `None`: the client was closed.
fn serve(here: &impl Fn() -> Option<Arc<Client>>, route: &Route, notices: &mut dyn Notices) -> Option<(End, bool)> {
    let (mut idle_since, mut has_heard) = (None, false);
    loop {
        let said = notices.next(if idle_since.is_some() { IDLE_CHECK } else { SILENCE_MAX });
        let client = here()?;
        let is_idle = client.session.is_idle() && client.locks.is_empty();
        if !is_idle {
            client.view.note_activity();
        }
        let answered = match (said, idle_since) {
            (Err(e), Some(_)) if e.kind() == io::ErrorKind::TimedOut && !is_idle => return Some((End::InUse, has_heard)),
            (Err(e), Some(since)) if e.kind() == io::ErrorKind::TimedOut && driver::since(since) < IDLE_NOTICE + SILENCE_MAX => {
                client.session.heard();
                Ok(())
            }
            (said, _) => said.and_then(|head| {
                let answer = client.notice(&head);
                idle_since = (is_idle && answer.is_empty()).then(driver::now);
                notices.answer(if idle_since.is_some() { IDLE } else { &answer })
            }),
        };
        if let Err(e) = answered {
            tracing::debug!(%e, address = %route.address, "the primary says nothing any more");
            return Some((End::Lost, has_heard));
        }
        has_heard = true;
        if client.view.life() != route.life() {
            return Some((End::NewPrimary, has_heard));
        }
    }
}

fn listen(client: &Weak<Client>, parker: &Parker) {
    let (mut pause, mut previous) = (TRY_AGAIN, None);
    let here = || client.upgrade().filter(|client| !client.is_closed());
    while let Some(client) = here() {
        client.view.note_activity();
        let opened = client.notices();
        drop((client, previous.take()));
        if let Some((route, mut notices)) = opened {
            let Some((end, has_heard)) = serve(&here, &route, &mut *notices) else { return };
            pause = if has_heard { TRY_AGAIN } else { pause };
            // The primary gives no lease while it has no connection to recall it on.
            previous = (end == End::InUse).then_some(notices);
            if here().is_some_and(|client| client.session.is_idle() && client.locks.is_empty()) {
                // Thousands of idle mounts must not all come at once. One that is used meanwhile is woken.
                parker.park_timeout(Duration::ZERO);
                parker.park_timeout(TRY_AGAIN_MAX.mul_f64(driver::random()));
            }
            let Some(client) = here() else { return };
            if end == End::Lost {
                client.view.refresh(route.version);
            }
            if end == End::InUse || client.view.life() != route.life() {
                continue;
            }
        }
        parker.park_timeout(pause);
        pause = (pause * 2).min(TRY_AGAIN_MAX);
    }
}
