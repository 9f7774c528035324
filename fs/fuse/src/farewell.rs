//! Makes umount(2) wait for the serving process: the mount option `sync-umount`.
//!
//! It is off by default, because a process that waits for a FUSE reply cannot be frozen: while it is on, the machine cannot suspend and the
//! container cannot be paused. The default is in `cli/src/mount/lingering.rs`.
//!
//! The kernel tells a FUSE file system that lies on no block device of its unmount by ending the connection, and nobody waits for what is done
//! after that: whoever copies or unmounts a branch next would find it half written, or busy. But the unmount needs the file system's lock for
//! itself (`s_umount`), and ustat(2) shares it while it asks us for FUSE_STATFS. So a process of ours calls that, and we keep its question
//! unanswered for as long as the mount lives. This does not keep the mount busy, and is in nobody's way who only shares the lock, as sync(2) does.
//!
//! Who else wants it for itself is let through: a remount. Now and then a second process asks the same. The kernel lets nobody share the lock before
//! whoever waits for it alone had it; so if the second question arrives, nobody waits, and the first may be answered. If it does not, the kernel
//! tells where that process waits: not for an answer, as the first one does, but for the lock. Then either the mount is still there, and it is a
//! remount; or it is gone from everybody's table of mounts, and this is the end: everything is brought to where it belongs, and then answered.
//!
//! They are processes, see [`Asker`], so that the connection ends with a killed server, and the waiting with it. Where the kernel lacks ustat(2), or
//! a container forbids it, umount(2) returns at once, and what is left to do is done afterwards.

use super::attach::mounts;
use super::union::processes;
use brickraft_engine::io::uring::bare::Asker;
use brickraft_engine::mountinfo;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::HashSet;
use std::fs::{File, read_link, read_to_string};
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::Builder;
use std::time::{Duration, Instant};

/// Between two questions, as a rule: what a remount that we are not told of may have to wait for.
const TICK: Duration = Duration::from_millis(200);
/// Between two looks at where a process waits.
const LOOK: Duration = Duration::from_millis(1);
/// After so many that found it at the same place it is not on its way, nor held up by something else.
const LOOKS: u32 = 10;
/// The first question must arrive within this time.
const START: Duration = Duration::from_secs(5);
/// And the kernel tell where its process waits after at most so many looks.
const START_LOOKS: u32 = 200;
/// Questions that may be unanswered at once.
pub(super) const ASKERS: usize = 2;

type Answer = Box<dyn FnOnce() + Send>;

/// Where one of them is with its question.
#[derive(Default)]
enum Question {
    #[default]
    None,
    /// It is to ask.
    Wanted,
    /// It waits for the lock, or its question is on the way.
    Asked,
    /// Here, unanswered.
    Held(Answer),
    Answered,
}

#[derive(Default)]
struct Turn {
    /// The process's number, by which the kernel says who asks; 0: there is none.
    pid: u32,
    question: Question,
}

#[derive(Default)]
struct State {
    askers: [Turn; ASKERS],
    /// Which of them asked last.
    last: usize,
    /// Others of this process that want the lock.
    pauses: usize,
    /// Nobody is let through any more.
    ending: bool,
    /// There is no lock any more, or no way to have it.
    over: bool,
}

impl State {
    /// Has one ask that has nothing else to do, if there is any.
    fn want(&mut self) {
        if let Some(free) = self.askers.iter().position(|a| matches!(a.question, Question::None)) {
            self.askers[free].question = Question::Wanted;
            self.last = free;
        }
    }

    /// Takes what is held, but for one.
    fn take(&mut self, but: Option<usize>) -> Vec<Answer> {
        let mut answers = Vec::new();
        for (_, asker) in self.askers.iter_mut().enumerate().filter(|(n, _)| Some(*n) != but) {
            match std::mem::take(&mut asker.question) {
                Question::Held(answer) => {
                    answers.push(answer);
                    asker.question = Question::Answered;
                }
                other => asker.question = other,
            }
        }
        answers
    }
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    told: Condvar,
}

/// See the module's text. Does nothing until it is started.
#[derive(Clone, Default)]
pub(super) struct Farewell(Arc<Shared>);

impl std::fmt::Debug for Farewell {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Farewell").finish_non_exhaustive()
    }
}

/// What a second question told.
enum Found {
    /// Nobody waits for the lock.
    Nobody,
    Somebody,
    /// The file system is gone.
    Over,
}

