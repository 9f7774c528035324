//! Each kind of damage to one brick's metadata, with a crash at each system call of its repair. The good brick never changes.

use super::crashes::{History, crash_at, directories, heal, restart};
use super::interrupted::{observe, run};
use super::midway::apply;
use super::stores::dir_store;
use super::*;
use crate::heal::copies::CopyStep;
use crate::heal::judge::judge;
use crate::store::seals::SealStore;
use crate::store::{DirStore, XATTR_GFID};
use brickraft_vocabulary::fop::Fop;
use rustix::fs::{lgetxattr, lremovexattr};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::{fs, io};

const TOP: Gfid = Gfid([1; 16]);
const FILE: Gfid = Gfid([2; 16]);
const SUBDIR: Gfid = Gfid([3; 16]);
const INNER: Gfid = Gfid([4; 16]);
const SYMLINK: Gfid = Gfid([5; 16]);
const OBJECTS: [Gfid; 6] = [Gfid::ROOT, TOP, FILE, SUBDIR, INNER, SYMLINK];
const NAMES: [(&str, Gfid); 6] =
    [("it", TOP), ("it/file", FILE), ("it/link", FILE), ("it/sub", SUBDIR), ("it/sub/inner", INNER), ("it/symlink", SYMLINK)];
const XATTR: &str = "trusted.a";
const FILE_IN_INDEX: &str = ".brickraft/index/02/02/02020202020202020202020202020202";

