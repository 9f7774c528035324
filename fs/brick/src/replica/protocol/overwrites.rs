//! Which writes to one file may be on the disk together.
//!
//! They must lie within the file and in different blocks, so that their order changes neither data, checksums nor size. Their times must
//! not go back: of writes in flight the latest time wins, and another brick may apply them one by one.

use super::order::Ticket;
use crate::checksums::layout::blocks_of;
use brickraft_vocabulary::fop::TimeSpec;
use std::collections::BTreeMap;

/// A write's offset and length.
pub type Extent = (u64, usize);

#[derive(Debug)]
struct Write {
    extent: Extent,
    /// `None`: it gets one when it starts, which is not before that of the others.
    time: Option<TimeSpec>,
    /// Set while it runs as an overwrite: the size of its file.
    size: Option<u64>,
}

/// The writes in the order that run as overwrites, or that wait behind other operations.
#[derive(Debug, Default)]
pub struct Overwrites(BTreeMap<Ticket, Write>);

impl Overwrites {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn note_waiting(&mut self, ticket: Ticket, extent: Extent, time: Option<TimeSpec>) {
        self.0.insert(ticket, Write { extent, time, size: None });
    }

    pub fn note_running(&mut self, ticket: Ticket, extent: Extent, time: TimeSpec, size: u64) {
        self.0.insert(ticket, Write { extent, time: Some(time), size: Some(size) });
    }

    pub fn remove(&mut self, ticket: Ticket) {
        self.0.remove(&ticket);
    }

    /// The time of a running overwrite.
    pub fn time(&self, ticket: Ticket) -> Option<TimeSpec> {
        self.0.get(&ticket).filter(|write| write.size.is_some())?.time
    }

    /// Whether `later` may start before `earlier` has ended.
    pub fn allow(&self, earlier: Ticket, later: Ticket) -> bool {
        let (Some(earlier @ Write { size: Some(size), .. }), Some(later)) = (self.0.get(&earlier), self.0.get(&later)) else {
            return false;
        };
        let [first, second] = [earlier, later].map(|write| blocks_of(write.extent.0, write.extent.1 as u64));
        (first.end <= second.start || second.end <= first.start)
            && later.extent.0.saturating_add(later.extent.1 as u64) <= *size
            && later.time.is_none_or(|time| Some(time) >= earlier.time)
    }
}
