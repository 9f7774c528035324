//! Has the bricks copy a range whose source and destination are in the same groups ([`brickraft_vocabulary::copy`]).
//!
//! A *round* sends one request to the destination's head, or one to each chunk of an extent, all at once. As with writes, each object
//! is written in ascending order, and a piece is committed at the head only after all earlier ones.

use super::sizes::SizedHead;
use super::{Stripe, lock, retry};
use crate::support::parallel::in_parallel;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::copy::{CopyRange, Piece};
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::stripe::{Extent, Layout, StripeOp, UNIT};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Units that one request copies. It holds up other requests and lease recalls meanwhile.
const REQUEST_UNITS_MAX: u64 = 4;

/// The object that has a file's byte `at`, the offset in it, and how many bytes of the file follow there.
fn locate(layout: &Layout, file: Gfid, at: u64) -> ((Gfid, u64), u64) {
    let (extent, end) = layout.segment(at);
    let (gfid, offset, end) = extent.map_or((file, at, end), |extent| extent.locate(at));
    ((gfid, offset), end - at)
}

/// The pieces of the first `len` bytes of a range.
fn pieces(range: CopyRange, len: u64, source: &Layout, destination: &Layout) -> Vec<Piece> {
    let (mut pieces, mut done, total) = (Vec::new(), 0, len.min(range.len));
    while done < total {
        let (from, readable) = locate(source, range.from.0, range.from.1 + done);
        let (to, writable) = locate(destination, range.to.0, range.to.1 + done);
        let len = (total - done).min(readable).min(writable).min(UNIT - to.1 % UNIT);
        pieces.push(Piece { from, to, len: len as u32 });
        done += len;
    }
    pieces
}

impl<V: Translator> Stripe<V> {
    /// One round. Returns the bytes copied; 0 if the start of the range has to go through the mount.
    pub(crate) fn copy_on_bricks(self: &Arc<Self>, caller: &Caller, range: CopyRange) -> Result<u64, Errno> {
        if !self.is_active() {
            let unstriped = &Layout::default();
            return self.groups.copy(caller, &pieces(range, REQUEST_UNITS_MAX * UNIT, unstriped, unstriped), range.through);
        }
        let copied = retry(|| self.copy_round(caller, range));
        self.start_checkpoints();
        copied
    }

    fn copy_round(&self, caller: &Caller, range: CopyRange) -> Result<u64, Errno> {
        let CopyRange { from: (source, offset), to: (file, at), through, .. } = range;
        let using = |start: u64| caller.clone().using_range(start..start + range.len);
        let (layout, head) = (self.groups.chunks.head(&using(offset), source)?.layout, self.head_for_change(&using(at), file)?);
        let units = 0..layout.segment(offset).0.map_or(0, |extent| extent.buckets.len() as u64);
        let beside: Vec<Gfid> = units.map(|unit| locate(&layout, source, offset + unit * UNIT).0.0).collect();
        let (extent, end) = self.place(caller, (&head, through), at..at, Some(&beside))?;
        let round_bytes = extent.map_or(1, |extent| extent.buckets.len() as u64) * REQUEST_UNITS_MAX * UNIT;
        let pieces = pieces(range, round_bytes.min(end - at), &layout, &head.layout);
        // Alternating with deferred writes would be slower than those alone. Under a lock or fence each write to a chunk needs a ticket.
        if !self.groups.can_copy(&pieces) || (extent.is_some() && through != Through::default()) {
            return Ok(0);
        }
        if extent.is_some_and(|extent| extent.holes != 0) || (at > head.attr.size && head.layout.overlaps(head.attr.size, at)) {
            lock(&self.state(file)).has_new_holes = true;
        }
        match extent {
            Some(extent) => self.copy_to_chunks(caller, (&head, extent), at, &pieces),
            None => self.groups.copy(caller, &pieces, through),
        }
    }

    /// `pieces` begin at the file's offset `start`.
    fn copy_to_chunks(&self, caller: &Caller, (head, extent): (&SizedHead, &Extent), start: u64, pieces: &[Piece]) -> Result<u64, Errno> {
        let mut by_chunk = BTreeMap::<Gfid, Vec<Piece>>::new();
        pieces.iter().for_each(|piece| by_chunk.entry(piece.to.0).or_default().push(*piece));
        for column in extent.columns().filter(|column| by_chunk.contains_key(&column.gfid())) {
            if self.size_if_short(caller, head, column)?.is_some() {
                return Ok(0);
            }
        }
        let groups = Arc::clone(&self.groups);
        let copied = in_parallel(caller, by_chunk.into_iter().collect(), move |caller, (chunk, pieces)| {
            (*chunk, groups.copy(caller, pieces, Through::default()))
        });
        let mut uncommitted = BTreeMap::from_iter(copied);
        let committed = self.commit_pieces(caller, (head, extent), start, pieces, &mut uncommitted);
        let grows = start + pieces.iter().map(|piece| u64::from(piece.len)).sum::<u64>() > head.attr.size;
        // A request without an answer may have been executed.
        if grows && uncommitted.values().any(|bytes| matches!(bytes, Ok(1..) | Err(Errno::EINTR | Errno::ENOTCONN))) {
            self.discard_past_end(&caller.uninterruptible(), head.attr.gfid)?;
        }
        uncommitted.into_values().find(|result| committed == Ok(0) && result.is_err()).unwrap_or(committed)
    }

    /// Commits pieces up to the first gap, and subtracts them from the bytes that each chunk has got. Returns their sum.
    fn commit_pieces(
        &self,
        caller: &Caller,
        (head, extent): (&SizedHead, &Extent),
        start: u64,
        pieces: &[Piece],
        uncommitted: &mut BTreeMap<Gfid, Result<u64, Errno>>,
    ) -> Result<u64, Errno> {
        let (mut at, handle) = (start, (head.attr.gfid, Through::default()));
        for &Piece { to: (chunk, offset), len, .. } in pieces {
            let Some(Ok(bytes @ 1..)) = uncommitted.get_mut(&chunk) else { break };
            let written = u64::from(len).min(*bytes);
            let (end, extends) = (at + written, self.note_chunk_size(head, extent.column_at(at), offset + written));
            self.commit(&caller.clone().using_range(at..end), handle, StripeOp::Commit { id: extent.id, end, grows: true })?;
            (*bytes, at) = (*bytes - written, end);
            if extends || end > head.attr.size {
                self.schedule_checkpoint(caller, head);
            }
            if written < len.into() {
                break;
            }
        }
        Ok(at - start)
    }

    /// Ends the extents at the end of the file. What their chunks have beyond it would appear when the file is extended.
    fn discard_past_end(&self, caller: &Caller, file: Gfid) -> Result<(), Errno> {
        self.groups.call_as(caller, &StripeOp::Seal.on(file), &[])?;
        self.free_truncated(caller, file)
    }
}
