//! Runs simulated threads as coroutines, in an order that the seed decides, on a virtual clock.
//!
//! A thread runs until it waits. Runnable threads and ready tasks are kept sorted by id, so the order in which wakers are called has no
//! influence on a run. Each step takes a few microseconds of virtual time; when nothing is runnable, time jumps to the next timer.

use super::trace;
use brickraft_driver::LocalFuture;
use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::ptr::NonNull;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

/// The size of a thread's stack. Only the pages that it touches cost memory.
const STACK_BYTES: usize = 2 << 20;
/// Threads at one time; more are a leak.
const THREADS_MAX: usize = 10_000;
/// How far a clock runs fast or slow, in parts per million.
const DRIFT_PPM_MAX: i64 = 1_000;

/// A machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(pub usize);

/// A process. A restart makes a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process(usize);

type ThreadId = u32;
type TaskId = u32;
/// When a timer fires, and a serial number.
pub(super) type TimerId = (Duration, u64);

/// A host's clocks.
#[derive(Clone, Copy)]
pub(super) struct Clock {
    uptime: Duration,
    drift_ppm: i64,
    /// How far its time of day is ahead.
    pub skew: Duration,
}

impl Clock {
    fn scale(duration: Duration, ppm: i64) -> Duration {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(nanos.saturating_add_signed((nanos / 1000).cast_signed() * ppm / 1000))
    }

    /// What the monotonic clock shows at the true time `now`.
    pub fn at(&self, now: Duration) -> Duration {
        self.uptime + Self::scale(now, self.drift_ppm)
    }

    /// About the true time that it takes to advance by `duration`.
    pub fn true_duration(&self, duration: Duration) -> Duration {
        Self::scale(duration, -self.drift_ppm) + Duration::from_micros(1)
    }
}

struct ProcessState {
    name: String,
    host: Host,
    alive: bool,
    /// `Some` while it is paused: the threads that would run.
    paused: Option<Vec<ThreadId>>,
}

struct Thread {
    process: Process,
    name: String,
    /// `None` while it runs.
    coroutine: Option<Coroutine<(), (), ()>>,
    /// Set when the coroutine starts.
    yielder: Option<NonNull<Yielder<(), ()>>>,
    waker: Waker,
    /// The tasks of its event loop that were woken, sorted.
    ready: Vec<TaskId>,
    /// Tasks that its event loop has not taken yet.
    spawned: Vec<LocalFuture<'static>>,
    tasks: usize,
}

pub(super) struct State {
    pub now: Duration,
    pub rng: SmallRng,
    clocks: Vec<Clock>,
    processes: Vec<ProcessState>,
    threads: BTreeMap<ThreadId, Thread>,
    next_thread: ThreadId,
    current: ThreadId,
    /// Sorted.
    runnable: Vec<ThreadId>,
    pub timers: BTreeMap<TimerId, Waker>,
    next_timer: u64,
    stacks: Vec<DefaultStack>,
}

thread_local! {
    static STATE: RefCell<Option<State>> = const { RefCell::new(None) };
}

/// `work` must not wake or drop anything of the product's.
pub(super) fn with<T>(work: impl FnOnce(&mut State) -> T) -> T {
    STATE.with_borrow_mut(|state| work(state.as_mut().expect("a simulation runs on this thread")))
}

/// As [`with`], for wakers and destructors, which may outlive the simulation.
pub(super) fn if_running(work: impl FnOnce(&mut State)) {
    let _ = STATE.try_with(|state| state.borrow_mut().as_mut().map(work));
}

fn insert_sorted(set: &mut Vec<u32>, id: u32) {
    if let Err(at) = set.binary_search(&id) {
        set.insert(at, id);
    }
}

fn remove_random(set: &mut Vec<u32>, rng: &mut SmallRng) -> Option<u32> {
    (!set.is_empty()).then(|| set.remove(rng.random_range(0..set.len())))
}

struct Target {
    thread: ThreadId,
    task: Option<TaskId>,
}

impl Wake for Target {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if_running(|state| {
            let Some(thread) = state.threads.get_mut(&self.thread) else { return };
            if let Some(task) = self.task {
                insert_sorted(&mut thread.ready, task);
            }
            insert_sorted(&mut state.runnable, self.thread);
        });
    }
}

impl State {
    fn thread(&mut self) -> &mut Thread {
        self.threads.get_mut(&self.current).expect("called by a simulated thread")
    }

    /// The clock of the running thread's host.
    pub fn clock(&mut self) -> Clock {
        let process = self.thread().process;
        self.clocks[self.processes[process.0].host.0]
    }

    pub fn add_timer(&mut self, at: Duration, waker: Waker) -> TimerId {
        self.next_timer += 1;
        self.timers.insert((at, self.next_timer), waker);
        (at, self.next_timer)
    }

