//! Several mounts that have leases, beside one volume that has none.

use super::tests::{act_as_kernel, list, small_op};
use super::*;
use crate::cache::writeback::plain;
use crate::distribute::tests::groups::{Client, Life, Servers};
use crate::distribute::tests::tree::{Op, dump};
use crate::group::lease::{LeaseExchange, LeaseHolder};
use crate::shared::stats::Stats;
use crate::support::soak::scaled;
use brickraft_driver::sync::Mutex;
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::fop::StatFs;
use brickraft_vocabulary::fop::{Bucket, Reply};
use brickraft_vocabulary::leases::{Footprint, LeaseTable, Ticket};
use brickraft_vocabulary::leases::{LeaseReply, LeaseRequest};
use brickraft_vocabulary::listing::PAGE_BYTES;
use brickraft_vocabulary::listing::pages;
use brickraft_vocabulary::steps::{STEPS_MAX, fits, one_by_one};
use brickraft_vocabulary::volume::Volume;
use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::HashMap;
use std::sync::Weak;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// A group's primary, which gives leases.
struct Primary {
    client: Client,
    leases: Mutex<LeaseTable>,
    lease_holders: Mutex<HashMap<u64, Weak<dyn LeaseHolder>>>,
    /// Operations that were deferred, and looks that reached it.
    late: AtomicUsize,
    looks: AtomicUsize,
    /// Those that a process waited for.
    requests: AtomicUsize,
    listings: AtomicUsize,
    /// Listings that failed.
    failed_listings: AtomicUsize,
    /// Requests that read files, and the files in them.
    reads: Mutex<(usize, usize)>,
    /// Opens less releases.
    open: Mutex<isize>,
}

impl Primary {
    /// Recalls all that conflicts with a request, and starts it.
    fn start(&self, session: u64, steps: &[Step], leases: Option<&LeaseRequest>) -> (Ticket, Footprint) {
        let mut ticket = self.leases.lock().unwrap().ticket(session);
        loop {
            let mut table = self.leases.lock().unwrap();
            let mut footprint = Footprint::new(steps.iter().all(Step::is_late), leases.and_then(|leases| leases.range.clone()));
            for (fop, len) in steps.iter().filter_map(|step| Some((step.fop()?, step.bytes()))) {
                footprint.add(fop, len, &|query| Some(self.client.query_disk(query)));
            }
            let wanted = leases.iter().filter(|leases| !leases.is_optional).flat_map(|leases| &leases.wanted);
            wanted.for_each(|(gfid, rights)| footprint.insert(*gfid, rights));
            if table.resolve(Instant::now(), &mut ticket, &footprint).is_none() {
                table.start(Instant::now(), &mut ticket, &footprint, leases.is_some());
                return (ticket, footprint);
            }
            assert!(!footprint.is_deferred || ticket.is_empty(), "deferred changes wait for a recall: {steps:?}");
            let holders = table.news();
            drop(table);
            holders.into_iter().for_each(|holder| self.recall(holder));
        }
    }

    /// One notice at a time.
    fn recall(&self, session: u64) {
        let holders = self.lease_holders.lock().unwrap();
        let Some(recalls) = self.leases.lock().unwrap().recalls(session) else { return };
        while holders[&session].upgrade().is_some_and(|holder| !holder.recall(&recalls.buckets, &recalls.objects)) {}
        self.leases.lock().unwrap().answered(Instant::now(), session, &recalls, &[]);
    }
}

/// A mount's client.
struct Guest {
    session: u64,
    primary: Arc<Primary>,
    client: Client,
    since: Instant,
    stats: Stats,
}

impl Translator for Guest {
    fn lock_as(&self, _: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        self.client.lock(gfid, lock, how)
    }

    fn keeps(&self, hold: u64) -> bool {
        Translator::keeps(&self.client, hold)
    }

    fn call_through_as(&self, _: &Caller, fop: &Fop, payload: &[u8], through: Through) -> Outcome {
        self.several(&[Step::Do { fop: fop.clone(), through, bytes: payload.len() as u32 }], payload).pop().expect("an outcome")
    }

    fn compound_as(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        self.execute(caller, steps, payload, None)
    }
}

