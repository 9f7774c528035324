//! Random changes of one file, with full disks and power cuts. The simulator and the faulty-disk tester cover the repairs.

use super::calls::{BlockCall, Fix, Patch};
use super::layout::{REGION_BLOCKS, blocks_of_region};
use super::*;
use crate::heal::blocks::{Reconciled, Reconciler};
use crate::heal::request::Request;
use crate::heal::{Direction, HealCall, HealPlan, HealResult, HealStore, Healer, Side, Step, Work};
use crate::store::{BrickMeta, DirStore, SimStore};
use brickraft_vocabulary::checksum::{NO_SUM, SUM_OF_ZEROS, matches};
use brickraft_vocabulary::fop::{Bucket, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, SetAttr, TimeSpec};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const REGION_BYTES: u64 = REGION_BLOCKS * BLOCK_BYTES;

struct Brick<S> {
    store: S,
    checksums: Checksums,
    gfid: Gfid,
}

impl<S: Disk> Brick<S> {
    fn new(mut store: S) -> Self {
        let (gfid, mut checksums) = (Gfid::in_bucket(Bucket(0), [7; 14]), Checksums::load(&mut store));
        checksums.enable(&mut store);
        store.heal_make(gfid, FileKind::File, 0, None).and_then(|()| store.heal_link(Gfid::ROOT, b"file", gfid)).unwrap();
        let mut brick = Self { store, checksums, gfid };
        brick.run(DataOp::SyncAll);
        brick
    }

    fn run(&mut self, op: DataOp) {
        let mut done = Vec::new();
        self.checksums.submit(&mut self.store, 1, op);
        while done.is_empty() {
            self.checksums.reap(&mut self.store, &mut done);
        }
    }

    fn write(&mut self, offset: u64, data: Vec<u8>) {
        self.run(DataOp::Write { gfid: self.gfid, offset, data: data.into(), time: TimeSpec::default() });
    }

    fn end_generation(&mut self, is_final: bool) {
        assert!(self.checksums.begin_sync(is_final));
        self.run(DataOp::SyncAll);
        self.checksums.end_sync(&mut self.store, is_final, true).unwrap();
    }

    /// Near the start, near the most that a header covers, or at the boundary of a region. `places` says how many of these.
    fn step(&mut self, rng: &mut SmallRng, places: usize) {
        let mut place =
            || [0, 120_000, REGION_BYTES - 9000, 3 * REGION_BYTES - 9000][rng.random_range(0..places)] + rng.random_range(0..18) * 1024;
        let (gfid, offset, other) = (self.gfid, place(), place());
        let fop = match rng.random_range(0..12) {
            0..=4 => return self.write(offset, vec![rng.random(); rng.random_range(1..12_000)]),
            5 | 6 => return self.end_generation(rng.random_bool(0.5)),
            7 => return self.run(DataOp::Fsync { gfid, data_only: true }),
            8 => Fop::SetAttr { gfid, set: SetAttr { size: Some(offset * u64::from(rng.random_bool(0.8))), ..SetAttr::default() } },
            9 => Fop::Fallocate { gfid, offset, len: 5000, mode: 0 },
            _ => Fop::Fallocate { gfid, offset, len: offset.abs_diff(other) + 1, mode: FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE },
        };
        let _ = self.checksums.apply(&mut self.store, &fop, &OpCtx::default(), &[]);
    }

    /// The blocks whose checksums do not fit.
    fn differences(&mut self) -> Vec<(u64, Block)> {
        let ((mut file, _), mut found, mut next) = (self.checksums.file(&mut self.store, self.gfid).unwrap(), Vec::new(), 0);
        assert_eq!(file.wrong_size(), None);
        while let Some(number) = file.next_block(next).unwrap() {
            let block = file.compute(number..number + 1).and_then(|actual| file.compare(number, &actual)).unwrap()[0];
            found.extend((!block.has_sum_for(block.actual)).then_some((number, block)));
            next = number + 1;
        }
        found
    }

