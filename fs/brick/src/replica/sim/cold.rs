//! Operations that wait for a prefetch, and what goes on meanwhile.

use super::client::register;
use super::recipes::{act, begin, world, write};
use super::world::{World, ms};
use crate::heal::{ExactAttr, HealStore};
use crate::replica::{BrickId, ClientRequest, ReplicaCore, ReplicaEvent};
use crate::store::{BrickStore, SimStore};
use brickraft_vocabulary::fop::{Bucket, Fop, Gfid, Reply};
use bytes::Bytes;
use std::time::Duration;

fn core(w: &mut World, brick: BrickId) -> &mut ReplicaCore<SimStore> {
    w.nodes.get_mut(&brick).unwrap().core.as_mut().unwrap()
}

/// Everything is cold from now on, and no prefetch ends.
fn hold(w: &mut World, brick: BrickId) {
    core(w, brick).store().set_cold(100);
    core(w, brick).store().set_stalled(true);
}

fn release(w: &mut World, brick: BrickId) {
    core(w, brick).store().set_stalled(false);
    w.run_until("all answers", Duration::from_secs(5), |w| w.clients.iter().all(|c| c.is_idle()));
}

#[test]
fn cold_queries_overlap_and_a_warm_one_passes_them() {
    let mut w = world(2, 4);
    let primary = w.config.primary;
    hold(&mut w, primary);
    begin(&mut w, 0, Fop::Lookup { parent: Gfid::ROOT, name: "r0".into() });
    begin(&mut w, 1, Fop::ReadDir { gfid: Gfid::ROOT, cookie: 0, bytes: 4096, plus: true });
    w.run_for(ms(10));
    assert_eq!(core(&mut w, primary).store().prefetches(), 2);
    core(&mut w, primary).store().set_cold(0);
    assert!(matches!(act(&mut w, 2, Fop::GetAttr { gfid: register(1) }), Ok(Reply::Attr(_))));
    begin(&mut w, 3, Fop::Unlink { parent: Gfid::ROOT, name: "r0".into() });
    w.run_for(ms(10));
    assert!([0, 1, 3].iter().all(|c| !w.clients[*c].is_idle()));
    release(&mut w, primary);
    assert!(matches!(w.clients[0].results.last(), Some(Ok(Reply::Attr(_)))), "the lookup has kept its place before the unlink");
}

#[test]
fn a_secondary_answers_a_warm_query_before_a_cold_one() {
    let mut w = world(2, 2);
    let secondary = 3 - w.config.primary;
    hold(&mut w, secondary);
    begin(&mut w, 0, Fop::Open { gfid: register(0), flags: 0 });
    w.run_for(ms(10));
    core(&mut w, secondary).store().set_cold(0);
    act(&mut w, 1, Fop::Open { gfid: register(1), flags: 0 }).unwrap();
    assert!(!w.clients[0].is_idle());
    release(&mut w, secondary);
}

#[test]
fn a_lookup_waits_for_an_unreplicated_create_only_of_its_own_name() {
    let mut w = world(2, 3);
    let (secondary, parent, gfid) = (3 - w.config.primary, Gfid::ROOT, Gfid::in_bucket(Bucket(0), [77; 14]));
    let is_answered = |w: &mut World, client: usize, fop: Fop| {
        begin(w, client, fop);
        w.run_for(ms(10));
        w.clients[client].is_idle()
    };
    hold(&mut w, secondary);
    assert!(!is_answered(&mut w, 0, Fop::Create { parent, name: "new".into(), gfid, mode: 0o600, uid: 0, gid: 0, open: false }));
    assert!(!is_answered(&mut w, 1, Fop::Lookup { parent, name: "new".into() }));
    assert!(is_answered(&mut w, 2, Fop::Lookup { parent, name: "r0".into() }));
    release(&mut w, secondary);
}

