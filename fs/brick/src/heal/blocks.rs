//! Repairs the blocks of a file from another copy. The copy that matches a checksum wins, whichever brick is the primary.

use super::calls::{CHUNK_BYTES, HealCall, ObjectInfo};
use super::cx::Cx;
use super::judge::{Candidate, Integrity, Permit, Standing, Verdict, judge};
use super::proof::{hold_briefly, hold_range};
use super::request::Request;
use super::task::{Task, Work};
use super::wire::{PROTOCOL, Side, Wire};
use crate::checksums::calls::{BlockCall, Fix, Patch, Report, WINDOW_BLOCKS};
use crate::checksums::layout::{REGION_BLOCKS, blocks_of};
use crate::checksums::{Block, BlockState, INVALID_SUM};
use brickraft_vocabulary::checksum::{BLOCK_BYTES, NO_SUM, SUM_OF_ZEROS, block_sum};
use brickraft_vocabulary::fop::{Errno, Gfid};
use bytes::Bytes;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

/// The checksums of two different blocks are this close about once in a million times.
const FLIPPED_BITS_MAX: u32 = 3;

/// A block's number, the block as it was checked on both bricks, and which of the two is right.
type Judged = (u64, [Block; 2], Verdict);

/// Two copies of a block that are in sync. `are_covered`: all data of both files should have checksums.
fn current_copies(copies: [Block; 2], are_covered: bool) -> [Candidate<u32>; 2] {
    use BlockState::{Bad, Doubtful, Good, Unverified};
    [(0, Standing::Source), (1, Standing::Current)].map(|(index, standing)| {
        let (this, other) = (copies[index], copies[1 - index]);
        // The checksum of a bad block still speaks for or against the other copy.
        let expected = Some(other.stored).filter(|stored| other.state == Bad && *stored != NO_SUM);
        let integrity = match this.state {
            Good => Integrity::Verified,
            // Two bad blocks can each match the other's checksum.
            _ if expected == Some(this.actual) && (index == 0 || this.state != Bad || this.stored != other.actual) => Integrity::Unverified,
            Unverified if expected.is_none() || this.actual == other.actual => Integrity::Unverified,
            Doubtful if other.in_doubt => Integrity::Doubtful,
            _ => Integrity::Damaged,
        };
        // Disks lose data far more often than they fill holes, but lost data would have left its checksum.
        let is_true_hole = this.is_hole && are_covered && !this.in_doubt && !other.in_doubt;
        let is_absent = this.state == Unverified && this.actual == SUM_OF_ZEROS && !is_true_hole;
        Candidate::new((!is_absent).then_some(this.actual), integrity, standing)
    })
}

/// The source's bad block, and that of the target of a heal. If both hold the same and the target's matches, either the source's checksum
/// is damaged or its disk has dropped a write. Where it `may_be_written`, only a checksum that is nearly right counts as damaged.
fn bad_and_stale_copy(source: Block, target: Block, may_be_written: bool) -> [Candidate<u32>; 2] {
    let is_no_other_sum =
        !may_be_written || source.stored == INVALID_SUM || (source.stored ^ source.actual).count_ones() <= FLIPPED_BITS_MAX;
    let has_damaged_sum = target.actual == source.actual && target.has_sum_for(target.actual) && is_no_other_sum;
    let recorded = if has_damaged_sum { source.actual } else { source.stored };
    [
        Candidate { recorded: Some(recorded), ..Candidate::new(Some(source.actual), Integrity::Damaged, Standing::Source) },
        Candidate::new(Some(target.actual).filter(|sum| *sum != NO_SUM), Integrity::Unverified, Standing::Stale),
    ]
}

/// The source's doubtful block, and that of a brick that was in sync at the crash. Unless that has what the source has recorded, the
/// block may have been written since.
fn doubtful_and_returning_copy(source: Block, target: Block) -> [Candidate<u32>; 2] {
    let is_current = target.state == BlockState::Good && target.actual == source.stored;
    [
        Candidate::new(Some(source.actual), Integrity::Doubtful, Standing::Source),
        Candidate::new(Some(target.actual), Integrity::Verified, if is_current { Standing::Current } else { Standing::Stale }),
    ]
}

/// One file on two bricks. Both sides are the local one if no other copy is in sync.
struct Copies {
    wire: Wire,
    sides: [Side; 2],
    gfid: Gfid,
}

impl Copies {
    fn indexes(&self) -> Range<usize> {
        0..if self.sides[0] == self.sides[1] { 1 } else { 2 }
    }

