//! Writes and truncation of a file that is striped, or large enough to be.

use super::loss::damaged;
use super::sizes::SizedHead;
use super::{Stripe, lock, retry};
use crate::distribute::BACKGROUND;
use brickraft_vocabulary::caller::{Caller, ELSEWHERE};
use brickraft_vocabulary::fop::{Attr, Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::steps::Outcome;
use brickraft_vocabulary::stripe::{Column, Extent, HEAD_BYTES_MIN, SizeOp, StripeOp, WRONG_LAYOUT};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use std::ops::Range;

/// A file, and the conditions of the handle through which it is changed.
pub(super) type Handle = (Gfid, Through);

/// If a non-blocking caller has to wait halfway, the whole write is repeated. Larger writes therefore go to a blocking thread at once.
const NON_BLOCKING_BYTES_MAX: usize = 64 << 10;

fn written(outcome: Outcome) -> Result<(u32, Attr), Errno> {
    match outcome?.0 {
        Reply::Written { len, attr } if len > 0 => Ok((len, attr)),
        _ => Err(Errno::EIO),
    }
}

impl<V: Translator> Stripe<V> {
    /// A failure after the first piece makes it a short write.
    pub(super) fn write(&self, caller: &Caller, handle: Handle, offset: u64, data: &[u8]) -> Result<Reply, Errno> {
        let piece = |done: u32| retry(|| self.write_piece(caller, handle, offset + u64::from(done), &data[done as usize..]));
        let (mut len, mut attr) = piece(0)?;
        while (len as usize) < data.len() {
            match piece(len) {
                Ok((more, after)) => (len, attr) = (len + more, after),
                Err(ELSEWHERE) => return Err(ELSEWHERE),
                Err(_) => break,
            }
        }
        Ok(Reply::Written { len, attr })
    }

    /// The head for a write to an extent, without the recall of all writers beyond the end of the file that its exact size would take.
    /// `None`: the write may add an extent, or hide that the file is torn. A mount with a checkpoint to come finds that out then.
    fn head_without_size(&self, caller: &Caller, file: Gfid, range: Range<u64>) -> Result<Option<SizedHead>, Errno> {
        let caller = &caller.clone().using_range(0..0);
        let head = self.groups.chunks.sized_head(caller, file)?;
        let is_enough =
            head.layout.column_at(range.start).is_some() && (range.end <= head.attr.size || self.checkpoints.is_scheduled(file));
        is_enough.then(|| self.prepare_change(caller, head)).transpose()
    }

    /// Writes as much of `data` as goes to one object.
    fn write_piece(&self, caller: &Caller, handle @ (file, through): Handle, at: u64, data: &[u8]) -> Result<(u32, Attr), Errno> {
        let records = lock(&self.state(file)).stride.note(at, data.len());
        let using = |len: u64| caller.clone().using_range(at..at + len).writing_records(records);
        let head = match records.map(|_| self.head_without_size(caller, file, at..at + data.len() as u64)).transpose()?.flatten() {
            Some(head) => head,
            None => self.head_for_change(&using(data.len() as u64), file)?,
        };
        let (extent, end) = self.place(caller, (&head, through), at..at, Some(&[]))?;
        let up_to = |end: u64| &data[..(end - at).min(data.len() as u64) as usize];
        let (len, mut attr) = if let Some(extent) = extent {
            if data.len() > NON_BLOCKING_BYTES_MAX {
                caller.waits()?;
            }
            let ((gfid, offset, end), column) = (extent.locate(at), extent.column_at(at));
            // Lost data can be written again, from its start.
            if let Some(size) = self.size_if_short(caller, &head, column)?.filter(|size| column.file_offset(*size) < at) {
                return Err(damaged(&head, column, size));
            }
            let writer = &caller.clone().writing_records(records.and_then(|records| records.in_chunk(at, offset, extent.buckets.len())));
            let (len, _) = match written(self.change_chunk(writer, handle, gfid, &Fop::Write { gfid, offset }, up_to(end))) {
                // The file goes on in a new extent, without the group that is full.
                Err(e) if self.groups.router.is_out_of_space(e) => {
                    self.groups.chunks.avoid_group_of(gfid);
                    return Err(if self.end_extent(caller, handle, extent, at)? { WRONG_LAYOUT } else { e });
                }
                result => result?,
            };
            let (end, extends) = (at + u64::from(len), self.note_chunk_size(&head, column, offset + u64::from(len)));
            caller.answered_under(None);
            let attr = self.commit(&using(len.into()), handle, StripeOp::Commit { id: extent.id, end, grows: true })?;
            if extends || end > head.attr.size {
                self.schedule_checkpoint(caller, &head);
            }
            (len, attr)
        } else {
            written(self.groups.call_through_as(caller, &Fop::Write { gfid: file, offset: at }, up_to(end), through))?
        };
        if extent.is_some_and(|extent| extent.holes != 0) || (at > head.attr.size && head.layout.overlaps(head.attr.size, at)) {
            lock(&self.state(file)).has_new_holes = true;
        }
        head.layout.add_blocks(&mut attr);
        Ok((len, attr))
    }

    /// A change has given a chunk at least this `size`. Returns whether that is more than the head requires.
    pub(super) fn note_chunk_size(&self, head: &SizedHead, column: Column<'_>, size: u64) -> bool {
        let state = self.state(head.attr.gfid);
        let unsynced = &mut lock(&state).unsynced;
        unsynced.begin(head);
        unsynced.add(column.gfid(), size);
        size > head.sizes.required(column)
    }

    /// Takes the bytes from `at` on out of an extent. False: its chunks have data there.
    pub(super) fn end_extent(&self, caller: &Caller, (file, through): Handle, extent: &Extent, at: u64) -> Result<bool, Errno> {
        let head = self.groups.chunks.fresh_head(caller, file)?;
        if !head.layout.reaches(extent.id, at + 1) {
            return Ok(true);
        }
        if at >= head.attr.size {
            return self.groups.call_through_as(caller, &StripeOp::Seal.on(file), &[], through).map(|_| true);
        }
        for column in extent.columns() {
            let size =
                self.groups.chunks.repaired_size(caller, column.gfid()).map_err(|e| self.chunk_error(caller, (file, column.gfid()), e))?;
            if !head.has_sizes || size.max(head.sizes.required(column)) > column.share_of(at) {
                return Ok(false);
            }
        }
        lock(&self.state(file)).has_new_holes = true;
        self.groups.chunks.send_size_op(caller, file, &SizeOp::EndExtent { id: extent.id, end: at, mtime: head.attr.mtime }, through)?;
        // The range may go to the head next, where a power cut must not hide it behind the old extent.
        self.groups.chunks.durable_head(caller, file).map(|_| true)
    }

    pub(super) fn commit(&self, caller: &Caller, (file, through): Handle, commit: StripeOp) -> Result<Attr, Errno> {
        if let Reply::Attr(attr) = self.groups.call_through_as(caller, &commit.on(file), &[], through)?.0 {
            Ok(attr)
        } else {
            Err(Errno::EIO)
        }
    }

    /// The head's primary truncates the file in one step. What follows only frees space.
    pub(super) fn truncate(&self, caller: &Caller, (file, through): Handle, fop: &Fop) -> Result<Reply, Errno> {
        caller.waits()?;
        if matches!(fop, Fop::SetAttr { set, .. } if set.size > Some(HEAD_BYTES_MIN)) {
            retry(|| self.head_for_change(caller, file))?;
        }
        let (mut reply, _) = self.groups.call_through_as(caller, fop, &[], through)?;
        let extents = self.groups.chunks.head(caller, file)?.layout.extents;
        if extents.iter().any(|extent| extent.has_garbage) {
            self.free_truncated(caller, file)?;
        }
        if !extents.is_empty() {
            self.count_holes(caller, file);
            self.correct_attrs(caller, &mut reply)?;
        }
        Ok(reply)
    }

    /// Ends all extents at the end of the file, and frees what their chunks hold beyond it.
    pub(super) fn free_beyond_end(&self, caller: &Caller, (file, through): Handle) -> Result<(), Errno> {
        let head = self.groups.chunks.fresh_head(caller, file)?;
        if head.layout.overlaps(head.attr.size, u64::MAX) || head.layout.extents.iter().any(|extent| extent.has_garbage) {
            self.groups.call_through_as(caller, &StripeOp::Seal.on(file), &[], through)?;
            self.free_truncated(caller, file)?;
            self.count_holes(caller, file);
        }
        Ok(())
    }

    /// Makes a truncation durable, and trims the chunks.
    pub(super) fn free_truncated(&self, caller: &Caller, file: Gfid) -> Result<(), Errno> {
        // Later changes could hide the loss of this one from the next fsync.
        self.groups.chunks.durable_head(caller, file)?;
        if let Err(e) = caller.within(BACKGROUND, || retry(|| self.groups.chunks.reclaim(caller, file))) {
            tracing::warn!(%file, %e, "a truncated file keeps some space until its next truncation, or volume check --repair");
        }
        Ok(())
    }
}