impl Guest {
    fn execute(&self, caller: &Caller, steps: &[Step], payload: &[u8], leases: Option<LeaseExchange<'_>>) -> Vec<Outcome> {
        caller.answered_under(None);
        assert!(fits(steps, payload.len()), "a server would refuse these {} steps", steps.len());
        let fops: Vec<&Fop> = steps.iter().filter_map(Step::fop).collect();
        let looks = fops.iter().filter(|fop| matches!(fop, Fop::Lookup { .. } | Fop::GetAttr { .. } | Fop::ReadDir { .. })).count();
        self.primary.listings.fetch_add(fops.iter().filter(|fop| matches!(fop, Fop::ReadDir { .. })).count(), Ordering::Relaxed);
        self.primary.looks.fetch_add(looks, Ordering::Relaxed);
        self.primary.late.fetch_add(steps.iter().filter(|step| step.is_late()).count(), Ordering::Relaxed);
        let is_awaited = !steps.iter().any(Step::is_late) && !matches!(steps, [Step::Do { fop: Fop::StatFs, .. }]);
        self.primary.requests.fetch_add(is_awaited.into(), Ordering::Relaxed);
        if let files @ 1.. = fops.iter().filter(|fop| matches!(fop, Fop::Read { .. })).count() {
            let mut reads = self.primary.reads.lock().unwrap();
            *reads = (reads.0 + 1, reads.1 + files);
        }
        let opens = |fop: &&Fop| isize::from(matches!(fop, Fop::Open { .. })) - isize::from(matches!(fop, Fop::Release { .. }));
        *self.primary.open.lock().unwrap() += fops.iter().map(opens).sum::<isize>();
        let (ticket, footprint) = self.primary.start(self.session, steps, leases.as_ref().map(|(request, _)| *request));
        let outcomes = one_by_one(steps, payload, |number, fop, data, through| {
            let late = number.and_then(|number| if let Step::Late { time, .. } = steps[number] { Some(time) } else { None });
            match fop {
                Fop::StatFs => plain(Reply::StatFs(StatFs { bavail: 1 << 30, frsize: 4096, ..StatFs::default() })),
                _ => self.client.call_late(fop, data, late, through.fence),
            }
        });
        let failed =
            steps.iter().zip(&outcomes).any(|(step, outcome)| matches!((step.fop(), outcome), (Some(Fop::ReadDir { .. }), Err(_))));
        self.primary.failed_listings.fetch_add(failed.into(), Ordering::Relaxed);
        let mut table = self.primary.leases.lock().unwrap();
        if let Some((request, reply)) = leases {
            let results: Vec<_> = outcomes.iter().map(|outcome| outcome.clone().map(|(reply, _)| reply)).collect();
            let executed = steps.iter().zip(&results).filter_map(|(step, result)| Some((step.fop()?, step.bytes(), result)));
            let reply = reply.insert(LeaseReply::default());
            (reply.granted, reply.unlinked) =
                (table.grant(Instant::now(), (&ticket, request), executed, |_| true, true), footprint.unlinked);
        }
        table.finish(ticket);
        outcomes
    }
}

impl LeaseClient for Guest {
    fn leases(&self) -> Option<Alone> {
        Some(Alone { since: self.since, until: Instant::now() + Duration::from_secs(60) })
    }

    fn compound_with_leases(&self, caller: &Caller, steps: &[Step], payload: &[u8], leases: LeaseExchange<'_>) -> Vec<Outcome> {
        self.execute(caller, steps, payload, Some(leases))
    }

    fn stats(&self) -> &Stats {
        &self.stats
    }

    fn has_split_leases(&self) -> bool {
        true
    }

    fn has_upper_cache(&self) -> bool {
        true
    }

    fn set_holder(&self, lease_holder: Weak<dyn LeaseHolder>) {
        self.primary.lease_holders.lock().unwrap().insert(self.session, lease_holder);
    }
}

impl Primary {
    fn new(client: Client) -> Arc<Self> {
        let (leases, lease_holders, late, looks) = (Mutex::default(), Mutex::default(), Default::default(), Default::default());
        Arc::new(Self {
            client,
            leases,
            lease_holders,
            late,
            looks,
            requests: AtomicUsize::default(),
            listings: AtomicUsize::default(),
            failed_listings: AtomicUsize::default(),
            reads: Mutex::default(),
            open: Mutex::default(),
        })
    }