#[derive(Clone, Copy, Debug)]
enum Damage {
    Remove(&'static [&'static str]),
    Rename(&'static str),
    Chmod(&'static str),
    RemoveXattr(&'static str),
    /// The seal is lost with the other attributes.
    ClearXattrs(&'static str),
}

const DAMAGES: [Damage; 16] = [
    Damage::Remove(&["it/link"]),
    Damage::Remove(&["it/file", "it/link"]),
    Damage::Remove(&["it/file", "it/link", FILE_IN_INDEX]),
    Damage::Remove(&["it/symlink", ".brickraft/index/05/05/05050505050505050505050505050505"]),
    Damage::Remove(&["it"]),
    Damage::Remove(&["it/sub"]),
    Damage::Remove(&[FILE_IN_INDEX]),
    Damage::Remove(&[".brickraft/index/03/03/03030303030303030303030303030303.dir"]),
    Damage::Rename("it/file"),
    Damage::Rename("it/sub"),
    Damage::Chmod("it/file"),
    Damage::Chmod("it/sub"),
    Damage::RemoveXattr("it/file"),
    Damage::ClearXattrs("it/file"),
    Damage::ClearXattrs("it/sub"),
    Damage::ClearXattrs("it/symlink"),
];

impl Damage {
    fn apply(self, root: &Path) -> io::Result<()> {
        let remove = |path: &Path| if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
        match self {
            Self::Remove(paths) => paths.iter().try_for_each(|path| remove(&root.join(path))),
            Self::Rename(path) => fs::rename(root.join(path), root.join("it/forged")),
            Self::Chmod(path) => fs::set_permissions(root.join(path), PermissionsExt::from_mode(0o777)),
            Self::RemoveXattr(path) => Ok(lremovexattr(root.join(path), XATTR)?),
            Self::ClearXattrs(path) => {
                // The symbolic link has none.
                let _ = lremovexattr(root.join(path), XATTR);
                Ok(lremovexattr(root.join(path), XATTR_GFID)?)
            }
        }
    }
}

fn fill(store: &mut DirStore) {
    let (mode, uid, gid) = (0o750, 0, 0);
    let xattr = |gfid| Fop::SetXattr { gfid, name: XATTR.into(), value: "ok".into(), flags: 0 };
    let changes = [
        Fop::MkDir { parent: Gfid::ROOT, name: "it".into(), gfid: TOP, mode, uid, gid },
        Fop::MkDir { parent: TOP, name: "sub".into(), gfid: SUBDIR, mode, uid, gid },
        Fop::Create { parent: TOP, name: "file".into(), gfid: FILE, mode, uid, gid, open: false },
        Fop::Create { parent: SUBDIR, name: "inner".into(), gfid: INNER, mode, uid, gid, open: false },
        // If a file is newer than its directory, a forged name of it may be a new link. That is kept, and reported.
        xattr(FILE),
        Fop::Link { gfid: FILE, parent: TOP, name: "link".into() },
        Fop::Symlink { parent: TOP, name: "symlink".into(), gfid: SYMLINK, target: "text".into(), uid, gid },
        xattr(SUBDIR),
    ];
    store.enable();
    (2..).zip(&changes).for_each(|(seq, fop)| apply(store, seq, fop));
    ["it/file", "it/sub/inner"].iter().for_each(|path| fs::write(store.path().join(path), path).expect("write"));
}

/// The mode, whether it has its extended attribute, and the content.
fn describe(store: &DirStore, path: &str) -> Option<(u32, bool, Vec<String>)> {
    let path = store.path().join(path);
    let (inode, has_xattr) = (path.symlink_metadata().ok()?, lgetxattr(&path, XATTR, &mut [0; 8][..]).is_ok());
    let mut content: Vec<_> = match fs::read_dir(&path) {
        Ok(entries) => entries.map(|entry| entry.expect("an entry").file_name().display().to_string()).collect(),
        Err(_) => vec![fs::read_link(&path).map(|text| text.display().to_string()).or_else(|_| fs::read_to_string(&path)).expect("read")],
    };
    content.sort();
    Some((inode.mode(), has_xattr, content))
}

/// Overwrites the copies that lose, as between bricks in sync.
fn arbitrate(stores: &mut [DirStore; 2]) {
    for gfid in OBJECTS {
        let copies = observe(stores, gfid);
        let Some(verdict) = judge(&copies.each_ref().map(|copy| copy.candidate(copy.value()))) else { continue };
        let (index, winner) = (1 - verdict.winner(), &copies[verdict.winner()]);
        let loser = &copies[index];
        let is_wrong = loser.value() != winner.value() || loser.is_damaged() || (loser.has_foreign_names && !winner.has_foreign_names);
        if is_wrong && (winner.info.is_some() || !loser.is_damaged()) {
            let direction = [Direction::Pull, Direction::Push][index];
            assert!(run(&mut CopyStep::overwrite(direction, gfid, &copies, verdict, index), stores.each_mut(), usize::MAX));
        }
    }
}

/// The first brick is the damaged one. `resume` runs after the crash in `repair`.
fn crash_everywhere(damages: &[Damage], repair: fn(&mut [DirStore; 2]), resume: fn(&mut [DirStore; 2])) {
    for damage in damages {
        for point in 0.. {
            let temp = directories();
            let mut stores = temp.each_ref().map(dir_store);
            stores.iter_mut().for_each(fill);
            let good = NAMES.map(|(path, _)| describe(&stores[1], path));
            damage.apply(stores[0].path()).expect("damage");
            let mut stores = restart(stores);
            let has_ended = crash_at(point, || repair(&mut stores));
            let mut stores = restart(stores);
            for step in [resume, arbitrate, arbitrate] {
                step(&mut stores);
                assert_eq!(NAMES.map(|(path, _)| describe(&stores[1], path)), good, "{damage:?}, and a crash at {point}");
            }
            for ((path, gfid), good) in NAMES.into_iter().zip(good) {
                let found = describe(&stores[0], path);
                let is_known = found.is_none() || observe(&mut stores, gfid)[0].is_damaged();
                assert!(found == good || is_known, "{damage:?}, and a crash at {point}: {path} verifies as {found:?}");
            }
            if has_ended {
                break;
            }
        }
    }
}

#[test]
fn the_source_of_a_heal() {
    let from_damaged = |stores: &mut [DirStore; 2]| heal(stores.each_mut(), &OBJECTS, History::Nothing, false);
    crash_everywhere(&DAMAGES, from_damaged, from_damaged);
}

/// Without a seal and a history, the target's attributes are held and replaced.
#[test]
fn the_source_of_a_heal_that_knows_only_the_changed_buckets() {
    let damages: Vec<_> = DAMAGES.into_iter().filter(|damage| !matches!(damage, Damage::ClearXattrs(_))).collect();
    let from_damaged = |stores: &mut [DirStore; 2]| heal(stores.each_mut(), &OBJECTS, History::Buckets, false);
    crash_everywhere(&damages, from_damaged, from_damaged);
}

#[test]
fn the_target_of_a_heal() {
    let to_damaged = |[damaged, good]: &mut [DirStore; 2]| heal([good, damaged], &OBJECTS, History::Buckets, false);
    crash_everywhere(&DAMAGES, to_damaged, to_damaged);
}

#[test]
fn a_brick_in_sync_that_leads_after_the_crash() {
    crash_everywhere(&DAMAGES, arbitrate, |stores| heal(stores.each_mut(), &OBJECTS, History::Buckets, true));
}
