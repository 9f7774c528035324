//! Bricks whose file systems differ, and changes that fail half way: the copies stay in sync and equal.

use super::client::{Client, log, register};
use super::recipes::{act, begin, world};
use super::seeds::each_seed;
use super::world::{World, ms};
use crate::replica::{BrickId, ReplicaError};
use crate::store::{Limits, SimStore};
use brickraft_vocabulary::fop::{Bucket, Errno, FALLOC_ZERO_RANGE, Fop, Gfid, Reply, SetAttr, TimeSpec};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::time::Duration;

const SMALL: Limits = Limits {
    name_bytes: 20,
    symlink_bytes: 10,
    file_bytes: 100,
    links: 1,
    xattr_bytes: 60,
    xattrs_bytes: 100,
    time_max: 1 << 31,
    zeroes: false,
    ..Limits::NONE
};

fn disk(w: &mut World, brick: BrickId) -> &mut SimStore {
    w.nodes.get_mut(&brick).unwrap().core.as_mut().unwrap().store()
}

/// Restarts a brick on a file system with [`SMALL`] limits.
fn shrink(w: &mut World, brick: BrickId) {
    disk(w, brick).set_limits(SMALL);
    w.crash(brick);
    w.start(brick);
}

fn symlink(name: &str, target_bytes: usize) -> Fop {
    let (name, target, gfid) =
        (name.to_owned().into(), vec![b'x'; target_bytes].into(), Gfid::in_bucket(Bucket(0), [target_bytes as u8; 14]));
    Fop::Symlink { parent: Gfid::ROOT, name, gfid, target, uid: 0, gid: 0 }
}

fn assert_limits_hold(w: &mut World) {
    let gfid = register(0);
    let xattr = |name: &str, bytes| Fop::SetXattr { gfid, name: name.to_owned().into(), value: vec![1; bytes].into(), flags: 0 };
    act(w, 0, xattr("user.a", 40)).unwrap();
    let refused = [
        (symlink("link", 11), Errno::ENAMETOOLONG),
        (symlink(&"n".repeat(21), 9), Errno::ENAMETOOLONG),
        (Fop::Link { gfid, parent: Gfid::ROOT, name: "second".into() }, Errno::EMLINK),
        (Fop::SetAttr { gfid, set: SetAttr { size: Some(101), ..SetAttr::default() } }, Errno::EFBIG),
        (Fop::Write { gfid, offset: 100 }, Errno::EFBIG),
        (Fop::Fallocate { gfid, offset: 100, len: 1, mode: 0 }, Errno::EFBIG),
        (Fop::Fallocate { gfid, offset: 0, len: 1, mode: FALLOC_ZERO_RANGE }, Errno::EOPNOTSUPP),
        (xattr("user.a", 41), Errno::ENOSPC),
        (xattr("user.b", 40), Errno::ENOSPC),
    ];
    for (fop, error) in refused {
        assert_eq!(act(w, 0, fop.clone()), Err(ReplicaError::Errno(error)), "{fop:?}");
    }
    assert!(matches!(act(w, 0, Fop::Write { gfid, offset: 97 }), Ok(Reply::Written { len: 3, .. })));
    let late = SetAttr { mtime: Some(TimeSpec { sec: 1 << 40, nsec: 5 }), ..SetAttr::default() };
    let clamped = TimeSpec { sec: SMALL.time_max, nsec: 0 };
    assert!(matches!(act(w, 0, Fop::SetAttr { gfid, set: late }), Ok(Reply::Attr(attr)) if attr.mtime == clamped));
}

#[test]
fn what_one_brick_cannot_hold_is_refused_also_while_it_is_down() {
    for (bricks, small) in [(2, 1), (2, 2), (3, 1), (3, 3)] {
        let mut w = world(bricks, 1);
        shrink(&mut w, small);
        w.settle();
        let epoch = w.config.epoch;
        assert_limits_hold(&mut w);
        act(&mut w, 0, symlink("fits", 10)).unwrap();
        act(&mut w, 0, Fop::Unlink { parent: Gfid::ROOT, name: "fits".into() }).unwrap();
        assert_eq!(w.config.epoch, epoch, "no brick left the in-sync set");

        // With another primary.
        let primary = w.config.primary;
        w.crash(primary);
        w.settle();
        assert_ne!(w.config.primary, primary);
        assert_limits_hold(&mut w);

        // The others remember its limits over a restart.
        w.crash(small);
        assert_limits_hold(&mut w);
        let others: Vec<_> = (1..=bricks).filter(|brick| *brick != small).collect();
        others.iter().for_each(|&brick| w.crash(brick));
        others.iter().for_each(|&brick| w.start(brick));
        assert_limits_hold(&mut w);
        w.settle();
        w.assert_equal();
    }
}

