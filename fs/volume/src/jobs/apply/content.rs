//! Copies the data of many files as one stream: small files share a read, and many reads are in flight.

use super::cursor::Base;
use super::fill::Item;
use super::source::{QUERIES_MAX, Reader, unreadable};
use super::target::Writer;
use super::walk::{CHECKPOINT_INTERVAL, Run};
use super::window::ReadWindow;
use super::{ApplyError, Res};
use brickraft_driver::{now, since};
use brickraft_vocabulary::fop::{
    Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FileKind, Fop, PAYLOAD_BYTES_MAX, Reply, SEEK_DATA, SEEK_HOLE,
};
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::snapshot::layout::BLOCK_BYTES;
use brickraft_vocabulary::snapshot::query::{Answer, Query};
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;

/// Ranges that are planned at once.
const SPANS_MAX: usize = 8192;
/// The smallest hole.
const PAGE_BYTES: usize = 4096;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Unexplored,
    Data,
    Hole,
}

/// A range of the item with this index.
type Span = (usize, Range<u64>, Kind);

struct Copier<'a> {
    source: Reader,
    cut: Cut,
    items: &'a [Item],
    /// By item, and then by offset.
    spans: VecDeque<Span>,
    /// For each item, the offset from which on it is left to a later batch.
    rest: Vec<Option<u64>>,
    /// For each item, whether it has holes. Only then do its zeros become holes, so a file that was written in full keeps its space.
    is_sparse: Vec<bool>,
}

/// Returns the offset at which to continue with each item; `None` if its content is complete.
pub(super) fn copy(run: &mut Run<'_>, items: &[Item]) -> Res<Vec<Option<u64>>> {
    let is_sparse = items.iter().map(|(_, new)| new.attr.blocks.saturating_mul(512) < new.attr.size).collect();
    let (source, cut) = (run.source.clone(), run.plan.to.unwrap_or_default());
    let mut copier = Copier { source, cut, items, spans: VecDeque::new(), rest: vec![None; items.len()], is_sparse };
    copier.plan(if run.plan.is_in_place { cut..Cut::LIVE } else { run.plan.cuts() })?;
    while copier.find_holes()? {}
    let (mut writer, mut reads, began) = (run.target.writer(), ReadWindow::new(), now());
    let mut stream = || loop {
        while reads.has_room() && !copier.spans.is_empty() && since(began) < CHECKPOINT_INTERVAL {
            copier.start_read(&mut reads)?;
        }
        let Some((spans, data)) = reads.take().transpose()? else { return Ok(()) };
        run.cursor.progress.bytes += data.iter().map(|data| data.len() as u64).sum::<u64>();
        copier.write(&mut writer, spans, data)?;
        run.observer.go_on().then_some(()).ok_or(ApplyError::Cancelled)?;
    };
    let streamed: Res = stream();
    // No write may be in flight when the same session starts on another plan.
    writer.flush();
    streamed.and(writer.check())?;
    copier.postpone(0);
    Ok(copier.rest)
}

