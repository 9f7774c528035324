//! Repairs the blocks of a file from another copy. The copy that matches a checksum wins, whichever brick is the primary.

use super::calls::{HealCall, ObjectInfo};
use super::cx::Cx;
use super::judge::{Candidate, Integrity, Standing, judge};
use super::task::{Task, Work};
use super::wire::{PROTOCOL, Side, Wire};
use crate::checksums::calls::{BlockCall, Fix, Patch, Report, WINDOW_BLOCKS};
use crate::checksums::layout::blocks_of;
use crate::checksums::{Block, BlockState, INVALID_SUM};
use brickraft_vocabulary::checksum::{BLOCK_BYTES, NO_SUM, SUM_OF_ZEROS, block_sum};
use brickraft_vocabulary::fop::{Errno, Gfid};
use bytes::Bytes;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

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

/// The source's bad block, and that of the target of a heal. If both hold the same and the target's matches, it is the source's
/// checksum that is damaged.
fn bad_and_stale_copy(source: Block, target: Block) -> [Candidate<u32>; 2] {
    let recorded = if target.actual == source.actual && target.has_sum_for(target.actual) { source.actual } else { source.stored };
    [
        Candidate { recorded: Some(recorded), ..Candidate::new(Some(source.actual), Integrity::Damaged, Standing::Source) },
        Candidate::new(Some(target.actual).filter(|sum| *sum != NO_SUM), Integrity::Unverified, Standing::Stale),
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
        Report::decode(&self.wire.call(self.sides[index], call.encode(self.gfid)).await?).ok_or(PROTOCOL)
    }

    async fn check(&self, blocks: &Range<u64>) -> Result<[Report; 2], Errno> {
        let first = self.report(0, BlockCall::Check(blocks.clone())).await?;
        let second = if self.indexes().len() == 1 { first.clone() } else { self.report(1, BlockCall::Check(blocks.clone())).await? };
        Ok([first, second])
    }

    async fn fix(&self, index: usize, fix: Fix) -> Result<(), Errno> {
        self.wire.call(self.sides[index], BlockCall::Fix(fix).encode(self.gfid)).await.map(drop)
    }

    /// Gives blocks of the copy `to` the content that the other has. Each comes with its number, and as it was checked on both.
    async fn transfer(&self, to: usize, blocks: &[(u64, [Block; 2], u32)]) -> Result<(), Errno> {
        let needs_data = |(_, found, sum): &(u64, [Block; 2], u32)| found[to].actual != *sum;
        let mut patches = Vec::new();
        for run in blocks.chunk_by(|a, b| a.0 + 1 == b.0 && needs_data(a) == needs_data(b)) {
            let fetch = needs_data(&run[0]).then(|| self.report(1 - to, BlockCall::Fetch(run[0].0..run[0].0 + run.len() as u64)));
            let mut data = if let Some(fetch) = fetch { Some(padded(&fetch.await?.data, run.len())) } else { None };
            for &(block, found, sum) in run {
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
            return Err(Errno::ESTALE);
        }
        state.is_lost |= has_wrong_size;
        let mut repairs = [Vec::new(), Vec::new()];
        for (number, found) in pairs(window.start, &reports).filter(|_| !has_wrong_size) {
            // A heal gives checksums to old data as it finds it, so they prove nothing against a copy that has none yet.
            let is_old = |index: usize| !reports[index].is_covered && found[index].state == BlockState::Unverified;
            let copies = current_copies(found, reports.iter().all(|report| report.is_covered));
            match judge(&copies).map(|verdict| verdict.winner()) {
                Some(winner) if found[winner].state == BlockState::Doubtful && found[1 - winner].in_doubt && state.has_more_copies => {
                    state.is_deferred = true
                }
                Some(winner) if is_old(1 - winner) && ![SUM_OF_ZEROS, found[winner].actual].contains(&found[1 - winner].actual) => {
                    state.has_conflict = true;
                }
                Some(winner) => {
                    let sum = found[winner].actual;
                    let outdated = self.indexes().filter(|&index| found[index].actual != sum || found[index].needs_sum());
                    outdated.for_each(|index| repairs[index].push((number, found, sum)));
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

    /// Heals a window in which the source has bad blocks. One that the target cannot repair is copied as a bad block, unless the target
    /// has the same version of it.
    async fn salvage(&self, window: Range<u64>) -> Result<(), Errno> {
        let reports = self.check(&window).await?;
        let repairs = pairs(window.start, &reports)
            .filter(|&(_, [source, target])| source.state == BlockState::Bad && judge(&bad_and_stale_copy(source, target)).is_some());
        self.transfer(0, &repairs.map(|(number, found)| (number, found, found[1].actual)).collect::<Vec<_>>()).await?;
        let blocks: Vec<_> = pairs(window.start, &self.check(&window).await?).collect();
        let is_bad = |(_, [source, _]): &(u64, [Block; 2])| source.state == BlockState::Bad;
        for run in blocks.chunk_by(|a, b| !is_bad(a) && !is_bad(b)) {
            let ((block, [source, target]), gfid) = (run[0], self.gfid);
            if !is_bad(&run[0]) {
                let (offset, len) = (block * BLOCK_BYTES, run.len() as u64 * BLOCK_BYTES);
                let extents = super::wire::data(self.wire.call(self.sides[0], HealCall::Read { gfid, offset, len: len as u32 }).await?)?;
                self.wire.call(self.sides[1], HealCall::Write { gfid, hole: Some((offset, len)), extents }).await?;
            } else if source.actual == NO_SUM && source.stored == NO_SUM && target.actual != SUM_OF_ZEROS {
                // Nothing tells whether the target is outdated, and it may have the only copy.
                return Err(Errno::EIO);
            } else if source.stored != target.stored || source.stored == NO_SUM {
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
pub(super) async fn copy_file(cx: &Cx, source: &ObjectInfo, target: Option<&ObjectInfo>, ranges: &[(u64, u64)]) -> Result<(), Errno> {
    let (gfid, mut source, mut ranges) = (source.attr.gfid, source.clone(), ranges.to_vec());
    let copies = Copies { wire: cx.wire.clone(), sides: [cx.source, cx.target], gfid };
    let Report { size, wrong_size, .. } = match copies.report(0, BlockCall::Check(0..0)).await {
        // The source keeps no checksums.
        Err(Errno::EINVAL) => return cx.copier.copy(&source, target, &ranges).await,
        report => report?,
    };
    // Bytes beyond the recorded size are removed only if the target confirms it.
    if let Some(recorded) = wrong_size.filter(|recorded| *recorded > size || target.is_some_and(|target| target.attr.size == *recorded)) {
        copies.fix(0, Fix::Resize(recorded)).await?;
    }
    if wrong_size.is_some() || size != source.attr.size {
        ranges.push((source.attr.size.min(wrong_size.unwrap_or(size)), u64::MAX));
        source = cx.stat(cx.source, gfid).await?.ok_or(Errno::ENOENT)?;
    }
    let skipped = cx.copier.copy_readable(&source, target, &ranges).await?;
    for blocks in skipped.iter().map(|(start, end)| blocks_of(*start, end - start)) {
        for first in blocks.clone().step_by(WINDOW_BLOCKS as usize) {
            // As a race, a failure would be left to a later round, which may not cover this range.
            let salvaged = copies.salvage(first..blocks.end.min(first + WINDOW_BLOCKS)).await;
            salvaged.map_err(|error| if matches!(error, Errno::ESTALE | Errno::EINVAL) { Errno::EIO } else { error })?;
        }
    }
    if skipped.is_empty() { Ok(()) } else { cx.copier.copy(&source, cx.stat(cx.target, gfid).await?.as_ref(), &[]).await }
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
