//! Full heals and scrubs resume where a restart or a failover has interrupted them.

use super::client::{Client, Kind, create};
use super::recipes::{act, gfid, mkdir};
use super::rejoin::{Workload, disk};
use super::seeds::each_seed;
use super::usage::{assert_accounts, core, count};
use super::world::{World, ms, timing};
use crate::heal::HealStore;
use crate::replica::{AdminRequest, BrickId, ReplicaEvent};
use crate::store::{BrickMeta, BrickStore, SimStore};
use brickraft_vocabulary::fop::{Bucket, Fop, Gfid};
use rand::RngExt;

const FILES: u16 = 160;

/// The files ascend with `n`, and are spread evenly over the buckets.
fn file(buckets: u16, n: u16) -> Gfid {
    let (each, mut rest) = (FILES / buckets, [0xfd; 14]);
    rest[0] = (n % each * 250 / each) as u8;
    Gfid::in_bucket(Bucket(n / each), rest)
}

fn filled(bricks: u64, buckets: u16) -> World {
    let mut w = World::new(42, bricks);
    w.clients.push(Client::new(0, bricks, Kind::Idle));
    w.settle();
    for n in 0..FILES {
        let (gfid, name) = (file(buckets, n), n.to_string());
        let dir = Gfid::in_bucket(gfid.bucket(), [0xfe; 14]);
        if n % (FILES / buckets) == 0 {
            act(&mut w, 0, mkdir(Gfid::ROOT, &name, dir)).unwrap();
        }
        act(&mut w, 0, create(dir, &name, gfid)).unwrap();
        act(&mut w, 0, Fop::Write { gfid, offset: 0 }).unwrap();
    }
    w.run_for(timing().checkpoint * 3);
    w
}

fn replace_disk(w: &mut World, brick: BrickId) {
    w.stop(brick);
    *disk(w, brick) = SimStore::new(BrickMeta { volume: 7, brick, ..BrickMeta::default() });
    w.start(brick);
}

/// The percentage that the primary shows for a pass.
fn percent(w: &World, state: &str) -> Option<u64> {
    let info = w.nodes[&w.config.primary].core.as_ref()?.info().heals.into_iter().find(|heal| heal.state == state)?;
    Some(info.buckets_done * 100 / (info.buckets_done + info.buckets_left).max(1))
}

/// Runs in short steps, so that no leg is missed.
fn step_until(w: &mut World, mut is_reached: impl FnMut(&mut World) -> bool) {
    let limit = w.now.after(ms(60_000));
    while !is_reached(w) {
        assert!(w.now < limit, "timed out");
        w.run_for(ms(1));
    }
}

/// Interrupts a pass after three quarters, and returns the percentage at which it goes on.
fn resumes_at(w: &mut World, state: &str, fault: fn(&mut World, BrickId), victim: BrickId) -> u64 {
    // The estimates of the first legs are rough.
    let has_copies = |w: &mut World| {
        w.config
            .members
            .clone()
            .into_iter()
            .all(|brick| [1, 20].into_iter().any(|buckets| disk(w, brick).heal_stat(file(buckets, FILES * 3 / 4 + 1)).is_ok()))
    };
    step_until(w, |w| percent(w, state) >= Some(75) && has_copies(w));
    fault(w, victim);
    step_until(w, |w| percent(w, state).is_none());
    // A third brick would be healed too, and show its own progress.
    if w.config.members.len() == 2 {
        w.start(victim);
    }
    step_until(w, |w| percent(w, state).is_some());
    percent(w, state).unwrap()
}

#[test]
fn a_full_heal_resumes_after_a_restart_of_either_brick_and_after_a_failover() {
    let [stop, power_cut]: [fn(&mut World, BrickId); 2] = [World::stop, World::power_cut];
    for (bricks, buckets, fault, hits_primary) in
        [(2, 1, stop, false), (2, 20, power_cut, false), (2, 1, power_cut, true), (3, 20, power_cut, true)]
    {
        let mut w = filled(bricks, buckets);
        let (primary, new) = (w.config.primary, w.config.primary % bricks + 1);
        replace_disk(&mut w, new);
        let at = resumes_at(&mut w, "bulk", fault, if hits_primary { primary } else { new });
        assert!(at >= 50, "{bricks} bricks, {buckets} buckets: at {at}%");
        w.settle();
        w.assert_equal();
    }
}

#[test]
fn a_resumed_heal_brings_what_has_changed_before_its_cursor() {
    let mut w = filled(2, 20);
    let new = 3 - w.config.primary;
    replace_disk(&mut w, new);
    let stop_and_change = |w: &mut World, brick| {
        w.stop(brick);
        act(w, 0, Fop::Write { gfid: file(20, 30), offset: 100 }).unwrap();
        act(w, 0, create(Gfid::ROOT, "new", gfid(251))).unwrap();
    };
    assert!(resumes_at(&mut w, "bulk", stop_and_change, new) >= 50);
    w.settle();
    w.assert_equal();
}

