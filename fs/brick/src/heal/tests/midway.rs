//! Damage to the source between any two calls of a heal never ends up under a valid seal.

use super::stores::dir_store;
use super::*;
use crate::heal::healer::Absence;
use crate::heal::wire::Side;
use crate::store::seals::{SealCall, SealReturn, SealStore, Stamp};
use crate::store::{BrickStore, DirStore, OpCtx, XATTR_GFID};
use brickraft_vocabulary::fop::{Fop, SetAttr, TimeSpec};
use rustix::fs::{Mode, XattrFlags};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

pub const OBJECT: Gfid = Gfid([1; 16]);

pub fn apply(store: &mut DirStore, seq: u64, fop: &Fop) {
    *store.stamp() = Stamp::Operation(seq);
    store.apply(fop, &OpCtx { time: TimeSpec { sec: seq.cast_signed(), nsec: 0 } }).expect("a change");
    *store.stamp() = Stamp::Unknown;
}

/// Heals `OBJECT`, and runs `damage` before the source's call with the number `at`. Returns whether there were so many.
fn heal(source: &mut DirStore, target: &mut DirStore, at: usize, damage: impl Fn()) -> bool {
    run(Healer::guarded(Direction::Push, HealPlan::objects([OBJECT]), Loss::Restore), [source, target], at, damage)
}

fn run(mut healer: Healer, [source, target]: [&mut DirStore; 2], at: usize, damage: impl Fn()) -> bool {
    let (wire, mut calls) = (healer.task().wire().clone(), 0);
    wire.allow_messages();
    let mut count = || {
        (calls == at).then(&damage);
        calls += 1;
    };
    loop {
        let step = healer.step(NOW, &mut |call| {
            count();
            execute(source, call)
        });
        if step == Step::Finished {
            return calls > at;
        }
        while let Some((id, side, message)) = wire.pop_message() {
            (side == Side::Local).then(&mut count);
            let store = if side == Side::Local { &mut *source } else { &mut *target };
            let result = SealStore::execute(store, &seals::decode(&message).expect("a call"));
            wire.put_answer(id, postcard::to_vec(&result).expect("plain data").into());
        }
        while let Some((id, call)) = healer.poll_call() {
            healer.on_return(id, execute(target, &call));
        }
    }
}

fn is_verified(store: &mut DirStore) -> bool {
    matches!(SealStore::execute(store, &SealCall::Inspect { gfid: OBJECT, lists: false }), Ok(SealReturn::Evidence(found)) if found.is_verified())
}

#[test]
fn damage_in_the_middle_of_a_heal_is_never_sealed_as_right() {
    let (parent, name, gfid, mode, uid, gid) = (Gfid::ROOT, Bytes::from("it"), OBJECT, 0o700, 0, 0);
    let creations =
        [Fop::MkDir { parent, name: name.clone(), gfid, mode, uid, gid }, Fop::Create { parent, name, gfid, mode, uid, gid, open: false }];
    let damages: [fn(&Path); 2] = [
        |path| rustix::fs::chmod(path, Mode::RWXO).expect("chmod"),
        |path| rustix::fs::setxattr(path, "user.a", b"bad", XattrFlags::empty()).expect("setxattr"),
    ];
    for (creation, damage) in creations.iter().flat_map(|creation| damages.map(|damage| (creation, damage))) {
        for at in 0.. {
            let temp = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
            let [mut source, mut target] = temp.each_ref().map(dir_store);
            for store in [&mut source, &mut target] {
                store.enable();
                apply(store, 2, creation);
                apply(store, 3, &Fop::SetXattr { gfid, name: "user.a".into(), value: "ok".into(), flags: 0 });
            }
            apply(&mut source, 4, &Fop::SetAttr { gfid, set: SetAttr { mtime: Some(TimeSpec::default()), ..SetAttr::default() } });
            let path = source.path().join("it");
            if !heal(&mut source, &mut target, at, || damage(&path)) {
                assert!(at > 2, "the heal has compared nothing");
                break;
            }
            let is_right = |store: &mut DirStore| {
                store.heal_stat(gfid).expect("stat").0.mode == mode && store.heal_xattrs(gfid).expect("list")[0].1 == "ok"
            };
            assert!([&mut source, &mut target].into_iter().all(|store| is_right(store) || !is_verified(store)), "{creation:?}, call {at}");
        }
    }
}

