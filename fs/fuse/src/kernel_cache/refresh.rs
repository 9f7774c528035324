//! Makes the kernel's pages and size of an open file current, before a GETATTR is answered or a lock is granted.
//!
//! The reply to a GETATTR cannot do that. The kernel discards it if a write, a notification or another reply has come in between, and the
//! read continues with the old pages and size. So a *refresh* takes these steps, whose order keeps the zeros past the old end unreadable:
//!
//! 1. It fetches the attributes, and marks the pages as stale unless they are still valid (`validity`).
//! 2. It has the kernel apply a smaller size or new permissions, with a stat(2) of its own.
//! 3. It waits until a worker has dropped the stale pages, and has then raised the size.
//!
//! Under an unbroken lease on the whole file only the first step remains. sendfile(2), splice(2) and mappings send no GETATTR, so files
//! without such a lease are also refreshed periodically.
//!
//! READs and WRITEs hold page locks, so they never wait for a refresh. `transfers` orders them against each other.

use super::mappings::is_mapped_by;
use super::notifier::{Notifier, StatTarget};
use super::open_files::{OpenFile, OpenFiles, State};
use super::pages::WHOLE;
use crate::MountOptions;
use crate::backend::attr_of;
use crate::filesystem::Res;
use crate::nodes::{Nodes, inode_number};
use crate::waiters::Waiters;
use brickraft_vocabulary::caller::{Caller, ELSEWHERE};
use brickraft_vocabulary::fop::{Attr, Errno, Fop, Gfid};
use brickraft_vocabulary::invalidation::{Coverage, PageLease, PageLeases};
use brickraft_vocabulary::translator::Translator;
use fuser::INodeNo;
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// The time between two refreshes of a file without a lease. Each may recall a writer's lease.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How often a waiting request looks for a signal or a handover.
pub(super) const INTERRUPT_POLL: Duration = Duration::from_millis(20);
/// How long a drop is awaited while no transfer of its file is being served, and the same if the waiters may be the cause.
const STALL_MAX: Duration = Duration::from_secs(60);
pub(super) const CROWDED_STALL_MAX: Duration = Duration::from_secs(2);
/// How often a refresh starts again because of a truncation.
const ATTEMPTS_MAX: usize = 8;

const fn access_of(attr: &Attr) -> [u32; 3] {
    [attr.mode, attr.uid, attr.gid]
}

pub(super) fn covers(lease: Option<PageLease>, coverage: Coverage) -> bool {
    lease.is_some_and(|lease| lease.coverage >= coverage)
}

fn is_size_leased(state: &State, lease: Option<PageLease>) -> bool {
    state.validity.has_size && state.validity.is_leased(lease)
}

fn has_new_access(state: &State, attr: &Attr) -> bool {
    state.access.is_some_and(|access| access != access_of(attr))
}

/// Marks the pages as stale unless they match `attr`. `is_stable`: the lease already held when `attr` was requested.
fn validate(state: &mut State, attr: &Attr, lease: Option<PageLease>, is_stable: bool) {
    let (is_leased, holds) = (state.validity.is_leased(lease), state.validity.holds(lease, attr));
    if !holds {
        state.pages.invalidate(WHOLE);
    }
    state.pages.has_size &= holds;
    state.access.get_or_insert(access_of(attr));
    // Attributes from before a lease do not show that the pages were still valid when it began.
    state.validity.renew(lease.filter(|_| is_stable || is_leased || !holds), attr, Instant::now());
}

/// Why a file is refreshed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// The GETATTR before a read(2) or lseek(2).
    Read,
    /// Any other GETATTR.
    Stat,
    /// A lock or a poll. No reply carries the attributes.
    NoReply,
}

/// Keeps the content of open files coherent.
pub(crate) struct Refresher {
    pub(crate) files: OpenFiles,
    pub(super) leases: OnceLock<Weak<dyn PageLeases>>,
    volume: Arc<dyn Translator>,
    pub(super) nodes: Arc<Nodes>,
    pub(super) notifier: Arc<Notifier>,
    waiters: Waiters,
    ino32: bool,
}

