//! `volume check` on the damage that mounts of 0.2.0 could leave.

use super::groups::{Life, Mount, Servers};
use super::tree::{Op, act, dump, walk};
use crate::config::check_record::{Findings, GroupCheck, Stage};
use crate::jobs::check;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::volume::Volume;
use bytes::Bytes;

/// Removes a name in the group that has `of`, and nothing else.
fn lose(servers: &Servers, mount: &Mount, of: Gfid, parent: Gfid, name: Bytes) {
    let group = servers.client(mount.volume.router.home(of), &Life::new());
    let found = group.call(&Fop::Lookup { parent, name: name.clone() }, &[]).map(|(reply, _)| Reply::object(&reply));
    group.call(&Fop::Leave { parent, name, gfid: found.expect("a name").expect("an object") }, &[]).expect("removed");
}

#[test]
fn each_kind_of_fault_is_found_and_repaired_without_losing_content() {
    let servers = Servers::new(3);
    let path = String::from;
    let setup = [
        Op::Mkdir(path("/orphan")),
        Op::Create(path("/orphan/file")),
        Op::Write(path("/orphan/file"), b"kept".to_vec()),
        Op::Mkdir(path("/gone")),
        Op::Mkdir(path("/d")),
        Op::Create(path("/d/linked")),
        Op::Link(path("/d/linked"), path("/link")),
    ];
    setup.iter().for_each(|op| act(&servers.mount().volume, op).expect("done"));
    let mount = servers.mount();
    let check = |repair| check::check(&mount.volume, repair, &|| true).expect("checked");
    assert_eq!(check(true), Findings::default());
    let [orphan, gone] = ["/orphan", "/gone"].map(|path| walk(&mount.volume, path).expect("there").gfid);
    lose(&servers, &mount, Gfid::ROOT, Gfid::ROOT, "orphan".into());
    lose(&servers, &mount, Gfid::ROOT, Gfid::ROOT, "link".into());
    lose(&servers, &mount, gone, Gfid::FAR, far_name(gone, Gfid::ROOT));

    let counts = |found: Findings| (found.orphans, found.dangling, found.links, found.repaired);
    assert_eq!([counts(check(false)), counts(check(false))], [(1, 1, 1, 0); 2], "a check alone changes nothing");
    assert_eq!(counts(check(true)), (1, 1, 1, 3));
    assert_eq!(check(false), Findings::default());
    let file = walk(&mount.volume, &format!("/lost+found/{orphan}/file")).expect("adopted").gfid;
    assert_eq!(mount.volume.call(&Fop::Read { gfid: file, offset: 0, len: 9 }, &[]).expect("read").1, &b"kept"[..]);
    assert_eq!((dump(&mount.volume)["/d/linked"].links, walk(&mount.volume, "/gone")), (1, Err(Errno::ENOENT)));
}

#[test]
fn a_check_that_restarts_after_each_leg_counts_each_fault_once() {
    let servers = Servers::new(3);
    let paths = (0..24).map(|n| format!("/d{n}"));
    paths.clone().for_each(|path| act(&servers.mount().volume, &Op::Mkdir(path)).expect("done"));
    let mount = servers.mount();
    for (n, path) in paths.enumerate() {
        let dir = walk(&mount.volume, &path).expect("there").gfid;
        match n % 3 {
            0 => lose(&servers, &mount, Gfid::ROOT, Gfid::ROOT, path[1..].to_owned().into()),
            1 => lose(&servers, &mount, dir, Gfid::FAR, far_name(dir, Gfid::ROOT)),
            _ => {}
        }
    }
    let (mut parts, mut legs) = (<[GroupCheck; 3]>::default(), 0);
    for (group, part) in parts.iter_mut().enumerate() {
        while part.stage != Stage::Done {
            let next = check::check_leg(&servers.mount().volume, group, part, false, &|| true).expect("checked");
            *part = serde_json::from_value(serde_json::to_value(next).expect("plain data")).expect("a state");
            legs += 1;
        }
    }
    let visited: u64 = parts.iter().map(|part| part.estimate().done).sum();
    let found: Findings = parts.into_iter().map(|part| part.findings).sum();
    assert!(legs > 12, "{legs}");
    assert_eq!((found.orphans, found.dangling, visited), (8, 8, 32), "16 directories and 16 pointers are left");
}
