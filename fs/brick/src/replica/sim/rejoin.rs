//! A returning brick is healed in proportion to what has changed, and completely.

use super::client::{Client, Kind, create};
use super::recipes::{act, begin, gfid, mkdir, world};
use super::seeds::each_seed;
use super::world::{World, ms, timing};
use crate::heal::{CHUNK_BYTES, HealStore};
use crate::replica::recovery::orphans::PAGE_MAX;
use crate::replica::{BrickId, ConfigProposal, GroupConfig, ReplicaEvent};
use crate::store::{BrickStore, BucketSet, SimStore};
use brickraft_vocabulary::fop::{Bucket, FileKind, Fop, Gfid, RENAME_EXCHANGE, SetAttr};
use brickraft_vocabulary::level::FormatLevel;
use rand::RngExt;
use rand::seq::IndexedRandom;

pub(super) fn disk(w: &mut World, brick: BrickId) -> &mut SimStore {
    let node = w.nodes.get_mut(&brick).unwrap();
    node.core.as_mut().map(|core| core.store()).or(node.disk.as_mut()).unwrap()
}

/// The later chunks lie in a region of their own, since an open region is verified whole after a crash.
fn write_chunk(w: &mut World, chunk: u8) {
    act(w, 0, Fop::Write { gfid: gfid(1), offset: (u64::from(chunk > 3) << 26) + u64::from(chunk) * CHUNK_BYTES }).unwrap();
}

/// The messages and bytes that heal a few changes in a directory of `size` files, of which one has `size` chunks.
/// `leave` takes a brick away, and `meanwhile` happens to the primary after the changes.
fn heal_cost(bricks: u64, size: u8, leave: fn(&mut World) -> BrickId, meanwhile: fn(&mut World, BrickId)) -> (usize, usize) {
    let mut w = world(bricks, 1);
    for n in 1..=size {
        act(&mut w, 0, create(Gfid::ROOT, &format!("old{n}"), gfid(n))).unwrap();
        write_chunk(&mut w, n);
    }
    w.run_for(timing().checkpoint * 2);
    act(&mut w, 0, create(Gfid::ROOT, "before", gfid(250))).unwrap();
    write_chunk(&mut w, 1);
    let away = leave(&mut w);
    assert!(!w.config.in_sync.contains(&away));
    act(&mut w, 0, create(Gfid::ROOT, "after", gfid(251))).unwrap();
    act(&mut w, 0, Fop::Unlink { parent: Gfid::ROOT, name: "old2".into() }).unwrap();
    write_chunk(&mut w, 3);
    w.run_for(ms(500));
    let primary = w.config.primary;
    meanwhile(&mut w, primary);
    w.heal_traffic = (0, 0);
    w.settle();
    w.assert_equal();
    w.heal_traffic
}

fn grows_with_size(bricks: u64, leave: fn(&mut World) -> BrickId, meanwhile: fn(&mut World, BrickId)) -> bool {
    let [small, large] = [4, 40].map(|size| heal_cost(bricks, size, leave, meanwhile));
    println!("messages and bytes: {small:?}, and at ten times the size {large:?}");
    // A checkpoint may fall before or after the changes that precede the outage.
    large.0 > small.0 * 5 / 4 || large.1 > small.1 * 9 / 8
}

fn stop_secondary(w: &mut World) -> BrickId {
    let brick = w.config.primary % 2 + 1;
    w.stop(brick);
    brick
}

fn stop_primary(w: &mut World) -> BrickId {
    let brick = w.config.primary;
    w.stop(brick);
    brick
}

#[test]
fn the_heal_after_a_restart_does_not_grow_with_the_directory_or_the_file() {
    assert!(!grows_with_size(2, stop_secondary, |_, _| {}));
    assert!(!grows_with_size(2, stop_primary, |_, _| {}));
}

