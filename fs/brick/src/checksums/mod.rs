//! A CRC for each 4 KiB of each file, from format level 4. A replica reads and changes content only through [`Checksums`].
//!
//! A small file has its checksums in an attribute, its *header*. A larger one has them in a sparse *companion*. They are each brick's own.
//!
//! Data and checksum cannot be written atomically. So a region of 64 MiB is durably marked *open* before it changes ([`generations`]), and an
//! fsync need not flush checksums. After a crash the open regions are *in doubt*: there another copy decides about a mismatch, and without
//! one the data is accepted. Any other mismatch is damage, and is never served.
//!
//! What needs another copy is listed in [`suspects`]. The primary compares and repairs it (`replica/verify/blocks.rs`).
//!
//! The mount verifies direct reads, and the primary all others.

pub mod calls;
mod edit;
mod file;
mod generations;
mod heal;
pub mod layout;
mod payloads;
mod read_cache;
mod recent;
mod suspects;
#[cfg(test)]
mod tests;
mod verify;

pub use file::INVALID_SUM;
pub use generations::had_open_regions;
pub use heal::HealExecutor;
pub use payloads::PayloadSums;
pub use suspects::{FileBlocks, Suspects};
pub use verify::{Block, BlockState, sums_of};

use crate::replica::Disk;
use crate::store::seals::Stamp;
use crate::store::{DataDone, DataOp, OpCtx, SumPart, SumSource, SumStore};
use crate::touches::named_objects;
use brickraft_engine::types::Time;
use brickraft_vocabulary::checksum::BLOCK_BYTES;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, FopResult, Gfid, Reply, SEEK_DATA, SEEK_HOLE};
use edit::{Edit, Update};
use file::FileSums;
use generations::Generations;
use layout::blocks_of;
use std::collections::BTreeMap;
use std::ops::Range;

type Res<T> = Result<T, Errno>;

pub(crate) const fn is_out_of_space(error: Errno) -> bool {
    matches!(error, Errno::ENOSPC | Errno::EDQUOT)
}

/// How far the checksums of a change have got.
enum Prepared {
    /// The part must be synced, and then the change prepared again.
    NeedsSync(SumPart),
    /// They are stored. With the file's size before the change.
    Ready(Update, u64),
    /// The file has none after the change.
    Untracked,
}

/// A write that the store has not finished.
struct Write {
    op: DataOp,
    generation: u32,
    prepared: Prepared,
    stamp: Option<Stamp>,
}

/// See the module's text.
pub struct Checksums {
    is_on: bool,
    generations: Generations,
    /// By the store's token.
    writes: BTreeMap<u64, Write>,
    /// Writes that failed before they reached the store.
    refused: Vec<(u64, DataDone)>,
    pub suspects: Suspects,
    pub recent: recent::RecentRegions,
    pub payloads: PayloadSums,
    pub reads: read_cache::ReadCache,
}

impl Checksums {
    /// A brick that has checksums keeps them up to date, even before it hears of its volume's level.
    pub fn load(store: &mut dyn Disk) -> Self {
        let record = store.sums().map(|sums| sums.generations()).unwrap_or_default();
        let (writes, refused, suspects, recent, payloads, reads) = Default::default();
        Self { is_on: !record.is_empty(), generations: Generations::load(&record), writes, refused, suspects, recent, payloads, reads }
    }

    pub fn enable(&mut self, store: &mut dyn Disk) {
        self.is_on = store.sums().is_some();
    }

    pub const fn is_on(&self) -> bool {
        self.is_on
    }

