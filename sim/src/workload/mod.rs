//! Applications on mounts, and a model of what they have done.
//!
//! Each run draws its own mix of actions, and leaves some out altogether. That reaches states which an even mix would not: long-lived
//! leases, deep write-behind queues, much unsynced data.

pub mod files;
mod kept_open;
pub mod kernel_cache;
pub mod keys;
pub mod races;
pub mod register;
mod replace;
mod spanning;
pub mod syscalls;

use crate::checks::acknowledged_or_error::check_error;
use crate::checks::namespace_is_a_tree;
use crate::os::{chance, elapsed, ms, pick, random, random_ms};
use crate::promises::Since;
use crate::snapshots::model::Model;
use brickraft_driver::thread::sleep;
use brickraft_vocabulary::fop::Gfid;
use files::{File, Writer, sync_dir};
use kept_open::{Grants, HeldLock, LOCKED, Scratch};
use races::{Appender, LOG, MOVED_DIRS, MOVED_FILES, MOVES, RACE, Races};
use replace::Replaced;
use spanning::Spanning;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use syscalls::{Mount, Result};

/// Hosts with mounts. Each has a directory in which only it writes.
pub const MOUNTS_MAX: usize = 3;
/// Directories in which all mounts write.
const SHARED: [&str; 2] = ["/shared0", "/shared1"];
/// Files that one thread has open for writing.
const WRITERS_MAX: usize = 3;
/// Most reads go to so many of the files that were changed last.
const RECENT_MAX: usize = 4;
const TICK_MS: u64 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Create,
    Write,
    Chmod,
    Fsync,
    Remove,
    Stat,
    Read,
    Replace,
    ReadReplaced,
    Append,
    CreateExclusively,
    Move,
    MakeDir,
    Exchange,
    MakeTree,
    RemoveTree,
    Relink,
    ReplaceDir,
    Lock,
    UseUnlinked,
}

/// Each action with its weight, and the probability that a run has it at all.
const MIX: [(Action, usize, f64); 13] = [
    (Action::Create, 1, 0.7),
    (Action::Write, 4, 0.9),
    (Action::Chmod, 2, 0.7),
    (Action::Fsync, 2, 0.8),
    (Action::Remove, 1, 0.5),
    (Action::Stat, 6, 0.9),
    (Action::Read, 4, 0.8),
    (Action::Replace, 1, 0.4),
    (Action::ReadReplaced, 1, 0.5),
    (Action::Append, 3, 0.5),
    (Action::CreateExclusively, 1, 0.3),
    (Action::Move, 1, 0.4),
    (Action::MakeDir, 1, 0.4),
];

/// The same for what only runs with several groups.
const SPANNING_MIX: [(Action, usize, f64); 8] = [
    (Action::Move, 3, 0.5),
    (Action::Exchange, 1, 0.4),
    (Action::MakeTree, 1, 0.5),
    (Action::RemoveTree, 1, 0.4),
    (Action::Relink, 1, 0.4),
    (Action::ReplaceDir, 1, 0.4),
    (Action::Lock, 2, 0.5),
    (Action::UseUnlinked, 1, 0.4),
];

/// What all applications of a run share.
pub struct Workload {
    /// Each action as often as it weighs.
    actions: Vec<Action>,
    /// The probability that a new file goes to a directory in which other mounts write too.
    sharing: f64,
    spanning: Option<Spanning>,
    /// The directories that are moved about each have a bucket of their own, instead of being one subtree.
    scatters: bool,
    /// All actions begin at multiples of [`TICK_MS`], so those of different mounts collide.
    is_in_step: bool,
    numbers: Cell<u64>,
    files: RefCell<Vec<Rc<File>>>,
    recent: RefCell<Vec<Rc<File>>>,
    replaced: RefCell<Vec<Rc<Replaced>>>,
    races: Races,
    grants: Grants,
    /// Its applications run instead of the actions.
    pub model: Option<Rc<Model>>,
}

impl std::fmt::Display for Workload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut actions = self.actions.clone();
        actions.dedup();
        write!(f, "{actions:?}, sharing {}", self.sharing)
    }
}

fn home(host: usize) -> String {
    format!("/home{host}")
}

impl Workload {
    /// `spans`: whether the volume may have several groups.
    pub fn random(spans: bool) -> Self {
        let drawn = MIX.iter().chain(SPANNING_MIX.iter().filter(|_| spans)).filter(|(_, _, probability)| chance(*probability));
        let actions = drawn.flat_map(|&(action, weight, _)| vec![action; weight * random(1..=2)]).chain([Action::Write]).collect();
        let (files, recent, replaced) = Default::default();
        Self {
            actions,
            sharing: *pick(&[0.0, 0.0, 0.3, 1.0]),
            spanning: spans.then(Spanning::default),
            scatters: spans && chance(0.6),
            is_in_step: false,
            numbers: Cell::new(0),
            files,
            recent,
            replaced,
            races: Races::default(),
            grants: Grants::default(),
            model: None,
        }
    }

