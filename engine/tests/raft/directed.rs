//! Elections and replication, scenario by scenario.

use crate::harness::*;
use brickraft_engine::raft::*;
use brickraft_engine::types::*;
use bytes::Bytes;
use std::time::Duration;

fn others(net: &Net, not: NodeId) -> Vec<NodeId> {
    net.nodes.keys().copied().filter(|n| *n != not).collect()
}

#[test]
fn a_single_voter_elects_itself_at_once() {
    let mut net = Net::new(1, 7);
    net.run(1);
    assert_eq!(net.core(1).role(), Role::Leader);
    net.read(id(1), 5).unwrap();
    assert!(net.reads.contains_key(&5), "confirmed without a round");
    let index = net.propose(id(1), "x").unwrap();
    net.settle(index);
}

#[test]
fn pre_vote_keeps_the_term_of_a_node_that_was_cut_off() {
    let mut net = Net::new(3, 2);
    let leader = net.elect();
    let term = net.core(leader.0).term();
    let away = others(&net, leader)[0];
    net.isolate(&[away]);
    net.run(2_000);
    assert_eq!(net.core(away.0).role(), Role::PreCandidate);
    net.heal();
    net.run(500);
    assert_eq!(net.leader(), Some(leader));
    assert!(net.nodes.values().all(|n| n.core.as_ref().unwrap().term() == term));
}

#[test]
fn a_follower_whose_clients_wait_hears_of_a_commit_at_once() {
    let mut net = Net::with(3, 11, |config| {
        config.commit_delay = Duration::from_millis(400);
        config.heartbeat = Duration::from_millis(900);
        config.election_timeout = Duration::from_secs(9);
    });
    net.run(30_000);
    let leader = net.elect();
    let followers = others(&net, leader);
    for waits in [false, true] {
        let index = net.propose(leader, "x").unwrap();
        for follower in followers.iter().filter(|_| waits) {
            net.on(leader, |core, _| core.expect_commit(*follower, index));
        }
        net.run_until(300, |net| net.core(leader.0).committed() >= index);
        net.run(100);
        let told = followers.iter().filter(|n| net.core(n.0).committed() >= index).count();
        assert_eq!(told, if waits { 2 } else { 0 });
        net.run(500);
        assert!(followers.iter().all(|n| net.core(n.0).committed() >= index), "late, but without another entry");
    }
}

#[test]
fn a_leader_without_a_majority_steps_down() {
    let mut net = Net::new(5, 3);
    let leader = net.elect();
    let term = net.core(leader.0).term();
    let mate = others(&net, leader)[0];
    net.isolate(&[leader, mate]);
    net.run(130);
    assert_ne!(net.core(leader.0).role(), Role::Leader);
    assert_eq!(net.core(leader.0).leader(), None);
    let next = net.elect();
    assert!(next != leader && net.core(next.0).term() > term);
    net.heal();
    let index = net.propose(next, "x").unwrap();
    net.settle(index);
}

#[test]
fn a_vote_is_refused_while_the_leader_is_heard() {
    let mut net = Net::new(3, 4);
    let leader = net.elect();
    let term = net.core(leader.0).term();
    let (a, b) = (others(&net, leader)[0], others(&net, leader)[1]);
    let (last, last_term) = (Index(1_000), term);
    for transfer in [false, true] {
        let vote = Message { term: term.next(), body: Body::Vote { last, last_term, transfer } };
        net.on(a, |core, now| core.step(now, b, vote));
        assert_eq!(net.core(a.0).term() > term, transfer);
    }
}

