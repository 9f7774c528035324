//! Tracks which of an open file's pages have to be dropped, and which size the kernel is to get afterwards.

use std::ops::Range;

/// All bytes of a file.
pub(crate) const WHOLE: Range<u64> = 0..u64::MAX;
/// READs that are remembered one by one. More are merged.
const READS_MAX: usize = 32;
/// Stands for the threads of merged READs.
const SEVERAL_THREADS: u32 = u32::MAX;

fn hull(a: Range<u64>, b: Range<u64>) -> Range<u64> {
    a.start.min(b.start)..a.end.max(b.end)
}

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
    /// There has been a READ.
    pub(super) is_read: bool,
    /// A buffered write may be missing from its pages until this drop.
    pub(super) lacks_write_until: u64,
    /// The READs since the last buffered write, each with its thread.
    reads: Vec<(u32, Range<u64>)>,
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

    pub(super) fn note_read(&mut self, thread: u32, range: Range<u64>) {
        if self.reads.len() == READS_MAX {
            let merged = self.reads.drain(..).reduce(|a, b| (if a.0 == b.0 { a.0 } else { SEVERAL_THREADS }, hull(a.1, b.1)));
            self.reads.extend(merged);
        }
        self.is_read = true;
        self.reads.push((thread, range));
    }

    /// Whether a READ has reached this offset since the last write.
    pub(super) fn take_reads_from(&mut self, offset: u64) -> bool {
        self.reads.drain(..).any(|(_, read)| offset < read.end)
    }

    /// A buffered write has been applied. The kernel unlocks its pages before it sends the WRITE, so they may have been dropped, and
    /// read again by another thread without the new data. The inode lock limits that to the time since the previous write.
    pub(super) fn note_write(&mut self, thread: Option<u32>, range: Range<u64>) {
        if self.reads.drain(..).any(|(reader, read)| Some(reader) != thread && read.start < range.end && range.start < read.end) {
            self.invalidate(range);
            self.lacks_write_until = self.stale;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_overlapping_read_of_another_thread_makes_a_write_stale() {
        let mut pages = Pages::new(true, 0);
        let dropped = [(1, 0..4096), (2, 4096..8192), (2, 0..4096)].map(|(thread, range)| {
            pages.note_read(thread, range);
            pages.note_write(Some(1), 8..16);
            pages.take_work().range
        });
        assert_eq!(dropped, [None, None, Some(8..16)]);
    }
}
