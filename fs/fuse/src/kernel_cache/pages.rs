//! Tracks which of an open file's pages have to be dropped, and which size the kernel is to get afterwards.

use super::overlaps::hull;
use std::ops::Range;

/// All bytes of a file.
pub(crate) const WHOLE: Range<u64> = 0..u64::MAX;

/// One round of a worker.
pub(super) struct Work {
    /// The pages to drop first.
    pub(super) range: Option<Range<u64>>,
    /// From the last size that was set to the new one.
    pub(super) growth: Option<Range<u64>>,
    /// The value of [`Pages::dropped`] afterwards.
    pub(super) number: u64,
}

/// Invariant: `dropped <= stale`, and `ended <= begun`.
#[derive(Debug, Default)]
pub(super) struct Pages {
    /// The number of drops and sizes that were requested.
    pub(super) stale: u64,
    /// The number of those that are done.
    pub(super) dropped: u64,
    /// What the next drop has to cover.
    pending: Option<Range<u64>>,
    growth: Option<Range<u64>>,
    /// The size that was last requested, or that the kernel was told.
    size: u64,
    /// The kernel has at least that size once the requests are done. A short READ lowers it after another mount's truncation.
    pub(super) has_size: bool,
    /// The kernel may have pages that no running drop covers.
    may_exist: bool,
    /// The number of READs and WRITEs that have begun, and ended.
    pub(super) begun: u64,
    pub(super) ended: u64,
}

impl Pages {
    pub(super) fn new(may_exist: bool, size: u64) -> Self {
        Self { may_exist, size, ..Self::default() }
    }

    pub(super) const fn is_stale(&self) -> bool {
        self.dropped < self.stale
    }

    /// Whether a READ or WRITE is being served.
    pub(super) const fn is_busy(&self) -> bool {
        self.ended < self.begun
    }

    pub(super) const fn is_empty(&self) -> bool {
        !self.may_exist && !self.is_stale()
    }

    /// Requests a drop.
    pub(super) fn invalidate(&mut self, range: Range<u64>) {
        if self.may_exist {
            self.stale += 1;
            self.pending = self.pending.take().into_iter().chain([range]).reduce(hull);
        }
    }

    /// Requests that the kernel's size be at least `size`, after the drops that were requested so far.
    pub(super) fn raise(&mut self, size: u64) {
        if size > 0 && (size > self.size || !self.has_size) {
            self.stale += 1;
            self.growth = self.growth.take().into_iter().chain(Some(self.size.min(size)..size)).reduce(hull);
            (self.size, self.has_size) = (size, true);
        }
    }

    /// The kernel gets this size from a reply, so a requested one is outdated.
    pub(super) const fn truncated(&mut self, size: u64) {
        (self.growth, self.size, self.has_size) = (None, size, false);
    }

    pub(super) fn take_work(&mut self) -> Work {
        self.may_exist &= self.pending != Some(WHOLE) || self.is_busy();
        Work { range: self.pending.take(), growth: self.growth.take(), number: self.stale }
    }

    pub(super) const fn begin_transfer(&mut self) {
        self.begun += 1;
        self.may_exist = true;
    }
}
