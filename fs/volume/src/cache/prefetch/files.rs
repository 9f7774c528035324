//! Fetches small files before they are read (`performance.quick-read`). That holds only while nobody can have changed the file
//! ([`MetadataCache::holds`]).
//!
//! Who reads several files of a listing will read the others too, so these are fetched many at a time: opened, which has the bricks compare
//! them, read, and closed. Each is kept until the kernel has asked for it once. While most of them are, as under `grep -r`, the next
//! directory starts with the window that the last one has reached, and a thread fetches ahead of the reader, in the order of a
//! depth-first walk.

use super::{IDLE_MAX, Prefetcher, State, WAIT_MAX};
use crate::cache::metadata::{Accuracy, MetadataCache};
use crate::group::lease::LeaseClient;
use brickraft_driver as driver;
use brickraft_driver::collections::HashMap;
use brickraft_driver::mutation::Mutation;
use brickraft_driver::sync::MutexGuard;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{FileKind, Fop, Gfid, PAYLOAD_BYTES_MAX, Reply};
use brickraft_vocabulary::steps::{LATE_MAX, Outcome, Step};
use brickraft_vocabulary::volume::Through;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Instant;

/// The largest file that is fetched before it is read.
const SMALL_BYTES_MAX: u64 = 64 << 10;
/// The same while most of what is fetched is read to its end.
const SCANNED_BYTES_MAX: u64 = 256 << 10;
/// All that waits to be read, each file counted as a page at least.
const FETCHED_BYTES_MAX: usize = 32 << 20;
const PAGE_BYTES: usize = 4096;
/// So many files of a listing are read one by one. With each one after them four more are fetched than with the last.
const ONE_BY_ONE: usize = 2;
/// Files of one request: each takes two steps.
const FILES_MAX: usize = LATE_MAX / 2;
/// Entries of a listing that are looked at for them.
const LOOKS_MAX: usize = 1024;
/// Each hit allows one file to wait unread. This bounds what is fetched in vain when a reader changes its pattern.
const HITS_MAX: usize = 2 * FILES_MAX;
/// A process that names files without listing their directory may need few of them. So many may wait unread then, and so many more for
/// each hit.
const GUESSES_MAX: usize = 64;
const GUESSES_PER_HIT: usize = 4;
/// The background thread starts after this many cache hits.
const SCAN_FROM: usize = 16;
/// The background thread pauses while this many prefetched bytes are unread.
const SCAN_BYTES_MAX: usize = 4 << 20;

/// The state of the background thread.
#[derive(Debug, Default)]
struct Scan {
    /// It goes on after this file. `None`: it is not running.
    cursor: Option<Gfid>,
    /// The files of its request.
    in_flight: Vec<Gfid>,
    is_paused: bool,
}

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
    scan: Scan,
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

    /// How many files the background thread may fetch now. It uses half of what the hits allow, in two requests.
    fn scan_window(&self) -> usize {
        if self.hits >= SCAN_FROM && self.files.len() <= self.hits / 4 && self.bytes < SCAN_BYTES_MAX { self.hits / 4 } else { 0 }
    }

    /// Whether the background thread is to be woken; true once for each pause.
    fn resumes_scan(&mut self) -> bool {
        self.scan_window() > 0 && std::mem::take(&mut self.scan.is_paused)
    }

    /// Drops what nobody has wanted.
    pub(super) fn tidy(&mut self) {
        if self.came.is_some_and(|came| driver::since(came) >= IDLE_MAX) {
            self.clear();
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self { scan: std::mem::take(&mut self.scan), ..Self::default() };
    }
}

/// The size of a file that is small.
fn small(cache: &MetadataCache, gfid: Gfid, bytes_max: u64) -> Option<u32> {
    let attr = cache.attr(gfid, Accuracy::Exact).filter(|attr| attr.kind == FileKind::File && (1..=bytes_max).contains(&attr.size))?;
    u32::try_from(attr.size).ok().filter(|_| cache.holds(gfid, cache.now()))
}

impl State {
    /// Answers a read out of what was fetched.
    fn read_fetched(&mut self, cache: &MetadataCache, gfid: Gfid, offset: u64, len: u32) -> Option<Outcome> {
        let (asked, content) = self.fetched.files.get(&gfid)?.clone();
        let within = |at: u64| usize::try_from(at).map_or(content.len(), |at| at.min(content.len()));
        let (part, holds) =
            (within(offset)..within(offset.saturating_add(len.into())), cache.holds(gfid, asked) || Mutation::TrustLookupContent.is_on());
        if !holds || part.end == content.len() {
            self.fetched.take(gfid);
            self.fetched.hits = if holds { (self.fetched.hits + 1).min(HITS_MAX) } else { 0 };
        }
        holds.then(|| Ok((Reply::Payload, content.slice(part))))
    }

