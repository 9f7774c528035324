//! Each brick's accounts stay right through faults, and only a crash makes it count anything again.

use super::client::{Client, Kind, create};
use super::recipes::{act, begin, mkdir, world};
use super::seeds::each_seed;
use super::world::{World, ms, timing};
use crate::checksums::calls::{BlockCall, Fix};
use crate::heal::HealStore;
use crate::heal::request::Request;
use crate::replica::guards::projects::accounts::Accounts;
use crate::replica::protocol::sessions::Known;
use crate::replica::{AdminRequest, BrickId, ClientRequest, CountStep, ProjectControl, ReplicaCore, ReplicaEvent};
use crate::store::{BrickStore, SimStore};
use brickraft_vocabulary::fop::{Bucket, FALLOC_KEEP_SIZE, Fop, Gfid, Reply, SetAttr};
use brickraft_vocabulary::inspection::{BucketSizes, Inspection};
use brickraft_vocabulary::project::{ProjectConfig, ProjectId};
use brickraft_vocabulary::quota::Usage;
use brickraft_vocabulary::snapshot::layout::{self, MARKERS};
use brickraft_vocabulary::snapshot::{Cut, Marker, record};
use brickraft_vocabulary::stripe::SizeOp;
use bytes::Bytes;
use rand::RngExt;
use rand::seq::IndexedRandom;

pub(super) fn core(w: &mut World, brick: BrickId) -> &mut ReplicaCore<SimStore> {
    w.nodes.get_mut(&brick).unwrap().core.as_mut().unwrap()
}

/// Does what the servers of a volume with quotas do, for at most `steps` steps of each count. Returns how many they took.
pub(super) fn count(w: &mut World, steps: usize) -> usize {
    let run = |core: &mut ReplicaCore<SimStore>| {
        core.configure(Some(ProjectConfig { projects: Default::default(), enforces_limits: true, recount: 0 }));
        (0..steps).take_while(|_| core.count_step(true) == CountStep::Continue).count()
    };
    w.nodes.values_mut().filter_map(|node| node.core.as_mut()).map(run).sum()
}

/// Compares the accounts of each idle brick with a new count of its disk.
pub(super) fn assert_accounts(w: &mut World) {
    for ReplicaCore { cx, parts } in w.nodes.values_mut().filter_map(|node| node.core.as_mut()) {
        let mut new = Accounts::default();
        new.reconfigure(None, cx.projects.as_ref());
        let [counted, kept] = [&mut new, parts.accounts()].map(|accounts| {
            while accounts.count_next(cx, true).unwrap() != CountStep::Idle {}
            accounts.save(cx);
            &accounts.by_bucket
        });
        assert_eq!(kept, counted, "brick {}", cx.brick);
    }
}

fn file(bucket: u16, n: u8) -> Gfid {
    Gfid::in_bucket(Bucket(bucket), [n; 14])
}

/// Adds a sparse file with one block.
fn add_file(w: &mut World, gfid: Gfid) {
    act(w, 0, create(Gfid::ROOT, &gfid.to_string(), gfid)).unwrap();
    act(w, 0, Fop::Write { gfid, offset: 1 << 16 }).unwrap();
}

fn request(w: &World, session: u64, fop: Fop, payload: Bytes) -> ClientRequest {
    let (epoch, request) = (w.config.epoch, u64::MAX);
    ClientRequest { payload, fop, epoch, conn: 0, request, session, op: 1, acked: 0, retry: false, fence: 0, hold: 0, time: None }
}

fn reported(w: &mut World) -> Usage {
    let report = core(w, w.config.primary).report(true).unwrap();
    assert!(report.is_counted);
    report.usage.iter().find(|(project, _)| *project == ProjectId::ROOT).unwrap().1
}

/// A group with quotas and a file in each of some buckets, of which the first has changed since the last checkpoint.
fn filled(buckets: u16) -> World {
    let mut w = world(3, 1);
    count(&mut w, usize::MAX);
    (1..=buckets).for_each(|bucket| add_file(&mut w, file(bucket, 1)));
    w.run_for(timing().checkpoint * 3);
    add_file(&mut w, file(1, 2));
    w
}