#[test]
fn the_heal_after_a_killed_process_does_not_grow_either() {
    let kill_primary = |w: &mut World| {
        let brick = w.config.primary;
        w.crash(brick);
        w.run_until("the failover", ms(20_000), |w| !w.config.in_sync.contains(&brick));
        brick
    };
    assert!(!grows_with_size(2, kill_primary, World::crash));
}

#[test]
fn a_brick_that_missed_the_end_of_a_checkpoint_needs_no_full_heal() {
    let kill_before_commit = |w: &mut World| {
        let (primary, brick) = (w.config.primary, w.config.primary % 2 + 1);
        let (mark, end) = (disk(w, primary).meta().synced_epoch, w.now.after(timing().checkpoint * 2));
        while disk(w, primary).meta().synced_epoch == mark {
            assert!(w.now < end);
            w.run_for(ms(1) / 50);
        }
        w.crash(brick);
        assert_eq!(disk(w, brick).meta().synced_epoch, mark);
        w.run_until("its eviction", ms(20_000), |w| !w.config.in_sync.contains(&brick));
        brick
    };
    assert!(!grows_with_size(2, kill_before_commit, |_, _| {}));
}

#[test]
fn what_a_brick_has_missed_survives_a_restart_a_failover_and_a_power_cut_of_the_others() {
    assert!(!grows_with_size(2, stop_secondary, World::stop));
    assert!(!grows_with_size(3, stop_secondary, World::stop));
    assert!(!grows_with_size(3, stop_secondary, |w, _| {
        w.run_for(timing().checkpoint * 2);
        w.config.in_sync.clone().into_iter().for_each(|brick| w.power_cut(brick));
    }));
}

#[test]
fn whole_buckets_are_compared_if_the_journal_was_not_saved_or_is_damaged() {
    assert!(grows_with_size(2, stop_secondary, World::power_cut));
    assert!(grows_with_size(2, stop_secondary, |w, primary| {
        disk(w, primary).set_full(true);
        w.stop(primary);
        disk(w, primary).take_change_log();
        disk(w, primary).set_full(false);
    }));
    assert!(grows_with_size(2, stop_secondary, |w, primary| {
        disk(w, primary).fail_next_sync();
        w.stop(primary);
    }));
    assert!(grows_with_size(2, stop_secondary, |w, primary| {
        w.stop(primary);
        disk(w, primary).save_changes(b"damaged", &BucketSet::new()).unwrap();
    }));
}

#[test]
fn below_format_level_4_the_bitmap_keeps_all_changes() {
    let mut w = world(2, 1);
    w.level = FormatLevel::V3;
    w.nodes.values_mut().for_each(|node| node.core.as_mut().unwrap().set_format_level(FormatLevel::V3));
    stop_secondary(&mut w);
    act(&mut w, 0, create(Gfid::ROOT, "new", gfid(1))).unwrap();
    w.run_for(timing().checkpoint * 2);
    let primary = stop_primary(&mut w);
    assert!(disk(&mut w, primary).dirty().contains(Bucket(0)));
    assert_eq!(disk(&mut w, primary).saved_changes(), Ok(None));
    w.settle();
    w.assert_equal();
}

/// Runs until a brick has the file, or no longer has it, and not a message further.
fn run_until_file(w: &mut World, brick: BrickId, exists: bool) {
    let end = w.now.after(ms(20_000));
    while disk(w, brick).query(&Fop::GetAttr { gfid: gfid(1) }).is_ok() != exists {
        assert!(w.now < end);
        w.run_for(ms(1) / 50);
    }
}

fn make_primary(w: &mut World, primary: BrickId) {
    let (expect_epoch, old) = (w.config.epoch, w.config.clone());
    w.commit(None, ConfigProposal { expect_epoch, new: GroupConfig { epoch: expect_epoch + 1, primary, ..old } });
    (1..=2).for_each(|brick| w.give(brick, ReplicaEvent::Config(w.config.clone())));
}

