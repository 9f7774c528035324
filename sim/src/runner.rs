//! Runs seeds, each on a real thread of its own, as many at a time as there are cores.

use crate::checks::{Violation, first_violation};
use crate::faults::Fault;
use crate::os::{self, Scheduler, net, trace};
use crate::scenario::{self, Scenario};
use brickraft_driver::mutation::{ChecksumMutation, LeaseMutation, Mutation, SnapshotMutation};
use std::cell::Cell;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Mutex;
use std::time::Duration;

/// A run that takes more steps is spinning, unless its size was chosen by hand.
const STEPS_MAX: u64 = 20_000_000;
/// Steps in which killed processes may free their memory after a run.
const CLEANUP_STEPS_MAX: usize = 200_000;

/// A mutation of any kind.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    General(Mutation),
    Lease(LeaseMutation),
    Checksum(ChecksumMutation),
    Snapshot(SnapshotMutation),
}

impl Bug {
    pub fn all() -> Vec<Self> {
        Mutation::ALL
            .iter()
            .copied()
            .map(Self::General)
            .chain(LeaseMutation::ALL.iter().copied().map(Self::Lease))
            .chain(ChecksumMutation::ALL.iter().copied().map(Self::Checksum))
            .chain(SnapshotMutation::ALL.iter().copied().map(Self::Snapshot))
            .collect()
    }

    #[cfg(debug_assertions)]
    fn enable(self) {
        match self {
            Self::General(mutation) => mutation.enable(),
            Self::Lease(mutation) => mutation.enable(),
            Self::Checksum(mutation) => mutation.enable(),
            Self::Snapshot(mutation) => mutation.enable(),
        }
    }
}

impl fmt::Debug for Bug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::General(mutation) => mutation.fmt(f),
            Self::Lease(mutation) => mutation.fmt(f),
            Self::Checksum(mutation) => mutation.fmt(f),
            Self::Snapshot(mutation) => mutation.fmt(f),
        }
    }
}

/// All that decides a run.
#[derive(Clone, Copy, Debug)]
pub struct Run {
    pub scenario: Scenario,
    pub seed: u64,
    pub mutation: Option<Bug>,
}

/// How a run ended.
#[derive(Debug)]
pub struct Outcome {
    pub run: Run,
    pub violation: Option<Violation>,
    /// See [`trace`].
    pub hash: u64,
    pub steps: u64,
    pub simulated: Duration,
    pub events: Vec<String>,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Run { scenario, seed, mutation } = self.run;
        write!(f, "SIM_SCENARIO={scenario:?} SIM_SEED={seed}")?;
        mutation.map_or(Ok(()), |mutation| write!(f, " SIM_MUTATION={mutation:?}"))?;
        match &self.violation {
            Some(Violation { check, what }) => write!(f, ": {check}: {what}"),
            None => write!(f, ": clean"),
        }
    }
}

impl Run {
    /// Runs it on a new thread, whose thread-locals are those of no other run.
    pub fn execute(self) -> Outcome {
        std::thread::spawn(move || self.execute_here()).join().expect("panics are caught")
    }

    fn execute_here(self) -> Outcome {
        #[cfg(debug_assertions)]
        self.mutation.into_iter().for_each(Bug::enable);
        let _log = std::env::var("SIM_TRACE").ok().map(|filter| log_to_stderr(&filter));
        let (scheduler, done) = (Scheduler::install(self.seed), Rc::new(Cell::new(false)));
        let (process, finished) = (os::spawn_process(os::add_host(), "operator"), done.clone());
        os::spawn_loop(process, "main", async move {
            scenario::play(self.scenario, self.mutation.map_or(&[], revealing_faults)).await;
            finished.set(true);
        });
        let panic = catch_unwind(AssertUnwindSafe(|| {
            while !done.get() && first_violation().is_none() {
                assert!(scheduler.step(), "all threads wait for each other");
                assert!(
                    trace::steps() < STEPS_MAX || self.scenario == Scenario::LargePool,
                    "the run does not end; {} ran last",
                    os::describe_current()
                );
            }
        }));
        let text = |panic: &(dyn std::any::Any + Send)| {
            panic.downcast_ref::<String>().cloned().or(panic.downcast_ref::<&str>().map(|&s| s.into()))
        };
        let panic = panic.err().map(|panic| Violation { check: "panic", what: text(&*panic).unwrap_or_default() });
        let outcome = Outcome {
            run: self,
            violation: first_violation().or(panic.clone()),
            hash: trace::hash(),
            steps: trace::steps(),
            simulated: os::elapsed(),
            events: trace::take_events(),
        };
        // After a panic, locks are poisoned and destructors may panic again.
        if panic.is_none() {
            scheduler.processes().into_iter().for_each(os::kill);
            let _ = catch_unwind(AssertUnwindSafe(|| (0..CLEANUP_STEPS_MAX).all(|_| scheduler.step())));
        }
        net::shut_down();
        outcome
    }
}

/// The faults that are likely to reveal a mutation; none: any run may. Skipping the seeds without them only saves time.
const fn revealing_faults(bug: Bug) -> &'static [Fault] {
    use Fault::{Checkpoint, Crash, FullDisk, Isolate, OldBrickAllDown, PowerCut, PowerCutAll, Reset, Split};
    let Bug::General(mutation) = bug else { return &[] };
    match mutation {
        Mutation::CommitWithoutMajority => &[Isolate, Split],
        Mutation::AckBeforeSecondary => &[Crash, PowerCut, Isolate, Split],
        Mutation::HealFromOlderCopy => &[OldBrickAllDown],
        Mutation::ForgetReplies => &[Crash, PowerCut, Reset],
        Mutation::HealSkipsMissedChanges => &[Checkpoint],
        Mutation::SkipFsync | Mutation::HideLostWrites => &[PowerCutAll],
        Mutation::HideDeferredErrors => &[FullDisk],
        _ => &[],
    }
}

/// Prints this thread's log with the simulated time, process and thread.
fn log_to_stderr(filter: &str) -> tracing::subscriber::DefaultGuard {
    use tracing_subscriber::fmt::format::Writer;
    let time: fn(&mut Writer<'_>) -> fmt::Result = |line| line.write_str(&os::describe_current());
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_timer(time).with_ansi(false).with_writer(std::io::stderr);
    tracing::subscriber::set_default(log.finish())
}

/// Calls `work` for each item, on all cores. The results are in the order of the items.
pub fn in_parallel<I: Send, T: Send>(items: impl Iterator<Item = I> + Send, work: impl Fn(I) -> T + Sync) -> Vec<T> {
    let (items, results) = (Mutex::new(items.enumerate()), Mutex::new(Vec::new()));
    let next = || items.lock().expect("no panic holds it").next();
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some((index, item)) = next() {
                    let result = work(item);
                    results.lock().expect("no panic holds it").push((index, result));
                }
            });
        }
    });
    let mut results = results.into_inner().expect("no panic holds it");
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}
