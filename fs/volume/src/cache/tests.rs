//! A mount that defers changes, beside one that does not.

use super::*;
use crate::cache::writeback::{AGE_MAX, Room, plain};
use crate::distribute::tests::groups::{Client, Life, Servers};
use crate::distribute::tests::tree::{Op, act, dump, random_op, walk};
use crate::group::lease::{LeaseHolder, RENEW_INTERVAL};
use crate::support::soak::scaled;
use brickraft_driver::sync::Mutex;
use brickraft_vocabulary::fop::{Attr, StatFs};
use brickraft_vocabulary::fop::{Reply, TimeSpec};
use brickraft_vocabulary::steps::{fits, one_by_one};
use brickraft_vocabulary::volume::Volume;
use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// A client that is told whether it is alone.
struct Lone {
    client: Client,
    says: Arc<Says>,
    stats: crate::shared::stats::Stats,
}

struct Says {
    since: Mutex<Option<Instant>>,
    requests: AtomicUsize,
    /// Operations that were deferred.
    late: AtomicUsize,
    listings: AtomicUsize,
    /// Why writes are refused.
    refusal: Mutex<Option<Errno>>,
    is_full: AtomicBool,
    /// Of each compound request.
    latency: Mutex<Duration>,
}

impl Says {
    fn alone(&self, is: bool) {
        *self.since.lock().unwrap() = is.then(Instant::now);
    }
}

impl Lone {
    fn carry_out(&self, fop: &Fop, payload: &[u8], late: Option<TimeSpec>, fence: u64) -> Outcome {
        let refusal = *self.says.refusal.lock().unwrap();
        self.says.listings.fetch_add(usize::from(matches!(fop, Fop::ReadDir { .. })), Ordering::Relaxed);
        match fop {
            Fop::StatFs => {
                let bavail = if self.says.is_full.load(Ordering::Relaxed) { 1 } else { 1 << 30 };
                plain(Reply::StatFs(StatFs { bavail, frsize: 4096, ..StatFs::default() }))
            }
            Fop::Write { .. } if self.says.is_full.load(Ordering::Relaxed) => self.client.call_late(fop, &payload[..1], late, fence),
            Fop::Write { .. } if refusal.is_some() => Err(refusal.unwrap_or(Errno::EIO)),
            _ => self.client.call_late(fop, payload, late, fence),
        }
    }
}

impl Translator for Lone {
    fn call_through_as(&self, _: &Caller, fop: &Fop, payload: &[u8], through: Through) -> Outcome {
        self.says.requests.fetch_add(1, Ordering::Relaxed);
        self.carry_out(fop, payload, None, through.fence)
    }

    fn compound_as(&self, _: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        assert!(fits(steps, payload.len()), "a server would refuse these {} steps", steps.len());
        let latency = *self.says.latency.lock().unwrap();
        std::thread::sleep(latency);
        self.says.late.fetch_add(steps.iter().filter(|step| step.is_late()).count(), Ordering::Relaxed);
        self.says.requests.fetch_add(1, Ordering::Relaxed);
        one_by_one(steps, payload, |number, fop, data, through| {
            let late = number.and_then(|number| if let Step::Late { time, .. } = steps[number] { Some(time) } else { None });
            self.carry_out(fop, data, late, through.fence)
        })
    }

    fn lock_as(&self, _: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        self.client.lock(gfid, lock, how)
    }

    fn keeps(&self, hold: u64) -> bool {
        Translator::keeps(&self.client, hold)
    }

    fn undisturbed(&self) -> Option<Alone> {
        self.says.since.lock().unwrap().map(|since| Alone { since, until: Instant::now() + Duration::from_secs(60) })
    }
}

impl LeaseClient for Lone {
    fn leases(&self) -> Option<Alone> {
        None
    }

    fn stats(&self) -> &crate::shared::stats::Stats {
        &self.stats
    }

    fn set_holder(&self, _: Weak<dyn LeaseHolder>) {}
}

/// A mount that is alone, and may defer changes or not.
fn mount(servers: &Servers, may: bool) -> (WriteBehind<Lone>, Arc<Says>) {
    mount_of(servers.single(), may)
}

