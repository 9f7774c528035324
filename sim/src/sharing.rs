//! Directed scenarios for leases: threads on several mounts work in one [`directory`], or in one [`file`], through one fault. No call may
//! fail, and [each change is visible](crate::checks::changes_are_visible) as soon as its call has returned.

pub mod directory;
pub mod file;

use crate::checks::changes_are_visible::Moment;
use crate::checks::require;
use crate::faults::{Fault, episode, pause};
use crate::mount::{MountPoint, in_threads, visit};
use crate::os::trace::event;
use crate::os::{self, Process, chance, elapsed, ms, net, pick, random, random_ms};
use crate::workload::Workload;
use crate::workload::syscalls::{Descriptor, Mount, Result};
use crate::world::World;
use brickraft_driver::{task, thread};
use brickraft_vocabulary::fop::TimeSpec;
use futures_util::future::{join, join_all};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::rc::Rc;

/// One at a time, these delay no deferred change beyond its lease.
const SERVER_FAULTS: &[Fault] = {
    use Fault::*;
    &[Crash, Crash, PowerCut, Pause, Isolate, Reset, SlowDisk, RestartInTurn, ChangeGroupCount, ChangeGroupCount]
};
/// With these, a change is complete only when it is synced.
const MOUNT_FAULTS: &[Fault] = &[Fault::PauseMount, Fault::PauseMount, Fault::Split, Fault::CutLinks, Fault::SlowLinks];
const MOUNTS_MAX: usize = 3;
/// Bursts of calls begin at multiples of this, so that those of different mounts collide.
const TICK_MS: u64 = 150;
const O_RDWR: u32 = 2;

/// The model of what the mounts share.
pub trait Shared: Sized + 'static {
    type Action: Copy + Debug;
    /// Those that are listed twice are twice as likely. Each run leaves some out, but not the first.
    const CHANGES: &[Self::Action];
    const READS: &[Self::Action];

    fn create(mount: &Mount) -> Result<Self>;
    fn open(&self, mount: &Mount) -> Result<Descriptor>;
    /// Does nothing if another thread is changing the same thing.
    fn act(&self, user: &User<'_>, action: Self::Action) -> Result<()>;
    /// Reads everything.
    fn verify(&self, mount: &Mount, open: &Descriptor) -> Result<()>;
}

/// One thread on one mount.
pub struct User<'a> {
    mount: &'a Mount,
    /// The shared file or directory.
    open: Descriptor,
    host: usize,
    thread: usize,
    /// The probability that it keeps to its host's share of the names or blocks.
    affinity: f64,
    syncs: bool,
}

impl User<'_> {
    /// One of so many names or blocks. At any time, one of them is in demand on all hosts.
    fn choose(&self, count: usize) -> usize {
        let (share, hot) = (count / MOUNTS_MAX, elapsed().as_secs() as usize % count);
        if chance(self.affinity) { self.host * share + random(0..share) } else { *pick(&[hot, hot, random(0..count)]) }
    }

    /// To be called after each change.
    fn complete(&self, changed: &Descriptor) -> Result<()> {
        if self.syncs || chance(0.03) { self.mount.fsync(&mut changed.clone()) } else { Ok(()) }
    }
}

/// The mtimes of one object. Clocks differ, so a change need not raise it, but must replace it.
#[derive(Default)]
struct Mtimes {
    last_seen: Cell<TimeSpec>,
    replaced: RefCell<BTreeMap<TimeSpec, Moment>>,
}

impl Mtimes {
    fn change<T>(&self, user: &User<'_>, change: impl FnOnce() -> Result<T>) -> Result<T> {
        let (before, result) = (self.last_seen.get(), change()?);
        user.complete(&user.open)?;
        self.replaced.borrow_mut().entry(before).or_insert(Moment::now());
        Ok(result)
    }

    fn check(&self, began: Moment, found: TimeSpec) {
        require!(self.replaced.borrow().get(&found).is_none_or(|at| began < *at), "the mtime is still {found:?} after a change");
        self.last_seen.set(found);
    }
}

struct Plan<S: Shared> {
    shared: S,
    changes: Vec<S::Action>,
    reads: Vec<S::Action>,
    affinity: f64,
    syncs: bool,
    processes: RefCell<Vec<Process>>,
    is_over: Cell<bool>,
}

impl<S: Shared> Plan<S> {
    fn draw(shared: S, syncs: bool) -> Self {
        let variety = *pick(&[0.15, 0.5, 0.8]);
        let some = |all: &[S::Action]| all[1..].iter().filter(|_| chance(variety)).chain(&all[..1]).copied().collect::<Vec<_>>();
        let (changes, reads, affinity) = (some(S::CHANGES), some(S::READS), *pick(&[0.0, 0.5, 0.9]));
        event!("{changes:?}, {reads:?}, affinity {affinity}, syncs: {syncs}");
        Self { shared, changes, reads, affinity, syncs, processes: RefCell::default(), is_over: Cell::new(false) }
    }

    fn work(&self, mount: &Mount, host: usize, thread: usize) -> Result<()> {
        let mut user = User { mount, open: self.shared.open(mount)?, host, thread, affinity: self.affinity, syncs: self.syncs };
        let change_rate = *pick(&[0.05, 0.3, 0.5]);
        while !self.is_over.get() {
            thread::sleep(ms(TICK_MS * pick(&[1, 1, 1, 2, 5]) - elapsed().as_millis() as u64 % TICK_MS));
            for _ in 0..random(1..16) {
                let action = *pick(if chance(change_rate) { &self.changes } else { &self.reads });
                let result = self.shared.act(&user, action);
                require!(result.is_ok(), "{action:?} got {result:?}");
                thread::sleep(random_ms(0, *pick(&[0, 2])));
            }
            if chance(0.1) {
                mount.close(user.open);
                user.open = self.shared.open(mount)?;
            }
        }
        self.shared.verify(mount, &user.open).map(|()| mount.close(user.open))
    }
}

/// The main function of the operator's process.
pub async fn play<S: Shared>() {
    let mut world = World::new(Workload::random(false));
    world.mounts = (0..random(2..=MOUNTS_MAX)).map(|index| MountPoint::new(index, os::add_host(), world.workload.clone())).collect();
    world.start_volume(*pick(&[1, 2]), *pick(&[2, 2, 3])).await;
    let (first, syncs) = (world.mounts[0].host, chance(0.25));
    let plan = Rc::new(Plan::draw(visit(first, |mount| S::create(mount)).await.expect("nothing has failed"), syncs));
    let mounts = world.mounts.iter().map(|point| {
        let (plan, host) = (plan.clone(), point.index);
        visit(point.host, move |mount| {
            plan.processes.borrow_mut().push(os::current_process());
            in_threads(mount, random(1..=3), move |mount, thread| plan.work(mount, host, thread).expect("no call may fail"));
        })
    });
    let disturb = async {
        for has_jitter in [chance(0.5), true, chance(0.5)] {
            net::set_jitter(has_jitter);
            task::sleep(random_ms(1_000, 2_000)).await;
        }
        let victim = *pick(&plan.processes.borrow());
        match *pick(if syncs { MOUNT_FAULTS } else { SERVER_FAULTS }) {
            Fault::PauseMount => pause(Some(victim)).await,
            fault => episode(&world, &[fault]).await,
        }
        task::sleep(random_ms(500, 1_500)).await;
        plan.is_over.set(true);
    };
    join(join_all(mounts), disturb).await;
    visit(first, move |mount| plan.shared.verify(mount, &plan.shared.open(mount)?)).await.expect("no call may fail");
}