    async fn report(&self, index: usize, call: BlockCall) -> Result<Report, Errno> {
        Report::decode(&self.wire.call(self.sides[index], Request::Blocks(self.gfid, call).encode()).await?).ok_or(PROTOCOL)
    }

    async fn check(&self, blocks: &Range<u64>) -> Result<[Report; 2], Errno> {
        let first = self.report(0, BlockCall::Check(blocks.clone())).await?;
        let second = if self.indexes().len() == 1 { first.clone() } else { self.report(1, BlockCall::Check(blocks.clone())).await? };
        Ok([first, second])
    }

    async fn fix(&self, index: usize, fix: Fix) -> Result<(), Errno> {
        self.wire.call(self.sides[index], Request::Blocks(self.gfid, BlockCall::Fix(fix)).encode()).await.map(drop)
    }

    /// Gives blocks of the copy `to` the content and the checksum of their winners.
    async fn transfer(&self, to: usize, blocks: &[Judged]) -> Result<(), Errno> {
        let needs_data = |(_, found, verdict): &Judged| found[to].actual != found[verdict.winner()].actual;
        let mut patches = Vec::new();
        for run in blocks.chunk_by(|a, b| a.0 + 1 == b.0 && needs_data(a) == needs_data(b)) {
            let fetch = needs_data(&run[0]).then(|| self.report(1 - to, BlockCall::Fetch(run[0].0..run[0].0 + run.len() as u64)));
            let mut data = if let Some(fetch) = fetch { Some(padded(&fetch.await?.data, run.len())) } else { None };
            for &(block, found, verdict) in run {
                let sum = found[verdict.winner()].actual;
                let data = data.as_mut().map(|data| data.split_to(BLOCK_BYTES as usize));
                if data.as_ref().is_some_and(|data| block_sum(data) != sum) {
                    return Err(Errno::ESTALE);
                }
                patches.push(Patch { block, checked: found[to], sum, data });
            }
        }
        if patches.is_empty() { Ok(()) } else { self.fix(to, Fix::Patch(patches)).await }
    }

    /// Compares and repairs the next window of copies that are in sync.
    async fn reconcile(&self, mut state: Reconciled) -> Result<Reconciled, Errno> {
        let window = state.next..state.blocks.end.min(state.next + WINDOW_BLOCKS);
        let mut reports = self.check(&window).await?;
        if let Some(index) = (0..2).find(|&index| reports[index].wrong_size.is_some() && reports[1 - index].wrong_size.is_none()) {
            self.fix(index, Fix::Resize(reports[1 - index].size)).await?;
            reports = self.check(&window).await?;
        }
        let has_wrong_size = reports.iter().any(|report| report.wrong_size.is_some());
        if !has_wrong_size && reports[0].size != reports[1].size {
            // Usually a change is still in flight. After an error, this copy's doubtful blocks are accepted as if it were the only one,
            // which must not happen if it may have lost its end.
            let may_be_cut = reports[0].size < reports[1].size && reports[0].blocks.iter().any(|it| it.state == BlockState::Doubtful);
            return if may_be_cut { Ok(Reconciled { next: u64::MAX, ..state }) } else { Err(Errno::ESTALE) };
        }
        state.is_lost |= has_wrong_size;
        let mut repairs = [Vec::new(), Vec::new()];
        for (number, found) in pairs(window.start, &reports).filter(|_| !has_wrong_size) {
            // A heal gives checksums to old data as it finds it, so they prove nothing against a copy that has none yet.
            let is_old = |index: usize| !reports[index].is_covered && found[index].state == BlockState::Unverified;
            let copies = current_copies(found, reports.iter().all(|report| report.is_covered));
            match judge(&copies).map(|verdict| (verdict.winner(), verdict)) {
                Some((winner, _)) if found[winner].state == BlockState::Doubtful && found[1 - winner].in_doubt && state.has_more_copies => {
                    state.is_deferred = true
                }
                Some((winner, _)) if is_old(1 - winner) && ![SUM_OF_ZEROS, found[winner].actual].contains(&found[1 - winner].actual) => {
                    state.has_conflict = true;
                }
                Some((winner, verdict)) => {
                    let sum = found[winner].actual;
                    state.is_unconfirmed |=
                        found[winner].state == BlockState::Doubtful && (self.indexes().len() == 1 || found[1 - winner].actual != sum);
                    let outdated = self.indexes().filter(|&index| found[index].actual != sum || found[index].needs_sum());
                    outdated.for_each(|index| repairs[index].push((number, found, verdict)));
                }
                None if copies.iter().all(|copy| copy.integrity == Integrity::Damaged) => state.is_lost = true,
                None => state.has_conflict = true,
            }
        }
        state.read_blocks = reports[0].blocks.len() as u64;
        state.next = reports.iter().filter_map(|report| report.next).min().unwrap_or(u64::MAX).max(window.end);
        for index in self.indexes() {
            self.transfer(index, &repairs[index]).await?;
        }
        for index in self.indexes().filter(|_| state.is_done() && !state.is_deferred) {
            self.fix(index, Fix::Finish { blocks: state.blocks.clone(), is_lost: state.is_lost, has_conflict: state.has_conflict }).await?;
        }
        Ok(state)
    }

