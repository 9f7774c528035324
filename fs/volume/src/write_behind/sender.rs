//! The background threads of write-behind: one sends what was deferred, the other renews the leases and measures the free space.
//!
//! They are two so that a long transfer does not let the leases expire, and a renewal does not leave the link idle. Both end
//! when the group is not in use, and start again on demand.

use super::queue::Batch;
use super::redelivery::Sent;
use super::{LINGER, RENEW, Shared, State, USED};
use crate::leases::LeaseClient;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::{Caller, User};
use brickraft_vocabulary::fop::{Fop, PAYLOAD_BYTES_MAX, Reply};
use brickraft_vocabulary::pipeline::Request;
use std::collections::VecDeque;
use std::time::Duration;

/// The longest wait for more fsyncs to share a commit. It is never more than half of the last commit's time.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(10);
/// How long the sender waits for the next batch of a large file before it waits for a response, during which it cannot send.
const STREAM_GAP_MAX: Duration = Duration::from_millis(20);
/// A batch that only closes files waits this many times [`LINGER`]: nothing is lost with it.
const CLOSE_LINGERS_MAX: usize = 8;

/// Indices into [`State::running`].
const SENDER: usize = 0;
const RENEWER: usize = 1;

fn is_in_use(state: &State) -> bool {
    !state.is_closed && (state.used.is_some_and(|used| driver::since(used) < USED) || state.queue.has_changes())
}

/// Whether the next batch may wait for more operations.
fn is_filling(state: &mut State) -> bool {
    !state.queue.is_full() && state.waiting == 0 && !state.is_closed
}

impl<V: LeaseClient> Shared<V> {
    /// Keeps the leases renewed for a while. Afterwards the sender runs, or write-behind is bypassed.
    pub(super) fn note_use(&self, state: &mut State) {
        state.used = Some(driver::now());
        self.start(state, SENDER);
        self.start(state, RENEWER);
    }

    /// To be called when something was queued or is waited for, unless [`Self::note_use`] was called under the same lock.
    pub(super) fn wake_sender(&self, state: &mut State) {
        if !state.queue.is_empty() {
            self.start(state, SENDER);
        }
        self.work.notify_one();
    }

    fn start(&self, state: &mut State, which: usize) {
        if state.running[which] || state.is_closed {
            return;
        }
        let threads: [(&str, fn(&Self) -> bool); 2] = [("write-behind", Self::send_next), ("lease-renewal", Self::renew_next)];
        let ((name, turn), shared) = (threads[which], self.me.clone());
        match thread::spawn(name, move || while shared.upgrade().is_some_and(|shared| turn(&shared)) {}) {
            Ok(_) => state.running[which] = true,
            Err(_) if state.is_bypassed() => state.distrust(),
            Err(e) => {
                tracing::warn!(%e, "cannot start the {name} thread; changes are sent synchronously");
                state.distrust();
            }
        }
    }

    /// One turn of the sender; false at the end.
    fn send_next(&self) -> bool {
        let mut state = self.state();
        if state.queue.is_empty() {
            if !is_in_use(&state) {
                state.running[SENDER] = false;
                return false;
            }
            drop(self.work.wait_timeout(state, USED));
            return true;
        }
        state.is_lingering = true;
        for _ in 0..CLOSE_LINGERS_MAX {
            let had_only_closes = state.queue.has_only_closes();
            (state, _) = self.work.wait_timeout_while(state, LINGER, is_filling).expect("no panic holds it");
            // An open that has just come gets a full turn, in which a read or a close may take it back.
            if state.queue.has_changes() || !(had_only_closes || state.queue.has_only_closes()) {
                break;
            }
        }
        state.is_lingering = false;
        let Some(batch) = self.take_batch(&mut state) else { return true };
        let has_backlog = (state.queue.can_follow(batch.user) || batch.is_bulk()) && batch.fsyncs() == 0;
        drop(state);
        if has_backlog {
            self.stream(batch)
        } else {
            self.send(batch)
        }
        true
    }

