//! Planned changes of primary. [`super::seeds`] combines them with faults.

use super::check::{assert_appended_once, assert_linearizable};
use super::client::{Kind, LOG, REGISTERS};
use super::recipes::{act, content, world, write};
use super::seeds::{begin, each_seed, end};
use super::world::{World, ms};
use crate::replica::{ConfigProposal, GroupConfig, ReplicaEvent};
use rand::RngExt;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(10);

/// Asks the primary to pass its role to the next brick.
pub(super) fn start(w: &mut World) -> bool {
    let (primary, bricks) = (w.config.primary, w.nodes.len() as u64);
    w.nodes.get_mut(&primary).unwrap().core.as_mut().is_some_and(|core| core.transfer_primary(primary % bricks + 1))
}

#[test]
fn the_role_goes_round_under_load_and_no_brick_leaves() {
    each_seed(10, |seed| {
        let mut w = begin(seed, 2 + seed % 2, Kind::Both);
        w.run_until("all bricks in sync", LIMIT, |w| w.all_in_sync());
        let first_epoch = w.config.epoch;
        for _ in 0..10 {
            let before = w.config.clone();
            w.run_until("the start of a transfer", LIMIT, start);
            // An operation that has overtaken its configuration is sent again after 250 ms, and the forwarded ones behind it after 500.
            w.run_until("another primary", ms(750), |w| w.config.primary != before.primary);
            assert_ne!(w.config.incarnations[&before.primary], before.incarnations[&before.primary]);
            let time = w.rng.random_range(0..300);
            w.run_for(ms(time));
        }
        let (history, log) = end(&mut w);
        assert_eq!(w.config.epoch, first_epoch + 10, "a brick left and came back");
        assert_linearizable(&history, REGISTERS, &[]);
        assert_appended_once(&history, LOG, &log);
    });
}

#[test]
fn a_primary_that_gets_its_role_back_unnoticed_takes_over_again() {
    let mut w = world(3, 1);
    let primary = w.config.primary;
    w.run_until("the start of a transfer", LIMIT, start);
    w.give(primary, ReplicaEvent::Timer);
    w.nodes.get_mut(&primary).unwrap().paused = w.now.after(ms(200));
    w.run_until("another primary", LIMIT, |w| w.config.primary != primary);
    let (expect_epoch, epoch) = (w.config.epoch, w.config.epoch + 1);
    w.commit(None, ConfigProposal { expect_epoch, new: GroupConfig { epoch, primary, ..w.config.clone() } });
    w.nodes.get_mut(&primary).unwrap().paused = w.now;
    w.give(primary, ReplicaEvent::Config(w.config.clone()));
    act(&mut w, 0, write(0)).unwrap();
    assert_eq!(w.config.epoch, epoch, "a secondary did not follow");
    content(&mut w, 0);
}

#[test]
fn a_group_with_a_brick_down_keeps_its_primary() {
    let mut w = world(3, 1);
    w.crash((w.config.primary + 1) % 3 + 1);
    act(&mut w, 0, write(0)).unwrap();
    assert!(!start(&mut w));
}
