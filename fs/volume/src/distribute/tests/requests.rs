//! How many groups an operation asks, and how often.

use super::groups::{Life, Mount, Servers};
use super::tree::{Op, act, walk};
use brickraft_vocabulary::fop::{Fop, Gfid, Reply};
use brickraft_vocabulary::volume::Volume;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Names of which each directory has another home, where there are several groups, and the file's directory another than the
/// one that it goes to.
fn name_elsewhere(mount: &Mount, parent: &str, start: &str, not: &[usize]) -> String {
    let dir = walk(&mount.volume, parent).expect("it is there").gfid;
    let few = not.len().min(mount.volume.router.known().groups.len() - 1);
    let home = |name: &String| mount.volume.router.home(Gfid::in_bucket(Gfid::directory_bucket(dir, name.as_bytes()), [0; 14]));
    (0..).map(|n| format!("{start}{n}")).find(|name| !not[..few].contains(&home(name))).expect("there are many")
}

/// Groups and requests of the last operation alone.
fn cost(mount: &Mount, fop: &Fop) -> (usize, usize) {
    mount.volume.transactions.settle_all(Duration::ZERO);
    mount.asked();
    mount.volume.call(fop, &[]).unwrap_or_else(|e| panic!("{fop:?}: {e}"));
    let asked = mount.asked();
    (asked.iter().collect::<BTreeSet<_>>().len(), asked.len())
}

#[test]
fn an_operation_asks_as_few_groups_however_many_there_are() {
    for (groups, far) in [(1, false), (4, true), (32, true)] {
        let mount = Servers::new(groups).mount();
        let name = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        let (uid, gid, mode) = (0, 0, 0o755);
        let a = name_elsewhere(&mount, "/", "a", &[mount.volume.router.home(Gfid::ROOT)]);
        act(&mount.volume, &Op::Mkdir(format!("/{a}"))).expect("mkdir");
        let dir = walk(&mount.volume, &format!("/{a}")).expect("made").gfid;
        let home = mount.volume.router.home(dir);
        let b = name_elsewhere(&mount, "/", "b", &[home, mount.volume.router.home(Gfid::ROOT)]);
        act(&mount.volume, &Op::Mkdir(format!("/{b}"))).expect("mkdir");
        let other = walk(&mount.volume, &format!("/{b}")).expect("made").gfid;
        let file = Gfid::in_bucket(dir.bucket(), [7; 14]);

        let one = (1, 1);
        let create = Fop::Create { parent: dir, name: name("x"), gfid: file, mode, uid, gid, open: false };
        assert_eq!(cost(&mount, &create), one, "create");
        assert_eq!(cost(&mount, &Fop::Lookup { parent: dir, name: name("x") }), one, "lookup");
        assert_eq!(cost(&mount, &Fop::ReadDir { gfid: dir, cookie: 0, bytes: 4096, plus: true }), one, "readdir");
        let rename = |parent, from, new_parent, to| Fop::Rename { parent, name: name(from), new_parent, new_name: name(to), flags: 0 };
        assert_eq!(cost(&mount, &rename(dir, "x", dir, "y")), one, "rename within a directory");

        // A new subtree stays together.
        let gfid = Gfid::in_bucket(Gfid::directory_bucket(dir, b"sub"), [8; 14]);
        assert_eq!(cost(&mount, &Fop::MkDir { parent: dir, name: name("sub"), gfid, mode, uid, gid }).0, 1, "mkdir");
        let sub = walk(&mount.volume, &format!("/{a}/sub")).expect("made").gfid;
        assert_eq!(cost(&mount, &rename(dir, "y", sub, "y")), one, "rename within a subtree");
        assert_eq!(cost(&mount, &rename(sub, "y", dir, "y")), one, "rename within a subtree");
        assert_eq!(cost(&mount, &Fop::RmDir { parent: dir, name: name("sub") }), one, "rmdir");

        let spanning = [
            Fop::Link { gfid: file, parent: other, name: name("l") },
            Fop::Lookup { parent: other, name: name("l") },
            Fop::Unlink { parent: other, name: name("l") },
            rename(dir, "y", other, "y"),
            Fop::Unlink { parent: other, name: name("y") },
        ];
        for fop in spanning {
            let (asked, steps) = cost(&mount, &fop);
            assert!(if far { asked == 2 && steps <= 20 } else { (asked, steps) == one }, "{fop:?}: {asked} groups, {steps} steps");
        }
    }
}

