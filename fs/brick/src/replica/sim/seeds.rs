//! Seeds in a loop: crashes, power cuts, partitions, pauses, loss and duplication, and what must hold through it all.

use super::check::{Span, assert_appended_once, assert_appended_survives, assert_linearizable, assert_synced_survives};
use super::client::{Client, Kind, LOG, REGISTERS};
use super::world::{World, ms};
use crate::heal::tests::repeats;
use bytes::Bytes;
use rand::RngExt;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

#[derive(Clone, Copy, PartialEq)]
enum Faults {
    /// No power is lost: nothing that was acknowledged may be.
    Processes,
    /// Power is lost, of all bricks at once too: what was synced survives.
    Power,
}

fn seeds(in_soak: u64) -> u64 {
    std::env::var("BRICKRAFT_SIM_SEEDS").ok().and_then(|s| s.parse().ok()).unwrap_or(repeats(in_soak))
}

fn first_seed() -> u64 {
    std::env::var("BRICKRAFT_SIM_SEED").ok().and_then(|s| s.parse().ok()).unwrap_or(1)
}

fn fault(w: &mut World, faults: Faults, bricks: u64) {
    let a = w.rng.random_range(1..=bricks);
    let b = a % bricks + 1;
    match w.rng.random_range(0..12) {
        0 => w.crash(a),
        1 => w.stop(a),
        2 => {
            w.crash(a);
            w.start(a);
        }
        3 | 4 => w.cut(a, b),
        5 => {
            w.store_cut.insert(a);
            w.note(format!("store cut {a}"));
        }
        6 => {
            let client = w.rng.random_range(0..w.clients.len());
            w.client_cut.insert((client, a));
        }
        7 => {
            let time = w.rng.random_range(100..4000);
            let until = w.now.after(ms(time));
            w.note(format!("pause {a} for {time} ms"));
            w.nodes.get_mut(&a).unwrap().paused = until;
        }
        8 => w.loss = 0.05,
        9 => w.duplication = 0.05,
        10 if faults == Faults::Power => {
            for b in 1..=bricks {
                w.power_cut(b);
            }
        }
        10 | 11 if faults == Faults::Power => w.power_cut(a),
        10 => w.nodes.get_mut(&a).unwrap().skew_s = w.rng.random_range(-3600..3600),
        _ => {}
    }
}

/// A world in which three clients are at work.
pub(super) fn begin(seed: u64, bricks: u64, kind: Kind) -> World {
    let mut w = World::new(seed, bricks);
    for n in 0..3 {
        w.clients.push(Client::new(n, bricks, kind));
        w.wake(n, ms(10));
    }
    w.run_until("setup", Duration::from_secs(20), |w| w.clients.iter().all(|c| c.done >= 6));
    w
}

/// Lets the clients end, and looks whether the bricks are equal. All that clients saw, and what the log holds.
pub(super) fn end(w: &mut World) -> (Vec<Span>, Bytes) {
    for c in &mut w.clients {
        c.kind = Kind::Setup;
    }
    w.run_until("quiet", Duration::from_secs(20), |w| w.clients.iter().all(Client::is_idle));
    w.settle();
    w.assert_equal();
    super::usage::assert_accounts(w);
    (w.clients.iter().flat_map(|c| c.history.iter().copied()).collect(), w.picture(1)["/log"].1.clone())
}

fn run(seed: u64, bricks: u64, faults: Faults) -> (u64, u64) {
    let mut w = begin(seed, bricks, if faults == Faults::Power { Kind::Registers } else { Kind::Both });
    for _ in 0..w.rng.random_range(4..20) {
        let time = w.rng.random_range(20..2500);
        w.run_for(ms(time));
        if w.rng.random_bool(0.5) && super::transfers::start(&mut w) {
            let time = w.rng.random_range(0..40);
            w.run_for(ms(time));
        }
        fault(&mut w, faults, bricks);
        if w.rng.random_bool(0.3) {
            w.mend_all();
        }
    }
    w.mend_all();
    w.run_until("all bricks in sync", Duration::from_secs(60), |w| w.all_in_sync());
    let before: Vec<_> = w.clients.iter().map(|c| c.done).collect();
    w.run_until("progress", Duration::from_secs(20), |w| w.clients.iter().zip(&before).all(|(c, b)| c.done > *b + 3));
    let (history, log) = end(&mut w);
    if faults == Faults::Power {
        assert_synced_survives(&history, REGISTERS, &w.cuts);
        assert_appended_survives(&history, LOG, &log, &w.cuts);
    } else {
        assert_linearizable(&history, REGISTERS, &w.tables_lost);
        assert_appended_once(&history, LOG, &log);
    }
    (w.trace, w.clients.iter().map(|c| c.done).sum())
}

/// Runs [`repeats`] seeds, or those that the environment names. Prints the one that fails.
pub(super) fn each_seed(in_soak: u64, mut run: impl FnMut(u64)) {
    let first = first_seed();
    for seed in first..first + seeds(in_soak) {
        if let Err(e) = std::panic::catch_unwind(AssertUnwindSafe(|| run(seed))) {
            println!("seed {seed} failed: BRICKRAFT_SIM_SEED={seed} BRICKRAFT_SIM_SEEDS=1");
            std::panic::resume_unwind(e);
        }
    }
}

fn sweep(bricks: u64, faults: Faults, in_soak: u64) {
    let mut ops = 0;
    each_seed(in_soak, |seed| ops += run(seed, bricks, faults).1);
    println!("{ops} operations");
}

#[test]
fn two_bricks_survive_processes_and_networks() {
    sweep(2, Faults::Processes, 30);
}

#[test]
fn three_bricks_survive_processes_and_networks() {
    sweep(3, Faults::Processes, 30);
}

#[test]
fn two_bricks_survive_power_cuts() {
    sweep(2, Faults::Power, 30);
}

#[test]
fn three_bricks_survive_power_cuts() {
    sweep(3, Faults::Power, 30);
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    each_seed(3, |seed| assert_eq!(run(seed, 3, Faults::Processes), run(seed, 3, Faults::Processes)));
}