/// A vote must not leave before it is durable, nor an acknowledgement before its entries are.
#[test]
fn promises_wait_for_the_disk() {
    let config = RaftConfig::new(id(1));
    let initial = Initial { snapshot: SnapshotMeta { membership: founders(3), ..SnapshotMeta::default() }, ..Initial::default() };
    let mut core = RaftCore::new(config, initial, Time(0), 1).unwrap();
    let _ = core.take_output();
    let vote = Body::Vote { last: Index(0), last_term: Term(0), transfer: false };
    core.step(Time(1), id(2), Message { term: Term(1), body: vote });
    let output = core.take_output();
    assert!(output.messages.is_empty(), "no vote before the disk");
    let seq = output.persist.unwrap().seq;
    core.on_persisted(Time(2), seq);
    assert_eq!(core.take_output().messages[0].1.body, Body::VoteReply { granted: true });

    let entries = vec![Entry { term: Term(1), index: Index(1), kind: EntryKind::Noop, data: Bytes::new() }];
    let append = Body::Append { prev: Index(0), prev_term: Term(0), commit: Index(1), entries };
    core.step(Time(3), id(2), Message { term: Term(1), body: append });
    let output = core.take_output();
    assert!(output.messages.is_empty() && output.committed.is_empty(), "neither acknowledged nor applied");
    core.on_persisted(Time(4), output.persist.unwrap().seq);
    let output = core.take_output();
    assert_eq!(output.messages, vec![(id(2), Message { term: Term(1), body: Body::AppendOk { matched: Index(1) } })]);
    assert_eq!(output.committed.len(), 1);
}

#[test]
fn the_leader_counts_itself_only_when_durable() {
    let mut net = Net::new(3, 5);
    let leader = net.elect();
    net.run(50);
    // Its own disk hangs: the followers commit without it, but it applies nothing that it does not hold.
    net.write_delay = 10_000 * MS..10_001 * MS;
    net.on(leader, |core, now| core.propose(now, Bytes::from_static(b"x"))).unwrap();
    net.write_delay = 100..200;
    net.run(50);
    let core = net.core(leader.0);
    assert_eq!(core.committed(), core.last_index());
    assert!((net.nodes[&leader].state.len() as u64) < core.last_index().0);
    // With one follower gone as well, there is no majority of disks.
    let gone = others(&net, leader)[0];
    net.crash(gone);
    let index = net.propose(leader, "y").unwrap();
    net.run(60);
    assert!(net.core(leader.0).committed() < index);
}

/// Figure 8 of the paper: an entry of an older term on a majority is not committed by counting.
#[test]
fn figure_8_entries_of_older_terms_do_not_commit_by_counting() {
    let members = founders(3);
    let entry = |term, index| Entry { term: Term(term), index: Index(index), kind: EntryKind::Normal, data: Bytes::new() };
    let initial = Initial {
        hard_state: HardState { term: Term(2), vote: None, commit: Index(1) },
        snapshot: SnapshotMeta { membership: members, ..SnapshotMeta::default() },
        entries: vec![entry(1, 1), entry(2, 2)],
        applied: Index(0),
    };
    let config = RaftConfig { pre_vote: false, ..RaftConfig::new(id(1)) };
    let mut core = RaftCore::new(config, initial, Time(0), 1).unwrap();
    let due = core.next_timeout();
    core.handle_timeout(due);
    let seq = core.take_output().persist.unwrap().seq;
    core.on_persisted(due, seq);
    core.step(due, id(2), Message { term: Term(3), body: Body::VoteReply { granted: true } });
    assert_eq!((core.role(), core.last_index()), (Role::Leader, Index(3)));
    let seq = core.take_output().persist.unwrap().seq;
    // The entry of term 2 is now on two of three; it is not committed.
    core.step(due, id(2), Message { term: Term(3), body: Body::AppendOk { matched: Index(2) } });
    let _ = core.take_output();
    assert_eq!(core.committed(), Index(1));
    // With the leader's own entry behind it, it is.
    core.on_persisted(due, seq);
    core.step(due, id(2), Message { term: Term(3), body: Body::AppendOk { matched: Index(3) } });
    let _ = core.take_output();
    assert_eq!(core.committed(), Index(3));
}

