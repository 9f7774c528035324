//! The one routine that copies the data of files and keeps their holes.
//!
//! It decides where to seek, what is data and what is a hole, and when the copy is over. Its users supply the I/O:
//!
//! | user | source | target |
//! |---|---|---|
//! | restore, clone and geo-replication | many files of a snapshot, in batches | a volume |
//! | heal and rebalance, for the chunks whose checksums differ | a brick | a message |
//! | `copy_file_range` | a volume | the same volume |
//! | export and migration | a local file, or the chunks of a striped one | a local file, or a message |
//! | a union's copy-up | a branch | a branch |
//!
//! The source may change meanwhile. The copy then still ends, and skips only what a seek has reported as a hole.

use crate::fop::{Errno, SEEK_DATA, SEEK_HOLE};
use std::collections::VecDeque;
use std::ops::Range;

/// A range of the file with this index.
pub type Span = (usize, Range<u64>);

/// The source and the target of one file.
pub trait OneFile {
    /// The error of either.
    type Error;

    /// The source's first data at or after `offset`, up to the next hole.
    fn next_data(&mut self, offset: u64) -> Result<Option<Range<u64>>, Self::Error>;

    /// Copies the start of `range`, and returns its length. 0 ends the copy, as at the end of the source.
    fn copy(&mut self, range: Range<u64>) -> Result<u64, Self::Error>;

    /// Makes `range` a hole in the target. After `false` it is copied as data. By default the target has no data there.
    fn punch(&mut self, _range: Range<u64>) -> Result<bool, Self::Error> {
        Ok(true)
    }

    /// Whether to stop before the next step.
    fn is_paused(&mut self) -> bool {
        false
    }
}

/// The sources and targets of several files. The methods are those of [`OneFile`].
pub trait Files {
    /// The error of any of them.
    type Error;
    /// So many spans are explored together before the first is copied.
    const BATCH_SPANS: usize;
    /// For a source whose seeks cost a round trip. Two such blocks are read without a seek, and a longer span is explored from its middle
    /// too, so that many holes take few round trips.
    const BLOCK_BYTES: Option<u64>;

    /// One result for the start of each span. An empty range tells where the data begins, but not where it ends.
    fn next_data(&mut self, spans: &[Span]) -> Result<Vec<Option<Range<u64>>>, Self::Error>;
    /// See [`OneFile::copy`].
    fn copy(&mut self, span: Span) -> Result<u64, Self::Error>;
    /// See [`OneFile::punch`].
    fn punch(&mut self, span: Span) -> Result<bool, Self::Error>;
    /// See [`OneFile::is_paused`].
    fn is_paused(&mut self) -> bool;
}

impl<F: OneFile> Files for F {
    type Error = F::Error;
    const BATCH_SPANS: usize = 1;
    const BLOCK_BYTES: Option<u64> = None;

    fn next_data(&mut self, spans: &[Span]) -> Result<Vec<Option<Range<u64>>>, F::Error> {
        spans.iter().map(|(_, range)| OneFile::next_data(self, range.start)).collect()
    }

    fn copy(&mut self, (_, range): Span) -> Result<u64, F::Error> {
        OneFile::copy(self, range)
    }

    fn punch(&mut self, (_, range): Span) -> Result<bool, F::Error> {
        OneFile::punch(self, range)
    }

    fn is_paused(&mut self) -> bool {
        OneFile::is_paused(self)
    }
}

/// [`OneFile::next_data`] from lseek(2), which gets an offset and `SEEK_DATA` or `SEEK_HOLE`.
pub fn next_data(offset: u64, mut lseek: impl FnMut(u64, u32) -> Result<u64, Errno>) -> Result<Option<Range<u64>>, Errno> {
    // The second seek fails if the file was truncated after the first.
    match lseek(offset, SEEK_DATA).and_then(|start| Ok(start..lseek(start, SEEK_HOLE)?)) {
        Err(Errno::ENXIO) => Ok(None),
        found => found.map(Some),
    }
}

/// Copies a range of one file. Returns where it stopped, if it was paused or the source ended within data.
pub fn copy_file<F: OneFile>(file: &mut F, range: Range<u64>) -> Result<Option<u64>, F::Error> {
    Ok(copy_files(file, [(0, range)])?.first().map(|(_, rest)| rest.start))
}

