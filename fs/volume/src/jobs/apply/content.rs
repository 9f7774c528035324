//! Feeds the [`copier`] with many files as one stream: small files share a read, and many reads are in flight.

use super::cursor::Base;
use super::fill::Item;
use super::source::{QUERIES_MAX, Reader, unreadable};
use super::target::Writer;
use super::walk::{CHECKPOINT_INTERVAL, Run};
use super::window::ReadWindow;
use super::{ApplyError, Observer, Res};
use brickraft_driver::{now, since};
use brickraft_vocabulary::fop::{
    Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FileKind, Fop, PAYLOAD_BYTES_MAX, Reply, SEEK_DATA, SEEK_HOLE,
};
use brickraft_vocabulary::internal::copier::{self, Files, Span};
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::snapshot::layout::BLOCK_BYTES;
use brickraft_vocabulary::snapshot::query::{Answer, Query};
use bytes::Bytes;
use std::ops::Range;
use std::time::Instant;

/// Ranges that are planned at once.
const SPANS_MAX: usize = 8192;
/// The smallest hole.
const PAGE_BYTES: usize = 4096;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Data,
    Hole,
}

/// What one request reads, and the holes in between.
#[derive(Default)]
struct Request {
    spans: Vec<(Span, Kind)>,
    queries: Vec<Query>,
    bytes: u64,
}

/// The spans of a request, and the data of those that are no holes.
type Response = (Vec<(Span, Kind)>, Vec<Bytes>);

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
}

/// Returns the offset at which to continue with each item; `None` if its content is complete.
pub(super) fn copy(run: &mut Run<'_>, items: &[Item]) -> Res<Vec<Option<u64>>> {
    let (source, cut) = (run.source.clone(), run.plan.to.unwrap_or_default());
    let mut rest = vec![None; items.len()];
    let spans = plan(&source, items, if run.plan.is_in_place { cut..Cut::LIVE } else { run.plan.cuts() }, &mut rest)?;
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
    };
    let left = copier::copy_files(&mut stream, spans).and_then(|left| stream.finish().map(|()| left));
    // No write may be in flight when the same session starts on another plan.
    stream.writer.flush();
    postpone(left?.into_iter(), &mut rest);
    stream.writer.check().map(|()| rest)
}

/// Finds the ranges that may differ, by item and then by offset. `rest` gets those that are too many.
fn plan(source: &Reader, items: &[Item], cuts: Range<Cut>, rest: &mut [Option<u64>]) -> Res<Vec<Span>> {
    let files = items.iter().enumerate().filter(|(_, (_, new))| new.attr.kind == FileKind::File && new.attr.size > 0);
    let known = files.clone().map(|(_, (fill, _))| fill).filter(|fill| fill.base == Base::Known);
    let mut changed = source.changed_ranges(cuts, known.map(|fill| (fill.gfid, fill.offset.unwrap_or(0))))?.into_iter();
    let mut spans = Vec::new();
    for (index, (fill, new)) in files {
        let (whole, size) = (fill.offset.unwrap_or(0)..u64::MAX, new.attr.size);
        let (ranges, next) = (fill.base == Base::Known).then(|| changed.next()).flatten().unwrap_or((vec![whole], None));
        rest[index] = next.filter(|next| *next < size);
        spans.extend(ranges.into_iter().map(|range| (index, range.start..range.end.min(size))).filter(|(_, range)| !range.is_empty()));
        postpone(spans.drain(SPANS_MAX.min(spans.len())..), rest);
    }
    Ok(spans)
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
            Ok((Answer::Reply(Reply::Offset(offset)), _)) => Ok(Some(offset)),
            Err(Errno::ENXIO) => Ok(Some(u64::MAX)),
            other => other.map(|_| None),
        })?;
        let found = spans.iter().zip(offsets.as_chunks().0).map(|((index, range), &[data, hole])| {
            self.is_sparse[*index] |= data > range.start || hole < range.end;
            Some(data..hole.max(data))
        });
        Ok(found.collect())
    }

    fn copy(&mut self, (index, Range { start: offset, end }): Span) -> Res<u64> {
        let len = (end - offset).min(PAYLOAD_BYTES_MAX as u64);
        if self.next.bytes + len > PAYLOAD_BYTES_MAX as u64 || self.next.queries.len() == QUERIES_MAX {
            self.start_read()?;
        }
        let gfid = self.source.map(self.items[index].0.gfid);
        self.next.queries.push(Query::At(self.cut, Fop::Read { gfid, offset, len: len as u32 }));
        self.next.bytes += len;
        self.take((index, offset..offset + len), Kind::Data);
        Ok(len)
    }

    fn punch(&mut self, span: Span) -> Res<bool> {
        self.take(span, Kind::Hole);
        Ok(true)
    }

    fn is_paused(&mut self) -> bool {
        self.began.is_some_and(|began| since(began) >= CHECKPOINT_INTERVAL)
    }
}

impl Stream<'_> {
    fn take(&mut self, span: Span, kind: Kind) {
        self.began.get_or_insert_with(now);
        self.next.spans.push((span, kind));
    }

    /// Sends the next request, and waits until the window has room for another.
    fn start_read(&mut self) -> Res {
        let (Request { spans, queries, bytes }, source) = (std::mem::take(&mut self.next), self.source.clone());
        self.reads.start(bytes, move || Ok((spans, source.ask(queries.into_iter(), |answer| Ok(Some(answer?.1)))?)))?;
        while !self.reads.has_room() && self.receive()? {}
        Ok(())
    }

    /// Writes the data of one read. False: none was in flight.
    fn receive(&mut self) -> Res<bool> {
        let Some((spans, data)) = self.reads.take().transpose()? else { return Ok(false) };
        *self.copied += data.iter().map(|data| data.len() as u64).sum::<u64>();
        self.write(spans, data)?;
        self.observer.go_on().then_some(true).ok_or(ApplyError::Cancelled)
    }

    fn finish(&mut self) -> Res {
        if !self.next.spans.is_empty() {
            self.start_read()?;
        }
        while self.receive()? {}
        Ok(())
    }

    fn write(&mut self, spans: Vec<(Span, Kind)>, data: Vec<Bytes>) -> Res {
        let (mut data, writer) = (data.into_iter(), &mut self.writer);
        for ((index, Range { start, end }), kind) in spans {
            let (gfid, punches) = (self.items[index].0.gfid, self.items[index].0.base != Base::Empty);
            let mut put = |offset, len, data: Option<&[u8]>| match data {
                Some(data) => writer.push(Fop::Write { gfid, offset }, data),
                None if punches => writer.push(Fop::Fallocate { gfid, offset, len, mode: FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE }, &[]),
                None => {}
            };
            if kind == Kind::Hole {
                put(start, end - start, None);
                continue;
            }
            let data = data.next().filter(|data| data.len() as u64 == end - start).ok_or_else(|| unreadable(gfid, Errno::EIO))?;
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
