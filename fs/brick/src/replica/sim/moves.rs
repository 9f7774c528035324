//! What a primary does with locks when a rebalance moves their file.

use super::client::register;
use super::recipes::{act, begin, world, write};
use super::world::{Answer, World, ms};
use crate::replica::ReplicaError;
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, Gfid, LockHow, Reply};
use brickraft_vocabulary::gate::{GATE, Gate, Span, next_name};
use brickraft_vocabulary::locks::{Lock, WHOLE_FILE};

const MOVER: usize = 2;
const DONE: Answer = Ok(Reply::Done);
const EXCLUSIVE: Lock = Lock { owner: 1, flock: false, exclusive: true, start: 0, end: WHOLE_FILE, pid: 1 };
/// Starts a log of no buckets.
const NOTHING: Fop = Fop::Changes { first: 1, last: 0, since: 0 };

const fn refused(e: Errno) -> Answer {
    Err(ReplicaError::Errno(e))
}

fn request(hold: u64, lock: Lock, how: LockHow) -> Fop {
    Fop::Lock { gfid: register(0), hold, lock, how }
}

/// Sets a gate that closes the file's bucket, or says that it has left, or neither.
fn set_gate(w: &mut World, is_closed: bool, is_gone: bool) -> Answer {
    let (mover, number) = (w.clients[MOVER].session, w.clients[MOVER].results.len() as u8);
    let spans = |has: bool| has.then_some(Span { first: register(0).bucket().0, last: register(0).bucket().0 }).into_iter().collect();
    let target = Gate { term: 1, mover, closed: spans(is_closed), gone: spans(is_gone) }.to_string().into();
    let (parent, name) = (Gfid::FAR, bytes::Bytes::from(next_name(mover + u64::from(number))));
    let gfid = Gfid::in_bucket(Bucket(0), [number | 0x80; 14]);
    act(w, MOVER, Fop::Symlink { parent, name: name.clone(), gfid, target, uid: 0, gid: 0 }).expect("the next gate");
    act(w, MOVER, Fop::Rename { parent, name, new_parent: parent, new_name: GATE.into(), flags: 0 })
}

#[test]
fn a_lock_keeps_its_bucket_open_unless_both_mount_and_mover_take_locks_along() {
    for (mount_follows, mover_follows) in [(true, true), (true, false), (false, true)] {
        let mut w = world(2, 3);
        w.clients[0].hold = if mount_follows { 50 } else { 0 };
        assert_eq!(act(&mut w, 0, request(50, EXCLUSIVE, LockHow::Try)), DONE);
        assert_eq!(set_gate(&mut w, false, false), DONE);
        mover_follows.then(|| act(&mut w, MOVER, NOTHING).expect("a log"));
        assert_eq!(set_gate(&mut w, true, false), if mount_follows && mover_follows { DONE } else { refused(Errno::EBUSY) });
    }
}

#[test]
fn only_the_mount_that_claims_a_reservation_can_lock_the_file() {
    let (mut w, reservation) = (world(2, 3), Lock::reservation(7));
    assert_eq!(set_gate(&mut w, false, true), DONE);
    assert_eq!(act(&mut w, MOVER, request(70, reservation, LockHow::Try)), DONE);
    assert_eq!(set_gate(&mut w, false, false), DONE);
    assert_eq!(act(&mut w, 1, request(60, Lock::reservation(8), LockHow::Try)), refused(Errno::ENOLCK));
    begin(&mut w, 1, request(60, EXCLUSIVE, LockHow::Try));
    w.run_for(ms(1_000));
    assert!(!w.clients[1].is_idle(), "it was answered before the holder had followed");
    for (lock, how) in [(reservation, LockHow::Try), (EXCLUSIVE, LockHow::Try), (reservation, LockHow::GiveUp)] {
        assert_eq!(act(&mut w, 0, request(50, lock, how)), DONE);
    }
    w.run_until("an answer", ms(1_000), |w| w.clients[1].is_idle());
    assert_eq!(w.clients[1].results.last(), Some(&refused(Errno::EAGAIN)));
}

#[test]
fn a_mount_that_missed_a_move_there_and_back_has_lost_its_lock() {
    let mut w = world(2, 3);
    w.clients[0].hold = 50;
    assert_eq!(act(&mut w, 0, request(50, EXCLUSIVE, LockHow::Try)), DONE);
    assert_eq!([true, false].map(|is_gone| set_gate(&mut w, false, is_gone)), [DONE, DONE]);
    assert_eq!(act(&mut w, 0, write(0)), refused(Errno::ESTALE));
}

#[test]
fn changes_in_buckets_that_have_left_are_not_logged() {
    for is_gone in [false, true] {
        let (mut w, Bucket(first)) = (world(2, 3), register(0).bucket());
        let read_log = |w: &mut World, since| match act(w, MOVER, Fop::Changes { first, last: first, since }) {
            Ok(Reply::Changes(page)) => page,
            other => panic!("{other:?}"),
        };
        assert_eq!(set_gate(&mut w, false, is_gone), DONE);
        let start = read_log(&mut w, 0).next;
        act(&mut w, MOVER, write(0)).expect("the mover passes the gate");
        assert_eq!(read_log(&mut w, start).changes.is_empty(), is_gone);
    }
}
