//! Feeds the [`copier`] with many files as one stream: small files share a read, and many reads are in flight.

use super::cursor::{Base, Gap};
use super::fill::Item;
use super::source::{QUERIES_MAX, Reader, unreadable};
use super::target::Writer;
use super::walk::{CHECKPOINT_INTERVAL, Run};
use super::window::ReadWindow;
use super::{ApplyError, Observer, Res};
use brickraft_driver::{now, since};
use brickraft_vocabulary::fop::{
    Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FileKind, Fop, Gfid, PAYLOAD_BYTES_MAX, Reply, SEEK_DATA, SEEK_HOLE,
};
use brickraft_vocabulary::internal::copier::{self, Files, Span};
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::snapshot::layout::BLOCK_BYTES;
use brickraft_vocabulary::snapshot::query::{Answer, Query};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Instant;

/// Ranges that are planned at once.
const SPANS_MAX: usize = 8192;
/// The smallest hole, and the smallest gap.
const PAGE_BYTES: usize = 4096;

/// What the source has in a span.
enum Content {
    Data(Bytes),
    Hole,
    /// No copy of it is good.
    Unreadable,
}

/// What one request reads, and the holes in between.
#[derive(Default)]
struct Request {
    /// Each with the source's gfid, unless it is a hole.
    spans: Vec<(Span, Option<Gfid>)>,
    reads: usize,
    bytes: u64,
}

type Response = Vec<(Span, Content)>;

impl Request {
    /// A span with damage is read again page by page.
    fn read(self, source: &Reader, cut: Cut) -> Res<Response> {
        let ask = |reads: &mut dyn Iterator<Item = (Gfid, Range<u64>)>| {
            let queries =
                reads.map(|(gfid, bytes)| Query::At(cut, Fop::Read { gfid, offset: bytes.start, len: (bytes.end - bytes.start) as u32 }));
            source.ask(queries, |answer| Ok(Some(if answer == Err(Errno::EIO) { Content::Unreadable } else { Content::Data(answer?.1) })))
        };
        let mut answers = ask(&mut self.spans.iter().filter_map(|((_, bytes), gfid)| Some(((*gfid)?, bytes.clone()))))?.into_iter();
        let mut response = Response::new();
        for ((index, bytes), gfid) in self.spans {
            match gfid.and_then(|gfid| Some((gfid, answers.next()?))) {
                None => response.push(((index, bytes), Content::Hole)),
                Some((gfid, Content::Unreadable)) => {
                    let pages = bytes.clone().step_by(PAGE_BYTES).map(|at| at..bytes.end.min(at + PAGE_BYTES as u64));
                    response.extend(pages.clone().map(|page| (index, page)).zip(ask(&mut pages.map(|page| (gfid, page)))?));
                }
                Some((_, content)) => response.push(((index, bytes), content)),
            }
        }
        Ok(response)
    }
}

/// A span's index is that of its item.
struct Stream<'a> {
    source: Reader,
    cut: Cut,
    items: &'a [Item],
    /// For each item, whether it has holes. Only then do its zeros become holes, so a file that was written in full keeps its space.
    is_sparse: Vec<bool>,
    next: Request,
    reads: ReadWindow<'a, Response>,
    writer: Writer<'a>,
    observer: &'a mut dyn Observer,
    /// The progress, in bytes.
    copied: &'a mut u64,
    /// When the first span was taken.
    began: Option<Instant>,
    gaps: BTreeMap<Gfid, Range<u64>>,
}

