//! What a heal and a patrol promise to who types nothing: damage is mended, and what is left to do is told.

use super::client::{Client, Kind, create, register};
use super::recipes::{act, content, world, write, wrote};
use super::world::{World, ms};
use crate::checksums::sums_of;
use crate::heal::scrub::{ContentSum, Next, Pace};
use crate::heal::{CALL_BYTES_MAX, HealStore};
use crate::replica::{AdminRequest, BrickId, HealInfo, ReplicaEvent};
use brickraft_vocabulary::checksum::BLOCK_BYTES;
use brickraft_vocabulary::fop::{Bucket, Fop, Gfid};
use std::time::Duration;

/// One go over the files of a brick that have their turn; how many were read.
fn patrol(w: &mut World, brick: BrickId) -> usize {
    let pace = Pace { rest: Duration::from_secs(10), every: Duration::from_secs(60) };
    let (now, wall) = (w.now, w.wall(brick));
    let mut read = 0;
    loop {
        let core = w.nodes.get_mut(&brick).unwrap().core.as_mut().unwrap();
        let job = match core.next_to_read(now, wall, pace) {
            Next::File(job) => job,
            Next::At(at) if at <= now => continue,
            Next::At(_) if core.store().prefetches() > 0 => {
                w.give(brick, ReplicaEvent::StoreReady);
                continue;
            }
            Next::At(_) => return read,
        };
        let (mut sum, mut length) = (ContentSum::default(), 0);
        loop {
            let data = core.store().heal_read(job.gfid, length, CALL_BYTES_MAX).unwrap();
            if data.is_empty() {
                break;
            }
            sum.bytes(length, &data);
            core.blocks_read(job.gfid, length / BLOCK_BYTES, &sums_of(&data, (data.len() as u64).div_ceil(BLOCK_BYTES)));
            length += data.len() as u64;
        }
        read += 1;
        if core.was_read(now, &job, Ok((sum.finish(), length))) {
            let primary = w.config.primary;
            w.give(primary, ReplicaEvent::Admin { id: 1, request: AdminRequest::Mend(job.gfid) });
        }
    }
}

#[test]
fn bits_that_rot_are_found_and_mended_without_a_command() {
    for (bricks, victim) in [(2, 1), (2, 2), (3, 1), (3, 3)] {
        let mut w = world(bricks, 1);
        act(&mut w, 0, write(0)).unwrap();
        let last = wrote(&w, 0);
        let patrol_all = |w: &mut World| (1..=bricks).map(|b| patrol(w, b)).sum::<usize>();
        w.run_for(Duration::from_secs(80));
        assert!(patrol_all(&mut w) > 0, "the first round");
        w.nodes.get_mut(&victim).unwrap().core.as_mut().unwrap().store().damage_flip(register(0), 3, 1).unwrap();
        w.run_for(Duration::from_secs(80));
        assert!(patrol_all(&mut w) > 0, "the second round");
        w.run_for(Duration::from_secs(5));
        let store = w.nodes.get_mut(&victim).unwrap().core.as_mut().unwrap().store();
        assert_eq!(store.heal_read(register(0), 0, 100).unwrap(), last, "{bricks} bricks, victim {victim}");
        assert_eq!(content(&mut w, 0), last);
    }
}

/// What the primary tells of the brick.
fn told(w: &mut World, brick: BrickId) -> Option<(HealInfo, Vec<String>)> {
    let primary = w.config.primary;
    let core = w.nodes.get_mut(&primary).unwrap().core.as_mut().unwrap();
    let files = core.parts.as_primary(|p| p.joins.missed_paths(&mut core.cx, brick));
    core.info().heals.into_iter().find(|h| h.brick == brick).map(|info| (info, files))
}

#[test]
fn what_a_brick_has_missed_is_told_until_it_is_healed() {
    let mut w = world(2, 1);
    let (primary, away) = (w.config.primary, 3 - w.config.primary);
    w.crash(away);
    w.run_until("it is out of sync", Duration::from_secs(10), |w| w.config.in_sync == [primary]);
    w.run_for(ms(100));
    assert!(told(&mut w, away).unwrap().0.entries > 0, "never 0 while it is out of sync");
    for n in 0..50 {
        act(&mut w, 0, create(Gfid::ROOT, &format!("new{n}"), Gfid::in_bucket(Bucket(9), [n; 14]))).unwrap();
    }
    act(&mut w, 0, Fop::Unlink { parent: Gfid::ROOT, name: "r1".into() }).unwrap();
    act(&mut w, 0, write(0)).unwrap();
    let (info, files) = told(&mut w, away).unwrap();
    // The root, 50 new files, one that is gone, one that was written to.
    assert_eq!((info.entries, info.at_least, info.bytes_left > 0), (53, false, true));
    for file in ["/", "/new0", "/new49", "/r0", "/r1"] {
        assert!(files.iter().any(|f| f == file), "{file} is missing: {files:?}");
    }
    w.start(away);
    w.settle();
    assert_eq!(told(&mut w, away), None);
    w.assert_equal();
}

/// Who writes all the time is slowed before a heal never ends.
#[test]
fn a_heal_ends_while_everybody_writes() {
    let mut w = world(2, 4);
    let (primary, away) = (w.config.primary, 3 - w.config.primary);
    w.crash(away);
    w.run_until("it is out of sync", Duration::from_secs(10), |w| w.config.in_sync == [primary]);
    for n in 0..4 {
        w.clients[n].kind = Kind::Both;
        w.wake(n, ms(1));
    }
    w.run_for(Duration::from_secs(5));
    w.start(away);
    w.run_until("in sync while clients write", Duration::from_secs(30), |w| w.all_in_sync());
    w.clients.iter_mut().for_each(|c: &mut Client| c.kind = Kind::Idle);
    w.run_until("idle", Duration::from_secs(30), |w| w.clients.iter().all(Client::is_idle));
    w.settle();
    w.assert_equal();
}