#[test]
fn a_full_heal_copies_an_orphan_that_gets_a_name_behind_the_cursor() {
    let mut w = filled(2, 20);
    let (away, parent, gfid) = (3 - w.config.primary, Gfid::ROOT, Gfid::in_bucket(Bucket(1), [1; 14]));
    act(&mut w, 0, Fop::Create { parent, name: "tmp".into(), gfid, mode: 0o644, uid: 0, gid: 0, open: true }).unwrap();
    act(&mut w, 0, Fop::Unlink { parent, name: "tmp".into() }).unwrap();
    act(&mut w, 0, Fop::Write { gfid, offset: 0 }).unwrap();
    w.stop(away);
    act(&mut w, 0, Fop::Write { gfid, offset: 0 }).unwrap();
    w.give(w.config.primary, ReplicaEvent::Admin { id: 1, request: AdminRequest::HealFull });
    w.start(away);
    step_until(&mut w, |w| percent(w, "bulk") >= Some(25));
    act(&mut w, 0, Fop::Link { gfid, parent, name: "named".into() }).unwrap();
    assert!(percent(&w, "bulk").is_some());
    w.settle();
    w.assert_equal();
}

#[test]
fn the_heal_of_a_large_bucket_keeps_few_nameless_files_in_the_accounts() {
    for has_quotas in [false, true] {
        let mut w = filled(2, 1);
        let new = 3 - w.config.primary;
        replace_disk(&mut w, new);
        step_until(&mut w, |w| percent(w, "bulk").is_some());
        step_until(&mut w, |w| {
            has_quotas.then(|| count(w, 99));
            let nameless = core(w, new).parts.accounts().entries.values().filter(|entry| entry.is_unlinked).count();
            assert!(nameless < usize::from(FILES / 4), "{nameless} entries");
            w.all_in_sync()
        });
        assert_accounts(&mut w);
    }
}

#[test]
fn a_scrub_resumes_under_the_next_primary_and_ends_for_good() {
    let mut w = filled(2, 20);
    let (primary, dir) = (w.config.primary, Gfid::in_bucket(Bucket(19), [0xfe; 14]));
    disk(&mut w, primary).damage_remove(dir, b"159").unwrap();
    w.give(primary, ReplicaEvent::Admin { id: 1, request: AdminRequest::Scrub });
    assert!(resumes_at(&mut w, "scrub", World::crash, primary) >= 50);
    step_until(&mut w, |w| percent(w, "scrub").is_none());
    assert!(disk(&mut w, primary).heal_lookup(dir, b"159").unwrap().is_some());
    w.assert_equal();
    let (primary, end) = (w.config.primary, w.now.after(ms(5000)));
    w.crash(primary);
    w.start(primary);
    step_until(&mut w, |w| w.now >= end || percent(w, "scrub").is_some());
    assert!(w.all_in_sync() && percent(&w, "scrub").is_none());
}

#[test]
fn copies_end_equal_after_full_heals_that_are_interrupted_under_load() {
    each_seed(30, |seed| {
        let bricks = 2 + seed % 2;
        let (mut w, mut load) = (World::new(seed, bricks), Workload { dirs: vec![Gfid::ROOT], files: Vec::new() });
        w.clients.extend((0..3).map(|n| Client::new(n, bricks, Kind::Idle)));
        w.settle();
        let new = w.config.primary % bricks + 1;
        let mut backup = SimStore::new(BrickMeta { volume: 7, brick: new, ..BrickMeta::default() });
        for step in 0..100 {
            load.issue(&mut w);
            w.run_for(ms(50));
            if step == 50 && seed % 3 == 0 {
                backup = disk(&mut w, new).clone();
                backup.cut_power(&mut w.rng);
            }
        }
        w.run_for(timing().checkpoint * 3);
        w.stop(new);
        assert_ne!(backup.meta().synced_epoch, disk(&mut w, new).meta().synced_epoch);
        *disk(&mut w, new) = backup;
        while !w.config.in_sync.contains(&new) {
            w.mend_all();
            step_until(&mut w, |w| w.all_in_sync() || percent(w, "bulk").is_some());
            for _ in 0..w.rng.random_range(1..12) {
                load.issue(&mut w);
                let delay = w.rng.random_range(1..20);
                w.run_for(ms(delay));
            }
            let victim = if w.rng.random() { new } else { w.config.primary };
            [World::stop, World::crash, World::power_cut][w.rng.random_range(0..3)](&mut w, victim);
            if w.rng.random_bool(0.2) {
                break;
            }
        }
        w.settle();
        w.run_until("quiet", ms(20_000), |w| w.clients.iter().all(Client::is_idle));
        w.assert_equal();
    });
}
