//! Moves the watchers' output from the hub to the queues of their streams.
//!
//! Watchers take turns of one update each, so that a busy one starves no other, also within a stream that is always full.

use super::core::MemberCore;
use super::watches::WatchSink;
use crate::io::Io;
use crate::kv::{WatchId, WatchOutput};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Watchers are fed for about so long in one turn of the driver.
const FEED_MAX: Duration = Duration::from_millis(10);
/// Events of one watcher in one update.
const EVENTS_MAX: usize = 1000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The hub announces its next output.
    Idle,
    /// It is in [`Feeder::due`].
    Due,
    /// Its stream was full, and tells when it has room.
    Blocked,
}

struct Watcher {
    sink: WatchSink,
    state: State,
}

/// The driver's side of all watchers.
#[derive(Default)]
pub(super) struct Feeder {
    watchers: BTreeMap<WatchId, Watcher>,
    /// Those that may have output.
    due: VecDeque<WatchId>,
}

impl Feeder {
    pub(super) fn add(&mut self, id: WatchId, sink: WatchSink) {
        self.watchers.insert(id, Watcher { sink, state: State::Idle });
    }

    pub(super) fn remove(&mut self, id: WatchId) {
        self.watchers.remove(&id);
    }

    pub(super) fn has_work(&self) -> bool {
        !self.due.is_empty()
    }

    /// Its stream has room again.
    pub(super) fn unblock(&mut self, id: WatchId) {
        self.schedule(id, State::Blocked);
    }

    fn schedule(&mut self, id: WatchId, from: State) {
        if let Some(watcher) = self.watchers.get_mut(&id).filter(|watcher| watcher.state == from) {
            watcher.state = State::Due;
            self.due.push_back(id);
        }
    }

    /// Feeds watchers until all are idle or blocked, or the time is up.
    pub(super) fn run<I: Io>(&mut self, core: &mut MemberCore<I>) {
        if core.watches_busy() {
            return;
        }
        while let Some(id) = core.watch_ready() {
            self.schedule(id, State::Idle);
        }
        let mut until = None;
        while let Some(id) = self.due.pop_front() {
            self.feed(core, id);
            let now = brickraft_driver::now();
            if now >= *until.get_or_insert(now + FEED_MAX) {
                break;
            }
        }
    }

    fn feed<I: Io>(&mut self, core: &mut MemberCore<I>, id: WatchId) {
        let Some(Watcher { sink, state }) = self.watchers.get_mut(&id) else { return };
        if sink.is_closed() {
            core.watch_cancel(id);
            return self.remove(id);
        }
        // Only those with output wait for room, so that each that is told of some uses it.
        *state = if sink.is_full() && core.watch_has_output(id) {
            if sink.block(id) { State::Blocked } else { State::Due }
        } else if let Some(output) = core.watch_poll(id, EVENTS_MAX) {
            let is_last = matches!(output, WatchOutput::Compacted { .. });
            sink.send(id, output);
            if is_last {
                return self.remove(id);
            }
            State::Due
        } else {
            State::Idle
        };
        if *state == State::Due {
            self.due.push_back(id);
        }
    }
}
