//! What a union shows, to whom, and that it keeps what is written: in all kinds of branches.

use super::{Op, act, content, put, split, union_of, walk};
use crate::branch::{At, Branch, LocalBranch, Open, SimBranch, VolumeBranch, volume};
use crate::{BranchChange, BranchConfig, BranchSource, Front, Perm, ROOT_INO, Union, UnionConfig};
use brickraft_vocabulary::fop::{Errno, FileKind, SetAttr};
use std::path::Path;
use std::sync::{Arc, Mutex};

/// An upper and a lower branch of one kind.
struct Pair {
    upper: Arc<dyn Branch>,
    lower: Arc<dyn Branch>,
    /// A local directory in which both lie.
    base: Option<tempfile::TempDir>,
}

fn pairs() -> [Pair; 3] {
    let base = tempfile::tempdir().unwrap();
    let local = |name: &str| -> Arc<dyn Branch> {
        std::fs::create_dir(base.path().join(name)).unwrap();
        Arc::new(LocalBranch::open(&base.path().join(name)).unwrap())
    };
    let remote = |name: &str| -> Arc<dyn Branch> { Arc::new(VolumeBranch::open(name, volume(), Path::new("")).unwrap()) };
    let (upper, lower) = (local("upper"), local("lower"));
    [
        Pair { upper, lower, base: Some(base) },
        Pair { upper: remote("h:a"), lower: remote("h:b"), base: None },
        Pair { upper: Arc::new(SimBranch::new(1)), lower: Arc::new(SimBranch::new(2)), base: None },
    ]
}

fn config(label: &str, branch: &Arc<dyn Branch>, perm: Perm) -> BranchConfig {
    BranchConfig { source: BranchSource::Other { label: label.into(), branch: Arc::clone(branch) }, perm }
}

impl Pair {
    fn branches(&self) -> Vec<BranchConfig> {
        vec![config("upper", &self.upper, Perm::RW), config("lower", &self.lower, Perm::RO)]
    }

    fn union(&self) -> Union {
        union_of(self.branches())
    }
}

fn set_xattr(branch: &Arc<dyn Branch>, path: &str, name: &[u8], value: &[u8]) {
    let mut dir = branch.root();
    for component in path.split('/') {
        dir = branch.open(At::Name(&dir, component.as_bytes()), Open::Path).unwrap();
    }
    branch.set_xattr(At::Open(&dir), name, value, 0).unwrap();
}

#[test]
#[ignore = "needs root"]
fn a_redirect_leads_to_directories_of_the_branches_alone() {
    for pair in pairs() {
        let outside = pair.base.as_ref().map_or("/nowhere".into(), |base| base.path().join("outside").display().to_string());
        if pair.base.is_some() {
            std::fs::create_dir_all(format!("{outside}/in")).unwrap();
            std::fs::write(format!("{outside}/in/f"), "secret").unwrap();
        }
        put(&*pair.lower, "link", FileKind::Symlink, outside.as_bytes());
        put(&*pair.lower, "real/in/f", FileKind::File, b"below");
        put(&*pair.lower, "d/f", FileKind::File, b"of that name");
        put(&*pair.upper, "d", FileKind::Dir, b"");
        let up = "/..".repeat(20);
        for path in
            ["link/in", "real/in", "/link/in", "link", "/link", "..", ".", "/", "", "/../outside/in", "../outside/in", "/real/../real/in"]
                .into_iter()
                .chain([&*format!("{up}{outside}/in"), "/.wh..wh.plnk"])
        {
            set_xattr(&pair.upper, "d", b"trusted.overlay.redirect", path.as_bytes());
            let union = pair.union();
            assert_eq!(walk(&union, "d/f"), Err(Errno::ENOENT), "{path:?}");
            act(&union, &Op::Create("d/new".into())).unwrap();
            act(&union, &Op::Unlink("d/new".into())).unwrap();
        }
        for (path, there) in [("/real/in", "below"), ("real", "")] {
            set_xattr(&pair.upper, "d", b"trusted.overlay.redirect", path.as_bytes());
            let union = pair.union();
            let found = walk(&union, "d/f").map(|ino| content(&union, ino).unwrap());
            assert_eq!(found.unwrap_or_default(), there.as_bytes(), "{path:?}");
        }
        if pair.base.is_some() {
            assert_eq!(std::fs::read_dir(format!("{outside}/in")).unwrap().count(), 1);
        }
    }
}