/// [`copy_file`] for a target without data, with closures for [`OneFile::next_data`] and [`OneFile::copy`].
pub fn copy_extents<E>(
    range: Range<u64>,
    next_data: impl FnMut(u64) -> Result<Option<Range<u64>>, E>,
    copy: impl FnMut(Range<u64>) -> Result<u64, E>,
) -> Result<Option<u64>, E> {
    struct Closures<N, C>(N, C);

    impl<E, N: FnMut(u64) -> Result<Option<Range<u64>>, E>, C: FnMut(Range<u64>) -> Result<u64, E>> OneFile for Closures<N, C> {
        type Error = E;

        fn next_data(&mut self, offset: u64) -> Result<Option<Range<u64>>, E> {
            self.0(offset)
        }

        fn copy(&mut self, range: Range<u64>) -> Result<u64, E> {
            self.1(range)
        }
    }

    copy_file(&mut Closures(next_data, copy), range)
}

/// Copies the spans in their order. Returns what is left after a pause, or after a source has ended within data.
pub fn copy_files<F: Files>(files: &mut F, spans: impl IntoIterator<Item = Span>) -> Result<Vec<Span>, F::Error> {
    let mut queue: Queue = spans.into_iter().filter_map(|span| classified::<F>(span, Kind::Unexplored)).collect();
    while let Some(((file, range), kind)) = queue.front_mut().filter(|_| !files.is_paused()) {
        match kind {
            Kind::Unexplored => {
                while explore(files, &mut queue)? {}
                continue;
            }
            Kind::Hole if files.punch((*file, range.clone()))? => range.start = range.end,
            Kind::Hole => *kind = Kind::Data,
            Kind::Data => match files.copy((*file, range.clone()))? {
                0 => break,
                len => range.start += len,
            },
        }
        if range.is_empty() {
            queue.pop_front();
        }
    }
    Ok(queue.into_iter().map(|(span, _)| span).collect())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Unexplored,
    Data,
    Hole,
}

type Queue = VecDeque<(Span, Kind)>;

fn classified<F: Files>((file, range): Span, kind: Kind) -> Option<(Span, Kind)> {
    let len = range.end.checked_sub(range.start).filter(|len| *len > 0)?;
    let is_short = kind == Kind::Unexplored && F::BLOCK_BYTES.is_some_and(|block| len <= 2 * block);
    Some(((file, range), if is_short { Kind::Data } else { kind }))
}

/// Explores the start of each unexplored span of the first batch. False: there was none.
fn explore<F: Files>(files: &mut F, queue: &mut Queue) -> Result<bool, F::Error> {
    let count = queue.len().min(F::BATCH_SPANS);
    let unexplored = Vec::from_iter(queue.range(..count).filter(|(_, kind)| *kind == Kind::Unexplored).map(|(span, _)| span.clone()));
    if unexplored.is_empty() {
        return Ok(false);
    }
    let (mut found, mut explored) = (files.next_data(&unexplored)?.into_iter(), Vec::new());
    for ((file, range), kind) in queue.drain(..count) {
        if kind == Kind::Unexplored {
            // Without an answer nothing may be skipped.
            let data = found.next().unwrap_or_else(|| Some(range.clone()));
            explored
                .extend(split(range, data, F::BLOCK_BYTES).into_iter().filter_map(|(range, kind)| classified::<F>((file, range), kind)));
        } else {
            explored.push(((file, range), kind));
        }
    }
    explored.into_iter().rev().for_each(|span| queue.push_front(span));
    Ok(true)
}

/// The parts of a range, given its first `data`. Some are empty, but never both of the first two.
fn split(Range { start, end }: Range<u64>, data: Option<Range<u64>>, block_bytes: Option<u64>) -> [(Range<u64>, Kind); 4] {
    let data = data.unwrap_or(end..end);
    let from = data.start.clamp(start, end);
    // A hole may have been punched between the two seeks.
    let to = data.end.clamp(from.max(start + 1), end);
    let middle = block_bytes.map_or(to, |block| (to.midpoint(end) / block * block).max(to));
    [(start..from, Kind::Hole), (from..to, Kind::Data), (to..middle, Kind::Unexplored), (middle..end, Kind::Unexplored)]
}

#[cfg(test)]
mod tests;