    /// As the only copy does after a crash.
    fn settle(&mut self) {
        let patches = self.differences().into_iter().map(|(block, checked)| Patch { block, checked, sum: checked.actual, data: None });
        let finish = (0..4).map(|region| Fix::Finish { blocks: blocks_of_region(region), is_lost: false, has_conflict: false });
        for fix in [Fix::Patch(patches.collect())].into_iter().chain(finish) {
            HealExecutor { checksums: &mut self.checksums, store: &mut self.store }
                .execute(&Request::Blocks(self.gfid, BlockCall::Fix(fix)).encode())
                .unwrap();
        }
        assert_eq!(self.differences(), []);
    }

    fn keeps_all_sums(&mut self) {
        let mut rng = SmallRng::seed_from_u64(1);
        for step in 0..400 {
            self.step(&mut rng, 1 + step / 100);
            assert_eq!(self.differences(), [], "step {step}");
        }
    }
}

fn simulated() -> Brick<SimStore> {
    Brick::new(SimStore::new(BrickMeta::default()))
}

impl Brick<SimStore> {
    fn power_cut(&mut self, rng: &mut SmallRng) {
        self.store.cut_power(rng);
        self.checksums = Checksums::load(&mut self.store);
        self.checksums.enable(&mut self.store);
    }

    fn execute(&mut self, call: &HealCall) -> HealResult {
        HealExecutor { checksums: &mut self.checksums, store: &mut self.store }.execute(call)
    }

    fn states(&mut self) -> Vec<BlockState> {
        self.differences().into_iter().map(|(_, block)| block.state).collect()
    }
}

#[test]
fn every_change_keeps_the_checksums_in_memory() {
    simulated().keeps_all_sums();
}

#[test]
#[ignore = "needs root"]
fn every_change_keeps_the_checksums_on_a_disk_and_a_deletion_removes_them() {
    let dir = tempfile::tempdir().unwrap();
    let mut brick = Brick::new(DirStore::create(dir.path(), BrickMeta::default()).and_then(|()| DirStore::open(dir.path())).unwrap());
    brick.keeps_all_sums();
    brick.write(REGION_BYTES, vec![1]);
    assert!(!brick.store.read_companion(brick.gfid, 0, 8).unwrap().is_empty());
    brick.checksums.apply(&mut brick.store, &Fop::Unlink { parent: Gfid::ROOT, name: "file".into() }, &OpCtx::default(), &[]).unwrap();
    assert!(brick.store.read_companion(brick.gfid, 0, 8).unwrap().is_empty());
}

#[test]
fn a_write_of_a_heal_does_not_confirm_a_wrong_size() {
    for size in [5000, 70_000] {
        let mut brick = simulated();
        brick.write(0, vec![1; 9000]);
        let Brick { store, checksums, gfid } = &mut brick;
        store.heal_truncate(*gfid, size).unwrap();
        let write = HealCall::Write { gfid: *gfid, hole: None, extents: vec![(0, vec![2; 4096].into())] };
        HealExecutor { checksums, store }.execute(&write).unwrap();
        assert_eq!(checksums.wrong_size(store, *gfid), Some(9000), "{size}");
    }
}

#[test]
fn a_heal_does_not_rewrite_the_copy_that_it_has_repaired_its_source_from() {
    let [mut source, mut target] = [simulated(), simulated()];
    source.write(0, vec![1; 9000]);
    target.write(0, vec![1; 9000]);
    source.store.damage_flip(source.gfid, 5000, 0).unwrap();
    let mut healer = Healer::new(Direction::Push, HealPlan::objects([source.gfid]));
    while healer.step(Time(1), &mut |call| source.execute(call)) != Step::Finished {
        while let Some((id, call)) = healer.poll_call() {
            assert!(!matches!(call, HealCall::Write { .. }));
            healer.on_return(id, target.execute(&call));
        }
    }
    assert_eq!((healer.finished(), source.states()), (Some(Ok(())), vec![]));
}

#[test]
fn a_doubtful_copy_that_is_shorter_than_the_other_counts_as_compared_and_stays_in_doubt() {
    let [mut ours, mut theirs] = [simulated(), simulated()];
    ours.write(0, vec![1; 100]);
    ours.run(DataOp::SyncAll);
    ours.power_cut(&mut SmallRng::seed_from_u64(1));
    ours.store.heal_truncate(ours.gfid, 50).unwrap();
    theirs.write(0, vec![1; 100]);
    let mut work = Reconciler::new(ours.gfid, Side::Remote, Reconciled::new(0..1));
    while work.step(Time(1), &mut |call| ours.execute(call)) != Step::Finished {
        while let Some((id, call)) = work.poll_call() {
            work.on_return(id, theirs.execute(&call));
        }
    }
    assert!(work.outcome().is_some_and(|state| state.is_done() && !state.has_conflict));
    assert_eq!(ours.states(), [BlockState::Doubtful]);
}

