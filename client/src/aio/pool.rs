//! Threads for blocking calls. Tokio's pool needs its runtime, and discards queued work when that shuts down.

use super::writes::BackgroundWrites;
use crate::file::guard;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::{fmt, io};
use tokio::sync::{Semaphore, oneshot};

const THREADS_MAX: usize = 32;
/// Calls that run or are queued. Further ones wait in their futures.
const CALLS_MAX: usize = 2 * THREADS_MAX;
/// Threads that wait for locks. The others stay free for the holders of those locks.
const LOCK_WAITS_MAX: usize = THREADS_MAX / 2;

#[derive(Default)]
struct State {
    /// At most [`CALLS_MAX`], one for each stream, and one for each file or lock request that was dropped.
    jobs: VecDeque<Box<dyn FnOnce() + Send>>,
    threads: Vec<JoinHandle<()>>,
    idle: usize,
    is_closed: bool,
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

impl Queue {
    fn work(&self) {
        let mut state = guard(&self.state);
        loop {
            state.idle += 1;
            state =
                self.changed.wait_while(state, |state| state.jobs.is_empty() && !state.is_closed).unwrap_or_else(PoisonError::into_inner);
            state.idle -= 1;
            let Some(job) = state.jobs.pop_front() else { return };
            drop(state);
            // The job's future reports a panic.
            let _ = catch_unwind(AssertUnwindSafe(job));
            state = guard(&self.state);
        }
    }
}

/// Starts threads as they are needed. Dropping it waits for all jobs, so a job must not own it.
pub(super) struct Pool {
    queue: Arc<Queue>,
    calls: Arc<Semaphore>,
    pub(super) lock_waits: Arc<Semaphore>,
    pub(super) writes: BackgroundWrites,
}

impl Pool {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            queue: Arc::default(),
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            lock_waits: Arc::new(Semaphore::new(LOCK_WAITS_MAX)),
            writes: BackgroundWrites::default(),
        })
    }

    /// Fails if there is no thread, and none can be started.
    pub(super) fn spawn(&self, job: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        let mut state = guard(&self.queue.state);
        if state.jobs.len() >= state.idle && state.threads.len() < THREADS_MAX {
            let queue = Arc::clone(&self.queue);
            match thread::Builder::new().name("brickraft-aio".into()).spawn(move || queue.work()) {
                Ok(thread) => state.threads.push(thread),
                Err(e) if state.threads.is_empty() => return Err(e),
                Err(_) => {}
            }
        }
        state.jobs.push_back(job);
        self.queue.changed.notify_one();
        Ok(())
    }

    pub(super) async fn run<T: Send + 'static>(&self, call: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
        let permit = Arc::clone(&self.calls).acquire_owned().await;
        let (done, result) = oneshot::channel();
        self.spawn(Box::new(move || drop((done.send(call()), permit))))?;
        result.await.map_err(|_| io::Error::other("the operation panicked"))?
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        guard(&self.queue.state).is_closed = true;
        self.queue.changed.notify_all();
        let threads = std::mem::take(&mut guard(&self.queue.state).threads);
        // A worker gets here if it drops the last waker of a task.
        threads.into_iter().filter(|worker| worker.thread().id() != thread::current().id()).for_each(|worker| drop(worker.join()));
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").finish_non_exhaustive()
    }
}