    /// Only moves things between directories.
    pub fn renames() -> Self {
        Self { actions: vec![Action::Move], scatters: true, is_in_step: true, ..Self::random(false) }
    }

    pub fn of_model(model: Rc<Model>) -> Self {
        Self { model: Some(model), ..Self::random(false) }
    }

    fn next_number(&self) -> u64 {
        self.numbers.replace(self.numbers.get() + 1) + 1
    }

    /// Makes and syncs the directories and files that the applications expect.
    pub fn prepare(&self, mount: &Mount) -> Result<()> {
        let spanning = spanning::DIRS.into_iter().filter(|_| self.spanning.is_some());
        let homes = (0..MOUNTS_MAX).map(home);
        let moved_dirs = MOVED_DIRS.iter().map(|name| format!("{MOVES}/{name}"));
        let dirs: Vec<String> =
            SHARED.into_iter().chain([RACE, MOVES]).chain(spanning).map(String::from).chain(homes).chain(moved_dirs).collect();
        let place = |path: &str| {
            let (dir, name) = path.rsplit_once('/').expect("an absolute path");
            mount.resolve(dir).map(|dir: Gfid| (dir, name.to_owned()))
        };
        for path in &dirs {
            let (dir, name) = place(path)?;
            if self.scatters && dir != Gfid::ROOT {
                mount.mkdir(Gfid::ROOT, &name).and_then(|_| mount.rename((Gfid::ROOT, &name), (dir, &name), 0))?;
            } else {
                mount.mkdir(dir, &name)?;
            }
        }
        if self.spanning.is_some() {
            mount.spread(mount.resolve(spanning::DIRS[2])?)?;
        }
        let locked = LOCKED.into_iter().filter(|_| self.spanning.is_some());
        for path in MOVED_FILES.iter().map(|name| format!("{MOVES}/{name}")).chain([LOG].into_iter().chain(locked).map(String::from)) {
            let mut file = place(&path).and_then(|(dir, name)| mount.create(dir, &name))?;
            mount.fsync(&mut file)?;
            mount.close(file);
        }
        dirs.iter().map(String::as_str).chain(["/"]).try_for_each(|path| mount.fsync(&mut mount.open_dir(path)?))
    }

    /// Looks at files while `go_on` says so. Since it changes nothing, it goes on where writers have to wait.
    pub fn watch(&self, mount: &Mount, go_on: impl Fn() -> bool) {
        while go_on() {
            if let Some(file) = any(&self.recent) {
                let _ = file.verify(mount, false);
            }
            sleep(random_ms(0, 300));
        }
    }

    /// Reads everything, while nothing else runs. Returns all objects that have a name.
    pub fn verify(&self, mount: &Mount) -> Result<BTreeSet<Gfid>> {
        let (files, replaced) = (self.files.borrow().clone(), self.replaced.borrow().clone());
        let reachable = namespace_is_a_tree::check(mount)?;
        files.iter().try_for_each(|file| file.verify(mount, true))?;
        replaced.iter().try_for_each(|name| name.verify(mount))?;
        self.spanning.iter().try_for_each(|spanning| spanning.verify(mount))?;
        self.races.verify_log(mount).map(|()| reachable)
    }
}

/// One thread of an application.
pub struct Application<'a> {
    workload: &'a Workload,
    mount: &'a Mount,
    home: String,
    /// This is the mount's one thread that moves things.
    moves: bool,
    writers: Vec<Writer>,
    replaced: Option<Rc<Replaced>>,
    appender: Option<Appender>,
    lock: Option<HeldLock>,
    scratch: Option<Scratch>,
}

impl<'a> Application<'a> {
    /// Thread number `thread` on the host with this index.
    pub fn new(workload: &'a Workload, mount: &'a Mount, host: usize, thread: usize) -> Self {
        Self {
            workload,
            mount,
            home: home(host),
            moves: thread == 0,
            writers: Vec::new(),
            replaced: None,
            appender: None,
            lock: None,
            scratch: None,
        }
    }

    /// Works in bursts while `go_on` says so, and then closes its files.
    pub fn run(mut self, go_on: impl Fn() -> bool) {
        while go_on() {
            let (mut action, gap_ms) = (*pick(&self.workload.actions), *pick(&[0, 2, 60]));
            for _ in (0..random(1..8)).take_while(|_| go_on()) {
                if self.workload.is_in_step {
                    sleep(ms(TICK_MS - elapsed().as_millis() as u64 % TICK_MS));
                }
                self.act(action);
                sleep(random_ms(0, gap_ms));
                if chance(0.3) {
                    action = *pick(&self.workload.actions);
                }
            }
            sleep(random_ms(0, 600));
        }
        let (mount, syncs) = (self.mount, chance(0.7));
        for mut writer in self.writers {
            syncs.then(|| writer.fsync(mount));
            writer.close(mount);
        }
        if let Some(mut appender) = self.appender {
            appender.fsync(mount, &self.workload.races);
            appender.close(mount);
        }
        self.lock.into_iter().for_each(|lock| lock.release(mount));
        self.scratch.into_iter().for_each(|scratch| scratch.close(mount));
    }

