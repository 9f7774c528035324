//! Puts and gets of the key-value store are linearizable, and every put takes effect at most once.
//!
//! The store numbers its changes, so the order is known. It remains to show that this order respects real time, that each get saw what
//! was there at its revision, and that no acknowledged put is missing.

use super::require;
use brickraft_engine::kv::Store;
use brickraft_engine::kv::types::Keyspace;
use brickraft_engine::types::Revision;
use bytes::Bytes;
use std::collections::BTreeMap;

/// What clients did and were told.
#[derive(Default)]
pub struct History {
    /// The highest revision that any client was told.
    pub floor: u64,
    /// The key of each value that was put; values are unique.
    pub attempted: BTreeMap<Bytes, Bytes>,
    acknowledged: BTreeMap<Bytes, u64>,
    gets: Vec<(Bytes, Option<Bytes>, u64)>,
}

impl History {
    /// A put that began at `floor` has ended.
    pub fn put(&mut self, floor: u64, value: Bytes, revision: u64) {
        require!(revision > floor, "a put got revision {revision}, after a client had been told {floor}");
        self.acknowledged.insert(value, revision);
        self.floor = self.floor.max(revision);
    }

    /// A get that began at `floor` has ended.
    pub fn got(&mut self, floor: u64, key: Bytes, value: Option<Bytes>, revision: u64) {
        require!(revision >= floor, "a get read at revision {revision}, after a client had been told {floor}");
        self.gets.push((key, value, revision));
        self.floor = self.floor.max(revision);
    }

    /// Compares the history with that of a store that has applied everything.
    pub fn check(&self, store: &Store) {
        let puts = puts(store);
        let mut revisions: BTreeMap<&Bytes, u64> = BTreeMap::new();
        for (revision, key, value) in &puts {
            require!(self.attempted.get(value) == Some(key), "nobody put {value:?} at {key:?}");
            let earlier = revisions.insert(value, *revision);
            require!(earlier.is_none(), "{value:?} was put at revision {earlier:?} and again at {revision}");
        }
        for (value, revision) in &self.acknowledged {
            require!(revisions.get(value) == Some(revision), "the put that was acknowledged at revision {revision} is not there");
        }
        for (key, value, revision) in &self.gets {
            let then = puts.iter().rev().find(|(at, put, _)| at <= revision && put == key).map(|(_, _, value)| value);
            require!(value.as_ref() == then, "a get of {key:?} at revision {revision} saw the wrong value");
        }
    }
}

/// Every put that the store holds, in order: revision, key and value.
fn puts(store: &Store) -> Vec<(u64, Bytes, Bytes)> {
    let (mut from, last) = (Revision(1), store.revision(Keyspace::User));
    let mut puts = Vec::new();
    while from <= last {
        let page = store.events_since(Keyspace::User, from, last, 1_000_000).expect("read the history");
        puts.extend(page.events.iter().map(|event| (event.kv.mod_revision.0, event.kv.key.clone(), event.kv.value.clone())));
        let Some(event) = page.events.last() else { break };
        from = Revision(event.kv.mod_revision.0 + 1);
    }
    puts
}
