//! One watcher, and its queue of events.

use super::cursors::Ticket;
use super::events::event_bytes;
use super::types::{Event, Keyspace, WatchRequest};
use super::watch::{WatchConfig, WatchOutput};
use crate::types::Revision;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The memory of the events in all queues. An event counts once, however many queues share it.
#[derive(Debug, Default)]
pub(super) struct QueueMemory(Arc<AtomicUsize>);

impl QueueMemory {
    pub(super) fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// The event counts until the last queue has dropped it.
    pub(super) fn share(&self, event: Event) -> Arc<SharedEvent> {
        let shared = SharedEvent { event, total: Arc::clone(&self.0) };
        self.0.fetch_add(shared.memory(), Ordering::Relaxed);
        Arc::new(shared)
    }
}

/// An event in one or more queues.
#[derive(Debug)]
pub(super) struct SharedEvent {
    event: Event,
    total: Arc<AtomicUsize>,
}

impl SharedEvent {
    fn memory(&self) -> usize {
        size_of::<Self>() + event_bytes(&self.event)
    }

    fn revision(&self) -> Revision {
        self.event.kv.mod_revision
    }
}

impl Drop for SharedEvent {
    fn drop(&mut self) {
        self.total.fetch_sub(self.memory(), Ordering::Relaxed);
    }
}

/// How a watcher gets its events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// As they are applied.
    Synced,
    /// From the history, through the cursor that has this ticket.
    Behind(Ticket),
    /// From the history, once its queue has room again.
    Parked,
}

/// A watch in the hub.
#[derive(Debug)]
pub(super) struct Watcher {
    pub keyspace: Keyspace,
    pub request: WatchRequest,
    pub mode: Mode,
    /// No event below it is wanted any more. It moves only with the watcher's own events; the hub or its cursor may be further.
    pub next: Revision,
    queue: VecDeque<Arc<SharedEvent>>,
    queued_bytes: usize,
    /// Taken off the front of the queue ahead of time.
    pub prepared: Option<Box<WatchOutput>>,
    /// The consumer knows that there is output, or will be told: no need to tell again.
    pub announced: bool,
    pub progress_due: bool,
    pub compacted: Option<Revision>,
}

impl Watcher {
    pub(super) fn new(keyspace: Keyspace, request: WatchRequest, next: Revision) -> Self {
        Self {
            keyspace,
            request,
            mode: Mode::Synced,
            next,
            queue: VecDeque::new(),
            queued_bytes: 0,
            prepared: None,
            announced: false,
            progress_due: false,
            compacted: None,
        }
    }

    pub(super) fn queued_events(&self) -> usize {
        self.queue.len()
    }

    /// What the queue would take if it shared no event.
    pub(super) fn memory(&self) -> usize {
        self.queued_bytes + self.queue.len() * size_of::<SharedEvent>()
    }

    /// Whether the queue is at most half full.
    pub(super) fn has_room(&self, config: &WatchConfig) -> bool {
        self.queue.len() <= config.queue_events_max / 2 && self.queued_bytes <= config.queue_bytes_max / 2
    }

    /// Queues an event if it is wanted; false when the queue is full. Then nothing of the event's revision is in the queue, and `next`
    /// is that revision.
    pub(super) fn offer(&mut self, shared: &Arc<SharedEvent>, config: &WatchConfig) -> bool {
        let revision = shared.revision();
        let filtered = if shared.event.delete { self.request.no_delete } else { self.request.no_put };
        if filtered || revision < self.next {
            return true;
        }
        let full = self.queue.len() >= config.queue_events_max || self.queued_bytes >= config.queue_bytes_max;
        if full && self.queue.front().is_some_and(|first| first.revision() != revision) {
            while let Some(last) = self.queue.pop_back_if(|last| last.revision() == revision) {
                self.queued_bytes -= event_bytes(&last.event);
            }
            self.next = revision;
            return false;
        }
        self.queued_bytes += event_bytes(&shared.event);
        self.queue.push_back(Arc::clone(shared));
        true
    }

    /// Drops the queue, and goes back to its first revision.
    pub(super) fn rewind(&mut self) {
        self.next = std::mem::take(&mut self.queue).front().map_or(self.next, |first| first.revision());
        self.queued_bytes = 0;
    }

    /// Takes whole revisions off the queue until there are `events_max` events or `bytes_max` bytes.
    pub(super) fn take(&mut self, events_max: usize, bytes_max: usize) -> Option<WatchOutput> {
        let (mut revision, mut events, before) = (self.queue.front()?.revision(), Vec::new(), self.queued_bytes);
        loop {
            let has_room = events.len() < events_max && before - self.queued_bytes < bytes_max;
            let Some(first) = self.queue.pop_front_if(|first| has_room || first.revision() == revision) else { break };
            let Event { delete, kv, prev_kv } = &first.event;
            revision = first.revision();
            self.queued_bytes -= event_bytes(&first.event);
            events.push(Event { delete: *delete, kv: kv.clone(), prev_kv: prev_kv.as_ref().filter(|_| self.request.prev_kv).cloned() });
        }
        Some(WatchOutput::Events { revision, events })
    }

    pub(super) fn has_output(&self) -> bool {
        self.prepared.is_some() || !self.queue.is_empty() || self.compacted.is_some() || (self.progress_due && self.mode == Mode::Synced)
    }
}