/// A mount sends the operations of a batch without waiting for their answers.
#[test]
fn a_release_does_not_overtake_a_delayed_create() {
    let mut w = world(2, 1);
    let (primary, epoch, gfid) = (w.config.primary, w.config.epoch, Gfid::in_bucket(Bucket(0), [77; 14]));
    hold(&mut w, primary);
    let create = Fop::Create { parent: Gfid::ROOT, name: "new".into(), gfid, mode: 0o600, uid: 0, gid: 0, open: true };
    for (op, fop) in (1..).zip([create, Fop::Release { gfid }]) {
        let (conn, request, session, payload) = (0, u64::MAX - op, 99, Bytes::new());
        let r = ClientRequest { conn, request, session, op, acked: 0, retry: false, epoch, fence: 0, hold: 0, time: None, fop, payload };
        w.give(primary, ReplicaEvent::Client(r));
    }
    release(&mut w, primary);
    act(&mut w, 0, Fop::Unlink { parent: Gfid::ROOT, name: "new".into() }).unwrap();
    assert_eq!(core(&mut w, primary).store().orphans().unwrap(), [], "the file counts as open");
}

#[test]
fn the_reads_of_a_heal_overlap() {
    let mut w = world(2, 1);
    let (primary, other) = (w.config.primary, 3 - w.config.primary);
    w.crash(other);
    act(&mut w, 0, write(0)).unwrap();
    hold(&mut w, primary);
    w.start(other);
    let mut most = 0;
    w.run_until("two prefetches at once", Duration::from_secs(20), |w| {
        // The first calls of a heal follow each other, so a single one is let through.
        most = most.max(core(w, primary).store().prefetches());
        core(w, primary).store().set_stalled(false);
        w.give(primary, ReplicaEvent::StoreReady);
        core(w, primary).store().set_stalled(true);
        most >= 2
    });
    release(&mut w, primary);
    w.settle();
    w.assert_equal();
}

#[test]
fn a_caller_gets_its_ticket_when_the_prefetch_ends() {
    let mut w = world(2, 1);
    let (primary, fop) = (w.config.primary, Fop::GetAttr { gfid: register(0) });
    core(&mut w, primary).store().set_cold(0);
    assert_eq!(core(&mut w, primary).prefetch(&fop), None);
    hold(&mut w, primary);
    let ticket = core(&mut w, primary).prefetch(&fop).expect("cold");
    w.run_for(ms(200));
    assert_eq!(core(&mut w, primary).poll_prefetched(), None);
    release(&mut w, primary);
    w.run_for(ms(200));
    assert_eq!([(); 2].map(|()| core(&mut w, primary).poll_prefetched()), [Some(ticket), None]);
}

#[test]
fn a_listing_that_is_checked_by_name_survives_a_rename_and_finds_damage() {
    for (victim, is_renamed) in [(1, false), (2, false), (1, true), (2, true)] {
        let (mut w, root, dir) = (world(2, 1), Gfid::ROOT, Gfid::in_bucket(Bucket(0), [77; 14]));
        let list = |gfid| Fop::ReadDir { gfid, cookie: 0, bytes: 1 << 16, plus: true };
        act(&mut w, 0, Fop::MkDir { parent: root, name: "d".into(), gfid: dir, mode: 0o755, uid: 0, gid: 0 }).unwrap();
        act(&mut w, 0, Fop::Link { gfid: register(0), parent: dir, name: "f".into() }).unwrap();
        act(&mut w, 0, list(root)).unwrap();
        if is_renamed {
            act(&mut w, 0, Fop::Rename { parent: root, name: "d".into(), new_parent: root, new_name: "e".into(), flags: 0 }).unwrap();
        }
        let (mtime, store) = (w.wall(victim), core(&mut w, victim).store());
        store.damage_remove(dir, b"f").unwrap();
        let (attr, _) = store.heal_stat(dir).unwrap();
        store.heal_set_attr(dir, &ExactAttr { mtime, ..ExactAttr::from(&attr) }).unwrap();
        assert!(matches!(act(&mut w, 0, list(dir)), Ok(Reply::Entries { entries, .. }) if entries.len() == 1));
        core(&mut w, victim).store().query(&Fop::Lookup { parent: dir, name: "f".into() }).expect("repaired");
    }
}
