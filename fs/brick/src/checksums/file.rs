//! One file's stored checksums and marks, wherever they are kept.

use super::generations::{Generations, Mark};
use super::layout::{self, Header, INLINE_BLOCKS_MAX, MARK_BYTES, REGION_BLOCKS, SUM_BYTES, blocks_of_region, by_region};
use super::{Res, is_out_of_space};
use crate::store::{SumPart, SumSource, SumStore};
use brickraft_vocabulary::checksum::{self, BLOCK_BYTES, NO_SUM, SUM_OF_ZEROS};
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::stripe::is_chunk;
use std::ops::Range;

/// In place of a checksum that is not known: the block counts as a mismatch.
pub const INVALID_SUM: u32 = 0x5bad_c0de;
/// Behind the last block of any file.
pub const END_BLOCK: u64 = u64::MAX.div_ceil(BLOCK_BYTES);

/// It lives for one call of the brick.
pub(super) struct FileSums<'a, S: ?Sized> {
    pub store: &'a mut S,
    pub generations: &'a Generations,
    pub gfid: Gfid,
    /// The file's actual size.
    pub size: u64,
    pub header: Header,
    /// The header as it is stored; a damaged one as it was understood.
    stored: Option<Header>,
    /// Blocks that writes in flight are changing.
    pub in_flight: Vec<Range<u64>>,
}

impl<'a, S: SumSource + ?Sized> FileSums<'a, S> {
    pub fn load(store: &'a mut S, generations: &'a Generations, gfid: Gfid) -> Res<Self> {
        let (size, bytes) = store.header(gfid)?;
        let stored = match bytes.as_deref().map(|bytes| Header::decode(bytes).ok_or(bytes)) {
            Some(Err(damaged)) => Some(Header::salvage(damaged, size, store.next_in_companion(gfid, 0)?.is_some())),
            decoded => decoded.and_then(Result::ok),
        };
        let mut header = stored.clone().unwrap_or(Header { size: (size == 0).then_some(0), ..Header::NEW });
        if generations.is_in_doubt(header.mark) && header != Header::NEW {
            header.size = header.size.map(|_| size);
        }
        Ok(Self { store, generations, gfid, size, header, stored, in_flight: Vec::new() })
    }

    pub fn is_in_flight(&self, block: u64) -> bool {
        self.in_flight.iter().any(|blocks| blocks.contains(&block))
    }

    /// The size that the file should have, if it has another.
    pub fn wrong_size(&self) -> Option<u64> {
        self.header.size.filter(|size| *size != self.size && self.in_flight.is_empty())
    }

    /// Whether the file has the wrong size, and a request must fail for it. `is_safe` gets the actual and the recorded size.
    /// For a chunk that has lost its end, the head of its striped file decides instead.
    pub fn size_forbids(&self, is_safe: impl FnOnce(u64, u64) -> bool) -> bool {
        self.wrong_size().is_some_and(|recorded| !((is_chunk(self.gfid) && self.size < recorded) || is_safe(self.size, recorded)))
    }

    /// The file's size, with any end that it has lost.
    pub fn full_size(&self) -> u64 {
        self.size.max(self.wrong_size().unwrap_or(0))
    }

    /// The blocks that the file has or should have.
    pub fn block_count(&self) -> u64 {
        self.full_size().div_ceil(BLOCK_BYTES)
    }

    /// A page of the companion that the disk cannot read has no valid checksums.
    pub fn sums(&mut self, blocks: Range<u64>) -> Res<Vec<u32>> {
        if let Some(inline) = &self.header.inline {
            return Ok(blocks.map(|block| inline.get(block.min(INLINE_BLOCKS_MAX) as usize).copied().unwrap_or(NO_SUM)).collect());
        }
        let mut sums = Vec::new();
        for (_, part) in by_region(blocks.clone()) {
            let len = (part.end - part.start) * SUM_BYTES;
            let rest = match self.store.read_companion(self.gfid, layout::sum_offset(part.start), len as usize) {
                Err(Errno::EIO) => INVALID_SUM,
                bytes => bytes.map(|bytes| sums.extend(checksum::decode(&bytes))).map(|()| NO_SUM)?,
            };
            sums.resize((part.end - blocks.start) as usize, rest);
        }
        Ok(sums)
    }

