//! The thread that sends the deferred operations. It ends when the group is not in use, and starts again on demand.

use super::queue::Batch;
use super::redelivery::Sent;
use super::{LINGER, State, WriteBack};
use crate::group::lease::{IDLE_AFTER, LeaseClient};
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::fop::PAYLOAD_BYTES_MAX;
use brickraft_vocabulary::pipeline::Request;
use std::collections::VecDeque;
use std::time::Duration;

/// How long the sender waits for the next batch of a large file before it waits for a response, during which it cannot send.
/// A group commit waits for half of this, or of the last commit's time if that is less.
const STREAM_GAP_MAX: Duration = Duration::from_millis(20);
/// A batch that only closes files waits this many times [`LINGER`]: nothing is lost with it.
const CLOSE_LINGERS_MAX: usize = 64;

/// The data in flight is kept to what arrives in this time, since a recall has to wait behind it.
const TRANSIT_MAX: Duration = Duration::from_secs(1);

/// No batch is sent while so many bytes are in flight.
#[derive(Debug)]
pub(super) struct SendWindow(usize);

impl Default for SendWindow {
    fn default() -> Self {
        Self(2 * PAYLOAD_BYTES_MAX)
    }
}

impl SendWindow {
    fn adapt(&mut self, confirmed: usize, transit: Duration) {
        self.0 = if transit < TRANSIT_MAX { self.0 + confirmed } else { self.0 / 2 }
            .clamp(PAYLOAD_BYTES_MAX, crate::group::pipeline::WINDOW_BYTES_MAX);
    }
}

/// Whether the next batch may wait for more operations.
fn is_filling(state: &mut State) -> bool {
    !state.queue.is_full() && state.waiting == 0 && !state.is_closed
}

impl State {
    fn spawn_failed(&mut self, name: &str, e: &std::io::Error) {
        if !self.is_bypassed() {
            tracing::warn!(%e, "cannot start the {name} thread; changes are sent synchronously");
        }
        self.suspend();
    }
}

impl<V: LeaseClient> WriteBack<V> {
    /// Keeps the leases renewed for a while. Afterwards the sender runs, or write-behind is bypassed.
    pub(crate) fn note_use(&self, state: &mut State) {
        self.volume.note_use();
        self.start_sender(state);
        if let Err(e) = self.renewal.note_use(self.volume.has_session()) {
            state.spawn_failed("lease-renewal", &e);
        }
    }

    /// To be called when something was queued or is waited for, unless [`Self::note_use`] was called under the same lock.
    pub(super) fn wake_sender(&self, state: &mut State) {
        if !state.queue.is_empty() {
            self.start_sender(state);
        }
        self.work.notify_one();
    }

    fn start_sender(&self, state: &mut State) {
        if state.has_sender || state.is_closed {
            return;
        }
        let this = self.me.clone();
        match thread::spawn("write-behind", move || while this.upgrade().is_some_and(|this| this.send_next()) {}) {
            Ok(_) => state.has_sender = true,
            Err(e) => state.spawn_failed("write-behind", &e),
        }
    }

    /// One turn of the sender; false at the end.
    fn send_next(&self) -> bool {
        let mut state = self.state();
        if state.queue.is_empty() {
            if state.is_closed || !(self.renewal.is_in_use() || state.queue.has_changes()) {
                state.has_sender = false;
                return false;
            }
            drop(self.work.wait_timeout(state, IDLE_AFTER));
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
        let has_backlog = (state.queue.can_follow(batch.author) || batch.is_bulk()) && batch.fsyncs() == 0;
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

    /// Without a session, the renewals measure the free space.
    fn add_question(&self, request: &mut Request) -> Option<u64> {
        self.volume.has_session().then(|| self.room.add_question(request))?
    }

    fn send(&self, batch: Batch) {
        let (fsyncs, author, (operations, mut request)) = (batch.fsyncs(), batch.author, batch.into_request());
        let (began, question) = (driver::now(), self.add_question(&mut request));
        let mut outcomes = self.request(&author.caller(), &request.steps, &request.payload);
        self.room.take_answer(question, &mut request, &mut outcomes);
        let sent = Sent { operations, request, outcomes };
        if sent.needs_replay() {
            return self.redeliver(author, vec![sent]);
        }
        let mut state = self.state();
        state.ended(&sent.operations, &sent.request, &sent.outcomes);
        self.done.notify_all();
        // Group commit: the writers that were just released will sync again soon. Without a wait for them the writers would stay
        // in two halves that take turns, and each half would pay for a flush.
        let writers = if fsyncs > 0 { fsyncs + state.queue.fsyncs() } else { 0 };
        if writers > 1 {
            let is_gathering = |state: &mut State| state.queue.fsyncs() < writers && !state.queue.is_full();
            drop(self.work.wait_timeout_while(state, driver::since(began).min(STREAM_GAP_MAX) / 2, is_gathering));
        }
    }

    /// Keeps several batches in flight, for as long as the next one is ready before the last one is confirmed.
    fn stream(&self, first: Batch) {
        let author = first.author;
        let (mut pipeline, tracker) = (self.volume.pipeline(author.caller()), self.unsynced.track_stream());
        let (mut next, mut in_flight, mut undelivered, mut bytes) = (Some(first), VecDeque::new(), Vec::new(), 0);
        loop {
            let expects_more = next.as_ref().is_some_and(Batch::is_bulk);
            if let Some((operations, mut request)) = next.take().map(Batch::into_request) {
                in_flight.push_back((operations, self.volume.verifier(), driver::now(), self.add_question(&mut request)));
                bytes += request.payload.len();
                pipeline.send(request);
            } else {
                let Some(((operations, verifier, sent, question), (mut request, mut outcomes))) =
                    in_flight.pop_front().zip(pipeline.receive())
                else {
                    break;
                };
                self.room.take_answer(question, &mut request, &mut outcomes);
                let Request { steps, payload } = &request;
                bytes -= payload.len();
                tracker.note((author.user, verifier), steps, payload, &outcomes);
                let batch = Sent { operations, request, outcomes };
                if batch.needs_replay() || !undelivered.is_empty() {
                    undelivered.push(batch);
                    continue;
                }
                let mut state = self.state();
                state.window.adapt(batch.request.payload.len(), driver::since(sent));
                state.ended(&batch.operations, &batch.request, &batch.outcomes);
                self.done.notify_all();
            }
            let may_send = pipeline.has_room() && !tracker.must_end(&self.volume);
            let mut state = self.state();
            let may_send = may_send && bytes < state.window.0 + if state.queue.has_urgent() { PAYLOAD_BYTES_MAX } else { 0 };
            if may_send && expects_more {
                (state, _) = self.work.wait_timeout_while(state, STREAM_GAP_MAX, is_filling).expect("no panic holds it");
            }
            let is_ready = may_send && (state.queue.is_full() || state.waiting > 0) && state.queue.can_follow(author);
            next = is_ready.then(|| self.take_batch(&mut state)).flatten();
        }
        drop((pipeline, tracker));
        if !undelivered.is_empty() {
            self.redeliver(author, undelivered);
        }
    }
}
