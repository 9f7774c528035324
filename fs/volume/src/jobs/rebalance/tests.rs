//! Volumes that grow and shrink while mounts use them, and movers that die at every step.

mod damage;
mod streaming;

use super::{Ledger, Mover, Rebalance, RebalanceState, Trouble};
use crate::config::record::VolumeRecord;
use crate::distribute::intents_directory;
use crate::distribute::tests::groups::{Client, Life, Mount, Servers};
use crate::distribute::tests::model::check_far;
use crate::distribute::tests::tree::{Op, act, dump, random_op, walk};
use crate::jobs::check;
use crate::support::soak::{scaled, stride};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, LockHow, Reply, TimeSpec};
use brickraft_vocabulary::gate::{GATE, Gate};
use brickraft_vocabulary::locks::{Lock, WHOLE_FILE};
use brickraft_vocabulary::steps::Outcome;
use brickraft_vocabulary::volume::{Locked, Through, Volume};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The record, and after how many rests somebody stops the rebalance.
struct Book<'a>(&'a Mutex<VolumeRecord>, Cell<u64>);

impl Ledger for Book<'_> {
    fn change(&self, change: &mut dyn FnMut(&mut VolumeRecord) -> Result<(), Trouble>) -> Result<VolumeRecord, Trouble> {
        let mut record = self.0.lock().unwrap();
        let mut next = record.clone();
        change(&mut next)?;
        record.clone_from(&next);
        Ok(next)
    }

    fn rest(&self, _: Duration) -> Result<(), Trouble> {
        self.1.set(self.1.get().saturating_sub(1));
        if self.1.get() == 0
            && let Some(rebalance) = &mut self.0.lock().unwrap().rebalance
        {
            rebalance.end(RebalanceState::Stopped);
            // The mover notices it only when it next changes the record.
            self.1.set(u64::MAX);
        }
        Ok(())
    }
}

/// The same record, of which servers run the lanes.
struct WithLanes<'a>(Book<'a>);

impl Ledger for WithLanes<'_> {
    fn change(&self, change: &mut dyn FnMut(&mut VolumeRecord) -> Result<(), Trouble>) -> Result<VolumeRecord, Trouble> {
        self.0.change(change)
    }

    fn rest(&self, worked: Duration) -> Result<(), Trouble> {
        self.0.rest(worked)
    }

    fn has_lanes(&self) -> bool {
        true
    }
}

/// Empties these groups, and fills the others evenly.
fn begin(servers: &Servers, emptied: Vec<usize>) {
    let mut record = servers.record.lock().unwrap();
    record.rebalance = Some(Rebalance::begin(record.rebalance.as_ref(), emptied));
}

/// Has a mover at it that sends so many requests.
fn go_on(servers: &Servers, requests: u64) -> Result<(), Trouble> {
    let life = Life::new();
    life.dies_after(requests);
    let open = |number| servers.client(number, &life);
    Mover::new(&Book(&servers.record, Cell::new(u64::MAX)), life.hold, &open).run()
}

fn state(servers: &Servers) -> Option<RebalanceState> {
    servers.record.lock().unwrap().rebalance.as_ref().map(|r| r.state)
}

/// What a group has beside its root directory and its gates. A mover that dies while it replaces the gate leaves the next one behind.
fn held(servers: &Servers, group: usize) -> usize {
    let client = servers.client(group, &Life::new());
    let far = brickraft_vocabulary::listing::pages(&client, Gfid::FAR, false).flat_map(|page| page.expect("a listing"));
    let gates = far.filter(|entry| entry.name.starts_with(GATE)).count();
    match client.call(&Fop::Objects { first: 0, last: u16::MAX, after: None }, &[]) {
        Ok((Reply::Objects(objects), _)) => objects.len() - gates,
        other => panic!("{other:?}"),
    }
}

/// Those of the root and of all below it.
fn mtimes(servers: &Servers) -> Vec<(String, TimeSpec)> {
    let volume = &servers.mount().volume;
    let paths = std::iter::once(String::new()).chain(dump(volume).into_keys());
    paths.map(|path| (path.clone(), walk(volume, &path).expect("there").mtime)).collect()
}

/// What a directory lists, each behind a `/`.
fn names(volume: &dyn Volume, dir: Gfid) -> BTreeSet<String> {
    match volume.call(&Fop::ReadDir { gfid: dir, cookie: 0, bytes: 1 << 20, plus: true }, &[]) {
        Ok((Reply::Entries { entries, end: true }, _)) => {
            let there = entries.into_iter().filter(|entry| entry.attr.is_some());
            there.map(|entry| format!("/{}", String::from_utf8_lossy(&entry.name))).collect()
        }
        other => panic!("{other:?}"),
    }
}

