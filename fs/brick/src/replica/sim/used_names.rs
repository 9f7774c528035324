//! Failed lookups that the primary answers alone, and those that it must still check.

use super::client::register;
use super::recipes::{act, begin, gfid, lookup, mkdir, world};
use super::world::{World, ms};
use crate::replica::ReplicaError;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply};
use std::time::Duration;

fn world_with_new_directory(bricks: u64) -> World {
    let mut w = world(bricks, 2);
    // The client learns the epoch first: a mkdir that it has to send again does not count.
    act(&mut w, 0, Fop::StatFs).unwrap();
    act(&mut w, 0, mkdir(Gfid::ROOT, "d", gfid(70))).unwrap();
    w
}

fn assert_lost_name_is_repaired(w: &mut World) {
    let primary = w.config.primary;
    w.nodes.get_mut(&primary).unwrap().core.as_mut().unwrap().store().damage_remove(gfid(70), b"f").unwrap();
    assert!(matches!(act(w, 0, lookup(gfid(70), "f")), Ok(Reply::Attr(_))));
}

#[test]
fn a_name_that_never_existed_needs_no_second_brick() {
    let mut w = world_with_new_directory(2);
    w.cut(1, 2);
    begin(&mut w, 0, lookup(gfid(70), "f"));
    begin(&mut w, 1, lookup(Gfid::ROOT, "f"));
    w.run_for(ms(50));
    assert_eq!(w.clients[0].results.last(), Some(&Err(ReplicaError::Errno(Errno::ENOENT))));
    assert!(!w.clients[1].is_idle(), "the root is older than this primary");
}

#[test]
fn a_lost_name_is_repaired_however_it_was_added() {
    let parent = gfid(70);
    let changes = [
        Fop::Create { parent, name: "f".into(), gfid: gfid(71), mode: 0o600, uid: 0, gid: 0, open: false },
        Fop::Link { gfid: register(0), parent, name: "f".into() },
        Fop::Rename { parent: Gfid::ROOT, name: "r0".into(), new_parent: parent, new_name: "f".into(), flags: 0 },
    ];
    for change in changes {
        let mut w = world_with_new_directory(2);
        act(&mut w, 0, change).unwrap();
        assert_lost_name_is_repaired(&mut w);
    }
}

#[test]
fn a_mkdir_that_is_repeated_at_a_new_primary_does_not_make_the_directory_new() {
    let mut w = world_with_new_directory(3);
    act(&mut w, 0, Fop::Link { gfid: register(0), parent: gfid(70), name: "f".into() }).unwrap();
    w.crash(w.config.primary);
    w.run_for(Duration::from_secs(5));
    act(&mut w, 0, lookup(gfid(70), "f")).unwrap();
    act(&mut w, 0, mkdir(Gfid::ROOT, "d", gfid(70))).unwrap();
    assert_lost_name_is_repaired(&mut w);
}
