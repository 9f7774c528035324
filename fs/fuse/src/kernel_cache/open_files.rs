//! The state of open files, and the workers that drop their pages.
//!
//! Dropping takes page locks, which READs and WRITEs hold while they wait for other mounts. So those never wait for a drop, and a recall
//! waits only while the file is idle. Readers wait instead (`refresh`).

use super::mappings::Mappings;
use super::notifier::Notifier;
use super::pages::{Pages, WHOLE, Work};
use super::validity::Validity;
use crate::nodes::Nodes;
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::translator::PendingRead;
use fuser::INodeNo;
use rustix::thread::{Pid, gettid};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Workers beyond which a recall leaves the drop to the next reader or poll.
const WORKERS_MAX: usize = 64;
/// A worker that sleeps in the kernel for so long while no transfer is served waits for a page that a write has locked.
const BLOCKED_AFTER: Duration = Duration::from_millis(20);

fn is_runnable(thread: Pid) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/self/task/{}/stat", thread.as_raw_nonzero())).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('R'))
}

/// What is known of the kernel's inode.
#[derive(Default)]
pub(super) struct State {
    /// The thread and the user that last opened it for reading.
    pub(super) reader: Option<(u32, User)>,
    pub(super) pages: Pages,
    pub(super) validity: Validity,
    pub(super) mappings: Mappings,
    /// The kernel's size is at most this, apart from writes in flight.
    pub(super) size_max: u64,
    /// Counts the events that may lower the size. A size that was fetched before one must not be stored.
    pub(super) truncations: u64,
    /// The mode, owner and group that the kernel has applied.
    pub(super) access: Option<[u32; 3]>,
    /// When a poll last had to ask the servers.
    pub(super) polled: Option<Instant>,
    /// Pages that were read have lost their lease.
    pub(super) was_shared: bool,
    has_worker: bool,
    /// The worker's thread, while it is in the kernel.
    dropping_thread: Option<Pid>,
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
    /// A drop has ended, or a transfer has begun or ended while there is a worker.
    changed: Condvar,
}

impl OpenFile {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic holds it")
    }

    /// Waits while `condition` holds, for at most `limit`.
    pub(super) fn wait_while(&self, limit: Duration, condition: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        self.changed.wait_timeout_while(self.state(), limit, |state| condition(state)).expect("no panic holds it").0
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        change(&mut state);
        if state.has_worker {
            self.changed.notify_all();
        }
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
            state.dropping_thread = Some(gettid());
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
            (state.pages.dropped, state.dropping_thread) = (number, None);
            self.changed.notify_all();
        }
        state.has_worker = false;
    }

    /// Another mount is about to change the content, or may `remove` the file.
    pub(super) fn recall(self: &Arc<Self>, notifier: &Arc<Notifier>, remove: bool) {
        let mut state = self.state();
        state.pages.invalidate(WHOLE);
        state.was_shared = true;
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

    /// Waits until `target` drops are done, unless the worker is blocked. A stream of reads can hide that until the `deadline`.
    pub(super) fn wait_unless_blocked(&self, target: u64, deadline: Instant) {
        let (is_due, mut asleep_at) = (|state: &State| state.has_worker && state.pages.dropped < target, None);
        while let Some(state) = Some(self.wait_while(BLOCKED_AFTER, is_due)).filter(|state| is_due(state)) {
            let (thread, progress) = (state.dropping_thread.filter(|_| !state.pages.is_busy()), (state.pages.begun, state.pages.dropped));
            drop(state);
            let now = thread.filter(|thread| !is_runnable(*thread)).map(|_| progress);
            if std::mem::replace(&mut asleep_at, now) == now && now.is_some() || Instant::now() >= deadline {
                return;
            }
        }
    }

    /// The kernel raises its size after a change through this mount.
    pub(crate) fn extended(&self, size: u64) {
        self.update(|state| state.size_max = state.size_max.max(size));
    }
}

/// A READ or WRITE is being served while this lives.
pub(crate) struct Transfer(pub(super) Arc<OpenFile>);

impl Drop for Transfer {
    fn drop(&mut self) {
        self.0.update(|state| state.pages.ended += 1);
    }
}

/// A submitted READ, which is being served until it completes.
struct CountedRead {
    read: Box<dyn PendingRead>,
    _transfer: Option<Transfer>,
}

impl PendingRead for CountedRead {
    fn buffer(&mut self) -> &mut [u8] {
        self.read.buffer()
    }

    fn complete(self: Box<Self>, len: Option<usize>) {
        self.read.complete(len);
    }
}

/// Each open file with the number of its handles.
type Table = HashMap<INodeNo, (Arc<OpenFile>, usize)>;

/// The open files of a mount. The [`Validity`] of a closed file stays with its node.
pub(crate) struct OpenFiles {
    files: Mutex<Table>,
    nodes: Arc<Nodes>,
}

impl OpenFiles {
    pub(super) fn new(nodes: &Arc<Nodes>) -> Self {
        Self { files: Mutex::default(), nodes: Arc::clone(nodes) }
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.files.lock().expect("no panic holds it")
    }

    pub(crate) fn get(&self, ino: INodeNo) -> Option<Arc<OpenFile>> {
        self.lock().get(&ino).map(|(file, _)| Arc::clone(file))
    }

    /// The file, if it was opened for reading.
    pub(super) fn readable(&self, ino: INodeNo) -> Option<Arc<OpenFile>> {
        self.get(ino).filter(|file| file.state().reader.is_some())
    }

    pub(super) fn all(&self) -> Vec<Arc<OpenFile>> {
        self.lock().values().map(|(file, _)| Arc::clone(file)).collect()
    }

    /// Counts a handle. `reader` is its thread and user, unless it is write-only.
    pub(crate) fn opened(&self, ino: INodeNo, reader: Option<(u32, User)>, may_map: bool) {
        let mut files = self.lock();
        let (file, handles) = files.entry(ino).or_insert_with(|| {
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
        state.mappings.are_allowed |= may_map;
    }

    pub(crate) fn closed(&self, ino: INodeNo) {
        let mut files = self.lock();
        let Some((_, handles)) = files.get_mut(&ino) else { return };
        *handles -= 1;
        if *handles == 0
            && let Some((file, _)) = files.remove(&ino)
        {
            let state = file.state();
            let validity = if state.pages.is_stale() { Validity::default() } else { state.validity };
            self.nodes.keep_pages(ino, (!state.pages.is_empty()).then_some(validity));
        }
    }

    pub(super) fn transfer(&self, ino: INodeNo) -> Option<Transfer> {
        self.get(ino).inspect(|file| file.update(|state| state.pages.begin_transfer())).map(Transfer)
    }

    /// A READ begins.
    pub(crate) fn read(&self, ino: INodeNo, thread: u32, range: Range<u64>) -> Option<Transfer> {
        self.transfer(ino).inspect(|transfer| transfer.0.state().pages.note_read(thread, range))
    }

    /// The same for a submitted READ.
    pub(crate) fn counted(&self, ino: INodeNo, thread: u32, offset: u64, mut read: Box<dyn PendingRead>) -> Box<dyn PendingRead> {
        let _transfer = self.read(ino, thread, offset..offset.saturating_add(read.buffer().len() as u64));
        Box::new(CountedRead { read, _transfer })
    }
}
