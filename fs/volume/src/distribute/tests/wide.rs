//! Files that do not lie with their directory: in wide directories, and where a group is full.

use super::groups::{Life, Mount, Servers};
use super::model::check_far;
use super::tree::{Op, act, dump, walk};
use brickraft_vocabulary::fop::{Fop, Gfid, Reply, XATTR_SPREAD};
use brickraft_vocabulary::volume::Volume;
use bytes::Bytes;
use std::time::Duration;

/// Files of 16 KiB in a directory, which is heavy with a few of them.
fn fill(mount: &Mount, model: &Servers, names: std::ops::Range<usize>) {
    for n in names {
        let (path, data) = (format!("/d/{n}"), vec![n as u8; 16 << 10]);
        for volume in [&mount.volume as &dyn Volume, &model.single()] {
            act(volume, &Op::Create(path.clone())).expect("made");
            act(volume, &Op::Write(path.clone(), data.clone())).expect("written");
        }
    }
    mount.volume.transactions.settle_all(Duration::ZERO);
}

fn with_dir() -> (Servers, Servers, Mount) {
    let (servers, model) = (Servers::new(4), Servers::new(1));
    let mount = servers.mount();
    for volume in [&mount.volume as &dyn Volume, &model.single()] {
        act(volume, &Op::Mkdir("/d".into())).expect("made");
    }
    (servers, model, mount)
}

/// How many files each group has.
fn files(servers: &Servers) -> Vec<usize> {
    let count = |group| {
        let client = servers.client(group, &Life::new());
        let all = client.call(&Fop::Objects { first: 0, last: u16::MAX, after: None }, &[]).expect("listed").0;
        let Reply::Objects(all) = all else { panic!("{all:?}") };
        all.into_iter().filter(|(_, kind, _)| *kind == brickraft_vocabulary::fop::FileKind::File).count()
    };
    (0..4).map(count).collect()
}

#[test]
fn a_directory_that_outgrows_its_group_gives_new_files_to_all() {
    let (servers, model, mount) = with_dir();
    fill(&mount, &model, 0..8);
    let home = mount.volume.router.home(walk(&mount.volume, "/d").expect("there").gfid);
    let own = |all: &[usize]| (all[home], all.iter().sum::<usize>());
    assert_eq!(own(&files(&servers)), (8, 8), "all with their directory");
    mount.volume.placement.tend();
    fill(&mount, &model, 8..108);
    let all = files(&servers);
    assert!(all.iter().all(|files| *files >= 10) && all[home] < 50, "{all:?}");
    // Another mount learns of it, and all that is done to such files is right.
    let other = servers.mount();
    fill(&other, &model, 108..118);
    assert!(files(&servers)[home] < all[home] + 8);
    let changes = [
        Op::Rename("/d/20".into(), "/d/21".into(), 0),
        Op::Rename("/d/22".into(), "/e".into(), 0),
        Op::Unlink("/d/23".into()),
        Op::Link("/d/24".into(), "/f".into()),
        Op::Rename("/d/25".into(), "/d/0".into(), 0),
        Op::Rename("/d/1".into(), "/d/26".into(), 0),
    ];
    for op in changes {
        assert_eq!(act(&other.volume, &op), act(&model.single(), &op), "{op:?}");
    }
    drop(other);
    assert_eq!(dump(&mount.volume), dump(&model.single()));
    check_far(&servers, &mount.volume);
}

#[test]
fn files_that_are_written_some_time_after_their_creation_count_too() {
    let (servers, _, mount) = with_dir();
    for path in (0..60).map(|n| format!("/d/{n}")) {
        for op in [Op::Create(path.clone()), Op::Write(path, vec![1; 16 << 10])] {
            act(&mount.volume, &op).expect("done");
            mount.volume.placement.tend();
        }
    }
    mount.volume.transactions.settle_all(Duration::ZERO);
    let all = files(&servers);
    assert!(!all.contains(&0), "{all:?}");
}

