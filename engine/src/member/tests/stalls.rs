//! Disks that hang.

use super::cluster::{Cluster, put};
use super::leases::{grant, renew, s};
use crate::member::MemberRequest;
use crate::types::NodeId;
use rand::RngExt as _;
use std::time::Duration;

fn hang(c: &mut Cluster, id: NodeId) {
    (c.node(id).log_hung, c.node(id).store_hung) = (true, true);
}

#[test]
fn a_leader_that_cannot_write_hands_over_and_comes_back() {
    // Six seeds cover each kind of stall in both sizes of cluster.
    for seed in 0..6 * crate::seeds(0..3).end {
        // The whole disk under load, the log alone, and the store's disk with nothing to write.
        let (log, store) = [(true, true), (true, false), (false, true)][seed as usize % 3];
        let mut c = Cluster::new(if seed % 2 == 0 { 3 } else { 5 }, seed);
        let old = c.wait_leader();
        let others = c.others(old);
        grant(&mut c, others[0], 2);
        let moment = Duration::from_millis(c.rng.random_range(0..600));
        c.run(moment);
        renew(&mut c, others[0]);
        (c.node(old).log_hung, c.node(old).store_hung) = (log, store);
        if others.len() == 4 {
            // The first choice is no better.
            hang(&mut c, others[3]);
        }
        let write = log.then(|| c.request(others[0], MemberRequest::Propose(put("k", "v"))));
        let since = c.now;
        c.run(Duration::from_millis(700));
        renew(&mut c, others[0]);
        c.until("another leader", |c| c.leader().is_some_and(|leader| leader != old));
        assert!(c.now.since(since) <= s(2), "seed {seed}: {:?}", c.now.since(since));
        assert!(c.core(old).status().disk_stalled);
        assert!(write.is_none_or(|write| c.outcome(write).is_ok()));
        let term = c.core(others[0]).raft().term();
        for _ in 0..10 {
            c.run(s(1));
            renew(&mut c, others[0]);
            c.put(others[0], "k", "w").expect("put");
        }
        c.converge();
        assert!(!c.core(old).status().disk_stalled);
        assert_eq!(c.core(old).raft().term(), term, "seed {seed}: its return disturbs nobody");
    }
}

#[test]
fn a_stalled_follower_neither_campaigns_nor_takes_over() {
    for seed in crate::seeds(0..10) {
        let mut c = Cluster::new(3, seed);
        let leader = c.wait_leader();
        let others = c.others(leader);
        // Its log works, so it could win, and it can vote.
        c.node(others[0]).store_hung = true;
        c.run(s(2));
        assert!(c.core(others[0]).status().disk_stalled);
        assert!(c.ask(leader, MemberRequest::MoveLeader(others[0])).is_err());
        c.power_cut(leader);
        assert_eq!(c.wait_leader(), others[1], "seed {seed}");
    }
}

#[test]
fn a_leader_that_nobody_can_replace_keeps_renewing_leases() {
    for (members, all_hang) in [(1, true), (2, false), (3, true)] {
        let mut c = Cluster::new(members, 1);
        let leader = c.wait_leader();
        grant(&mut c, leader, 3);
        c.ids().into_iter().filter(|id| all_hang || *id == leader).for_each(|id| hang(&mut c, id));
        c.request(leader, MemberRequest::Propose(put("k", "v")));
        for _ in 0..20 {
            c.run(Duration::from_millis(900));
            renew(&mut c, leader);
        }
        assert_eq!(c.leader(), Some(leader));
        c.converge();
        renew(&mut c, leader);
    }
}
