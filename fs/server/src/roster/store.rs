//! The roster's records in the coordination store, where they outlast failovers, restarts and rebalances (FORMAT.md, "sessions").

use brickraft_driver::LocalFuture;
use brickraft_vocabulary::session::IncidentKind;
use serde::Serialize;
use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

/// The size of one transaction, in records and in bytes.
pub(super) const BATCH_RECORDS_MAX: usize = 64;
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The pause after a call that has failed.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The start of the keys of revocations. Eight hexadecimal digits of their time in seconds since 1970 follow.
pub const REVOCATION_PREFIX: &str = "revoked:";

/// A key, and its new value or `None`.
pub type RecordChange = (String, Option<Vec<u8>>);

/// The session records of one volume, as the primary of one of its groups uses them. Calls end within a bounded time.
pub trait SessionStore {
    /// A linearizable read of the records with this prefix, sorted, and without the prefix. `None`: the store did not answer.
    fn read(&self, prefix: String) -> LocalFuture<'_, Option<Vec<(String, Vec<u8>)>>>;
    /// Makes the changes atomically, if this brick is still the primary. False: they may not have been made.
    fn commit(&self, changes: Vec<RecordChange>) -> LocalFuture<'_, bool>;
    /// The number of the group.
    fn group(&self) -> usize;
    /// The buckets that it has now.
    fn buckets(&self) -> Vec<RangeInclusive<u16>>;
    /// Keeps a mount's text for `brickraft status`. It may be lost.
    fn report(&self, session: u64, host: &str, kind: IncidentKind, text: &str);
}

pub(super) fn member_prefix(group: usize) -> String {
    format!("member:{group}:")
}

/// The changes that are not committed yet, in order. Each has a serial number, which a request can wait for.
#[derive(Debug, Default)]
pub(super) struct WriteQueue {
    /// Bounded by the sessions and their revocations' marks: no member changes again before its last change is committed.
    pending: VecDeque<RecordChange>,
    pub committed: u64,
    /// The serial number of the last mark that everything has changed. Its revocation gets no further marks, so all requests rely on it.
    pub barrier: u64,
}

impl WriteQueue {
    /// The serial number of the last change.
    pub fn last(&self) -> u64 {
        self.committed + self.pending.len() as u64
    }

    pub fn put(&mut self, key: String, record: &impl Serialize) -> u64 {
        self.pending.push_back((key, Some(postcard::to_vec(record).expect("plain data"))));
        self.last()
    }

    pub fn delete(&mut self, key: String) {
        self.pending.push_back((key, None));
    }

    /// The next transaction, which must not name a key twice.
    pub fn batch(&self) -> Vec<RecordChange> {
        let (mut keys, mut bytes) = (BTreeSet::new(), 0);
        let fitting = self.pending.iter().take(BATCH_RECORDS_MAX).take_while(|(key, value)| {
            let fits = bytes < BATCH_BYTES_MAX && keys.insert(key);
            bytes += value.as_ref().map_or(0, Vec::len);
            fits
        });
        fitting.cloned().collect()
    }

    pub fn confirm(&mut self, count: usize) {
        self.pending.drain(..count);
        self.committed += count as u64;
    }
}