    fn some_dir(&self) -> &str {
        if chance(self.workload.sharing) { pick::<&str>(&SHARED) } else { &self.home }
    }

    fn act(&mut self, action: Action) {
        let (workload, mount) = (self.workload, self.mount);
        match action {
            Action::Create => self.create(),
            Action::Write | Action::Chmod | Action::Fsync | Action::Remove => self.change(action),
            Action::Stat | Action::Read => {
                let files = if chance(0.9) { &workload.recent } else { &workload.files };
                if let Some(file) = any(files) {
                    let _ = file.verify(mount, action == Action::Read);
                }
            }
            Action::Replace => {
                if self.replaced.is_none() {
                    self.replaced = Some(Replaced::new(workload.next_number(), self.some_dir()));
                    workload.replaced.borrow_mut().extend(self.replaced.clone());
                }
                self.replaced.iter().for_each(|name| name.replace(mount, self.some_dir()));
            }
            Action::ReadReplaced => drop(any(&workload.replaced).map(|name| name.verify(mount))),
            Action::Append => self.append(),
            Action::CreateExclusively => workload.races.create_exclusively(mount),
            Action::Move if self.moves => races::move_something(mount),
            Action::Exchange if self.moves => races::exchange_something(mount),
            Action::Move | Action::Exchange => {}
            Action::MakeTree | Action::RemoveTree | Action::Relink | Action::ReplaceDir => self.span_groups(action),
            Action::MakeDir => self.make_home(),
            Action::Lock => {
                self.lock = match self.lock.take() {
                    Some(lock) => lock.work(mount, &workload.grants),
                    None => HeldLock::take(mount, workload.next_number(), &workload.grants),
                }
            }
            Action::UseUnlinked => match &mut self.scratch {
                Some(scratch) if chance(0.95) => scratch.work(mount),
                _ => {
                    self.scratch.take().into_iter().for_each(|scratch| scratch.close(mount));
                    self.scratch = Scratch::create(mount, pick::<&str>(&spanning::DIRS), workload.next_number());
                }
            },
        }
    }

    fn span_groups(&self, action: Action) {
        let (Some(spanning), number, since) = (&self.workload.spanning, self.workload.next_number(), Since::now()) else { return };
        let result = match action {
            Action::MakeTree => spanning.make_tree(self.mount, number),
            Action::RemoveTree => spanning.remove_tree(self.mount, number),
            Action::Relink => spanning.relink(self.mount, number),
            _ => Spanning::replace_dir(self.mount, number),
        };
        if let Err(errno) = result {
            check_error(&format!("{action:?} {number}"), errno, since);
        }
    }

    /// Goes on in a new directory, which has a bucket of its own, once that is synced.
    fn make_home(&mut self) {
        let (mount, name, since) = (self.mount, format!("d{}", self.workload.next_number()), Since::now());
        let parent = format!("/{}", self.home.split('/').nth(1).expect("an absolute path"));
        let made = mount.open_dir(&parent).and_then(|mut dir| {
            mount.mkdir(dir.attr.gfid, &name)?;
            Ok(sync_dir(mount, &mut dir) && sync_dir(mount, &mut mount.open_dir(&format!("{parent}/{name}"))?))
        });
        if made.inspect_err(|errno| check_error("a mkdir", *errno, since)) == Ok(true) {
            self.home = format!("{parent}/{name}");
            self.create();
        }
    }

    fn create(&mut self) {
        if self.writers.len() == WRITERS_MAX {
            self.writers.remove(0).close(self.mount);
        }
        let base = if self.workload.spanning.is_some() && chance(0.4) { files::STRIPED } else { 0 };
        let file = File::at(self.workload.next_number(), self.some_dir(), base);
        self.workload.files.borrow_mut().push(file.clone());
        self.make_recent(&file);
        self.writers.extend(Writer::create(self.mount, file));
    }

    fn make_recent(&self, file: &Rc<File>) {
        let mut recent = self.workload.recent.borrow_mut();
        recent.retain(|other| !Rc::ptr_eq(other, file));
        recent.insert(0, file.clone());
        recent.truncate(RECENT_MAX);
    }

    fn change(&mut self, action: Action) {
        if self.writers.is_empty() {
            return self.create();
        }
        let at = random(0..self.writers.len());
        self.make_recent(&self.writers[at].file);
        match action {
            Action::Write => self.writers[at].write(self.mount),
            Action::Chmod => self.writers[at].chmod(self.mount),
            Action::Fsync => self.writers[at].fsync(self.mount),
            _ => self.writers.remove(at).remove(self.mount),
        }
    }

    fn append(&mut self) {
        self.appender = self.appender.take().or_else(|| Appender::open(self.mount).ok());
        if let Some(appender) = &mut self.appender {
            appender.append(self.mount, &self.workload.races);
            chance(0.2).then(|| appender.fsync(self.mount, &self.workload.races));
        }
    }
}

fn any<T>(items: &RefCell<Vec<Rc<T>>>) -> Option<Rc<T>> {
    let items = items.borrow();
    (!items.is_empty()).then(|| pick(&items).clone())
}
