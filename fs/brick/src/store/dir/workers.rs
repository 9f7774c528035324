//! Threads for blocking calls that io_uring cannot make. They start on demand and exit when idle.
//!
//! Nobody joins them: one may hang on a dead disk. So a job must not change the brick, and must not hold the descriptor that
//! carries the brick's lock.

use rustix::event::{EventfdFlags, eventfd};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Most threads of one brick.
const THREADS_MAX: usize = 16;
/// Most jobs that wait for a thread, not counting urgent ones.
const QUEUED_MAX: usize = 4096;
/// A thread exits after this long without a job.
const IDLE_MAX: Duration = Duration::from_secs(10);

type Job<T> = Box<dyn FnOnce() -> T + Send>;

/// A pool whose jobs return `T`.
pub(super) struct Workers<T> {
    shared: Arc<Shared<T>>,
    /// Jobs whose results have not been taken.
    outstanding: usize,
}

struct Shared<T> {
    state: Mutex<State<T>>,
    has_job: Condvar,
    /// An eventfd, written after each result.
    signal: Arc<File>,
}

struct State<T> {
    queue: VecDeque<Job<T>>,
    results: Vec<T>,
    threads: usize,
    idle: usize,
    closed: bool,
}

impl<T: Send + 'static> Workers<T> {
    pub(super) fn new() -> io::Result<Self> {
        let signal = Arc::new(File::from(eventfd(0, EventfdFlags::CLOEXEC)?));
        let state = State { queue: VecDeque::new(), results: Vec::new(), threads: 0, idle: 0, closed: false };
        Ok(Self { shared: Arc::new(Shared { state: Mutex::new(state), has_job: Condvar::new(), signal }), outstanding: 0 })
    }

    /// Queues a job. An `urgent` one goes first; the caller bounds the number of those.
    ///
    /// Fails when the queue is full, or when there is no thread and none can be started.
    pub(super) fn submit(&mut self, urgent: bool, job: impl FnOnce() -> T + Send + 'static) -> io::Result<()> {
        let mut state = self.shared.lock();
        if !urgent && state.queue.len() >= QUEUED_MAX {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        if state.queue.len() >= state.idle && state.threads < THREADS_MAX {
            let shared = Arc::clone(&self.shared);
            match std::thread::Builder::new().name("brick-worker".into()).spawn(move || shared.work()) {
                Ok(_) => state.threads += 1,
                Err(e) if state.threads == 0 => return Err(e),
                Err(_) => {}
            }
        }
        if urgent {
            state.queue.push_front(Box::new(job));
        } else {
            state.queue.push_back(Box::new(job));
        }
        drop(state);
        self.shared.has_job.notify_one();
        self.outstanding += 1;
        Ok(())
    }

    /// A read of 8 bytes from it ends when [`Self::take`] may have something, or when the pool is dropped.
    pub(super) fn signal(&self) -> Arc<File> {
        Arc::clone(&self.shared.signal)
    }

    pub(super) fn take(&mut self) -> Vec<T> {
        let results = std::mem::take(&mut self.shared.lock().results);
        self.outstanding -= results.len();
        results
    }

    pub(super) const fn outstanding(&self) -> usize {
        self.outstanding
    }
}

impl<T> Shared<T> {
    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn notify(&self) {
        // An eventfd refuses a write only when its counter would overflow.
        let _ = (&*self.signal).write(&1_u64.to_le_bytes());
    }

    fn work(&self) {
        let mut state = self.lock();
        loop {
            state.idle += 1;
            let waited = self.has_job.wait_timeout_while(state, IDLE_MAX, |state| state.queue.is_empty() && !state.closed);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
            state.idle -= 1;
            let Some(job) = state.queue.pop_front() else { break };
            drop(state);
            let result = job();
            self.lock().results.push(result);
            self.notify();
            state = self.lock();
        }
        state.threads -= 1;
    }
}

impl<T> Drop for Workers<T> {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.closed = true;
        state.queue.clear();
        drop(state);
        self.shared.has_job.notify_all();
        self.shared.notify();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::sync::mpsc;

    #[test]
    fn threads_and_queue_are_bounded() {
        let mut workers = Workers::new().unwrap();
        let gate = Arc::new(Mutex::new(()));
        let closed = gate.lock().unwrap();
        let (started, starts) = mpsc::channel();
        for _ in 0..THREADS_MAX {
            let (gate, started) = (Arc::clone(&gate), started.clone());
            workers.submit(false, move || drop((started.send(()), gate.lock()))).unwrap();
        }
        assert_eq!(starts.iter().take(THREADS_MAX).count(), THREADS_MAX, "all run at once");
        (0..QUEUED_MAX).for_each(|_| workers.submit(false, || ()).unwrap());
        assert!(workers.submit(false, || ()).is_err());
        workers.submit(true, || ()).unwrap();
        assert_eq!(workers.shared.lock().threads, THREADS_MAX);
        drop(closed);
        let mut finished = 0;
        while workers.outstanding() > 0 {
            (&*workers.signal()).read_exact(&mut [0; 8]).unwrap();
            finished += workers.take().len();
        }
        assert_eq!(finished, THREADS_MAX + QUEUED_MAX + 1);
    }
}
