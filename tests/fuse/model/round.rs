//! One seed: chooses each step, runs it on the model and on the volume, and compares.

use super::calls::{Call, Files, Io, Metadata, Slot, Target, Value};
use super::generate::{FILES, Generator, TOP_DIRS, USERS};
use super::listing::{Listing, names};
use super::snapshot::{Snapshot, reading_calls};
use super::system::{Layout, System};
use crate::cluster::PATIENCE;
use crate::users::as_user;
use rustix::fs::{Mode, OFlags, RenameFlags};
use rustix::io::{Errno, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

const STEPS: usize = 1200;
const DESCRIPTORS_MAX: usize = 10;
const LISTINGS_MAX: usize = 3;
const SNAPSHOTS_MAX: usize = 3;
const STEPS_PER_SNAPSHOT: usize = 200;
/// Long names that nothing changes. They take more than one reply of the servers.
const FILLERS: usize = 400;
/// Lines of the history that a failure prints.
const HISTORY_MAX: usize = 150;

#[derive(Clone, Copy)]
struct Descriptor {
    mount: usize,
    /// Who opened it.
    user: u32,
    /// In the model.
    inode: u64,
    /// No other mount has changed the content since it was opened or locked.
    has_current_pages: bool,
    has_dirty_pages: bool,
}

pub struct Round {
    seed: u64,
    random: Generator,
    history: Vec<String>,
    /// The mount in use.
    mount: usize,
    descriptors: BTreeMap<Slot, Descriptor>,
    /// Inodes whose mtime is not compared: POSIX does not say exactly when a store, a truncation or an fallocate sets it.
    unknown_mtimes: BTreeSet<u64>,
    /// A server has failed or the volume has grown.
    is_disturbed: bool,
    snapshots: Vec<Snapshot>,
    // Closed before the system is unmounted.
    listings: BTreeMap<usize, Listing>,
    on_model: Files,
    on_volume: Files,
    system: System,
}

impl Round {
    /// Six consecutive seeds have all numbers of mounts and groups.
    pub fn new(seed: u64, program: &str) -> Self {
        let mut random = Generator::new(seed);
        let options = random.pick(&["rw", "rw", "noio_uring", "dirsync"]);
        let layout = Layout { mounts: 1 + (seed % 3) as usize, groups: if seed.is_multiple_of(2) { 1 } else { 3 }, options };
        println!("seed {seed}: {layout:?}");
        let (history, descriptors, unknown_mtimes, snapshots, listings, on_model, on_volume) = Default::default();
        let system = System::start(program, layout);
        Self {
            seed,
            random,
            history,
            mount: 0,
            descriptors,
            unknown_mtimes,
            is_disturbed: false,
            snapshots,
            listings,
            on_model,
            on_volume,
            system,
        }
    }

    pub fn run(mut self, is_time_up: impl Fn() -> bool) {
        self.populate();
        let (fault_at, mut killed) = (STEPS / 3 + self.random.below(STEPS / 3), None);
        let takes_snapshots = self.seed % 5 != 3 && self.system.supports_snapshots();
        for step in (0..STEPS).take_while(|_| !is_time_up()) {
            if step == fault_at {
                killed = self.disturb();
            } else if let Some(server) = killed.take_if(|_| step == fault_at + STEPS / 10) {
                self.note(format!("server {server} starts"));
                self.system.boot(server);
            } else if killed.is_none() && self.random.one_in(STEPS / 2) {
                self.remount();
            }
            if takes_snapshots && step % STEPS_PER_SNAPSHOT == STEPS_PER_SNAPSHOT / 2 {
                self.rotate_snapshots(step / STEPS_PER_SNAPSHOT);
            }
            self.step();
        }
        self.compare_tree(".");
        // A new mount has no caches, and shows what the bricks have.
        killed.into_iter().for_each(|server| self.system.boot(server));
        self.mount_again();
        self.compare_tree(".");
        (0..self.snapshots.len()).for_each(|number| self.check_snapshot(number));
    }

    /// Takes a snapshot and checks one, which is then deleted if there are too many. The seed's calls do not depend on this.
    fn rotate_snapshots(&mut self, turn: usize) {
        let mut random = Generator::new(self.seed.rotate_left(8) ^ turn as u64);
        for slot in self.slots(|open| open.has_dirty_pages) {
            self.call(0, &Call::Io(Target::Descriptor(slot), Io::Msync));
        }
        let name = self.system.take_snapshot();
        self.note(format!("snapshot {name} is taken"));
        self.snapshots.push(Snapshot::record(name, self.system.model(), random.pick(&USERS[1..]), &self.unknown_mtimes));
        let number = random.below(self.snapshots.len());
        self.check_snapshot(number);
        if self.snapshots.len() > SNAPSHOTS_MAX {
            let name = self.snapshots.remove(number).name;
            self.note(format!("snapshot {name} is deleted"));
            self.system.delete_snapshot(&name);
        }
    }

    fn check_snapshot(&mut self, number: usize) {
        self.note(format!("snapshot {} is read", self.snapshots[number].name));
        self.snapshots[number].check(self.system.root(self.mount), self.system.model());
    }

    fn note(&mut self, line: String) {
        self.history.push(format!("{:5} mount {}: {line}", self.history.len(), self.mount));
    }

    fn populate(&mut self) {
        for dir in TOP_DIRS {
            self.call(0, &Call::Mkdir(dir.to_owned(), Mode::empty()));
        }
        for dir in TOP_DIRS.into_iter().chain(["."]) {
            self.call(0, &Call::Metadata(Target::Path(dir.to_owned()), Metadata::Chmod(Mode::from_raw_mode(0o777))));
        }
        for name in (0..FILLERS).map(|n| format!("{n:0250}")).chain(FILES.map(String::from)) {
            for root in [self.system.model(), self.system.root(0)] {
                fs::File::create(root.join(TOP_DIRS[0]).join(&name)).expect("create");
            }
        }
    }

    /// Returns the server that it has killed.
    fn disturb(&mut self) -> Option<usize> {
        self.is_disturbed = true;
        if self.random.one_in(4) {
            self.note("a group is added".into());
            self.system.grow();
            return None;
        }
        self.note("a primary is killed".into());
        Some(self.system.kill_primary())
    }

    fn remount(&mut self) {
        if self.random.one_in(3) {
            return self.mount_again();
        }
        self.note("brickraft remount".into());
        self.system.hand_over(self.mount);
    }

    fn mount_again(&mut self) {
        self.slots(|_| true).into_iter().for_each(|slot| self.close(slot));
        self.listings.retain(|_, listing| listing.mount != self.mount);
        self.note("umount and mount".into());
        self.system.mount_again(self.mount);
    }

    /// The descriptors of the mount in use that meet a condition.
    fn slots(&self, condition: impl Fn(&Descriptor) -> bool) -> Vec<Slot> {
        self.descriptors.iter().filter(|(_, open)| open.mount == self.mount && condition(open)).map(|(slot, _)| *slot).collect()
    }

    fn close(&mut self, slot: Slot) {
        if self.descriptors.get(&slot).is_some_and(|open| open.has_dirty_pages) {
            self.call(0, &Call::Io(Target::Descriptor(slot), Io::Msync));
        }
        if self.descriptors.remove(&slot).is_some() {
            self.call(0, &Call::Close(slot));
        }
    }

    fn switch_to(&mut self, mount: usize) {
        for slot in self.slots(|open| open.has_dirty_pages && open.mount != mount) {
            self.call(0, &Call::Io(Target::Descriptor(slot), Io::Msync));
        }
        self.mount = mount;
    }

    fn io(&mut self, target: Target) -> Call {
        match self.in_model(&target).filter(fs::Metadata::is_file) {
            Some(file) => Call::Io(target, self.random.io(file.len())),
            None => Call::Io(target, Io::Read(0, 1)),
        }
    }

    /// Changes files in the middle of a listing, and looks at them right after its end. Single steps seldom come in this order.
    fn change_while_listing(&mut self) {
        let paths = FILES.map(|name| format!("{}/{name}", TOP_DIRS[0]));
        self.list(LISTINGS_MAX, TOP_DIRS[0].to_owned(), false, false);
        for path in paths.clone() {
            let call = match self.random.below(4) {
                0 => Call::Rename(path, self.random.path(), RenameFlags::empty()),
                1 => Call::Metadata(Target::Path(path), self.random.metadata()),
                _ => self.io(Target::Path(path)),
            };
            self.call(0, &call);
        }
        self.list(LISTINGS_MAX, TOP_DIRS[0].to_owned(), false, true);
        paths.into_iter().for_each(|path| self.call(0, &Call::Metadata(Target::Path(path), Metadata::Stat)));
    }

    /// Gives a user's open file to another one through the next mount. The former owner then uses the descriptor.
    fn change_owner_while_open(&mut self, slot: Slot) {
        let user = self.random.pick(&USERS[1..]);
        let (mount, path, next_owner) = (self.mount, self.random.path(), self.random.user());
        self.close(slot);
        self.call(0, &Call::Open(slot, path.clone(), OFlags::RDWR | OFlags::CREATE, Mode::from_raw_mode(0o664)));
        if !self.descriptors.contains_key(&slot) {
            return;
        }
        self.call(0, &Call::Metadata(Target::Descriptor(slot), Metadata::Chown(Some(user), None)));
        self.switch_to((mount + 1) % self.system.layout.mounts);
        self.call(0, &Call::Metadata(Target::Path(path), Metadata::Chown(Some(next_owner), None)));
        self.switch_to(mount);
        for _ in 0..3 {
            let call = Call::Metadata(Target::Descriptor(slot), self.random.metadata());
            self.call(user, &call);
        }
    }

    /// Moves an open directory through the next mount, and then works in it.
    fn move_while_open(&mut self, slot: Slot) {
        let (mount, from, to) = (self.mount, self.random.subdir(), self.random.subdir());
        self.close(slot);
        self.call(0, &Call::Mkdir(from.clone(), Mode::from_raw_mode(0o777)));
        self.call(0, &Call::Open(slot, from.clone(), OFlags::DIRECTORY, Mode::empty()));
        if !self.descriptors.contains_key(&slot) {
            return;
        }
        self.switch_to((mount + 1) % self.system.layout.mounts);
        let flags = if self.system.model().join(&to).exists() { RenameFlags::EXCHANGE } else { RenameFlags::empty() };
        self.call(0, &Call::Rename(from, to, flags));
        self.switch_to(mount);
        for _ in 0..5 {
            let (user, call) = (self.random.user(), self.random.relative(slot));
            self.call(user, &call);
        }
    }

    /// Overwrites and extends a mapped file through the next mount, and then uses its pages.
    fn write_while_mapped(&mut self, slot: Slot) {
        let (mount, path, len) = (self.mount, self.random.path(), 1 + self.random.below(10_000));
        let on_descriptor = |io| Call::Io(Target::Descriptor(slot), io);
        self.close(slot);
        self.call(0, &Call::Open(slot, path.clone(), OFlags::RDWR | OFlags::CREATE, Mode::from_raw_mode(0o666)));
        if !self.descriptors.contains_key(&slot) {
            return;
        }
        self.call(0, &on_descriptor(Io::Write(0, len, 1)));
        self.call(0, &on_descriptor(Io::Load(0, len)));
        self.switch_to((mount + 1) % self.system.layout.mounts);
        self.call(0, &Call::Io(Target::Path(path), Io::Write(0, 2 * len, 2)));
        self.switch_to(mount);
        for _ in 0..2 {
            let io = self.random.pick(&[Io::Sendfile(0, 3 * len), Io::Load(0, 2 * len), Io::Store(len as u64, 1, 3)]);
            self.lock_and_call(0, &on_descriptor(io));
        }
    }

    /// The descriptor through which `call` uses pages that another mount has outdated, and that the kernel does not revalidate.
    fn with_outdated_pages(&self, call: &Call) -> Option<Slot> {
        let Call::Io(Target::Descriptor(slot), Io::Sendfile(..) | Io::Load(..) | Io::Store(..)) = call else { return None };
        (!self.descriptors[slot].has_current_pages).then_some(*slot)
    }

    /// Takes a lock before each store into outdated pages, and before most reads of them.
    fn lock_and_call(&mut self, user: u32, call: &Call) {
        if let Some(slot) = self.with_outdated_pages(call)
            && (matches!(call, Call::Io(_, Io::Store(..))) || !self.random.one_in(3))
        {
            self.call(user, &Call::Io(Target::Descriptor(slot), Io::Lock));
        }
        self.call(user, call);
    }

    fn step(&mut self) {
        if self.random.one_in(12) {
            let mount = self.random.below(self.system.layout.mounts);
            self.switch_to(mount);
        }
        let (mut user, slot) = (self.random.user(), self.mount * DESCRIPTORS_MAX + self.random.below(DESCRIPTORS_MAX));
        if self.descriptors.contains_key(&slot) && self.in_model(&Target::Descriptor(slot)).is_some_and(|it| it.is_dir() && it.nlink() == 0)
        {
            self.close(slot);
        }
        let open = self.descriptors.get(&slot).copied().filter(|_| !self.random.one_in(3));
        let target = open.map_or_else(|| Target::Path(self.random.path()), |_| Target::Descriptor(slot));
        let call = match self.random.below(100) {
            0 => return self.change_while_listing(),
            1..5 => return self.change_owner_while_open(slot),
            5..12 => {
                // The seed chooses when a listing ends, so that the bricks' order of names does not influence later calls.
                let (number, path) = (self.random.below(LISTINGS_MAX), self.random.dir());
                let (reopens, finishes) = (self.random.one_in(3), self.random.one_in(4));
                return self.list(number, path, reopens, finishes);
            }
            12..22 => {
                self.close(slot);
                self.random.open(slot)
            }
            22..34 => self.random.names(),
            34..38 => Call::Metadata(Target::Path(self.random.dir()), self.random.metadata()),
            38..66 => {
                user = open.filter(|_| self.random.one_in(3)).map_or(user, |open| open.user);
                Call::Metadata(target, self.random.metadata())
            }
            66 => return self.move_while_open(slot),
            67 => return self.write_while_mapped(slot),
            _ if open.is_some() && self.in_model(&target).is_some_and(|object| object.is_dir()) => self.random.relative(slot),
            _ => self.io(target),
        };
        self.lock_and_call(user, &call);
    }

    /// Continues the listing with this number, or begins one of `path`.
    fn list(&mut self, number: usize, path: String, reopens: bool, finishes: bool) {
        let bytes = self.random.pick(&[512, 4096, 32_768]);
        let how = if self.listings.contains_key(&number) { format!("reopens: {reopens}") } else { format!("opens {path}") };
        self.note(format!("listing {number} {how}, reads {bytes} bytes, finishes: {finishes}"));
        let (model, mount) = (self.system.model(), (self.mount, self.system.root(self.mount)));
        let begin = || model.join(&path).is_dir().then(|| Listing::open(model, mount, path));
        let Some(mut listing) = self.listings.remove(&number).or_else(begin) else { return };
        listing.may_restart = self.is_disturbed;
        if reopens {
            listing.reopen(model, mount);
        }
        if listing.advance(bytes) {
            while finishes && listing.advance(32_768) {}
        }
        if !finishes {
            self.listings.insert(number, listing);
        }
    }

    fn in_model(&self, target: &Target) -> Option<fs::Metadata> {
        fs::metadata(self.on_model.path(self.system.model(), target)).ok()
    }

    /// For each listing, its names that `call` would add or remove.
    fn listed_names(&self, call: &Call) -> Vec<Vec<String>> {
        let resolve = |path: &str| self.on_model.resolve(self.system.model(), path);
        let paths = match call {
            Call::Open(_, path, ..) if !resolve(path).exists() => vec![path],
            Call::Mkdir(path, _) | Call::Symlink(_, path) | Call::Link(_, path) | Call::Unlink(path) | Call::Rmdir(path) => vec![path],
            Call::Rename(from, to, _) => vec![from, to],
            _ => Vec::new(),
        };
        let names_in = |listing: &Listing| paths.iter().filter_map(|path| listing.name_of(&resolve(path))).collect();
        self.listings.values().map(names_in).collect()
    }

    fn call(&mut self, user: u32, call: &Call) {
        let names = self.listed_names(call);
        let mut expected = as_user(user, || self.on_model.execute(self.system.model(), call));
        let inode = match call {
            Call::Metadata(target, _) | Call::Io(target, _) => self.in_model(target),
            Call::Open(_, path, ..) => self.in_model(&Target::Path(path.clone())),
            _ => None,
        };
        let inode = inode.map_or(0, |object| object.ino());
        self.note(format!("user {user} inode {inode} {call:?} = {}", summary(&expected)));
        let (root, is_denied) = (self.system.root(self.mount), |result: &Result<Value>| matches!(result, Err(Errno::PERM | Errno::ACCESS)));
        // See the exclusions for rights and ACLs that another mount has changed.
        let old_descriptor = match call {
            Call::Metadata(target @ Target::Descriptor(_), what) if self.system.layout.mounts > 1 => {
                (user != 0 || matches!(what, Metadata::GetXattr(_))).then_some(target)
            }
            _ => None,
        };
        if let Some(target) = old_descriptor.filter(|_| !is_denied(&expected)) {
            let _ = fs::metadata(self.on_volume.path(root, target));
        }
        let mut found = as_user(user, || self.on_volume.execute(root, call));
        let deadline = Instant::now() + PATIENCE;
        while found != expected && self.with_outdated_pages(call).is_some() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(20));
            found = as_user(user, || self.on_volume.execute(root, call));
        }
        if let (Call::Rename(from, to, _), Err(Errno::STALE), 2..) = (call, &found, self.system.layout.mounts) {
            [from, to].into_iter().for_each(|path| drop(fs::symlink_metadata(self.on_volume.resolve(root, path))));
            found = as_user(user, || self.on_volume.execute(root, call));
        }
        if let (Ok(Value::Stat { mtime: ours, .. }), Ok(Value::Stat { mtime: theirs, .. })) = (&mut found, &mut expected)
            && self.unknown_mtimes.contains(&inode)
        {
            *ours = *theirs;
        }
        let agrees = found == expected || (old_descriptor.is_some() && is_denied(&found) && is_denied(&expected));
        assert!(agrees, "user {user}, inode {inode}, {call:?}: {}", difference(&expected, &found));
        if expected.is_ok() {
            self.listings.values_mut().zip(names).for_each(|(listing, names)| listing.note_changes(names));
            self.track(user, inode, call);
        }
    }

    /// Records what a successful call means for later ones.
    fn track(&mut self, user: u32, inode: u64, call: &Call) {
        let mount = self.mount;
        let writes = match call {
            Call::Open(slot, _, flags, _) => {
                self.descriptors.insert(*slot, Descriptor { mount, user, inode, has_current_pages: true, has_dirty_pages: false });
                flags.contains(OFlags::TRUNC)
            }
            Call::Io(Target::Descriptor(slot), Io::Lock) => {
                self.descriptors.entry(*slot).and_modify(|open| open.has_current_pages = true);
                false
            }
            Call::Io(target, io) => {
                if let (Target::Descriptor(slot), Io::Store(..) | Io::Msync) = (target, io) {
                    self.descriptors.entry(*slot).and_modify(|open| open.has_dirty_pages = io.writes());
                }
                self.unknown_mtimes.extend(matches!(io, Io::Store(..) | Io::Truncate(_) | Io::Fallocate(..)).then_some(inode));
                io.writes()
            }
            _ => false,
        };
        for open in self.descriptors.values_mut().filter(|open| writes && open.inode == inode && open.mount != mount) {
            open.has_current_pages = false;
        }
    }

    fn compare_tree(&mut self, path: &str) {
        let object = fs::symlink_metadata(self.system.model().join(path)).expect("lstat");
        reading_calls(path, &object).iter().for_each(|call| self.call(0, call));
        if !object.is_dir() {
            return;
        }
        let [expected, found] = [self.system.model(), self.system.root(self.mount)].map(|root| names(&root.join(path)));
        assert!(expected == found, "only one side has these names in {path}: {:?}", Vec::from_iter(expected.symmetric_difference(&found)));
        expected.iter().filter(|name| !name.starts_with('0')).for_each(|name| self.compare_tree(&format!("{path}/{name}")));
    }
}