    /// Writers that wait for room go on now, and not only when the batch is confirmed.
    fn take_batch(&self, state: &mut State) -> Option<Batch> {
        if !state.queue.has_room(PAYLOAD_BYTES_MAX) {
            self.done.notify_all();
        }
        state.queue.take()
    }

    fn send(&self, batch: Batch) {
        let (began, fsyncs, Batch { operations, request, user, .. }) = (driver::now(), batch.fsyncs(), batch);
        // No process waits for this request, so nothing interrupts it.
        let outcomes = self.request(&Caller::new(0, user), &request.steps, &request.payload);
        let sent = Sent { operations, request, outcomes };
        if sent.needs_replay() {
            return self.redeliver(user, vec![sent]);
        }
        let mut state = self.state();
        state.ended(&sent.operations, &sent.request, &sent.outcomes);
        self.done.notify_all();
        // Group commit: the writers that were just released will sync again soon. Without a wait for them the writers would stay
        // in two halves that take turns, and each half would pay for a flush.
        let writers = if fsyncs > 0 { fsyncs + state.queue.fsyncs() } else { 0 };
        if writers > 1 {
            let is_gathering = |state: &mut State| state.queue.fsyncs() < writers && !state.queue.is_full();
            drop(self.work.wait_timeout_while(state, (driver::since(began) / 2).min(COMMIT_DELAY_MAX), is_gathering));
        }
    }

    /// Keeps several batches in flight, for as long as the next one is ready before the last one is confirmed.
    fn stream(&self, first: Batch) {
        let user = first.user;
        let (mut pipeline, tracker) = (self.volume.pipeline(Caller::new(0, user)), self.unsynced.track_stream());
        let (mut next, mut in_flight, mut undelivered) = (Some(first), VecDeque::new(), Vec::new());
        loop {
            let expects_more = next.as_ref().is_some_and(Batch::is_bulk);
            if let Some(Batch { operations, request, .. }) = next.take() {
                in_flight.push_back((operations, self.volume.verifier()));
                pipeline.send(request);
            } else {
                let Some(((operations, verifier), (request, outcomes))) = in_flight.pop_front().zip(pipeline.receive()) else {
                    break;
                };
                let Request { steps, payload } = &request;
                tracker.note((user, verifier), steps, payload, &outcomes);
                let batch = Sent { operations, request, outcomes };
                if batch.needs_replay() || !undelivered.is_empty() {
                    undelivered.push(batch);
                    continue;
                }
                let mut state = self.state();
                state.ended(&batch.operations, &batch.request, &batch.outcomes);
                self.done.notify_all();
            }
            let may_send = pipeline.has_room() && !tracker.must_end(&self.volume);
            let mut state = self.state();
            if may_send && expects_more {
                (state, _) = self.work.wait_timeout_while(state, STREAM_GAP_MAX, is_filling).expect("no panic holds it");
            }
            let is_ready = may_send && (state.queue.is_full() || state.waiting > 0) && state.queue.can_follow(user);
            next = is_ready.then(|| self.take_batch(&mut state)).flatten();
        }
        drop((pipeline, tracker));
        if !undelivered.is_empty() {
            self.redeliver(user, undelivered);
        }
    }

    /// One turn of the thread that renews; false at the end.
    fn renew_next(&self) -> bool {
        let mut state = self.state();
        state.fetched.tidy();
        if !is_in_use(&state) {
            state.fetched.clear();
            state.running[RENEWER] = false;
            return false;
        }
        let due = state.room.measured.map_or_else(driver::now, |measured| measured + RENEW);
        match due.saturating_duration_since(driver::now()) {
            wait if !wait.is_zero() => drop(self.renewal.wait_timeout(state, wait)),
            _ => {
                drop(state);
                self.look_for_room();
            }
        }
        true
    }

    /// The request also renews the leases.
    pub(super) fn look_for_room(&self) {
        let caller = &Caller::new(0, User::default());
        let (asked, used) = (driver::now(), self.state().room.used());
        let free = match self.volume.call_as(caller, &Fop::StatFs, &[]) {
            Ok((Reply::StatFs(free), _)) => Some(free),
            _ => None,
        };
        self.state().room.measure(free, asked, used);
    }
}
