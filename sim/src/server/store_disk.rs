//! A file of the key-value store. What is not synced survives a power cut in part, sector by sector.

use crate::os::{chance, random};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

const PAGE: usize = 4096;
const SECTOR: usize = 512;

/// A sparse file whose copies share their pages.
#[derive(Clone, Debug, Default)]
struct Image {
    len: usize,
    pages: BTreeMap<usize, Arc<[u8; PAGE]>>,
}

impl Image {
    fn page(&self, number: usize) -> &[u8; PAGE] {
        self.pages.get(&number).map_or(&[0; PAGE], |page| page)
    }

    fn page_mut(&mut self, number: usize) -> &mut [u8; PAGE] {
        Arc::make_mut(self.pages.entry(number).or_insert_with(|| Arc::new([0; PAGE])))
    }

    fn set_len(&mut self, len: usize) {
        self.pages.split_off(&len.div_ceil(PAGE));
        if len < self.len && !len.is_multiple_of(PAGE) {
            self.page_mut(len / PAGE)[len % PAGE..].fill(0);
        }
        self.len = len;
    }

    /// The pieces of a range: the page's number, the offset in the page, and the offsets in the range.
    fn pieces(&self, offset: u64, len: usize) -> io::Result<impl Iterator<Item = (usize, usize, std::ops::Range<usize>)> + use<>> {
        let start = usize::try_from(offset).ok().filter(|start| start + len <= self.len).ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok((start / PAGE..(start + len).div_ceil(PAGE)).map(move |page| {
            let (from, to) = (start.max(page * PAGE), (start + len).min((page + 1) * PAGE));
            (page, from % PAGE, from - start..to - start)
        }))
    }
}

#[derive(Clone, Debug, Default)]
struct State {
    current: Image,
    synced: Image,
}

/// Cloning gives another handle to the same file.
#[derive(Clone, Debug, Default)]
pub struct StoreFile(Arc<Mutex<State>>);

impl StoreFile {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no panic holds it")
    }

    /// An independent copy.
    pub fn fork(&self) -> Self {
        Self(Arc::new(Mutex::new(self.lock().clone())))
    }

    /// Flips a bit, mostly near the start of a page, where its content is.
    pub fn rot(&self) {
        let State { current, synced } = &mut *self.lock();
        let Some(&number) = synced.pages.keys().nth(random(0..synced.pages.len().max(1))) else { return };
        let (at, bit) = (random(0..if chance(0.7) { SECTOR } else { PAGE }), 1 << random(0..8_u8));
        [current, synced].into_iter().for_each(|image| image.page_mut(number)[at] ^= bit);
    }

    /// Loses some of what was not synced.
    pub fn power_cut(&self) {
        let State { current, synced } = &mut *self.lock();
        current.set_len(if chance(0.5) { synced.len } else { current.len.max(synced.len) });
        let pages: BTreeSet<usize> = current.pages.keys().chain(synced.pages.keys()).copied().collect();
        for number in pages {
            let old = synced.page(number);
            if current.page(number) == old {
                continue;
            }
            let (whole, lost) = (chance(0.7), chance(0.5));
            for at in (0..PAGE).step_by(SECTOR).filter(|_| if whole { lost } else { chance(0.5) }) {
                current.page_mut(number)[at..at + SECTOR].copy_from_slice(&old[at..at + SECTOR]);
            }
        }
        *synced = current.clone();
    }
}

impl redb4::StorageBackend for StoreFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.lock().current.len as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let image = &self.lock().current;
        for (page, at, range) in image.pieces(offset, out.len())? {
            out[range.clone()].copy_from_slice(&image.page(page)[at..at + range.len()]);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.lock().current.set_len(usize::try_from(len).map_err(|_| io::ErrorKind::InvalidInput)?);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let state = &mut *self.lock();
        state.synced = state.current.clone();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let image = &mut self.lock().current;
        for (page, at, range) in image.pieces(offset, data.len())? {
            image.page_mut(page)[at..at + range.len()].copy_from_slice(&data[range]);
        }
        Ok(())
    }
}
