//! The state of open files, and the workers that drop their pages.
//!
//! Dropping takes page locks, which READs and WRITEs hold while they wait for other mounts. So a recall
//! waits only while the file is idle. Readers wait instead (`refresh`).

use super::mappings::Mappings;
use super::notifier::Notifier;
use super::overlaps::Overlaps;
use super::pages::{Pages, WHOLE, Work};
use super::validity::Validity;
use crate::nodes::Nodes;
use crate::sharded::Sharded;
use brickraft_vocabulary::caller::User;
use fuser::INodeNo;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Workers beyond which a recall leaves the drop to the next reader or poll.
const WORKERS_MAX: usize = 64;

/// What is known of the kernel's inode.
#[derive(Default)]
pub(super) struct State {
    /// The thread and the user that last opened it for reading.
    pub(super) reader: Option<(u32, User)>,
    pub(super) pages: Pages,
    pub(super) overlaps: Overlaps,
    pub(super) validity: Validity,
    pub(super) mappings: Mappings,
    /// The kernel's size is at most this, apart from writes in flight.
    pub(super) size_max: u64,
    /// The same from before a reply that lowers the size, until the kernel is known to have applied it.
    pub(super) size_before_truncation: u64,
    /// Counts the events that may lower the size. A size that was fetched before one must not be stored.
    pub(super) truncations: u64,
    /// The mode, owner and group that the kernel has applied.
    pub(super) access: Option<[u32; 3]>,
    /// When a poll last had to ask the servers.
    pub(super) polled: Option<Instant>,
    /// A handle bypasses the cache, so a transfer may hold no page lock.
    pub(super) has_direct_io: bool,
    has_worker: bool,
    /// The threads in [`OpenFile::wait_while`].
    waiters: usize,
}

impl State {
    /// The kernel applies a reply with this size, which may be lower than its own.
    pub(super) const fn truncated(&mut self, size: u64) {
        self.truncations += 1;
        self.pages.truncated(size);
    }
}

/// A file with at least one handle.
pub(crate) struct OpenFile {
    pub(super) ino: INodeNo,
    state: Mutex<State>,
    /// A drop has ended, or a transfer has begun or ended.
    changed: Condvar,
}

impl OpenFile {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic holds it")
    }

    /// Waits while `condition` holds, for at most `limit`.
    pub(super) fn wait_while(&self, limit: Duration, condition: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        let mut state = self.state();
        state.waiters += 1;
        state = self.changed.wait_timeout_while(state, limit, |state| condition(state)).expect("no panic holds it").0;
        state.waiters -= 1;
        state
    }

    fn notify(&self, state: &State) {
        if state.has_worker || state.waiters > 0 {
            self.changed.notify_all();
        }
    }

    pub(super) fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        self.notify(&state);
        change(&mut state)
    }

    /// A handle that bypasses the cache has been opened.
    pub(crate) fn note_direct_io(&self) {
        self.state().has_direct_io = true;
    }

    /// Whether a mapped page can hold the stores of another user than the one through whose handle it is written back.
    pub(crate) fn has_several_users(&self) -> bool {
        self.state().mappings.has_several_users
    }

    /// Starts a worker if pages are stale, unless a handover has begun.
    pub(super) fn start_drop(self: &Arc<Self>, notifier: &Arc<Notifier>) {
        let (mut state, file) = (self.state(), Arc::clone(self));
        if state.pages.is_stale() && !state.has_worker {
            state.has_worker = notifier.start_worker(move |kernel| file.drop_pages(kernel));
        }
    }

    fn drop_pages(&self, kernel: &Notifier) {
        let mut state = self.state();
        while state.pages.is_stale() && !kernel.is_suspended() {
            // Not even SIGKILL ends the kernel's wait for a page lock, so the known transfers are awaited here.
            let begun = state.pages.begun;
            state = self.changed.wait_while(state, |state| state.pages.ended < begun).expect("no panic holds it");
            let (Work { range, growth, number }, truncations) = (state.pages.take_work(), state.truncations);
            drop(state);
            // These fail only if the inode or the mount is gone, and the pages with it.
            range.into_iter().for_each(|range| _ = kernel.drop_pages(self.ino, range));
            let growth =
                growth.filter(|_| self.state().truncations == truncations).inspect(|growth| _ = kernel.grow(self.ino, growth.clone()));
            state = self.state();
            if let Some(growth) = growth.filter(|_| state.truncations != truncations) {
                // It may have undone a truncation. The waiting refreshes start again, and lower the size.
                (state.size_max, state.validity.has_size) = (state.size_max.max(growth.end), false);
                state.truncations += 1;
            }
            state.pages.dropped = number;
            self.changed.notify_all();
        }
        state.has_worker = false;
    }

    /// Another mount is about to change the content, or may `remove` the file.
    pub(super) fn recall(self: &Arc<Self>, notifier: &Arc<Notifier>, remove: bool) {
        let mut state = self.state();
        state.pages.invalidate(WHOLE);
        state.mappings.has_other_writer |= !remove;
        if state.reader.is_some() && notifier.workers() < WORKERS_MAX {
            drop(state);
            self.start_drop(notifier);
        }
    }

    /// Lets a recall wait for the drop, so that mappings and sendfile(2) of an idle file show the change at once.
    pub(super) fn wait_if_idle(&self, deadline: Instant) {
        let limit = deadline.saturating_duration_since(Instant::now());
        drop(self.wait_while(limit, |state| state.has_worker && !state.pages.is_busy()));
    }

    fn begin(self: &Arc<Self>, state: &mut State, range: Range<u64>) -> Transfer {
        state.pages.begin_transfer();
        state.overlaps.begin(state.pages.begun, range);
        Transfer { file: Arc::clone(self), number: state.pages.begun }
    }

    pub(super) fn begin_write(self: &Arc<Self>, range: Range<u64>) -> Transfer {
        self.update(|state| self.begin(state, range))
    }

    /// `None`: it has to wait for a buffered write.
    pub(super) fn begin_read(self: &Arc<Self>, thread: u32, range: Range<u64>) -> Option<Transfer> {
        let mut state = self.state();
        if state.overlaps.is_being_written(&range) {
            return None;
        }
        state.overlaps.note_read(thread, range.clone());
        self.notify(&state);
        Some(self.begin(&mut state, range))
    }

    /// The kernel raises its size after a change through this mount.
    pub(crate) fn extended(&self, size: u64) {
        self.update(|state| state.size_max = state.size_max.max(size));
    }
}