#[test]
fn a_data_set_uses_all_groups_although_they_are_huge_and_small_files_stay() {
    for (bytes, count, is_spread) in [(512 << 10, 80, true), (512 << 10, 24, false), (64 << 10, 640, false)] {
        let servers = Servers::new(4);
        servers.set_blocks(1 << 40);
        let mount = servers.mount();
        act(&mount.volume, &Op::Mkdir("/d".into())).expect("made");
        for path in (0..count).map(|n| format!("/d/{n}")) {
            [Op::Create(path.clone()), Op::Write(path, vec![1; bytes])].iter().for_each(|op| act(&mount.volume, op).expect("done"));
            mount.volume.placement.tend();
        }
        let all = files(&servers);
        assert_eq!(all.iter().filter(|files| **files > 0).count() > 1, is_spread, "{count} files of {bytes} bytes: {all:?}");
    }
}

#[test]
fn who_forbids_it_is_heard() {
    let (servers, model, mount) = with_dir();
    let gfid = walk(&mount.volume, "/d").expect("there").gfid;
    let (name, value) = (Bytes::from_static(XATTR_SPREAD), Bytes::from_static(b"0"));
    mount.volume.call(&Fop::SetXattr { gfid, name, value, flags: 0 }, &[]).expect("set");
    fill(&mount, &model, 0..8);
    mount.volume.placement.tend();
    fill(&mount, &model, 8..20);
    assert_eq!(files(&servers)[mount.volume.router.home(gfid)], 20);
}

#[test]
fn a_full_group_gets_no_new_files() {
    let (servers, model, mount) = with_dir();
    let home = mount.volume.router.home(walk(&mount.volume, "/d").expect("there").gfid);
    fill(&mount, &model, 0..2);
    mount.volume.capacity.is_out(home);
    fill(&mount, &model, 2..40);
    let all = files(&servers);
    assert_eq!((all[home], all.iter().sum::<usize>()), (2, 40), "{all:?}");
    assert_eq!(dump(&mount.volume), dump(&model.single()));
    // Nobody has room: each keeps its own.
    (0..4).for_each(|group| mount.volume.capacity.is_out(group));
    fill(&mount, &model, 40..42);
    assert_eq!(files(&servers)[home], 4);
    let root = mount.volume.call(&Fop::GetAttr { gfid: Gfid::ROOT }, &[]);
    assert!(root.is_ok());
}

/// Creates a file in /d, and leaves it open.
fn open_new(mount: &Mount, number: u8) -> Gfid {
    let parent = walk(&mount.volume, "/d").expect("there").gfid;
    let (name, gfid) = (number.to_string().into(), Gfid::in_bucket(parent.bucket(), [number; 14]));
    match mount.volume.call(&Fop::Create { parent, name, gfid, mode: 0o644, uid: 0, gid: 0, open: true }, &[]) {
        Ok((Reply::Attr(attr), _)) => attr.gfid,
        other => panic!("{other:?}"),
    }
}

#[test]
fn files_that_are_open_together_are_balanced_unless_their_neighbours_are_small() {
    let (servers, _, mount) = with_dir();
    let close = |gfid| drop(mount.volume.call(&Fop::Release { gfid }, &[]).expect("closed"));
    let mut expected = [0; 4];
    // The small files of the first round have no effect on the second.
    for first in [1, 101] {
        let open: Vec<Gfid> = (first..first + 20).map(|number| open_new(&mount, number)).collect();
        expected = expected.map(|files| files + 5);
        assert_eq!(files(&servers), expected);
        close(open[0]);
        (first + 20..first + 50).for_each(|number| close(open_new(&mount, number)));
        expected[mount.volume.router.home(open[0])] += 30;
        assert_eq!(files(&servers), expected);
        open[1..].iter().copied().for_each(close);
    }
}

#[test]
fn a_file_of_middle_size_displaces_the_next_one_only_while_it_is_open() {
    let (_, _, mount) = with_dir();
    let write = |number| {
        let gfid = open_new(&mount, number);
        mount.volume.call(&Fop::Write { gfid, offset: (1 << 20) - 1 }, b"x").expect("written");
        gfid
    };
    let first = write(1);
    mount.volume.call(&Fop::Release { gfid: first }, &[]).expect("closed");
    assert_eq!([2, 3].map(|number| mount.volume.router.home(write(number)) == mount.volume.router.home(first)), [true, false]);
}