fn mount_of(client: Client, may: bool) -> (WriteBehind<Lone>, Arc<Says>) {
    let (requests, late, listings, refusal, is_full, latency) = Default::default();
    let says = Arc::new(Says { since: Mutex::new(Some(Instant::now())), requests, late, listings, refusal, is_full, latency });
    let volume = WriteBehind::new(Lone { client, says: says.clone(), stats: Default::default() }, move || Behind {
        writes: may,
        flushes: may,
        fetches: may,
        nearby: may,
        direct: may,
    });
    volume.writeback.measure_room(&Caller::new(0, Default::default()));
    (volume, says)
}

/// Mostly of the kind that can be deferred, in two levels of directories.
pub(super) fn small_op(rng: &mut SmallRng) -> Op {
    let mut at = format!("/{}", ["a", "b", "c", "d"][rng.random_range(0..4)]);
    if rng.random_bool(0.7) {
        at.push_str(["/f", "/g", "/h", "/i"][rng.random_range(0..4)]);
    }
    match rng.random_range(0..20) {
        0..7 => Op::Create(at),
        7..11 => Op::Write(at, format!("text {}", rng.random_range(0..1000)).into_bytes()),
        11 => Op::Chmod(at, 0o600),
        12..16 => Op::Unlink(at),
        _ => random_op(rng),
    }
}

/// The kernel looks a name up before it makes or removes it.
pub(super) fn act_as_kernel(volume: &dyn Volume, op: &Op) -> Result<(), Errno> {
    match op {
        Op::Create(path) if walk(volume, path).is_ok() => Err(Errno::EEXIST),
        Op::Unlink(path) => walk(volume, path).and_then(|_| act(volume, op)),
        _ => act(volume, op),
    }
}

#[test]
fn nothing_is_deferred_after_the_unmount() {
    let servers = Servers::new(1);
    let (volume, _) = mount(&servers, true);
    (0..10).for_each(|n| act_as_kernel(&volume, &Op::Create(format!("/{n}"))).unwrap());
    Translator::close(&volume);
    // The sender exits meanwhile.
    std::thread::sleep(Duration::from_millis(200));
    let close = Fop::Release { gfid: Gfid([7; 16]) };
    let _ = volume.call_as(&Caller::process(), &close, &[]);
    let _ = act_as_kernel(&volume, &Op::Create("/late".into()));
    volume.writeback.state().defer(&Caller::process(), close, &[], TimeSpec::default(), 0);
    assert!(!volume.writeback.state().queue().blocks(&Needs::all()), "the release of a lock would wait for ever");
}

#[test]
fn nobody_sees_whether_changes_are_put_off() {
    let mut late = 0;
    for seed in 0..scaled(300) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let servers = Servers::new(1);
        let ((volume, says), other, model) = (mount(&servers, true), servers.single(), Servers::new(1).single());
        let mut done = Vec::new();
        for n in 0..150 {
            // Now and then somebody else comes, and leaves.
            let lone = says.since.lock().unwrap().is_some();
            if rng.random_bool(0.03) {
                says.alone(!lone);
                volume.writeback.settle(&Caller::process(), &Needs::all()).unwrap();
            }
            let lone = says.since.lock().unwrap().is_some();
            let op = small_op(&mut rng);
            let elsewhere = !lone && rng.random_bool(0.5);
            let ours = if elsewhere { act_as_kernel(&other, &op) } else { act_as_kernel(&volume, &op) };
            done.push(format!("{op:?} {ours:?} lone: {lone}"));
            assert_eq!(ours, act_as_kernel(&model, &op), "seed {seed}, change {n}: {done:#?}");
            if rng.random_bool(0.2) {
                assert_eq!(dump(&volume), dump(&model), "seed {seed}, after change {n}: {done:#?}");
            }
        }
        Volume::close(&volume);
        assert_eq!(dump(&servers.single()), dump(&model), "seed {seed}, at the servers: {done:#?}");
        late += says.late.load(Ordering::Relaxed);
    }
    assert!(late > scaled(500) as usize, "{late} changes were deferred");
}