/// The primary alone has deleted a large file, and the client does not retry. Returns that brick, and then the other one.
fn half_deleted_file() -> (World, BrickId, BrickId) {
    let mut w = world(2, 1);
    act(&mut w, 0, create(Gfid::ROOT, "large", gfid(1))).unwrap();
    write_chunk(&mut w, 20);
    w.run_for(timing().checkpoint * 2);
    let primary = w.config.primary;
    w.cut.insert((1, 2));
    begin(&mut w, 0, Fop::Unlink { parent: Gfid::ROOT, name: "large".into() });
    run_until_file(&mut w, primary, false);
    w.client_cut.extend([(0, 1), (0, 2)]);
    w.cut.clear();
    (w, primary, primary % 2 + 1)
}

fn assert_file_is_back(mut w: World) {
    w.run_for(ms(5000));
    assert!(w.all_in_sync());
    assert!(w.picture(1)["/large"] == w.picture(2)["/large"], "the copies differ");
}

#[test]
fn a_file_that_an_interrupted_takeover_has_created_gets_its_data() {
    let (mut w, ahead, other) = half_deleted_file();
    make_primary(&mut w, other);
    run_until_file(&mut w, ahead, true);
    make_primary(&mut w, other);
    assert_file_is_back(w);
}

#[test]
fn a_file_that_an_abandoned_heal_creates_after_the_next_request_gets_its_data() {
    let (mut w, ahead, other) = half_deleted_file();
    w.crash(ahead);
    w.start(ahead);
    run_until_file(&mut w, ahead, true);
    let (msg, payload) = w.last_join.clone().unwrap();
    w.give(other, ReplicaEvent::PeerDown(ahead));
    w.give(other, ReplicaEvent::Peer { from: ahead, msg, payload });
    assert_file_is_back(w);
}

#[test]
fn the_orphans_of_a_mass_deletion_are_dropped_in_pages() {
    let mut w = world(2, 1);
    for (brick, n) in (1..=2).flat_map(|brick| (0..1500).map(move |n| (brick, n))) {
        let orphan = Gfid::in_bucket(Bucket(n), [0xee; 14]);
        disk(&mut w, brick).heal_make(orphan, FileKind::File, 0, None).unwrap();
        disk(&mut w, brick).heal_orphan(orphan).unwrap();
    }
    let (primary, mut left) = (w.config.primary % 2 + 1, 1500);
    make_primary(&mut w, primary);
    w.run_until("no orphans", timing().grace * 2, |w| {
        let before = std::mem::replace(&mut left, disk(w, primary).orphans().unwrap().len());
        assert!(before - left <= 512);
        left == 0
    });
    w.settle();
    w.assert_equal();
}

#[test]
fn a_long_list_of_orphans_arrives_whole_over_a_lossy_link() {
    for (is_join, count) in [(false, 3 * PAGE_MAX), (true, PAGE_MAX + 1)] {
        let mut w = world(2, 1);
        let (other, primary) = (w.config.primary, w.config.primary % 2 + 1);
        // The other brick has one too many, and lacks the last one.
        for (brick, n) in (0..count).flat_map(|n| [(other, n), (primary, n + 1)]) {
            let orphan = Gfid(((0xee << 120) + n as u128).to_be_bytes());
            disk(&mut w, brick).heal_make(orphan, FileKind::File, 0, None).unwrap();
            disk(&mut w, brick).heal_orphan(orphan).unwrap();
        }
        let expected = disk(&mut w, primary).orphans().unwrap();
        if is_join {
            w.crash(other);
            w.start(other);
        } else {
            disk(&mut w, other).heal_make(expected[count - 1], FileKind::File, 0, None).unwrap();
            (w.loss, w.duplication) = (0.2, 0.5);
            make_primary(&mut w, primary);
        }
        w.run_for(timing().grace - ms(500));
        assert!(w.all_in_sync() && disk(&mut w, other).orphans().unwrap() == expected, "join: {is_join}");
    }
}

