//! Locks while their primary dies, their holder is cut off, or everything is started anew.

use super::client::register;
use super::recipes::{act, begin, world, write};
use super::world::{Answer, World, ms};
use crate::replica::{BrickId, ReplicaError};
use brickraft_vocabulary::fop::{Errno, Fop, LockHow, Reply};
use brickraft_vocabulary::locks::{Lock, WHOLE_FILE};
use rand::RngExt;
use std::time::Duration;

const STALE: Answer = Err(ReplicaError::Errno(Errno::ESTALE));
const AGAIN: Answer = Err(ReplicaError::Errno(Errno::EAGAIN));

fn lock(hold: u64, how: LockHow) -> Fop {
    let lock = Lock { owner: 1, flock: false, exclusive: true, start: 0, end: WHOLE_FILE, pid: 1 };
    Fop::Lock { gfid: register(0), hold, lock, how }
}

/// Lets a client ask until it has the lock.
fn take(w: &mut World, client: usize, hold: u64) {
    while act(w, client, lock(hold, LockHow::Wait)) == AGAIN {}
    assert_eq!(w.clients[client].results.last(), Some(&Ok(Reply::Done)));
}

#[test]
fn nobody_else_gets_a_lock_while_its_primary_is_replaced() {
    for all in [false, true] {
        let mut w = world(2, 2);
        assert_eq!(act(&mut w, 0, lock(50, LockHow::Try)), Ok(Reply::Done));
        assert_eq!(act(&mut w, 1, lock(60, LockHow::Try)), AGAIN);
        let primary = w.config.primary;
        if all {
            w.power_cut(3 - primary);
        }
        w.crash(primary);
        begin(&mut w, 1, lock(60, LockHow::Try));
        if all {
            w.start(1);
            w.start(2);
        }
        w.run_for(Duration::from_secs(4));
        assert!(!w.clients[1].is_idle(), "it was answered before the holder could say what it has");
        assert_eq!(act(&mut w, 0, lock(50, LockHow::Again)), Ok(Reply::Done));
        assert_eq!(act(&mut w, 0, Fop::KeepLocks { hold: 50 }), Ok(Reply::Done));
        w.run_until("an answer", Duration::from_secs(10), |w| w.clients[1].is_idle());
        assert_eq!(w.clients[1].results.last(), Some(&AGAIN), "all bricks: {all}");
        begin(&mut w, 1, lock(60, LockHow::Wait));
        assert_eq!(act(&mut w, 0, lock(50, LockHow::GiveUp)), Ok(Reply::Done));
        w.run_until("the lock", ms(500), |w| w.clients[1].is_idle());
        assert_eq!(w.clients[1].results.last(), Some(&Ok(Reply::Done)));
    }
}

#[test]
fn a_holder_that_was_cut_off_changes_nothing_more() {
    for lose_primary in [false, true] {
        let mut w = world(2, 3);
        take(&mut w, 0, 50);
        w.clients[0].hold = 50;
        act(&mut w, 0, write(0)).unwrap();
        w.client_cut.extend([(0, 1), (0, 2)]);
        begin(&mut w, 0, write(0));
        let cut = w.now;
        take(&mut w, 1, 60);
        assert!(w.now.since(cut) >= Duration::from_secs(3), "the holder might have been heard of again");
        w.clients[1].hold = 60;
        act(&mut w, 1, write(0)).unwrap();
        let last = w.clients[1].last_payload.clone();
        act(&mut w, 1, lock(60, LockHow::GiveUp)).unwrap();
        if lose_primary {
            let primary = w.config.primary;
            w.crash(primary);
        }
        w.client_cut.clear();
        w.run_until("an answer", Duration::from_secs(20), |w| w.clients[0].is_idle());
        assert_eq!(w.clients[0].results.last(), Some(&STALE), "primary lost: {lose_primary}");
        assert_eq!(act(&mut w, 0, lock(50, LockHow::Again)), STALE);
        assert_eq!(act(&mut w, 0, Fop::KeepLocks { hold: 50 }), STALE);
        take(&mut w, 0, 51);
        for brick in 1..=2 {
            if w.nodes[&brick].core.is_none() {
                w.start(brick);
            }
        }
        w.settle();
        assert_eq!(w.picture(1)["/r0"].1, last);
    }
}

