//! Prefetching on a file system that was just mounted, and so has nothing cached.

use super::power::Disk;
use super::*;
use crate::heal::{HealCall, execute};
use crate::store::dir::namespace::index::place_path;
use crate::store::dir::prefetch::Prefetcher;
use crate::store::dir::sys;
use std::sync::{Arc, mpsc};

const FILES: u8 = 40;

fn dir(n: u8) -> Gfid {
    Gfid::in_bucket(Bucket(u16::from(n) << 8), [0xff; 14])
}

fn file(dir: u8, n: u8) -> Gfid {
    Gfid::in_bucket(Bucket(u16::from(dir) << 8), [n; 14])
}

/// Directories 1 to `dirs`, each with a directory and files in it.
fn fill(store: &mut DirStore, dirs: u8) {
    let (mode, uid, gid, ctx) = (0o755, 0, 0, OpCtx::default());
    for d in 1..=dirs {
        store.apply(&Fop::MkDir { parent: Gfid::ROOT, name: format!("d{d}").into(), gfid: dir(d + 100), mode, uid, gid }, &ctx).unwrap();
        store.apply(&Fop::MkDir { parent: dir(d + 100), name: "in".into(), gfid: dir(d), mode, uid, gid }, &ctx).unwrap();
        for n in 1..=FILES {
            let create = Fop::Create { parent: dir(d), name: format!("f{n}").into(), gfid: file(d, n), mode, uid, gid, open: false };
            store.apply(&create, &ctx).unwrap();
        }
        store.heal_write(file(d, 1), 0, &vec![7; 1 << 18].into()).unwrap();
    }
}

pub(super) fn wait(store: &mut DirStore, token: u64) {
    let mut done = Vec::new();
    while done.is_empty() {
        let mut ready = [rustix::event::PollFd::new(store, rustix::event::PollFlags::IN)];
        assert_ne!(rustix::event::poll(&mut ready, Some(&rustix::event::Timespec { tv_sec: 60, tv_nsec: 0 })), Ok(0), "never ready");
        store.reap(&mut done);
    }
    assert_eq!(done, [(token, DataDone::Synced(Ok(())))]);
}

/// Bytes that this thread has read from disks.
fn read_bytes() -> u64 {
    let io = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    io.lines().find_map(|line| line.strip_prefix("read_bytes: ")).unwrap().parse().unwrap()
}

#[test]
#[ignore = "needs root"]
fn after_a_prefetch_an_operation_reads_nothing_from_the_disk() {
    let disk = Disk::new();
    let path = PathBuf::from(disk.at("disk/brick"));
    DirStore::create(&path, conformance::meta()).unwrap();
    let mut store = open(&path);
    fill(&mut store, 11);
    // Opening a brick reads its dirty buckets.
    store.reset_dirty(&BucketSet::new()).unwrap();
    drop(store);
    disk.unmount();
    disk.mount();
    let mut store = open(&path);
    let before = read_bytes();
    store.query(&Fop::GetAttr { gfid: file(8, FILES) }).unwrap();
    assert!(read_bytes() > before, "without a prefetch the thread reads");

    let fops = [
        Fop::Lookup { parent: dir(1), name: "f20".into() },
        Fop::Open { gfid: file(2, 20), flags: 0 },
        Fop::ReadDir { gfid: dir(3), cookie: 0, bytes: 1 << 16, plus: true },
        // The second of each pair is in a directory that the first has shown.
        Fop::ReadDir { gfid: dir(109), cookie: 0, bytes: 1 << 16, plus: true },
        Fop::ReadDir { gfid: dir(9), cookie: 0, bytes: 1 << 16, plus: true },
        Fop::Lookup { parent: dir(110), name: "in".into() },
        Fop::Lookup { parent: dir(10), name: "f20".into() },
    ];
    let calls = [
        HealCall::Objects { bucket: dir(4).bucket(), after: None, max: 100 },
        HealCall::Entries { dir: dir(5), cookie: 0, max: 100 },
        HealCall::Sums { gfid: file(6, 1), offset: 0, end: u64::MAX },
        HealCall::Stat { gfids: vec![dir(7), file(7, 20)] },
    ];
    let write = Access::Write { gfid: file(11, 1), offset: Some(100_000), len: 10 };
    for access in fops.iter().map(Access::Fop).chain(calls.iter().map(Access::Heal)).chain([write]) {
        // Forgets how fast the disk is.
        store.prefetcher = Prefetcher::new(store.index.root()).unwrap();
        let before = read_bytes();
        assert!(store.prefetch(1, access), "{access:?}");
        wait(&mut store, 1);
        match access {
            Access::Fop(fop) => drop(store.query(fop).unwrap()),
            Access::Heal(call) => drop(execute(&mut store, call).unwrap()),
            // Its checksum needs the rest of the block.
            Access::Write { gfid, offset, .. } => drop(sys::read_up_to(&store.file(gfid).unwrap(), offset.unwrap(), 1).unwrap()),
        }
        assert_eq!(read_bytes(), before, "{access:?}");
    }
    assert_eq!(store.pending(), 0);
}