    fn file<'a>(&'a mut self, store: &'a mut dyn Disk, gfid: Gfid) -> Res<(FileSums<'a, dyn SumStore + 'a>, &'a mut Suspects)> {
        let mut file = FileSums::load(store.sums().filter(|_| self.is_on).ok_or(Errno::EOPNOTSUPP)?, &self.generations, gfid)?;
        file.in_flight = self.in_flight(gfid).collect();
        Ok((file, &mut self.suspects))
    }

    /// The blocks of a file's writes in flight.
    fn in_flight(&self, gfid: Gfid) -> impl Iterator<Item = Range<u64>> {
        self.writes.values().filter_map(move |write| match &write.op {
            DataOp::Write { gfid: other, offset, data, .. } if *other == gfid && !data.is_empty() => {
                Some(blocks_of(*offset, data.len() as u64))
            }
            _ => None,
        })
    }

    /// The file's size, if the write with this token has gone to the store and changes nothing but its own blocks and their checksums.
    /// Only then may another write begin meanwhile. It must not rely on a mark that is not durable yet, or on a size that may not be reached.
    pub fn overwritten_size(&self, token: u64) -> Option<u64> {
        let Write { op: DataOp::Write { offset, data, .. }, prepared: Prepared::Ready(_, size), .. } = self.writes.get(&token)? else {
            return None;
        };
        (*size > layout::INLINE_BLOCKS_MAX * BLOCK_BYTES && offset + data.len() as u64 <= *size).then_some(*size)
    }

    /// A direct read has found a file with these attributes.
    pub fn begin_direct_read(&mut self, attr: &Attr) {
        if self.is_on && self.in_flight(attr.gfid).next().is_none() {
            self.reads.validate(attr);
        }
    }

    /// As [`Self::sums_for_read`], for a direct read of a file whose seal is right. It fills [`Self::reads`].
    pub fn sums_for_direct_read(&mut self, store: &mut dyn Disk, gfid: Gfid, offset: u64, len: u64) -> Res<Option<Vec<u32>>> {
        let in_flight = self.in_flight(gfid).collect();
        let Some(store) = store.sums().filter(|_| self.is_on) else { return Ok(None) };
        let mut file = FileSums::load(store, &self.generations, gfid)?;
        file.in_flight = in_flight;
        let filled = file.wrong_size().is_none().then(|| self.reads.fill(gfid, offset, len, |blocks| file.sums(blocks).ok())).flatten();
        filled.and_then(|()| self.reads.sums(gfid, offset, len)).map_or_else(|| file.sums_for_read(offset, len), Ok).map(Some)
    }

    /// The checksums that the pieces of a read must have; `None` if this brick keeps none. `EIO`: it reaches the end of a file of the wrong size.
    pub fn sums_for_read(&mut self, store: &mut dyn Disk, gfid: Gfid, offset: u64, len: usize) -> Res<Option<Vec<u32>>> {
        self.is_on.then(|| self.file(store, gfid)?.0.sums_for_read(offset, len as u64)).transpose()
    }

    /// As [`Fop::Lseek`], but a hole where data should be counts as data. So a copy reads it, which repairs it, instead of skipping it.
    pub fn seek(&mut self, store: &mut dyn Disk, gfid: Gfid, offset: u64, whence: u32) -> FopResult {
        let found = store.query(&Fop::Lseek { gfid, offset, whence });
        let Ok((mut file, _)) = self.file(store, gfid) else { return found };
        let corrected = match (whence, &found) {
            (SEEK_DATA, Ok(_) | Err(Errno::ENXIO)) => file.lost_data(offset, u64::MAX)?,
            (SEEK_HOLE, &Ok(Reply::Offset(hole))) if file.lost_data(hole, 1)?.is_some() => {
                Some(file.size.min((hole / BLOCK_BYTES + calls::WINDOW_BLOCKS) * BLOCK_BYTES))
            }
            _ => None,
        };
        corrected.map_or(found, |offset| Ok(Reply::Offset(offset)))
    }

    /// Whether the file's size is not the recorded one, and `fop` depends on it. The file is noted as damaged in any case.
    pub fn has_wrong_size(&mut self, store: &mut dyn Disk, gfid: Gfid, fop: &Fop) -> bool {
        let Ok((file, suspects)) = self.file(store, gfid) else { return false };
        let is_safe = |size, recorded| Edit::of(fop).is_some_and(|(_, edit)| edit.accepts_wrong_size(size, recorded));
        note_wrong_size(&file, suspects) && (matches!(fop, Fop::Open { .. } | Fop::Inspect { .. }) || file.size_forbids(is_safe))
    }

    /// The size of a file with any end that it has lost.
    pub fn full_size(&mut self, store: &mut dyn Disk, gfid: Gfid) -> Option<u64> {
        Some(self.file(store, gfid).ok()?.0.full_size())
    }

    /// The recorded size of a file that has another one, unless it is a short chunk. The file is noted as damaged in any case.
    pub fn wrong_size(&mut self, store: &mut dyn Disk, gfid: Gfid) -> Option<u64> {
        let (file, suspects) = self.file(store, gfid).ok()?;
        file.wrong_size().filter(|_| note_wrong_size(&file, suspects) && file.size_forbids(|_, _| false))
    }

    /// Whether a change would keep a part of a bad block, which no copy could repair afterwards.
    pub fn splits_bad_block(&mut self, store: &mut dyn Disk, gfid: Gfid, fop: &Fop, data: &[u8]) -> Res<bool> {
        let (mut file, suspects) = self.file(store, gfid)?;
        let edit = match *fop {
            Fop::Write { offset, .. } => Some(Edit::Write { offset, data }),
            Fop::Append { .. } => Some(Edit::Write { offset: file.size, data }),
            _ => Edit::of(fop).map(|(_, edit)| edit),
        };
        // A truncation gives up a lost end, and a write does not.
        let size = if matches!(edit, Some(Edit::Write { .. })) { file.full_size() } else { file.size };
        let Some(bytes) = edit.map(|edit| edit.effect(file.size).0).filter(|bytes| !bytes.is_empty()) else { return Ok(false) };
        let edges = [bytes.start].into_iter().chain((bytes.end < size).then_some(bytes.end));
        for block in edges.filter(|at| at % BLOCK_BYTES != 0).map(|at| at / BLOCK_BYTES) {
            if file.compute(block..block + 1).and_then(|actual| file.compare(block, &actual))?[0].state == BlockState::Bad {
                suspects.add_bad(gfid, block);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Compares the checksums that the scrub has computed for the blocks from `first` on. They may be outdated, so a difference is only
    /// a suspicion. Returns the next block to read.
    pub fn scrubbed(&mut self, store: &mut dyn Disk, gfid: Gfid, first: u64, actual: &[u32]) -> Res<Option<u64>> {
        let (mut file, suspects) = self.file(store, gfid)?;
        note_wrong_size(&file, suspects);
        let blocks = file.compare(first, actual)?;
        note_suspects(&mut file, suspects, first, &blocks)?;
        file.next_block(first + actual.len() as u64)
    }

    /// As [`crate::store::BrickStore::submit`]. The completion must be taken from [`Self::reap`].
    pub fn submit(&mut self, store: &mut dyn Disk, token: u64, op: DataOp) {
        let (DataOp::Write { gfid, offset, data, .. }, true) = (&op, self.is_on) else { return store.submit(token, op) };
        match self.prepare(store, *gfid, Edit::Write { offset: *offset, data }, false) {
            Ok(prepared) => {
                match (&prepared, store.sums()) {
                    (Prepared::NeedsSync(part), Some(sums)) => sums.submit_sync_part(token, *gfid, *part),
                    _ => store.submit(token, op.clone()),
                }
                let stamp = store.seals().map(|seals| *seals.stamp());
                self.writes.insert(token, Write { op, generation: self.generations.current(), prepared, stamp });
            }
            Err(error) => self.refused.push((token, DataDone::Write(Err(error)))),
        }
    }

    /// As [`crate::store::BrickStore::reap`]. `out` must be empty.
    pub fn reap(&mut self, store: &mut dyn Disk, out: &mut Vec<(u64, DataDone)>) {
        let mut has_submitted = true;
        while std::mem::take(&mut has_submitted) && out.is_empty() {
            store.reap(out);
            out.retain_mut(|(token, done)| {
                let Some(Write { op, prepared, stamp, .. }) = self.writes.remove(token) else { return true };
                store.seals().into_iter().zip(stamp).for_each(|(seals, stamp)| *seals.stamp() = stamp);
                match (&*done, &op) {
                    (DataDone::Synced(Ok(())), _) => {
                        self.submit(store, *token, op);
                        has_submitted = true;
                        return false;
                    }
                    (DataDone::Synced(Err(error)), _) => *done = DataDone::Write(Err(*error)),
                    (DataDone::Write(Ok(attr)), DataOp::Write { offset, data, .. }) if attr.size >= offset + data.len() as u64 => {}
                    (_, DataOp::Write { gfid, .. }) => self.correct(store, *gfid, prepared),
                    _ => {}
                }
                true
            });
            out.append(&mut self.refused);
        }
    }

    /// As [`crate::store::BrickStore::apply_labelled`].
    pub fn apply(&mut self, store: &mut dyn Disk, fop: &Fop, ctx: &OpCtx, label: &[u8]) -> FopResult {
        let apply = |store: &mut dyn Disk| store.apply_labelled(fop, ctx, label);
        named_objects(fop).for_each(|gfid| self.reads.invalidate(gfid));
        match (fop, Edit::of(fop)) {
            (_, Some((gfid, edit))) => self.change(store, gfid, edit, false, apply),
            (Fop::SetXattr { gfid, .. }, _) => self.set_xattr(store, *gfid, apply),
            _ => apply(store),
        }
    }

    /// Runs a synchronous change. A repair may make any change to a file of the wrong size.
    fn change<T>(
        &mut self,
        store: &mut dyn Disk,
        gfid: Gfid,
        edit: Edit<'_>,
        is_repair: bool,
        run: impl FnOnce(&mut dyn Disk) -> Res<T>,
    ) -> Res<T> {
        loop {
            match (self.prepare(store, gfid, edit, is_repair)?, store.sums()) {
                (Prepared::NeedsSync(part), Some(sums)) => sums.sync_part(gfid, part)?,
                (prepared, _) => return run(store).inspect_err(|_| self.correct(store, gfid, prepared)),
            }
        }
    }

    /// On ext4 all attributes of a file share one block. The checksums give way, so that all bricks accept the same attributes.
    fn set_xattr<T>(&mut self, store: &mut dyn Disk, gfid: Gfid, run: impl Fn(&mut dyn Disk) -> Res<T>) -> Res<T> {
        let result = run(store);
        let Some((mut file, _)) = matches!(result, Err(Errno::ENOSPC)).then(|| self.file(store, gfid).ok()).flatten() else {
            return result;
        };
        if file.header.inline.as_ref().is_none_or(Vec::is_empty) {
            return result;
        }
        file.move_to_companion().and_then(|()| file.save())?;
        [SumPart::Companion, SumPart::Header].into_iter().try_for_each(|part| file.store.sync_part(gfid, part))?;
        run(store)
    }

    fn begin_change(&mut self, store: &mut dyn Disk) -> Res<()> {
        self.generations.begin_change(store.sums().ok_or(Errno::EOPNOTSUPP)?)
    }

    fn prepare(&mut self, store: &mut dyn Disk, gfid: Gfid, edit: Edit<'_>, is_repair: bool) -> Res<Prepared> {
        self.reads.invalidate(gfid);
        if !self.is_on || matches!(edit, Edit::Write { data: [], .. }) || i64::try_from(edit.effect(0).1).is_err() {
            return Ok(Prepared::Untracked);
        }
        let discards = matches!(edit, Edit::Resize(0) | Edit::Unknown);
        let prepared = match (!discards).then(|| self.update(store, gfid, edit, is_repair)) {
            Some(result) if !result.as_ref().is_err_and(|error| is_out_of_space(*error)) => result,
            _ => self.file(store, gfid).and_then(|(file, suspects)| {
                suspects.forget(gfid);
                // A truncation goes through the file system's journal, after the removal of the header.
                let needs_sync = file.discard()? && !matches!(edit, Edit::Resize(0));
                Ok(if needs_sync { Prepared::NeedsSync(SumPart::Header) } else { Prepared::Untracked })
            }),
        };
        let prepared =
            prepared.and_then(
                |prepared| if matches!(prepared, Prepared::Untracked) { touch(store, gfid).map(|()| prepared) } else { Ok(prepared) },
            );
        // It is no regular file, which the operation itself reports.
        if matches!(prepared, Err(Errno::ENOENT | Errno::EISDIR | Errno::EINVAL)) { Ok(Prepared::Untracked) } else { prepared }
    }

    fn update(&mut self, store: &mut dyn Disk, gfid: Gfid, edit: Edit<'_>, is_repair: bool) -> Res<Prepared> {
        self.begin_change(store)?;
        let known = if let Edit::Write { offset, data } = edit { self.payloads.block_sums(offset, data) } else { Vec::new() };
        let (mut file, suspects) = self.file(store, gfid)?;
        if note_wrong_size(&file, suspects) && !is_repair && file.size_forbids(|size, recorded| edit.accepts_wrong_size(size, recorded)) {
            return Err(Errno::EIO);
        }
        if let Some(part) = file.open_for(edit)? {
            return Ok(Prepared::NeedsSync(part));
        }
        let update = file.update(edit, &known)?;
        suspects.changed(gfid, &update.blocks);
        update.mismatches.iter().for_each(|&block| suspects.add(gfid, block..block + 1));
        let records_size = file.header.size.is_some();
        let (size, mut regions) = (file.size, layout::by_region(update.blocks.clone()).map(|(region, _)| (gfid, region)));
        [regions.next(), regions.next_back()].into_iter().flatten().for_each(|region| self.recent.note(region, self.generations.current()));
        if !records_size {
            touch(store, gfid)?;
        }
        Ok(Prepared::Ready(update, size))
    }

    fn correct(&mut self, store: &mut dyn Disk, gfid: Gfid, prepared: Prepared) {
        let Prepared::Ready(update, size_before) = prepared else { return };
        if let Err(error) = self.file(store, gfid).and_then(|(mut file, _)| file.correct(update, size_before)) {
            tracing::warn!(%gfid, %error, "cannot restore the checksums after a failed change");
        }
    }

    /// At most `max` suspects whose comparison is due.
    pub fn take_due(&mut self, store: &mut dyn Disk, now: Time, max: usize) -> Vec<FileBlocks> {
        // Their inodes may be cold, and requests wait meanwhile.
        for (gfid, region) in self.recent.take_told(if self.generations.has_crashed() { max / 8 } else { 0 }) {
            let is_in_doubt = |mut file: FileSums<'_, dyn SumStore + '_>| {
                region <= file.block_count() / layout::REGION_BLOCKS && matches!(file.state(region), Ok((_, true)))
            };
            if self.file(store, gfid).is_ok_and(|(file, _)| is_in_doubt(file)) {
                self.suspects.add(gfid, layout::blocks_of_region(region));
            }
        }
        self.suspects.take_due(now, max).into_iter().filter(|(gfid, _)| !self.forget_if_deleted(store, *gfid)).collect()
    }

    /// Returns whether the file was deleted.
    pub fn forget_if_deleted(&mut self, store: &mut dyn Disk, gfid: Gfid) -> bool {
        (!matches!(store.heal_stat(gfid), Ok((Attr { kind: FileKind::File, .. }, _)) | Err(Errno::EIO)))
            .then(|| self.suspects.forget(gfid))
            .is_some()
    }

    /// Whether a crash now would leave a region in doubt.
    pub const fn has_open_regions(&self) -> bool {
        self.generations.has_open()
    }

    /// Ends a generation, unless older writes are in flight. If it returns true, the caller syncs the brick and calls [`Self::end_sync`].
    pub fn begin_sync(&mut self, is_final: bool) -> bool {
        let may_begin = self.writes.values().all(|write| !is_final && write.generation == self.generations.current());
        may_begin.then(|| self.generations.begin_sync()).is_some()
    }

    /// Closes the idle regions; all of them if the sync `is_final`.
    pub fn end_sync(&mut self, store: &mut dyn Disk, is_final: bool, are_all_in_sync: bool) -> Res<()> {
        if are_all_in_sync {
            self.recent.expire(self.generations.current());
        }
        self.generations.end_sync(store.sums().ok_or(Errno::EOPNOTSUPP)?, is_final)
    }
}

/// A new size needs a new version, or a copy from before it would win.
fn touch(store: &mut dyn Disk, gfid: Gfid) -> Res<()> {
    store.seals().map_or(Ok(()), |seals| seals.touch(gfid))
}

fn note_wrong_size(file: &FileSums<'_, dyn SumStore + '_>, suspects: &mut Suspects) -> bool {
    let Some(recorded) = file.wrong_size() else { return false };
    let first = recorded.min(file.size) / BLOCK_BYTES;
    suspects.add_bad(file.gfid, first);
    suspects.add(file.gfid, first..recorded.div_ceil(BLOCK_BYTES));
    true
}

/// Notes those of these blocks whose checksums are wrong or missing, and their regions if they are in doubt.
fn note_suspects(file: &mut FileSums<'_, dyn SumStore + '_>, suspects: &mut Suspects, first: u64, blocks: &[Block]) -> Res<()> {
    for (number, _) in (first..).zip(blocks).filter(|(number, block)| block.needs_sum() && !file.is_in_flight(*number)) {
        suspects.add(file.gfid, number..number + 1);
    }
    let end = first + blocks.len() as u64;
    if end == file.block_count() && (file.header.size.is_none() || file.generations.is_in_doubt(file.header.mark)) {
        // The comparison records the size.
        suspects.add(file.gfid, end.saturating_sub(1)..end);
    }
    for (region, _) in layout::by_region(first..end) {
        if file.state(region)?.1 {
            suspects.add(file.gfid, layout::blocks_of_region(region));
        }
    }
    Ok(())
}

/// Whether a file matches its checksums; `None` if it differs only in regions that are in doubt. Its brick may be in use by another
/// process, so open regions count as such.
pub fn verify_file(source: &mut dyn SumSource, gfid: Gfid) -> Res<Option<bool>> {
    if source.header(gfid)?.1.is_none() {
        return Ok(Some(true));
    }
    let mut is_in_doubt = false;
    let (generations, mut next, mut suspect) = (Generations::load(&source.generations()), Some(0), None);
    while let Some(first) = next {
        let mut file = FileSums::load(source, &generations, gfid)?;
        let blocks = first..file.block_count().min(first + calls::WINDOW_BLOCKS);
        let found = file.compute(blocks).and_then(|actual| file.compare(first, &actual))?;
        if file.wrong_size().is_none() && found.iter().all(|block| block.state != BlockState::Bad) {
            is_in_doubt |= found.iter().any(|block| block.state == BlockState::Doubtful);
            next = file.next_block(first + calls::WINDOW_BLOCKS)?;
        } else if suspect.replace(first) == Some(first) {
            // A region that was opened during the first attempt would have shown its mark in the second.
            return Ok(Some(false));
        }
    }
    Ok((!is_in_doubt).then_some(true))
}