    fn mount(self: &Arc<Self>, session: u64, client: Client) -> WriteBehind<Guest> {
        let since = Instant::now();
        let mut leases = self.leases.lock().unwrap();
        leases.connected(session, "");
        leases.renew(session, since + Duration::from_secs(3600));
        drop(leases);
        let mount = WriteBehind::new(Guest { session, primary: Arc::clone(self), client, since, stats: Stats::default() }, || Behind {
            writes: true,
            flushes: true,
            fetches: true,
            nearby: true,
            direct: true,
        });
        mount.writeback.measure_room(&Caller::new(0, Default::default()));
        mount
    }
}

fn mounts(count: u64) -> (Arc<Primary>, Vec<WriteBehind<Guest>>) {
    let servers = Servers::new(1);
    let primary = Primary::new(servers.single());
    let mounts = (1..=count).map(|session| primary.mount(session, servers.single())).collect();
    (primary, mounts)
}

/// Random changes through one mount after the other, beside a volume that has none.
/// `settle` does what a mount's background thread would.
fn compare<V: Volume>(seed: u64, mounts: &[V], settle: impl Fn(&V) -> bool) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let (model, mut done, mut at) = (Servers::new(1).single(), Vec::new(), 0);
    for n in 0..150 {
        // One works for a while.
        if rng.random_bool(if seed.is_multiple_of(2) { 0.3 } else { 0.03 }) {
            at = rng.random_range(0..mounts.len());
        }
        let op = small_op(&mut rng);
        let ours = act_as_kernel(&mounts[at], &op);
        assert!(settle(&mounts[at]));
        done.push(format!("mount {at}: {op:?} {ours:?}"));
        assert_eq!(ours, act_as_kernel(&model, &op), "seed {seed}, change {n}: {done:#?}");
        if rng.random_bool(0.1) {
            let looks = rng.random_range(0..mounts.len());
            assert_eq!(dump(&mounts[looks]), dump(&model), "seed {seed}, after change {n}, at mount {looks}: {done:#?}");
        }
    }
    mounts.iter().for_each(Volume::close);
    assert_eq!(dump(&mounts[0]), dump(&model), "seed {seed}, at the servers: {done:#?}");
}

#[test]
fn what_one_mount_has_changed_all_others_see_at_once() {
    let mut late = 0;
    for seed in 0..scaled(300) {
        let (primary, mounts) = mounts(3);
        compare(seed, &mounts, |_| true);
        late += primary.late.load(Ordering::Relaxed);
    }
    assert!(late > scaled(1000) as usize, "{late} changes were deferred");
}

fn mounts_of_groups(count: u64, groups: usize) -> Vec<crate::distribute::Distribute<WriteBehind<Guest>>> {
    let servers = Servers::new(groups);
    let primaries: Vec<_> = (0..groups).map(|group| Primary::new(servers.client(group, &Life::new()))).collect();
    let mount = |session| {
        let (groups, primaries, life) = (servers.clone(), primaries.clone(), Life::new());
        servers.spread(move |group| primaries[group].mount(session, groups.client(group, &life)))
    };
    (1..=count).map(mount).collect()
}

#[test]
fn so_they_do_on_a_volume_of_several_groups() {
    (0..scaled(200))
        .for_each(|seed| compare(seed, &mounts_of_groups(3, 3), |mount| mount.transactions.settle_all(crate::distribute::BACKGROUND)));
}

/// Their attributes are asked for in full requests, and from the second time on a lease would be worth it.
#[test]
fn many_subdirectories_are_listed_again_and_again() {
    let mounts = mounts_of_groups(2, 2);
    (0..4 * STEPS_MAX).for_each(|n| act_as_kernel(&mounts[0], &Op::Mkdir(format!("/{n}"))).unwrap());
    for _ in 0..3 {
        let listed = pages(&mounts[1], Gfid::ROOT, true).flat_map(Result::unwrap);
        assert_eq!(listed.filter(|entry| entry.attr.is_some()).count(), 4 * STEPS_MAX);
    }
}

