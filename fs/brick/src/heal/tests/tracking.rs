//! What size and mtime do not show: changes of content under a signature, and disk space.

use super::stores::{assert_same, dir_store, heal_with};
use super::*;
use crate::heal::scrub::{Next, Pace, Patrol};
use crate::store::{BrickMeta, BrickStore, DataDone, DataOp, DirStore, OpCtx, SimStore, extents};
use brickraft_vocabulary::fop::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, Fop, SetAttr, TimeSpec};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::time::Duration;

/// In bucket 1.
const FILE: Gfid = Gfid([0, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1]);
/// Every change is made at this time, so no mtime ever moves.
const TIME: TimeSpec = TimeSpec { sec: 1000, nsec: 0 };
const SIZE: usize = 20_000;

fn apply(store: &mut impl BrickStore, fop: &Fop) {
    store.apply(fop, &OpCtx { time: TIME }).unwrap_or_else(|e| panic!("{fop:?}: {e}"));
}

fn create(store: &mut impl BrickStore, name: &str, gfid: Gfid) {
    apply(store, &Fop::Create { parent: Gfid::ROOT, name: name.to_owned().into(), gfid, mode: 0o644, uid: 0, gid: 0, open: false });
}

fn write(store: &mut impl BrickStore, offset: u64, data: Vec<u8>) {
    store.submit(1, DataOp::Write { gfid: FILE, offset, data: data.into(), time: TIME });
    let mut done = Vec::new();
    while done.is_empty() {
        store.reap(&mut done);
    }
    assert!(matches!(done[0].1, DataDone::Write(Ok(_))), "{done:?}");
}

fn truncate(store: &mut impl BrickStore, size: u64) {
    apply(store, &Fop::SetAttr { gfid: FILE, set: SetAttr { size: Some(size), ..SetAttr::default() } });
}

const CHANGES: usize = 7;

/// Changes the file's content, and leaves its size and mtime as they were.
fn change(store: &mut impl BrickStore, how: usize) {
    match how {
        0 => write(store, 5, vec![2; 10]),
        1 => write(store, 0, vec![3; SIZE]),
        2 => [10, SIZE as u64].into_iter().for_each(|size| truncate(store, size)),
        3 => [0, SIZE as u64].into_iter().for_each(|size| truncate(store, size)),
        4 => apply(store, &Fop::Fallocate { gfid: FILE, offset: 0, len: 10, mode: FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE }),
        5 => apply(store, &Fop::Fallocate { gfid: FILE, offset: 0, len: 10, mode: FALLOC_ZERO_RANGE }),
        _ => {
            execute(store, &HealCall::Write { gfid: FILE, hole: None, extents: vec![(0, Bytes::from_static(b"healed"))] }).unwrap();
            apply(store, &Fop::SetAttr { gfid: FILE, set: SetAttr { mtime: Some(TIME), ..SetAttr::default() } });
        }
    }
}

/// Lets a new patrol read the file, runs `meanwhile`, and reports `sum`. True: the file counts as damaged.
fn patrol<S: BrickStore>(store: &mut S, sum: u128, meanwhile: impl FnOnce(&mut S)) -> bool {
    let (mut patrol, pace) = (Patrol::new(0), Pace { rest: Duration::ZERO, every: Duration::from_secs(100) });
    let job = loop {
        if let Next::File(job) = patrol.next(store, NOW, TimeSpec { sec: 1 << 40, nsec: 0 }, pace) {
            break job;
        }
    };
    meanwhile(store);
    patrol.done(store, NOW, &job, Ok((sum, SIZE as u64)))
}

