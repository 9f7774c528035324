//! Watchers.
//!
//! A watcher in step gets changes as they are applied, through its own bounded queue. One that starts in the past, or whose queue is
//! full, lags: it reads the history out of the store, in bounded pages shared with the others that lag. When all queues together take too
//! much memory, the largest are dropped, and their watchers lag too. So a slow client loses nothing unless compaction overtakes it, which
//! it is told.

use super::cursors::{Cursors, Ticket};
use super::error::StoreError;
use super::events::{HistoryPage, HistoryRead, PAGE_BYTES_MAX, event_bytes};
use super::lookup::Lookup;
use super::store::{EventPage, Store, Wanted, read_lock, write_lock};
use super::types::{Event, Keyspace, WatchId, WatchRequest};
use super::watcher::{Mode, QueueMemory, SharedEvent, Watcher};
use crate::types::Revision;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::sync::{Arc, RwLock};

/// All queues together may take the memory of so many full ones.
const FULL_QUEUES_MAX: usize = 32;

/// What a watcher gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchOutput {
    /// Changes in order: whole revisions, never part of one.
    Events {
        /// The revision of the last of them.
        revision: Revision,
        /// The changes.
        events: Vec<Event>,
    },
    /// Everything up to this revision has been delivered.
    Progress {
        /// The store's revision.
        revision: Revision,
    },
    /// The history it needs is gone; the watcher does not exist any more.
    Compacted {
        /// Where history starts.
        compact_revision: Revision,
    },
}

impl WatchOutput {
    /// The size of its keys and values.
    pub(crate) fn bytes(&self) -> usize {
        if let Self::Events { events, .. } = self { events.iter().map(event_bytes).sum() } else { 0 }
    }
}

/// Bounds of the hub.
#[derive(Clone, Copy, Debug)]
pub struct WatchConfig {
    /// Events waiting in one watcher's queue; beyond it the watcher falls back to reading the store. Only a
    /// single revision that is larger by itself exceeds it.
    pub queue_events_max: usize,
    /// Bytes of keys and values waiting in one watcher's queue, likewise.
    pub queue_bytes_max: usize,
    /// Events read from the store in one step of catching up.
    pub catch_up_events_max: usize,
}

impl Default for WatchConfig {
    fn default() -> Self {
        Self { queue_events_max: 1024, queue_bytes_max: 4 << 20, catch_up_events_max: 1024 }
    }
}

/// How many watchers a key space has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchCounts {
    /// All.
    pub watchers: usize,
    /// Those of them that lag.
    pub slow: usize,
    /// Events in their queues.
    pub pending_events: usize,
}

/// One key space's side of the hub.
#[derive(Debug, Default)]
struct Side {
    /// The last revision that `on_events` told of.
    seen: Revision,
    synced: Lookup,
    /// Those behind, parked ones too. A [`HistoryRead`] shares it.
    lagging: Arc<RwLock<Lookup>>,
    /// Those behind that may be served.
    cursors: Cursors,
    /// Those that are asked for their progress and have yet to begin, by the revision that they begin at.
    early: BTreeSet<(Revision, WatchId)>,
    counts: WatchCounts,
}

impl Side {
    /// Changes a watcher's queue, and keeps the count of events.
    fn count<R>(&mut self, watcher: &mut Watcher, change: impl FnOnce(&mut Watcher) -> R) -> R {
        self.counts.pending_events -= watcher.queued_events();
        let result = change(watcher);
        self.counts.pending_events += watcher.queued_events();
        result
    }

    fn set_mode(&mut self, id: WatchId, watcher: &mut Watcher, mode: Mode) {
        match (std::mem::replace(&mut watcher.mode, mode) == Mode::Synced, mode == Mode::Synced) {
            (true, false) => {
                self.counts.slow += 1;
                self.synced.remove(id, &watcher.request);
                write_lock(&self.lagging).insert(id, &watcher.request);
            }
            (false, true) => {
                self.counts.slow -= 1;
                write_lock(&self.lagging).remove(id, &watcher.request);
                self.synced.insert(id, &watcher.request);
            }
            _ => {}
        }
    }