    /// Takes a timer that is due, or else the next one if there is nothing to run.
    fn next_timer(&mut self) -> Option<Waker> {
        let timer = self.timers.first_entry().filter(|timer| timer.key().0 <= self.now || self.runnable.is_empty())?;
        self.now = self.now.max(timer.key().0);
        Some(timer.remove())
    }

    fn next_thread(&mut self) -> Option<Coroutine<(), (), ()>> {
        let id = remove_random(&mut self.runnable, &mut self.rng)?;
        let thread = self.threads.get_mut(&id)?;
        if let Some(waiting) = &mut self.processes[thread.process.0].paused {
            insert_sorted(waiting, id);
            return None;
        }
        self.current = id;
        self.now += Duration::from_nanos(self.rng.random_range(500..10_000));
        trace::step(self.now, id);
        thread.coroutine.take()
    }
}

/// The simulation of this real thread.
pub struct Scheduler(());

impl Scheduler {
    /// Starts it, and routes this thread's calls of [`brickraft_driver`] to it.
    pub fn install(seed: u64) -> Self {
        STATE.set(Some(State {
            now: Duration::ZERO,
            rng: SmallRng::seed_from_u64(seed),
            clocks: Vec::new(),
            processes: Vec::new(),
            threads: BTreeMap::new(),
            next_thread: 1,
            current: 0,
            runnable: Vec::new(),
            timers: BTreeMap::new(),
            next_timer: 0,
            stacks: Vec::new(),
        }));
        brickraft_driver::install(Some(Rc::new(super::driver::SimDriver::new(seed))));
        Self(())
    }

    /// Runs one thread until it waits. False: no thread will ever run again.
    pub fn step(&self) -> bool {
        while let Some(waker) = with(State::next_timer) {
            waker.wake();
        }
        let Some(mut coroutine) = with(State::next_thread) else { return with(|s| !s.runnable.is_empty() || !s.timers.is_empty()) };
        match coroutine.resume(()) {
            CoroutineResult::Yield(()) => with(|state| state.thread().coroutine = Some(coroutine)),
            CoroutineResult::Return(()) => drop(with(|state| {
                state.stacks.push(coroutine.into_stack());
                state.threads.remove(&state.current)
            })),
        }
        true
    }

    /// The processes that are alive.
    pub fn processes(&self) -> Vec<Process> {
        with(|state| (0..state.processes.len()).filter(|&index| state.processes[index].alive).map(Process).collect())
    }
}

impl Drop for Scheduler {
    /// Leaks the threads that have not ended: unwinding them would run the product's destructors, which may wait.
    fn drop(&mut self) {
        if let Some(state) = STATE.take() {
            std::mem::forget(state.threads);
        }
        brickraft_driver::install(None);
    }
}

/// The true time since the start of the run.
pub fn elapsed() -> Duration {
    with(|state| state.now)
}

/// A random value in `range`.
pub fn random<T: SampleUniform>(range: impl SampleRange<T>) -> T {
    with(|state| state.rng.random_range(range))
}

/// True with this probability.
pub fn chance(probability: f64) -> bool {
    with(|state| state.rng.random_bool(probability))
}

/// One of `items`, at random.
pub fn pick<T>(items: &[T]) -> &T {
    &items[random(0..items.len())]
}

/// Wakes `waker` at the true time `at`.
pub fn wake_at(at: Duration, waker: Waker) {
    with(|state| state.add_timer(at, waker));
}

/// A new machine, with clocks of its own.
pub fn add_host() -> Host {
    let uptime = Duration::from_secs(random(100_000..200_000));
    let clock = Clock { uptime, drift_ppm: random(-DRIFT_PPM_MAX..=DRIFT_PPM_MAX), skew: super::random_ms(0, 2_000) };
    with(|state| {
        state.clocks.push(clock);
        Host(state.clocks.len() - 1)
    })
}

/// A new process without threads.
pub fn spawn_process(host: Host, name: &str) -> Process {
    with(|state| {
        state.processes.push(ProcessState { name: name.to_owned(), host, alive: true, paused: None });
        Process(state.processes.len() - 1)
    })
}

/// The process of the running thread.
pub fn current_process() -> Process {
    with(|state| state.thread().process)
}

/// The time, and the names of the running process and thread.
pub fn describe_current() -> String {
    with(|state| {
        let thread = state.threads.get(&state.current);
        let (process, thread) = thread.map_or(("", ""), |thread| (&state.processes[thread.process.0].name, &thread.name));
        format!("{:10.6} {process}/{thread}", state.now.as_secs_f64())
    })
}

impl Process {
    /// Where it runs.
    pub fn host(self) -> Host {
        with(|state| state.processes[self.0].host)
    }

    /// False once it was killed.
    pub fn is_alive(self) -> bool {
        with(|state| state.processes[self.0].alive)
    }