/// Each has a directory of its own, and looks into the others' now and then.
#[test]
fn a_warm_look_costs_nothing_while_nobody_changes_what_it_shows() {
    let (primary, mounts) = mounts(2);
    let dir = |n: u8| Gfid::in_bucket(Bucket(u16::from(n) + 100), [n; 14]);
    for (n, mount) in (1..).zip(&mounts) {
        let make = Fop::MkDir { parent: Gfid::ROOT, name: vec![b'd', n].into(), gfid: dir(n), mode: 0o755, uid: 0, gid: 0 };
        mount.in_order(&[Step::Make { fop: make, umask: 0o022 }], &[]).unwrap();
    }
    let file = |n: u8, of: u8| (Gfid::in_bucket(dir(of).bucket(), [n; 14]), Bytes::from(format!("f{n}")));
    for n in 10..100 {
        for (of, mount) in (1..).zip(&mounts) {
            let (gfid, name) = file(n, of);
            let make = Fop::Create { parent: dir(of), name, gfid, mode: 0o644, uid: 0, gid: 0, open: false };
            mount.in_order(&[Step::Make { fop: make, umask: 0o022 }], &[]).unwrap();
        }
    }
    mounts.iter().for_each(|mount| mount.writeback.settle(&Caller::process(), &Needs::all()).unwrap());
    let late = primary.late.load(Ordering::Relaxed);
    assert!(late > 150, "{late} of 180 files were deferred");
    let look = |mount: &WriteBehind<Guest>, of: u8| {
        assert_eq!(list(mount, dir(of), true).len(), 90);
        for n in 10..100 {
            let (gfid, name) = file(n, of);
            let found = mount.call(&Fop::Lookup { parent: dir(of), name }, &[]).unwrap().0;
            assert_eq!(found.object(), Some(gfid));
        }
    };
    look(&mounts[0], 2);
    look(&mounts[1], 2);
    let before = primary.looks.load(Ordering::Relaxed);
    (0..10).for_each(|_| look(&mounts[0], 2));
    assert_eq!(primary.looks.load(Ordering::Relaxed), before);
    let (gfid, name) = file(10, 2);
    mounts[1].call(&Fop::Unlink { parent: dir(2), name: name.clone() }, &[]).unwrap();
    assert_eq!(mounts[0].call(&Fop::Lookup { parent: dir(2), name }, &[]), Err(Errno::ENOENT), "{gfid}");
}

/// Requests that were not deferred.
fn requests_during(primary: &Primary, work: impl FnOnce()) -> usize {
    let before = primary.requests.load(Ordering::Relaxed);
    work();
    primary.requests.load(Ordering::Relaxed) - before
}

/// Lists a tree depth first; the directories, each after those in it, with their parents and names.
fn find(mount: &WriteBehind<Guest>, dir: Gfid) -> Vec<(Gfid, Bytes)> {
    let entries: Vec<_> = pages(mount, dir, true).flat_map(Result::unwrap).collect();
    let below = |entry: brickraft_vocabulary::fop::DirEntry| {
        assert_eq!(mount.call(&Fop::Lookup { parent: dir, name: entry.name.clone() }, &[]).unwrap().0.object(), Some(entry.gfid));
        find(mount, entry.gfid).into_iter().chain([(dir, entry.name)])
    };
    entries.into_iter().flat_map(below).collect()
}

#[test]
fn a_tree_is_created_and_walked_in_few_requests_beside_another_mount() {
    let (primary, mounts) = mounts(2);
    let mkdir = |parent: Gfid, name: usize| {
        let name = Bytes::from(name.to_string());
        let gfid = Gfid::in_bucket(Gfid::directory_bucket(parent, &name), rand::random());
        let make = Step::Make { fop: Fop::MkDir { parent, name, gfid, mode: 0o755, uid: 0, gid: 0 }, umask: 0o022 };
        mounts[0].in_order(&[make], &[]).unwrap().0.object().unwrap()
    };
    let create = || (0..10).map(|n| mkdir(Gfid::ROOT, n)).for_each(|dir| (0..39).for_each(|n| _ = mkdir(dir, n)));
    let requests = requests_during(&primary, create);
    assert!(requests < 60, "{requests} requests to create 400 directories");
    let mut dirs = Vec::new();
    let requests = requests_during(&primary, || dirs = find(&mounts[1], Gfid::ROOT));
    assert!(dirs.len() == 400 && requests < 80, "{requests} requests to list {} directories", dirs.len());
    let (parent, name) = dirs.swap_remove(200);
    mounts[0].call(&Fop::RmDir { parent, name }, &[]).unwrap();
    assert_eq!(find(&mounts[1], Gfid::ROOT).len(), 399, "what was prefetched is recalled like anything else");
}