    /// Lets a watcher read the history from its next revision on.
    fn start_catch_up(&mut self, id: WatchId, watcher: &mut Watcher) {
        let ticket = self.cursors.join(id, watcher.next);
        self.set_mode(id, watcher, Mode::Behind(ticket));
    }

    /// Queues an event, or parks the watcher.
    fn offer(&mut self, id: WatchId, watcher: &mut Watcher, event: &Arc<SharedEvent>, config: &WatchConfig) {
        if !self.count(watcher, |watcher| watcher.offer(event, config)) {
            self.set_mode(id, watcher, Mode::Parked);
        }
    }
}

/// The watcher of a ticket that is still valid.
fn holder(watchers: &mut BTreeMap<WatchId, Box<Watcher>>, ticket: Ticket) -> Option<&mut Watcher> {
    watchers.get_mut(&ticket.watcher).map(Box::as_mut).filter(|watcher| watcher.mode == Mode::Behind(ticket))
}

/// All watchers of a member.
///
/// The caller tells it of every applied command ([`Self::on_events`]), gives it time to read history while
/// [`Self::needs_catch_up`] ([`Self::catch_up`]), and carries output away ([`Self::next_ready`],
/// [`Self::poll`]).
#[derive(Debug)]
pub struct WatchHub {
    config: WatchConfig,
    sides: [Side; 2],
    /// In boxes, since the tree keeps half of its room free.
    watchers: BTreeMap<WatchId, Box<Watcher>>,
    /// Watchers that want the pair before each change.
    prev_kvs: usize,
    last_id: u64,
    ready: VecDeque<WatchId>,
    memory: QueueMemory,
    /// The key spaces take turns at reading history.
    last_read: Keyspace,
    /// Spared allocations.
    interested: Vec<WatchId>,
}

impl WatchHub {
    /// A hub over a store as it is now: it is to be told of every command applied from here on.
    #[must_use]
    pub fn new(config: WatchConfig, store: &Store) -> Self {
        let side = |keyspace| Side { seen: store.revision(keyspace), ..Side::default() };
        Self {
            config,
            sides: [side(Keyspace::User), side(Keyspace::System)],
            watchers: BTreeMap::new(),
            prev_kvs: 0,
            last_id: 0,
            ready: VecDeque::new(),
            memory: QueueMemory::default(),
            last_read: Keyspace::System,
            interested: Vec::new(),
        }
    }

    /// Adds a watcher. When it starts below the compaction revision, that shows as its only output, after
    /// the next [`Self::catch_up`].
    pub fn create(&mut self, keyspace: Keyspace, request: WatchRequest) -> WatchId {
        self.last_id += 1;
        let id = WatchId(self.last_id);
        let side = &mut self.sides[keyspace as usize];
        let next = if request.start_revision.0 == 0 { side.seen.next() } else { request.start_revision };
        side.synced.insert(id, &request);
        side.counts.watchers += 1;
        self.prev_kvs += usize::from(request.prev_kv);
        let mut watcher = Watcher::new(keyspace, request, next);
        if next <= side.seen {
            side.start_catch_up(id, &mut watcher);
        }
        self.watchers.insert(id, Box::new(watcher));
        id
    }

    /// Removes a watcher; false when there is none of that number.
    pub fn cancel(&mut self, id: WatchId) -> bool {
        let Some(watcher) = self.watchers.remove(&id) else { return false };
        self.prev_kvs -= usize::from(watcher.request.prev_kv);
        let side = &mut self.sides[watcher.keyspace as usize];
        side.synced.remove(id, &watcher.request);
        write_lock(&side.lagging).remove(id, &watcher.request);
        side.early.remove(&(watcher.next, id));
        side.counts.watchers -= 1;
        side.counts.slow -= usize::from(watcher.mode != Mode::Synced);
        side.counts.pending_events -= watcher.queued_events();
        true
    }

