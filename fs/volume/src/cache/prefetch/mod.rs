//! Fetches what a process is about to need: small [`files`], the [`listings`] of a tree, and metadata of the directory that it works in.
//!
//! Metadata goes to the cache. File content stays here, and is checked against the cache when it is read, so a recall need not reach it.
//! All other state is only a hint.

mod files;
mod listings;

use crate::cache::metadata::MetadataCache;
use crate::cache::writeback::{INTERRUPT_POLL, WriteBack, single};
use crate::group::lease::LeaseClient;
use brickraft_driver::sync::{Condvar, Mutex, MutexGuard};
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{DirEntry, Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::leases::{Parts, Rights};
use brickraft_vocabulary::listing::PAGE_BYTES;
use brickraft_vocabulary::steps::{LATE_MAX, Outcome, Step};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// How long a process and a background thread wait for each other. A full response takes as long at 4 Mbit/s.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// After this long without a fetch, unread files are dropped and a tree walk is over.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Objects of a listing whose order is remembered.
const LISTED_MAX: usize = 10_000;

/// The prefetcher of one replica group.
pub(crate) struct Prefetcher<V> {
    writeback: Arc<WriteBack<V>>,
    /// Locked after the state of write-back, if both are needed.
    state: Mutex<State>,
    /// A prefetch has ended, or there is room for more.
    progress: Condvar,
}

#[derive(Debug, Default)]
struct State {
    fetched: files::Fetched,
    walk: listings::Walk,
    /// The objects of the last listing, in order.
    listed: Vec<Gfid>,
    is_closed: bool,
}

impl State {
    /// Notes what a page shows, because a process may need that next.
    fn note_listed(&mut self, dir: Gfid, cookie: u64, entries: &[DirEntry]) {
        self.walk.note_page(dir, entries);
        // The process is still working on another directory.
        if self.walk.is_in_background(dir) {
            return;
        }
        if cookie == 0 {
            self.listed.clear();
        }
        let room = LISTED_MAX.saturating_sub(self.listed.len());
        self.listed.extend(entries.iter().filter(|entry| entry.attr.is_some()).take(room).map(|entry| entry.gfid));
    }

    /// A process that reads an extended attribute of one listed object will read it of the next ones too.
    fn xattr_queries(&self, cache: &MetadataCache, gfid: Gfid, name: &Bytes) -> Vec<Step> {
        // Without a lease the answers could not be remembered, and would be asked for again and again.
        let listed = self.listed.iter().position(|listed| *listed == gfid).filter(|_| cache.leases().reads(gfid, &Parts::PERMISSIONS));
        let Some(at) = listed else { return Vec::new() };
        let unknown = |gfid: &&Gfid| {
            cache.leases().reads(**gfid, &Parts::PERMISSIONS) && !cache.object(**gfid).is_some_and(|object| object.lacks(name))
        };
        let ask = |gfid: &Gfid| Step::independent(Fop::GetXattr { gfid: *gfid, name: name.clone() });
        self.listed[at..].iter().filter(unknown).take(LATE_MAX).map(ask).collect()
    }
}

impl<V> Prefetcher<V> {
    pub(crate) fn new(writeback: Arc<WriteBack<V>>) -> Arc<Self> {
        Arc::new(Self { writeback, state: Mutex::default(), progress: Condvar::default() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic holds it")
    }

    /// Drops the files that were not read in time.
    pub(crate) fn expire(&self) {
        self.state().fetched.tidy();
    }

    /// Drops all files.
    pub(crate) fn clear(&self) {
        self.state().fetched.clear();
    }

    /// Lets the background threads end.
    pub(crate) fn stop(&self) {
        self.state().is_closed = true;
        self.progress.notify_all();
    }
}

impl<V: LeaseClient> Prefetcher<V> {
    /// Notes the listings in a reply, from the cache or from the servers.
    pub(crate) fn observe(&self, steps: &[Step], outcomes: &[Outcome]) {
        for (step, outcome) in steps.iter().zip(outcomes) {
            if let (Some(Fop::ReadDir { gfid, cookie, .. }), Ok((Reply::Entries { entries, .. }, _))) = (step.fop(), outcome)
                && self.writeback.scope().is_some()
            {
                self.state().note_listed(*gfid, *cookie, entries);
            }
        }
    }

    /// Fetches what `steps` have missed in the cache, with what is likely to follow. True if they should be tried again.
    pub(crate) fn fetch(self: &Arc<Self>, caller: &Caller, steps: &[Step]) -> bool {
        if let [Step::Do { fop: open @ Fop::Open { .. }, .. }, _] = steps {
            return self.fetch_at_open(caller, open);
        }
        let Some(((fop, ..), scope)) = single(steps).zip(self.writeback.usable_scope()) else { return false };
        match fop {
            Fop::Lookup { parent, .. } => self.list_ahead(caller, fop) || self.fetch_next_page(caller, *parent),
            Fop::GetAttr { .. } | Fop::ReadDir { .. } => self.list_ahead(caller, fop),
            Fop::Create { parent, .. } | Fop::MkDir { parent, .. } | Fop::Symlink { parent, .. } => self.fetch_busy_dir(caller, *parent),
            Fop::Unlink { parent, .. } | Fop::RmDir { parent, .. } | Fop::Rename { parent, .. } => {
                scope.exclusive().is_none() && self.fetch_busy_dir(caller, *parent)
            }
            Fop::Read { gfid, offset: 0, .. } => self.fetch_around(caller, *gfid),
            Fop::GetXattr { gfid, name } => self.fetch_xattrs(caller, *gfid, name),
            _ => false,
        }
    }

    /// Lists a directory in which many lookups miss.
    fn fetch_next_page(&self, caller: &Caller, dir: Gfid) -> bool {
        let Some((cookie, bytes)) = self.writeback.state().cache_mut().next_page(dir, self.writeback.client().stats().link_delay()) else {
            return false;
        };
        // Its size tells how many pages are left.
        self.ask(caller, &[Fop::ReadDir { gfid: dir, cookie, bytes, plus: true }, Fop::GetAttr { gfid: dir }].map(Step::plain)).is_ok()
    }

    /// Fetches what is needed to defer changes in a directory, once it is changed repeatedly.
    fn fetch_busy_dir(&self, caller: &Caller, dir: Gfid) -> bool {
        let is_due = self.writeback.leased_state().is_some_and(|mut leased| {
            leased.cache().leases().has(dir, &Rights::exclusive(Parts::CONTENT)) && leased.cache_mut().is_busy(dir)
        });
        is_due && self.ask(caller, &MetadataCache::questions(dir, PAGE_BYTES)).is_ok()
    }

    fn fetch_xattrs(&self, caller: &Caller, gfid: Gfid, name: &Bytes) -> bool {
        let cached = self.writeback.state();
        let questions = self.state().xattr_queries(cached.cache(), gfid, name);
        drop(cached);
        let Some(Ok(outcomes)) = (questions.len() > 1).then(|| self.ask(caller, &questions)) else { return false };
        // Prefetching pays only where the attribute is absent.
        if outcomes.iter().any(Result::is_ok) {
            self.state().listed.clear();
        }
        true
    }

    fn ask(&self, caller: &Caller, steps: &[Step]) -> Result<Vec<Outcome>, Errno> {
        self.writeback.ask(caller, steps, &[], &[]).inspect(|outcomes| self.observe(steps, outcomes))
    }

    /// Locks the cache and then the prefetcher, if the leases and the volume's options allow prefetching.
    fn lock_both(&self) -> Option<(MutexGuard<'_, crate::cache::writeback::State>, MutexGuard<'_, State>)> {
        Some((self.writeback.leased_state().filter(|_| self.writeback.options().fetches)?, self.state()))
    }

    /// Starts a thread with the rights of `caller`, which calls `fetch` until that returns false, and then `reset`. False if it cannot start.
    fn start_prefetch(self: &Arc<Self>, name: &str, caller: &Caller, fetch: fn(&Self, &Caller) -> bool, reset: fn(&mut State)) -> bool {
        let (this, caller) = (Arc::clone(self), Caller::new(0, caller.user()));
        let run = move || {
            while fetch(&this, &caller) {}
            reset(&mut this.state());
            this.progress.notify_all();
        };
        thread::spawn(name, run).is_ok()
    }

    /// Waits while a prefetch has what `caller` needs in flight, so that it is not transferred twice.
    fn await_prefetch(&self, caller: &Caller, mut state: MutexGuard<'_, State>, is_in_flight: impl Fn(&mut State) -> bool) {
        let deadline = driver::now() + caller.limit(|| true).unwrap_or(WAIT_MAX);
        while is_in_flight(&mut state) && driver::now() < deadline && !self.writeback.is_interrupted(caller) {
            (state, _) = self.progress.wait_timeout(state, INTERRUPT_POLL).expect("no panic holds it");
        }
    }
}