fn filled(seed: u64, groups: usize, changes: usize) -> (Servers, Servers) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let (servers, model) = (Servers::new(groups), Servers::new(1));
    let mount = servers.mount();
    for _ in 0..changes {
        let op = random_op(&mut rng);
        if act(&mount.volume, &op).is_ok() {
            act(&model.single(), &op).expect("as on the other");
        }
    }
    (servers, model)
}

#[test]
fn what_is_there_stays_while_groups_come_and_go() {
    for seed in 0..scaled(40) {
        let (servers, model) = filled(seed, [1, 2][seed as usize % 2], 150);
        let mount = servers.mount();
        let expected = dump(&model.single());
        servers.grow();
        begin(&servers, Vec::new());
        go_on(&servers, u64::MAX).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        assert_eq!(state(&servers), Some(RebalanceState::Completed));
        let shares = |group| servers.record.lock().unwrap().buckets.ranges.iter().filter(|r| r.group == group).count();
        assert!(shares(servers.groups.len() - 1) > 0);
        for mount in [&mount, &servers.mount()] {
            assert_eq!(dump(&mount.volume), expected, "seed {seed}, with another group");
        }
        begin(&servers, vec![0]);
        go_on(&servers, u64::MAX).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        assert_eq!((shares(0), held(&servers, 0)), (0, 0), "seed {seed}: the first group is empty");
        for mount in [&mount, &servers.mount()] {
            assert_eq!(dump(&mount.volume), expected, "seed {seed}, without the first group");
        }
    }
}

/// The objects that can be reached by a path.
fn reachable(volume: &dyn Volume) -> BTreeSet<Gfid> {
    let (mut all, mut dirs) = (BTreeSet::new(), vec![Gfid::ROOT]);
    while let Some(dir) = dirs.pop() {
        for page in brickraft_vocabulary::listing::pages(volume, dir, true) {
            for entry in page.expect("a listing").into_iter().filter(|entry| entry.attr.is_some()) {
                all.insert(entry.gfid);
                dirs.extend((entry.kind == brickraft_vocabulary::fop::FileKind::Dir).then_some(entry.gfid));
            }
        }
    }
    all
}

#[test]
fn what_survives_a_lost_group_gets_a_name_even_if_movers_die() {
    let mut adopted = 0;
    for seed in 0..scaled(30) {
        let (servers, _) = filled(seed, 3, 200);
        let (lost, table) = (seed as usize % 3, servers.record.lock().unwrap().buckets.clone());
        let mut surviving = reachable(&servers.mount().volume);
        surviving.retain(|gfid| table.group_of(gfid.bucket()) != lost);
        {
            let mut record = servers.record.lock().unwrap();
            let range = table.ranges[lost];
            record.buckets = table.with_all(range.first..=range.last, (lost + 1) % 3);
            record.groups[lost].clear();
            record.rebalance.insert(Rebalance::begin(None, Vec::new())).salvage([(range.first, range.last)]);
        }
        let moved = servers.record.lock().unwrap().buckets.clone();
        assert!((1..1000).any(|requests| go_on(&servers, requests).is_ok()), "seed {seed}");
        assert_eq!((state(&servers), &servers.record.lock().unwrap().buckets), (Some(RebalanceState::Completed), &moved));
        let volume = &servers.mount().volume;
        let mut found = reachable(volume);
        if let Ok(dir) = walk(volume, "/lost+found") {
            found.remove(&dir.gfid);
            adopted += names(volume, dir.gfid).len();
        }
        // A mover that died while it created lost+found has left an empty directory, which the next one adopts too.
        found.retain(|gfid| gfid.bucket() != Gfid::ROOT.bucket() || lost != 0 || !names(volume, *gfid).is_empty());
        assert_eq!(found, surviving, "seed {seed}");
    }
    assert!(adopted > scaled(10) as usize, "only {adopted} objects lost their names");
}