    /// Repairs the source's doubtful blocks from a target that was in sync at the crash, since a heal would copy them as they are.
    /// Returns whether the heal is still going to replace data of the target by such a block.
    async fn resolve_doubt(&self, blocks: Range<u64>) -> Result<bool, Errno> {
        let (mut next, mut has_rest) = (Some(blocks.start), false);
        while let Some(first) = next.filter(|first| *first < blocks.end) {
            let (probe, region_end) =
                (self.report(0, BlockCall::Check(first..first + 1)).await?, (first / REGION_BLOCKS + 1) * REGION_BLOCKS);
            if !probe.blocks.first().is_some_and(|block| block.in_doubt) {
                next = probe.next.map(|next| next.max(region_end));
                continue;
            }
            let window = first..blocks.end.min(region_end).min(first + WINDOW_BLOCKS);
            let ours = self.report(0, BlockCall::Check(window.clone())).await?;
            next = ours.next;
            if ours.blocks.iter().any(|block| block.state == BlockState::Doubtful) {
                let (reports, mut repairs) = ([ours, self.report(1, BlockCall::Check(window)).await?], Vec::new());
                for (number, found @ [source, target]) in pairs(first, &reports).filter(|(_, found)| found[0].state == BlockState::Doubtful)
                {
                    match judge(&doubtful_and_returning_copy(source, target)).filter(|verdict| verdict.winner() == 1) {
                        Some(verdict) => repairs.push((number, found, verdict)),
                        None => has_rest |= ![source.actual, SUM_OF_ZEROS].contains(&target.actual),
                    }
                }
                self.transfer(0, &repairs).await?;
            }
        }
        Ok(has_rest)
    }

    /// Heals a window in which the source has bad blocks. One that the target cannot repair is copied as a bad block, unless the target
    /// has the same version of it. `hold` runs before the first good block is replaced in that way.
    async fn salvage(
        &self,
        _: Permit,
        window: Range<u64>,
        may_be_written: bool,
        hold: &mut Option<impl Future<Output = Result<(), Errno>>>,
    ) -> Result<(), Errno> {
        let reports = self.check(&window).await?;
        let bad = pairs(window.start, &reports).filter(|(_, [source, _])| source.state == BlockState::Bad);
        let repairs =
            bad.filter_map(|(number, found)| Some((number, found, judge(&bad_and_stale_copy(found[0], found[1], may_be_written))?)));
        self.transfer(0, &repairs.collect::<Vec<_>>()).await?;
        // A crash in the middle of a needless write would destroy the block that the source was just repaired from.
        let is_equal = |[source, target]: &[Block; 2]| {
            [source, target].iter().all(|it| it.state == BlockState::Good) && source.actual == target.actual
        };
        let blocks: Vec<_> = pairs(window.start, &self.check(&window).await?).filter(|(_, found)| !is_equal(found)).collect();
        let is_bad = |(_, [source, _]): &(u64, [Block; 2])| source.state == BlockState::Bad;
        for run in blocks.chunk_by(|a, b| a.0 + 1 == b.0 && !is_bad(a) && !is_bad(b)) {
            let ((block, [source, target]), gfid) = (run[0], self.gfid);
            if !is_bad(&run[0]) {
                let (offset, len) = (block * BLOCK_BYTES, run.len() as u64 * BLOCK_BYTES);
                let extents = super::wire::data(self.wire.call(self.sides[0], HealCall::Read { gfid, offset, len: len as u32 }).await?)?;
                self.wire.call(self.sides[1], HealCall::Write { gfid, hole: Some((offset, len)), extents }).await?;
            } else if source.actual == NO_SUM && source.stored == NO_SUM && target.actual != SUM_OF_ZEROS {
                // Nothing tells whether the target is outdated, and it may have the only copy.
                return Err(Errno::EIO);
            } else if source.stored != target.stored || source.stored == NO_SUM {
                if let Some(hold) = hold.take_if(|_| target.state == BlockState::Good) {
                    hold.await?;
                }
                let fetch = (source.actual != NO_SUM).then(|| self.report(0, BlockCall::Fetch(block..block + 1)));
                let data = if let Some(fetch) = fetch { Some(padded(&fetch.await?.data, 1)) } else { None };
                let sum = if source.stored == NO_SUM { INVALID_SUM } else { source.stored };
                self.fix(1, Fix::Patch(vec![Patch { block, checked: target, sum, data }])).await?;
            }
        }
        // The target learns which of its blocks are bad.
        self.report(1, BlockCall::Check(window)).await.map(drop)
    }
}