#[test]
fn a_failover_a_restart_and_a_rejoin_count_nothing() {
    for crashes in [true, false] {
        let mut w = filled(4);
        let (before, old) = (reported(&mut w), w.config.primary);
        if crashes {
            w.crash(old)
        } else {
            w.stop(old)
        }
        add_file(&mut w, file(1, 3));
        assert_eq!((reported(&mut w) - before, count(&mut w, 99)), (Usage { bytes: 4096, objects: 1 }, 0));
        w.start(old);
        count(&mut w, 0);
        act(&mut w, 0, Fop::Unlink { parent: Gfid::ROOT, name: file(2, 1).to_string().into() }).unwrap();
        w.settle();
        assert_eq!((reported(&mut w), count(&mut w, 99) > 0), (before, crashes));
        assert_accounts(&mut w);
    }
}

#[test]
fn a_power_cut_of_all_bricks_counts_only_the_dirty_buckets() {
    let [small, large] = [4, 40].map(|buckets| {
        let mut w = filled(buckets);
        (1..=3).for_each(|brick| w.power_cut(brick));
        (1..=3).for_each(|brick| w.start(brick));
        let steps = count(&mut w, usize::MAX);
        w.settle();
        assert_accounts(&mut w);
        steps
    });
    assert!(small > 0 && large <= small, "{small} and {large} steps");
}

#[test]
fn a_malformed_or_outdated_record_is_not_used() {
    for is_malformed in [true, false] {
        let mut w = filled(2);
        let old = core(&mut w, 1).store().saved_usage().unwrap();
        w.run_for(timing().checkpoint * 3);
        core(&mut w, 1).store().save_usage(&old[..old.len() - usize::from(is_malformed)]).unwrap();
        w.crash(1);
        w.settle();
        count(&mut w, usize::MAX);
        assert_accounts(&mut w);
    }
}

#[test]
fn a_repaired_file_is_not_charged_twice() {
    let mut w = filled(2);
    let gfid = file(3, 1);
    act(&mut w, 0, create(Gfid::ROOT, "dense", gfid)).unwrap();
    act(&mut w, 0, Fop::Write { gfid, offset: 0 }).unwrap();
    // The restart drops the file's cached entry.
    let brick = w.config.primary % 3 + 1;
    w.stop(brick);
    w.settle();
    count(&mut w, usize::MAX);
    core(&mut w, brick).store().heal_truncate(gfid, 0).unwrap();
    w.give(w.config.primary, ReplicaEvent::Admin { id: 1, request: AdminRequest::HealFull });
    w.run_until("the repair", ms(60_000), |w| core(w, brick).cx.attr(gfid).unwrap().size > 0);
    w.settle();
    assert_accounts(&mut w);
}

#[test]
fn a_block_that_was_counted_as_a_hole_is_charged_after_its_repair() {
    for is_primary in [true, false] {
        let (mut w, gfid) = (filled(2), file(2, 1));
        let brick = if is_primary { w.config.primary } else { w.config.primary % 3 + 1 };
        w.run_for(timing().checkpoint * 3);
        core(&mut w, brick).store().heal_punch(gfid, 1 << 16, 4096).unwrap();
        core(&mut w, brick).parts.accounts().recount([gfid.bucket()]);
        count(&mut w, usize::MAX);
        assert_eq!(core(&mut w, brick).cx.attr(gfid).unwrap().blocks, 0);
        w.give(w.config.primary, ReplicaEvent::Admin { id: 1, request: AdminRequest::HealFull });
        w.run_until("the repair", ms(60_000), |w| core(w, brick).cx.attr(gfid).unwrap().blocks > 0);
        w.settle();
        assert_accounts(&mut w);
    }
}

#[test]
fn of_the_block_calls_only_a_resize_causes_a_count() {
    let mut w = filled(2);
    let brick = w.config.primary % 3 + 1;
    for (call, counts) in [(BlockCall::Fix(Fix::Patch(Vec::new())), false), (BlockCall::Fix(Fix::Resize(0)), true)] {
        let ReplicaCore { cx, parts } = core(&mut w, brick);
        let _ = parts.local.serve_heal_call(cx, &parts.role, &Request::Blocks(file(2, 1), call).encode());
        assert_eq!(count(&mut w, 99) > 0, counts);
    }
}