    /// The first of these blocks that should hold more than zeros.
    pub fn next_summed(&mut self, Range { mut start, end }: Range<u64>) -> Res<Option<u64>> {
        let end = end.min(self.header.inline.as_ref().map_or(END_BLOCK, |inline| inline.len() as u64));
        while start < end {
            if self.header.inline.is_none() {
                let Some(offset) = self.store.next_in_companion(self.gfid, layout::sum_offset(start))? else { break };
                start = start.max(layout::block_at(offset));
            }
            let page = start..end.min(start + BLOCK_BYTES / SUM_BYTES);
            let sums = page.clone().zip(self.sums(page.clone())?);
            if let Some((block, _)) = { sums }.find(|(block, sum)| ![NO_SUM, SUM_OF_ZEROS].contains(sum) && !self.is_in_flight(*block)) {
                return Ok(Some(block));
            }
            start = page.end;
        }
        Ok(None)
    }

    fn mark(&mut self, region: u64) -> Res<Mark> {
        if self.header.inline.is_some() {
            return Ok(if region == 0 { self.header.mark } else { Mark::default() });
        }
        match self.store.read_companion(self.gfid, layout::mark_offset(region), MARK_BYTES as usize) {
            Err(Errno::EIO) => Ok(Mark::CLOSED),
            bytes => Ok(layout::decode_mark(&bytes?)),
        }
    }

    /// A region's mark, and whether it is in doubt. One without a mark has checksums only if a crash lost the mark.
    pub fn state(&mut self, region: u64) -> Res<(Mark, bool)> {
        let mark = self.mark(region)?;
        let in_doubt = match &self.header.inline {
            _ if mark != Mark::default() => self.generations.is_in_doubt(mark),
            Some(inline) => region == 0 && !inline.is_empty(),
            None => self.sums(blocks_of_region(region))?.iter().any(|sum| *sum != NO_SUM),
        };
        Ok((mark, in_doubt))
    }
}

impl FileSums<'_, dyn SumStore + '_> {
    /// Marks a region open. Returns the part that must be saved and synced before the region changes.
    pub fn open(&mut self, region: u64) -> Res<Option<SumPart>> {
        let (region, part) = if self.header.inline.is_some() { (0, SumPart::Header) } else { (region, SumPart::Companion) };
        let (old, in_doubt) = self.state(region)?;
        match self.generations.mark(in_doubt) {
            new if new == old => {}
            // Without a mark the region is in doubt, which is safe.
            new => self.set_mark(region, new).or_else(|e| if is_out_of_space(e) && old == Mark::default() { Ok(()) } else { Err(e) })?,
        }
        Ok(self.generations.is_closed(old).then_some(part))
    }

    pub fn set_mark(&mut self, region: u64, mark: Mark) -> Res<()> {
        if self.header.inline.is_none() {
            return self.write_companion(layout::mark_offset(region), &layout::encode_mark(mark));
        }
        self.header.mark = mark;
        Ok(())
    }

    fn write_companion(&mut self, offset: u64, bytes: &[u8]) -> Res<()> {
        match self.store.write_companion(self.gfid, offset, bytes) {
            // A page that the disk cannot read cannot be changed in part. Its other blocks get new checksums from the scrub.
            Err(Errno::EIO) => {
                let pages = layout::blocks_of(offset, bytes.len() as u64);
                self.store.clear_companion(self.gfid, pages.start * BLOCK_BYTES..pages.end * BLOCK_BYTES)?;
                self.store.write_companion(self.gfid, offset, bytes)
            }
            other => other,
        }
    }