impl Refresher {
    pub(super) fn new(volume: &Arc<dyn Translator>, nodes: &Arc<Nodes>, notifier: &Arc<Notifier>, options: &MountOptions) -> Self {
        Self {
            files: OpenFiles::new(nodes),
            leases: OnceLock::new(),
            volume: Arc::clone(volume),
            nodes: Arc::clone(nodes),
            notifier: Arc::clone(notifier),
            waiters: Waiters::new(options.threads),
            ino32: options.ino32,
        }
    }

    pub(super) fn lease(&self, ino: INodeNo) -> Option<PageLease> {
        let gfid = self.nodes.gfid(ino).ok()?;
        match self.volume.undisturbed_in(gfid) {
            Some(exclusive) => Some(PageLease::new((exclusive.since, 0), Coverage::Group)),
            None => self.leases.get()?.upgrade()?.page_lease(gfid),
        }
    }

    /// Whether the pages and the size are current without a refresh.
    fn is_current(&self, file: &OpenFile) -> bool {
        let (lease, state) = (self.lease(file.ino), file.state());
        is_size_leased(&state, lease) && !state.pages.is_stale()
    }

    /// Whether a reader has to be answered by [`Self::getattr`].
    pub(crate) fn needs_refresh(&self, ino: INodeNo) -> bool {
        self.files.get(ino).is_some_and(|file| !self.is_current(&file))
    }

    /// Returns the attributes from `fetch`, after a refresh if the file is open for reading or is being read.
    pub(crate) fn getattr(&self, caller: &Caller, ino: INodeNo, trigger: Trigger, fetch: impl Fn() -> Res<Attr>) -> Res<Attr> {
        let file = if trigger == Trigger::Read { self.files.get(ino) } else { self.files.readable(ino) };
        let Some(file) = file else { return fetch() };
        let mut attempts = (0..ATTEMPTS_MAX).map(|_| self.try_refresh(caller, &file, trigger, &fetch));
        attempts.find_map(Result::transpose).unwrap_or_else(&fetch)
    }

    fn refresh(&self, caller: &Caller, ino: INodeNo) -> Res<()> {
        let (caller, fop) = (&caller.clone().reading(), Fop::GetAttr { gfid: self.nodes.gfid(ino)? });
        self.getattr(caller, ino, Trigger::NoReply, || attr_of(&fop, self.volume.call_as(caller, &fop, &[])?.0)).map(drop)
    }

    /// `None`: a truncation has overtaken the attributes.
    fn try_refresh(&self, caller: &Caller, file: &Arc<OpenFile>, trigger: Trigger, fetch: impl Fn() -> Res<Attr>) -> Res<Option<Attr>> {
        let (before, state) = (self.lease(file.ino), file.state());
        let (size_max, mut truncations) = (state.size_max, state.truncations);
        drop(state);
        let attr = fetch()?;
        let (lease, mut state) = (self.lease(file.ino), file.state());
        let mut is_stable = covers(before, Coverage::File) && before.map(|lease| lease.epoch) == lease.map(|lease| lease.epoch);
        validate(&mut state, &attr, lease, is_stable);
        if state.validity.has_size && !state.pages.is_stale() {
            return Ok(Some(attr));
        }
        let has_shrunk = attr.size < size_max.min(state.size_max) && !state.validity.has_size;
        let needs_stat = has_shrunk || has_new_access(&state, &attr);
        drop(state);
        // A notification would void this reply, which may be the one that step 2 waits for.
        if trigger == Trigger::Stat && (needs_stat || self.notifier.has_job(file.ino)) {
            return Ok(Some(attr));
        }
        if needs_stat {
            let is_applied = self.stat(caller, file, &attr)?;
            if is_applied || trigger == Trigger::Read {
                let mut state = file.state();
                state.size_before_truncation = state.size_before_truncation.max(if is_applied { 0 } else { size_max });
                state.size_max = if state.size_max == size_max { attr.size } else { state.size_max };
                (state.access, truncations) = (Some(access_of(&attr)), truncations + 1);
                state.truncated(attr.size);
            }
            // Only the reply is left to lower the size. The kernel then drops the pages itself.
            if !is_applied && has_shrunk && trigger == Trigger::Read {
                return Ok(Some(attr));
            }
            is_stable &= is_applied;
        }
        let mut state = file.state();
        if state.truncations == truncations && !state.validity.has_size {
            state.pages.raise(attr.size);
            state.size_max = state.size_max.max(attr.size);
        }
        let target = state.pages.stale;
        drop(state);
        self.await_drop(caller, file, target)?;
        let mut state = file.state();
        if state.truncations != truncations {
            return Ok(None);
        }
        state.validity.has_size |= is_stable && state.validity.is_leased(lease);
        Ok(Some(attr))
    }