#[test]
fn mounts_see_nothing_of_it_while_they_work() {
    for seed in 0..scaled(40) {
        let (servers, model) = filled(seed, 1 + seed as usize % 2, 100);
        // Nobody but the mover changes these.
        let dirs = (0..10).map(|n| format!("/still{n}"));
        let still: BTreeSet<String> = dirs.flat_map(|dir| [dir.clone(), dir.clone() + "/a", dir + "/b"]).collect();
        for path in &still {
            let op = if path.matches('/').count() == 1 { Op::Mkdir(path.clone()) } else { Op::Create(path.clone()) };
            act(&servers.mount().volume, &op).expect("made");
            act(&model.single(), &op).expect("made");
        }
        let over = AtomicBool::new(false);
        let mut rng = SmallRng::seed_from_u64(seed);
        let mounts: [Mount; 2] = [servers.mount(), servers.mount()];
        for emptied in [vec![], vec![1]] {
            if emptied.is_empty() {
                servers.grow();
            }
            begin(&servers, emptied);
            over.store(false, Ordering::Relaxed);
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    let moved = go_on(&servers, u64::MAX);
                    over.store(true, Ordering::Relaxed);
                    moved.unwrap_or_else(|e| panic!("seed {seed}: {e}"));
                });
                scope.spawn(|| {
                    let onlooker = &servers.mount().volume;
                    while !over.load(Ordering::Relaxed) {
                        std::thread::sleep(Duration::from_micros(50));
                        let mut seen = names(onlooker, Gfid::ROOT);
                        seen.retain(|name| name.starts_with("/still"));
                        for dir in seen.clone() {
                            let gfid = walk(onlooker, &dir).unwrap_or_else(|e| panic!("seed {seed}: {dir}: {e}")).gfid;
                            seen.extend(names(onlooker, gfid).into_iter().map(|name| dir.clone() + &name));
                        }
                        let missing: Vec<_> = still.iter().filter(|path| !seen.contains(*path)).collect();
                        assert!(missing.is_empty(), "seed {seed}: {missing:?}");
                    }
                });
                let mut n = 0;
                while !over.load(Ordering::Relaxed) || n < 50 {
                    n += 1;
                    // The mover shall have its turn.
                    std::thread::sleep(Duration::from_micros(50));
                    let op = random_op(&mut rng);
                    let ours = act(&mounts[n % 2].volume, &op);
                    mounts[n % 2].volume.transactions.settle_all(Duration::ZERO);
                    assert_eq!(ours, act(&model.single(), &op), "seed {seed}, change {n}: {op:?}");
                }
            });
            assert_eq!(dump(&mounts[0].volume), dump(&model.single()), "seed {seed}");
        }
    }
}

#[test]
fn a_mover_may_die_at_any_request_and_the_next_one_ends_it() {
    for seed in 0..scaled(4).max(2) {
        let (servers, model) = filled(seed, 1 + seed as usize % 2, 80);
        servers.grow();
        begin(&servers, Vec::new());
        let (expected, mut cuts) = (dump(&model.single()), 0);
        for requests in (0..).step_by(stride()) {
            let cut = servers.copy();
            let died = go_on(&cut, requests).is_err();
            if died {
                go_on(&cut, u64::MAX).unwrap_or_else(|e| panic!("seed {seed}, after {requests} requests: {e}"));
            }
            assert_eq!(dump(&cut.mount().volume), expected, "seed {seed}, after {requests} requests");
            assert_eq!(mtimes(&cut), mtimes(&servers), "seed {seed}, after {requests} requests");
            cuts += stride();
            if !died {
                break;
            }
        }
        assert!(cuts > 30, "{cuts}");
    }
}

#[test]
fn lanes_run_in_parallel_and_are_taken_over_when_their_servers_die() {
    for seed in 0..scaled(10) {
        let (servers, model) = filled(seed, 4, 200);
        begin(&servers, vec![0, 1]);
        let lanes = || servers.record.lock().unwrap().rebalance.as_ref().map(|r| r.lanes.clone()).unwrap_or_default();
        let (mut most, mut requests) = (0, seed);
        std::thread::scope(|scope| {
            let planner = scope.spawn(|| {
                let (life, ledger) = (Life::new(), WithLanes(Book(&servers.record, Cell::new(u64::MAX))));
                Mover::new(&ledger, life.hold, &|number| servers.client(number, &life)).run()
            });
            while !planner.is_finished() {
                most = most.max(lanes().len());
                for lane in lanes().into_iter().filter(|lane| lane.result.is_none()) {
                    let (life, ledger) = (Life::new(), Book(&servers.record, Cell::new(u64::MAX)));
                    requests += 7;
                    life.dies_after(requests);
                    let _ = Mover::new(&ledger, life.hold, &|number| servers.client(number, &life)).run_lane(lane.from);
                }
                std::thread::sleep(Duration::from_millis(1));
            }
            assert_eq!(planner.join().expect("no panic"), Ok(()), "seed {seed}");
        });
        assert_eq!((most, held(&servers, 0), held(&servers, 1)), (2, 0, 0), "seed {seed}");
        let mount = servers.mount();
        assert_eq!(dump(&mount.volume), dump(&model.single()), "seed {seed}");
        assert_eq!(check::check(&mount.volume, false, &|| true), Ok(crate::config::check_record::Findings::default()), "seed {seed}");
    }
}