#[test]
fn leadership_is_handed_over() {
    let mut net = Net::new(3, 6);
    let leader = net.elect();
    let to = others(&net, leader)[1];
    let term = net.core(leader.0).term();
    net.on(leader, |core, now| core.transfer_leader(now, to));
    assert_eq!(net.propose(leader, "x"), Err(ProposeError::Transferring));
    net.run_until(50, |net| net.leader() == Some(to));
    assert_eq!(net.core(to.0).term(), term.next());
    let index = net.propose(to, "x").unwrap();
    net.settle(index);
}

#[test]
fn a_transfer_to_a_dead_node_is_given_up() {
    let mut net = Net::new(3, 6);
    let leader = net.elect();
    let to = others(&net, leader)[1];
    net.crash(to);
    net.on(leader, |core, now| core.transfer_leader(now, to));
    net.run(150);
    let index = net.propose(leader, "x").unwrap();
    net.run(50);
    assert_eq!(net.core(leader.0).committed(), index);
}

#[test]
fn a_burst_is_one_write_and_one_append() {
    let mut net = Net::new(3, 8);
    let leader = net.elect();
    net.run(50);
    let data = Bytes::from_static(b"0123456789");
    let core = net.nodes.get_mut(&leader).unwrap().core.as_mut().unwrap();
    for _ in 0..100 {
        core.propose(Time(net.now), data.clone()).unwrap();
    }
    let output = core.take_output();
    assert_eq!(output.persist.unwrap().entries.len(), 100);
    assert_eq!(output.messages.len(), 1, "to the follower that makes the majority");
    let due = core.next_timeout();
    assert_eq!(due, Time(net.now).after(net.nodes[&leader].config.spare_delay));
    let core = net.nodes.get_mut(&leader).unwrap().core.as_mut().unwrap();
    core.handle_timeout(due);
    let output = core.take_output();
    let appends: Vec<_> =
        output.messages.iter().filter(|(_, m)| matches!(&m.body, Body::Append { entries, .. } if entries.len() == 100)).collect();
    assert_eq!(appends.len(), 1, "to the spare one");
}

/// The leader and its followers: the one that it relies on, and the spare one.
fn parts(net: &Net) -> (NodeId, NodeId, NodeId) {
    let leader = net.leader().unwrap();
    let (spare, relied): (Vec<_>, Vec<_>) =
        others(net, leader).into_iter().partition(|n| net.core(leader.0).progress(*n).is_some_and(|p| p.spare));
    assert_eq!((spare.len(), relied.len()), (1, 1));
    (leader, relied[0], spare[0])
}

#[test]
fn a_spare_follower_gets_many_entries_at_once_and_every_one_of_them() {
    let mut net = Net::with(3, 21, |config| config.spare_delay = Duration::from_millis(8));
    net.elect();
    net.run(50);
    let (leader, relied, spare) = parts(&net);
    net.sent.clear();
    net.delay = 700..701; // in order
    let mut held = Vec::new();
    for i in 0..40 {
        let index = net.propose(leader, &i.to_string()).unwrap();
        net.run(1);
        held.push(index.0 - net.core(spare.0).last_index().0);
        assert!(net.core(relied.0).last_index().next() >= index, "{i}");
    }
    assert!(net.sent["Append"] < 40 + 40 / 3, "{:?}", net.sent);
    assert!(held.contains(&4) && held.iter().all(|lack| *lack <= 10), "{held:?}");
    let last = net.core(leader.0).last_index();
    net.run_until(8 + 2, |net| net.core(spare.0).last_index() == last);
    net.settle(last);
}

#[test]
fn a_follower_whose_clients_wait_is_not_spare() {
    let mut net = Net::with(3, 22, |config| config.spare_delay = Duration::from_millis(50));
    net.elect();
    net.run(50);
    let (leader, relied, spare) = parts(&net);
    let index = net.core(leader.0).last_index().next();
    net.on(leader, |core, _| core.expect_commit(spare, index));
    net.capture = Some(Vec::new());
    assert_eq!(net.propose(leader, "awaited"), Ok(index));
    net.propose(leader, "not awaited").unwrap();
    let sent = net.capture.take().unwrap();
    let ends = |n| {
        let appends = sent.iter().filter(move |(_, to, _)| *to == n);
        appends.filter_map(|(_, _, m)| if let Body::Append { entries, .. } = &m.body { Some(entries.last()?.index) } else { None }).max()
    };
    assert_eq!((ends(spare), ends(relied)), (Some(index), Some(index.next())));
}