#[test]
fn nor_on_a_volume_of_several_groups() {
    for seed in 0..scaled(200) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let (servers, model, life) = (Servers::new(3), Servers::new(1).single(), Life::new());
        let groups = servers.clone();
        let volume = servers.spread(move |number| mount_of(groups.client(number, &life), true).0);
        let mut done = Vec::new();
        for n in 0..150 {
            let op = if rng.random_bool(0.5) { random_op(&mut rng) } else { small_op(&mut rng) };
            let ours = act_as_kernel(&volume, &op);
            done.push(format!("{op:?} {ours:?}"));
            assert_eq!(ours, act_as_kernel(&model, &op), "seed {seed}, change {n}: {done:#?}");
            if rng.random_bool(0.2) {
                assert_eq!(dump(&volume), dump(&model), "seed {seed}, after change {n}: {done:#?}");
            }
        }
        Volume::close(&volume);
        assert_eq!(dump(&servers.mount().volume), dump(&model), "seed {seed}, at the servers: {done:#?}");
    }
}

fn file(n: u8) -> (Gfid, Step) {
    let gfid = Gfid::in_bucket(Gfid::ROOT.bucket(), [n + 10; 14]);
    let name = Bytes::from(format!("f{n}"));
    (gfid, Step::Make { fop: Fop::Create { parent: Gfid::ROOT, name, gfid, mode: 0o666, uid: 5, gid: 5, open: true }, umask: 0o022 })
}

#[test]
fn many_files_cost_a_few_requests() {
    let servers = Servers::new(1);
    let (volume, says) = mount(&servers, true);
    let make = |n| {
        let (gfid, create) = file(n);
        volume.in_order(&[create], &[]).unwrap();
        volume
            .in_order(
                &[
                    Step::DropSetId { gfid, by_root: false },
                    Step::Do { fop: Fop::Write { gfid, offset: 0 }, through: Through::default(), bytes: 3 },
                ],
                b"abc",
            )
            .unwrap();
        volume.call(&Fop::Release { gfid }, &[]).unwrap();
    };
    (0..3).for_each(make);
    let before = says.requests.load(Ordering::Relaxed);
    (3..103).for_each(make);
    let (gfid, _) = file(102);
    volume.call(&Fop::Fsync { gfid, data_only: false }, &[]).unwrap();
    let requests = says.requests.load(Ordering::Relaxed) - before;
    assert!(requests < 60, "{requests} requests for 100 files");
    let there = servers.single().call(&Fop::GetAttr { gfid }, &[]).unwrap().0;
    assert!(matches!(there, Reply::Attr(Attr { mode: 0o644, uid: 5, size: 3, .. })), "{there:?}");
}

#[test]
fn a_new_directory_is_changed_without_waiting_and_hands_that_down() {
    let servers = Servers::new(1);
    let (volume, _) = mount(&servers, true);
    (0..4).for_each(|n| act_as_kernel(&volume, &Op::Mkdir(format!("/d{n}"))).unwrap());
    let gfid = walk(&volume, "/d3").unwrap().gfid;
    let set = brickraft_vocabulary::fop::SetAttr { mode: Some(0o2770), gid: Some(77), ..Default::default() };
    assert!(volume.writeback.answer(&Caller::process(), &[Step::plain(Fop::SetAttr { gfid, set })], &[]).is_some(), "it is deferred");
    act_as_kernel(&volume, &Op::Create("/d3/f".into())).unwrap();
    let seen = |volume: &dyn Volume| (walk(volume, "/d3/f").unwrap().gid, walk(volume, "/d3").unwrap().mode);
    assert_eq!(seen(&volume), (77, 0o2770));
    Volume::close(&volume);
    assert_eq!(seen(&servers.single()), (77, 0o2770));
}

#[test]
fn small_writes_go_to_the_servers_as_large_ones() {
    let servers = Servers::new(1);
    let (volume, says) = mount(&servers, true);
    for n in 0..4 {
        volume.in_order(&[file(n).1], &[]).unwrap();
    }
    let (gfid, _) = file(3);
    let pieces: Vec<Vec<u8>> = (0..2000_u32).map(|n| n.to_string().into_bytes()).collect();
    let mut offset = 0;
    for piece in &pieces {
        volume.call(&Fop::Write { gfid, offset }, piece).unwrap();
        offset += piece.len() as u64;
    }
    // Over what was written before.
    volume.call(&Fop::Write { gfid, offset: 0 }, b"first").unwrap();
    volume.call(&Fop::Fsync { gfid, data_only: false }, &[]).unwrap();
    let late = says.late.load(Ordering::Relaxed);
    assert!(late < 200, "{late} operations for 2000 writes");
    let mut expected = pieces.concat();
    expected[..5].copy_from_slice(b"first");
    let there = servers.single().call(&Fop::Read { gfid, offset: 0, len: 1 << 20 }, &[]).unwrap().1;
    assert!(there == expected, "{} bytes, not {}", there.len(), expected.len());
}

