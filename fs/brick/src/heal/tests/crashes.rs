//! Both bricks are killed at each system call of a heal that restores what its source has lost. The next heals lose nothing.

use super::interrupted::{observe, run};
use super::midway::apply;
use super::stores::dir_store;
use super::*;
use crate::heal::healer::Absence;
use crate::store::seals::SealStore;
use crate::store::{DirStore, crash, open};
use brickraft_vocabulary::fop::Fop;
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::snapshot::layout::{cut_dir, is_hidden};
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use tempfile::TempDir;

const FILES: [(&str, Gfid); 2] = [("one", Gfid([2; 16])), ("two", Gfid([3; 16]))];

/// What is known to have changed while the target was away.
#[derive(Clone, Copy, Debug)]
pub(super) enum History {
    Nothing,
    Objects,
    Buckets,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lost {
    Files,
    /// Of the second file only the name, so the sweep finds more than an interrupted change leaves.
    FileAndName,
    /// Also one that the target never had, so no names explain the seal.
    NewFileToo,
    Directory,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    dir: Gfid,
    loss: Lost,
    history: History,
}

impl Case {
    /// The first brick has lost the files.
    fn bricks(self) -> ([DirStore; 2], [TempDir; 2]) {
        let temp = directories();
        let (mut stores, (mode, uid, gid)) = (temp.each_ref().map(dir_store), (0o750, 0, 0));
        for store in &mut stores {
            store.enable();
            apply(store, 2, &Fop::MkDir { parent: Gfid::ROOT, name: "it".into(), gfid: self.dir, mode, uid, gid });
            for (seq, (name, gfid)) in (3..).zip(FILES) {
                apply(store, seq, &Fop::Create { parent: self.dir, name: name.into(), gfid, mode, uid, gid, open: false });
                fs::write(store.path().join("it").join(name), name).expect("write");
            }
        }
        let new = (self.loss == Lost::NewFileToo).then_some(("new", Gfid([4; 16])));
        if let Some((name, gfid)) = new {
            apply(&mut stores[0], 5, &Fop::Create { parent: self.dir, name: name.into(), gfid, mode, uid, gid, open: false });
        }
        let root = stores[0].path();
        for (name, gfid @ Gfid([byte, ..])) in FILES.into_iter().chain(new) {
            fs::remove_file(root.join("it").join(name)).expect("unlink");
            if (self.loss, name) != (Lost::FileAndName, "two") {
                fs::remove_file(root.join(format!(".brickraft/index/{byte:02}/{byte:02}/{gfid}"))).expect("unlink");
            }
        }
        if self.loss == Lost::Directory {
            fs::remove_dir(root.join("it")).expect("rmdir");
        }
        (stores, temp)
    }

    fn heal(self, stores: [&mut DirStore; 2], is_restart: bool) {
        heal(stores, &[Gfid::ROOT, self.dir, FILES[0].1, FILES[1].1], self.history, is_restart);
    }

    /// `stores` begins with the brick that was damaged.
    fn check(self, stores: &mut [DirStore; 2], when: &str) {
        let held = fs::read_dir(stores[1].path().join(".brickraft/held/permanent")).into_iter().flatten();
        let held: Vec<_> = held.map(|entry| fs::read_to_string(entry.expect("an entry").path()).expect("read")).collect();
        let dirs = observe(stores, self.dir);
        for (name, gfid) in FILES {
            let contents = stores.each_ref().map(|store| fs::read_to_string(store.path().join("it").join(name)).ok());
            let is_held = matches!(self.loss, Lost::NewFileToo | Lost::Directory) && held.iter().any(|content| content == name);
            let is_kept = contents[1].as_deref().map_or(is_held, |content| content == name);
            assert!(is_kept, "{self:?} {when}: the good copy of {name} is {:?}", contents[1]);
            for ((content, copy), dir) in contents.iter().zip(observe(stores, gfid)).zip(&dirs) {
                let may_be_absent = dir.is_damaged() || (self.loss == Lost::Directory && !is_hidden(self.dir));
                let is_right = content.as_deref().map_or(may_be_absent, |content| content == name || copy.is_damaged());
                assert!(is_right, "{self:?} {when}: {name} is {content:?} in {:?}", dir.evidence);
            }
        }
    }
}

/// They are in memory, because thousands of bricks are made and synced.
pub(super) fn directories() -> [TempDir; 2] {
    [(); 2].map(|()| tempfile::tempdir_in("/dev/shm").expect("a directory"))
}

/// `is_restart`: the target was in sync until both bricks restarted.
pub(super) fn heal([source, target]: [&mut DirStore; 2], objects: &[Gfid], history: History, is_restart: bool) {
    source.heal_swept(true).and_then(|()| target.heal_swept(false)).expect("sweep");
    let (plan, changed) = match history {
        History::Nothing => (HealPlan::objects(objects.to_vec()), Some([].into())),
        History::Objects => (HealPlan::objects(objects.to_vec()), Some(objects.iter().copied().collect())),
        History::Buckets => (HealPlan::buckets(objects.iter().map(|gfid| gfid.bucket())), None),
    };
    let absence = Absence { is_restart, is_journaled: true, changed: if is_restart { Some([].into()) } else { changed }, last_seq: 9 };
    assert!(run(&mut Healer::of_return(plan, Default::default(), RETURNING, absence), [source, target], usize::MAX));
}

/// Returns whether the work has ended before that system call.
pub(super) fn crash_at(point: u64, work: impl FnOnce()) -> bool {
    crash::arm(Some(point));
    let outcome = catch_unwind(AssertUnwindSafe(work));
    crash::arm(None);
    outcome.map_err(|panic| assert!(panic.is::<crash::Killed>(), "it has panicked by itself")).is_ok()
}

pub(super) fn restart(stores: [DirStore; 2]) -> [DirStore; 2] {
    stores.map(|store| {
        let path = store.path().to_owned();
        drop(store);
        let mut store = open(&path);
        store.enable();
        store
    })
}

fn crash_everywhere(dir: Gfid, loss: Lost) {
    for history in [History::Nothing, History::Objects, History::Buckets] {
        let case = Case { dir, loss, history };
        for point in 0.. {
            let (mut stores, _temp) = case.bricks();
            let has_ended = crash_at(point, || case.heal(stores.each_mut(), false));
            let mut stores = restart(stores);
            case.heal(stores.each_mut(), false);
            case.check(&mut stores, &format!("after a crash at {point}"));
            for is_reversed in [true, false] {
                stores = restart(stores);
                let [first, second] = stores.each_mut();
                case.heal(if is_reversed { [second, first] } else { [first, second] }, true);
                case.check(&mut stores, &format!("after a crash at {point} and a restart (reversed: {is_reversed})"));
            }
            if has_ended {
                assert!(point > 5, "nothing was restored");
                break;
            }
        }
    }
}

#[test]
fn lost_files_are_kept() {
    crash_everywhere(Gfid([1; 16]), Lost::Files);
}

#[test]
fn a_half_created_file_does_not_replace_the_good_copy() {
    crash_everywhere(Gfid([1; 16]), Lost::FileAndName);
}

#[test]
fn a_loss_that_no_copy_explains_stays_known() {
    crash_everywhere(Gfid([1; 16]), Lost::NewFileToo);
}

#[test]
fn the_files_of_a_lost_directory_are_kept() {
    crash_everywhere(Gfid([1; 16]), Lost::Directory);
}

#[test]
fn a_lost_directory_of_a_snapshot_never_verifies_without_its_files() {
    crash_everywhere(cut_dir(Bucket(0x0101), Cut(1)), Lost::Directory);
}