/// Makes random changes all over a tree, so that a later one seldom covers up for one that a heal has missed. Many are refused.
pub(super) struct Workload {
    pub dirs: Vec<Gfid>,
    pub files: Vec<Gfid>,
}

impl Workload {
    fn next(&mut self, w: &mut World) -> Fop {
        let rng = &mut w.rng;
        let [(parent, name), (new_parent, new_name)] =
            [(); 2].map(|()| (*self.dirs.choose(rng).unwrap(), format!("n{}", rng.random_range(0..5))));
        let (new, offset) = (Gfid::in_bucket(Bucket(rng.random_range(0..40)), rng.random()), rng.random_range(0..3 * CHUNK_BYTES));
        let gfid = self.files.choose(rng).copied().unwrap_or(new);
        match rng.random_range(0..16) {
            0 => mkdir(parent, &name, new),
            1..4 => create(parent, &name, new),
            4 => Fop::Link { gfid, parent, name: name.into() },
            5 => Fop::Unlink { parent, name: name.into() },
            6 => Fop::RmDir { parent, name: name.into() },
            n @ 7..11 => Fop::Rename {
                parent,
                name: name.into(),
                new_parent,
                new_name: new_name.into(),
                flags: if n == 7 { RENAME_EXCHANGE } else { 0 },
            },
            11 => Fop::SetAttr { gfid, set: SetAttr { size: Some(offset), ..SetAttr::default() } },
            12 => Fop::SetAttr { gfid: parent, set: SetAttr { mode: Some(rng.random_range(0..0o777)), ..SetAttr::default() } },
            _ => Fop::Write { gfid, offset },
        }
    }

    /// Gives the idle clients some changes of the objects that the primary has.
    pub fn issue(&mut self, w: &mut World) {
        let primary = w.config.primary;
        for known in [&mut self.dirs, &mut self.files] {
            known.retain(|&gfid| disk(w, primary).query(&Fop::GetAttr { gfid }).is_ok());
        }
        let idle: Vec<_> = (0..w.clients.len()).filter(|client| w.clients[*client].is_idle()).collect();
        let fops: Vec<_> = idle.repeat(4).into_iter().map(|client| (client, self.next(w))).collect();
        for (client, fop) in fops {
            match fop {
                Fop::MkDir { gfid, .. } => self.dirs.push(gfid),
                Fop::Create { gfid, .. } => self.files.push(gfid),
                _ => {}
            }
            begin(w, client, fop);
        }
    }
}

#[test]
fn copies_end_equal_after_stops_crashes_power_cuts_and_interrupted_heals() {
    each_seed(90, |seed| {
        let bricks = 2 + seed % 2;
        let (mut w, mut load) = (World::new(seed, bricks), Workload { dirs: vec![Gfid::ROOT], files: Vec::new() });
        w.clients.extend((0..3).map(|n| Client::new(n, bricks, Kind::Idle)));
        w.settle();
        for step in 0..50 {
            load.issue(&mut w);
            let (brick, delay) = (w.rng.random_range(1..=bricks), w.rng.random_range(1..20));
            w.run_for(ms(delay));
            match w.rng.random_range(0..12) {
                _ if step < 10 => {}
                0..3 => w.stop(brick),
                3 => w.crash(brick),
                4 => w.power_cut(brick),
                5 => w.cut(brick, brick % bricks + 1),
                6..9 => w.start(brick),
                _ => w.mend_all(),
            }
            // The next changes and the next fault often hit a heal that has just begun.
            let (traffic, pause, interrupts) = (w.heal_traffic, *[100, 700, 4000].choose(&mut w.rng).unwrap(), w.rng.random_bool(0.5));
            let end = w.now.after(ms(pause));
            while w.now < end && !(interrupts && w.heal_traffic != traffic) {
                w.run_for(ms(2));
            }
        }
        w.settle();
        w.run_until("quiet", ms(20_000), |w| w.clients.iter().all(Client::is_idle));
        w.assert_equal();
    });
}
