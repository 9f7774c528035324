//! A repair that ends after any call leaves no half-written copy that verifies, and the heal that follows spreads none.

use super::midway::{OBJECT, apply};
use super::stores::dir_store;
use super::*;
use crate::heal::copies::{CopyStep, Observation};
use crate::heal::healer::Absence;
use crate::heal::judge::judge;
use crate::heal::wire::Side;
use crate::store::DirStore;
use crate::store::seals::SealStore;
use brickraft_vocabulary::fop::Fop;
use std::collections::BTreeSet;
use std::fs;
use tempfile::TempDir;

const FILE: Gfid = Gfid([2; 16]);

/// Returns whether the work has ended within so many `calls`.
pub(super) fn run(work: &mut impl Work, [local, remote]: [&mut DirStore; 2], mut calls: usize) -> bool {
    let wire = work.task().wire().clone();
    wire.allow_messages();
    let mut may_call = || calls.checked_sub(1).map(|left| calls = left).is_some();
    loop {
        let mut is_cut = false;
        let step = work.step_or_defer(NOW, &mut |_, call| {
            is_cut |= !may_call();
            (!is_cut).then(|| execute(local, call))
        });
        if is_cut || step == Step::Finished {
            return !is_cut;
        }
        while let Some((id, side, message)) = wire.pop_message() {
            if !may_call() {
                return false;
            }
            let store = if side == Side::Local { &mut *local } else { &mut *remote };
            let result = SealStore::execute(store, &seals::decode(&message).expect("a call"));
            wire.put_answer(id, postcard::to_vec(&result).expect("plain data").into());
        }
        while let Some((id, call)) = work.poll_call() {
            work.on_return(id, execute(remote, &call));
        }
    }
}

/// Two bricks with a directory that has two names of a file.
fn intact_bricks() -> ([DirStore; 2], [TempDir; 2]) {
    let temp = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let (mut stores, (mode, uid, gid)) = (temp.each_ref().map(dir_store), (0o750, 0, 0));
    for store in &mut stores {
        store.enable();
        apply(store, 2, &Fop::MkDir { parent: Gfid::ROOT, name: "it".into(), gfid: OBJECT, mode, uid, gid });
        apply(store, 3, &Fop::Create { parent: OBJECT, name: "file".into(), gfid: FILE, mode, uid, gid, open: false });
        apply(store, 4, &Fop::SetXattr { gfid: FILE, name: "user.a".into(), value: "ok".into(), flags: 0 });
        apply(store, 5, &Fop::Link { gfid: FILE, parent: OBJECT, name: "link".into() });
        fs::write(store.path().join("it/file"), "data").expect("write");
    }
    (stores, temp)
}

/// The first has lost all of it.
fn bricks() -> ([DirStore; 2], [TempDir; 2]) {
    let (stores, temp) = intact_bricks();
    fs::remove_dir_all(stores[0].path().join("it")).expect("remove");
    fs::remove_file(stores[0].path().join(format!(".brickraft/index/02/02/{FILE}"))).expect("unlink");
    (stores, temp)
}

pub(super) fn observe([first, second]: &mut [DirStore; 2], gfid: Gfid) -> [Observation; 2] {
    let of = |stores: [&mut DirStore; 2]| {
        let mut step = CopyStep::observe(gfid, true);
        assert!(run(&mut step, stores, usize::MAX));
        step.observation().expect("an observation")
    };
    [of([second, first]), of([first, second])]
}

fn repair(stores: &mut [DirStore; 2], gfid: Gfid, calls: usize) -> bool {
    let copies = observe(stores, gfid);
    let verdict = judge(&copies.each_ref().map(|copy| copy.candidate(copy.value()))).expect("a winner");
    assert_eq!(copies[verdict.winner()].value(), copies[1].value(), "{copies:?}");
    run(&mut CopyStep::overwrite(Direction::Pull, gfid, &copies, verdict, 0), stores.each_mut(), calls)
}

fn without_changes(is_restart: bool) -> Absence {
    Absence { is_restart, changed: Some(BTreeSet::new()), ..Absence::default() }
}

fn heal(stores: &mut [DirStore; 2], absence: Absence, calls: usize) -> bool {
    let plan = HealPlan::objects([Gfid::ROOT, OBJECT, FILE]);
    run(&mut Healer::of_return(plan, Default::default(), RETURNING, absence), stores.each_mut(), calls)
}