/// Whoever was relied on falls silent: what was proposed then is late by the delay, and what comes after it by nothing.
#[test]
fn a_spare_follower_steps_in() {
    for (seed, lost) in (0..40).map(|seed| (seed, seed % 2 == 0)) {
        let mut net = Net::with(3, seed, |config| {
            config.spare_delay = Duration::from_millis(8);
            config.heartbeat = Duration::from_millis(50);
            config.election_timeout = Duration::from_secs(1);
        });
        net.run(3_000);
        net.elect();
        net.run(60);
        let (leader, relied, spare) = parts(&net);
        if lost {
            net.isolate(&[relied]);
        } else {
            net.crash(relied);
        }
        let index = net.propose(leader, "x").unwrap();
        net.run(5);
        assert!(net.core(leader.0).committed() < index, "{seed}: nobody who has it answers yet");
        net.run_until(8, |net| net.core(leader.0).committed() >= index);
        assert!(!net.core(leader.0).progress(spare).unwrap().spare, "{seed}");
        let index = net.propose(leader, "y").unwrap();
        net.run_until(5, |net| net.core(leader.0).committed() >= index);
        net.heal();
        if !lost {
            net.restart(relied);
        }
        net.settle(index);
    }
}

/// A leader commits an entry while its spare followers lack it, and then its power goes: the net at that moment, the leader, the followers
/// that have the entry, and its index.
fn lose_leader(voters: u64, seed: u64) -> (Net, NodeId, Vec<NodeId>, Index) {
    let mut net = Net::with(voters, seed, |config| config.spare_delay = Duration::from_millis(20));
    net.elect();
    net.delay = 700..701; // in order
    net.run(60);
    let leader = net.leader().unwrap();
    let index = net.propose(leader, "committed").unwrap();
    net.run_until(8, |net| net.core(leader.0).committed() >= index);
    let holders: Vec<_> = others(&net, leader).into_iter().filter(|n| net.core(n.0).last_index() >= index).collect();
    assert_eq!(holders.len() as u64, voters / 2, "{seed}");
    net.crash(leader);
    (net, leader, holders, index)
}

/// The power goes at the leader while only the follower that it relied on has the last entries, which were committed with it. The spare
/// one cannot win, so it must not keep the other waiting.
#[test]
fn whoever_has_more_of_the_log_stands_as_soon_as_it_is_asked() {
    let mut late = Vec::new();
    for seed in 0..60 {
        let (mut net, leader, holders, index) = lose_leader(3, seed);
        let relied = holders[0];
        let crashed = net.now;
        net.run_until(400, |net| net.leader() == Some(relied));
        assert!(net.core(relied.0).last_index() > index, "{seed}: with what was committed, and an entry of its own");
        late.push((net.now - crashed) / MS);
        net.restart(leader);
        net.settle(index);
    }
    late.sort_unstable();
    // The first of two timers between 100 and 150 ms, and a few round trips: not the one of the follower with more.
    assert!(late[30] <= 125 && late[59] <= 150, "{late:?}");
}

/// The same with five: two have more of the log, and must not split the votes of the other two.
#[test]
fn those_who_have_more_of_the_log_do_not_stand_together() {
    let mut late = Vec::new();
    for seed in 0..60 {
        let (mut net, leader, holders, index) = lose_leader(5, seed);
        let crashed = net.now;
        net.delay = 200..3_000;
        net.run_until(1_000, |net| net.leader().is_some_and(|l| holders.contains(&l)));
        late.push((net.now - crashed) / MS);
        net.restart(leader);
        net.settle(index);
    }
    late.sort_unstable();
    // Without turns, eleven of the sixty wait for a second election.
    assert!(late[30] <= 125 && late[54] <= 160, "{late:?}");
}