#[test]
fn a_directory_that_leaves_the_index_in_the_middle_of_a_heal_is_healed_all_the_same() {
    let (parent, mode, uid, gid) = (Gfid::ROOT, 0o700, 0, 0);
    let new = Fop::Create { parent: OBJECT, name: "new".into(), gfid: Gfid([2; 16]), mode, uid, gid, open: false };
    for at in 0.. {
        let temp = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let [mut source, mut target] = temp.each_ref().map(dir_store);
        for store in [&mut source, &mut target] {
            store.enable();
            apply(store, 2, &Fop::MkDir { parent, name: "it".into(), gfid: OBJECT, mode, uid, gid });
        }
        apply(&mut source, 3, &new);
        let place = source.path().join(format!(".brickraft/index/01/01/{OBJECT}.dir"));
        let is_damaged = heal(&mut source, &mut target, at, || std::fs::remove_file(&place).expect("unlink"));
        assert!(target.path().join("it/new").exists(), "call {at}");
        if !is_damaged {
            return assert!(at > 2, "the heal has compared nothing");
        }
    }
}

#[test]
fn the_new_copy_of_a_damaged_object_does_not_verify() {
    let (parent, name, gfid, mode, uid, gid) = (Gfid::ROOT, Bytes::from("it"), OBJECT, 0o750, 0, 0);
    for creation in
        [Fop::MkDir { parent, name: name.clone(), gfid, mode, uid, gid }, Fop::Create { parent, name, gfid, mode, uid, gid, open: false }]
    {
        let temp = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let [mut source, mut target] = temp.each_ref().map(dir_store);
        [&mut source, &mut target].into_iter().for_each(SealStore::enable);
        apply(&mut source, 2, &creation);
        rustix::fs::chmod(source.path().join("it"), Mode::RWXO).expect("chmod");
        // As between bricks in sync, where it is created for its directory's names.
        run(Healer::new(Direction::Push, HealPlan::objects([parent])), [&mut source, &mut target], usize::MAX, || ());
        assert!(target.path().join("it").exists() && !is_verified(&mut target), "{creation:?}");
    }
}

#[test]
fn a_name_that_is_restored_does_not_hide_the_loss_of_another() {
    let (parent, file, mode, uid, gid) = (Gfid::ROOT, Gfid([2; 16]), 0o700, 0, 0);
    let plans = [HealPlan::objects([OBJECT]), HealPlan::objects([OBJECT, file]), HealPlan::objects([parent, OBJECT, file])];
    for plan in plans {
        for at in 0.. {
            let temp = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
            let [mut source, mut target] = temp.each_ref().map(dir_store);
            for store in [&mut source, &mut target] {
                store.enable();
                apply(store, 2, &Fop::MkDir { parent, name: "it".into(), gfid: OBJECT, mode, uid, gid });
                apply(store, 3, &Fop::Create { parent, name: "file".into(), gfid: file, mode, uid, gid, open: false });
            }
            // The index shows the loss of the directory, and only the seal that of the file.
            let brick = source.path().to_owned();
            let damage = || {
                std::fs::remove_dir(brick.join("it")).expect("rmdir");
                for path in ["file", &format!(".brickraft/index/02/02/{file}")] {
                    std::fs::remove_file(brick.join(path)).expect("unlink");
                }
            };
            let healer = |plan: &HealPlan| Healer::guarded(Direction::Push, plan.clone(), Loss::Restore);
            if !run(healer(&plan), [&mut source, &mut target], at, damage) {
                assert!(at > 2, "the heal has compared nothing");
                break;
            }
            run(healer(&HealPlan::objects([parent, OBJECT, file])), [&mut source, &mut target], usize::MAX, || ());
            let has_both = |store: &DirStore| ["it", "file"].iter().all(|name| store.path().join(name).exists());
            assert!(has_both(&source) && has_both(&target), "{plan:?}, call {at}");
        }
    }
}