    /// Records the size that the file is about to get. The file system's journal makes that durable first, so it needs no sync.
    pub fn set_size(&mut self, size: u64) {
        self.header.size = self.header.size.map(|_| size);
        if self.header.inline.is_none() && (size != self.size || self.generations.is_in_doubt(self.header.mark)) {
            self.header.mark = self.generations.mark(false);
        }
    }

    /// Stores checksums. Blocks for whose checksums there is no space get none, so a write into reserved space succeeds on a full disk.
    pub fn put(&mut self, first: u64, sums: &[u32]) -> Res<()> {
        let end = first + sums.len() as u64;
        if self.header.inline.is_some() && end > INLINE_BLOCKS_MAX && sums.iter().any(|sum| *sum != NO_SUM) {
            match self.move_to_companion() {
                Err(e) if is_out_of_space(e) => {}
                moved => moved.and_then(|()| by_region(first..end).try_for_each(|(region, _)| self.open(region).map(drop)))?,
            }
        }
        if let Some(inline) = &mut self.header.inline {
            for (block, sum) in (first..INLINE_BLOCKS_MAX).zip(sums) {
                inline.resize(inline.len().max(block as usize + 1), NO_SUM);
                inline[block as usize] = *sum;
            }
            return Ok(());
        }
        by_region(first..end).try_for_each(|(_, part)| {
            let bytes = checksum::encode(&sums[(part.start - first) as usize..(part.end - first) as usize]);
            self.write_companion(layout::sum_offset(part.start), &bytes)
                .or_else(|e| if is_out_of_space(e) { self.clear(part) } else { Err(e) })
        })
    }

    /// Removes the checksums of these blocks, and the marks of the regions between their first and their last.
    pub fn clear(&mut self, blocks: Range<u64>) -> Res<()> {
        if let Some(inline) = &mut self.header.inline {
            inline.iter_mut().zip(0..).filter(|(_, block)| blocks.contains(block)).for_each(|(sum, _)| *sum = NO_SUM);
            inline.truncate(inline.iter().rposition(|sum| *sum != NO_SUM).map_or(0, |last| last + 1));
            return Ok(());
        }
        let last_region = blocks.start.max(blocks.end.saturating_sub(1) / REGION_BLOCKS * REGION_BLOCKS);
        [blocks.start..last_region, last_region..blocks.end].into_iter().filter(|part| !part.is_empty()).try_for_each(|part| {
            self.store.clear_companion(self.gfid, layout::sum_offset(part.start)..layout::sum_offset(part.end - 1) + SUM_BYTES)
        })
    }

    /// If the header is closed, it must be saved and synced before the file changes.
    pub fn move_to_companion(&mut self) -> Res<()> {
        let Some(inline) = &self.header.inline else { return Ok(()) };
        self.store.remove_companion(self.gfid)?;
        self.store.write_companion(self.gfid, 0, &[layout::encode_mark(self.header.mark), checksum::encode(inline)].concat())?;
        self.header.inline = None;
        Ok(())
    }

    /// Stores the header if it has changed. On ext4 the user's attributes may leave no room for checksums in it.
    pub fn save(&mut self) -> Res<()> {
        if self.stored.as_ref() == Some(&self.header) {
            return Ok(());
        }
        match self.store.set_header(self.gfid, Some(&self.header.encode())) {
            Err(e) if is_out_of_space(e) && self.header.inline.is_some() => self.move_to_companion().and_then(|()| self.save()),
            saved => saved.map(|()| self.stored = Some(self.header.clone())),
        }
    }

    /// Removes all checksums. Returns whether there were any.
    pub fn discard(self) -> Res<bool> {
        let Some(stored) = self.stored else { return Ok(false) };
        self.store.set_header(self.gfid, None)?;
        stored.inline.map_or_else(|| self.store.remove_companion(self.gfid), |_| Ok(())).map(|()| true)
    }
}