    /// What watchers in step may want to see of a change of this key; what [`Store::apply_with`]
    /// asks. Those that lag get it out of the history.
    #[must_use]
    pub fn wants(&self, keyspace: Keyspace, key: &Bytes) -> Wanted {
        let synced = &self.sides[keyspace as usize].synced;
        if synced.is_empty() {
            return Wanted::Nothing;
        }
        if self.prev_kvs == 0 {
            return Wanted::Event;
        }
        let mut interested = Vec::new();
        synced.find(key, &mut interested);
        let prev = interested.iter().any(|id| self.watchers.get(id).is_some_and(|watcher| watcher.request.prev_kv));
        if prev { Wanted::EventAndPrev } else { Wanted::Event }
    }

    fn announce(ready: &mut VecDeque<WatchId>, id: WatchId, watcher: &mut Watcher) {
        if !watcher.announced && watcher.has_output() {
            watcher.announced = true;
            ready.push_back(id);
        }
    }

    /// Tells of one applied command: call it for every outcome of [`Store::apply_with`] (with
    /// [`Self::wants`]) that was not skipped, in
    /// order, whether it has events or not.
    pub fn on_events(&mut self, keyspace: Keyspace, revision: Revision, events: &[Event]) {
        if revision <= self.seen(keyspace) {
            return;
        }
        self.limit_memory();
        let side = &mut self.sides[keyspace as usize];
        for event in events {
            self.interested.clear();
            side.synced.find(&event.kv.key, &mut self.interested);
            if self.interested.is_empty() {
                continue;
            }
            let shared = self.memory.share(event.clone());
            for &id in &self.interested {
                let Some(watcher) = self.watchers.get_mut(&id) else { continue };
                side.offer(id, watcher, &shared, &self.config);
                Self::announce(&mut self.ready, id, watcher);
            }
        }
        side.seen = revision;
        self.begin_early(keyspace);
    }

    /// Watchers that have come to their beginning tell of their progress, if they are asked for it.
    fn begin_early(&mut self, keyspace: Keyspace) {
        let side = &mut self.sides[keyspace as usize];
        while let Some(&(start, id)) = side.early.first().filter(|(start, _)| *start <= side.seen.next()) {
            side.early.remove(&(start, id));
            if let Some(watcher) = self.watchers.get_mut(&id) {
                watcher.progress_due = true;
                Self::announce(&mut self.ready, id, watcher);
            }
        }
    }

    /// The store was replaced by a snapshot: every watcher goes on from where it is, out of the new history.
    pub fn on_restore(&mut self, store: &Store) {
        for keyspace in [Keyspace::User, Keyspace::System] {
            let side = &mut self.sides[keyspace as usize];
            let before = std::mem::replace(&mut side.seen, store.revision(keyspace));
            for (&id, watcher) in &mut self.watchers {
                if watcher.keyspace != keyspace || watcher.mode != Mode::Synced {
                    continue;
                }
                watcher.next = watcher.next.max(before.next());
                if watcher.next <= side.seen {
                    side.start_catch_up(id, watcher);
                }
            }
            self.begin_early(keyspace);
        }
    }

    /// Whether [`Self::catch_up`] may have something to do.
    #[must_use]
    pub fn needs_catch_up(&self) -> bool {
        self.sides.iter().any(|side| !side.cursors.is_empty())
    }

    /// Reads one bounded portion of history for those that lag and have room. True when another call would
    /// do more.
    pub fn catch_up(&mut self, store: &Store) -> Result<bool, StoreError> {
        if let Some(read) = self.next_read() {
            self.feed(store, read.run(store)?)?;
        }
        Ok(self.needs_catch_up())
    }

