//! The background threads that prefetch files ([`super::quick_read`]) and directories ([`super::readdir_ahead`]).

use super::{LOOK_AGAIN, Shared, State};
use crate::leases::LeaseClient;
use brickraft_driver::sync::MutexGuard;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use std::sync::Arc;
use std::time::Duration;

/// After this long a process stops waiting for a prefetch, and sends its own request. A full response takes as long at 4 Mbit/s.
const WAIT_MAX: Duration = Duration::from_secs(2);

impl<V: LeaseClient> Shared<V> {
    /// Starts a thread with the rights of `caller`, which calls `fetch` until that returns false, and then `reset`. False if it cannot start.
    pub(super) fn start_prefetch(
        self: &Arc<Self>,
        name: &str,
        caller: &Caller,
        fetch: fn(&Self, &Caller) -> bool,
        reset: fn(&mut State),
    ) -> bool {
        let (this, caller) = (Arc::clone(self), Caller::new(0, caller.user()));
        let run = move || {
            while fetch(&this, &caller) {}
            reset(&mut this.state());
            this.prefetch.notify_all();
        };
        thread::spawn(name, run).is_ok()
    }

    /// Waits while a prefetch has what `caller` needs in flight, so that it is not transferred twice.
    pub(super) fn await_prefetch(&self, caller: &Caller, mut state: MutexGuard<'_, State>, is_in_flight: impl Fn(&mut State) -> bool) {
        let deadline = driver::now() + caller.limit(|| true).unwrap_or(WAIT_MAX);
        while is_in_flight(&mut state) && driver::now() < deadline && !self.is_interrupted(caller) {
            (state, _) = self.prefetch.wait_timeout(state, LOOK_AGAIN).expect("no panic holds it");
        }
    }
}