fn padded(data: &[u8], blocks: usize) -> Bytes {
    let mut data = data.to_vec();
    data.resize(blocks * BLOCK_BYTES as usize, 0);
    data.into()
}

/// The blocks of the first report, each with its number and with that of the second.
fn pairs(first: u64, [ours, theirs]: &[Report; 2]) -> impl Iterator<Item = (u64, [Block; 2])> {
    let theirs = theirs.blocks.iter().chain(std::iter::repeat(&Block::HOLE));
    (first..).zip(ours.blocks.iter().zip(theirs).map(|(ours, theirs)| [*ours, *theirs]))
}

/// How far a range of blocks was compared between two copies that are in sync.
#[derive(Clone, Debug, Default)]
pub struct Reconciled {
    pub blocks: Range<u64>,
    next: u64,
    /// In the last window.
    pub read_blocks: u64,
    pub is_lost: bool,
    pub has_conflict: bool,
    /// Another copy is compared afterwards, and may know what these two are in doubt about.
    pub has_more_copies: bool,
    is_deferred: bool,
    /// A doubtful block was accepted although no other copy has the same.
    pub is_unconfirmed: bool,
}

impl Reconciled {
    pub fn new(blocks: Range<u64>) -> Self {
        Self { next: blocks.start, blocks, ..Self::default() }
    }

    pub const fn is_done(&self) -> bool {
        self.next >= self.blocks.end
    }
}

/// Compares and repairs one window. The file must not change meanwhile.
pub struct Reconciler {
    task: Task,
    state: Arc<OnceLock<Reconciled>>,
}

impl Reconciler {
    /// With `Side::Local` as the `other`, doubtful and unverified blocks are accepted as they are.
    pub fn new(gfid: Gfid, other: Side, before: Reconciled) -> Self {
        let (wire, state) = (Wire::default(), Arc::<OnceLock<_>>::default());
        let (copies, after) = (Copies { wire: wire.clone(), sides: [Side::Local, other], gfid }, Arc::clone(&state));
        Self { task: Task::new(wire, async move { copies.reconcile(before).await.map(|state| drop(after.set(state))) }), state }
    }

    /// `None` unless it has succeeded.
    pub fn outcome(&self) -> Option<Reconciled> {
        self.state.get().cloned()
    }
}

impl Work for Reconciler {
    fn task(&mut self) -> &mut Task {
        &mut self.task
    }
}

