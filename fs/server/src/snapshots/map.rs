//! Which blocks of a file a version has. Holes cannot tell that, because a heal turns zeros into holes.
//!
//! The map is a sparse file of little-endian words. The first is the complement of the *floor*, and the others have a bit for each block.
//! The words after those have a bit for each 4 KiB of the file that was *lost*: it had no good copy when its block was saved.
//! Bits are only ever set, so any mixture of old and new sectors is true.

use super::Res;
use super::job::{Job, Request};
use brickraft_vocabulary::fop::{Fop, Gfid, SEEK_DATA};
use brickraft_vocabulary::snapshot::layout::{BLOCK_BYTES, Part, Version};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The unit in which data is recorded as lost.
pub(super) const LOSS_BYTES: u64 = brickraft_vocabulary::checksum::BLOCK_BYTES;
const PAGE_BYTES: u64 = 4096;
const PAGE_WORDS: u64 = PAGE_BYTES / 8;

pub(super) struct BlockMap<'a> {
    job: &'a Job,
    pub file: Option<Gfid>,
    /// From this offset on, what the version has no block for was zeros. It is at most the version's size.
    pub floor: u64,
    /// Where the bits of saved blocks end, and those of lost data begin.
    first_loss_bit: u64,
    pages: BTreeMap<u64, Vec<u64>>,
    dirty: BTreeSet<u64>,
}

/// The page and the word in it that has a block's bit.
const fn place(block: u64) -> (u64, usize) {
    let word = block / 64 + 1;
    (word / PAGE_WORDS, (word % PAGE_WORDS) as usize)
}

impl<'a> BlockMap<'a> {
    pub async fn open(job: &'a Job, version: Version, size: u64) -> Res<Self> {
        let file = job.find(version.dir(), version.name(Part::Map)).await?;
        let first_loss_bit = size.div_ceil(BLOCK_BYTES).next_multiple_of(64);
        let mut map = Self { job, file, floor: size, first_loss_bit, pages: BTreeMap::new(), dirty: BTreeSet::new() };
        map.floor = size.min(!map.page(0).await?[0]);
        Ok(map)
    }

    async fn page(&mut self, number: u64) -> Res<&mut Vec<u64>> {
        let stored = match self.file.filter(|_| !self.pages.contains_key(&number)) {
            Some(file) => self.job.read(file, number * PAGE_BYTES..(number + 1) * PAGE_BYTES).await?,
            None => Default::default(),
        };
        let words = stored.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word));
        Ok(self.pages.entry(number).or_insert_with(|| words.chain(std::iter::repeat(0)).take(PAGE_WORDS as usize).collect()))
    }

    pub async fn has(&mut self, block: u64) -> Res<bool> {
        Ok(block < self.first_loss_bit && self.bit(block).await?)
    }

    async fn bit(&mut self, number: u64) -> Res<bool> {
        let (page, word) = place(number);
        Ok(self.page(page).await?[word] >> (number % 64) & 1 == 1)
    }

    /// Whether any of these bytes of saved blocks is lost.
    pub async fn has_loss(&mut self, bytes: &Range<u64>) -> Res<bool> {
        for unit in bytes.start / LOSS_BYTES..bytes.end.div_ceil(LOSS_BYTES) {
            if self.bit(self.first_loss_bit + unit).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// This must be durable before the bit of the block at `offset` is written.
    pub async fn set_lost(&mut self, offset: u64) -> Res {
        self.set(self.first_loss_bit + offset / LOSS_BYTES).await
    }

    /// Up to `max` of its blocks from `block` on.
    pub async fn blocks_from(&mut self, mut block: u64, max: usize) -> Res<Vec<u64>> {
        let mut found = Vec::new();
        while let Some(file) = self.file.filter(|_| found.len() < max && block < self.first_loss_bit)
            && let Some(offset) = self.job.seek(file, place(block).0 * PAGE_BYTES, SEEK_DATA).await?
        {
            let first_word = offset / PAGE_BYTES * PAGE_WORDS;
            for (number, word) in
                (first_word..).zip(self.page(offset / PAGE_BYTES).await?).filter(|(number, word)| *number > 0 && **word != 0)
            {
                found.extend((0..64).filter(|bit| *word >> bit & 1 == 1).map(|bit| (number - 1) * 64 + bit).filter(|set| *set >= block));
            }
            block = (first_word + PAGE_WORDS - 1) * 64;
        }
        found.retain(|block| *block < self.first_loss_bit);
        found.truncate(max);
        Ok(found)
    }

    /// The words of bits that were loaded and are not zero, by their number.
    pub fn words(&self) -> impl Iterator<Item = (u64, u64)> {
        let all = self.pages.iter().flat_map(|(page, words)| (page * PAGE_WORDS..).zip(words));
        all.filter(|(number, word)| (1..=self.first_loss_bit / 64).contains(number) && **word != 0)
            .map(|(number, word)| (number - 1, *word))
    }

    pub async fn set(&mut self, block: u64) -> Res {
        let (page, word) = place(block);
        self.page(page).await?[word] |= 1 << (block % 64);
        self.dirty.insert(page);
        Ok(())
    }

    pub async fn set_floor(&mut self, floor: u64) -> Res {
        self.page(0).await?[0] = !floor;
        self.floor = floor;
        self.dirty.insert(0);
        Ok(())
    }

    /// The writes that store the changes in the file `gfid`.
    pub fn take_writes(&mut self, gfid: Gfid) -> Vec<Request> {
        let write =
            |page| (Fop::Write { gfid, offset: page * PAGE_BYTES }, self.pages[&page].iter().flat_map(|word| word.to_le_bytes()).collect());
        std::mem::take(&mut self.dirty).into_iter().map(write).collect()
    }
}
