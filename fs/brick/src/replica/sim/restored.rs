//! Bricks and records that are restored from backups: the newer copy is never healed from the older one.

use super::client::{Client, Kind, create};
use super::recipes::{act, begin, content, world, write, wrote};
use super::seeds::each_seed;
use super::world::{World, ms};
use crate::replica::{BrickId, Conflict, GroupConfig, ReplicaCore};
use crate::store::{BrickStore, SimStore};
use brickraft_vocabulary::fop::{Bucket, Fop, Gfid};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::time::Duration;

fn core(w: &mut World, brick: BrickId) -> &mut ReplicaCore<SimStore> {
    w.nodes.get_mut(&brick).and_then(|node| node.core.as_mut()).expect("it runs")
}

/// Creates a file and syncs it.
fn make(w: &mut World, name: &str) {
    let gfid = Gfid::in_bucket(Bucket(0), w.rng.random());
    act(w, 0, create(Gfid::ROOT, name, gfid)).expect("created");
    act(w, 0, Fop::Fsync { gfid, data_only: false }).expect("synced");
}

/// Ends both bricks by a power cut or a kill, some time after the last change.
fn stop_both(w: &mut World) {
    let quiet = w.rng.random_range(50..3000);
    w.run_for(ms(quiet));
    let power = w.rng.random_bool(0.5);
    // Neither may hear of the other's end.
    w.cut(1, 2);
    for brick in [1, 2] {
        if power { w.power_cut(brick) } else { w.crash(brick) }
    }
    w.cut.clear();
    w.restored = true;
}

/// A group of which one brick was restored from a copy without `/late`; both are down. Returns that brick.
fn with_old_copy(seed: u64) -> (World, BrickId) {
    let mut w = world(2, 1);
    w.rng = SmallRng::seed_from_u64(seed);
    let old = w.rng.random_range(1..=2);
    make(&mut w, "early");
    let mut backup = core(&mut w, old).store().clone();
    backup.kill_process(&mut w.rng);
    make(&mut w, "late");
    stop_both(&mut w);
    w.nodes.get_mut(&old).expect("a brick").disk = Some(backup);
    (w, old)
}

/// What `volume recover` commits.
fn promote(w: &mut World, brick: BrickId) {
    let epoch = [1, 2].map(|b| core(w, b).store().meta().epoch).into_iter().fold(w.config.epoch, u64::max) + 1;
    let incarnations = [(brick, core(w, brick).store().meta().held)].into();
    w.config = GroupConfig { epoch, primary: brick, in_sync: vec![brick], members: vec![1, 2], incarnations };
    w.run_for(Duration::from_secs(2));
}

#[test]
fn an_old_copy_that_starts_together_with_the_other_is_healed() {
    each_seed(8, |seed| {
        let (mut w, old) = with_old_copy(seed);
        w.settle();
        w.assert_equal();
        assert!(w.picture(old).contains_key("/late"));
    });
}

#[test]
fn an_old_copy_that_starts_first_stops_serving_when_the_newer_one_returns() {
    each_seed(8, |seed| {
        let (mut w, old) = with_old_copy(seed);
        let new = 3 - old;
        w.start(old);
        w.run_until("the old copy takes the group", Duration::from_secs(20), |w| w.config.in_sync == [old]);
        w.run_for(Duration::from_secs(1));
        w.start(new);
        w.run_for(Duration::from_secs(5));
        assert_eq!([old, new].map(|b| core(&mut w, b).conflict()), [Some(Conflict::Outdated), Some(Conflict::Newer)]);
        begin(&mut w, 0, write(0));
        w.run_for(Duration::from_secs(5));
        assert!(!w.clients[0].is_idle(), "the old copy took a write");
        promote(&mut w, new);
        w.run_until("the write", Duration::from_secs(20), |w| w.clients.iter().all(Client::is_idle));
        assert_eq!(content(&mut w, 0), wrote(&w, 0));
        assert!(w.picture(old).contains_key("/late"));
    });
}

/// `serving` has `/since` and lacks `/late`; the other brick the reverse. Both must stay so until one is given up.
fn both_are_kept(w: &mut World, serving: BrickId) {
    let other = 3 - serving;
    for _ in 0..2 {
        w.start(other);
        w.run_for(Duration::from_secs(10));
        assert_eq!(core(w, other).conflict(), Some(Conflict::Diverged));
        assert!(w.picture(other).contains_key("/late") && w.picture(serving).contains_key("/since"));
        w.crash(other);
    }
    w.start(other);
    w.run_for(Duration::from_secs(1));
    let source = w.rng.random_range(1..=2);
    promote(w, source);
    assert!(!core(w, source).discard_history(), "a brick in sync gives nothing up");
    assert!(core(w, 3 - source).discard_history());
    w.settle();
    w.assert_equal();
    let kept = w.picture(1);
    assert_eq!((kept.contains_key("/since"), kept.contains_key("/late")), (source == serving, source == other));
}

#[test]
fn an_old_copy_that_was_written_to_has_diverged() {
    each_seed(3, |seed| {
        let (mut w, old) = with_old_copy(seed);
        w.start(old);
        make(&mut w, "since");
        both_are_kept(&mut w, old);
    });
}

#[test]
fn old_records_do_not_let_a_stale_brick_heal_the_current_one() {
    each_seed(3, |seed| {
        let mut w = world(2, 1);
        w.rng = SmallRng::seed_from_u64(seed);
        let (snapshot, stale) = (w.config.clone(), w.rng.random_range(1..=2));
        w.power_cut(stale);
        make(&mut w, "late");
        let reached = w.config.epoch;
        stop_both(&mut w);
        w.config = snapshot;
        w.clients[0] = Client::new(1, 2, Kind::Idle);
        w.start(stale);
        make(&mut w, "since");
        assert!(w.config.epoch >= reached, "the epochs no longer show that the records went back");
        both_are_kept(&mut w, stale);
    });
}
