//! Decides when a range of a file gets an extent, and adds it.
//!
//! A file is divided into *cells*: the first ends at 1 GiB, and each further one is twice as long as the one before. An extent fills what
//! is free of one cell. So a layout stays small however large or sparse the file is, and a growing file reaches new groups.

use super::{Stripe, lock};
use crate::distribute::BACKGROUND;
use brickraft_driver as driver;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::stripe::{EXTENTS_MAX, Extent, Head, StripeOp, UNIT, WIDTH_MAX, WRONG_LAYOUT};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use std::ops::Range;
use std::time::Instant;

const FIRST_CELL_END: u64 = 1 << 30;
/// Chunks of an extent in the first cell. Each costs a create and a sync, and most files end there.
const FIRST_WIDTH_MAX: usize = 8;
/// Each truncation or append ends an extent. After so many the rest of the cell stays in the head.
const CELL_EXTENTS_MAX: usize = 8;

/// What this mount has learned about the extents of one file.
#[derive(Default)]
pub(super) struct Allocation {
    /// The ids of those that are durable.
    durable: Vec<u64>,
    refused: Vec<(Range<u64>, Instant)>,
}

fn cell(at: u64) -> Range<u64> {
    if at < FIRST_CELL_END { 0..FIRST_CELL_END } else { 1 << at.ilog2()..2 << at.ilog2() }
}

/// The range of a new extent for the byte `at`, which is in none. Extents begin at `from` or later.
fn free_range(head: &Head, from: u64, at: u64) -> Option<Range<u64>> {
    let (cell, layout) = (cell(at), &head.layout);
    let before = layout.live().map(|extent| extent.end).chain([head.attr.size]).filter(|end| *end <= at);
    let has_room =
        layout.extents.len() < EXTENTS_MAX && layout.live().filter(|extent| cell.contains(&extent.start)).count() < CELL_EXTENTS_MAX;
    (has_room && at >= from).then(|| before.fold(cell.start.max(from), u64::max)..layout.segment(at).1.min(cell.end))
}

/// The space that a file still needs if its holes and the range of `change` are filled.
fn missing_bytes(head: &Head, change: Range<u64>) -> u64 {
    if change.start >= head.attr.size {
        return change.end - change.start;
    }
    let mut attr = head.attr.clone();
    head.layout.add_blocks(&mut attr);
    attr.size.max(change.end).saturating_sub(attr.blocks.saturating_mul(512))
}

impl<V: Translator> Stripe<V> {
    /// The extent in which the byte `at` is to be changed (`None`: the head), and the offset up to which that holds. With `beside` an
    /// extent is added if possible, and the result is [`WRONG_LAYOUT`]. The file will need space up to `planned` at least.
    /// The units from `at` on should go to the groups of the objects in `beside`, if it has any.
    pub(super) fn place<'a>(
        &self,
        caller: &Caller,
        (head, through): (&'a Head, Through),
        Range { start: at, end: planned }: Range<u64>,
        beside: Option<&[Gfid]>,
    ) -> Result<(Option<&'a Extent>, u64), Errno> {
        let (extent, end) = head.layout.segment(at);
        match (extent, self.groups.router.stripes_from().zip(beside)) {
            (Some(extent), _) => self.make_durable(caller, head.attr.gfid, extent.id).map(|()| (Some(extent), end)),
            (None, None) => Ok((None, end)),
            (None, Some((from, beside))) => match free_range(head, from, at) {
                Some(range) if self.allocate(caller, (head, through), range.clone(), at..planned, beside)? => Err(WRONG_LAYOUT),
                _ => Ok((None, end.min(if at < from { from } else { cell(at).end }))),
            },
        }
    }

    /// Data must not go to chunks that a power cut could take out of the layout again.
    fn make_durable(&self, caller: &Caller, file: Gfid, id: u64) -> Result<(), Errno> {
        let state = self.state(file);
        if !lock(&state).allocation.durable.contains(&id) {
            let durable = self.groups.chunks.durable_head(caller, file)?.layout.live().map(|extent| extent.id).collect();
            lock(&state).allocation.durable = durable;
        }
        if lock(&state).allocation.durable.contains(&id) { Ok(()) } else { Err(WRONG_LAYOUT) }
    }

    /// False: the data at the start of `change` stays in the head.
    fn allocate(
        &self,
        caller: &Caller,
        (head, through): (&Head, Through),
        range: Range<u64>,
        change: Range<u64>,
        beside: &[Gfid],
    ) -> Result<bool, Errno> {
        let (state, size) = (self.state(head.attr.gfid), head.attr.size);
        // A range that got no extent is not tried again for as long as an attempt may take.
        lock(&state).allocation.refused.retain(|(_, since)| driver::since(*since) < BACKGROUND);
        if lock(&state).allocation.refused.iter().any(|(refused, _)| refused.contains(&change.start)) {
            return Ok(false);
        }
        caller.waits()?;
        let refused = match self.add_extent(caller, (head, through), range.clone(), change, beside) {
            Err(Errno::EEXIST) => range.start..range.end.min(size),
            Err(Errno::EOPNOTSUPP | Errno::ENOSYS | Errno::ENOSPC | Errno::EDQUOT) => range,
            result => {
                lock(&state).has_new_holes |= range.start < size;
                return result.map(|()| true);
            }
        };
        lock(&state).allocation.refused.push((refused, driver::now()));
        Ok(false)
    }

    fn add_extent(
        &self,
        caller: &Caller,
        (head, through): (&Head, Through),
        Range { start, mut end }: Range<u64>,
        change: Range<u64>,
        beside: &[Gfid],
    ) -> Result<(), Errno> {
        let (file, id) = (head.attr.gfid, driver::random::<u64>().max(1));
        // Past the end of the file a refusal is rare, and the question would wait for the deferred writes.
        if start < head.attr.size || start >= FIRST_CELL_END {
            self.groups.call_as(caller, &StripeOp::CanAdd { start, end }.on(file), &[])?;
        }
        let expected = missing_bytes(head, change.clone());
        let mut by_column = beside.to_vec();
        by_column.rotate_right((change.start / UNIT - start / UNIT) as usize % beside.len().max(1));
        let width = if start < FIRST_CELL_END { FIRST_WIDTH_MAX } else { WIDTH_MAX };
        let buckets = self.groups.chunks.create_chunks(caller, file, id, width, expected, &by_column);
        if buckets.is_empty() {
            return Err(Errno::ENOSPC);
        }
        // If the file fits only in unequal shares, the extent ends before its smallest group is full.
        let (even, total) = self.groups.chunks.extent_capacity(&buckets);
        if even < expected && expected <= total && even > change.start - start {
            end = end.min(start.saturating_add(even));
        }
        let extent = Extent { id, start, end, buckets, holes: 0, has_garbage: false };
        let add = StripeOp::Add { version: head.layout.version, extent: Box::new(extent.clone()) }.on(file);
        let added = self.groups.call_through_as(caller, &add, &[], through).map(drop);
        // After any other error an earlier attempt of this request may have added it.
        if matches!(added, Err(WRONG_LAYOUT | Errno::EEXIST | Errno::EOPNOTSUPP | Errno::ENOSYS | Errno::ENOENT)) {
            extent.chunks().for_each(|chunk| self.groups.chunks.remove_chunk(caller, file, chunk).unwrap_or_default());
        }
        added
    }
}