/// Returns the offset at which to continue with each item; `None` if its content is complete.
pub(super) fn copy(run: &mut Run<'_>, items: &[Item]) -> Res<Vec<Option<u64>>> {
    let (source, cut) = (run.source.clone(), run.plan.to.unwrap_or_default());
    let mut rest = vec![None; items.len()];
    let cuts = if run.plan.is_in_place { cut..Cut::LIVE } else { run.plan.cuts() };
    let spans = plan(&source, items, (cuts, &run.cursor.retries), &mut rest)?;
    let mut stream = Stream {
        source,
        cut,
        items,
        is_sparse: items.iter().map(|(_, new)| new.attr.blocks.saturating_mul(512) < new.attr.size).collect(),
        next: Request::default(),
        reads: ReadWindow::new(&mut run.read_limit),
        writer: run.target.writer(),
        observer: run.observer,
        copied: &mut run.cursor.progress.bytes,
        began: None,
        gaps: BTreeMap::new(),
    };
    let left = copier::copy_files(&mut stream, spans).and_then(|left| stream.finish().map(|()| left));
    // No write may be in flight when the same session starts on another plan.
    stream.writer.flush();
    postpone(left?.into_iter(), &mut rest);
    stream.writer.check()?;
    let gaps = std::mem::take(&mut stream.gaps);
    drop(stream);
    gaps.into_iter().for_each(|(gfid, bytes)| run.cursor.add_gap(Gap { gfid, bytes }));
    Ok(rest)
}

/// Finds the ranges that may differ, by item and then by offset. `rest` gets those that are too many.
fn plan(source: &Reader, items: &[Item], (cuts, retries): (Range<Cut>, &[Gap]), rest: &mut [Option<u64>]) -> Res<Vec<Span>> {
    let files = items.iter().enumerate().filter(|(_, (_, new))| new.attr.kind == FileKind::File && new.attr.size > 0);
    let known = files.clone().map(|(_, (fill, _))| fill).filter(|fill| fill.base == Base::Known);
    let mut changed = source.changed_ranges(cuts, known.map(|fill| (fill.gfid, fill.offset.unwrap_or(0))))?.into_iter();
    let mut spans = Vec::new();
    for (index, (fill, new)) in files {
        let (whole, size) = (fill.offset.unwrap_or(0)..u64::MAX, new.attr.size);
        let (mut ranges, next) = (fill.base == Base::Known).then(|| changed.next()).flatten().unwrap_or((vec![whole.clone()], None));
        if let Some(Gap { bytes, .. }) = retries.iter().find(|gap| gap.gfid == fill.gfid) {
            ranges = with_range(ranges, bytes.start.max(whole.start)..bytes.end.min(next.unwrap_or(u64::MAX)));
        }
        rest[index] = next.filter(|next| *next < size);
        spans.extend(ranges.into_iter().map(|range| (index, range.start..range.end.min(size))).filter(|(_, range)| !range.is_empty()));
        postpone(spans.drain(SPANS_MAX.min(spans.len())..), rest);
    }
    Ok(spans)
}

/// Adds a range to sorted ones, which stay disjoint.
fn with_range(mut ranges: Vec<Range<u64>>, new: Range<u64>) -> Vec<Range<u64>> {
    if !new.is_empty() {
        let overlapping = ranges.extract_if(.., |old| old.start <= new.end && new.start <= old.end);
        let joined = overlapping.fold(new.clone(), |all, old| all.start.min(old.start)..all.end.max(old.end));
        ranges.insert(ranges.partition_point(|old| old.start < joined.start), joined);
    }
    ranges
}

/// Leaves spans to a later batch, and with them all that follows in their files.
fn postpone(spans: impl DoubleEndedIterator<Item = Span>, rest: &mut [Option<u64>]) {
    spans.rev().for_each(|(index, range)| rest[index] = Some(range.start));
}

