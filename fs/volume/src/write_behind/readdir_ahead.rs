//! Prefetches directories for a process that walks a tree, as `find`, `du` and `rm -r` do (`performance.quick-read`).
//!
//! Each listing names subdirectories. Once a process has descended into some of them, the next ones are fetched with the one that it
//! needs, in one request: a lease, the first page and the attributes of each. The longer the walk goes on, the more are fetched at a time.

use super::Shared;
use super::cache::MetadataCache;
use super::scope::{Basis, Wanted};
use crate::leases::LeaseClient;
use brickraft_driver as driver;
use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{DirEntry, FileKind, Fop, Gfid, PAYLOAD_BYTES_MAX};
use brickraft_vocabulary::listing::PAGE_BYTES;
use brickraft_vocabulary::steps::{STEPS_MAX, Step};
use std::time::{Duration, Instant};

/// Directories of one request: each takes three steps.
const DIRS_MAX: usize = STEPS_MAX / 3;
/// The page of a directory that nobody has asked for yet: about 300 names.
const AHEAD_BYTES: u32 = (PAYLOAD_BYTES_MAX as u32 - PAGE_BYTES) / DIRS_MAX as u32;
/// Subdirectories that are remembered.
const KNOWN_MAX: usize = 65_536;
/// A walk is over when nothing was listed for so long.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// So many subdirectories are listed one by one. With each after them, four more are fetched than with the last.
const ONE_BY_ONE: usize = 1;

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
}

impl Walk {
    /// Takes a page of the listing of `dir`. Entries without attributes are in other groups.
    pub(super) fn note_page(&mut self, dir: Gfid, entries: &[DirEntry]) {
        if self.known.len().max(self.stack.len()) >= KNOWN_MAX || self.listed.is_some_and(|listed| driver::since(listed) >= IDLE_MAX) {
            *self = Self::default();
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
        let others = std::iter::from_fn(|| self.stack.pop()).filter(|other| self.known.insert(*other, false) == Some(true));
        Some(std::iter::once(dir).chain(others.filter(|other| !is_cached(*other))).take(count).collect())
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

impl<V: LeaseClient> Shared<V> {
    /// Fetches the directory that `query` needs together with the next ones; false if that is not worth it.
    pub(super) fn list_ahead(&self, caller: &Caller, query: &Fop) -> bool {
        let (Some(basis), true) = (self.lasting(), (self.options)().fetches) else { return false };
        let Some(mut state) = self.believed() else { return false };
        let cache = &mut state.cache;
        let Some((needed, lists)) = subject(cache, query) else { return false };
        let mut walk = std::mem::take(cache.walk());
        let dirs = walk.next(needed, lists, |dir| cache.is_listed(dir));
        *cache.walk() = walk;
        let Some(dirs) = dirs.filter(|dirs| dirs.len() > 1) else { return false };
        let unleased = dirs.iter().filter(|dir| matches!(basis, Basis::Leases(_)) && cache.scope().since(**dir).is_none());
        let mut leases: Vec<Wanted> = unleased.map(|dir| (dir.bucket(), false)).collect();
        // The directories of a subtree share a bucket.
        leases.sort_unstable();
        leases.dedup();
        drop(state);
        let list = |gfid| Fop::ReadDir { gfid, cookie: 0, bytes: if gfid == needed { PAGE_BYTES } else { AHEAD_BYTES }, plus: true };
        // The server runs consecutive listings concurrently. The attributes come last, because a listing may change the access time.
        let steps: Vec<Step> =
            dirs.iter().copied().map(list).chain(dirs.iter().map(|&gfid| Fop::GetAttr { gfid })).map(Step::plain).collect();
        let is_answered = self.ask(caller, &steps, &[], &leases).is_ok();
        let cache = &mut self.state().cache;
        if cache.scope().since(needed).is_none() {
            // Without leases nothing can be kept, so the walk has to prove itself again.
            cache.walk().descents = 0;
        }
        is_answered
    }
}
