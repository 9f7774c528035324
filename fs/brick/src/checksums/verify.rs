//! Compares a file's data with its checksums.

use super::Res;
use super::file::{FileSums, INVALID_SUM};
use super::layout::{blocks_of, by_region};
use crate::store::SumSource;
use brickraft_vocabulary::checksum::{BLOCK_BYTES, NO_SUM, SUM_OF_ZEROS, block_sum};
use brickraft_vocabulary::fop::Errno;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// What a block's checksum proves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlockState {
    Good,
    /// It has no checksum, or is being written.
    Unverified,
    /// It does not match, in a region that was open at a crash.
    Doubtful,
    /// It does not match, or the disk cannot read it.
    Bad,
}

/// One block of one copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    pub stored: u32,
    /// The checksum of what it holds; [`NO_SUM`] if that cannot be read.
    pub actual: u32,
    pub state: BlockState,
    /// Its region was open at a crash.
    pub in_doubt: bool,
    /// It has neither data on the disk nor a checksum.
    pub is_hole: bool,
}

impl Block {
    /// What lies beyond the end of a file.
    pub const HOLE: Self = Self { stored: NO_SUM, actual: SUM_OF_ZEROS, state: BlockState::Unverified, in_doubt: false, is_hole: true };

    /// Whether its stored checksum fits this content. Zeros fit a missing one.
    pub const fn has_sum_for(&self, actual: u32) -> bool {
        actual != NO_SUM && (self.stored == actual || (self.stored == NO_SUM && actual == SUM_OF_ZEROS))
    }

    /// Whether its checksum is wrong or missing. Zeros that are stored on the disk can rot, so they should have one too.
    pub const fn needs_sum(&self) -> bool {
        !self.is_hole && (self.stored == NO_SUM || self.stored != self.actual)
    }
}

/// The checksums of `count` blocks, of which `data` is the start.
pub fn sums_of(data: &[u8], count: u64) -> Vec<u32> {
    data.chunks(BLOCK_BYTES as usize).map(block_sum).chain(std::iter::repeat(SUM_OF_ZEROS)).take(count as usize).collect()
}

impl<S: SumSource + ?Sized> FileSums<'_, S> {
    pub fn read(&mut self, blocks: Range<u64>) -> Res<bytes::Bytes> {
        let [start, end] = [blocks.start, blocks.end].map(|block| block.saturating_mul(BLOCK_BYTES).min(self.size));
        if start < end { self.store.read_content(self.gfid, start, (end - start) as usize) } else { Ok(bytes::Bytes::new()) }
    }

    /// Reads blocks and returns their actual checksums.
    pub fn compute(&mut self, blocks: Range<u64>) -> Res<Vec<u32>> {
        match (self.read(blocks.clone()), blocks.end.saturating_sub(blocks.start)) {
            (Err(Errno::EIO), 1) => Ok(vec![NO_SUM]),
            (Err(Errno::EIO), _) => blocks.map(|block| Ok(self.compute(block..block + 1)?[0])).collect(),
            (data, count) => Ok(sums_of(&data?, count)),
        }
    }

    /// Compares the actual checksums of the blocks from `first` on with the stored ones.
    pub fn compare(&mut self, first: u64, actual: &[u32]) -> Res<Vec<Block>> {
        let (mut blocks, expected_end) = (Vec::with_capacity(actual.len()), self.wrong_size().map(|size| size.div_ceil(BLOCK_BYTES)));
        let mut hole_end = 0;
        for (region, part) in by_region(first..first + actual.len() as u64) {
            let (_, in_doubt) = self.state(region)?;
            for (block, stored) in part.clone().zip(self.sums(part)?) {
                let actual = actual[blocks.len()];
                let state = match stored {
                    _ if self.is_in_flight(block) => BlockState::Unverified,
                    _ if actual == NO_SUM || (expected_end.is_some_and(|end| block >= end) && actual != SUM_OF_ZEROS) => BlockState::Bad,
                    NO_SUM => BlockState::Unverified,
                    _ if stored == actual => BlockState::Good,
                    _ if in_doubt => BlockState::Doubtful,
                    _ => BlockState::Bad,
                };
                let may_be_hole = (stored, actual) == (NO_SUM, SUM_OF_ZEROS);
                if may_be_hole && block >= hole_end {
                    hole_end = self.store.next_in_content(self.gfid, block * BLOCK_BYTES)?.unwrap_or(u64::MAX) / BLOCK_BYTES;
                }
                blocks.push(Block { stored, actual, state, in_doubt, is_hole: may_be_hole && block < hole_end });
            }
        }
        Ok(blocks)
    }

    /// The first block from this one on that holds data, or should.
    pub fn next_block(&mut self, block: u64) -> Res<Option<u64>> {
        let end = self.block_count();
        let data = if block < end { self.store.next_in_content(self.gfid, block * BLOCK_BYTES)? } else { None };
        let data = data.map(|offset| offset / BLOCK_BYTES);
        Ok(self.next_summed(block..data.unwrap_or(end))?.or(data))
    }

    /// In the hole at `offset`: the first byte that should be data, within so many blocks.
    pub fn lost_data(&mut self, offset: u64, blocks_max: u64) -> Res<Option<u64>> {
        if offset >= self.size {
            return Ok(None);
        }
        let first = offset / BLOCK_BYTES;
        let end = self.store.next_in_content(self.gfid, first * BLOCK_BYTES)?.map_or(self.block_count(), |data| data / BLOCK_BYTES);
        Ok(self.next_summed(first..end.min(first.saturating_add(blocks_max)))?.map(|block| offset.max(block * BLOCK_BYTES)))
    }

    /// The checksums that the pieces of a read must have. A block of which it has only a part is verified here.
    pub fn sums_for_read(&mut self, offset: u64, len: u64) -> Res<Vec<u32>> {
        if self.size_forbids(|size, recorded| offset.saturating_add(len) < recorded.min(size)) {
            return Err(Errno::EIO);
        }
        let (blocks, end) = (blocks_of(offset, len), offset.saturating_add(len));
        let mut sums = self.sums(blocks.clone())?;
        for (block, sum) in blocks.zip(&mut sums).filter(|(_, sum)| **sum != NO_SUM) {
            let start = block * BLOCK_BYTES;
            if offset > start || end < self.size.min(start + BLOCK_BYTES) {
                let data = self.read(block..block + 1)?;
                let piece = data.get(offset.saturating_sub(start) as usize..data.len().min((end - start) as usize));
                *sum = piece.filter(|_| block_sum(&data) == *sum).map_or(INVALID_SUM, block_sum);
            }
        }
        Ok(sums)
    }
}
