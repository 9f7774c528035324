//! Block checksums in a simulated brick. A header is metadata, and a companion is data that the fsync of its file does not cover.

use super::SimStore;
use super::node::{Content, Node, PAGE_BYTES};
use super::tree::Res;
use crate::store::{DataDone, SumPart, SumSource, SumStore};
use brickraft_vocabulary::fop::{Errno, Gfid};
use bytes::Bytes;
use std::ops::Range;

/// A file's companion.
#[derive(Clone, Default)]
pub(super) struct Companion {
    /// Tells it from earlier companions of the file, whose content no power cut brings back. 0: there is none.
    pub(super) id: u64,
    pub(super) content: Content,
}

impl SimStore {
    fn change_sums(&mut self, gfid: Gfid, change: impl FnOnce(&mut Node)) -> Res<()> {
        self.change(&[], |tree| tree.get_mut(gfid).map(change))
    }
}

impl SumSource for SimStore {
    fn generations(&mut self) -> Bytes {
        self.generations.clone()
    }

    fn header(&mut self, gfid: Gfid) -> Res<(u64, Option<Bytes>)> {
        self.tree.file(gfid).map(|node| (node.content.size, node.sum_header.clone()))
    }

    fn read_content(&mut self, gfid: Gfid, offset: u64, len: usize) -> Res<Bytes> {
        Ok(self.tree.file(gfid)?.content.read(offset, len))
    }

    fn next_in_content(&mut self, gfid: Gfid, offset: u64) -> Res<Option<u64>> {
        Ok(self.tree.file(gfid)?.content.seek(offset, false).ok())
    }

    fn read_companion(&mut self, gfid: Gfid, offset: u64, len: usize) -> Res<Bytes> {
        Ok(self.tree.file(gfid)?.companion.content.read(offset, len))
    }

    fn next_in_companion(&mut self, gfid: Gfid, offset: u64) -> Res<Option<u64>> {
        Ok(self.tree.file(gfid)?.companion.content.seek(offset, false).ok())
    }
}

impl SumStore for SimStore {
    fn set_generations(&mut self, record: &[u8]) -> Res<()> {
        self.generations = Bytes::copy_from_slice(record);
        Ok(())
    }

    fn set_header(&mut self, gfid: Gfid, header: Option<&[u8]>) -> Res<()> {
        self.change_sums(gfid, |node| node.sum_header = header.map(Bytes::copy_from_slice))
    }

    fn write_companion(&mut self, gfid: Gfid, offset: u64, bytes: &[u8]) -> Res<()> {
        let pages = &self.tree.file(gfid)?.companion.content.pages;
        if self.full && (offset / PAGE_BYTES..(offset + bytes.len() as u64).div_ceil(PAGE_BYTES)).any(|page| !pages.contains_key(&page)) {
            return Err(Errno::ENOSPC);
        }
        self.last_companion += 1;
        let new_id = self.last_companion;
        self.change_sums(gfid, |Node { companion, .. }| {
            companion.id = if companion.id == 0 { new_id } else { companion.id };
            companion.content.write(offset, bytes);
        })
    }

    fn clear_companion(&mut self, gfid: Gfid, range: Range<u64>) -> Res<()> {
        self.change_sums(gfid, |node| node.companion.content.punch(range.start, range.end))
    }

    fn remove_companion(&mut self, gfid: Gfid) -> Res<()> {
        self.change_sums(gfid, |node| node.companion = Companion::default())
    }

    fn sync_part(&mut self, gfid: Gfid, part: SumPart) -> Res<()> {
        self.journal.synced(self.journal.len(), None);
        if part == SumPart::Companion {
            self.journal.companion_synced(gfid, self.tree.file(gfid)?.companion.clone());
        }
        Ok(())
    }

    fn submit_sync_part(&mut self, token: u64, gfid: Gfid, part: SumPart) {
        let result = self.sync_part(gfid, part);
        self.done.push((token, DataDone::Synced(result)));
    }
}
