//! Prefetches directories for a process that walks a tree, as `find`, `du` and `rm -r` do (`performance.quick-read`).
//!
//! Each listing names subdirectories. Once a process has descended into some of them, the next ones are fetched with the one that it
//! needs, in one request: the first page and the attributes of each. The longer the walk goes on, the more are fetched at a time.
//! Once the requests are full, a thread goes on fetching while the process works.

use super::{IDLE_MAX, Prefetcher};
use crate::cache::metadata::MetadataCache;
use crate::group::lease::LeaseClient;
use brickraft_driver as driver;
use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{DirEntry, FileKind, Fop, Gfid, PAYLOAD_BYTES_MAX};
use brickraft_vocabulary::listing::PAGE_BYTES;
use brickraft_vocabulary::steps::{STEPS_MAX, Step};
use std::sync::Arc;
use std::time::Instant;

/// Directories of one request: each takes two steps, and a share of the response.
const DIRS_MAX: usize = STEPS_MAX / 3;
/// The page of a directory that nobody has asked for yet: about 300 names.
const AHEAD_BYTES: u32 = (PAYLOAD_BYTES_MAX as u32 - PAGE_BYTES) / DIRS_MAX as u32;
/// Subdirectories that are remembered.
const KNOWN_MAX: usize = 65_536;
/// So many subdirectories are listed one by one. With each after them, four more are fetched than with the last.
const ONE_BY_ONE: usize = 1;
/// Requests in the background after the last wait of a process. This bounds what is fetched in vain when a walk ends early.
const BACKGROUND_MAX: usize = 8;

/// The subdirectories that recent listings have shown.
#[derive(Debug, Default)]
pub(super) struct Walk {
    /// Each with whether it is still to be fetched.
    known: HashMap<Gfid, bool>,
    /// The last one is the next that a depth-first walk reaches.
    stack: Vec<Gfid>,
    /// How often a process had to wait for one.
    descents: usize,
    listed: Option<Instant>,
    /// `Some` while the background thread runs: the directories that it has asked for.
    in_background: Option<Vec<Gfid>>,
    /// The requests that it may still make.
    budget: usize,
}

impl Walk {
    /// Takes a page of the listing of `dir`. Entries without attributes are in other groups.
    pub(super) fn note_page(&mut self, dir: Gfid, entries: &[DirEntry]) {
        if self.known.len().max(self.stack.len()) >= KNOWN_MAX || self.listed.is_some_and(|listed| driver::since(listed) >= IDLE_MAX) {
            *self = Self { in_background: self.in_background.take(), ..Self::default() };
        }
        self.listed = Some(driver::now());
        // It may be removed next, and a missing directory would end the request for those behind it.
        self.known.entry(dir).and_modify(|is_pending| *is_pending = false);
        for entry in entries.iter().rev().filter(|entry| entry.kind == FileKind::Dir && entry.attr.is_some()) {
            // One that was fetched before may have been recalled since.
            if self.known.insert(entry.gfid, true) != Some(true) {
                self.stack.push(entry.gfid);
            }
        }
    }

    /// The directories to fetch now that a process needs `dir`, itself first. `lists`: it needs more than the attributes.
    fn next(&mut self, dir: Gfid, lists: bool, is_cached: impl Fn(Gfid) -> bool) -> Option<Vec<Gfid>> {
        let is_pending = self.known.get_mut(&dir).filter(|is_pending| **is_pending)?;
        // Attributes alone are no sign of a walk: `ls -l` needs those too.
        if !lists && self.descents < ONE_BY_ONE {
            return None;
        }
        *is_pending = false;
        self.descents += 1;
        let count = DIRS_MAX.min(4 * self.descents.saturating_sub(ONE_BY_ONE));
        Some(std::iter::once(dir).chain(self.upcoming(is_cached)).take(count).collect())
    }

