//! The threads of a queue that work on those of its requests which may block. They start on demand, and end with the connection.

use super::{Call, Dispatcher, finish};
use brickraft_engine::io::uring::fuse::{FuseEntry, FuseReturns};
use brickraft_vocabulary::roam::{self, JoinHandle};
use brickraft_vocabulary::translator::PendingRead;
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, Thread};

/// A request, and where its answer goes.
pub(super) type Job = (FuseEntry, Arc<FuseReturns>);

#[derive(Debug, Default)]
struct State {
    waiting: VecDeque<Job>,
    /// The last one is woken first, because its caches are warm.
    idle: Vec<Thread>,
    /// Threads that are not working on a request: idle, woken or starting.
    free: usize,
    started: usize,
    handles: Vec<JoinHandle<()>>,
    ended: bool,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    queue: usize,
    threads_max: usize,
    dispatcher: Arc<Dispatcher>,
}

/// See the module's text. Dropping it waits for the threads.
#[derive(Debug)]
pub(super) struct Helpers(Arc<Shared>);

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn spawn(self: &Arc<Self>, state: &mut State) -> io::Result<()> {
        let this = Arc::clone(self);
        state.handles.push(roam::spawn(&format!("fuse-help-{}", self.queue), move || this.work())?);
        (state.started, state.free) = (state.started + 1, state.free + 1);
        Ok(())
    }

    fn push(&self, job: Job) {
        let mut state = self.state();
        state.waiting.push_back(job);
        let helper = state.idle.pop();
        drop(state);
        helper.iter().for_each(Thread::unpark);
    }

    fn work(self: &Arc<Self>) {
        roam::bind(self.queue);
        while let Some((entry, returns)) = self.next() {
            let answered = finish(&self.dispatcher, entry, &returns);
            self.state().free += 1;
            answered.into_iter().for_each(|entry| returns.give(entry));
        }
    }

    /// The next request; `None` at the end.
    fn next(self: &Arc<Self>) -> Option<Job> {
        let (mut state, me) = (self.state(), thread::current());
        while state.waiting.is_empty() && !state.ended {
            state.idle.push(me.clone());
            drop(state);
            thread::park();
            state = self.state();
            state.idle.retain(|other| other.id() != me.id());
        }
        let job = state.waiting.pop_front()?;
        state.free -= 1;
        // The last free helper starts the next one, so that the ring's thread is not held up by that.
        if state.free == 0
            && state.started < self.threads_max
            && let Err(e) = self.spawn(&mut state)
        {
            tracing::debug!(%e, "cannot start another thread for FUSE requests");
        }
        Some(job)
    }
}

impl Helpers {
    pub(super) fn start(threads_max: usize, queue: usize, dispatcher: &Arc<Dispatcher>) -> io::Result<Self> {
        let shared = Arc::new(Shared { state: Mutex::default(), queue, threads_max, dispatcher: Arc::clone(dispatcher) });
        shared.spawn(&mut shared.state())?;
        Ok(Self(shared))
    }

    /// Whether a thread would begin with another request now.
    pub(super) fn any_idle(&self) -> bool {
        let state = self.0.state();
        state.free > state.waiting.len()
    }

    /// Takes a request that the ring's thread cannot answer. A read gets a thread only if it cannot be served asynchronously.
    pub(super) fn take(&self, entry: FuseEntry, returns: &Arc<FuseReturns>) {
        let (header, op, returns) = (*entry.header(), *entry.op(), Arc::clone(returns));
        let call = Call::new(&header, &op);
        if self.0.dispatcher.can_submit(call) {
            self.0.dispatcher.submit_read(call, Box::new(RingRead { entry, len: call.bytes(), returns, helpers: Arc::clone(&self.0) }));
        } else {
            self.0.push((entry, returns));
        }
    }
}

/// A READ whose data is received into its entry.
struct RingRead {
    entry: FuseEntry,
    len: usize,
    returns: Arc<FuseReturns>,
    helpers: Arc<Shared>,
}

impl PendingRead for RingRead {
    fn buffer(&mut self) -> &mut [u8] {
        &mut self.entry.payload()[..self.len]
    }

    fn complete(mut self: Box<Self>, len: Option<usize>) {
        if self.entry.answer(|_| Some((0, len?))) { self.returns.give(self.entry) } else { self.helpers.push((self.entry, self.returns)) }
    }
}

impl Drop for Helpers {
    fn drop(&mut self) {
        self.0.state().ended = true;
        self.0.state().idle.iter().for_each(Thread::unpark);
        std::iter::from_fn(|| self.0.state().handles.pop()).for_each(|helper| drop(helper.join()));
    }
}