    /// Its threads that have not ended: the name of each, and the number of tasks on its event loop.
    pub fn threads(self) -> Vec<(String, usize)> {
        with(|state| state.threads.values().filter(|t| t.process == self).map(|t| (t.name.clone(), t.tasks)).collect())
    }
}

/// Stops or continues all threads of a process, as SIGSTOP and SIGCONT do.
pub fn set_paused(process: Process, paused: bool) {
    with(|state| {
        let waiting = &mut state.processes[process.0].paused;
        if paused {
            waiting.get_or_insert_default();
        } else {
            waiting.take().into_iter().flatten().for_each(|thread| insert_sorted(&mut state.runnable, thread));
        }
    });
}

/// Ends a process. Its sockets close at once, and its event loops drop their tasks. Its other threads run to their end only to free their
/// memory: they have no network, and the caller must take their disks away.
pub fn kill(process: Process) {
    set_paused(process, false);
    super::net::close_all(process);
    with(|state| {
        state.processes[process.0].alive = false;
        for (&id, _) in state.threads.iter().filter(|(_, thread)| thread.process == process) {
            insert_sorted(&mut state.runnable, id);
        }
    });
}

/// Starts a thread.
pub fn spawn_thread(process: Process, name: &str, body: impl FnOnce() + 'static) {
    let body: Box<dyn FnOnce()> = Box::new(body);
    let stack = with(|state| state.stacks.pop()).unwrap_or_else(|| DefaultStack::new(STACK_BYTES).expect("map a stack"));
    let coroutine = Coroutine::with_stack(stack, move |yielder: &Yielder<(), ()>, ()| {
        with(|state| state.thread().yielder = Some(NonNull::from(yielder)));
        body();
    });
    let threads = with(|state| {
        let id = state.next_thread;
        state.next_thread += 1;
        let (waker, name) = (Arc::new(Target { thread: id, task: None }).into(), name.to_owned());
        let thread = Thread { process, name, coroutine: Some(coroutine), yielder: None, waker, ready: vec![], spawned: vec![], tasks: 0 };
        state.threads.insert(id, thread);
        state.runnable.push(id);
        state.threads.len()
    });
    assert!(threads <= THREADS_MAX, "more than {THREADS_MAX} threads; the last is {name}");
}

/// Starts a thread that is an event loop until `main` ends.
pub fn spawn_loop(process: Process, name: &str, main: impl Future<Output = ()> + 'static) {
    spawn_thread(process, name, || run_event_loop(Box::pin(main)));
}

/// Returns to the scheduler until the running thread is woken.
#[allow(unsafe_code, reason = "corosensei hands the yielder only to the coroutine's outermost function")]
fn suspend() {
    let yielder = with(|state| state.thread().yielder).expect("the thread has started");
    // SAFETY: the yielder is that of the running coroutine, and lives until the coroutine's function returns.
    unsafe { yielder.as_ref() }.suspend(());
}

/// Lets other threads run first.
fn preempt() {
    with(|state| insert_sorted(&mut state.runnable, state.current));
    suspend();
}

pub(super) fn block_on(mut future: Pin<&mut dyn Future<Output = ()>>) {
    let waker = with(|state| state.thread().waker.clone());
    while future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
        suspend();
    }
}

pub(super) fn spawn_task(task: LocalFuture<'static>) {
    with(|state| state.thread().spawned.push(task));
}

pub(super) fn run_event_loop(main: LocalFuture<'_>) {
    const MAIN: TaskId = 0;
    let (thread, process) = with(|state| (state.current, state.thread().process));
    let mut tasks: BTreeMap<TaskId, (LocalFuture<'_>, Waker)> = BTreeMap::new();
    let (mut spawned, mut next_task) = (vec![main], MAIN);
    while process.is_alive() {
        for task in spawned.drain(..) {
            tasks.insert(next_task, (task, Arc::new(Target { thread, task: Some(next_task) }).into()));
            with(|state| insert_sorted(&mut state.thread().ready, next_task));
            next_task += 1;
        }
        let next = with(|state| {
            let thread = state.threads.get_mut(&thread)?;
            thread.tasks = tasks.len();
            remove_random(&mut thread.ready, &mut state.rng)
        });
        if let Some(id) = next
            && let Some((task, waker)) = tasks.get_mut(&id)
            && task.as_mut().poll(&mut Context::from_waker(waker)).is_ready()
        {
            tasks.remove(&id);
            if id == MAIN {
                break;
            }
        }
        let idle = with(|state| {
            let thread = state.thread();
            spawned.extend(thread.spawned.drain(..).map(|task| task as LocalFuture<'_>));
            thread.tasks = tasks.len();
            spawned.is_empty() && thread.ready.is_empty()
        });
        if idle && process.is_alive() { suspend() } else { preempt() }
    }
    drop((tasks, spawned));
    // Destructors may have spawned more.
    while let Some(task) = with(|state| state.thread().spawned.pop()) {
        drop(task);
    }
    with(|state| state.thread().tasks = 0);
}
