//! The fallback for a missing io_uring. Reads and syncs run on threads, so that a slow one does not stall the caller. Writes usually
//! end in the page cache; the caller makes them itself, which keeps them in order.

use super::{FileDone, FileOp, run_now};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::{Builder, JoinHandle};

/// A read of an eventfd may occupy one thread indefinitely.
const THREADS_MIN: usize = 2;
/// Further operations wait for a thread.
const THREADS_MAX: usize = 32;

/// A pool that grows on demand.
pub(super) struct ThreadRing {
    /// Dropped before the threads are joined, which ends them.
    queue: mpsc::Sender<(u64, FileOp)>,
    threads: Threads,
    shared: Arc<Shared>,
    /// Holds one byte while there are results.
    ready: PipeReader,
    pending: usize,
}

struct Shared {
    queue: Mutex<mpsc::Receiver<(u64, FileOp)>>,
    results: Mutex<Vec<(u64, FileDone)>>,
    ready: PipeWriter,
}

/// Joined when dropped.
struct Threads(Vec<JoinHandle<()>>);

impl Drop for Threads {
    fn drop(&mut self) {
        self.0.drain(..).for_each(|thread| drop(thread.join()));
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    fn spawn(self: &Arc<Self>) -> io::Result<JoinHandle<()>> {
        let shared = Arc::clone(self);
        let work = move || std::iter::from_fn(|| lock(&shared.queue).recv().ok()).for_each(|(token, op)| shared.run(token, op));
        Builder::new().name("file-io".into()).spawn(work)
    }

    fn run(&self, token: u64, op: FileOp) {
        let done = run_now(op);
        let mut results = lock(&self.results);
        if results.is_empty() {
            let _ = (&self.ready).write_all(&[1]);
        }
        results.push((token, done));
    }
}

impl ThreadRing {
    pub(super) fn new() -> io::Result<Self> {
        let ((queue, receiver), (ready, writer)) = (mpsc::channel(), io::pipe()?);
        let shared = Arc::new(Shared { queue: Mutex::new(receiver), results: Mutex::default(), ready: writer });
        let threads = Threads((0..THREADS_MIN).map(|_| shared.spawn()).collect::<io::Result<_>>()?);
        Ok(Self { queue, threads, shared, ready, pending: 0 })
    }

    pub(super) fn submit(&mut self, token: u64, op: FileOp) {
        self.pending += 1;
        if matches!(op, FileOp::Write { .. }) {
            return self.shared.run(token, op);
        }
        let unfinished = self.pending - lock(&self.shared.results).len();
        if self.threads.0.len() < unfinished.min(THREADS_MAX) {
            // If no thread can be started, the existing ones do the work.
            self.threads.0.extend(self.shared.spawn());
        }
        self.queue.send((token, op)).expect("`shared` holds the receiver");
    }

    pub(super) fn reap(&mut self, out: &mut Vec<(u64, FileDone)>) {
        let mut results = lock(&self.shared.results);
        if !results.is_empty() {
            let _ = self.ready.read_exact(&mut [0]);
            self.pending -= results.len();
            out.append(&mut results);
        }
    }

    pub(super) fn wait(&self) -> io::Result<()> {
        if self.pending > 0 {
            retry_on_intr(|| poll(&mut [PollFd::new(&self.ready, PollFlags::IN)], None))?;
        }
        Ok(())
    }

    pub(super) const fn pending(&self) -> usize {
        self.pending
    }
}

impl AsFd for ThreadRing {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.ready.as_fd()
    }
}
