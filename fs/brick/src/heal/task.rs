//! A piece of work that talks to two bricks: what drives [`Healer`](super::Healer) and [`Scrubber`](super::scrub::Scrubber).

use super::calls::{HealCall, HealResult};
use super::healer::Step;
use super::wire::{Side, Wire};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Errno;
use std::future::Future;
use std::pin::Pin;
use std::task::Poll;

/// Most local calls in one step. The thread that makes them serves others too.
const STEP_CALLS_MAX: usize = 16;
/// A call that reads or writes data counts as so many.
const DATA_CALLS: usize = 8;

const fn weight(call: &HealCall) -> usize {
    match call {
        HealCall::Sums { .. } | HealCall::Read { .. } | HealCall::Write { .. } | HealCall::Batch(_) => DATA_CALLS,
        _ => 1,
    }
}

/// A heal or a comparison of the local brick with one other. Drop it to cancel; what it did so far is never wrong.
pub trait Work {
    /// What drives it.
    fn task(&mut self) -> &mut Task;

    /// Goes on as far as a slice of work goes. `local` executes a call on the local brick's store: `|c| execute(store, c)`.
    fn step(&mut self, now: Time, local: &mut dyn FnMut(&HealCall) -> HealResult) -> Step {
        self.step_or_defer(now, &mut |_, call| Some(local(call)))
    }

    /// As [`Work::step`], but `local` also gets the call's id, and may return `None` to defer the call until [`Work::retry_call`].
    /// The other calls go on meanwhile.
    fn step_or_defer(&mut self, _now: Time, local: &mut dyn FnMut(u64, &HealCall) -> Option<HealResult>) -> Step {
        self.task().step(local)
    }

    /// A later step is to pass a deferred call to `local` again.
    fn retry_call(&mut self, id: u64, call: HealCall) {
        self.task().wire.push_local(id, call);
    }

    /// The next call that is to go to the other brick, with an id that its answer must come back under.
    fn poll_call(&mut self) -> Option<(u64, HealCall)> {
        self.task().wire.pop(Side::Remote)
    }

    /// The other brick's answer. Step afterwards. When the connection is lost, drop the work and begin it anew.
    fn on_return(&mut self, id: u64, result: HealResult) {
        self.task().wire.put_return(id, result);
    }
}

/// See the module's text.
pub struct Task {
    wire: Wire,
    work: Option<Pin<Box<dyn Future<Output = Result<(), Errno>> + Send>>>,
    outcome: Option<Result<(), Errno>>,
}

impl Task {
    pub(super) fn new(wire: Wire, work: impl Future<Output = Result<(), Errno>> + Send + 'static) -> Self {
        Self { wire, work: Some(Box::pin(work)), outcome: None }
    }

    pub(super) fn step(&mut self, local: &mut dyn FnMut(u64, &HealCall) -> Option<HealResult>) -> Step {
        self.run();
        let mut done = 0;
        while done < STEP_CALLS_MAX {
            let Some((id, call)) = self.wire.pop(Side::Local) else { break };
            let Some(result) = local(id, &call) else { continue };
            done += weight(&call);
            self.wire.put_return(id, result);
            self.run();
        }
        match (&self.outcome, self.wire.has_local()) {
            (Some(_), _) => Step::Finished,
            (None, true) => Step::More,
            (None, false) => Step::Waiting,
        }
    }

    /// Polls until nothing moves any more.
    fn run(&mut self) {
        if let Some(Poll::Ready(outcome)) = self.work.as_mut().map(|work| self.wire.run(work.as_mut())) {
            (self.outcome, self.work) = (Some(outcome), None);
        }
    }

    pub(crate) const fn wire(&self) -> &Wire {
        &self.wire
    }

    pub(super) const fn finished(&self) -> Option<Result<(), Errno>> {
        self.outcome
    }
}