#[test]
fn a_new_brick_that_cannot_hold_an_object_is_reported_until_the_object_is_gone() {
    let mut w = world(2, 1);
    w.crash(2);
    act(&mut w, 0, symlink("long", 11)).unwrap();
    w.nodes.get_mut(&2).unwrap().disk.as_mut().unwrap().set_limits(SMALL);
    w.start(2);
    let state = |w: &World| w.nodes[&1].core.as_ref().unwrap().info().heals[0].state.clone();
    w.run_until("the report", Duration::from_secs(20), |w| state(w).starts_with("cannot copy"));
    assert_eq!(state(&w), "cannot copy /long (name or symbolic link too long for the brick's file system)");
    act(&mut w, 0, Fop::Unlink { parent: Gfid::ROOT, name: "long".into() }).unwrap();
    w.settle();
    w.assert_equal();
}

const FALLOCATE_BYTES: u64 = 9000;

fn fallocate() -> Fop {
    Fop::Fallocate { gfid: log(), offset: 0, len: FALLOCATE_BYTES, mode: 0 }
}

#[test]
fn an_fallocate_that_fails_on_any_brick_is_answered_when_the_copies_are_equal() {
    for cuts in [[Some(5), None], [None, Some(5)], [Some(5), Some(3)]] {
        let mut w = world(2, 1);
        for (brick, cut) in [1, 2].into_iter().zip(cuts) {
            cut.into_iter().for_each(|bytes| disk(&mut w, brick).cut_next_write(bytes));
        }
        let epoch = w.config.epoch;
        begin(&mut w, 0, fallocate());
        while !w.clients[0].is_idle() {
            w.run_for(Duration::from_micros(20));
        }
        assert_eq!(w.clients[0].results.last(), Some(&Err(ReplicaError::Errno(Errno::ENOSPC))), "{cuts:?}");
        w.assert_equal();
        w.run_for(Duration::from_secs(2));
        assert_eq!(w.config.epoch, epoch, "{cuts:?}");
    }
}

/// The old primary keeps running, so whatever the repair held there must have been given back.
#[test]
fn a_primary_that_is_replaced_during_a_repair_applies_changes_again() {
    each_seed(30, |seed| {
        let mut w = world(2, 1);
        w.rng = SmallRng::seed_from_u64(seed);
        let (primary, secondary) = (w.config.primary, w.config.primary % 2 + 1);
        disk(&mut w, secondary).cut_next_write(5);
        begin(&mut w, 0, fallocate());
        let delay = Duration::from_micros(w.rng.random_range(0..6000));
        w.run_for(ms(1) + delay);
        w.store_cut.insert(primary);
        w.cut(primary, secondary);
        w.run_until("a new primary", Duration::from_secs(30), |w| w.config.primary == secondary);
        w.settle();
        let epoch = w.config.epoch;
        act(&mut w, 0, fallocate()).unwrap();
        assert_eq!(w.config.epoch, epoch, "no brick left the in-sync set");
        w.assert_equal();
    });
}

/// One brick of three has no room, another has taken the space, and the primary dies before, during or after the repair.
#[test]
fn a_failed_fallocate_leaves_equal_copies_whenever_the_primary_dies() {
    each_seed(30, |seed| {
        let mut w = world(3, 1);
        w.rng = SmallRng::seed_from_u64(seed);
        let primary = w.config.primary;
        disk(&mut w, primary % 3 + 1).cut_next_write(5);
        begin(&mut w, 0, fallocate());
        let delay = Duration::from_micros(w.rng.random_range(0..6000));
        w.run_for(ms(1) + delay);
        w.crash(primary);
        w.run_until("an answer", Duration::from_secs(30), |w| w.clients.iter().all(Client::is_idle));
        w.run_for(Duration::from_secs(2));
        let survivors: Vec<_> = w.config.in_sync.clone().into_iter().map(|brick| w.picture(brick)).collect();
        assert!(survivors.len() == 2 && survivors[0] == survivors[1], "{survivors:?}");
        let succeeded = w.clients[0].results.last().unwrap().is_ok();
        assert_eq!(survivors[0]["/log"].0.size == FALLOCATE_BYTES, succeeded);
    });
}
