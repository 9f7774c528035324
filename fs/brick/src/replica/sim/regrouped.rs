//! Bricks that are taken out of their group, and come back later with what they had then, or with an empty disk, while clients
//! go on and processes die.

use super::check::{assert_appended_once, assert_linearizable};
use super::client::{Kind, LOG, REGISTERS};
use super::seeds::{begin, each_seed, end};
use super::world::{World, ms};
use crate::heal::tests::repeats;
use crate::replica::{BrickId, ConfigProposal};
use crate::store::{BrickMeta, SimStore};
use rand::RngExt;
use std::time::Duration;

const BRICKS: u64 = 3;

fn regroup(w: &mut World, gone: &[BrickId], come: &[BrickId]) {
    let new = w.config.regrouped(gone, come).expect("another brick is in sync");
    w.commit(None, ConfigProposal { expect_epoch: w.config.epoch, new });
}

/// One brick leaves, and comes back.
fn turn(w: &mut World) {
    let away = w.rng.random_range(1..=BRICKS);
    w.run_until("another primary", Duration::from_secs(60), |w| {
        // As its server does for a primary that is to leave: it goes down, and another one takes its place.
        if w.config.primary == away && w.config.in_sync.len() > 1 {
            w.crash(away);
        }
        w.config.primary != away
    });
    regroup(w, &[away], &[]);
    w.crash(away);
    // Long enough for checkpoints of the others: they clear their bitmaps, and the one that is away knows nothing of it.
    let time = w.rng.random_range(10..9000);
    w.run_for(ms(time));
    let other = away % BRICKS + 1;
    if w.rng.random_bool(0.3) {
        w.crash(other);
        w.start(other);
    }
    if w.rng.random_bool(0.3) {
        let empty = SimStore::new(BrickMeta { volume: 7, brick: away, ..BrickMeta::default() });
        w.nodes.get_mut(&away).expect("a brick").disk = Some(empty);
    }
    regroup(w, &[], &[away]);
    w.start(away);
    let time = w.rng.random_range(10..4000);
    w.run_for(ms(time));
}

fn run(seed: u64) {
    let mut w = begin(seed, BRICKS, Kind::Both);
    for _ in 0..repeats(6).max(2) {
        turn(&mut w);
    }
    w.run_until("all bricks in sync", Duration::from_secs(60), |w| w.all_in_sync());
    let (history, log) = end(&mut w);
    assert_linearizable(&history, REGISTERS, &w.tables_lost);
    assert_appended_once(&history, LOG, &log);
}

#[test]
fn bricks_leave_their_group_and_come_back_with_old_data() {
    // Each return compares all buckets, which takes seconds.
    each_seed(2, run);
}