const DIRS: usize = 40;
const FILES: usize = 10;

/// Two mounts, of which the first has written [`DIRS`] directories with [`FILES`] small files each.
fn mounts_with_tree() -> (Arc<Primary>, Vec<WriteBehind<Guest>>) {
    let (primary, mounts) = mounts(2);
    for dir in 0..DIRS {
        act_as_kernel(&mounts[0], &Op::Mkdir(format!("/{dir}"))).unwrap();
        for path in (0..FILES).map(|file| format!("/{dir}/{file}")) {
            act_as_kernel(&mounts[0], &Op::Create(path.clone())).unwrap();
            act_as_kernel(&mounts[0], &Op::Write(path, b"text".to_vec())).unwrap();
        }
    }
    (primary, mounts)
}

fn children(mount: &WriteBehind<Guest>, dir: Gfid) -> Vec<Gfid> {
    pages(mount, dir, true).flat_map(Result::unwrap).map(|entry| entry.gfid).collect()
}

#[test]
fn a_tree_is_prefetched_again_after_another_mount_has_changed_it() {
    let (primary, mounts) = mounts_with_tree();
    for round in 0..2 {
        let list = |dir| assert_eq!(children(&mounts[1], dir).len(), FILES + round);
        let requests = requests_during(&primary, || children(&mounts[1], Gfid::ROOT).into_iter().for_each(list));
        assert!(requests < DIRS / 3, "{requests} requests in round {round}");
        (0..DIRS).for_each(|dir| act_as_kernel(&mounts[0], &Op::Create(format!("/{dir}/new{round}"))).unwrap());
    }
}

/// Otherwise the kernel looks up each of its names.
#[test]
fn the_kernel_may_cache_a_listing_that_starts_a_prefetch() {
    let (primary, mounts) = mounts_with_tree();
    let is_cacheable_miss = |gfid| {
        let (caller, list) = (Caller::new(0, User::default()), Fop::ReadDir { gfid, cookie: 0, bytes: PAGE_BYTES, plus: true });
        let requests = requests_during(&primary, || drop(mounts[1].answer_locally(&caller, &[Step::plain(list)], &[])));
        requests > 0 && !caller.cache_timeout(Duration::MAX).is_zero()
    };
    assert!(children(&mounts[1], Gfid::ROOT).into_iter().any(is_cacheable_miss));
}

#[test]
fn small_files_are_prefetched_across_directories_while_they_are_read() {
    // The first directory is read whole, and `count` files of each other one.
    let reads = |count| {
        let (primary, mounts) = mounts_with_tree();
        for (number, dir) in children(&mounts[1], Gfid::ROOT).into_iter().enumerate() {
            for gfid in children(&mounts[1], dir).into_iter().take(if number == 0 { FILES } else { count }) {
                assert_eq!(mounts[1].call(&Fop::Read { gfid, offset: 0, len: 4096 }, &[]).unwrap().1, "text");
            }
        }
        *primary.reads.lock().unwrap()
    };
    let ((requests, _), (_, files)) = (reads(FILES), reads(1));
    assert!(requests < 2 * DIRS, "{requests} requests to read all files");
    assert!(files < DIRS + 4 * FILES, "{files} files fetched to read one in each directory");
}

#[test]
fn in_a_shared_directory_removals_are_deferred_and_renames_are_not() {
    let (primary, mounts) = mounts_with_tree();
    let parent = children(&mounts[1], Gfid::ROOT)[0];
    children(&mounts[1], parent);
    let rename = |n: usize| {
        let [name, new_name] = [n, n + FILES].map(|n| Bytes::from(n.to_string()));
        mounts[0].call(&Fop::Rename { parent, name, new_parent: parent, new_name, flags: 0 }, &[]).unwrap();
    };
    let requests = requests_during(&primary, || (0..200).for_each(rename));
    assert!(requests >= 200, "a rename is a claim, but 200 took {requests} requests");
    let unlink = |n: usize| drop(mounts[0].call(&Fop::Unlink { parent, name: Bytes::from(n.to_string()) }, &[]).unwrap());
    let requests = requests_during(&primary, || (200..200 + FILES).for_each(unlink));
    assert!(requests < FILES / 2, "{requests} requests for {FILES} removals");
}

