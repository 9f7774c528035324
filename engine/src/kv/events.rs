//! Reads the history as events, a page at a time.

use super::codec::{Logged, Rev};
use super::error::{ReadError, StoreError};
use super::lookup::Lookup;
use super::read::View;
use super::store::{EventPage, Store, Wanted, read_lock};
use super::types::{Event, KeyValue, Keyspace};
use crate::types::Revision;
use bytes::Bytes;
use std::ops::RangeInclusive;
use std::sync::{Arc, RwLock};

/// A page holds about so many bytes of keys and values, unless one revision alone has more.
pub(super) const PAGE_BYTES_MAX: usize = 1 << 20;
/// A read passes over at most so many pages of changes that nobody wants.
const SKIPPED_PAGES_MAX: usize = 16;

/// The keys and values of an event.
pub(super) fn event_bytes(event: &Event) -> usize {
    let prev = event.prev_kv.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len());
    event.kv.key.len() + event.kv.value.len() + prev
}

/// A number of changes, and their size.
#[derive(Default)]
struct Amount {
    changes: usize,
    bytes: usize,
}

impl Amount {
    fn add(&mut self, bytes: usize) {
        (self.changes, self.bytes) = (self.changes + 1, self.bytes + bytes);
    }

    fn fills(&self, pages: usize, events_max: usize) -> bool {
        self.changes >= events_max.saturating_mul(pages) || self.bytes >= PAGE_BYTES_MAX * pages
    }
}

impl Store {
    /// History in `[from, upto]`: whole revisions, about `events_max` events or 1 MiB, at least one revision.
    pub fn events_since(&self, keyspace: Keyspace, from: Revision, upto: Revision, events_max: usize) -> Result<EventPage, ReadError> {
        self.wanted_events(keyspace, from..=upto, events_max, |_| Wanted::EventAndPrev)
    }

    /// The same for some keys only. The page can be empty although the history goes on.
    fn wanted_events(
        &self,
        keyspace: Keyspace,
        revisions: RangeInclusive<Revision>,
        events_max: usize,
        mut wants: impl FnMut(&[u8]) -> Wanted,
    ) -> Result<EventPage, ReadError> {
        let (reading, from) = (self.reading(keyspace), revisions.start().0);
        let view = reading.view();
        if from < view.compact {
            return Err(ReadError::CompactedAt(Revision(view.compact)));
        }
        let end = revisions.end().0.min(view.revision).saturating_add(1);
        let mut page = EventPage { events: Vec::new(), next: Revision(end.max(from)) };
        if from >= end {
            return Ok(page);
        }
        let (mut main, mut taken, mut skipped) = (0, Amount::default(), Amount::default());
        view.for_each_logged(Rev { main: from, sub: 0 }, Rev { main: end, sub: 0 }, |rev, logged| {
            if main != 0 && rev.main != main && (taken.fills(1, events_max) || skipped.fills(SKIPPED_PAGES_MAX, events_max)) {
                page.next = Revision(rev.main);
                return Ok(false);
            }
            main = rev.main;
            match wants(logged.key) {
                Wanted::Nothing => skipped.add(logged.key.len() + logged.value.len()),
                wanted => {
                    let event = event(&view, rev, logged, wanted)?;
                    taken.add(event_bytes(&event));
                    page.events.push(event);
                }
            }
            Ok(true)
        })?;
        Ok(page)
    }
}

fn event(view: &View<'_>, rev: Rev, logged: &Logged<'_>, wanted: Wanted) -> Result<Event, StoreError> {
    let kv = KeyValue {
        key: Bytes::copy_from_slice(logged.key),
        value: Bytes::copy_from_slice(logged.value),
        create_revision: Revision(logged.create),
        mod_revision: Revision(rev.main),
        version: logged.version,
        lease: logged.lease,
    };
    // What the compaction revision superseded is gone, or about to go.
    let has_prev = wanted == Wanted::EventAndPrev && logged.prev != Rev::NONE && rev.main > view.compact;
    Ok(Event { delete: logged.delete, kv, prev_kv: if has_prev { view.logged(logged.prev)? } else { None } })
}

/// A page to read for lagging watchers. It needs no access to their hub, so applying goes on meanwhile.
#[derive(Debug)]
pub(crate) struct HistoryRead {
    pub(super) keyspace: Keyspace,
    /// From a cursor to the present.
    pub(super) revisions: RangeInclusive<Revision>,
    pub(super) events_max: usize,
    /// The keys of the lagging watchers, and how much of a change they want.
    pub(super) keys: Arc<RwLock<Lookup>>,
    pub(super) wanted: Wanted,
}

/// The result of a [`HistoryRead`].
#[derive(Debug)]
pub(crate) struct HistoryPage {
    pub(super) keyspace: Keyspace,
    pub(super) revisions: RangeInclusive<Revision>,
    /// Or the compaction revision, which has passed the cursor.
    pub(super) page: Result<EventPage, Revision>,
}

impl HistoryRead {
    /// Blocks.
    pub(crate) fn run(self, store: &Store) -> Result<HistoryPage, StoreError> {
        let Self { keyspace, revisions, events_max, keys, wanted } = self;
        let mut watchers = Vec::new();
        let wants = |key: &[u8]| {
            watchers.clear();
            read_lock(&keys).find(key, &mut watchers);
            if watchers.is_empty() { Wanted::Nothing } else { wanted }
        };
        let page = match store.wanted_events(keyspace, revisions.clone(), events_max, wants) {
            Ok(page) => Ok(page),
            Err(ReadError::CompactedAt(compact)) => Err(compact),
            Err(ReadError::Store(error)) => return Err(error),
            Err(ReadError::Kv(error)) => unreachable!("a read of the history has no request to refuse: {error}"),
        };
        Ok(HistoryPage { keyspace, revisions, page })
    }
}