/// A READ or WRITE is being served while this lives.
pub(super) struct Transfer {
    pub(super) file: Arc<OpenFile>,
    number: u64,
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.file.update(|state| {
            state.pages.ended += 1;
            state.overlaps.end(self.number);
        });
    }
}

/// The open files of a mount. The [`Validity`] of a closed file stays with its node.
pub(crate) struct OpenFiles {
    /// Each with the number of its handles.
    files: Sharded<(Arc<OpenFile>, usize)>,
    nodes: Arc<Nodes>,
}

impl OpenFiles {
    pub(super) fn new(nodes: &Arc<Nodes>) -> Self {
        Self { files: Sharded::default(), nodes: Arc::clone(nodes) }
    }

    pub(crate) fn get(&self, ino: INodeNo) -> Option<Arc<OpenFile>> {
        self.files.of(ino.0).get(&ino.0).map(|(file, _)| Arc::clone(file))
    }

    /// The file, if it was opened for reading.
    pub(super) fn readable(&self, ino: INodeNo) -> Option<Arc<OpenFile>> {
        self.get(ino).filter(|file| file.state().reader.is_some())
    }

    pub(super) fn all(&self) -> Vec<Arc<OpenFile>> {
        self.files.collect(|_, (file, _)| Some(Arc::clone(file)))
    }

    /// Counts a handle. `reader` is its thread and user, unless it is write-only.
    pub(crate) fn opened(&self, ino: INodeNo, reader: Option<(u32, User)>, may_map: bool) {
        let mut files = self.files.of(ino.0);
        let (file, handles) = files.entry(ino.0).or_insert_with(|| {
            let (validity, size_max) = self.nodes.cached_content(ino);
            let state = State {
                pages: Pages::new(validity.is_some(), size_max),
                validity: validity.unwrap_or_default(),
                size_max,
                ..State::default()
            };
            (Arc::new(OpenFile { ino, state: Mutex::new(state), changed: Condvar::new() }), 0)
        });
        *handles += 1;
        let mut state = file.state();
        state.reader = reader.or(state.reader);
        if let Some((_, user)) = reader.filter(|_| may_map) {
            state.mappings.allow(user.uid);
        }
    }

    pub(crate) fn closed(&self, ino: INodeNo) {
        let mut files = self.files.of(ino.0);
        let Some((_, handles)) = files.get_mut(&ino.0) else { return };
        *handles -= 1;
        if *handles == 0
            && let Some((file, _)) = files.remove(&ino.0)
        {
            let state = file.state();
            let validity = if state.pages.is_stale() { Validity::default() } else { state.validity };
            self.nodes.keep_pages(ino, (!state.pages.is_empty()).then_some(validity));
        }
    }
}