#[test]
fn a_mount_that_takes_its_leave_needs_no_patience() {
    let mut w = world(2, 2);
    take(&mut w, 0, 50);
    let (primary, session) = (w.config.primary, w.clients[0].session);
    begin(&mut w, 1, lock(60, LockHow::Wait));
    w.give(primary, crate::replica::ReplicaEvent::SessionGone(session));
    w.run_until("the lock", ms(400), |w| w.clients[1].is_idle());
    assert_eq!(w.clients[1].results.last(), Some(&Ok(Reply::Done)));
}

/// Where a mount is in its round: take the lock, write, look, be sure that it still has the lock, give it up.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Step {
    Take,
    Write,
    Read,
    Again,
    Sure,
    GiveUp,
}

/// Writes under a lock, and looks whether what it wrote is still there.
struct Mount {
    client: usize,
    hold: u64,
    step: Step,
    /// The primary that was told of the lock.
    told: (BrickId, Option<u64>),
    read: Vec<u8>,
    checked: u32,
}

fn life(w: &World) -> (BrickId, Option<u64>) {
    (w.config.primary, w.config.incarnations.get(&w.config.primary).copied())
}

impl Mount {
    fn go_on(&mut self, w: &mut World) {
        if !w.clients[self.client].is_idle() {
            return;
        }
        let answer = w.clients[self.client].results.last().cloned();
        let lost = answer == Some(STALE);
        self.step = match self.step {
            _ if lost => {
                self.hold += 1;
                Step::Take
            }
            Step::Take if answer == Some(Ok(Reply::Done)) => Step::Write,
            Step::Take => Step::Take,
            Step::Write => Step::Read,
            Step::Read => {
                self.read = w.clients[self.client].last_read.to_vec();
                if life(w) == self.told { Step::Sure } else { Step::Again }
            }
            Step::Again => Step::Sure,
            Step::Sure => {
                if life(w) == self.told {
                    assert_eq!(self.read, w.clients[self.client].last_payload, "mount {} had the lock all the time", self.client);
                    self.checked += 1;
                }
                Step::GiveUp
            }
            Step::GiveUp => Step::Take,
        };
        if matches!(self.step, Step::Take | Step::Again) {
            self.told = life(w);
        }
        w.clients[self.client].hold = if matches!(self.step, Step::Write) { self.hold } else { 0 };
        let fop = match self.step {
            Step::Take => lock(self.hold, LockHow::Wait),
            Step::Write => write(0),
            Step::Read => Fop::Read { gfid: register(0), offset: 0, len: 8 },
            Step::Again => lock(self.hold, LockHow::Again),
            Step::Sure => Fop::KeepLocks { hold: self.hold },
            Step::GiveUp => lock(self.hold, LockHow::GiveUp),
        };
        begin(w, self.client, fop);
    }
}

#[test]
fn two_mounts_never_have_one_lock() {
    let mut w = world(2, 3);
    let mount = |client: usize| {
        let hold = 1 + client as u64 * 1_000_000;
        Mount { client, hold, step: Step::GiveUp, told: (0, None), read: Vec::new(), checked: 0 }
    };
    let mut mounts: Vec<_> = (0..3).map(mount).collect();
    let mut mended = w.now;
    for _ in 0..60_000 {
        w.run_for(ms(3));
        mounts.iter_mut().for_each(|m| m.go_on(&mut w));
        if w.now < mended {
            continue;
        }
        for brick in 1..=2 {
            if w.nodes[&brick].core.is_none() {
                w.start(brick);
            }
        }
        w.client_cut.clear();
        if w.all_in_sync() && w.rng.random_bool(0.001) {
            match w.rng.random_range(0..3) {
                0 => {
                    let primary = w.config.primary;
                    w.crash(primary);
                }
                _ => {
                    let client = w.rng.random_range(0..3);
                    w.client_cut.extend([(client, 1), (client, 2)]);
                }
            }
            mended = w.now.after(Duration::from_millis(w.rng.random_range(100..9000)));
        }
    }
    let checked: Vec<_> = mounts.iter().map(|m| m.checked).collect();
    assert!(checked.iter().all(|&n| n > 50), "{checked:?}");
}

#[test]
fn a_silent_holder_loses_its_lock_although_the_primary_pauses_again_and_again() {
    let mut w = world(1, 2);
    take(&mut w, 0, 50);
    let mut is_granted = || {
        w.nodes.get_mut(&1).unwrap().paused = w.now.after(ms(1100));
        w.run_for(ms(3000));
        act(&mut w, 1, lock(60, LockHow::Try)) == Ok(Reply::Done)
    };
    assert!(!is_granted(), "the pause is not the holder's silence");
    assert!((0..5).any(|_| is_granted()));
}