/// Heals a file as [`brickraft_copy::Copier::copy`] does, but repairs a damaged source from the target where it can.
pub(super) async fn copy_file(
    cx: &Cx,
    permit: Permit,
    source: &ObjectInfo,
    target: Option<&ObjectInfo>,
    ranges: &[(u64, u64)],
) -> Result<(), Errno> {
    let (gfid, mut source, mut ranges) = (source.attr.gfid, source.clone(), ranges.to_vec());
    let copies = Copies { wire: cx.wire.clone(), sides: [cx.source, cx.target], gfid };
    let Report { size, wrong_size, .. } = match copies.report(0, BlockCall::Check(0..0)).await {
        // The source keeps no checksums.
        Err(Errno::EINVAL) => return cx.copier(permit).copy(&source, target, &ranges).await,
        report => report?,
    };
    // Bytes beyond the recorded size are removed only if the target confirms it.
    if let Some(recorded) = wrong_size.filter(|recorded| *recorded > size || target.is_some_and(|target| target.attr.size == *recorded)) {
        copies.fix(0, Fix::Resize(recorded)).await?;
    } else if wrong_size.is_some() && cx.peers.is_target_stale && target.is_none_or(|target| target.attr.size != size) {
        cx.state().unconfirmed_sizes.insert(gfid);
    }
    if wrong_size.is_some() || size != source.attr.size {
        ranges.push((source.attr.size.min(wrong_size.unwrap_or(size)), u64::MAX));
        source = cx.stat(cx.source, gfid).await?.ok_or(Errno::ENOENT)?;
    }
    if let Some(target) = target.filter(|_| cx.absence.is_restart) {
        let mut has_rest = false;
        // The copier compares whole chunks.
        let chunks = ranges
            .iter()
            .map(|(start, end)| (start / CHUNK_BYTES * CHUNK_BYTES, end.checked_next_multiple_of(CHUNK_BYTES).unwrap_or(u64::MAX)));
        for (start, end) in chunks.filter(|(start, _)| *start < target.attr.size) {
            has_rest |= copies.resolve_doubt(blocks_of(start, end.min(target.attr.size) - start)).await?;
        }
        if has_rest {
            hold_briefly(cx, gfid).await;
        }
    }
    // Without a journal's ranges, an equal mtime is the only sign that nothing was written while the target was away.
    let is_idle = ranges.contains(&(0, u64::MAX)) && target.is_some_and(|target| target.attr.mtime == source.attr.mtime);
    let may_be_written = cx.peers.is_target_stale && !is_idle && !cx.is_unchanged(gfid);
    let skipped = cx.copier(permit).copy_readable(&source, target, &ranges).await?;
    for &(start, end) in &skipped {
        let (blocks, mut hold) = (blocks_of(start, end - start), Some(hold_range(cx, gfid, start..end)));
        for first in blocks.clone().step_by(WINDOW_BLOCKS as usize) {
            // As a race, a failure would be left to a later round, which may not cover this range.
            let salvaged = copies.salvage(permit, first..blocks.end.min(first + WINDOW_BLOCKS), may_be_written, &mut hold).await;
            salvaged.map_err(|error| if matches!(error, Errno::ESTALE | Errno::EINVAL) { Errno::EIO } else { error })?;
        }
    }
    if skipped.is_empty() { Ok(()) } else { cx.copier(permit).copy(&source, cx.stat(cx.target, gfid).await?.as_ref(), &[]).await }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All that one copy can report about a block whose right content has the checksum 1.
    fn all_blocks() -> impl Iterator<Item = Block> {
        (0..4).flat_map(|stored| (0..4).map(move |actual| (stored, actual))).flat_map(|(stored, actual)| {
            let states = match (stored, actual) {
                (_, NO_SUM) => vec![BlockState::Bad],
                (NO_SUM, _) => vec![BlockState::Unverified],
                _ if stored == actual => vec![BlockState::Good],
                _ => vec![BlockState::Bad, BlockState::Doubtful],
            };
            states.into_iter().map(move |state| Block { stored, actual, state, in_doubt: state == BlockState::Doubtful, is_hole: false })
        })
    }

    #[test]
    fn a_dropped_write_is_not_taken_for_a_damaged_checksum() {
        let old = Block { stored: 0x1234_5678, actual: 0x1234_5678, state: BlockState::Good, in_doubt: false, is_hole: false };
        let is_repaired = |stored, may_be_written| {
            judge(&bad_and_stale_copy(Block { stored, state: BlockState::Bad, ..old }, old, may_be_written)).is_some()
        };
        assert!(!is_repaired(0x9abc_def0, true));
        assert!(is_repaired(0x9abc_def0, false) && is_repaired(old.stored ^ 0x100, true));
    }

    #[test]
    fn a_good_block_is_never_replaced_and_a_crash_alone_loses_none() {
        for copies in all_blocks().flat_map(|a| all_blocks().map(move |b| [a, b])) {
            let has = |state| copies.iter().any(|copy| copy.state == state);
            let candidates = current_copies(copies, false);
            match judge(&candidates).map(|verdict| verdict.winner()) {
                Some(index) => {
                    let (winner, other) = (copies[index], copies[1 - index]);
                    assert!(winner.actual != NO_SUM && (other.state != BlockState::Good || other.actual == winner.actual), "{copies:?}");
                    assert!(winner.state != BlockState::Bad || winner.actual == other.stored, "{copies:?}");
                }
                None if candidates.iter().all(|copy| copy.integrity == Integrity::Damaged) => {
                    assert!(has(BlockState::Bad) && !has(BlockState::Good), "{copies:?}")
                }
                None => assert!(!has(BlockState::Bad) && !has(BlockState::Doubtful), "{copies:?}"),
            }
        }
    }
}