/// A directory whose files weigh too much for one group, beside what else there is.
fn with_heavy(seed: u64, groups: usize) -> (Servers, Servers) {
    let (servers, model) = filled(seed, groups, 60);
    let mount = servers.mount();
    for volume in [&mount.volume as &dyn Volume, &model.single()] {
        act(volume, &Op::Mkdir("/heavy".into())).expect("made");
        for n in 0..9 {
            let path = format!("/heavy/{n}");
            act(volume, &Op::Create(path.clone())).expect("made");
            act(volume, &Op::Write(path, vec![n; 16 << 10])).expect("written");
        }
    }
    (servers, model)
}

#[test]
fn a_heavy_directory_is_spread() {
    for seed in 0..scaled(10) {
        let (servers, model) = with_heavy(seed, 1 + seed as usize % 2);
        let mount = servers.mount();
        let expected = dump(&model.single());
        let dir = walk(&mount.volume, "/heavy").expect("there");
        let gfids = |volume: &dyn Volume| (0..9).map(|n| walk(volume, &format!("/heavy/{n}")).expect("there").gfid).collect::<Vec<_>>();
        let before = gfids(&mount.volume);
        // What somebody uses stays.
        mount.volume.call(&Fop::Open { gfid: before[3], flags: 0 }, &[]).expect("open");
        servers.grow();
        begin(&servers, Vec::new());
        go_on(&servers, u64::MAX).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        assert_eq!(dump(&mount.volume), expected, "seed {seed}");
        let after = gfids(&mount.volume);
        assert!(before.iter().zip(&after).all(|(a, b)| a.is_same_object(*b)), "seed {seed}: their numbers stay");
        assert_eq!((after[3], walk(&mount.volume, "/heavy").expect("there").mtime), (before[3], dir.mtime), "seed {seed}");
        let homes: BTreeSet<u16> = after.iter().map(|gfid| gfid.bucket().0).collect();
        assert!(homes.len() > 7, "seed {seed}: {homes:?}");
        assert_eq!(servers.record.lock().unwrap().rebalance.as_ref().map(|r| r.skipped), Some(1), "seed {seed}");
        assert_eq!(mount.volume.call(&Fop::Read { gfid: before[3], offset: 0, len: 9 }, &[]).expect("read").1, vec![3; 9]);
        check_far(&servers, &mount.volume);
    }
}

#[test]
fn a_directory_may_be_half_spread_when_its_mover_dies() {
    let (servers, model) = with_heavy(1, 2);
    servers.grow();
    begin(&servers, Vec::new());
    let (expected, mut cuts) = (dump(&model.single()), 0);
    for requests in (0..).step_by(stride()) {
        let cut = servers.copy();
        if go_on(&cut, requests).is_ok() {
            break;
        }
        go_on(&cut, u64::MAX).unwrap_or_else(|e| panic!("after {requests} requests: {e}"));
        let mount = cut.mount();
        assert_eq!(dump(&mount.volume), expected, "after {requests} requests, and another mover");
        assert_eq!(mtimes(&cut), mtimes(&servers), "after {requests} requests");
        check_far(&cut, &mount.volume);
        cuts += stride();
    }
    assert!(cuts > 50, "{cuts}");
}

#[test]
fn an_overtaken_mover_changes_nothing_any_more() {
    let (servers, model) = filled(7, 2, 80);
    servers.grow();
    begin(&servers, Vec::new());
    let (expected, lives) = (dump(&model.single()), [Life::new(), Life::new()]);
    let (book, servers) = (Book(&servers.record, Cell::new(u64::MAX)), &servers);
    let (first, second) = (|n| servers.client(n, &lives[0]), |n| servers.client(n, &lives[1]));
    let mut late = Mover::new(&book, lives[0].hold, &first);
    late.begin().expect("it is the first");
    Mover::new(&book, lives[1].hold, &second).run().expect("moved");
    assert_eq!(late.note(|_, _| {}), Err(Trouble::Over));
    let table = servers.record.lock().unwrap().buckets.clone();
    assert_eq!(late.set_gate(0, &table, None), Err(Trouble::Over));
    assert_eq!(dump(&servers.mount().volume), expected);
}