impl Copier<'_> {
    /// Finds the ranges that may differ.
    fn plan(&mut self, cuts: Range<Cut>) -> Res {
        let files = self.items.iter().enumerate().filter(|(_, (_, new))| new.attr.kind == FileKind::File && new.attr.size > 0);
        let known = files.clone().map(|(_, (fill, _))| fill).filter(|fill| fill.base == Base::Known);
        let mut changed = self.source.changed_ranges(cuts, known.map(|fill| (fill.gfid, fill.offset.unwrap_or(0))))?.into_iter();
        for (index, (fill, new)) in files {
            let (whole, size) = (fill.offset.unwrap_or(0)..u64::MAX, new.attr.size);
            let (ranges, next) = (fill.base == Base::Known).then(|| changed.next()).flatten().unwrap_or((vec![whole], None));
            self.rest[index] = next.filter(|next| *next < size);
            ranges.into_iter().for_each(|range| self.push(index, range.start..range.end.min(size), Kind::Unexplored));
            self.postpone(SPANS_MAX);
        }
        Ok(())
    }

    /// Reading a short range is faster than looking for its holes.
    fn push(&mut self, index: usize, range: Range<u64>, kind: Kind) {
        if !range.is_empty() {
            let is_short = kind == Kind::Unexplored && range.end - range.start <= 2 * BLOCK_BYTES;
            self.spans.push_back((index, range, if is_short { Kind::Data } else { kind }));
        }
    }

    /// Leaves all but the first `count` spans to a later batch.
    fn postpone(&mut self, count: usize) {
        self.spans.drain(count.min(self.spans.len())..).rev().for_each(|(index, range, _)| self.rest[index] = Some(range.start));
    }

    /// Explores the start of each unexplored span, and halves its rest. So many holes take few round trips. False: there was none.
    fn find_holes(&mut self) -> Res<bool> {
        let seeks = self.spans.iter().filter(|(.., kind)| *kind == Kind::Unexplored).flat_map(|(index, range, _)| {
            let gfid = self.source.map(self.items[*index].0.gfid);
            [SEEK_DATA, SEEK_HOLE].map(|whence| Query::At(self.cut, Fop::Lseek { gfid, offset: range.start, whence }))
        });
        let offsets = self.source.ask(seeks, |answer| match answer {
            Ok((Answer::Reply(Reply::Offset(offset)), _)) => Ok(Some(offset)),
            Err(Errno::ENXIO) => Ok(Some(u64::MAX)),
            other => other.map(|_| None),
        })?;
        let mut found = offsets.chunks(2);
        for (index, Range { start, end }, kind) in std::mem::take(&mut self.spans) {
            let (kind, stop) = match (kind == Kind::Unexplored).then(|| found.next()).flatten() {
                Some(&[data, _]) if data > start => (Kind::Hole, data.min(end)),
                Some(&[_, hole]) => (Kind::Data, hole.clamp(start + 1, end)),
                _ => (kind, end),
            };
            self.is_sparse[index] |= kind == Kind::Hole || stop < end;
            let middle = (stop.midpoint(end) / BLOCK_BYTES * BLOCK_BYTES).max(stop);
            for (range, kind) in [(start..stop, kind), (stop..middle, Kind::Unexplored), (middle..end, Kind::Unexplored)] {
                self.push(index, range, kind);
            }
        }
        self.postpone(SPANS_MAX);
        Ok(!offsets.is_empty())
    }

    /// Takes as many spans as one request can read.
    fn start_read(&mut self, reads: &mut ReadWindow<(Vec<Span>, Vec<Bytes>)>) -> Res {
        let (mut spans, mut queries, mut room) = (Vec::new(), Vec::new(), PAYLOAD_BYTES_MAX as u64);
        while let Some(&mut (index, ref mut range, kind)) = self.spans.front_mut() {
            let (offset, len) =
                (range.start, (range.end - range.start).min(if kind == Kind::Data { PAYLOAD_BYTES_MAX as u64 } else { u64::MAX }));
            if kind == Kind::Data {
                if len > room || queries.len() == QUERIES_MAX {
                    break;
                }
                room -= len;
                queries.push(Query::At(self.cut, Fop::Read { gfid: self.source.map(self.items[index].0.gfid), offset, len: len as u32 }));
            }
            range.start += len;
            spans.push((index, offset..range.start, kind));
            if range.is_empty() {
                self.spans.pop_front();
            }
        }
        let source = self.source.clone();
        reads.start(move || Ok((spans, source.ask(queries.into_iter(), |answer| Ok(Some(answer?.1)))?)))
    }

    fn write(&self, writer: &mut Writer<'_>, spans: Vec<Span>, data: Vec<Bytes>) -> Res {
        let mut data = data.into_iter();
        for (index, Range { start, end }, kind) in spans {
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