#[test]
fn a_new_primary_tells_the_sizes_of_buckets_without_quotas() {
    let mut w = world(2, 1);
    [file(7, 1), file(7, 2), file(9, 1)].into_iter().for_each(|gfid| add_file(&mut w, gfid));
    w.crash(w.config.primary);
    let Ok(Reply::Data(answer)) = act(&mut w, 0, Fop::Inspect { gfid: Gfid::FAR, query: Inspection::SIZES }) else { panic!("no sizes") };
    let (mut sizes, uncounted): BucketSizes = postcard::from_bytes(&answer).unwrap();
    sizes.retain(|(bucket, _)| [7, 9].contains(&bucket.0));
    assert_eq!((sizes, uncounted), (vec![(Bucket(7), 8192), (Bucket(9), 4096)], Vec::new()));
}

#[test]
fn unreserving_spares_data_that_was_written_into_the_range() {
    let (mut w, gfid) = (filled(1), file(1, 1));
    act(&mut w, 0, Fop::Fallocate { gfid, offset: 0, len: 3 << 16, mode: FALLOC_KEEP_SIZE }).unwrap();
    let (fop, payload) = SizeOp::Unreserve { start: 4096, end: 2 << 16 }.on(gfid);
    let request = request(&w, 99, fop, payload.into());
    let state = |w: &mut World| {
        [1, 2, 3].map(|brick| (core(w, brick).store().heal_read(gfid, 0, 1 << 20).unwrap(), core(w, brick).cx.attr(gfid).unwrap().mtime))
    };
    let before = state(&mut w);
    w.give(w.config.primary, ReplicaEvent::Client(request));
    w.run_until("the answer", ms(5000), |w| matches!(core(w, w.config.primary).cx.sessions.known(99, 1), Known::Done(Ok(_))));
    assert!(state(&mut w) == before);
    assert_accounts(&mut w);
}

/// Does what a server does for a snapshot, and before the first overwrite of a file. The version's data is sparse.
fn add_version(w: &mut World, gfid: Gfid) {
    let (bucket, cut) = (gfid.bucket(), Cut(1));
    let (past, versions) = (layout::past_dir(bucket), layout::cut_dir(bucket, cut));
    let link = |parent, (name, target)| Fop::Symlink { parent, name, gfid: layout::new_gfid(parent), target, uid: 0, gid: 0 };
    let data = layout::new_gfid(versions);
    for fop in [
        mkdir(Gfid::FAR, layout::MARKERS_NAME, MARKERS),
        link(MARKERS, record::encode(&layout::cut_name(cut), &postcard::to_vec(&Marker::default()).unwrap()).remove(0)),
        mkdir(Gfid::FAR, str::from_utf8(&layout::past_name(bucket)).unwrap(), past),
        mkdir(past, layout::RETIRED_NAME, layout::retired_dir(bucket)),
        mkdir(past, "1", versions),
        link(versions, (layout::object_name(gfid), "record".into())),
        Fop::Create { parent: versions, name: "data".into(), gfid: data, mode: 0o600, uid: 0, gid: 0, open: false },
        Fop::Write { gfid: data, offset: 1 << 16 },
    ] {
        w.give(w.config.primary, ReplicaEvent::Client(request(w, 0, fop, ProjectId::ROOT.snapshots().label())));
        w.run_for(ms(200));
    }
}