    /// The first half of [`Self::catch_up`]. The page must be fed before this is called again.
    pub(crate) fn next_read(&mut self) -> Option<HistoryRead> {
        for _ in 0..self.sides.len() {
            self.last_read = if self.last_read == Keyspace::User { Keyspace::System } else { Keyspace::User };
            let is_valid = |ticket: &Ticket| self.watchers.get(&ticket.watcher).is_some_and(|w| w.mode == Mode::Behind(*ticket));
            if let Some(from) = self.sides[self.last_read as usize].cursors.choose(is_valid) {
                return Some(self.read_from(self.last_read, from));
            }
        }
        None
    }

    fn read_from(&self, keyspace: Keyspace, from: Revision) -> HistoryRead {
        let Side { seen, lagging, .. } = &self.sides[keyspace as usize];
        let wanted = if self.prev_kvs == 0 { Wanted::Event } else { Wanted::EventAndPrev };
        HistoryRead { keyspace, revisions: from..=*seen, events_max: self.config.catch_up_events_max, keys: Arc::clone(lagging), wanted }
    }

    /// The second half. If the page ends at what was the present, this also reads what has been applied since: otherwise a busy
    /// store would stay ahead for ever.
    pub(crate) fn feed(&mut self, store: &Store, page: HistoryPage) -> Result<(), StoreError> {
        let (keyspace, end) = (page.keyspace, page.revisions.end().next());
        let is_last = page.page.as_ref().is_ok_and(|page| page.next == end);
        self.limit_memory();
        self.distribute(page);
        if is_last && self.sides[keyspace as usize].cursors.has_cursor_at(end) {
            self.distribute(self.read_from(keyspace, end).run(store)?);
        }
        Ok(())
    }

    fn distribute(&mut self, HistoryPage { keyspace, revisions, page }: HistoryPage) {
        match page {
            Ok(page) => self.advance(keyspace, *revisions.start(), page),
            Err(compact) => self.overtaken(keyspace, compact),
        }
    }

    /// Gives a page to the watchers whose cursors are within it. If it reaches the present, they are in step from now on.
    fn advance(&mut self, keyspace: Keyspace, from: Revision, EventPage { events, next }: EventPage) {
        let side = &mut self.sides[keyspace as usize];
        let (tickets, mut served) = (side.cursors.take(from..next.next()), BTreeSet::new());
        for event in events {
            self.interested.clear();
            read_lock(&side.lagging).find(&event.kv.key, &mut self.interested);
            let shared = self.memory.share(event);
            for &id in &self.interested {
                if let Some(watcher) = self.watchers.get_mut(&id)
                    && let Mode::Behind(ticket) = watcher.mode
                    && tickets.contains(&ticket)
                {
                    side.offer(id, watcher, &shared, &self.config);
                    served.insert(ticket);
                    Self::announce(&mut self.ready, id, watcher);
                }
            }
        }
        let is_present = next > side.seen;
        for &ticket in if is_present { &tickets } else { &served } {
            let Some(watcher) = holder(&mut self.watchers, ticket) else { continue };
            watcher.next = watcher.next.max(next);
            if is_present {
                side.set_mode(ticket.watcher, watcher, Mode::Synced);
                Self::announce(&mut self.ready, ticket.watcher, watcher);
            }
        }
        if !is_present {
            side.cursors.put(next, tickets);
        }
    }

    fn overtaken(&mut self, keyspace: Keyspace, compact: Revision) {
        let side = &mut self.sides[keyspace as usize];
        for ticket in side.cursors.take(Revision(0)..compact) {
            let Some(watcher) = holder(&mut self.watchers, ticket) else { continue };
            (watcher.compacted, watcher.mode) = (Some(compact), Mode::Parked);
            write_lock(&side.lagging).remove(ticket.watcher, &watcher.request);
            Self::announce(&mut self.ready, ticket.watcher, watcher);
        }
    }

