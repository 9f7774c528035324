//! Watches as the rest of the node holds them: many share one bounded queue, so that an idle one costs little memory.

use super::handle::{Call, Control, MemberHandle};
use super::types::MemberError;
use crate::kv::types::Keyspace;
use crate::kv::{WatchId, WatchOutput, WatchRequest};
use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{mpsc, oneshot};

/// Updates that wait in one queue at most; then its watches catch up from the store's history.
pub const WATCH_UPDATES_MAX: usize = 64;

/// And it takes no further update once it holds so many bytes of keys and values.
const WATCH_BYTES_MAX: usize = 2 << 20;

/// What a watch has, and its size. In a box: a channel takes room for 32 at once.
type Update = Box<(WatchId, WatchOutput, usize)>;

/// What both ends of a queue keep up to date.
#[derive(Default)]
struct QueueState {
    bytes: usize,
    /// Watches with output that found no room, each once.
    blocked: VecDeque<WatchId>,
}

/// The driver's end of a queue.
#[derive(Clone)]
pub(super) struct WatchSink {
    updates: mpsc::Sender<Update>,
    state: Arc<Mutex<QueueState>>,
}

impl WatchSink {
    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many more updates may fit.
    fn room(&self, state: &QueueState) -> usize {
        if state.bytes < WATCH_BYTES_MAX { self.updates.capacity() } else { 0 }
    }

    pub(super) fn is_full(&self) -> bool {
        self.room(&self.state()) == 0
    }

    pub(super) fn is_closed(&self) -> bool {
        self.updates.is_closed()
    }

    /// The queue must not be full.
    pub(super) fn send(&self, id: WatchId, output: WatchOutput) {
        let bytes = output.bytes();
        self.state().bytes += bytes;
        let sent = self.updates.try_send(Box::new((id, output, bytes)));
        assert!(!matches!(sent, Err(mpsc::error::TrySendError::Full(_))), "the driver is the only sender");
    }

    /// A watch found no room. True: it will be told when there is ([`Control::WatchReady`]); false: there is some by now.
    pub(super) fn block(&self, id: WatchId) -> bool {
        let mut state = self.state();
        // The consumer takes updates before it looks here: if the queue is full now, it will look.
        let full = self.room(&state) == 0;
        if full {
            state.blocked.push_back(id);
        }
        full
    }
}

/// Watches whose updates come in one queue. They end by being dropped.
pub struct Watches {
    handle: MemberHandle,
    sink: WatchSink,
    updates: mpsc::Receiver<Update>,
    open: BTreeSet<WatchId>,
}

/// A watch that is asked for. Whoever gives up waiting has it cancelled: it may have begun, and nobody else knows its number.
struct Asked<'h> {
    handle: &'h MemberHandle,
    answer: oneshot::Receiver<Result<WatchId, MemberError>>,
}

impl Drop for Asked<'_> {
    fn drop(&mut self) {
        self.answer.close();
        if let Ok(Ok(id)) = self.answer.try_recv() {
            self.handle.control(Control::CancelWatch(id));
        }
    }
}

impl Watches {
    pub(super) fn new(handle: MemberHandle) -> Self {
        let (sender, updates) = mpsc::channel(WATCH_UPDATES_MAX);
        Self { handle, sink: WatchSink { updates: sender, state: Arc::default() }, updates, open: BTreeSet::new() }
    }

    /// Starts a watch; returns the member's number for it, unique in this process. Cancel safe: then there is none.
    ///
    /// # Errors
    /// When the member is gone or has too many requests waiting.
    pub async fn create(&mut self, keyspace: Keyspace, request: WatchRequest) -> Result<WatchId, MemberError> {
        let (reply, answer) = oneshot::channel();
        self.handle.call(Call::Watch { keyspace, request, sink: self.sink.clone(), reply })?;
        let mut asked = Asked { handle: &self.handle, answer };
        let id = (&mut asked.answer).await.unwrap_or(Err(MemberError::Stopped))?;
        drop(asked);
        self.open.insert(id);
        Ok(id)
    }

    /// Ends a watch: nothing more comes from it.
    pub fn cancel(&mut self, id: WatchId) {
        if self.open.remove(&id) {
            self.handle.control(Control::CancelWatch(id));
        }
    }

    /// Asks for a [`WatchOutput::Progress`], in order with the watch's events.
    pub fn request_progress(&self, id: WatchId) {
        self.handle.control(Control::WatchProgress(id));
    }

    /// The next update; after `Compacted` nothing more comes from that watch. `None` after the end of the member. Cancel safe.
    pub async fn next(&mut self) -> Option<(WatchId, WatchOutput)> {
        loop {
            let update = match self.updates.try_recv() {
                Ok(update) => update,
                Err(_) => {
                    // Nothing comes by itself any more, whatever became of those who were told before.
                    self.wake(&mut self.sink.state(), usize::MAX);
                    tokio::select! {
                        biased;
                        update = self.updates.recv() => update?,
                        () = self.handle.gone() => return None,
                    }
                }
            };
            let (id, output, bytes) = *update;
            self.release(bytes);
            let known = if matches!(output, WatchOutput::Compacted { .. }) { self.open.remove(&id) } else { self.open.contains(&id) };
            if known {
                return Some((id, output));
            }
        }
    }

    /// An update of this size has left the queue.
    fn release(&self, bytes: usize) {
        let mut state = self.sink.state();
        state.bytes -= bytes;
        let room = self.sink.room(&state);
        self.wake(&mut state, room);
    }

    /// Tells some of the watches that wait for room.
    fn wake(&self, state: &mut QueueState, most: usize) {
        let most = most.min(state.blocked.len());
        for id in state.blocked.drain(..most) {
            self.handle.control(Control::WatchReady(id));
        }
    }
}

impl Drop for Watches {
    fn drop(&mut self) {
        for id in std::mem::take(&mut self.open) {
            self.handle.control(Control::CancelWatch(id));
        }
    }
}

/// One watch. It ends by being dropped.
pub struct WatchStream(Watches);

impl WatchStream {
    pub(super) async fn start(handle: MemberHandle, keyspace: Keyspace, request: WatchRequest) -> Result<Self, MemberError> {
        let mut watches = Watches::new(handle);
        watches.create(keyspace, request).await?;
        Ok(Self(watches))
    }

    /// The next update; `None` after `Compacted` or the end of the member. Cancel safe.
    pub async fn next(&mut self) -> Option<WatchOutput> {
        if self.0.open.is_empty() {
            return None;
        }
        self.0.next().await.map(|(_, output)| output)
    }

    /// Asks for a [`WatchOutput::Progress`], in order with the events.
    pub fn request_progress(&self) {
        self.0.open.iter().for_each(|id| self.0.request_progress(*id));
    }
}
