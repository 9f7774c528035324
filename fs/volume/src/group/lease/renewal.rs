//! The thread that renews the leases below format level 5, while a group is in use. From that level on, heartbeats do.
//!
//! It is separate from the sender, so that a long transfer does not let the leases expire, and a renewal does not leave the link idle.

use brickraft_driver::sync::{Condvar, Mutex, MutexGuard};
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::leases::{DELIVERY, MARGIN};
use brickraft_vocabulary::wire::LEASE;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The time between two renewals. The leases survive one that fails.
pub(crate) const RENEW_INTERVAL: Duration = LEASE.saturating_sub(MARGIN).checked_div(2).expect("not zero");
/// The background threads end this long after the last use.
pub(crate) const IDLE_AFTER: Duration = DELIVERY.checked_div(2).expect("not zero");

/// The owner of the leases. No lock is held during these calls.
pub(crate) trait Renew: Send + Sync {
    /// Renews the leases if that is due. Returns when it is due next.
    fn renew(&self) -> Instant;

    /// The group is unused. False if its leases are still needed.
    fn try_idle(&self) -> bool;
}

/// Tracks the use of a group, and runs the thread on demand.
pub(crate) struct Renewal {
    owner: Weak<dyn Renew>,
    state: Mutex<State>,
    stopped: Condvar,
}

#[derive(Default)]
struct State {
    used: Option<Instant>,
    is_running: bool,
    is_stopped: bool,
}

impl State {
    fn is_in_use(&self) -> bool {
        !self.is_stopped && self.used.is_some_and(|used| driver::since(used) < IDLE_AFTER)
    }
}

impl Renewal {
    pub(crate) fn new(owner: Weak<dyn Renew>) -> Arc<Self> {
        Arc::new(Self { owner, state: Mutex::default(), stopped: Condvar::default() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic holds it")
    }

    /// Keeps the leases renewed for [`IDLE_AFTER`], unless a session does. Fails if the thread cannot start.
    pub(crate) fn note_use(self: &Arc<Self>, has_session: bool) -> std::io::Result<()> {
        let mut state = self.state();
        state.used = Some(driver::now());
        if !has_session && !state.is_running && !state.is_stopped {
            let this = Arc::clone(self);
            thread::spawn("lease-renewal", move || while this.renew_next().is_some() {})?;
            state.is_running = true;
        }
        Ok(())
    }

    pub(crate) fn is_in_use(&self) -> bool {
        self.state().is_in_use()
    }

    pub(crate) fn stop(&self) {
        self.state().is_stopped = true;
        self.stopped.notify_all();
    }

    /// One turn of the thread; `None` at its end.
    fn renew_next(&self) -> Option<()> {
        let is_idle = !self.is_in_use() && self.owner.upgrade()?.try_idle();
        let mut state = self.state();
        // The group may have been used meanwhile.
        if state.is_stopped || (is_idle && !state.is_in_use()) {
            state.is_running = false;
            return None;
        }
        drop(state);
        let wait = self.owner.upgrade()?.renew().saturating_duration_since(driver::now());
        drop(self.stopped.wait_timeout_while(self.state(), wait, |state| !state.is_stopped));
        Some(())
    }
}
