//! What direct reads have found out about a file, so that the next ones need only an fstat and the read itself.
//!
//! Every change passes through [`super::Checksums`], which drops the file's entry first. The attributes are compared too, because
//! something else than the brick may have changed the file. Scrubs, heals and writes never use the cache, so it hides no damage from them.

use super::layout::{block_at, sum_offset};
use brickraft_vocabulary::checksum::BLOCK_BYTES;
use brickraft_vocabulary::fop::{Attr, Gfid};
use brickraft_vocabulary::lru::Lru;
use brickraft_vocabulary::stripe::Layout;
use std::collections::BTreeMap;
use std::ops::Range;

const FILES_MAX: usize = 2048;
/// Pages of checksums in all files. Each has 4 KiB, and covers 4 MiB.
const PAGES_MAX: usize = 4096;

#[derive(Clone)]
struct File {
    attr: Attr,
    layout: Option<Layout>,
    /// By their number in the companion. A file has some only if its seal and its size were found right.
    pages: BTreeMap<u64, Vec<u32>>,
}

/// See the module's text.
pub struct ReadCache {
    files: Lru<Gfid, File>,
    /// Pages that were added since it was last cleared.
    added: usize,
}

impl Default for ReadCache {
    fn default() -> Self {
        Self { files: Lru::new(FILES_MAX), added: 0 }
    }
}

/// The pages that hold the checksums of some blocks, each with all its blocks.
fn pages_of(blocks: &Range<u64>) -> impl Iterator<Item = (u64, Range<u64>)> + use<> {
    let page_of = |block| sum_offset(block) / BLOCK_BYTES;
    let pages = if blocks.is_empty() { 0..0 } else { page_of(blocks.start)..page_of(blocks.end - 1) + 1 };
    pages.map(|page| (page, block_at(page * BLOCK_BYTES)..block_at((page + 1) * BLOCK_BYTES)))
}

impl ReadCache {
    /// Takes a file's present attributes. No write to it may be in flight.
    pub(super) fn validate(&mut self, attr: &Attr) {
        if self.files.get_mut(attr.gfid).is_none_or(|file| file.attr != *attr) {
            self.files.put(attr.gfid, File { attr: attr.clone(), layout: None, pages: BTreeMap::new() });
        }
    }

    pub(super) fn invalidate(&mut self, gfid: Gfid) {
        self.files.remove(gfid);
    }

    /// To be called periodically, which frees the memory and has the seals checked again.
    pub fn clear(&mut self) {
        self.files.clear();
        self.added = 0;
    }

    pub fn layout(&self, gfid: Gfid) -> Option<&Layout> {
        self.files.peek(gfid)?.layout.as_ref()
    }

    pub fn set_layout(&mut self, gfid: Gfid, layout: Layout) {
        if let Some(file) = self.files.get_mut(gfid) {
            file.layout = Some(layout);
        }
    }

    /// The file's entry and the blocks of a read, if that has no part of a block.
    fn whole_blocks(&self, gfid: Gfid, offset: u64, len: u64) -> Option<(&File, Range<u64>)> {
        let (file, end) = (self.files.peek(gfid)?, offset.checked_add(len)?);
        let is_whole = offset.is_multiple_of(BLOCK_BYTES) && (end.is_multiple_of(BLOCK_BYTES) || end >= file.attr.size);
        (is_whole && offset < end.min(file.attr.size)).then(|| (file, offset / BLOCK_BYTES..end.min(file.attr.size).div_ceil(BLOCK_BYTES)))
    }

    /// Whether the file is open, and the checksums for a read are here.
    pub fn covers(&self, gfid: Gfid, offset: u64, len: u64) -> bool {
        self.whole_blocks(gfid, offset, len).is_some_and(|(file, blocks)| pages_of(&blocks).all(|(page, _)| file.pages.contains_key(&page)))
    }

    /// The checksums for a read.
    pub fn sums(&self, gfid: Gfid, offset: u64, len: u64) -> Option<Vec<u32>> {
        let ((file, blocks), mut sums) = (self.whole_blocks(gfid, offset, len)?, Vec::new());
        for (page, all) in pages_of(&blocks) {
            let [from, to] = [blocks.start.max(all.start), blocks.end.min(all.end)].map(|block| (block - all.start) as usize);
            sums.extend(file.pages.get(&page)?.get(from..to)?);
        }
        Some(sums)
    }

    /// Adds the pages that a read needs, as far as there is room. `load` returns the checksums of some blocks.
    pub(super) fn fill(&mut self, gfid: Gfid, offset: u64, len: u64, mut load: impl FnMut(Range<u64>) -> Option<Vec<u32>>) -> Option<()> {
        let blocks = self.whole_blocks(gfid, offset, len).filter(|_| self.added < PAGES_MAX)?.1;
        let file = self.files.get_mut(gfid)?;
        for (page, all) in pages_of(&blocks) {
            file.pages.insert(page, load(all.start..all.end.min(file.attr.size.div_ceil(BLOCK_BYTES)))?);
            self.added += 1;
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checksums::layout::REGION_BLOCKS;
    use brickraft_vocabulary::fop::{FileKind, TimeSpec};

    #[test]
    fn checksums_are_found_across_pages_and_regions_until_the_file_changes() {
        let (gfid, time, size) = (Gfid([7; 16]), TimeSpec::default(), (REGION_BLOCKS + 10) * BLOCK_BYTES - 5);
        let attr = Attr {
            gfid,
            kind: FileKind::File,
            mode: 0,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            size,
            blocks: 0,
            atime: time,
            mtime: time,
            ctime: time,
        };
        let mut cache = ReadCache::default();
        cache.validate(&attr);
        for (first, count) in [(0, 1), (1020, 4), (REGION_BLOCKS - 3, 5), (REGION_BLOCKS + 8, 2)] {
            let (offset, len) = (first * BLOCK_BYTES, (count * BLOCK_BYTES).min(size - first * BLOCK_BYTES));
            cache.fill(gfid, offset, len, |blocks| Some(blocks.map(|block| block as u32).collect()));
            assert_eq!(cache.sums(gfid, offset, len), Some((first as u32..(first + count) as u32).collect()));
        }
        assert_eq!(
            [(0, 4096), (1, 4095), (0, 100), (5000 << 12, 4096)].map(|(at, len)| cache.covers(gfid, at, len)),
            [true, false, false, false]
        );
        cache.validate(&Attr { ctime: TimeSpec { sec: 1, nsec: 0 }, ..attr });
        assert_eq!(cache.sums(gfid, 0, 4096), None);
    }
}