/// With a long delay the two followers often ask for pre-votes at the same time.
#[test]
fn crossing_pre_votes_do_not_split_the_vote() {
    for seed in 0..60 {
        let mut net = Net::new(3, seed);
        let leader = net.elect();
        net.delay = 8_000..8_001; // in order
        net.run(300);
        let term = net.core(leader.0).term();
        net.crash(leader);
        net.run_until(1_000, |net| net.leader().is_some_and(|new| new != leader));
        assert_eq!(net.core(net.leader().unwrap().0).term(), term.next(), "{seed}: the first election succeeds");
    }
}

/// It has not missed the leader: it has not heard it yet.
#[test]
fn whoever_was_just_started_does_not_stand_when_it_is_asked() {
    let snapshot = SnapshotMeta { membership: founders(3), ..SnapshotMeta::default() };
    let entries = vec![Entry { term: Term(1), index: Index(1), kind: EntryKind::Noop, data: Bytes::new() }];
    let hard_state = HardState { term: Term(1), vote: None, commit: Index(1) };
    let initial = Initial { snapshot, entries, hard_state, ..Initial::default() };
    let mut core = RaftCore::new(RaftConfig::new(id(1)), initial, Time(0), 1).unwrap();
    let _ = core.take_output();
    let asked = Message { term: Term(1), body: Body::PreVote { next: Term(2), last: Index(0), last_term: Term(0) } };
    core.step(Time(1_000), id(2), asked);
    assert!(core.take_output().messages.iter().all(|(_, m)| matches!(m.body, Body::PreVoteReply { granted: false, .. })));
    assert_eq!(core.role(), Role::Follower);
}

#[test]
fn appends_are_pipelined_up_to_the_window() {
    let mut net = Net::with(3, 9, |config| {
        config.inflight_max = 8;
        config.spare_delay = Duration::ZERO;
    });
    let leader = net.elect();
    net.run(50);
    net.capture = Some(Vec::new());
    for i in 0..20 {
        net.propose(leader, &i.to_string()).unwrap();
    }
    let sent = net.capture.take().unwrap();
    let to = others(&net, leader)[0];
    let appends = sent.iter().filter(|(_, t, m)| *t == to && matches!(m.body, Body::Append { .. })).count();
    assert_eq!(appends, 8, "8 appends without an answer, then no more");
    // They were all lost: heartbeats find out.
    let index = net.core(leader.0).last_index();
    net.settle(index);
}

#[test]
fn logs_that_parted_are_mended_in_few_round_trips() {
    let mut net = Net::new(3, 10);
    let old = net.elect();
    net.run(50);
    net.isolate(&[old]);
    for i in 0..500 {
        net.propose(old, &format!("lost {i}")).unwrap();
    }
    let fresh = loop {
        net.run(10);
        if let Some(n) = net.leader().filter(|n| *n != old) {
            break n;
        }
    };
    for i in 0..500 {
        net.propose(fresh, &format!("kept {i}")).unwrap();
    }
    net.run(50);
    // A third leader, that does not know where its log and the old leader's part.
    let third = others(&net, fresh).into_iter().find(|n| *n != old).unwrap();
    net.on(fresh, |core, now| core.transfer_leader(now, third));
    net.run_until(100, |net| net.leader() == Some(third));
    net.heal();
    net.sent.clear();
    let index = net.core(third.0).last_index();
    net.settle(index);
    assert!((1..=3).contains(&net.sent["AppendRefused"]), "{:?}", net.sent);
}