fn signatures_follow_changes(store: &mut impl BrickStore) {
    create(store, "file", FILE);
    write(store, 0, vec![1; SIZE]);
    for how in 0..CHANGES {
        assert!(!patrol(store, 1, |_| {}) && patrol(store, 2, |_| {}), "signed, and then rot is found");
        assert!(!patrol(store, 2, |store| change(store, how)), "change {how} while the file was verified is no rot");
        assert_eq!(store.heal_signature(FILE), Ok(None), "change {how}");
        patrol(store, 1, |store| change(store, how));
        assert_eq!(store.heal_signature(FILE), Ok(None), "change {how} while the file was summed");

        execute(store, &HealCall::Sums { gfid: FILE, offset: 0, end: u64::MAX }).unwrap();
        let sign = HealCall::Sign { gfid: FILE, signature: Signature { sum: 1, size: SIZE as u64, mtime: TIME } };
        assert_eq!(execute(store, &sign), Ok(HealReturn::Done));
        change(store, how);
        assert_eq!(execute(store, &sign), Err(Errno::ESTALE), "change {how} during a comparison");
    }
    // With its old signature, a directory that lost the new name would win against a whole copy.
    store.heal_set_signature(Gfid::ROOT, Some(b"signed")).unwrap();
    create(store, "other", gfid(1, 2));
    assert_eq!(store.heal_signature(Gfid::ROOT), Ok(None));
}

#[test]
#[ignore = "needs root"]
fn a_change_that_keeps_size_and_mtime_is_not_taken_for_bit_rot() {
    signatures_follow_changes(&mut SimStore::new(BrickMeta::default()));
    signatures_follow_changes(&mut dir_store(&tempfile::tempdir().unwrap()));
}

fn space(store: &mut DirStore) -> extents::Ranges {
    extents::allocated(&store.file(FILE).unwrap(), 0, u64::MAX).unwrap()
}

fn random_changes(store: &mut DirStore, rng: &mut SmallRng, bytes_max: u64) {
    for _ in 0..rng.random_range(1..10) {
        let (offset, len) = (rng.random_range(0..bytes_max), rng.random_range(1..bytes_max / 4));
        match rng.random_range(0..7) {
            0 => write(store, offset, vec![rng.random_range(0..2); len as usize]),
            1 => truncate(store, offset),
            n => {
                let modes = [0, FALLOC_KEEP_SIZE, FALLOC_KEEP_SIZE, FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE];
                apply(store, &Fop::Fallocate { gfid: FILE, offset, len, mode: modes[n - 2] });
            }
        }
    }
}

fn heal_and_compare(source: &mut DirStore, target: &mut DirStore, seed: u64) {
    let mut heal = || heal_with(Healer::new(Direction::Push, buckets()), source, target, usize::MAX).unwrap();
    assert_eq!(heal().0, Ok(()), "seed {seed}");
    assert_eq!(heal().1.objects_healed, 0, "seed {seed}: a second heal has nothing to do");
    assert_eq!(space(source), space(target), "seed {seed}");
}

#[test]
#[ignore = "needs root"]
fn reservations_and_holes_arrive_as_they_were() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [mut source, mut target] = dirs.each_ref().map(dir_store);
    for seed in 0..repeats(60) {
        let mut rng = SmallRng::seed_from_u64(seed);
        // A new file is copied in one call if it is small.
        let bytes_max = if seed % 4 == 0 { 2 << 20 } else { 400_000 };
        create(&mut source, "file", FILE);
        random_changes(&mut source, &mut rng, bytes_max);
        heal_and_compare(&mut source, &mut target, seed);
        random_changes(&mut source, &mut rng, bytes_max);
        random_changes(&mut target, &mut rng, bytes_max);
        heal_and_compare(&mut source, &mut target, seed);
        if bytes_max < 1 << 20 {
            assert_same(&mut source, &mut target, seed);
        }
        for store in [&mut source, &mut target] {
            apply(store, &Fop::Unlink { parent: Gfid::ROOT, name: "file".into() });
        }
    }
    // More extents than one answer holds.
    create(&mut source, "file", FILE);
    for n in 0..700 {
        apply(&mut source, &Fop::Fallocate { gfid: FILE, offset: n * 8192, len: 4096, mode: 0 });
    }
    heal_and_compare(&mut source, &mut target, 0);
    assert_eq!(space(&mut target).len(), 700);
}
