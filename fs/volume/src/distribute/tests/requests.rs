//! How many groups an operation asks, and how often.

use super::groups::{Mount, Servers};
use super::tree::{Op, act, walk};
use brickraft_vocabulary::fop::{Fop, Gfid};
use brickraft_vocabulary::volume::Volume;
use bytes::Bytes;
use std::collections::BTreeSet;

/// Names of which each directory has another home, where there are several groups, and the file's directory another than the
/// one that it goes to.
fn name_elsewhere(mount: &Mount, parent: &str, start: &str, not: &[usize]) -> String {
    let dir = walk(&mount.volume, parent).expect("it is there").gfid;
    let few = not.len().min(mount.volume.map.known().groups.len() - 1);
    let home = |name: &String| mount.volume.home(Gfid::in_bucket(Gfid::directory_bucket(dir, name.as_bytes()), [0; 14]));
    (0..).map(|n| format!("{start}{n}")).find(|name| !not[..few].contains(&home(name))).expect("there are many")
}

/// Groups and requests of the last operation alone.
fn cost(mount: &Mount, fop: &Fop) -> (usize, usize) {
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
        let a = name_elsewhere(&mount, "/", "a", &[mount.volume.home(Gfid::ROOT)]);
        act(&mount.volume, &Op::Mkdir(format!("/{a}"))).expect("mkdir");
        let dir = walk(&mount.volume, &format!("/{a}")).expect("made").gfid;
        let home = mount.volume.home(dir);
        let b = name_elsewhere(&mount, "/", "b", &[home, mount.volume.home(Gfid::ROOT)]);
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

        let two = |steps| if far { (2, steps) } else { (1, 1) };
        assert_eq!(cost(&mount, &Fop::Link { gfid: file, parent: other, name: name("l") }), two(2), "link");
        assert_eq!(cost(&mount, &Fop::Lookup { parent: other, name: name("l") }), two(2), "lookup of a name that points elsewhere");
        assert_eq!(cost(&mount, &Fop::Unlink { parent: other, name: name("l") }), two(4), "unlink of a name that points elsewhere");
        assert_eq!(cost(&mount, &rename(dir, "y", other, "y")), two(5), "rename to another directory");
        assert_eq!(cost(&mount, &Fop::Unlink { parent: other, name: name("y") }), two(4), "unlink");

        let sub = name_elsewhere(&mount, &format!("/{a}"), "sub", &[home]);
        let bucket = Gfid::directory_bucket(dir, sub.as_bytes());
        let mkdir = Fop::MkDir { parent: dir, name: name(&sub), gfid: Gfid::in_bucket(bucket, [8; 14]), mode, uid, gid };
        assert_eq!(cost(&mount, &mkdir), two(3), "mkdir");
        assert_eq!(cost(&mount, &Fop::RmDir { parent: dir, name: name(&sub) }), two(4), "rmdir");
    }
}
