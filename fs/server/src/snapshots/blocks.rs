//! Adds blocks to a version: from the live file before they change, or from a later version before that is removed.

use super::history::{Content, History};
use super::job::{Job, Request};
use super::map::{BlockMap, LOSS_BYTES};
use super::save::version_label;
use super::{Res, error};
use brickraft_driver::mutation::SnapshotMutation;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, PAYLOAD_BYTES_MAX, Reply, SetAttr};
use brickraft_vocabulary::snapshot::Object;
use brickraft_vocabulary::snapshot::layout::{BLOCK_BYTES, Part, Version, new_gfid};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::Range;

/// Long work is done in steps of so many blocks, between which others can use the file. A step must fit into a client's timeout on a
/// slow disk, and into the reserve of a small one.
pub(super) const STEP_BLOCKS_MAX: usize = if cfg!(test) { 4 } else { 64 };
/// Bytes of one file that are in memory at once.
const BUFFERED_BYTES_MAX: usize = 4 << 20;

/// The byte ranges of sorted blocks, each of at most `blocks_max`.
pub(super) fn runs(blocks: &[u64], blocks_max: usize) -> impl Iterator<Item = Range<u64>> {
    let runs = blocks.chunk_by(|a, b| a + 1 == *b).flat_map(move |run| run.chunks(blocks_max));
    runs.map(|run| run[0] * BLOCK_BYTES..(run[0] + run.len() as u64) * BLOCK_BYTES)
}

/// Pages of zeros stay holes, which take no space.
fn nonzero_parts(data: &[u8]) -> Vec<Range<usize>> {
    const PAGE_BYTES: usize = brickraft_vocabulary::checksum::BLOCK_BYTES as usize;
    let mut parts: Vec<Range<usize>> = Vec::new();
    for (start, page) in (0..).step_by(PAGE_BYTES).zip(data.chunks(PAGE_BYTES)).filter(|(_, page)| **page != [0; PAGE_BYTES][..page.len()])
    {
        let first = parts.pop_if(|last| last.end == start).map_or(start, |last| last.start);
        parts.push(first..start + page.len());
    }
    parts
}

/// Reads what is left of a damaged range, and adds the offsets of the rest to `lost`. That is filled with ones, since a reader skips a
/// hole without getting the error.
async fn salvage(source: &mut Content<'_>, range: Range<u64>, lost: &mut Vec<u64>) -> Res<Bytes> {
    let mut data = vec![0xff; (range.end - range.start) as usize];
    for (offset, unit) in range.step_by(LOSS_BYTES as usize).zip(data.chunks_mut(LOSS_BYTES as usize)) {
        match source.read_unless_lost(offset..offset + unit.len() as u64).await? {
            Some(good) => unit.copy_from_slice(&good),
            None => lost.push(offset),
        }
    }
    Ok(data.into())
}

/// The caller holds the object's lock, and the version has its record.
pub(super) struct BlockWriter<'a> {
    job: &'a Job,
    version: Version,
    object: &'a Object,
    pub map: BlockMap<'a>,
}

impl<'a> BlockWriter<'a> {
    pub async fn open(job: &'a Job, version: Version, object: &'a Object) -> Res<Self> {
        Ok(Self { job, version, object, map: BlockMap::open(job, version, object.attr.size).await? })
    }

    /// Afterwards these blocks are durable, and so is all that the map has shown. An earlier primary may not have synced it.
    pub async fn save(&mut self, blocks: BTreeSet<u64>) -> Res {
        let mut missing = Vec::new();
        for &block in blocks.range(..self.map.floor.div_ceil(BLOCK_BYTES)) {
            missing.extend((!self.map.has(block).await?).then_some(block));
        }
        if !missing.is_empty() {
            self.copy(&missing).await?;
        } else if self.map.file.is_none() {
            return Ok(());
        }
        for block in missing {
            self.map.set(block).await?;
        }
        self.commit().await
    }

    /// All blocks with data from `floor` on must be saved already.
    pub async fn lower_floor(&mut self, floor: u64) -> Res {
        if floor >= self.map.floor {
            return Ok(());
        }
        self.map.set_floor(floor).await?;
        self.commit().await
    }

    async fn copy(&mut self, blocks: &[u64]) -> Res {
        let (mut batch, mut lost, size) = (Vec::new(), Vec::new(), self.object.attr.size);
        let mut source = Content::open(History { job: self.job, gfid: self.version.gfid }, self.version.cut).await?;
        let gfid = match self.job.find(self.version.dir(), self.version.name(Part::Data)).await? {
            Some(gfid) => gfid,
            // A new file would turn the lost blocks into zeros.
            None if !self.map.blocks_from(0, 1).await?.is_empty() => return Err(error(Errno::EIO)),
            None => self.create(&mut batch, Part::Data),
        };
        // A saved block never lies beyond the end, so a short read shows damage.
        if !matches!(self.job.look(Fop::GetAttr { gfid }).await?, Some(Reply::Attr(stored)) if stored.size >= size) {
            batch.push((Fop::SetAttr { gfid, set: SetAttr { size: Some(size), ..SetAttr::default() } }, Bytes::new()));
        }
        for range in runs(blocks, PAYLOAD_BYTES_MAX / BLOCK_BYTES as usize) {
            let range = range.start..range.end.min(size);
            let data = match source.read_unless_lost(range.clone()).await? {
                Some(data) => data,
                None => Box::pin(salvage(&mut source, range.clone(), &mut lost)).await?,
            };
            for part in nonzero_parts(&data) {
                batch.push((Fop::Write { gfid, offset: range.start + part.start as u64 }, data.slice(part)));
            }
            if batch.iter().map(|(_, data)| data.len()).sum::<usize>() >= BUFFERED_BYTES_MAX {
                self.job.change(std::mem::take(&mut batch)).await?;
            }
        }
        self.sync(batch, gfid).await?;
        for &offset in &lost {
            self.map.set_lost(offset).await?;
        }
        if !lost.is_empty() {
            self.commit().await?;
            let Version { gfid, cut } = self.version;
            tracing::warn!(%gfid, cut = cut.0, pages = lost.len(), "data without a good copy was not saved; snapshots give EIO there");
        }
        Ok(())
    }

    async fn commit(&mut self) -> Res {
        let mut batch = Vec::new();
        let gfid = self.map.file.unwrap_or_else(|| self.create(&mut batch, Part::Map));
        self.map.file = Some(gfid);
        batch.extend(self.map.take_writes(gfid));
        self.sync(batch, gfid).await
    }

    fn create(&self, batch: &mut Vec<Request>, part: Part) -> Gfid {
        let (parent, name) = (self.version.dir(), self.version.name(part));
        let gfid = new_gfid(parent);
        batch.push((Fop::Create { parent, name, gfid, mode: 0o600, uid: 0, gid: 0, open: false }, version_label(self.object)));
        gfid
    }

    /// The fsync follows the file's changes on each brick, so it needs no round trip of its own.
    async fn sync(&self, mut batch: Vec<Request>, gfid: Gfid) -> Res {
        batch.extend((!SnapshotMutation::SkipSavedBlockSync.is_on()).then_some((Fop::Fsync { gfid, data_only: false }, Bytes::new())));
        self.job.change(batch).await
    }
}