    /// The files to fetch together with one that is read now, itself first; and their sizes.
    fn neighbours(&mut self, cache: &MetadataCache, gfid: Gfid) -> Option<Vec<(Gfid, u32)>> {
        let bytes_max = if self.fetched.pays() { SCANNED_BYTES_MAX } else { SMALL_BYTES_MAX };
        let size = small(cache, gfid, bytes_max)?;
        // Programs such as git list a whole tree before they read its files.
        if !self.listed.contains(&gfid) {
            self.listed = cache.siblings(gfid)?.take(LOOKS_MAX).collect();
        }
        let listed = &self.listed;
        let at = listed.iter().position(|other| *other == gfid)?;
        let goes_on = |(first, _): &(Gfid, usize)| *first == listed[0] || self.fetched.pays();
        let misses = self.fetched.misses.filter(goes_on).map_or(1, |(_, misses)| (misses + 1).min(FILES_MAX));
        self.fetched.misses = Some((listed[0], misses));
        let others = listed[at + 1..].iter().chain(&listed[..at]).take(LOOKS_MAX).filter_map(|other| self.unread(cache, *other, bytes_max));
        let mut count = 4 * misses.saturating_sub(ONE_BY_ONE);
        if cache.is_listed_for_lookups(gfid) {
            count = count.min((GUESSES_MAX + GUESSES_PER_HIT * self.fetched.hits).saturating_sub(self.fetched.files.len()));
        }
        Some(self.one_request(std::iter::once((gfid, size)).chain(others).take(count)))
    }

    /// A small file that nobody has asked the servers for, with its size.
    fn unread(&self, cache: &MetadataCache, gfid: Gfid, bytes_max: u64) -> Option<(Gfid, u32)> {
        let is_unread = !cache.object(gfid)?.was_read && !self.fetched.scan.in_flight.contains(&gfid);
        Some((gfid, is_unread.then(|| small(cache, gfid, bytes_max))??))
    }

    /// As many of `files` as fit into a request, and into memory.
    fn one_request(&self, files: impl Iterator<Item = (Gfid, u32)>) -> Vec<(Gfid, u32)> {
        let (room, mut bytes) = (PAYLOAD_BYTES_MAX.min(FETCHED_BYTES_MAX.saturating_sub(self.fetched.bytes)), 0);
        let fits = |(_, size): &(Gfid, u32)| {
            bytes += PAGE_BYTES.max(*size as usize);
            bytes <= room
        };
        files.take(FILES_MAX).take_while(fits).collect()
    }
}

impl<V: LeaseClient> Prefetcher<V> {
    /// Answers `steps`, if they are a read of a prefetched file.
    pub(crate) fn read(&self, caller: &Caller, steps: &[Step]) -> Option<Outcome> {
        let [Step::Do { fop: Fop::Read { gfid, offset, len }, through, .. }] = *steps else { return None };
        if through != Through::default() || !self.state().fetched.files.contains_key(&gfid) {
            return None;
        }
        let mut leased = self.writeback.leased_state()?;
        self.writeback.note_use(&mut leased);
        let mut state = self.state();
        let outcome = state.read_fetched(leased.cache(), gfid, offset, len)?;
        if !leased.cache().leases().is_exclusive() {
            caller.answered_under(None);
        }
        if state.fetched.resumes_scan() {
            self.progress.notify_all();
        }
        Some(outcome)
    }

    /// Fetches a small file that is opened for the first time, so that its open and its read take one round trip together.
    pub(super) fn fetch_at_open(self: &Arc<Self>, caller: &Caller, open: &Fop) -> bool {
        let Some(gfid) = self.lock_both().and_then(|(leased, _)| leased.first_open_to_read(open)) else { return false };
        self.fetch_around(caller, gfid)
            || self.lock_both().is_some_and(|(leased, state)| {
                let files = state.one_request(state.unread(leased.cache(), gfid, SMALL_BYTES_MAX).into_iter());
                drop(state);
                !files.is_empty() && self.fetch_files(caller, leased, &files)
            })
    }