/// The record. The mount looks at it after each change, as if it were always in time.
struct Followed<'a>(Book<'a>, &'a Mount);

impl Ledger for Followed<'_> {
    fn change(&self, change: &mut dyn FnMut(&mut VolumeRecord) -> Result<(), Trouble>) -> Result<VolumeRecord, Trouble> {
        let before = self.0.0.lock().unwrap().rebalance.as_ref().map(|r| r.buckets);
        let record = self.0.change(change)?;
        if record.rebalance.as_ref().map(|r| r.buckets) != before {
            self.1.volume.follow();
        }
        Ok(record)
    }

    fn rest(&self, worked: Duration) -> Result<(), Trouble> {
        self.0.rest(worked)
    }
}

#[test]
fn locks_and_unlinked_files_follow_a_move_unless_their_mount_misses_it() {
    for follows in [true, false] {
        let servers = Servers::new(1);
        let (mount, other) = (servers.mount(), servers.mount());
        for path in ["/a", "/b"] {
            act(&mount.volume, &Op::Create(path.into())).expect("made");
        }
        let [a, b] = ["/a", "/b"].map(|path| walk(&mount.volume, path).expect("there").gfid);
        mount.volume.call(&Fop::Open { gfid: b, flags: 0 }, &[]).expect("open");
        act(&mount.volume, &Op::Unlink("/b".into())).expect("removed");
        mount.volume.call(&Fop::Write { gfid: b, offset: 0 }, b"scratch").expect("written");
        let lock = Lock { owner: 1, flock: true, exclusive: true, start: 0, end: WHOLE_FILE, pid: 1 };
        let Ok(Locked::In(hold)) = mount.volume.lock(a, lock, LockHow::Try) else { panic!("not locked") };
        servers.grow();
        begin(&servers, vec![0]);
        let (life, ledger) = (Life::new(), Followed(Book(&servers.record, Cell::new(u64::MAX)), if follows { &mount } else { &other }));
        Mover::new(&ledger, life.hold, &|number| servers.client(number, &life)).run().expect("moved");

        let written = mount.volume.call_through(&Fop::Write { gfid: a, offset: 0 }, b"x", Through { fence: 0, hold }).map(drop);
        let read = mount.volume.call(&Fop::Read { gfid: b, offset: 0, len: 99 }, &[]).map(|(_, data)| data);
        let taken = other.volume.lock(a, lock, LockHow::Try).map(drop);
        let expected =
            if follows { (Ok(()), Ok("scratch".into()), Err(Errno::EAGAIN)) } else { (Err(Errno::EIO), Err(Errno::ENOENT), Ok(())) };
        assert_eq!(((written, read, taken), mount.volume.keeps(hold)), (expected, follows));
        mount.volume.lock(a, lock, LockHow::GiveUp).expect("given up");
        other.volume.lock(a, lock, LockHow::Try).expect("free");
        mount.volume.call(&Fop::Release { gfid: b }, &[]).expect("closed");
        assert_eq!((held(&servers, 0), held(&servers, 1)), (0, 1));
    }
}

#[test]
fn a_directory_that_a_mount_makes_before_it_hears_of_other_groups_is_not_left_behind() {
    for rests in 1..30 {
        let servers = Servers::new(1);
        servers.grow();
        begin(&servers, vec![0]);
        let (life, made) = (Life::new(), Cell::new(0));
        let ledger = AtRest(Book(&servers.record, Cell::new(u64::MAX)), Cell::new(rests), &|| {
            made.set((0..20).filter(|n| act(&servers.single(), &Op::Mkdir(format!("/{n}"))).is_ok()).count());
        });
        Mover::new(&ledger, life.hold, &|number| servers.client(number, &life)).run().expect("moved");
        assert_eq!((dump(&servers.mount().volume).len(), held(&servers, 0)), (made.get(), 0), "after {rests} rests");
    }
}