#[test]
fn an_interrupted_repair_never_spoils_the_good_copy() {
    let restores: [fn(&mut [DirStore; 2], usize) -> bool; 2] =
        [|stores, calls| repair(stores, Gfid::ROOT, calls), |stores, calls| heal(stores, without_changes(false), calls)];
    for (restore, is_restart) in restores.into_iter().flat_map(|restore| [(restore, true), (restore, false)]) {
        for calls in 0.. {
            let (mut stores, _temp) = bricks();
            let good = [OBJECT, FILE].map(|gfid| observe(&mut stores, gfid)[1].value());
            let has_ended = restore(&mut stores, calls);
            assert!(heal(&mut stores, without_changes(is_restart), usize::MAX));
            for (gfid, good) in [OBJECT, FILE].into_iter().zip(&good) {
                let [ours, theirs] = observe(&mut stores, gfid);
                assert!(theirs.value() == *good && !theirs.is_damaged(), "after {calls} calls: {theirs:?}");
                assert!(ours.value() == *good || (!has_ended && !ours.evidence.is_verified()), "after {calls} calls: {ours:?}");
            }
            for gfid in [Gfid::ROOT, OBJECT, FILE] {
                assert!(repair(&mut stores, gfid, usize::MAX));
                let [ours, theirs] = observe(&mut stores, gfid);
                assert!(ours.value() == theirs.value() && ours.evidence.is_verified(), "after {calls} calls: {ours:?}");
            }
            if has_ended {
                assert!(calls > 10, "nothing was restored");
                break;
            }
        }
    }
}

#[test]
fn a_file_that_may_have_been_lost_with_its_directory_is_held_for_good() {
    let (mut stores, _temp) = bricks();
    assert!(heal(&mut stores, Absence { changed: Some([OBJECT, FILE].into()), ..Absence::default() }, usize::MAX));
    let held = fs::read_dir(stores[1].path().join(".brickraft/held/permanent")).expect("held objects");
    let contents: Vec<_> = held.map(|entry| fs::read(entry.expect("an entry").path()).expect("read")).collect();
    assert_eq!(contents, [b"data"]);
}

#[test]
fn an_end_that_an_interrupted_heal_has_not_filled_does_not_verify() {
    let heal = |stores: &mut [DirStore; 2], calls| {
        let plan = HealPlan { items: [(FILE, HealItem::default())].into(), ..HealPlan::default() };
        let absence = Absence { is_journaled: true, ..Absence::default() };
        run(&mut Healer::of_return(plan, Default::default(), RETURNING, absence), stores.each_mut(), calls)
    };
    for calls in 0.. {
        let (mut stores, _temp) = intact_bricks();
        fs::write(stores[1].path().join("it/file"), "d").expect("write");
        let has_ended = heal(&mut stores, calls);
        assert!(heal(&mut stores, usize::MAX));
        let [ours, theirs] = observe(&mut stores, FILE);
        assert!(if theirs.is_damaged() { !has_ended } else { ours.value() == theirs.value() }, "after {calls} calls: {theirs:?}");
        if has_ended {
            break;
        }
    }
}

#[test]
fn a_lost_file_comes_back_unreadable_if_only_its_bucket_is_known_to_have_changed() {
    let (mut stores, _temp) = intact_bricks();
    for name in ["it/file", "it/link", &format!(".brickraft/index/02/02/{FILE}")] {
        fs::remove_file(stores[0].path().join(name)).expect("unlink");
    }
    let (plan, absence) = (HealPlan::buckets([OBJECT.bucket(), FILE.bucket()]), Absence { is_journaled: true, ..Absence::default() });
    assert!(run(&mut Healer::of_return(plan, Default::default(), RETURNING, absence), stores.each_mut(), usize::MAX));
    assert!(observe(&mut stores, FILE).iter().all(|copy| copy.info.is_some() && copy.evidence.is_unreadable()));
}

#[test]
fn a_directory_verifies_again_once_a_damaged_name_in_it_is_corrected() {
    let (mut stores, _temp) = intact_bricks();
    fs::rename(stores[0].path().join("it"), stores[0].path().join("iu")).expect("rename");
    assert!(heal(&mut stores, without_changes(false), usize::MAX));
    assert!(stores.iter().all(|store| store.path().join("it/file").exists() && !store.path().join("iu").exists()));
    assert!(observe(&mut stores, Gfid::ROOT).iter().all(|copy| !copy.is_damaged()));
}
