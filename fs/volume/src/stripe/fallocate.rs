//! fallocate of a file that is striped, or large enough to be. If it fails, the file keeps its size and its earlier reservations, and
//! the space that it took is freed. A brick does that for one object; this module does it for the objects before the one that failed.

use super::loss::damaged;
use super::sizes::SizedHead;
use super::write::Handle;
use super::{Stripe, retry};
use crate::distribute::BACKGROUND;
use crate::distribute::DIRECT;
use brickraft_copy::calls::HealReturn;
use brickraft_copy::ranges::{Ranges, round_down, round_up, subtract};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, Fop, Gfid, Reply};
use brickraft_vocabulary::inspection::Inspection;
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::stripe::{Column, Extent, SizeOp, StripeOp};
use brickraft_vocabulary::translator::Translator;
use std::ops::Range;

/// One call.
struct Fallocate<'a, V> {
    stripe: &'a Stripe<V>,
    caller: &'a Caller,
    handle: Handle,
    mode: u32,
    /// The holes that it has filled in each object.
    filled: Vec<(Gfid, Ranges)>,
    /// The ranges whose chunks it has changed. They are committed at the end, because that extends the file.
    uncommitted: Vec<(SizedHead, Extent, Range<u64>)>,
}

impl<V: Translator> Stripe<V> {
    pub(super) fn fallocate(&self, caller: &Caller, handle @ (file, _): Handle, range: Range<u64>, mode: u32) -> Result<Reply, Errno> {
        caller.waits()?;
        if mode & !(FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE | FALLOC_ZERO_RANGE) != 0 {
            return Err(Errno::EOPNOTSUPP);
        }
        let before = retry(|| self.head_for_change(caller, file))?;
        let mut call = Fallocate { stripe: self, caller, handle, mode, filled: Vec::new(), uncommitted: Vec::new() };
        let result = retry(|| call.run(range.clone()));
        if result.is_err()
            && !call.filled.is_empty()
            && let Err(e) = caller.within(BACKGROUND, || call.roll_back(&before))
        {
            tracing::warn!(%file, %e, "cannot free the space of a failed fallocate; truncate or remove the file");
        }
        self.count_holes(caller, file);
        result.map(|()| Reply::Done)
    }
}

/// The columns that have a part of `range`, each with that part's offsets in its chunk.
fn shares<'a>(extent: &'a Extent, range: &Range<u64>) -> Vec<(Column<'a>, Range<u64>)> {
    let all = extent.columns().map(|column| (column, column.share_of(range.start)..column.share_of(range.end)));
    all.filter(|(_, share)| !share.is_empty()).collect()
}

impl<V: Translator> Fallocate<'_, V> {
    fn run(&mut self, mut range: Range<u64>) -> Result<(), Errno> {
        let (stripe, grows) = (self.stripe, self.mode & FALLOC_KEEP_SIZE == 0);
        while !range.is_empty() {
            range.start = retry(|| self.segment(range.clone()))?;
        }
        for (head, extent, range) in std::mem::take(&mut self.uncommitted) {
            for (column, share) in shares(&extent, &range) {
                stripe.note_chunk_size(&head, column, if grows { share.end } else { 0 });
            }
            stripe.commit(self.caller, self.handle, StripeOp::Commit { id: extent.id, end: range.end, grows })?;
            if grows {
                stripe.schedule_checkpoint(self.caller, &head);
            }
        }
        Ok(())
    }

    /// Changes as much of `range` as lies in the head or in one extent. Returns the offset that it has reached.
    fn segment(&mut self, range: Range<u64>) -> Result<u64, Errno> {
        let Self { stripe, caller, handle: (file, through), mode, .. } = *self;
        let head = stripe.head_for_change(caller, file)?;
        let (extent, end) = stripe.place(caller, (&head, through), range.clone(), (mode & FALLOC_PUNCH_HOLE == 0).then_some(&[]))?;
        let (part, is_last) = (range.start..end.min(range.end), end >= range.end);
        let Some(extent) = extent.cloned() else {
            let early = if is_last { mode } else { mode | FALLOC_KEEP_SIZE };
            match self.change(file, part.clone(), early, is_last) {
                // The head may only lack room for the attribute that records space beyond its end.
                Err(Errno::ENOSPC) if early != mode => self.change(file, part.clone(), mode, is_last)?,
                result => result?,
            }
            return Ok(part.end);
        };
        let mut columns = shares(&extent, &part).into_iter();
        while let Some((column, share)) = columns.next() {
            if let Some(size) = stripe.size_if_short(caller, &head, column)?.filter(|size| *size < share.end) {
                return Err(damaged(&head, column, size));
            }
            self.change(column.gfid(), share, mode, is_last && columns.len() == 0)?;
        }
        self.uncommitted.push((head, extent, part.clone()));
        Ok(part.end)
    }

    /// `is_last`: no other object follows, so this change will not be undone for lack of space.
    fn change(&mut self, gfid: Gfid, range: Range<u64>, mode: u32, is_last: bool) -> Result<(), Errno> {
        let holes = if is_last || mode & FALLOC_PUNCH_HOLE != 0 { None } else { self.holes(gfid, &range)? };
        let (fop, (file, through)) = (Fop::Fallocate { gfid, offset: range.start, len: range.end - range.start, mode }, self.handle);
        if gfid == file {
            self.stripe.groups.call_through_as(self.caller, &fop, &[], through)?;
        } else {
            self.stripe.change_chunk(self.caller, self.handle, gfid, &fop, &[])?;
        }
        self.filled.extend(holes.map(|holes| (gfid, holes)));
        Ok(())
    }

    /// The blocks of `range` that have no space; `None` if the server does not tell.
    fn holes(&self, gfid: Gfid, range: &Range<u64>) -> Result<Option<Ranges>, Errno> {
        let (start, end) = (round_down(range.start), round_up(range.end));
        let (mut allocated, mut at) = (Vec::new(), Some(start));
        while let Some(offset) = at {
            let query = Fop::Inspect { gfid, query: Inspection::Allocated { offset, end } };
            let page = match self.stripe.groups.router.send(self.caller, gfid, (query, UNCACHED)) {
                Ok(Reply::Data(page)) => postcard::from_bytes(&page).ok(),
                Err(e @ (Errno::ENOTCONN | Errno::EINTR)) => return Err(e),
                _ => None,
            };
            let Some(HealReturn::Allocated { ranges, next }) = page else { return Ok(None) };
            allocated.extend(ranges);
            at = next.filter(|next| *next > offset);
        }
        Ok(Some(subtract(&[(start, end)], &allocated)))
    }

    /// A group that is down does not keep the others from freeing their space.
    fn roll_back(&self, before: &SizedHead) -> Result<(), Errno> {
        let (chunks, mut result) = (&self.stripe.groups.chunks, Ok(()));
        for (gfid, holes) in &self.filled {
            let free = |&(start, end)| chunks.send_size_op(self.caller, *gfid, &SizeOp::Unreserve { start, end }, DIRECT);
            result = result.and(holes.iter().try_for_each(free));
        }
        // The new extents were laid out for a size that the file does not get.
        if !before.layout.overlaps(before.attr.size, u64::MAX) {
            result = result.and(self.stripe.free_beyond_end(self.caller, self.handle));
        }
        result
    }
}
