//! How many groups an operation asks, and how often.

use super::groups::{Mount, Servers};
use super::tree::{Op, act, walk};
use brickraft_vocabulary::fop::{Fop, Gfid};
use brickraft_vocabulary::volume::Volume;
use bytes::Bytes;
use std::collections::BTreeSet;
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
