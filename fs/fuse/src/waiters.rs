//! Requests that wait for other requests of the same mount must leave threads free to serve those.

use super::filesystem::Res;
use brickraft_vocabulary::caller::{Caller, ELSEWHERE};
use brickraft_vocabulary::roam;
use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

thread_local! {
    static IS_DEDICATED: Cell<bool> = const { Cell::new(false) };
}

/// Declares that no other request needs this thread.
pub(super) fn dedicate_thread() {
    IS_DEDICATED.set(true);
}

/// Serves one request on a dedicated thread. There is at most one for each thread that waits in a system call.
pub(super) fn spawn(serve: impl FnOnce() + Send + 'static) {
    let run = || {
        dedicate_thread();
        serve();
    };
    if let Err(e) = roam::spawn("fuse-wait", run) {
        tracing::warn!(%e, "cannot start a thread for a waiting request");
    }
}

/// Passes the result of `step` to `then`. Both move to a dedicated thread if this one cannot be spared.
pub(super) fn run(step: impl Fn() -> Res<()> + Send + 'static, then: impl FnOnce(Res<()>) + Send + 'static) {
    match step() {
        Err(ELSEWHERE) => spawn(move || then(step())),
        result => then(result),
    }
}

/// Counts the waiting requests.
pub(super) struct Waiters {
    count: AtomicUsize,
    /// Further ones need a dedicated thread.
    serving_max: usize,
}

/// A request may wait while it has this.
pub(super) struct Permit<'a>(&'a Waiters);

impl Waiters {
    /// For a mount with so many serving threads.
    pub(super) fn new(threads: usize) -> Self {
        Self { count: AtomicUsize::new(0), serving_max: threads.min(super::BLOCKED_REQUESTS) / 2 }
    }

    /// Fails with [`ELSEWHERE`] if this thread cannot be spared.
    pub(super) fn admit(&self, caller: &Caller) -> Res<Permit<'_>> {
        caller.waits()?;
        let (others, permit) = (self.count.fetch_add(1, Relaxed), Permit(self));
        (others < self.serving_max || IS_DEDICATED.get()).then_some(permit).ok_or(ELSEWHERE)
    }

    /// Whether the waiters may hold all entries of a ring, which then delivers no other request.
    pub(super) fn may_fill_a_ring(&self) -> bool {
        self.count.load(Relaxed) >= super::BLOCKED_REQUESTS
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.count.fetch_sub(1, Relaxed);
    }
}