impl Farewell {
    /// Begins to hold the lock of the mounted file system `device`. `last` is what has to be done before its unmount is through, and `then` what comes
    /// right after it; if the mount ends in another way, both are dropped.
    pub(super) fn start(&self, device: u64, last: impl FnOnce() + Send + 'static, then: impl FnOnce() + Send + 'static) {
        if let Err(e) = self.try_start(device, last, then) {
            self.0.end();
            tracing::info!(%e, "umount(2) will not wait for the mount's process");
        }
    }

    fn try_start(&self, device: u64, last: impl FnOnce() + Send + 'static, then: impl FnOnce() + Send + 'static) -> io::Result<()> {
        for n in 0..ASKERS {
            let (asker, shared) = (Asker::start(device)?, Arc::clone(&self.0));
            self.0.lock().askers[n].pid = asker.pid();
            Builder::new().name("farewell-ask".into()).spawn(move || shared.ask(n, &asker))?;
        }
        let answers = self.0.first()?;
        let shared = Arc::clone(&self.0);
        Builder::new().name("farewell".into()).spawn(move || {
            let waited_for = shared.watch(device, &answers);
            if waited_for {
                last();
            }
            shared.end();
            if waited_for {
                then();
            }
        })?;
        Ok(())
    }

    /// The processes that it has started.
    pub(super) fn children(&self) -> Vec<u32> {
        self.0.lock().askers.iter().map(|asker| asker.pid).filter(|pid| *pid != 0).collect()
    }

    /// Whether it has begun to bring things to an end.
    pub(super) fn has_come(&self) -> bool {
        self.0.lock().ending
    }

    /// Whether a FUSE_STATFS of this process is one of ours, to be given to [`Self::keep`].
    pub(super) fn is_own(&self, pid: u32) -> bool {
        pid != 0 && self.0.lock().askers.iter().any(|a| a.pid == pid)
    }

    /// Has a question of ours answered when it is time; what is said does not matter.
    pub(super) fn keep(&self, pid: u32, answer: impl FnOnce() + Send + 'static) {
        let mut state = self.0.lock();
        let now = state.pauses > 0 && !state.ending || state.over;
        if let Some(asker) = state.askers.iter_mut().find(|a| a.pid == pid) {
            if !now {
                asker.question = Question::Held(Box::new(answer));
                drop(state);
                return self.0.told.notify_all();
            }
            asker.question = Question::Answered;
        }
        drop(state);
        answer();
    }

    /// Lets go of the lock for as long as the guard lives: this process wants it itself.
    pub(super) fn pause(&self) -> Pause<'_> {
        let mut state = self.0.lock();
        state.pauses += 1;
        let answers = if state.ending { Vec::new() } else { state.take(None) };
        drop(state);
        answers.into_iter().for_each(|answer| answer());
        Pause(&self.0)
    }
}