    /// Has the kernel fetch and apply the attributes. False if the file cannot be reached.
    fn stat(&self, caller: &Caller, file: &OpenFile, attr: &Attr) -> Res<bool> {
        let _permit = self.waiters.admit(caller)?;
        Ok(self.notifier.stat(file.ino, self.stat_target(caller, file, attr.gfid)))
    }

    pub(super) fn stat_target(&self, caller: &Caller, file: &OpenFile, gfid: Gfid) -> StatTarget {
        let threads = [caller.thread(), file.state().reader.map_or(0, |(thread, _)| thread)];
        StatTarget { number: inode_number(gfid, self.ino32), threads, path: self.nodes.path_of(gfid) }
    }

    /// Waits until `target` drops are done.
    pub(super) fn await_drop(&self, caller: &Caller, file: &Arc<OpenFile>, target: u64) -> Res<()> {
        if file.state().pages.dropped >= target {
            return Ok(());
        }
        let (_permit, began) = (self.waiters.admit(caller)?, Instant::now());
        let (mut progressed, mut transfers) = (began, 0);
        loop {
            file.start_drop(&self.notifier);
            let state = file.wait_while(INTERRUPT_POLL, |state| state.pages.dropped < target);
            if state.pages.dropped >= target {
                return Ok(());
            }
            if std::mem::replace(&mut transfers, state.pages.ended) < state.pages.begun {
                progressed = Instant::now();
            }
            drop(state);
            if self.notifier.is_paused() {
                return Err(ELSEWHERE);
            }
            if caller.is_interrupted(false) || caller.limit(|| true).is_some_and(|limit| began.elapsed() > limit) {
                return Err(Errno::EINTR);
            }
            // The READ that holds a page lock may be queued behind the waiters. Those that try again are queued behind it.
            if progressed.elapsed() > CROWDED_STALL_MAX && self.waiters.may_fill_a_ring() {
                return Err(Errno::EINTR);
            }
            if progressed.elapsed() > STALL_MAX {
                tracing::warn!(path = ?self.path(file.ino), "the kernel has not dropped a file's outdated pages; reads fail with EIO");
                return Err(Errno::EIO);
            }
        }
    }

    pub(super) fn path(&self, ino: INodeNo) -> std::path::PathBuf {
        self.nodes.gfid(ino).ok().and_then(|gfid| self.nodes.path_of(gfid)).unwrap_or_default()
    }

    /// A file is being opened with `attr`. Returns whether the kernel may keep its pages. `is_leased` tells whether `attr` is still valid.
    pub(crate) fn open(&self, ino: INodeNo, attr: &Attr, is_leased: impl FnOnce() -> bool) -> bool {
        let Some(file) = self.files.get(ino) else { return false };
        let (lease, is_stable, has_size) = (self.lease(ino), is_leased(), self.nodes.has_size(ino, attr.size));
        let mut state = file.state();
        let is_first = state.access.is_none();
        validate(&mut state, attr, lease, is_stable);
        state.validity.has_size |= is_first && has_size && is_stable && covers(lease, Coverage::File);
        // The open may have repaired a copy that had lost its end, and the kernel reads only up to the size that it has.
        if state.reader.is_some() && (!has_size || state.pages.is_stale()) {
            let _ = self.notifier.expire_attributes(ino);
        }
        !state.pages.is_stale()
    }

    /// A reply is about to carry `attr`. Returns whether it may have a timeout, during which reads send no GETATTR.
    pub(crate) fn announce(&self, attr: &Attr, is_entry: bool) -> bool {
        let Some(file) = self.nodes.id_of(attr.gfid).and_then(|ino| self.files.get(ino)) else { return true };
        let (lease, mut state) = (self.lease(file.ino), file.state());
        let is_read = state.reader.is_some();
        if is_entry && is_read && attr.size > state.size_max && !is_size_leased(&state, lease) && !has_new_access(&state, attr) {
            // The kernel would raise the size before it drops the last page. This voids the attributes, so that it sends a GETATTR.
            let _ = self.notifier.expire_attributes(file.ino);
            return false;
        }
        state.size_max = state.size_max.max(attr.size);
        !is_read || (!state.pages.is_stale() && state.validity.holds(lease, attr))
    }

