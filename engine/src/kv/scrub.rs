//! Verifies all of the store's files, including what no client reads.
//!
//! A scrub first walks every table, which reads each page in use and leads to each block of history. A page may come from a cache, so
//! all pages that this process has read or written are then read from the disk itself. Other pages are unused: after a crash their
//! saved checksums can be outdated.

use super::codec::{BLOCK_PLACES, META, SNAPSHOT_TABLES};
use super::error::StoreError;
use super::store::Store;
use redb::ReadableTable as _;
use std::ops::Bound;

/// What one step reads. No checkpoint is held between steps.
const STEP_BYTES: usize = if cfg!(test) { 8 << 10 } else { 1 << 20 };

/// Where a scrub continues.
#[derive(Debug)]
enum Position {
    /// A place in [`SNAPSHOT_TABLES`], which [`META`] follows, and the last key that was read there.
    Table(usize, Option<Vec<u8>>),
    /// A page's number.
    Page(usize),
}

/// A scrub in progress.
#[derive(Debug)]
pub(crate) struct Scrub(Position);

impl Scrub {
    pub(crate) fn new() -> Self {
        Self(Position::Table(0, None))
    }

    /// Verifies the next part, and returns the rest. It blocks.
    pub(crate) fn step(self, store: &Store) -> Result<Option<Self>, StoreError> {
        let (place, last) = match self.0 {
            Position::Table(place, last) => (place, last),
            Position::Page(first) => return Ok(store.inner.engine().scrub(first, STEP_BYTES)?.map(|next| Self(Position::Page(next)))),
        };
        let (base, mut bytes) = (store.inner.base(), 0);
        let table = base.txn.open_table(SNAPSHOT_TABLES.get(place).map_or(META, |(_, table, _)| *table))?;
        for row in table.range((last.as_deref().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))? {
            let (key, value) = row?;
            bytes +=
                key.value().len() + if BLOCK_PLACES.contains(&place) { base.history.scrub(value.value())? } else { value.value().len() };
            if bytes >= STEP_BYTES {
                return Ok(Some(Self(Position::Table(place, Some(key.value().to_vec())))));
            }
        }
        Ok(Some(Self(if place < SNAPSHOT_TABLES.len() { Position::Table(place + 1, None) } else { Position::Page(1) })))
    }
}

impl Store {
    /// Verifies all files without a pause. It blocks.
    ///
    /// # Errors
    /// At the first damage, or when a file cannot be read.
    pub fn scrub(&self) -> Result<(), StoreError> {
        let mut rest = Some(Scrub::new());
        while let Some(scrub) = rest {
            rest = scrub.step(self)?;
        }
        Ok(())
    }
}