/// See [`Farewell::pause`].
pub(super) struct Pause<'a>(&'a Shared);

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.pauses -= 1;
        state.want();
        drop(state);
        self.0.told.notify_all();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has a process ask whenever it is to.
    fn ask(&self, n: usize, asker: &Asker) {
        let mut state = self.lock();
        loop {
            let idle = |state: &mut State| !state.over && !matches!(state.askers[n].question, Question::Wanted);
            state = self.told.wait_while(state, idle).unwrap_or_else(PoisonError::into_inner);
            if state.over {
                break;
            }
            state.askers[n].question = Question::Asked;
            drop(state);
            let asked = asker.ask();
            state = self.lock();
            match (std::mem::take(&mut state.askers[n].question), asked) {
                (Question::Answered, Ok(_)) => {}
                // The connection was cut, and nobody wants to hear that the answer cannot be sent.
                (Question::Held(answer), Ok(_)) => {
                    std::mem::forget(answer);
                    state.over = true;
                }
                // Somebody killed it: the kernel waits for the answer all the same.
                (Question::Held(answer), Err(_)) => {
                    state.over = true;
                    drop(state);
                    answer();
                    state = self.lock();
                }
                // It never came to us.
                _ => state.over = true,
            }
            self.told.notify_all();
        }
        state.askers[n].pid = 0;
    }

    /// Has the first question asked; where a process waits whose question is unanswered.
    fn first(&self) -> io::Result<String> {
        let (until, mut at, mut looks) = (Instant::now() + START, None, 0);
        let mut state = self.lock();
        state.want();
        self.told.notify_all();
        while Instant::now() < until {
            state = self.told.wait_timeout(state, LOOK).unwrap_or_else(PoisonError::into_inner).0;
            if state.over {
                return Err(io::Error::other("ustat(2) or close_range(2) is not available"));
            }
            let asker = &state.askers[state.last];
            if let Question::Held(_) = asker.question {
                let now = waits_at(asker.pid);
                match (now, at.take()) {
                    (Some(now), Some(before)) if now == before => return Ok(now),
                    (None, _) if looks >= START_LOOKS => break,
                    (now, _) => at = now,
                }
                looks += 1;
            }
        }
        Err(io::Error::other("the kernel does not report where a process is blocked"))
    }

    /// Asks again and again until the end comes. True when umount(2) waits for what is to be done then.
    fn watch(&self, device: u64, answers: &str) -> bool {
        let table = File::open("/proc/self/mountinfo").ok();
        let mut wait = TICK;
        loop {
            wait = (wait * 4).min(TICK);
            if changes(table.as_ref(), wait) {
                // An unmount wants the lock just after it has changed the table.
                wait = LOOK;
                std::thread::sleep(wait);
            }
            match self.second(answers) {
                Found::Nobody => {}
                Found::Over => return false,
                Found::Somebody if is_mounted(device) => {
                    let held = self.lock().take(None);
                    held.into_iter().for_each(|answer| answer());
                }
                Found::Somebody => {
                    self.lock().ending = true;
                    return true;
                }
            }
        }
    }

    /// Has a second question asked while the first is held.
    fn second(&self, answers: &str) -> Found {
        let (mut seen, mut looks) = (None, 0);
        let mut state = self.lock();
        state.want();
        self.told.notify_all();
        loop {
            if state.over {
                return Found::Over;
            }
            if state.pauses > 0 {
                return Found::Nobody;
            }
            if state.askers.iter().all(|a| matches!(a.question, Question::Held(_))) {
                let last = state.last;
                let first = state.take(Some(last));
                drop(state);
                first.into_iter().for_each(|answer| answer());
                return Found::Nobody;
            }
            state = self.told.wait_timeout(state, LOOK).unwrap_or_else(PoisonError::into_inner).0;
            // One that had just been answered when it was wanted.
            state.want();
            self.told.notify_all();
            let asked = state.askers.iter().find(|a| matches!(a.question, Question::Asked)).map(|a| a.pid);
            drop(state);
            let at = asked.filter(|pid| is_uninterruptible(*pid)).and_then(waits_at).filter(|at| at != answers);
            looks = if at.is_some() && at == seen { looks + 1 } else { 0 };
            if looks == LOOKS {
                return Found::Somebody;
            }
            seen = at;
            state = self.lock();
        }
    }

    /// Answers all, and waits until that has arrived.
    fn end(&self) {
        let mut state = self.lock();
        state.over = true;
        let answers = state.take(None);
        drop(state);
        self.told.notify_all();
        answers.into_iter().for_each(|answer| answer());
        let unheard = |state: &mut State| state.askers.iter().any(|a| matches!(a.question, Question::Answered));
        drop(self.told.wait_timeout_while(self.lock(), START, unheard));
    }
}

/// The kernel's function in which a process waits; `None` while it runs, and where that is not told.
fn waits_at(pid: u32) -> Option<String> {
    read_to_string(format!("/proc/{pid}/wchan")).ok().filter(|at| !at.is_empty() && at != "0")
}

/// Whether nothing but what a process waits for can wake it: for the lock it waits so, and not for its next turn.
fn is_uninterruptible(pid: u32) -> bool {
    let stat = read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with('D'))
}

/// Waits for a change of the table of mounts; false when there was none for so long.
fn changes(table: Option<&File>, longest: Duration) -> bool {
    let longest = Timespec { tv_sec: 0, tv_nsec: longest.subsec_nanos().into() };
    let mut table: Vec<_> = table.iter().map(|t| PollFd::new(*t, PollFlags::PRI)).collect();
    poll(&mut table, Some(&longest)).is_ok_and(|changed| changed > 0)
}

/// Whether the file system is mounted anywhere, be it in another process's table of mounts.
fn is_mounted(device: u64) -> bool {
    if mounts().is_ok_and(|all| all.iter().any(|m| m.device == device)) {
        return true;
    }
    let mut seen = HashSet::from([read_link("/proc/self/ns/mnt").ok()]);
    processes().any(|pid| {
        let table = read_link(format!("/proc/{pid}/ns/mnt")).ok();
        table.is_some() && seen.insert(table) && mountinfo::read(pid).is_ok_and(|all| all.iter().any(|m| m.device == device))
    })
}