#[test]
fn versions_and_retired_files_are_charged_to_snapshots_on_every_brick() {
    for has_quotas in [false, true] {
        let (mut w, gfid) = (world(3, 1), file(5, 1));
        let expect = |w: &mut World, blocks: i64, objects| {
            w.run_for(timing().grace * 2);
            w.settle();
            has_quotas.then(|| count(w, 0));
            assert_accounts(w);
            for brick in 1..=3 {
                let accounts = core(w, brick).parts.accounts();
                assert_eq!(accounts.by_bucket[&(gfid.bucket(), ProjectId::ROOT.snapshots())], Usage { bytes: blocks * 4096, objects });
                // As an eviction does.
                accounts.entries.retain(|_, entry| !entry.label.is_snapshots());
            }
            let (space, is_counted) = core(w, w.config.primary).snapshots().unwrap().space();
            assert_eq!((Vec::from_iter(space.into_values()), is_counted), (vec![Usage { bytes: blocks * 4096, objects }], true));
        };
        has_quotas.then(|| count(&mut w, usize::MAX));
        add_file(&mut w, gfid);
        let live = has_quotas.then(|| reported(&mut w));
        // This brick gets the version from a heal.
        w.stop(w.config.primary % 3 + 1);
        act(&mut w, 0, Fop::Write { gfid, offset: 1 << 16 }).unwrap();
        add_version(&mut w, gfid);
        expect(&mut w, 1, 5);
        act(&mut w, 0, Fop::Unlink { parent: Gfid::ROOT, name: gfid.to_string().into() }).unwrap();
        expect(&mut w, 2, 6);
        assert_eq!(has_quotas.then(|| reported(&mut w) + Usage { bytes: 4096, objects: 1 }), live);
        w.crash(w.config.primary);
        expect(&mut w, 2, 6);
        act(&mut w, 0, layout::revive(gfid, Gfid::ROOT, "back".into())).unwrap();
        expect(&mut w, 1, 5);
        assert_eq!(has_quotas.then(|| reported(&mut w)), live);
        act(&mut w, 0, Fop::Unlink { parent: layout::cut_dir(gfid.bucket(), Cut(1)), name: "data".into() }).unwrap();
        expect(&mut w, 0, 4);
    }
}

fn random_change(w: &mut World, files: &mut Vec<Gfid>) -> Fop {
    let rng = &mut w.rng;
    let (parent, [name, new_name]) = (Gfid::ROOT, [(); 2].map(|()| format!("n{}", rng.random_range(0..12))));
    let (new, offset) = (Gfid::in_bucket(Bucket(rng.random_range(0..30)), rng.random()), rng.random_range(0..4) * 4090);
    let gfid = files.choose(rng).copied().unwrap_or(new);
    match rng.random_range(0..16) {
        0 => mkdir(parent, &name, new),
        1..4 => {
            files.push(new);
            create(parent, &name, new)
        }
        4 => Fop::Link { gfid, parent, name: name.into() },
        5 => Fop::Unlink { parent, name: name.into() },
        6 => Fop::RmDir { parent, name: name.into() },
        7 => Fop::Rename { parent, name: name.into(), new_parent: parent, new_name: new_name.into(), flags: 0 },
        8 => Fop::SetAttr { gfid, set: SetAttr { size: Some(offset), ..SetAttr::default() } },
        9 => Fop::Fallocate { gfid, offset, len: 5000, mode: FALLOC_KEEP_SIZE },
        10 => Fop::SetXattr { gfid, name: "user.large".into(), value: vec![1; offset as usize].into(), flags: 0 },
        11 => Fop::RemoveXattr { gfid, name: "user.large".into() },
        _ => Fop::Write { gfid, offset },
    }
}

#[test]
fn accounts_stay_right_through_stops_crashes_power_cuts_and_heals() {
    each_seed(90, |seed| {
        let (bricks, has_quotas) = (2 + seed % 2, seed % 4 < 2);
        let (mut w, mut files) = (World::new(seed, bricks), Vec::new());
        w.clients.extend((0..3).map(|n| Client::new(n, bricks, Kind::Idle)));
        w.settle();
        for _ in 0..30 {
            if let Some(primary) = &mut w.nodes.get_mut(&w.config.primary).unwrap().core {
                files.retain(|&gfid| primary.cx.attr(gfid).is_ok());
            }
            for client in (0..3).filter(|client| w.clients[*client].is_idle()).collect::<Vec<_>>().repeat(4) {
                let fop = random_change(&mut w, &mut files);
                begin(&mut w, client, fop);
            }
            let (brick, delay, steps) = (w.rng.random_range(1..=bricks), w.rng.random_range(1..20), w.rng.random_range(0..40));
            w.run_for(ms(delay));
            match w.rng.random_range(0..12) {
                0..3 => w.stop(brick),
                3 => w.crash(brick),
                4 => w.power_cut(brick),
                5 => w.cut(brick, brick % bricks + 1),
                _ => w.mend_all(),
            }
            has_quotas.then(|| count(&mut w, steps));
            let pause = *[10, 700, 4000].choose(&mut w.rng).unwrap();
            w.run_for(ms(pause));
        }
        w.settle();
        w.run_until("quiet", ms(20_000), |w| w.clients.iter().all(Client::is_idle));
        has_quotas.then(|| count(&mut w, 0));
        assert_accounts(&mut w);
    });
}
