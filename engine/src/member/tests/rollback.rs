//! A member whose disks were replaced by an older copy.

use super::cluster::{Cluster, put};
use super::leases::s;
use crate::member::MemberRequest;
use std::time::Duration;

#[test]
fn it_catches_up_without_new_writes_and_counts_for_the_majority_again() {
    // From the log, and from a snapshot.
    for (seed, writes) in [(1, 5), (2, 200)] {
        let mut c = Cluster::new(3, seed);
        let leader = c.wait_leader();
        let others = c.others(leader);
        c.put(others[0], "first", "v").expect("put");
        c.power_cut(others[0]);
        let backup = c.back_up(others[0]);
        c.start(others[0]);
        for i in 0..writes {
            c.put(others[0], &format!("k{i}"), &"v".repeat(300)).expect("put");
        }
        c.run(s(6));
        c.power_cut(others[0]);
        c.start_from(others[0], backup);
        c.until("the lost entries", |c| c.revision(others[0]) == c.revision(leader));
        c.power_cut(others[1]);
        c.put(leader, "last", "v").expect("two of three");
        c.converge();
    }
}

#[test]
fn it_does_not_commit_entries_of_the_copy_that_were_overwritten() {
    let mut c = Cluster::new(3, 3);
    let old = c.wait_leader();
    c.isolate(old);
    for i in 0..10 {
        c.request(old, MemberRequest::Propose(put(&format!("never{i}"), "v")));
    }
    c.run(Duration::from_millis(100));
    c.power_cut(old);
    let backup = c.back_up(old);
    c.wait_leader();
    c.converge();
    c.run(s(1));
    c.power_cut(old);
    c.start_from(old, backup);
    c.run(s(2));
    assert_eq!((c.get(old, "never0"), c.get(old, "converged").is_some()), (None, true));
    c.converge();
}

#[test]
fn once_it_knows_of_its_loss_it_elects_nobody_who_lacks_the_entries() {
    let mut c = Cluster::new(3, 4);
    let leader = c.wait_leader();
    let (restored, behind) = (c.others(leader)[0], c.others(leader)[1]);
    c.run(s(1));
    c.power_cut(behind);
    c.power_cut(restored);
    let backup = c.back_up(restored);
    c.start(restored);
    c.put(restored, "acknowledged", "v").expect("put");
    c.power_cut(restored);
    c.cut.insert((restored, leader));
    c.start_from(restored, backup);
    c.until("a heartbeat", |c| c.core(restored).raft().leader() == Some(leader));
    c.power_cut(leader);
    c.start(behind);
    c.run(s(10));
    assert_eq!(c.leader(), None);
    c.converge();
    assert!(c.get(behind, "acknowledged").is_some());
}