impl Files for Stream<'_> {
    type Error = ApplyError;
    const BATCH_SPANS: usize = SPANS_MAX;
    const BLOCK_BYTES: Option<u64> = Some(BLOCK_BYTES);

    fn next_data(&mut self, spans: &[Span]) -> Res<Vec<Option<Range<u64>>>> {
        let seeks = spans.iter().flat_map(|(index, range)| {
            let gfid = self.source.map(self.items[*index].0.gfid);
            [SEEK_DATA, SEEK_HOLE].map(|whence| Query::At(self.cut, Fop::Lseek { gfid, offset: range.start, whence }))
        });
        let offsets = self.source.ask(seeks, |answer| match answer {
            Ok((Answer::Reply(Reply::Offset(offset)), _)) => Ok(Some(Some(offset))),
            Err(Errno::ENXIO) => Ok(Some(Some(u64::MAX))),
            Err(Errno::EIO) => Ok(Some(None)),
            other => other.map(|_| None),
        })?;
        let found = spans.iter().zip(offsets.as_chunks().0).map(|((index, range), &[data, hole])| {
            // The reads find out which pages of a damaged file are lost.
            let Some((data, hole)) = data.zip(hole) else { return Some(range.clone()) };
            self.is_sparse[*index] |= data > range.start || hole < range.end;
            Some(data..hole.max(data))
        });
        Ok(found.collect())
    }

    fn copy(&mut self, (index, Range { start: offset, end }): Span) -> Res<u64> {
        let len = (end - offset).min(PAYLOAD_BYTES_MAX as u64);
        if self.next.bytes + len > PAYLOAD_BYTES_MAX as u64 || self.next.reads == QUERIES_MAX {
            self.start_read()?;
        }
        (self.next.reads, self.next.bytes) = (self.next.reads + 1, self.next.bytes + len);
        self.take((index, offset..offset + len), Some(self.source.map(self.items[index].0.gfid)));
        Ok(len)
    }

    fn punch(&mut self, span: Span) -> Res<bool> {
        self.take(span, None);
        Ok(true)
    }

    fn is_paused(&mut self) -> bool {
        self.began.is_some_and(|began| since(began) >= CHECKPOINT_INTERVAL)
    }
}

impl Stream<'_> {
    fn take(&mut self, span: Span, read: Option<Gfid>) {
        self.began.get_or_insert_with(now);
        self.next.spans.push((span, read));
    }

    /// Sends the next request, and waits until the window has room for another.
    fn start_read(&mut self) -> Res {
        let (request, source, cut) = (std::mem::take(&mut self.next), self.source.clone(), self.cut);
        self.reads.start(request.bytes, move || request.read(&source, cut))?;
        while !self.reads.has_room() && self.receive()? {}
        Ok(())
    }

    /// Writes the data of one read. False: none was in flight.
    fn receive(&mut self) -> Res<bool> {
        let Some(response) = self.reads.take().transpose()? else { return Ok(false) };
        self.write(response)?;
        self.observer.go_on().then_some(true).ok_or(ApplyError::Cancelled)
    }

    fn finish(&mut self) -> Res {
        if !self.next.spans.is_empty() {
            self.start_read()?;
        }
        while self.receive()? {}
        Ok(())
    }

    fn write(&mut self, response: Response) -> Res {
        let writer = &mut self.writer;
        for ((index, Range { start, end }), content) in response {
            let (gfid, punches) = (self.items[index].0.gfid, self.items[index].0.base != Base::Empty);
            let mut put = |offset, len, data: Option<&[u8]>| match data {
                Some(data) => writer.push(Fop::Write { gfid, offset }, data),
                None if punches => writer.push(Fop::Fallocate { gfid, offset, len, mode: FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE }, &[]),
                None => {}
            };
            let data = match content {
                Content::Data(data) if data.len() as u64 == end - start => data,
                Content::Data(_) => return Err(unreadable(gfid, Errno::EIO)),
                Content::Hole => {
                    put(start, end - start, None);
                    continue;
                }
                Content::Unreadable => {
                    self.gaps.entry(gfid).and_modify(|gap| *gap = gap.start.min(start)..gap.end.max(end)).or_insert(start..end);
                    continue;
                }
            };
            *self.copied += end - start;
            let is_hole = |page: &[u8]| self.is_sparse[index] && *page == [0; PAGE_BYTES][..page.len()];
            let mut at = 0;
            for run in Vec::from_iter(data.chunks(PAGE_BYTES).map(is_hole)).chunk_by(bool::eq) {
                let part = &data[at..data.len().min(at + run.len() * PAGE_BYTES)];
                put(start + at as u64, part.len() as u64, (!run[0]).then_some(part));
                at += part.len();
            }
        }
        writer.check()
    }
}

#[test]
fn a_gap_joins_the_changed_ranges_that_it_meets() {
    let changed = || vec![0..2, 4..6, 8..10, 20..30];
    assert_eq!(with_range(changed(), 5..9), [0..2, 4..10, 20..30]);
    assert_eq!(with_range(changed(), 12..14), [0..2, 4..6, 8..10, 12..14, 20..30]);
    assert_eq!(with_range(changed(), 7..7), changed());
}
