//! Updates a file's checksums for a change of its content. They are stored before the change, and corrected if it fails.

use super::Res;
use super::file::{END_BLOCK, FileSums, INVALID_SUM};
use super::layout::{REGION_BLOCKS, blocks_of, by_region};
use crate::store::{SumPart, SumStore};
use brickraft_driver::mutation::ChecksumMutation;
use brickraft_vocabulary::checksum::{BLOCK_BYTES, NO_SUM, SUM_OF_ZEROS, ZEROS, block_sum, pieces};
use brickraft_vocabulary::fop::{Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, Fop, Gfid};
use brickraft_vocabulary::internal::effects::Change;
use std::ops::Range;

/// The modes of fallocate that move data: collapse and insert.
const FALLOC_SHIFTS: u32 = 8 | 32;
/// If a larger range cannot be zeroed, it has no checksums until the next scrub. Restoring them takes a read of the range.
const RESTORED_BYTES_MAX: u64 = 16 << 20;

/// A change of content.
#[derive(Clone, Copy, Debug)]
pub enum Edit<'a> {
    Write {
        offset: u64,
        data: &'a [u8],
    },
    /// The range becomes zeros, and the file grows to at least `size_min`.
    Zero {
        offset: u64,
        len: u64,
        size_min: u64,
    },
    Resize(u64),
    /// Any other change. The file loses its checksums until the next scrub.
    Unknown,
}

impl Edit<'_> {
    /// What an operation other than a write does to a file's content.
    pub fn of(fop: &Fop) -> Option<(Gfid, Self)> {
        let (gfid, change) = fop.effects().change()?;
        let edit = match change {
            Change::Resize(size, _) => Self::Resize(size),
            Change::Allocate { mode, .. } if mode & FALLOC_SHIFTS != 0 => Self::Unknown,
            Change::Allocate { mode: FALLOC_KEEP_SIZE, .. } => return None,
            Change::Allocate { offset, len, mode } => {
                let size_min = if mode & FALLOC_KEEP_SIZE == 0 { offset.saturating_add(len) } else { 0 };
                Self::Zero { offset, len: if mode & (FALLOC_PUNCH_HOLE | FALLOC_ZERO_RANGE) == 0 { 0 } else { len }, size_min }
            }
            Change::Write(_) | Change::Append => return None,
            Change::Attributes(_) | Change::Xattr(..) | Change::Layout(_) | Change::Project => return None,
        };
        Some((gfid, edit))
    }

    /// Whether it is safe in a file that has `size` instead of the `recorded` one: it writes the lost end again, or gives it up.
    pub fn accepts_wrong_size(&self, size: u64, recorded: u64) -> bool {
        match *self {
            Self::Write { offset, .. } => offset <= size && size < recorded,
            Self::Resize(new) => new <= size.min(recorded),
            Self::Zero { .. } | Self::Unknown => false,
        }
    }

    /// The bytes that change in a file that had `size`, and its new size.
    pub fn effect(&self, size: u64) -> (Range<u64>, u64) {
        match *self {
            Self::Write { offset, data } => {
                let end = offset.saturating_add(data.len() as u64);
                (offset..end, size.max(end))
            }
            Self::Zero { offset, len, size_min } => (offset.min(size)..offset.saturating_add(len).min(size), size.max(size_min)),
            Self::Resize(new) => (new.min(size)..size, new),
            Self::Unknown => (0..size, size),
        }
    }
}

/// What an update of checksums has done.
#[derive(Debug, Default)]
pub(super) struct Update {
    /// The former checksums of runs of blocks, each with its first block.
    replaced: Vec<(u64, Vec<u32>)>,
    /// Blocks that change in part, and whose old content did not match. They stay a mismatch.
    pub mismatches: Vec<u64>,
    pub blocks: Range<u64>,
}

impl FileSums<'_, dyn SumStore + '_> {
    fn changed_bytes(&self, edit: Edit<'_>) -> Range<u64> {
        edit.effect(self.size.max(self.header.size.unwrap_or(0))).0
    }

    /// Opens the first and the last region of a change. Returns the part that must be synced before [`Self::update`].
    pub fn open_for(&mut self, edit: Edit<'_>) -> Res<Option<SumPart>> {
        let bytes = self.changed_bytes(edit);
        let mut regions = by_region(blocks_of(bytes.start, bytes.end - bytes.start)).map(|(region, _)| region);
        let mut part = None;
        for region in [regions.next().or(self.header.inline.is_some().then_some(0)), regions.next_back()].into_iter().flatten() {
            part = part.or(self.open(region)?);
        }
        part.filter(|_| !ChecksumMutation::SkipOpenRegion.is_on()).map(|part| self.save().map(|()| part)).transpose()
    }