#[test]
#[ignore = "needs root"]
fn users_attributes_steer_nothing_unless_the_mount_says_so() {
    for pair in pairs() {
        put(&*pair.lower, "closed/in/f", FileKind::File, b"secret");
        put(&*pair.lower, "d/below", FileKind::File, b"");
        put(&*pair.upper, "d", FileKind::Dir, b"");
        put(&*pair.upper, "home", FileKind::Dir, b"");
        set_xattr(&pair.upper, "home", b"user.overlay.redirect", b"/closed/in");
        set_xattr(&pair.upper, "d", b"user.overlay.opaque", b"y");
        let union = pair.union();
        assert_eq!(walk(&union, "home/f"), Err(Errno::ENOENT));
        let dir = walk(&union, "d").unwrap();
        assert!(walk(&union, "d/below").is_ok());
        assert_eq!(union.getxattr(dir, b"user.overlay.opaque").unwrap(), b"y", "an attribute like any other");
        union.setxattr(dir, b"user.overlay.origin", b"x", 0).unwrap();
        assert_eq!(union.setxattr(dir, b"trusted.overlay.opaque", b"y", 0), Err(Errno::EPERM));
        assert_eq!(union.setxattr(dir, b"trusted.brickraft-union.redirect", b"/x", 0), Err(Errno::EPERM));
        let told = Union::open(UnionConfig { branches: pair.branches(), userxattr: true, ..UnionConfig::default() }).unwrap();
        assert!(walk(&told, "home/f").is_ok());
        assert_eq!(walk(&told, "d/below"), Err(Errno::ENOENT));
        assert_eq!(told.getxattr(walk(&told, "d").unwrap(), b"user.overlay.opaque"), Err(Errno::ENODATA));
    }
}

#[test]
fn a_write_that_a_full_disk_cuts_short_says_how_much_is_there() {
    let (upper, lower) = (Arc::new(SimBranch::new(1)), Arc::new(SimBranch::new(2)));
    put(&*lower, "f", FileKind::File, b"below");
    let union = union_of(vec![super::sim_branch("upper", &upper, Perm::RW), super::sim_branch("lower", &lower, Perm::RO)]);
    let ino = walk(&union, "f").unwrap();
    union.open_for_writing(ino).unwrap();
    upper.leave_room(3);
    assert_eq!(union.write_some(ino, 5, b" and above", false), Ok(3));
    assert_eq!(union.write_some(ino, 8, b" and above", false), Err(Errno::ENOSPC));
    assert_eq!(content(&union, ino).unwrap(), b"below an");
    upper.leave_room(4);
    assert_eq!(union.write(ino, 8, b" and above", false), Err(Errno::ENOSPC));
    assert_eq!(content(&union, ino).unwrap(), b"below an", "all or nothing");
    upper.leave_room(100);
    assert_eq!(union.write(ino, 8, b"d above", false), Ok(()));
    assert_eq!(content(&union, ino).unwrap(), b"below and above");
}

/// The objects whose attributes the front end is told of.
#[derive(Clone, Default)]
struct Told(Arc<Mutex<Vec<u64>>>);

impl Front for Told {
    fn attributes_changed(&self, ino: u64) {
        self.0.lock().unwrap().push(ino);
    }
}

/// Sets a file's bits, changes it as somebody without rights, and says what the front end was told.
fn told_of(union: &Union, Told(told): &Told, ino: u64, change: impl FnOnce()) -> (u32, bool) {
    union.setattr(ino, &SetAttr { mode: Some(0o6775), ..SetAttr::default() }, false).unwrap();
    told.lock().unwrap().clear();
    change();
    (union.getattr(ino).unwrap().mode, told.lock().unwrap().contains(&ino))
}

#[test]
#[ignore = "needs root"]
fn set_id_bits_fall_with_every_change_of_data_and_the_front_end_is_told() {
    for pair in pairs() {
        put(&*pair.lower, "f", FileKind::File, b"below");
        put(&*pair.lower, "g", FileKind::File, b"other");
        let union = pair.union();
        let told = Told::default();
        union.tell(told.clone());
        let (f, g) = (walk(&union, "f").unwrap(), walk(&union, "g").unwrap());
        let fell = (0o775, true);
        assert_eq!(told_of(&union, &told, f, || union.write(f, 0, b"x", true).unwrap()), fell);
        assert_eq!(told_of(&union, &told, f, || union.fallocate(f, 0, 9, 0).unwrap()), fell);
        assert_eq!(told_of(&union, &told, f, || assert_eq!(union.copy_file_range(g, 0, f, 0, 3), Ok(3))), fell);
        let cut = SetAttr { size: Some(1), ..SetAttr::default() };
        assert_eq!(told_of(&union, &told, f, || _ = union.setattr(f, &cut, true).unwrap()), fell);
        assert_eq!(told_of(&union, &told, f, || union.write(f, 0, b"x", false).unwrap()), (0o6775, false), "who may keep them");
        assert_eq!(told_of(&union, &told, f, || union.fallocate_by(f, 0, 9, 0, false).unwrap()), (0o6775, false));
    }
}

