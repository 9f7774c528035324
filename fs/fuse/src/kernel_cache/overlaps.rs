//! Finds the READs of a file that may have missed a buffered write. See `transfers` for why they can.

use bytes::Bytes;
use std::borrow::Cow;
use std::ops::Range;

/// Finished READs that are remembered one by one. More are merged.
const READS_MAX: usize = 32;
/// Stands for the threads of merged READs.
const SEVERAL_THREADS: u32 = u32::MAX;

pub(super) fn hull(a: Range<u64>, b: Range<u64>) -> Range<u64> {
    a.start.min(b.start)..a.end.max(b.end)
}

pub(super) const fn range_of(offset: u64, len: usize) -> Range<u64> {
    offset..offset.saturating_add(len as u64)
}

fn intersection(a: &Range<u64>, b: &Range<u64>) -> Option<Range<u64>> {
    Some(a.start.max(b.start)..a.end.min(b.end)).filter(|common| !common.is_empty())
}

/// The kernel's inode lock admits one buffered write at a time.
#[derive(Debug, Default)]
pub(super) struct Overlaps {
    /// There has been a READ.
    pub(super) is_read: bool,
    /// The READs since the last write, each with its thread.
    reads: Vec<(u32, Range<u64>)>,
    /// The READs and WRITEs that are being served, by their numbers.
    active: Vec<(u64, Range<u64>)>,
    /// The buffered write that is being sent.
    pub(super) sending: Option<Range<u64>>,
    /// The offset and data of a buffered write, while a page may lack it.
    pub(super) missed: Option<(u64, Bytes)>,
}

impl Overlaps {
    pub(super) fn begin(&mut self, number: u64, range: Range<u64>) {
        self.active.push((number, range));
    }

    pub(super) fn end(&mut self, number: u64) {
        self.active.retain(|active| active.0 != number);
    }

    /// Whether one of the transfers up to the number `last` is still being served in `range`.
    pub(super) fn is_active(&self, last: u64, range: &Range<u64>) -> bool {
        self.active.iter().any(|(number, active)| *number <= last && intersection(active, range).is_some())
    }

    pub(super) fn is_being_written(&self, range: &Range<u64>) -> bool {
        self.sending.as_ref().is_some_and(|write| intersection(write, range).is_some())
    }

    pub(super) fn note_read(&mut self, thread: u32, range: Range<u64>) {
        if self.reads.len() == READS_MAX {
            let merged = self.reads.drain(..).reduce(|a, b| (if a.0 == b.0 { a.0 } else { SEVERAL_THREADS }, hull(a.1, b.1)));
            self.reads.extend(merged);
        }
        self.is_read = true;
        self.reads.push((thread, range));
    }

    /// The part of `range` that other threads than `writer` have read since the last write.
    pub(super) fn read_by_others(&self, writer: Option<u32>, range: &Range<u64>) -> Option<Range<u64>> {
        self.reads.iter().filter(|(reader, _)| Some(*reader) != writer).filter_map(|(_, read)| intersection(read, range)).reduce(hull)
    }

    pub(super) fn forget_reads(&mut self) {
        self.reads.clear();
    }

    /// Adds a missed write to pages that are written back.
    pub(super) fn complete<'a>(&self, offset: u64, pages: &'a [u8]) -> Cow<'a, [u8]> {
        let mut pages = Cow::Borrowed(pages);
        if let Some((start, data)) = &self.missed
            && let Some(common) = intersection(&range_of(*start, data.len()), &range_of(offset, pages.len()))
        {
            let index = |at: u64| usize::try_from(at).expect("within a buffer");
            let relative = |base: u64| index(common.start - base)..index(common.end - base);
            pages.to_mut()[relative(offset)].copy_from_slice(&data[relative(*start)]);
        }
        pages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_overlapping_read_of_another_thread_can_miss_a_write() {
        let mut overlaps = Overlaps::default();
        let missed = [(1, 0..4096), (2, 8192..12288), (2, 0..4096)].map(|(thread, range)| {
            overlaps.note_read(thread, range);
            overlaps.read_by_others(Some(1), &(8..5000))
        });
        assert_eq!(missed, [None, None, Some(8..4096)]);
    }

    #[test]
    fn a_page_that_is_written_back_does_not_undo_a_write() {
        let overlaps = Overlaps { missed: Some((3, "new".into())), ..Overlaps::default() };
        assert_eq!([0, 4, 8].map(|offset| overlaps.complete(offset, b"....")).concat(), b"...new......");
    }
}