#[test]
fn a_directory_with_files_moves_although_the_preparation_missed_its_name() {
    let servers = Servers::new(1);
    for op in (0..40).flat_map(|n| [Op::Mkdir(format!("/{n}")), Op::Create(format!("/{n}/file"))]) {
        act(&servers.single(), &op).expect("created");
    }
    let expected = dump(&servers.single());
    servers.grow();
    servers.record.lock().unwrap().apart = true;
    begin(&servers, Vec::new());
    go_on(&servers, 20_000).expect("moved");
    assert_eq!((state(&servers), dump(&servers.mount().volume)), (Some(RebalanceState::Completed), expected));
    assert!(held(&servers, 1) > 0);
}

/// A group's client that runs a whole rebalance right after it has created the directory for intents.
struct MovesOn(Client, Servers);

impl brickraft_vocabulary::translator::Translator for MovesOn {
    fn call_through_as(&self, _: &Caller, fop: &Fop, payload: &[u8], through: Through) -> Outcome {
        let outcome = self.0.call_late(fop, payload, None, through.fence);
        if *fop == intents_directory() && state(&self.1) == Some(RebalanceState::Running) {
            go_on(&self.1, u64::MAX).expect("moved");
        }
        outcome
    }
}

#[test]
fn an_intent_is_recorded_although_its_bucket_moves_between_groups_that_never_had_one() {
    let servers = Servers::new(2);
    begin(&servers, vec![0]);
    let (life, of) = (Life::new(), servers.clone());
    let volume = servers.spread(move |number| MovesOn(of.client(number, &life), of.clone()));
    assert_eq!(act(&volume, &Op::Mkdir("/a".into())), Ok(()));
    assert_eq!(state(&servers), Some(RebalanceState::Completed));
}

/// The record, and something that happens after so many rests.
struct AtRest<'a>(Book<'a>, Cell<u64>, &'a dyn Fn());

impl Ledger for AtRest<'_> {
    fn change(&self, change: &mut dyn FnMut(&mut VolumeRecord) -> Result<(), Trouble>) -> Result<VolumeRecord, Trouble> {
        self.0.change(change)
    }

    fn rest(&self, _: Duration) -> Result<(), Trouble> {
        if self.1.replace(self.1.get().wrapping_sub(1)) == 1 {
            self.2();
        }
        Ok(())
    }
}

#[test]
fn a_file_that_is_open_outlives_its_name_at_the_new_group() {
    let servers = Servers::new(1);
    let mount = servers.mount();
    act(&mount.volume, &Op::Create("/a".into())).expect("made");
    let gfid = walk(&mount.volume, "/a").expect("there").gfid;
    mount.volume.call(&Fop::Open { gfid, flags: 0 }, &[]).expect("open");
    servers.grow();
    begin(&servers, vec![0]);
    go_on(&servers, u64::MAX).expect("moved");
    mount.volume.follow();
    act(&servers.mount().volume, &Op::Unlink("/a".into())).expect("removed by another mount");
    assert!(mount.volume.call(&Fop::Write { gfid, offset: 0 }, b"more").is_ok());
    mount.volume.call(&Fop::Release { gfid }, &[]).expect("closed");
    assert_eq!(mount.volume.call(&Fop::GetAttr { gfid }, &[]), Err(Errno::ENOENT));
}

#[test]
fn who_stops_it_leaves_nothing_closed() {
    let mut stopped = 0;
    for rests in 1..40 {
        let (servers, model) = filled(3, 2, 100);
        servers.grow();
        begin(&servers, Vec::new());
        let life = Life::new();
        let open = |number| servers.client(number, &life);
        let ended = Mover::new(&Book(&servers.record, Cell::new(rests)), life.hold, &open).run();
        stopped += usize::from(ended == Err(Trouble::Over));
        for group in 0..3 {
            // The mover alone may look at what is in other groups' buckets, as a gate may be.
            let client = servers.client(group, &life);
            let gate = Fop::Lookup { parent: Gfid::FAR, name: GATE.into() };
            let Ok((Reply::Attr(link), _)) = client.call(&gate, &[]) else { panic!("group {group} has no gate") };
            let Ok((Reply::Data(text), _)) = client.call(&Fop::ReadLink { gfid: link.gfid }, &[]) else { panic!("no text") };
            let gate: Gate = std::str::from_utf8(&text).expect("text").parse().expect("a gate");
            assert!(gate.closed.is_empty(), "stopped after {rests} rests: {gate}");
        }
        assert_eq!(dump(&servers.mount().volume), dump(&model.single()));
    }
    assert!(stopped > 1, "{stopped}");
}