#[test]
#[ignore = "needs root"]
fn a_copy_up_tells_of_the_directories_that_it_changed() {
    for pair in pairs() {
        put(&*pair.lower, "d/e/f", FileKind::File, b"below");
        let union = pair.union();
        let told = Told::default();
        union.tell(told.clone());
        let all = ["d", "d/e", "d/e/f"].map(|path| walk(&union, path).unwrap());
        union.write(all[2], 0, b"x", false).unwrap();
        let told = told.0.lock().unwrap();
        assert!(all.iter().chain([&ROOT_INO]).all(|ino| told.contains(ino)), "{told:?} of {all:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn objects_are_found_by_number_when_the_front_end_has_forgotten_them() {
    for pair in pairs() {
        put(&*pair.lower, "d/e/f", FileKind::File, b"below");
        let union = pair.union();
        let look = |path: &str| {
            let (parent, name) = split(&union, path).unwrap();
            union.lookup(parent, name).unwrap()
        };
        let (dir, file) = (look("d/e"), look("d/e/f"));
        let forget = || union.live().into_iter().for_each(|ino| _ = union.forget(ino, 100));
        forget();
        assert_eq!(union.getattr(file.ino), Err(Errno::ESTALE));
        let found = union.lookup(file.ino, b".").unwrap();
        assert_eq!((found.ino, found.generation), (file.ino, file.generation));
        assert_eq!(content(&union, file.ino).unwrap(), b"below");
        let again = union.lookup(dir.ino, b".").unwrap();
        assert_eq!((again.ino, union.lookup(dir.ino, b"..").unwrap().ino), (dir.ino, look("d").ino));
        // Over a copy-up and a rename, too.
        union.write(file.ino, 0, b"ABOVE", false).unwrap();
        act(&union, &Op::Rename("d".into(), "D".into(), 0)).unwrap();
        forget();
        let found = union.lookup(file.ino, b".").unwrap();
        assert_eq!((found.ino, found.generation), (file.ino, file.generation));
        assert_eq!(content(&union, file.ino).unwrap(), b"ABOVE");
        act(&union, &Op::Unlink("D/e/f".into())).unwrap();
        forget();
        assert_eq!(union.lookup(file.ino, b"."), Err(Errno::ESTALE));
        assert_eq!(union.lookup(77_777, b"."), Err(Errno::ESTALE));
    }
}

#[test]
#[ignore = "needs root"]
fn copies_of_hard_links_are_found_in_branches_that_became_read_only() {
    for pair in pairs() {
        put(&*pair.lower, "a", FileKind::File, b"old");
        let root = pair.lower.root();
        for name in [b"b", b"c"] {
            pair.lower.link(At::Name(&root, b"a"), &root, name).unwrap();
        }
        let top: Arc<dyn Branch> = Arc::new(SimBranch::new(9));
        let union = pair.union();
        let write = |union: &Union, path: &str, data: &[u8]| union.write(walk(union, path).unwrap(), 0, data, false).unwrap();
        let all = |union: &Union| ["a", "b", "c"].map(|path| content(union, walk(union, path).unwrap()).unwrap());
        write(&union, "a", b"new");
        union.change(BranchChange::Prepend(config("top", &top, Perm::RW))).unwrap();
        union.change(BranchChange::Modify { label: "upper".into(), perm: "ro+wh".parse().unwrap() }).unwrap();
        assert_eq!(all(&union), [b"new"; 3]);
        write(&union, "b", b"two");
        assert_eq!(all(&union), [b"two"; 3]);
        union.close();
        // And by a union that never wrote there.
        let branches = [("upper", &pair.upper), ("lower", &pair.lower)];
        assert_eq!(all(&union_of(branches.map(|(label, branch)| config(label, branch, Perm::RO)).into())), [b"new"; 3]);
    }
}

#[test]
#[ignore = "needs root"]
fn what_aufs_left_in_the_work_directory_stays() {
    for pair in pairs() {
        put(&*pair.upper, ".wh..wh.orph/.wh.i123", FileKind::File, b"of AUFS");
        put(&*pair.upper, ".wh..wh.orph/somebody's/file", FileKind::File, b"");
        put(&*pair.upper, "f", FileKind::File, b"mine");
        let union = pair.union();
        assert_eq!(content(&union, walk(&union, "f").unwrap()).unwrap(), b"mine");
        act(&union, &Op::Create("g".into())).unwrap();
        union.close();
        let orphans = pair.upper.open(At::Name(&pair.upper.root(), b".wh..wh.orph"), Open::Path).unwrap();
        let mut left = Vec::new();
        pair.upper.list(&orphans, &mut |e| left.push(String::from_utf8_lossy(e.name).into_owned())).unwrap();
        left.sort();
        assert_eq!(left, [".wh.i123", "somebody's"]);
    }
}

#[test]
fn the_room_of_a_removed_file_is_waited_for() {
    let (upper, lower) = (Arc::new(SimBranch::new(1)), Arc::new(SimBranch::new(2)));
    let union = Arc::new(union_of(vec![super::sim_branch("upper", &upper, Perm::RW), super::sim_branch("lower", &lower, Perm::RO)]));
    for name in ["full", "next"] {
        act(&union, &Op::Create(name.into())).unwrap();
    }
    let (full, next) = (walk(&union, "full").unwrap(), walk(&union, "next").unwrap());
    act(&union, &Op::Unlink("full".into())).unwrap();
    upper.leave_room(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(std::time::Duration::from_millis(50));
            upper.leave_room(100);
            union.forget(full, 100);
        });
        assert_eq!(union.write(next, 0, b"fits", false), Ok(()));
    });
    upper.leave_room(0);
    let started = std::time::Instant::now();
    assert_eq!(union.write(next, 0, b"does not", false), Err(Errno::ENOSPC));
    assert!(started.elapsed().as_millis() < 100, "there is nothing to wait for");
}
