//! Fetches small files before they are read (`performance.quick-read`). That holds only while nobody can have changed the file
//! ([`MetadataCache::holds`]).
//!
//! Who reads several files of a listing will read the others too, so these are fetched many at a time: opened, which has the bricks compare
//! them, read, and closed. Each is kept until the kernel has asked for it once. While most of them are, as under `grep -r`, the next
//! directory starts with the window that the last one has reached.

use super::cache::{MetadataCache, Sure};
use super::{Shared, State};
use crate::leases::LeaseClient;
use brickraft_driver as driver;
use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{FileKind, Fop, Gfid, PAYLOAD_BYTES_MAX, Reply, TimeSpec};
use brickraft_vocabulary::steps::{LATE_MAX, Outcome, Step};
use bytes::Bytes;
use std::time::{Duration, Instant};

/// The largest file that is fetched before it is read.
const SMALL_BYTES_MAX: u64 = 64 << 10;
/// The same while most of what is fetched is read to its end.
const SCANNED_BYTES_MAX: u64 = 256 << 10;
/// All that waits to be read, each file counted as a page at least; and for how long it does.
const FETCHED_BYTES_MAX: usize = 32 << 20;
const PAGE_BYTES: usize = 4096;
const KEPT: Duration = Duration::from_secs(10);
/// So many files of a listing are read one by one. With each one after them four more are fetched than with the last.
const ONE_BY_ONE: usize = 2;
/// Files of one request: each takes two steps.
const FILES_MAX: usize = LATE_MAX / 2;
/// Entries of a listing that are looked at for them.
const LOOKS_MAX: usize = 1024;
/// Each hit allows one file to wait unread. This bounds what is fetched in vain when a reader changes its pattern.
const HITS_MAX: usize = 2 * FILES_MAX;

/// Small files that wait to be read.
#[derive(Debug, Default)]
pub(super) struct Fetched {
    /// When each was asked for, by [`MetadataCache::now`], and its content.
    files: HashMap<Gfid, (u64, Bytes)>,
    bytes: usize,
    /// Files that were read to their end from here, up to [`HITS_MAX`].
    hits: usize,
    /// When the last ones came.
    came: Option<Instant>,
    /// The last listing, by its first object, and how many of its files had to be asked for.
    misses: Option<(Gfid, usize)>,
}

impl Fetched {
    fn keep(&mut self, gfid: Gfid, asked: u64, content: &[u8]) {
        self.take(gfid);
        self.bytes += content.len().max(PAGE_BYTES);
        // A part of the answer would keep all of it in memory.
        self.files.insert(gfid, (asked, Bytes::copy_from_slice(content)));
        self.came = Some(driver::now());
    }

    fn take(&mut self, gfid: Gfid) -> Option<(u64, Bytes)> {
        self.files.remove(&gfid).inspect(|(_, content)| self.bytes -= content.len().max(PAGE_BYTES))
    }

    /// Whether more files were read than are waiting.
    fn pays(&self) -> bool {
        self.hits > self.files.len()
    }

    /// Drops what nobody has wanted.
    pub(super) fn tidy(&mut self) {
        if self.came.is_some_and(|came| driver::since(came) >= KEPT) {
            *self = Self::default();
        }
    }
}

/// The size of a file that is small.
fn small(cache: &MetadataCache, gfid: Gfid, bytes_max: u64) -> Option<u32> {
    let attr = cache.attr(gfid, Sure::Exactly).filter(|attr| attr.kind == FileKind::File && (1..=bytes_max).contains(&attr.size))?;
    u32::try_from(attr.size).ok()
}

impl State {
    /// Answers a read out of what was fetched.
    pub(super) fn read_fetched(&mut self, gfid: Gfid, offset: u64, len: u32) -> Option<Outcome> {
        let (asked, content) = self.fetched.files.get(&gfid)?.clone();
        let within = |at: u64| usize::try_from(at).map_or(content.len(), |at| at.min(content.len()));
        let (part, holds) = (within(offset)..within(offset.saturating_add(len.into())), self.cache.holds(gfid, asked));
        if !holds || part.end == content.len() {
            self.fetched.take(gfid);
            self.fetched.hits = if holds { (self.fetched.hits + 1).min(HITS_MAX) } else { 0 };
        }
        holds.then(|| Ok((Reply::Payload, content.slice(part))))
    }

    /// The files to fetch together with one that is read now, itself first; and their sizes.
    fn neighbours(&mut self, gfid: Gfid) -> Option<Vec<(Gfid, u32)>> {
        let bytes_max = if self.fetched.pays() { SCANNED_BYTES_MAX } else { SMALL_BYTES_MAX };
        let (size, listed) = (small(&self.cache, gfid, bytes_max)?, self.cache.listed());
        let at = listed.iter().position(|other| *other == gfid)?;
        let goes_on = |(first, _): &(Gfid, usize)| *first == listed[0] || self.fetched.pays();
        let misses = self.fetched.misses.filter(goes_on).map_or(1, |(_, misses)| (misses + 1).min(FILES_MAX));
        self.fetched.misses = Some((listed[0], misses));
        let unread = |other: &&Gfid| self.cache.object(**other).is_some_and(|object| !object.was_read);
        let others = listed[at + 1..].iter().chain(&listed[..at]).take(LOOKS_MAX).filter(unread);
        let all = std::iter::once((gfid, size)).chain(others.filter_map(|other| Some((*other, small(&self.cache, *other, bytes_max)?))));
        let (room, mut bytes) = (PAYLOAD_BYTES_MAX.min(FETCHED_BYTES_MAX.saturating_sub(self.fetched.bytes)), 0);
        let fits = |(_, size): &(Gfid, u32)| {
            bytes += PAGE_BYTES.max(*size as usize);
            bytes <= room
        };
        Some(all.take(FILES_MAX.min(4 * misses.saturating_sub(ONE_BY_ONE))).take_while(fits).collect())
    }
}

impl<V: LeaseClient> Shared<V> {
    /// Fetches a small file and its neighbours; false if that is not worth it.
    pub(super) fn fetch_around(&self, caller: &Caller, gfid: Gfid) -> bool {
        let Some(mut state) = self.believed().filter(|_| (self.options)().fetches) else { return false };
        let Some(files) = state.neighbours(gfid).filter(|files| files.len() > 1) else { return false };
        let asked = state.cache.now();
        drop(state);
        let opens = files.iter().map(|&(gfid, _)| Fop::Open { gfid, flags: 0 });
        let reads = files.iter().map(|&(gfid, len)| Fop::Read { gfid, offset: 0, len });
        let late = |fop| Step::Late { fop, bytes: 0, time: TimeSpec::default() };
        let steps: Vec<Step> = opens.chain(reads).map(late).collect();
        let Ok(outcomes) = self.ask(caller, &steps, &[], &[]) else { return false };
        let mut state = self.state();
        for (number, &(gfid, size)) in files.iter().enumerate() {
            let Some(Ok((opened, _))) = outcomes.get(number) else { continue };
            state.defer(caller, Fop::Release { gfid }, &[], TimeSpec::default(), 0);
            // One that was found damaged, and mended, may be longer than was thought.
            if let (Reply::Attr(attr), Some(Ok((_, content)))) = (opened, outcomes.get(files.len() + number))
                && (attr.size, content.len()) == (size.into(), size as usize)
            {
                state.fetched.keep(gfid, asked, content);
            }
        }
        self.work.notify_one();
        true
    }
}