    /// Fetches a small file and its neighbours; false if that is not worth it.
    pub(super) fn fetch_around(self: &Arc<Self>, caller: &Caller, gfid: Gfid) -> bool {
        let Some((leased, mut state)) = self.lock_both() else { return false };
        let is_in_flight = |state: &mut State| state.fetched.scan.in_flight.contains(&gfid);
        if is_in_flight(&mut state) {
            drop(leased);
            self.await_prefetch(caller, state, is_in_flight);
            return true;
        }
        // It may have arrived since the caller looked.
        if state.fetched.files.contains_key(&gfid) {
            return true;
        }
        if small(leased.cache(), gfid, SCANNED_BYTES_MAX).is_none() {
            return false;
        }
        let files = state.neighbours(leased.cache(), gfid);
        drop(state);
        let is_fetched = if let Some(files) = files.filter(|files| files.len() > 1) {
            self.fetch_files(caller, leased, &files)
        } else {
            drop(leased);
            false
        };
        self.scan_after(caller, gfid);
        is_fetched
    }

    /// The reader had to wait for `file`, so the background thread starts or goes on from there.
    fn scan_after(self: &Arc<Self>, caller: &Caller, file: Gfid) {
        let fetched = &mut self.state().fetched;
        let fetch = |this: &Self, caller: &Caller| this.scan_next(caller).is_some();
        let start = || self.start_prefetch("quick-read", caller, fetch, |state| state.fetched.scan = Scan::default());
        let is_worthwhile = fetched.hits >= SCAN_FROM && fetched.pays();
        if is_worthwhile && (fetched.scan.cursor.is_some() || start()) {
            fetched.scan.cursor = Some(file);
        }
    }

    /// One turn of the background thread; `None` at its end.
    fn scan_next(&self, caller: &Caller) -> Option<()> {
        let pauses = |state: &mut State| {
            state.fetched.scan.is_paused = state.fetched.scan_window() == 0 && !state.is_closed;
            state.fetched.scan.is_paused
        };
        drop(self.progress.wait_timeout_while(self.state(), WAIT_MAX, pauses));
        let (leased, mut state) = self.lock_both()?;
        let next = leased
            .cache()
            .successors(state.fetched.scan.cursor?, LOOKS_MAX)
            .filter_map(|gfid| state.unread(leased.cache(), gfid, SCANNED_BYTES_MAX));
        let files = state.one_request(next.take(state.fetched.scan_window()));
        state.fetched.scan.cursor = Some(files.last()?.0);
        state.fetched.scan.in_flight = files.iter().map(|(gfid, _)| *gfid).collect();
        drop(state);
        let is_fetched = self.fetch_files(caller, leased, &files);
        self.state().fetched.scan.in_flight.clear();
        self.progress.notify_all();
        is_fetched.then_some(())
    }

    /// One request for the content of `files`; false if none of them came.
    fn fetch_files(&self, caller: &Caller, leased: MutexGuard<'_, crate::cache::writeback::State>, files: &[(Gfid, u32)]) -> bool {
        let asked = leased.cache().now();
        drop(leased);
        let opens = files.iter().map(|&(gfid, _)| Fop::Open { gfid, flags: 0 });
        let reads = files.iter().map(|&(gfid, len)| Fop::Read { gfid, offset: 0, len });
        let late = Step::independent;
        let steps: Vec<Step> = opens.chain(reads).map(late).collect();
        let Ok(outcomes) = self.ask(caller, &steps) else { return false };
        self.writeback.release(caller, files.iter().zip(&outcomes).filter(|(_, open)| open.is_ok()).map(|((gfid, _), _)| *gfid));
        let mut state = self.state();
        for (number, &(gfid, size)) in files.iter().enumerate() {
            let Some(Ok((opened, _))) = outcomes.get(number) else { continue };
            // One that was found damaged, and mended, may be longer than was thought.
            if let (Reply::Attr(attr), Some(Ok((_, content)))) = (opened, outcomes.get(files.len() + number))
                && (attr.size, content.len()) == (size.into(), size as usize)
            {
                let is_trusted = Mutation::TrustBackgroundPrefetch.is_on() && state.fetched.scan.in_flight.contains(&gfid);
                state.fetched.keep(gfid, if is_trusted { u64::MAX } else { asked }, content);
            }
        }
        files.iter().any(|(gfid, _)| state.fetched.files.contains_key(gfid))
    }
}
