//! Executes heal calls on a brick with checksums: what is read is verified, and what is written gets its checksums.

use super::calls::{BlockCall, Fix, Patch, Report};
use super::edit::Edit;
use super::generations::Mark;
use super::layout::{INLINE_BLOCKS_MAX, REGION_BLOCKS, blocks_of, blocks_of_region, by_region};
use super::{BlockState, Checksums, Res, note_suspects, note_wrong_size, sums_of};
use crate::heal::repair_call::keeping_attributes;
use crate::heal::request::Request;
use crate::heal::scrub::stored;
use crate::heal::{self, CALL_BYTES_MAX, CHUNK_BYTES, HealCall, HealResult, HealReturn};
use crate::replica::Disk;
use crate::store::seals::Stamp;
use brickraft_copy::ranges::subtract;
use brickraft_vocabulary::checksum::{BLOCK_BYTES, NO_SUM};
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid};
use bytes::Bytes;
use std::ops::Range;

/// See the module's text.
pub struct HealExecutor<'a> {
    pub checksums: &'a mut Checksums,
    pub store: &'a mut dyn Disk,
}

impl HealExecutor<'_> {
    /// As [`heal::execute`]. A bad block counts as one that the disk cannot read.
    pub fn execute(&mut self, call: &HealCall) -> HealResult {
        let (request, plain) = (Request::decode(call), |store: &mut dyn Disk| heal::execute(store, call));
        if let Some(seals) = self.store.seals().filter(|_| !call.is_query()) {
            *seals.stamp() = if matches!(request, Request::Blocks(..)) { Stamp::Keep } else { Stamp::Unknown };
        }
        if !call.is_query() {
            self.checksums.reads.clear();
        }
        match request {
            _ if !self.checksums.is_on => plain(self.store),
            Request::Basic(call) => self.execute_basic(call),
            Request::Blocks(gfid, BlockCall::Check(blocks)) => self.check(gfid, blocks, false),
            Request::Blocks(gfid, BlockCall::Fetch(blocks)) => self.check(gfid, blocks, true),
            Request::Blocks(gfid, BlockCall::Fix(fix)) => self.fix(gfid, fix).map(|()| HealReturn::Done),
            Request::Repair(_) | Request::StoreCursor(_) => plain(self.store),
        }
    }

    fn execute_basic(&mut self, call: &HealCall) -> HealResult {
        let plain = |store: &mut dyn Disk| heal::execute(store, call);
        match *call {
            HealCall::Batch(ref calls) => heal::batch(calls, |call| self.execute(call)),
            HealCall::Sums { gfid, offset, end } => self.chunk_sums(gfid, (offset, end)),
            HealCall::Read { gfid, offset, len } if len as usize <= CALL_BYTES_MAX => self.extents(gfid, offset, len.into()),
            HealCall::Allocated { gfid, offset, end } => self.allocated(gfid, offset, end),
            HealCall::Truncate { gfid, size } => self.checksums.change(self.store, gfid, Edit::Resize(size), true, plain),
            HealCall::Write { gfid, hole, ref extents } => self.write(gfid, hole, extents).map(|()| HealReturn::Done),
            HealCall::SetXattr { gfid, .. } => self.checksums.set_xattr(self.store, gfid, plain),
            // Only directories are still signed.
            HealCall::Sign { gfid, .. } if self.store.heal_stat(gfid)?.0.kind == FileKind::File => Ok(HealReturn::Done),
            _ => plain(self.store),
        }
    }

    /// Reads blocks; `EIO` if one is bad. The source of a heal is the newest copy, so a doubtful block is accepted.
    fn read(&mut self, gfid: Gfid, blocks: Range<u64>) -> Res<Bytes> {
        let (mut file, suspects) = self.checksums.file(self.store, gfid)?;
        let blocks = blocks.start..blocks.end.min(file.block_count()).max(blocks.start);
        let data = file.read(blocks.clone()).inspect_err(|_| suspects.add(gfid, blocks.clone()))?;
        let found = file.compare(blocks.start, &sums_of(&data, blocks.end - blocks.start))?;
        note_suspects(&mut file, suspects, blocks.start, &found)?;
        let bad = blocks.zip(found).filter(|(_, block)| block.state == BlockState::Bad);
        if bad.inspect(|(number, _)| suspects.add_bad(gfid, *number)).count() == 0 { Ok(data) } else { Err(Errno::EIO) }
    }

    fn chunk_sums(&mut self, gfid: Gfid, range: (u64, u64)) -> HealResult {
        if let Ok((file, suspects)) = self.checksums.file(self.store, gfid) {
            note_wrong_size(&file, suspects);
        }
        let next_data = |this: &mut Self, at| {
            Ok(this.checksums.file(this.store, gfid)?.0.next_block(at / BLOCK_BYTES)?.map(|block| block * BLOCK_BYTES))
        };
        heal::chunk_sums(self, range, next_data, |this, at| this.read(gfid, blocks_of(at, CHUNK_BYTES)))
    }

    fn extents(&mut self, gfid: Gfid, mut at: u64, len: u64) -> HealResult {
        let (data, base) = (self.read(gfid, blocks_of(at, len))?, at / BLOCK_BYTES * BLOCK_BYTES);
        let (end, mut extents) = (at.saturating_add(len).min(base + data.len() as u64), Vec::new());
        while at < end
            && let Some((from, to)) = self.store.heal_next_data(gfid, at)?.filter(|(from, _)| *from < end)
        {
            at = to.min(end);
            extents.push((from, data.slice((from - base) as usize..(at - base) as usize)));
        }
        Ok(HealReturn::Data { extents })
    }

    /// A hole where data should be is not reported, because it would be punched into the other copy.
    fn allocated(&mut self, gfid: Gfid, offset: u64, end: u64) -> HealResult {
        let (ranges, next) = self.store.heal_allocated(gfid, offset, end)?;
        let (mut file, suspects) = self.checksums.file(self.store, gfid)?;
        for (from, to) in subtract(&[(offset, next.unwrap_or(end))], &ranges) {
            if let Some(block) = file.next_summed(from.div_ceil(BLOCK_BYTES)..file.block_count().min(to / BLOCK_BYTES))? {
                suspects.add(gfid, block..block + 1);
                return Err(Errno::EOPNOTSUPP);
            }
        }
        Ok(HealReturn::Allocated { ranges, next })
    }

    fn write(&mut self, gfid: Gfid, hole: Option<(u64, u64)>, extents: &[(u64, Bytes)]) -> Res<()> {
        self.store.heal_set_signature(gfid, None)?;
        if let Some((offset, len)) = hole {
            self.checksums
                .change(self.store, gfid, Edit::Zero { offset, len, size_min: 0 }, true, |store| store.heal_punch(gfid, offset, len))?;
        }
        extents.iter().try_for_each(|&(offset, ref data)| {
            self.checksums.change(self.store, gfid, Edit::Write { offset, data }, true, |store| store.heal_write(gfid, offset, data))
        })
    }

    fn check(&mut self, gfid: Gfid, range: Range<u64>, with_data: bool) -> HealResult {
        let (mut file, suspects) = self.checksums.file(self.store, gfid)?;
        note_wrong_size(&file, suspects);
        let numbers = range.start..range.end.min(file.block_count()).max(range.start);
        let data = if with_data { file.read(numbers.clone())? } else { Bytes::new() };
        let actual = if with_data { sums_of(&data, numbers.end - numbers.start) } else { file.compute(numbers.clone())? };
        let blocks = file.compare(range.start, &actual)?;
        for (number, block) in numbers.zip(&blocks) {
            match block.state {
                BlockState::Bad => suspects.add_bad(gfid, number),
                BlockState::Doubtful => suspects.add(gfid, blocks_of_region(number / REGION_BLOCKS)),
                BlockState::Good | BlockState::Unverified => {}
            }
        }
        let next = if range.is_empty() { None } else { file.next_block(range.end)? };
        Ok(Report { size: file.size, wrong_size: file.wrong_size(), is_covered: file.header.size.is_some(), blocks, next, data }.encode())
    }

    fn fix(&mut self, gfid: Gfid, fix: Fix) -> Res<()> {
        // A signed file gets no checksums before the scrub has verified and removed its signature.
        if stored::load(self.store, gfid)?.is_some() {
            self.checksums.suspects.forget(gfid);
            return Ok(());
        }
        self.checksums.begin_change(self.store)?;
        match fix {
            Fix::Resize(size) => {
                let truncate = |store: &mut dyn Disk| keeping_attributes(store, gfid, |store| store.heal_truncate(gfid, size));
                match self.checksums.file(self.store, gfid)?.0.wrong_size() {
                    None => Ok(()),
                    Some(recorded) if recorded == size => truncate(self.store),
                    Some(_) => self.checksums.change(self.store, gfid, Edit::Resize(size), true, truncate),
                }
            }
            Fix::Patch(patches) => self.patch(gfid, patches),
            Fix::Finish { blocks, .. } if blocks.end.saturating_sub(blocks.start) > REGION_BLOCKS => Err(Errno::EINVAL),
            Fix::Finish { blocks, is_lost, has_conflict } => {
                self.checksums.suspects.compared(gfid, &blocks, is_lost);
                self.settle(gfid, blocks, !has_conflict)
            }
        }
    }

    /// A repair opens no closed region. After a crash its blocks are good or still bad, and never in doubt.
    fn patch(&mut self, gfid: Gfid, patches: Vec<Patch>) -> Res<()> {
        let ((mut file, suspects), mut writes) = (self.checksums.file(self.store, gfid)?, Vec::new());
        for run in patches.chunk_by(|a, b| a.block.checked_add(1) == Some(b.block)) {
            let blocks = run[0].block..file.block_count().min(run[run.len() - 1].block.saturating_add(1));
            let mut sums = file.sums(blocks.clone())?;
            for (patch, sum) in run.iter().zip(&mut sums).filter(|(p, sum)| p.checked.stored == **sum && !file.is_in_flight(p.block)) {
                *sum = patch.sum;
                let len = file.size.saturating_sub(patch.block * BLOCK_BYTES).min(BLOCK_BYTES) as usize;
                writes.extend(patch.data.as_ref().map(|data| (patch, data.slice(..len.min(data.len())))));
            }
            for (region, _) in by_region(blocks.clone()) {
                if (file.state(region)?.0 == Mark::default() || (file.header.inline.is_some() && blocks.end > INLINE_BLOCKS_MAX))
                    && let Some(part) = file.open(region)?
                {
                    file.save().and_then(|()| file.store.sync_part(gfid, part))?;
                }
            }
            file.put(blocks.start, &sums)?;
            suspects.changed(gfid, &blocks);
        }
        file.save()?;
        let write = |store: &mut dyn Disk, (patch, data): &(&Patch, Bytes)| {
            // The file system would have to read a block to write a part of it.
            if patch.checked.actual == NO_SUM {
                store.heal_punch(gfid, patch.block * BLOCK_BYTES, BLOCK_BYTES)?;
            }
            store.heal_write(gfid, patch.block * BLOCK_BYTES, data)
        };
        if writes.is_empty() {
            Ok(())
        } else {
            keeping_attributes(self.store, gfid, |store| writes.iter().try_for_each(|w| write(store, w)))
        }
    }

    /// Ends the doubt about a region that was compared whole. `is_summed`: all compared data has its checksums now.
    fn settle(&mut self, gfid: Gfid, blocks: Range<u64>, is_summed: bool) -> Res<()> {
        let (mut file, _) = self.checksums.file(self.store, gfid)?;
        let region = blocks.start / REGION_BLOCKS;
        if blocks == blocks_of_region(region) && file.state(region)?.1 {
            let end = file.block_count().clamp(blocks.start, blocks.end);
            // After a write error the page cache is not the disk, so they are written again.
            file.sums(blocks.start..end).and_then(|sums| file.put(blocks.start, &sums))?;
            file.clear(end..blocks.end)?;
            file.set_mark(region, file.generations.mark(false))?;
        }
        let is_complete = file.header.size.is_none() && is_summed && file.next_block(blocks.end)?.is_none();
        if is_complete {
            file.header.size = Some(file.size);
        }
        if file.wrong_size().is_none() {
            file.set_size(file.size);
        }
        file.save()
    }
}