#[test]
fn a_restarted_source_learns_from_a_heal_that_its_directory_has_lost_a_write() {
    let temp = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let [mut source, mut target] = temp.each_ref().map(dir_store);
    let (top, mut record, mut len) = (source.path().to_owned(), [0; 128], 0);
    for store in [&mut target, &mut source] {
        store.enable();
        apply(store, 2, &Fop::MkDir { parent: Gfid::ROOT, name: "it".into(), gfid: OBJECT, mode: 0o777, uid: 0, gid: 0 });
        len = rustix::fs::getxattr(store.path().join("it"), XATTR_GFID, &mut record).expect("getxattr");
        apply(store, 3, &Fop::SetAttr { gfid: OBJECT, set: SetAttr { mode: Some(0o700), ..SetAttr::default() } });
    }
    drop(source);
    rustix::fs::chmod(top.join("it"), Mode::from_raw_mode(0o777)).expect("chmod");
    rustix::fs::setxattr(top.join("it"), XATTR_GFID, &record[..len], XattrFlags::empty()).expect("setxattr");
    let mut source = DirStore::open(&top).expect("open");
    source.enable();
    source.note_applied(3);
    assert!(!source.is_broken(OBJECT, true));

    heal(&mut source, &mut target, usize::MAX, || ());
    assert!(source.is_broken(OBJECT, true), "the older mode would be served");
    assert_eq!(std::fs::metadata(target.path().join("it")).expect("stat").mode() & 0o777, 0o700);
}

#[test]
fn a_deleted_name_that_comes_back_on_the_source_is_not_sealed_on_the_target() {
    let (parent, gfid, name, mode, uid, gid) = (OBJECT, Gfid([2; 16]), Bytes::from("deleted"), 0o700, 0, 0);
    // Only a small directory is listed when it is inspected.
    for other_names in [2, 0, 2000_u16] {
        let temp = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let [mut source, mut target] = temp.each_ref().map(dir_store);
        let (path, mut record, mut len) = (source.path().join("it/deleted"), [0; 128], 0);
        for store in [&mut target, &mut source] {
            store.enable();
            apply(store, 2, &Fop::MkDir { parent: Gfid::ROOT, name: "it".into(), gfid: parent, mode, uid, gid });
            apply(store, 3, &Fop::Create { parent, name: name.clone(), gfid, mode, uid, gid, open: false });
            for n in 0..other_names {
                let gfid = Gfid((u128::from(n) + (3 << 120)).to_be_bytes());
                apply(store, 4, &Fop::Create { parent, name: format!("{n:040}").into(), gfid, mode, uid, gid, open: false });
            }
            len = rustix::fs::getxattr(store.path().join("it/deleted"), XATTR_GFID, &mut record).expect("getxattr");
            apply(store, 5, &Fop::Unlink { parent, name: name.clone() });
        }
        std::fs::write(&path, "").expect("create");
        rustix::fs::chmod(&path, Mode::RWXU).expect("chmod");
        rustix::fs::setxattr(&path, XATTR_GFID, &record[..len], XattrFlags::empty()).expect("setxattr");
        // The journals have the deletion, since no checkpoint has followed it.
        let mut changes = ChangeSet::new(ChangeLimits::default());
        changes.note(&Fop::Unlink { parent, name: name.clone() }, 0, &[parent, gfid]);
        let (plan, names) = changes.take_with_names();
        let absence = Absence { changed: Some(Default::default()), is_journaled: true, ..Absence::default() };
        run(Healer::of_return(plan, names, RETURNING, absence), [&mut source, &mut target], usize::MAX, || ());
        if other_names == 2 {
            assert!(!target.path().join("it/deleted").exists());
        } else if let Ok(SealReturn::Evidence(found)) = SealStore::execute(&mut target, &SealCall::Inspect { gfid: parent, lists: true }) {
            let names = std::fs::read_dir(target.path().join("it")).expect("list").count();
            assert!(names == other_names.into() || found.has_wrong_names() || found.is_broken(), "{found:?}");
        } else {
            panic!("the target's directory cannot be inspected");
        }
    }
}