/// All names behind `dir`, page by page, each with its size if it was told.
pub(super) fn list(volume: &dyn Volume, dir: Gfid, plus: bool) -> Vec<(Bytes, Option<u64>)> {
    let (mut all, mut cookie) = (Vec::new(), 0);
    loop {
        let Ok((Reply::Entries { entries, end }, _)) = volume.call(&Fop::ReadDir { gfid: dir, cookie, bytes: 700, plus }, &[]) else {
            panic!("no listing")
        };
        cookie = entries.last().map_or(cookie, |last| last.cookie);
        all.extend(entries.into_iter().map(|entry| (entry.name, entry.attr.map(|attr| attr.size))));
        if end {
            all.sort();
            return all;
        }
    }
}

#[test]
fn what_was_listed_is_listed_again_without_the_servers() {
    let servers = Servers::new(1);
    let (volume, says) = mount(&servers, true);
    for n in 0..40 {
        volume.in_order(&[file(n).1], &[]).unwrap();
    }
    let asked = || says.listings.load(Ordering::Relaxed);
    let first = list(&volume, Gfid::ROOT, true);
    let before = asked();
    assert_eq!((first.len(), &list(&volume, Gfid::ROOT, true)), (40, &first));
    assert_eq!(list(&volume, Gfid::ROOT, false).len(), 40);
    volume.call(&Fop::Unlink { parent: Gfid::ROOT, name: "f7".into() }, &[]).unwrap();
    assert_eq!(list(&volume, Gfid::ROOT, true).len(), 39);
    assert_eq!(asked(), before);
    // Only the servers know where these stand, and how long this one is.
    volume.in_order(&[file(50).1], &[]).unwrap();
    volume.call(&Fop::Write { gfid: file(50).0, offset: 0 }, b"abc").unwrap();
    let now = list(&volume, Gfid::ROOT, true);
    assert_eq!((now.len(), now.contains(&("f50".into(), Some(3)))), (40, true));
}

#[test]
fn a_listing_tells_whose_attributes_need_not_be_asked_for() {
    let servers = Servers::new(1);
    let others = servers.single();
    for n in 0..40 {
        others.call(file(n).1.fop().unwrap(), &[]).unwrap();
    }
    let (name, value) = (Bytes::from_static(b"security.x"), Bytes::from_static(b"1"));
    others.call(&Fop::SetXattr { gfid: file(7).0, name: name.clone(), value: value.clone(), flags: 0 }, &[]).unwrap();
    let (volume, says) = mount(&servers, true);
    let page = |cookie, bytes, plus| match volume.call(&Fop::ReadDir { gfid: Gfid::ROOT, cookie, bytes, plus }, &[]).unwrap().0 {
        Reply::Entries { entries, end } => (entries, end),
        other => panic!("{other:?}"),
    };
    // Who reads it in two parts has taken half of the first answer only.
    let (first, _) = page(0, 5_000, true);
    let (rest, end) = page(first[first.len() / 2].cookie, 1 << 20, true);
    assert!(first.len() < 40 && end && rest.len() < 40, "{} and {}", first.len(), rest.len());
    let asked = says.requests.load(Ordering::Relaxed);
    assert_eq!(page(0, 1 << 20, true).0.len(), 40);
    let value_of = |n| volume.call(&Fop::GetXattr { gfid: file(n).0, name: name.clone() }, &[]).map(|(reply, _)| reply);
    assert!((0..40).filter(|n| *n != 7).all(|n| value_of(n) == Err(Errno::ENODATA)));
    assert_eq!(says.requests.load(Ordering::Relaxed), asked);
    assert_eq!(value_of(7), Ok(Reply::Data(value)));
}

#[test]
fn what_may_be_too_far_out_is_not_put_off() {
    let (volume, says) = mount(&Servers::new(1), true);
    for n in 0..4 {
        volume.in_order(&[file(n).1], &[]).unwrap();
    }
    *says.refusal.lock().unwrap() = Some(Errno(27));
    let write = |offset| volume.call(&Fop::Write { gfid: file(3).0, offset }, b"abc").map(drop);
    assert_eq!((write(1 << 30), write(1 << 60)), (Ok(()), Err(Errno(27))));
}