#[test]
fn a_last_block_that_a_punch_only_zeroes_is_still_verified() {
    let mut brick = simulated();
    brick.write(0, vec![1; 51]);
    let punch = Fop::Fallocate { gfid: brick.gfid, offset: 0, len: 2000, mode: FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE };
    brick.checksums.apply(&mut brick.store, &punch, &OpCtx::default(), &[]).unwrap();
    brick.store.damage_flip(brick.gfid, 0, 2).unwrap();
    assert_eq!(brick.states(), [BlockState::Bad]);
}

#[test]
fn zeros_without_a_checksum_get_one_unless_they_are_a_hole() {
    let mut brick = simulated();
    brick.store.heal_write(brick.gfid, 2 * BLOCK_BYTES, &vec![0; BLOCK_BYTES as usize].into()).unwrap();
    let mut reconciler = Reconciler::new(brick.gfid, Side::Local, Reconciled::new(0..3));
    let mut executor = HealExecutor { checksums: &mut brick.checksums, store: &mut brick.store };
    while reconciler.step(Time::default(), &mut |call| executor.execute(call)) == Step::More {}
    let sums = brick.checksums.sums_for_read(&mut brick.store, brick.gfid, 0, 3 * BLOCK_BYTES as usize);
    assert_eq!(sums, Ok(Some(vec![NO_SUM, NO_SUM, SUM_OF_ZEROS])));
}

#[test]
fn neither_a_power_cut_nor_a_full_disk_makes_a_block_bad() {
    for seed in 0..if std::env::var_os("BRICKRAFT_SOAK").is_some() { 3000 } else { 150 } {
        let (mut brick, rng) = (simulated(), &mut SmallRng::seed_from_u64(seed));
        for step in 0..60 {
            brick.store.set_full(rng.random_bool(0.1));
            brick.step(rng, 1 + seed as usize % 4);
            brick.store.set_full(false);
            if rng.random_bool(0.15) {
                brick.power_cut(rng);
            }
            assert!(!brick.states().contains(&BlockState::Bad), "seed {seed}, step {step}: {:?}", brick.differences());
            if rng.random_bool(0.2) {
                brick.settle();
            }
        }
    }
}

#[test]
fn a_crash_leaves_only_the_busy_region_in_doubt() {
    let mut brick = simulated();
    brick.write(0, vec![1; 100]);
    for _ in 0..2 {
        brick.write(REGION_BYTES, vec![2; 100]);
        brick.end_generation(false);
    }
    brick.power_cut(&mut SmallRng::seed_from_u64(0));
    [0, REGION_BYTES].into_iter().for_each(|offset| brick.store.damage_flip(brick.gfid, offset, 0).unwrap());
    assert_eq!(brick.states(), [BlockState::Bad, BlockState::Doubtful]);
}

#[test]
fn damage_fails_any_read_of_its_block_until_that_is_overwritten_whole() {
    let mut brick = simulated();
    let is_readable = |Brick { store, checksums, gfid }: &mut Brick<SimStore>, offset, len| {
        matches(
            offset,
            &store.read_content(*gfid, offset, len).unwrap(),
            &checksums.sums_for_read(store, *gfid, offset, len).unwrap().unwrap(),
        )
    };
    brick.write(0, vec![1; 10_000]);
    brick.store.damage_flip(brick.gfid, 5000, 0).unwrap();
    brick.write(6000, vec![2; 10]);
    assert_eq!(
        [(7, 4089), (7, 4090), (6000, 10), (8192, 1808)].map(|(at, len)| is_readable(&mut brick, at, len)),
        [true, false, false, true]
    );
    brick.write(4000, vec![3; 5000]);
    brick.store.cut_next_write(3000);
    brick.write(10_000, vec![4; 9000]);
    assert!(is_readable(&mut brick, 0, 13_000) && brick.states().is_empty());
}