    /// A SETATTR is about to be answered. The kernel always applies that reply, even after a newer size.
    pub(crate) fn setattr(&self, ino: INodeNo, attr: &Attr) {
        let Some(file) = self.files.get(ino) else { return };
        let mut state = file.state();
        state.size_before_truncation = state.size_before_truncation.max(state.size_max);
        (state.size_max, state.access) = (attr.size, Some(access_of(attr)));
        state.truncated(attr.size);
    }

    /// A lock has been granted. Fails only with [`ELSEWHERE`], since the lock is held either way.
    pub(crate) fn locked(&self, caller: &Caller, ino: INodeNo, is_write_lock: bool) -> Res<()> {
        let Some(file) = self.files.readable(ino) else { return Ok(()) };
        file.state().mappings.write_locks += u64::from(is_write_lock);
        if self.is_current(&file) {
            return Ok(());
        }
        match self.refresh(&caller.uninterruptible(), ino) {
            // Without pages the next access reports the error.
            Err(e) if e != ELSEWHERE => self.drop_now(caller, &file, WHOLE),
            refreshed => refreshed,
        }
    }

    /// A range is about to be unlocked or downgraded. See `mappings`. Fails only with [`ELSEWHERE`].
    pub(crate) fn unlocking(&self, caller: &Caller, ino: INodeNo, range: Range<u64>, is_lost: bool) -> Res<()> {
        let Some(file) = self.files.get(ino).filter(|file| file.state().mappings.may_be_dirty_under_lock()) else { return Ok(()) };
        if is_lost {
            // The writeback fails now, which discards the stores. After the unlock it would succeed.
            return self.drop_now(caller, &file, WHOLE);
        }
        let coverage = self.lease(ino).map(|lease| lease.coverage);
        if coverage != Some(Coverage::Group) && file.state().mappings.should_search(&range) {
            let _permit = self.waiters.admit(caller)?;
            let is_mapped = self.nodes.gfid(ino).is_ok_and(|gfid| is_mapped_by(caller.thread(), inode_number(gfid, self.ino32)));
            let mappings = &mut file.state().mappings;
            (mappings.are_known, mappings.searched_at) = (mappings.are_known || is_mapped, mappings.write_locks);
        }
        let dirty = file.state().mappings.unlock(range, coverage);
        dirty.map_or(Ok(()), |range| self.drop_now(caller, &file, range))
    }

    fn drop_now(&self, caller: &Caller, file: &Arc<OpenFile>, range: Range<u64>) -> Res<()> {
        let mut state = file.state();
        state.pages.invalidate(range);
        let target = state.pages.stale;
        drop(state);
        if self.await_drop(caller, file, target) == Err(ELSEWHERE) { Err(ELSEWHERE) } else { Ok(()) }
    }

    /// Refreshes the files that are open for reading, the longest unpolled first, and starts none after `budget`. For a leased file the
    /// client's cache answers, which keeps the lease in use.
    pub(super) fn poll(&self, budget: Duration) {
        let (began, mut files) = (Instant::now(), self.files.all());
        files.sort_by_cached_key(|file| (self.is_current(file), file.state().polled));
        for file in files.iter().take_while(|_| began.elapsed() < budget) {
            let (lease, mut state) = (self.lease(file.ino), file.state());
            let Some((_, user)) = state.reader else { continue };
            if !covers(lease, Coverage::Unshared) && std::mem::take(&mut state.mappings.is_writeback_due) {
                state.pages.invalidate(WHOLE);
            }
            let is_current = is_size_leased(&state, lease) && !state.pages.is_stale();
            if is_current && covers(lease, Coverage::Group) || !is_current && state.polled.is_some_and(|at| at.elapsed() < REFRESH_INTERVAL)
            {
                continue;
            }
            state.polled = (!is_current).then(Instant::now);
            drop(state);
            let caller = &Caller::new(0, user);
            // After a failure the next poll tries again.
            let _ = caller.within(REFRESH_INTERVAL, || self.refresh(caller, file.ino));
        }
    }
}