#[test]
fn a_refusal_is_told_once_by_fsync_or_close_and_nothing_is_put_off_after_it() {
    let servers = Servers::new(1);
    let (volume, says) = mount(&servers, true);
    let write = |gfid| volume.call(&Fop::Write { gfid, offset: 0 }, b"abc").map(drop);
    let fsync = |gfid| volume.call(&Fop::Fsync { gfid, data_only: false }, &[]).map(drop);
    for n in 0..4 {
        volume.in_order(&[file(n).1], &[]).unwrap();
    }
    let [a, b, c] = [1, 2, 3].map(|n| file(n).0);
    *says.refusal.lock().unwrap() = Some(Errno::ENOSPC);
    assert_eq!((write(a), write(b)), (Ok(()), Ok(())), "they are deferred");
    assert_eq!((fsync(a), fsync(a)), (Err(Errno::ENOSPC), Ok(())));
    volume.writeback.settle(&Caller::process(), &Needs::all()).unwrap();
    let close = |gfid| volume.flush(gfid).and_then(|()| volume.writeback.failure(gfid));
    assert_eq!((close(b), close(b), close(c)), (Err(Errno::ENOSPC), Ok(()), Ok(())));
    assert_eq!(write(c), Err(Errno::ENOSPC), "now it waits for the answer");
}

#[test]
fn without_room_everything_waits_and_the_servers_are_not_asked_without_end() {
    let servers = Servers::new(1);
    let (volume, says) = mount(&servers, true);
    says.is_full.store(true, Ordering::Relaxed);
    volume.writeback.measure_room(&Caller::new(0, Default::default()));
    for n in 0..10 {
        let (gfid, create) = file(n);
        volume.in_order(&[create], &[]).unwrap();
        servers.single().call(&Fop::GetAttr { gfid }, &[]).expect("it is there at once");
    }
    let before = says.requests.load(Ordering::Relaxed);
    std::thread::sleep(2 * RENEW_INTERVAL);
    let asked = says.requests.load(Ordering::Relaxed) - before;
    assert!(asked < 10, "{asked} requests of a mount that does nothing");
}

#[test]
fn nothing_is_deferred_on_an_old_or_used_up_measurement_of_free_space() {
    let (volume, _) = mount(&Servers::new(1), true);
    (0..4).for_each(|n| drop(volume.in_order(&[file(n).1], &[]).unwrap()));
    let room = Room::default();
    let (mut state, scope, gfid) = (volume.writeback.state(), volume.writeback.scope().unwrap(), file(3).0);
    let write = [Step::Do { fop: Fop::Write { gfid, offset: 0 }, through: Through::default(), bytes: 1 }];
    let ample = StatFs { bavail: 1 << 20, frsize: 4096, files: 1 << 20, ffree: 1 << 20, ..StatFs::default() };
    let mut is_deferred = |free, age, allocated| {
        let used = room.used();
        room.measure(Some(free), Instant::now() - age, used);
        room.charge(&Fop::Fallocate { gfid, offset: 0, len: allocated, mode: 0 }, 0);
        state.answer(&Caller::process(), &write, b"x", None, scope, &room).is_some()
    };
    assert!(is_deferred(ample, Duration::ZERO, 1 << 30));
    assert!(!is_deferred(ample, AGE_MAX, 0) && !is_deferred(ample, Duration::ZERO, 4 << 30));
    assert!(!is_deferred(StatFs { ffree: 100, ..ample }, Duration::ZERO, 0));
}

#[test]
fn a_directory_keeps_the_attributes_that_were_predicted_for_it() {
    let (volume, says) = mount(&Servers::new(1), true);
    (0..4).for_each(|n| act_as_kernel(&volume, &Op::Mkdir(format!("/d{n}"))).unwrap());
    let dir = walk(&volume, "/d3").unwrap().gfid;
    let gfid = Gfid::in_bucket(dir.bucket(), [9; 14]);
    let create = Fop::Create { parent: dir, name: "f".into(), gfid, mode: 0o644, uid: 0, gid: 0, open: false };
    assert!(volume.writeback.answer(&Caller::process(), &[Step::plain(create)], &[]).is_some(), "it is deferred");
    let stat = || walk(&volume, "/d3").map(|attr| (attr.mtime, attr.ctime, attr.size)).unwrap();
    let predicted = stat();
    volume.writeback.settle(&Caller::process(), &Needs::all()).unwrap();
    says.alone(false);
    assert_eq!(stat(), predicted);
}

