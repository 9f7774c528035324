//! A brick whose disk fails or hangs while it returns to its group, or at a checkpoint.

use super::recipes::{act, content, world, write};
use super::usage::core;
use super::world::World;
use crate::heal::HealPlan;
use crate::replica::dispatch::RoleState;
use crate::replica::{BrickId, ReplicaCore};
use crate::store::SimStore;
use std::time::Duration;

fn store(w: &mut World, brick: BrickId) -> &mut SimStore {
    w.nodes.get_mut(&brick).unwrap().core.as_mut().unwrap().store()
}

/// A group whose secondary has just restarted and needs a heal, and that brick.
fn with_returning_brick() -> (World, BrickId) {
    let mut w = world(2, 1);
    let brick = 3 - w.config.primary;
    w.crash(brick);
    act(&mut w, 0, write(0)).unwrap();
    w.start(brick);
    store(&mut w, brick).set_cold(0);
    (w, brick)
}

/// The world panics when a brick stops itself.
#[test]
#[should_panic(expected = "cannot sync the brick")]
fn a_brick_that_cannot_sync_its_heal_stops() {
    let (mut w, brick) = with_returning_brick();
    store(&mut w, brick).fail_next_sync();
    w.run_for(Duration::from_secs(5));
}

#[test]
#[should_panic(expected = "cannot sync the brick")]
fn a_secondary_that_cannot_sync_a_checkpoint_stops() {
    let mut w = world(2, 1);
    act(&mut w, 0, write(0)).unwrap();
    let secondary = 3 - w.config.primary;
    store(&mut w, secondary).fail_next_sync();
    w.run_for(Duration::from_secs(10));
}

#[test]
fn changes_go_on_while_its_sync_hangs() {
    let (mut w, brick) = with_returning_brick();
    store(&mut w, brick).set_stalled(true);
    w.run_for(Duration::from_secs(12));
    let began = w.now;
    for _ in 0..2 {
        act(&mut w, 0, write(0)).unwrap();
    }
    assert!(w.now.since(began) < Duration::from_secs(2), "the group was frozen again");
    assert!(!w.all_in_sync());
    store(&mut w, brick).set_stalled(false);
    w.run_until("the brick joins as soon as its sync ends", Duration::from_secs(10), |w| w.all_in_sync());
    content(&mut w, 0);
}

/// Otherwise damage that no scrub repairs would stop the heal again and again.
#[test]
fn a_scrub_that_a_heal_has_waited_for_still_counts_after_another() {
    let (mut w, absent) = (world(2, 1), 3);
    let primary = w.config.primary;
    for precedes in [Some(absent), None] {
        let ReplicaCore { cx, parts } = core(&mut w, primary);
        let RoleState::Primary(p) = &mut parts.role else { panic!("not the primary") };
        assert!(p.scrubs.begin(cx, &mut p.pipeline.heals, HealPlan::full(), precedes));
        w.run_for(Duration::from_secs(5));
    }
    let RoleState::Primary(p) = &mut core(&mut w, primary).parts.role else { panic!("not the primary") };
    assert!(!p.scrubs.is_running() && p.scrubs.take_compared(absent));
}