    /// Above the limit, drops the largest queues until half of it is free. It runs before events are added, not after, so that a
    /// revision that exceeds the limit by itself can still be delivered.
    fn limit_memory(&mut self) {
        let bytes_max = self.config.queue_bytes_max.saturating_mul(FULL_QUEUES_MAX);
        if self.memory.bytes() <= bytes_max {
            return;
        }
        let mut queues = BinaryHeap::from_iter(self.watchers.iter().map(|(id, watcher)| (watcher.memory(), *id)));
        while self.memory.bytes() > bytes_max / 2
            && let Some((1.., id)) = queues.pop()
            && let Some(watcher) = self.watchers.get_mut(&id)
        {
            // It had output, so its consumer will poll it, which ends the parking.
            let side = &mut self.sides[watcher.keyspace as usize];
            side.count(watcher, Watcher::rewind);
            side.set_mode(id, watcher, Mode::Parked);
        }
    }

    /// Copies the events of a very large revision for the watchers that are about to be told of it, so that [`Self::poll`] is quick.
    pub(crate) fn prepare(&mut self) {
        for id in &self.ready {
            let large = |w: &&mut Box<Watcher>| w.prepared.is_none() && w.queued_events() > self.config.queue_events_max;
            if let Some(watcher) = self.watchers.get_mut(id).filter(large) {
                let all = self.sides[watcher.keyspace as usize].count(watcher, |watcher| watcher.take(usize::MAX, usize::MAX));
                watcher.prepared = all.map(Box::new);
            }
        }
    }

    /// A watcher that has output. It is told once; its consumer then polls until `None`, at its own pace,
    /// after which the watcher is told again when there is more.
    pub fn next_ready(&mut self) -> Option<WatchId> {
        while let Some(id) = self.ready.pop_front() {
            if self.watchers.contains_key(&id) {
                return Some(id);
            }
        }
        None
    }

    /// Takes a watcher's next output: about `events_max` events or 1 MiB at most, whole revisions. A consumer without
    /// room stops polling and goes on later: nothing is lost meanwhile. After [`WatchOutput::Compacted`] the
    /// watcher is gone.
    pub fn poll(&mut self, id: WatchId, events_max: usize) -> Option<WatchOutput> {
        let watcher = self.watchers.get_mut(&id)?;
        let side = &mut self.sides[watcher.keyspace as usize];
        let prepared = watcher.prepared.take().map(|output| *output);
        let output = prepared.or_else(|| side.count(watcher, |watcher| watcher.take(events_max, PAGE_BYTES_MAX)));
        if watcher.mode == Mode::Parked && watcher.compacted.is_none() && watcher.has_room(&self.config) {
            side.start_catch_up(id, watcher);
        }
        if output.is_some() {
            return output;
        }
        if let Some(compact_revision) = watcher.compacted {
            self.cancel(id);
            return Some(WatchOutput::Compacted { compact_revision });
        }
        if watcher.mode == Mode::Synced && std::mem::take(&mut watcher.progress_due) {
            return Some(WatchOutput::Progress { revision: side.seen });
        }
        watcher.announced = false;
        None
    }

    /// Whether [`Self::poll`] would give something.
    #[must_use]
    pub fn has_output(&self, id: WatchId) -> bool {
        self.watchers.get(&id).is_some_and(|watcher| watcher.has_output())
    }

    /// Gives [`WatchOutput::Progress`] to one watcher, as soon as it has begun and is in step (etcd WatchProgressRequest).
    pub fn request_progress(&mut self, id: WatchId) {
        if let Some(watcher) = self.watchers.get_mut(&id) {
            let side = &mut self.sides[watcher.keyspace as usize];
            if watcher.next > side.seen.next() {
                side.early.insert((watcher.next, id));
                return;
            }
            watcher.progress_due = true;
            Self::announce(&mut self.ready, id, watcher);
        }
    }

    /// The last revision told of.
    #[must_use]
    pub fn seen(&self, keyspace: Keyspace) -> Revision {
        self.sides[keyspace as usize].seen
    }

    /// How many watchers there are.
    #[must_use]
    pub fn counts(&self, keyspace: Keyspace) -> WatchCounts {
        self.sides[keyspace as usize].counts
    }
}