    /// `known` has the checksums of the first blocks of a write.
    pub fn update(&mut self, edit: Edit<'_>, known: &[u32]) -> Res<Update> {
        let Range { start, end } = self.changed_bytes(edit);
        let mut update = Update { blocks: blocks_of(start, end - start), ..Update::default() };
        if let Edit::Write { offset, data } = edit {
            self.overwrite(offset, data, known, &mut update)?;
        } else if start < end {
            // A punch that ends inside the last block leaves it allocated, so it still needs a checksum.
            let keeps_last = end == self.size
                && matches!(edit, Edit::Zero { offset, len, .. } if offset.saturating_add(len) < end.next_multiple_of(BLOCK_BYTES));
            let whole = start.div_ceil(BLOCK_BYTES)..if end >= self.size && !keeps_last { END_BLOCK } else { end / BLOCK_BYTES };
            let head_end = end.min(whole.start * BLOCK_BYTES);
            for part in [start..head_end, whole.end.saturating_mul(BLOCK_BYTES).max(head_end)..end].into_iter().filter(|p| !p.is_empty()) {
                self.overwrite(part.start, &ZEROS[..(part.end - part.start) as usize], &[], &mut update)?;
            }
            if matches!(edit, Edit::Zero { .. }) && end - start <= RESTORED_BYTES_MAX {
                update.replaced.push((whole.start, self.sums(whole.start..whole.end.min(update.blocks.end))?));
            }
            self.clear(whole)?;
            // The regions after the first may have lost their marks, so their old checksums must not come back.
            if self.header.inline.is_none() && update.blocks.start / REGION_BLOCKS != (update.blocks.end - 1) / REGION_BLOCKS {
                self.store.sync_part(self.gfid, SumPart::Companion)?;
            }
        }
        // Only a truncation confirms bytes beyond the recorded size.
        self.set_size(edit.effect(self.header.size.unwrap_or(self.size)).1);
        self.save().map(|()| update)
    }

    fn overwrite(&mut self, mut offset: u64, data: &[u8], known: &[u32], update: &mut Update) -> Res<()> {
        let blocks = blocks_of(offset, data.len() as u64);
        let mut old = self.sums(blocks.start..blocks.end.min(self.block_count()))?;
        old.resize((blocks.end - blocks.start) as usize, NO_SUM);
        let mut new = Vec::with_capacity(old.len());
        for (piece, old) in pieces(offset, data).zip(&old) {
            let (sum, matches) = known.get(new.len()).map_or_else(|| self.sum_after(offset, piece, *old), |sum| Ok((*sum, true)))?;
            update.mismatches.extend((!matches).then_some(offset / BLOCK_BYTES));
            new.push(sum);
            offset += piece.len() as u64;
        }
        update.replaced.push((blocks.start, old));
        self.put(blocks.start, &new)
    }

    /// The checksum of a block after a piece is written into it, and whether the block will match it.
    fn sum_after(&mut self, offset: u64, piece: &[u8], old: u32) -> Res<(u32, bool)> {
        let (block, within) = (offset / BLOCK_BYTES, (offset % BLOCK_BYTES) as usize);
        if within == 0 && (piece.len() == ZEROS.len() || offset + piece.len() as u64 >= self.full_size()) {
            return Ok((block_sum(piece), true));
        }
        let mut content = ZEROS;
        match self.read(block..block + 1) {
            Err(Errno::EIO) => return Ok((INVALID_SUM, false)),
            data => data.map(|data| content[..data.len()].copy_from_slice(&data))?,
        }
        let before = block_sum(&content);
        content[within..within + piece.len()].copy_from_slice(piece);
        Ok(match old {
            NO_SUM if before != SUM_OF_ZEROS => (NO_SUM, true),
            _ if old == NO_SUM || ChecksumMutation::SkipPartialBlockVerification.is_on() => (block_sum(&content), true),
            // A CRC is linear. So if the damage is beside the piece, this is the checksum that a good copy gets.
            _ => ((old ^ before ^ block_sum(&content)).max(1), old == before),
        })
    }

    /// The change has failed or was cut short. Each block has its old or its new content, but a file that grew may end anywhere.
    pub fn correct(&mut self, update: Update, size_before: u64) -> Res<()> {
        self.header.size = self.header.size.map(|_| self.size);
        for (first, mut sums) in update.replaced {
            let blocks = first..first + sums.len() as u64;
            let found = self.sums(blocks.clone())?.into_iter().zip(self.compute(blocks.clone())?);
            for ((block, sum), (new, actual)) in blocks.zip(&mut sums).zip(found) {
                let is_cut = self.size > size_before && block + 1 == self.block_count() && !update.mismatches.contains(&block);
                if block < self.block_count() && (new == actual || is_cut) {
                    *sum = actual;
                } else if (new, actual) == (NO_SUM, SUM_OF_ZEROS) {
                    *sum = NO_SUM;
                }
            }
            self.put(first, &sums)?;
        }
        self.save()
    }
}