#[test]
fn directories_that_a_walk_has_removed_are_not_prefetched() {
    fn remove_below(mount: &WriteBehind<Guest>, parent: Gfid) {
        for entry in pages(mount, parent, true).flat_map(Result::unwrap) {
            remove_below(mount, entry.gfid);
            mount.call(&Fop::RmDir { parent, name: entry.name }, &[]).unwrap();
        }
    }
    let (primary, mounts) = mounts(2);
    for path in (0..DIRS).flat_map(|dir| ["", "/a", "/b", "/b/c"].map(|below| format!("/{dir}{below}"))) {
        act_as_kernel(&mounts[0], &Op::Mkdir(path)).unwrap();
    }
    remove_below(&mounts[1], Gfid::ROOT);
    assert_eq!(primary.failed_listings.load(Ordering::Relaxed), 0);
}

#[test]
fn a_name_whose_removal_failed_during_a_listing_is_still_found() {
    let (_primary, mounts) = mounts_with_tree();
    let (mount, parent) = (&mounts[1], Gfid::ROOT);
    children(mount, parent);
    let entries: Vec<_> = pages(mount, parent, true).flat_map(Result::unwrap).collect();
    let name = entries[0].name.clone();
    assert_eq!(mount.call(&Fop::RmDir { parent, name: name.clone() }, &[]), Err(Errno::ENOTEMPTY));
    mount.call(&Fop::ReadDir { gfid: parent, cookie: entries[1].cookie, bytes: 1 << 16, plus: true }, &[]).unwrap();
    mount.call(&Fop::Lookup { parent, name }, &[]).unwrap();
}

#[test]
fn an_open_and_its_read_wait_for_one_request_and_leave_the_file_open_once() {
    let (primary, mounts) = mounts_with_tree();
    let files: Vec<Gfid> = children(&mounts[1], Gfid::ROOT).into_iter().flat_map(|dir| children(&mounts[1], dir)).collect();
    let counts = || {
        mounts.iter().for_each(|mount| mount.writeback.settle(&Caller::process(), &Needs::all()).unwrap());
        (*primary.open.lock().unwrap(), primary.requests.load(Ordering::Relaxed) + primary.reads.lock().unwrap().0)
    };
    let before = counts();
    for &gfid in &files {
        mounts[1].in_order(&[Fop::Open { gfid, flags: 0 }, Fop::GetAttr { gfid }].map(Step::plain), &[]).unwrap();
        assert_eq!(mounts[1].call(&Fop::Read { gfid, offset: 0, len: 4096 }, &[]).unwrap().1, "text");
    }
    let (open, requests) = counts();
    assert_eq!(open - before.0, files.len().cast_signed());
    assert!(requests - before.1 <= files.len(), "{} requests for {} files", requests - before.1, files.len());
}

#[test]
fn a_contended_directory_is_listed_only_once_its_lease_is_granted() {
    let (primary, mounts) = mounts(1);
    let (other, bucket) = (99, Gfid::ROOT.bucket());
    let create = |n: u8| {
        let (name, gfid) = (Bytes::from(n.to_string()), Gfid::in_bucket(bucket, [n; 14]));
        mounts[0].call(&Fop::Create { parent: Gfid::ROOT, name, gfid, mode: 0o644, uid: 0, gid: 0, open: false }, &[]).unwrap();
    };
    let (ticket, _) = primary.start(other, &[Step::plain(Fop::Unlink { parent: Gfid::ROOT, name: "x".into() })], None);
    (1..50).for_each(create);
    assert!(primary.listings.load(Ordering::Relaxed) <= 1, "{:?} listings", primary.listings);
    primary.leases.lock().unwrap().finish(ticket);
    assert!(requests_during(&primary, || (50..150).for_each(create)) < 50, "creates are deferred again");
}