impl Drop for Round {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let (last, seed) = (&self.history[self.history.len().saturating_sub(HISTORY_MAX)..], self.seed);
            eprintln!("The last calls, with their results on ext4:\n{}", last.join("\n"));
            let file = format!("{}/model-{seed}.log", env!("CARGO_TARGET_TMPDIR"));
            if fs::write(&file, self.history.join("\n")).is_ok() {
                eprintln!("All calls are in {file}");
            }
            eprintln!("Replay: BRICKRAFT_TESTER_SEED={seed} BRICKRAFT_TESTER_SECONDS=0 cargo test --test fuse model");
        }
    }
}

fn summary(result: &Result<Value>) -> String {
    match result {
        Ok(Value::Data(data)) => format!("{} bytes", data.len()),
        Ok(value) => format!("{value:?}"),
        Err(e) => e.to_string(),
    }
}

pub fn difference(expected: &Result<Value>, found: &Result<Value>) -> String {
    let both = format!("ext4 gives {}, the volume {}", summary(expected), summary(found));
    let (Ok(Value::Data(expected)), Ok(Value::Data(found))) = (expected, found) else { return both };
    let mut wrong = (0..expected.len().min(found.len())).filter(|at| expected[*at] != found[*at]);
    let Some(first) = wrong.next() else { return both };
    format!("{both}; they differ from byte {first} ({} and {}) to {}", expected[first], found[first], wrong.next_back().unwrap_or(first))
}