#[test]
#[ignore = "needs root"]
fn a_warm_brick_stops_prefetching() {
    let mut b = new();
    let store = b.store();
    fill(store, 1);
    assert!(!store.prefetch(1, Access::Fop(&Fop::GetAttr { gfid: file(1, 1) })));
    let list = Fop::ReadDir { gfid: dir(1), cookie: 0, bytes: 1, plus: false };
    assert!(store.prefetch(1, Access::Fop(&list)), "nothing is known of a brick that was just opened");
    wait(store, 1);
    let mut prefetches = 0;
    while store.prefetch(1, Access::Fop(&list)) {
        wait(store, 1);
        prefetches += 1;
        assert!(prefetches < 10_000);
    }
    store.prefetcher.measure_listing(|| std::thread::sleep(std::time::Duration::from_millis(50)));
    assert!(store.prefetch(1, Access::Fop(&list)), "an operation had to sleep");
}

#[test]
#[ignore = "needs root"]
fn a_hung_worker_holds_up_neither_other_prefetches_nor_closing_the_brick() {
    let mut b = new();
    let (_end, hang) = mpsc::channel::<()>();
    let (started, start) = mpsc::channel();
    assert!(b.store().queue.spawn_prefetch(move || {
        let _ = (started.send(()), hang.recv());
        Job::History { token: 1, counter: 0 }
    }));
    start.recv().unwrap();
    assert!(b.store().prefetch(2, Access::Fop(&Fop::GetAttr { gfid: file(1, 1) })));
    wait(b.store(), 2);
    b.reopen();
}

#[test]
#[ignore = "needs root"]
fn writes_to_clean_buckets_wait_for_the_bitmap_on_the_ring() {
    let mut b = new();
    let store = b.store();
    fill(store, 3);
    store.reset_dirty(&BucketSet::new()).unwrap();
    for d in 1..=3 {
        store.submit(d.into(), crate::store::DataOp::Write { gfid: file(d, 2), offset: 0, data: "new".into(), time: TimeSpec::default() });
        assert!(store.dirty().is_empty() && store.heal_read(file(d, 2), 0, 3).unwrap().is_empty(), "no data before its bit");
    }
    // A checkpoint overwrites the bit that is on its way.
    store.reset_dirty(&BucketSet::new()).unwrap();
    let mut done = Vec::new();
    while store.pending() > 0 {
        store.reap(&mut done);
    }
    assert!(done.len() == 3 && done.iter().all(|(_, done)| matches!(done, DataDone::Write(Ok(_)))), "{done:?}");
    b.reopen();
    assert_eq!(b.store().dirty(), &(1..=3).map(|d| dir(d).bucket()).collect());
}

#[test]
#[ignore = "needs root"]
fn a_walk_needs_no_index_but_a_heal_finds_it_damaged() {
    let mut b = new();
    fill(b.store(), 1);
    b.reopen();
    let private = Arc::clone(b.store().index.private());
    let store = b.store();
    let list = |gfid| Fop::ReadDir { gfid, cookie: 0, bytes: 1 << 16, plus: true };
    store.index.forget_all();
    sys::unlink(&private, &place_path(dir(1))).unwrap();
    assert_eq!(store.query(&list(dir(1))), Err(Errno::ENOENT));
    for shows_it in [list(dir(101)), Fop::Lookup { parent: dir(101), name: "in".into() }] {
        store.query(&shows_it).unwrap();
        assert!(matches!(store.query(&list(dir(1))), Ok(Reply::Entries { entries, .. }) if entries.len() == FILES.into()));
        assert_eq!(store.heal_stat(dir(1)).err(), Some(Errno::ENOENT));
        assert_eq!(store.query(&Fop::GetAttr { gfid: dir(1) }), Err(Errno::ENOENT), "the check with a second brick sees it too");
    }
}
