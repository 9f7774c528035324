//! Tells which regions were being written when the brick crashed.
//!
//! Time is divided into generations, and each region is marked with the one of its last change. A sync of the whole brick *closes* the
//! older generations, so closing costs nothing per file. Those that are not closed when the brick starts have *crashed*.
//!
//! A region of the previous generation counts as open too, so a busy one renews its mark without a sync. In return a sync closes only the
//! generations before the one that has just ended.

use super::Res;
use crate::store::SumStore;
use serde::{Deserialize, Serialize};

/// Ranges of crashed generations. Beyond, the two oldest are joined.
const CRASHES_MAX: usize = 384;

/// When a region was last changed, and whether it has been in doubt since a crash. The default is that of a region without checksums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Mark(pub u32);

impl Mark {
    /// Closed in any brick. It stands in for a mark that is damaged.
    pub const CLOSED: Self = Self::new(1, false);

    pub const fn new(generation: u32, in_doubt: bool) -> Self {
        Self(generation << 1 | in_doubt as u32)
    }

    const fn generation(self) -> u32 {
        self.0 >> 1
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Record {
    /// All changes up to this generation are durable, with their checksums.
    closed: u32,
    /// No mark is higher.
    limit: u32,
    /// First and last generations, ascending.
    crashed: Vec<(u32, u32)>,
}

/// Whether the brick with this record had open regions when it stopped.
pub fn had_open_regions(stored: &[u8]) -> bool {
    postcard::from_bytes::<Record>(stored).is_ok_and(|record| record.limit > record.closed)
}

/// See the module's text.
#[derive(Debug)]
pub(super) struct Generations {
    record: Record,
    current: u32,
    last_used: u32,
}

impl Generations {
    pub fn load(stored: &[u8]) -> Self {
        let mut record = postcard::from_bytes(stored).unwrap_or(Record { closed: 1, limit: 1, crashed: Vec::new() });
        if record.limit > record.closed {
            let first = record.crashed.pop_if(|(_, last)| *last == record.closed).map_or(record.closed + 1, |(first, _)| first);
            record.crashed.push((first, record.limit));
            record.closed = record.limit;
        }
        if record.crashed.len() > CRASHES_MAX {
            record.crashed[0].1 = record.crashed.remove(1).1;
        }
        Self { current: record.closed + 1, last_used: 0, record }
    }

    pub const fn current(&self) -> u32 {
        self.current
    }

    /// Whether a mismatch in such a region may come from a crash.
    pub fn is_in_doubt(&self, mark: Mark) -> bool {
        let (generation, crashed) = (mark.generation(), &self.record.crashed);
        let has_crashed =
            crashed.get(crashed.partition_point(|(_, last)| *last < generation)).is_some_and(|(first, _)| *first <= generation);
        mark.0 & 1 != 0 || has_crashed || !(1..=self.record.limit).contains(&generation)
    }

    /// Whether such a region would be trusted after a crash. It needs a new, durable mark before it changes.
    pub fn is_closed(&self, mark: Mark) -> bool {
        (mark.generation() <= self.record.closed || mark.generation() + 1 < self.current) && !self.is_in_doubt(mark)
    }

    /// The mark of a region that is changed now. [`Self::begin_change`] must precede.
    pub const fn mark(&self, in_doubt: bool) -> Mark {
        Mark::new(self.current, in_doubt)
    }

    pub fn begin_change(&mut self, store: &mut dyn SumStore) -> Res<()> {
        if self.current > self.record.limit {
            self.save(store, self.current + 1)?;
        }
        self.last_used = self.current;
        Ok(())
    }

    pub const fn has_crashed(&self) -> bool {
        !self.record.crashed.is_empty()
    }

    pub const fn has_open(&self) -> bool {
        self.last_used > self.record.closed
    }

    /// A sync of the brick begins. No write of an earlier generation than the current one may be in flight.
    pub const fn begin_sync(&mut self) {
        self.current += 1;
    }

    /// That sync has succeeded. `is_final`: the brick stops, and had no write in flight when the sync began.
    pub fn end_sync(&mut self, store: &mut dyn SumStore, is_final: bool) -> Res<()> {
        let is_idle = is_final && self.last_used < self.current;
        self.record.closed = self.record.closed.max(self.current - if is_idle { 1 } else { 2 });
        self.save(store, if self.has_open() { self.current + 1 } else { self.record.closed })
    }

    fn save(&mut self, store: &mut dyn SumStore, limit: u32) -> Res<()> {
        // A failed write may have reached the disk.
        self.record.limit = self.record.limit.min(limit);
        store.set_generations(&postcard::to_vec(&Record { limit, ..self.record.clone() }).expect("plain data"))?;
        self.record.limit = limit;
        Ok(())
    }
}
