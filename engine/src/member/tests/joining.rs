//! A member gets a snapshot while the log moves on.

use super::cluster::Cluster;
use crate::types::NodeId;
use std::time::Duration;

fn write(c: &mut Cluster, leader: NodeId, count: usize) {
    for i in 0..count {
        c.put(leader, &format!("k{}", i % 50), &"v".repeat(200)).expect("put");
    }
}

/// Returns the leader, and a follower whose snapshot is still on its way, although the log has dropped hundreds of entries since.
fn start_slow_transfer(c: &mut Cluster) -> (NodeId, NodeId) {
    let leader = c.wait_leader();
    let joiner = c.others(leader)[0];
    c.power_cut(joiner);
    write(c, leader, 100);
    c.run(Duration::from_secs(6));
    c.start(joiner);
    c.node(joiner).task_time = Duration::from_secs(8);
    c.until("a snapshot", |c| !c.snapshots.is_empty());
    let before = c.core(leader).raft().compacted();
    write(c, leader, 500);
    assert!(c.core(leader).raft().compacted().0 > before.0 + 300, "the leader's memory does not grow meanwhile");
    assert!(c.core(joiner).applied() < before);
    c.node(joiner).task_time = Duration::ZERO;
    (leader, joiner)
}

#[test]
fn one_snapshot_is_enough_however_far_the_log_moves_meanwhile() {
    for seed in crate::seeds(0..3) {
        let mut c = Cluster::new(3, seed);
        let (leader, joiner) = start_slow_transfer(&mut c);
        let snapshot = c.core(joiner).applied();
        c.until("the installation", |c| c.core(joiner).applied() > snapshot);
        match seed % 3 {
            0 => {}
            1 => (c.loss, c.twice) = (0.05, 0.05),
            _ => {
                c.power_cut(joiner);
                c.run(Duration::from_secs(2));
                c.start(joiner);
            }
        }
        write(&mut c, leader, 200);
        c.converge();
        assert_eq!(c.snapshots.len(), 1, "seed {seed}");
    }
}

#[test]
fn a_joiner_that_stays_away_is_given_up_and_gets_another_snapshot() {
    let mut c = Cluster::new(3, 1);
    let (leader, joiner) = start_slow_transfer(&mut c);
    let snapshot = c.core(joiner).applied();
    c.until("the installation", |c| c.core(joiner).applied() > snapshot);
    c.power_cut(joiner);
    c.run(2 * c.config.snapshot_stall);
    write(&mut c, leader, 100);
    c.converge();
    assert_eq!(c.snapshots.len(), 2);
}