#[test]
fn a_follower_behind_the_compaction_point_gets_a_snapshot() {
    let mut net = Net::new(3, 11);
    let leader = net.elect();
    let away = others(&net, leader)[0];
    net.crash(away);
    for i in 0..50 {
        net.propose(leader, &i.to_string()).unwrap();
    }
    net.run(50);
    net.checkpoint(leader, 5);
    assert!(net.core(leader.0).compacted() > Index(40));
    net.restart(away);
    let index = net.core(leader.0).last_index();
    net.settle(index);
    net.run(20);
    assert!(net.core(away.0).compacted() > Index(40) && net.snapshots == 1);
    assert_eq!(net.core(leader.0).progress(away).unwrap().state, ProgressState::Replicate);
    let index = net.propose(leader, "after").unwrap();
    net.settle(index);
}

#[test]
fn proposals_are_bounded() {
    let mut net = Net::with(3, 12, |config| config.uncommitted_bytes_max = 1_000);
    let leader = net.elect();
    net.run(50);
    let refused = (0..100).find_map(|_| net.propose(leader, "0123456789").err());
    assert_eq!(refused, Some(ProposeError::Busy));
    net.run(50);
    net.propose(leader, "x").unwrap();
}

#[test]
fn what_does_not_fit_together_is_refused_at_the_start() {
    let entry = |term, index| Entry { term: Term(term), index: Index(index), kind: EntryKind::Normal, data: Bytes::new() };
    let start = |entries: Vec<Entry>, applied| {
        let hard_state = HardState { term: Term(3), ..HardState::default() };
        let initial = Initial { hard_state, entries, applied: Index(applied), ..Initial::default() };
        RaftCore::new(RaftConfig::new(id(1)), initial, Time(0), 1).err()
    };
    assert_eq!(start(vec![entry(1, 1), entry(3, 2)], 2), None);
    assert!(matches!(start(vec![entry(1, 2)], 0), Some(InitialError::Gap { .. })));
    assert!(matches!(start(vec![entry(2, 1), entry(1, 2)], 0), Some(InitialError::Term { .. })));
    assert!(matches!(start(vec![entry(4, 1)], 0), Some(InitialError::Term { .. })));
    assert!(matches!(start(vec![entry(1, 1)], 2), Some(InitialError::AppliedAhead { .. })));
    let conf = Entry { kind: EntryKind::Conf, data: Bytes::from_static(&[0xff]), ..entry(1, 1) };
    assert_eq!(start(vec![conf], 0), Some(InitialError::Conf(Index(1))));
}

/// Also where the way is longer than the interval between heartbeats, and with reads' rounds in between.
#[test]
fn heartbeats_are_timed() {
    let mut net = Net::new(3, 19);
    let leader = net.elect();
    let away = others(&net, leader)[1];
    for (delay, ctx) in [(1_000, 1), (30_000, 2)] {
        net.delay = delay..delay + 1;
        net.run(200);
        net.round_trips.clear();
        net.read(leader, ctx).unwrap();
        net.run(400);
        for peer in others(&net, leader) {
            let trips: Vec<u64> = net.round_trips.iter().filter(|(id, _)| *id == peer).map(|(_, took)| took.as_micros() as u64).collect();
            assert!(trips.len() >= 4 && trips.iter().all(|took| (2 * delay..2 * delay + 100).contains(took)), "{trips:?}");
        }
    }
    assert_eq!(net.leader(), Some(leader));
    net.isolate(&[away]);
    net.run(100);
    net.round_trips.clear();
    net.run(1_000);
    assert!(!net.round_trips.is_empty() && net.round_trips.iter().all(|(peer, _)| *peer != away), "lost ones have no time");
}

#[test]
fn a_leader_that_was_held_up_knows_of_late_heartbeats() {
    let mut net = Net::new(3, 20);
    let leader = net.elect();
    net.run(100);
    assert_eq!(net.core(leader.0).late_heartbeats(), 0);
    net.now += 45 * MS;
    net.run(1);
    assert_eq!(net.core(leader.0).late_heartbeats(), 2);
    net.run(200);
    assert_eq!(net.core(leader.0).late_heartbeats(), 2);
}