    /// Takes the directories that are still to be fetched.
    fn upcoming(&mut self, is_cached: impl Fn(Gfid) -> bool) -> impl Iterator<Item = Gfid> {
        let Self { stack, known, .. } = self;
        std::iter::from_fn(|| stack.pop()).filter(move |dir| known.insert(*dir, false) == Some(true) && !is_cached(*dir))
    }

    pub(super) fn is_in_background(&self, dir: Gfid) -> bool {
        self.in_background.iter().any(|dirs| dirs.contains(&dir))
    }
}

/// The directory that a query is about, and whether it lists it.
fn subject(cache: &MetadataCache, query: &Fop) -> Option<(Gfid, bool)> {
    match query {
        Fop::ReadDir { gfid, cookie: 0, plus: true, .. } => Some((*gfid, true)),
        Fop::GetAttr { gfid } => Some((*gfid, false)),
        Fop::Lookup { parent, name } => Some((cache.name(*parent, name)?.gfid, false)),
        _ => None,
    }
}

impl<V: LeaseClient> Prefetcher<V> {
    /// Fetches the directory that `query` needs together with the next ones; false if that is not worth it.
    pub(super) fn list_ahead(self: &Arc<Self>, caller: &Caller, query: &Fop) -> bool {
        let Some((leased, mut state)) = self.lock_both() else { return false };
        let cache = leased.cache();
        let Some((needed, lists)) = subject(cache, query) else { return false };
        if state.walk.is_in_background(needed) {
            state.walk.budget = BACKGROUND_MAX;
            drop(leased);
            self.await_prefetch(caller, state, |state| state.walk.is_in_background(needed));
            return true;
        }
        let dirs = state.walk.next(needed, lists, |dir| cache.is_listed(dir));
        drop((leased, state));
        let Some(dirs) = dirs.filter(|dirs| dirs.len() > 1) else { return false };
        let is_answered = self.fetch_listings(caller, &dirs);
        if is_answered && dirs.len() >= brickraft_driver::Limit::ForegroundListings.or(DIRS_MAX) {
            self.start_background(caller);
        }
        is_answered
    }

    fn start_background(self: &Arc<Self>, caller: &Caller) {
        let mut state = self.state();
        let walk = &mut state.walk;
        let start = || self.start_prefetch("readdir-ahead", caller, Self::fetch_upcoming, |state| state.walk.in_background = None);
        walk.budget = BACKGROUND_MAX;
        if walk.in_background.is_none() && start() {
            walk.in_background = Some(Vec::new());
        }
    }

    /// One turn of the background thread; false at its end.
    fn fetch_upcoming(&self, caller: &Caller) -> bool {
        let Some((leased, mut state)) = self.lock_both() else { return false };
        let walk = &mut state.walk;
        let count = if walk.budget > 0 && walk.descents > 0 { DIRS_MAX } else { 0 };
        let dirs: Vec<Gfid> = walk.upcoming(|dir| leased.cache().is_listed(dir)).take(count).collect();
        (walk.in_background, walk.budget) = (Some(dirs.clone()), walk.budget.saturating_sub(1));
        drop((leased, state));
        self.progress.notify_all();
        !dirs.is_empty() && self.fetch_listings(caller, &dirs)
    }

    /// One request for the first pages and attributes of `dirs`, which is not empty.
    fn fetch_listings(&self, caller: &Caller, dirs: &[Gfid]) -> bool {
        let needed = dirs[0];
        let list = |gfid| Fop::ReadDir { gfid, cookie: 0, bytes: if gfid == needed { PAGE_BYTES } else { AHEAD_BYTES }, plus: true };
        // The server runs consecutive listings concurrently. The attributes come last, because a listing may change the access time.
        let steps: Vec<Step> =
            dirs.iter().copied().map(list).chain(dirs.iter().map(|&gfid| Fop::GetAttr { gfid })).map(Step::plain).collect();
        let is_answered = self.ask(caller, &steps).is_ok();
        let cached = self.writeback.state();
        if !cached.cache().holds(needed, cached.cache().now()) {
            // Without leases nothing can be kept, so the walk has to prove itself again.
            self.state().walk.descents = 0;
        }
        is_answered
    }
}