#[test]
fn an_end_that_is_lost_with_an_inode_write_is_never_copied_as_a_hole() {
    const HALF: usize = 3 << 19;
    let (parent, gfid, mode, uid, gid) = (Gfid::ROOT, OBJECT, 0o700, 0, 0);
    let create = Fop::Create { parent, name: "it".into(), gfid, mode, uid, gid, open: false };
    let chmod = |mode| Fop::SetAttr { gfid, set: SetAttr { mode: Some(mode), ..SetAttr::default() } };
    // A target that has missed the lost write cannot give it back.
    for has_seen in [true, false] {
        for at in 0.. {
            let temp = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
            let [mut source, mut target] = temp.each_ref().map(dir_store);
            let (path, mut record) = (source.path().join("it"), [0; 128]);
            let mut len = 0;
            for (store, grows) in [(&mut target, has_seen), (&mut source, true)] {
                store.enable();
                apply(store, 2, &create);
                std::fs::write(store.path().join("it"), vec![1; HALF]).expect("write");
                len = rustix::fs::getxattr(store.path().join("it"), XATTR_GFID, &mut record).expect("getxattr");
                if grows {
                    std::fs::write(store.path().join("it"), vec![1; 2 * HALF]).expect("write");
                    apply(store, 3, &chmod(0o600));
                }
            }
            let revert = || {
                std::fs::File::options().write(true).open(&path).and_then(|file| file.set_len(HALF as u64)).expect("truncate");
                rustix::fs::chmod(&path, Mode::RWXU).expect("chmod");
                rustix::fs::setxattr(&path, XATTR_GFID, &record[..len], XattrFlags::empty()).expect("setxattr");
            };
            if !heal(&mut source, &mut target, at, revert) {
                assert!(at > 2, "the heal has compared nothing");
                break;
            }
            let is_right = std::fs::read(target.path().join("it")).expect("read") == vec![1; 2 * HALF];
            assert!(is_right || !(has_seen || is_verified(&mut target)), "{has_seen}, call {at}");
        }
    }
}

#[test]
fn attributes_without_a_seal_are_held_when_a_heal_after_a_crash_overwrites_them() {
    fn has_file(dir: &Path, mode: u32) -> bool {
        let mut paths = std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.expect("an entry").path());
        paths.any(|path| has_file(&path, mode) || path.metadata().is_ok_and(|found| found.is_file() && found.mode() & 0o777 == mode))
    }
    let temp = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let [mut source, mut target] = temp.each_ref().map(dir_store);
    for store in [&mut source, &mut target] {
        apply(store, 2, &Fop::Create { parent: Gfid::ROOT, name: "it".into(), gfid: OBJECT, mode: 0o741, uid: 0, gid: 0, open: false });
    }
    rustix::fs::chmod(source.path().join("it"), Mode::RWXU).expect("chmod");
    let absence = Absence { is_restart: true, changed: Some(Default::default()), ..Absence::default() };
    let healer = Healer::of_return(HealPlan::objects([OBJECT]), Default::default(), RETURNING, absence);
    run(healer, [&mut source, &mut target], usize::MAX, || ());
    assert!(has_file(&target.path().join(".brickraft/held"), 0o741));
}