#[test]
fn operations_between_buckets_of_one_group_share_their_requests() {
    let mount = Servers::new(2).mount();
    let away = [1 - mount.volume.router.home(Gfid::ROOT)];
    let [a, b, c] = ["a", "b", "c"].map(|start| name_elsewhere(&mount, "/", start, &away));
    for op in [Op::Mkdir(format!("/{a}")), Op::Mkdir(format!("/{b}")), Op::Create(format!("/{a}/f"))] {
        act(&mount.volume, &op).expect("made");
    }
    let [from, to, file] =
        [format!("/{a}"), format!("/{b}"), format!("/{a}/f")].map(|path| walk(&mount.volume, &path).expect("there").gfid);
    let (name, gfid) = (Bytes::from(c.clone()), Gfid::in_bucket(Gfid::directory_bucket(Gfid::ROOT, c.as_bytes()), [9; 14]));
    // These mounts have no cache, so each also sends so many queries.
    let operations = [
        (Fop::MkDir { parent: Gfid::ROOT, name: name.clone(), gfid, mode: 0o755, uid: 0, gid: 0 }, 1, 1),
        (Fop::RmDir { parent: Gfid::ROOT, name }, 2, 1),
        (Fop::Link { gfid: file, parent: to, name: "link".into() }, 1, 1),
        (Fop::Rename { parent: from, name: "f".into(), new_parent: to, new_name: "g".into(), flags: 0 }, 2, 1),
    ];
    for (fop, queries, changes) in operations {
        mount.volume.transactions.settle_all(Duration::ZERO);
        mount.life.batched.store(0, Ordering::Relaxed);
        let requests = cost(&mount, &fop).1 as u64 - mount.life.batched.load(Ordering::Relaxed);
        assert_eq!(requests, queries + changes, "{fop:?}");
    }
}

#[test]
fn a_series_of_names_for_another_group_takes_two_requests_each() {
    let servers = Servers::new(2);
    let mount = servers.mount();
    let name = name_elsewhere(&mount, "/", "a", &[mount.volume.router.home(Gfid::ROOT)]);
    [Op::Mkdir(format!("/{name}")), Op::Create("/f".into())].iter().for_each(|op| act(&mount.volume, op).expect("made"));
    let [parent, gfid] = [format!("/{name}"), "/f".into()].map(|path| walk(&mount.volume, &path).expect("there").gfid);
    // These mounts have no cache, so each link also asks for the file.
    let changes = |name: usize| {
        mount.asked();
        mount.life.batched.store(0, Ordering::Relaxed);
        mount.volume.call(&Fop::Link { gfid, parent, name: name.to_string().into() }, &[]).expect("linked");
        mount.asked().len() as u64 - mount.life.batched.load(Ordering::Relaxed) - 1
    };
    mount.volume.transactions.settle_all(Duration::ZERO);
    assert_eq!([0, 1, 2, 3].map(changes), [3, 3, 2, 2]);

    // A server that takes the mount for dead removes its spare permit.
    servers.resolve_intents();
    changes(4);
    changes(5);
    assert!(mount.volume.transactions.settle_all(Duration::ZERO));
    assert_eq!(walk(&mount.volume, "/f").expect("there").nlink, 7);
    let list = Fop::ReadDir { gfid: Gfid::INTENTS, cookie: 0, bytes: 4096, plus: false };
    for group in 0..2 {
        let left = servers.client(group, &Life::new()).call(&list, &[]).expect("listed").0;
        assert!(matches!(&left, Reply::Entries { entries, .. } if entries.is_empty()), "{left:?}");
    }
}

#[test]
fn a_burst_of_directories_stays_in_an_older_subtree_only_while_that_is_small() {
    for (files, stays) in [(1, true), (8192, false)] {
        let servers = Servers::new(2);
        let (first, mount) = (servers.mount(), servers.mount());
        act(&first.volume, &Op::Mkdir("/old".into())).expect("made");
        (0..files).for_each(|file| act(&first.volume, &Op::Create(format!("/old/f{file}"))).expect("made"));
        drop(first);
        let old = walk(&mount.volume, "/old").expect("there").gfid;
        let has_stayed = |name: usize| {
            act(&mount.volume, &Op::Mkdir(format!("/old/{name}"))).expect("made");
            walk(&mount.volume, &format!("/old/{name}")).expect("there").gfid.bucket() == old.bucket()
        };
        let stayed: Vec<bool> = (0..400).map(has_stayed).collect();
        let count = |some: &[bool]| some.iter().filter(|stayed| **stayed).count();
        // A name's own hash may be that bucket.
        assert!(count(&stayed[..30]) < 3, "the first ones are spread");
        assert_eq!(count(&stayed) > 10, stays, "{files} files");
    }
}

#[test]
fn a_mount_stops_filling_an_older_subtree_that_another_fills_too() {
    for (others, stays) in [(0, true), (1, false)] {
        let servers = Servers::new(2);
        let (other, mount) = (servers.mount(), servers.mount());
        act(&other.volume, &Op::Mkdir("/old".into())).expect("made");
        other.volume.transactions.settle_all(Duration::ZERO);
        let old = walk(&mount.volume, "/old").expect("there").gfid;
        let mut names = 0..4000;
        let mut has_stayed = || {
            let path = format!("/old/{}", names.next().expect("the mount recognizes the burst"));
            act(&mount.volume, &Op::Mkdir(path.clone())).expect("made");
            walk(&mount.volume, &path).expect("there").gfid.bucket() == old.bucket()
        };
        // One name's own hash may be that bucket.
        while !(has_stayed() && has_stayed()) {}
        (0..others * 100).for_each(|file| act(&other.volume, &Op::Create(format!("/old/f{file}"))).expect("made"));
        let stayed = (0..300).filter(|_| has_stayed()).count();
        assert!(if stays { stayed == 300 } else { (50..70).contains(&stayed) }, "{stayed} stayed beside {others} other mounts");
    }
}
