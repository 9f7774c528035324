//! The remaining time of leases across leaders, and renewals beside long work.

use super::cluster::Cluster;
use crate::kv::types::{Command, DeleteRangeRequest, Keyspace, KvError};
use crate::member::{MemberError, MemberReply, MemberRequest};
use crate::types::{NodeId, Time};
use rand::RngExt as _;
use std::time::Duration;

pub const LEASE: i64 = 7;

pub fn s(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub fn grant(c: &mut Cluster, at: NodeId, ttl_s: i64) {
    c.ask(at, MemberRequest::Propose(Command::LeaseGrant { id: LEASE, ttl_s })).expect("grant");
}

pub fn renew(c: &mut Cluster, at: NodeId) {
    let renewed = c.ask(at, MemberRequest::LeaseKeepAlive(LEASE));
    assert!(matches!(renewed, Ok(MemberReply::LeaseKeepAlive { .. })), "{renewed:?}");
}

fn remaining(c: &mut Cluster, at: NodeId) -> i64 {
    match c.ask(at, MemberRequest::LeaseTimeToLive { id: LEASE, keys: false }) {
        Ok(MemberReply::LeaseTtl(ttl)) => ttl.remaining_s,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_remaining_time_survives_leaders_and_restarts() {
    let mut c = Cluster::new(3, 1);
    let leader = c.wait_leader();
    grant(&mut c, leader, 100);
    c.run(s(20));
    c.power_cut(leader);
    let next = c.wait_leader();
    assert!((79..=82).contains(&remaining(&mut c, next)));
    c.start(leader);
    c.run(s(20));
    c.ids().into_iter().for_each(|id| c.power_cut(id));
    c.ids().into_iter().for_each(|id| c.start(id));
    assert!((59..=64).contains(&remaining(&mut c, next)));
}

#[test]
fn an_abandoned_lease_expires_however_often_the_leader_changes() {
    let mut c = Cluster::new(3, 2);
    let leader = c.wait_leader();
    grant(&mut c, leader, 10);
    for _ in 0..8 {
        c.run(Duration::from_millis(2200));
        let leader = c.wait_leader();
        c.ask(leader, MemberRequest::MoveLeader(c.others(leader)[0])).expect("move");
    }
    assert_eq!(remaining(&mut c, leader), -1);
}

#[test]
fn a_lease_granted_again_under_its_id_has_no_saved_deadline() {
    let mut c = Cluster::new(3, 3);
    let leader = c.wait_leader();
    grant(&mut c, leader, 30);
    c.run(s(20));
    c.ask(leader, MemberRequest::Propose(Command::LeaseRevoke { id: LEASE })).expect("revoke");
    grant(&mut c, leader, 30);
    c.power_cut(leader);
    let next = c.wait_leader();
    assert!(remaining(&mut c, next) >= 30);
}

#[test]
fn regular_renewals_write_nothing() {
    let mut c = Cluster::new(3, 4);
    let leader = c.wait_leader();
    grant(&mut c, leader, 30);
    let mut written = Vec::new();
    for _ in 0..4 {
        c.run(s(10));
        renew(&mut c, leader);
        written.push(c.core(leader).raft().last_index());
    }
    assert_eq!(written[0], written[3]);
}

/// The leader loses power right after it has answered, or at any other moment.
#[test]
fn no_lease_ends_before_the_time_that_a_renewal_promised() {
    for seed in 0..10 {
        let mut c = Cluster::new(3, seed);
        let leader = c.wait_leader();
        let mut promised: Time = c.now.after(s(20));
        grant(&mut c, leader, 20);
        for _ in 0..8 {
            let pause = Duration::from_millis(c.rng.random_range(0..9000));
            c.run(pause);
            let leader = c.wait_leader();
            if c.rng.random_bool(0.6) || promised < c.now.after(s(14)) {
                promised = c.now.after(s(20));
                renew(&mut c, leader);
            }
            c.power_cut(leader);
            let next = c.wait_leader();
            let left = remaining(&mut c, next);
            assert!(left >= promised.since(c.now).as_secs() as i64, "seed {seed}: {left} s left");
            c.start(leader);
        }
    }
}

#[test]
fn a_request_that_takes_long_to_apply_delays_no_heartbeat_and_no_renewal() {
    let mut c = Cluster::new(3, 5);
    let leader = c.wait_leader();
    let (follower, term) = (c.others(leader)[0], c.core(leader).raft().term());
    grant(&mut c, follower, 2);
    c.nodes.values_mut().for_each(|node| node.task_time = s(6));
    let all = DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: false };
    let delete = c.request(follower, MemberRequest::Propose(Command::DeleteRange(Keyspace::User, all)));
    for _ in 0..4 {
        c.run(Duration::from_millis(1300));
        let asked = c.now;
        renew(&mut c, follower);
        assert_eq!(c.ask(follower, MemberRequest::NodeAlive { node: follower }), Ok(MemberReply::NodeAlive));
        assert!(c.now.since(asked) < Duration::from_millis(50) && !c.outcomes.contains_key(&delete));
    }
    c.outcome(delete).expect("delete");
    assert_eq!((c.leader(), c.core(leader).raft().term()), (Some(leader), term));
}

#[test]
fn a_revoked_lease_is_not_renewed_while_the_leader_still_applies_that() {
    let mut c = Cluster::new(3, 6);
    let leader = c.wait_leader();
    let follower = c.others(leader)[0];
    grant(&mut c, follower, 60);
    c.node(leader).task_time = s(3);
    c.ask(follower, MemberRequest::Propose(Command::LeaseRevoke { id: LEASE })).expect("revoke");
    assert_eq!(c.ask(follower, MemberRequest::LeaseKeepAlive(LEASE)), Err(MemberError::Kv(KvError::LeaseNotFound)));
}

#[test]
fn the_time_in_which_the_leader_did_not_run_does_not_count() {
    let mut c = Cluster::new(1, 7);
    let leader = c.wait_leader();
    grant(&mut c, leader, 5);
    c.now = c.now.after(s(10));
    c.step();
    renew(&mut c, leader);
}