#[test]
fn with_the_options_off_everything_waits() {
    let servers = Servers::new(1);
    let (volume, _) = mount(&servers, false);
    for n in 0..10 {
        let (gfid, create) = file(n);
        volume.in_order(&[create], &[]).unwrap();
        servers.single().call(&Fop::GetAttr { gfid }, &[]).expect("it is there at once");
    }
}

#[test]
fn a_write_that_was_put_off_and_cut_short_is_told() {
    let (volume, says) = mount(&Servers::new(1), true);
    let (gfid, create) = file(0);
    volume.in_order(&[create], &[]).unwrap();
    says.is_full.store(true, Ordering::Relaxed);
    volume.writeback.state().defer(&Caller::process(), Fop::Write { gfid, offset: 0 }, b"abc", TimeSpec::default(), 0);
    assert_eq!(volume.call(&Fop::Fsync { gfid, data_only: false }, &[]), Err(Errno::ENOSPC));
}

#[test]
fn small_files_come_many_at_a_time_and_never_old() {
    let servers = Servers::new(1);
    let others = servers.single();
    let write = |volume: &dyn Volume, n, byte| drop(volume.call(&Fop::Write { gfid: file(n).0, offset: 0 }, &[n, byte]).unwrap());
    for n in 0..200 {
        others.call(file(n).1.fop().unwrap(), &[]).unwrap();
        write(&others, n, 0);
    }
    let (volume, says) = mount(&servers, true);
    let read = |n| volume.call(&Fop::Read { gfid: file(n).0, offset: 0, len: 4096 }, &[]).unwrap().1;
    list(&volume, Gfid::ROOT, true);
    let before = says.requests.load(Ordering::Relaxed);
    (0..200).step_by(2).for_each(|n| assert_eq!(read(n), [n, 0][..]));
    let requests = says.requests.load(Ordering::Relaxed) - before;
    assert!(requests < 60, "{requests} requests for 100 files");
    for n in (1..200).step_by(4) {
        write(&volume, n, 1);
        assert_eq!(read(n), [n, 1][..], "written here");
    }
    says.alone(false);
    (3..200).step_by(4).for_each(|n| write(&others, n, 2));
    says.alone(true);
    (3..200).step_by(4).for_each(|n| assert_eq!(read(n), [n, 2][..], "written elsewhere"));
}

#[test]
fn a_mount_that_has_made_nothing_puts_off_renames_and_removals() {
    let servers = Servers::new(1);
    let others = servers.single();
    (0..100).for_each(|n| drop(others.call(file(n).1.fop().unwrap(), &[]).unwrap()));
    let (volume, says) = mount(&servers, true);
    list(&volume, Gfid::ROOT, true);
    let before = says.requests.load(Ordering::Relaxed);
    (0..100).for_each(|n| act(&volume, &Op::Rename(format!("/f{n}"), format!("/g{n}"), 0)).unwrap());
    volume.writeback.settle(&Caller::process(), &Needs::all()).unwrap();
    (0..100).for_each(|n| act_as_kernel(&volume, &Op::Unlink(format!("/g{n}"))).unwrap());
    Volume::close(&volume);
    let requests = says.requests.load(Ordering::Relaxed) - before;
    assert!(requests < 80 && list(&others, Gfid::ROOT, false).is_empty(), "{requests} requests for 100 files");
}

#[test]
fn a_stream_of_deferred_writes_does_not_starve_a_caller_that_waits_for_all() {
    let (volume, says) = mount(&Servers::new(1), true);
    let ((gfid, create), is_settled) = (file(0), AtomicBool::new(false));
    volume.in_order(&[create], &[]).unwrap();
    *says.latency.lock().unwrap() = Duration::from_millis(50);
    let write = || drop(volume.call(&Fop::Write { gfid, offset: 0 }, b"abc").unwrap());
    (0..2000).for_each(|_| write());
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (0..50_000).inspect(|_| write()).any(|_| is_settled.load(Ordering::Relaxed)));
        volume.writeback.settle(&Caller::process(), &Needs::all()).unwrap();
        is_settled.store(true, Ordering::Relaxed);
        assert!(writer.join().unwrap(), "it waited until the writer had ended");
    });
}
