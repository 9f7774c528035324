use super::plan::{Facts, Fault, Health, Obstacle, detachable_voters, plan};
use super::report::report;
use super::spread::{Rule, promotion_candidates};
use super::timers::Timers;
use crate::pool::Spare;
use crate::records::{BrickRecord, BucketTable, ClusterView, NodeRecord, StandbyRecord, group_key};
use crate::survey::{Brick, BrickState, Group, Server, Survey, Volume};
use brickraft_brick::replica::GroupConfig;
use brickraft_engine::raft::{ConfChange, Membership};
use brickraft_engine::types::{NodeId, Time};
use serde_json::json;
use std::time::Duration;

#[derive(Default)]
struct Pool {
    view: ClusterView,
    facts: Facts,
    members: Membership,
}

impl Pool {
    /// Each letter is a server's rack, and `-` is none. Groups and spares are given by their servers. A brick has its server's number.
    fn new(racks: &str, groups: &[&[u64]], spares: &[u64]) -> Self {
        let Self { mut view, mut facts, mut members } = Self::default();
        for (id, rack) in (0..).map(NodeId).zip(racks.chars()) {
            facts.servers.insert(id);
            view.nodes.insert(id, NodeRecord { id, host: format!("h{}", id.0), address: String::new() });
            view.pool.racks.extend((rack != '-').then(|| (id, rack.into())));
            view.standbys.extend((id.0 >= 7).then_some((id, StandbyRecord {})));
            if id.0 < 7 { &mut members.voters } else { &mut members.learners }.insert(id, Default::default());
        }
        for (group, bricks) in groups.iter().enumerate() {
            view.groups.insert(group_key("v", group), GroupConfig::initial(bricks, Default::default()));
            for &id in *bricks {
                let (volume, host, path) = ("v".into(), format!("h{id}"), "/b".into());
                view.bricks.insert(id, BrickRecord { id, volume, group, node: NodeId(id), host, path, on_root: false, reset: false });
                facts.bricks.insert(id, Health::InSync);
            }
        }
        let buckets = BucketTable::equal(groups.len());
        let volume =
            json!({ "id": "1", "name": "v", "replica": 3, "status": "Started", "groups": groups, "buckets": buckets, "options": {} });
        view.volumes.insert("v".into(), serde_json::from_value(volume).expect("a volume"));
        view.pool.spares = spares.iter().map(|&node| Spare { node: NodeId(node), ..Spare::default() }).collect();
        Self { view, facts, members }
    }

    fn set(&mut self, brick: u64, health: Health) {
        self.facts.bricks.insert(brick, health);
        self.view.groups.values_mut().for_each(|config| *config = config.without(&[brick]).unwrap_or(config.clone()));
    }

    fn silence(&mut self, server: u64) {
        self.set(server, Health::Failed);
        self.facts.bricks.remove(&server);
        self.facts.silent.insert(NodeId(server));
    }

    fn plan(&self) -> Vec<(u64, Result<Vec<u64>, Obstacle>)> {
        let lost = plan(&self.view, &self.facts).expect("no wide outage");
        lost.into_iter().map(|lost| (lost.brick.id, lost.spares.map(|all| all.iter().map(|spare| spare.node.0).collect()))).collect()
    }
}

#[test]
fn copies_use_as_many_racks_as_there_are() {
    for (racks, is_valid) in [("----", true), ("abca", true), ("abab", true), ("aabc", false), ("aaab", false), ("---a", false)] {
        let Pool { view, facts, .. } = Pool::new(racks, &[&[0, 1, 2]], &[]);
        assert_eq!(Rule::new(&view.pool, facts.servers).rack_violation(view.bricks.values()).is_none(), is_valid, "{racks}");
    }
}

#[test]
fn a_spare_keeps_copies_on_different_servers_and_racks() {
    let mut pool = Pool::new("aabbcc", &[&[0, 2]], &[1, 2, 3, 4, 0]);
    assert_eq!(pool.plan(), []);
    pool.set(0, Health::Failed);
    assert_eq!(pool.plan(), [(0, Ok(vec![0, 1, 4]))]);
    pool.silence(0);
    pool.view.pool.spares[0].error = Some("EIO".into());
    assert_eq!(pool.plan(), [(0, Ok(vec![4, 1]))]);
    pool.view.pool.spares[0].reserved_for = Some("another volume".into());
    pool.view.pool.maintenance.insert(NodeId(4), 1);
    assert_eq!(pool.plan(), [(0, Err(Obstacle::NoSpare))]);
    pool.view.pool.racks.clear();
    assert_eq!(pool.plan(), [(0, Ok(vec![3]))]);
}

#[test]
fn groups_with_the_fewest_copies_go_first() {
    let mut pool = Pool::new("----------", &[&[0, 1, 2], &[3, 4, 5], &[6, 7, 8]], &[9]);
    [0, 3, 6, 7].into_iter().for_each(|brick| pool.set(brick, Health::Failed));
    pool.set(4, Health::Healing);
    assert_eq!(pool.plan().iter().map(|lost| lost.0).collect::<Vec<_>>(), [6, 7, 3, 0]);
}

#[test]
fn a_brick_that_may_still_be_needed_stays() {
    let after = |change: fn(&mut Pool)| {
        let mut pool = Pool::new("------", &[&[0, 1, 2]], &[3]);
        pool.set(0, Health::Failed);
        pool.set(1, Health::Healing);
        change(&mut pool);
        pool.plan()
    };
    assert_eq!(after(|_| ()), [(0, Ok(vec![3]))]);
    assert_eq!(after(|pool| pool.silence(2)), [(0, Err(Obstacle::NoSource)), (2, Err(Obstacle::NoSource))]);
    assert_eq!(after(|pool| pool.set(1, Health::Conflict)), [(0, Err(Obstacle::Conflict))]);
    assert_eq!(after(|pool| _ = pool.view.pool.maintenance.insert(NodeId(0), 1)), [(0, Err(Obstacle::Maintenance))]);
    assert_eq!(after(|pool| pool.view.bricks.get_mut(&0).expect("a brick").reset = true), []);
}

#[test]
fn a_silent_rack_or_third_stops_everything() {
    for (racks, stops) in
        [("aabbccdd", true), ("--bbccdd", true), ("ababccdd", false), ("abcdefgh", false), ("------", true), ("-------", false)]
    {
        let mut pool = Pool::new(racks, &[&[0, 2]], &[4]);
        (0..2).for_each(|server| pool.silence(server));
        assert_eq!(plan(&pool.view, &pool.facts).is_err(), stops, "{racks}");
    }
}

#[test]
fn delays_add_up_for_a_flapping_disk_and_restart_after_outages_and_maintenance() {
    let (mut pool, mut timers) = (Pool::new("aabbcc", &[&[0, 2, 4]], &[]), Timers::default());
    let mut due = |pool: &Pool, fault, minutes: [u64; 3]| {
        minutes.map(|minute| {
            timers.observe(Time(0).after(Duration::from_secs(60 * minute)), &pool.view, &pool.facts);
            timers.is_due(fault, pool.view.pool.delays)
        })
    };
    let (disk, server, never, at_last) = (Fault::Disk(2), Fault::Server(NodeId(0)), [false; 3], [false, false, true]);
    for (health, minutes, wanted) in
        [(Health::Failed, [0, 1, 3], never), (Health::Healing, [4, 8, 9], never), (Health::Failed, [10, 11, 12], at_last)]
    {
        pool.set(2, health);
        assert_eq!(due(&pool, disk, minutes), wanted);
    }
    pool.facts.bricks.remove(&2);
    assert_eq!(due(&pool, disk, [13, 14, 15]), [true; 3], "a missing report does not reset the time");
    pool.silence(0);
    assert_eq!(due(&pool, server, [20, 49, 50]), at_last);
    pool.silence(1);
    assert_eq!(due(&pool, server, [51, 60, 99]), never);
    pool.facts.silent.remove(&NodeId(1));
    assert_eq!(due(&pool, server, [100, 129, 130]), at_last);
    pool.view.pool.maintenance.insert(NodeId(0), 1);
    assert_eq!(due(&pool, server, [131, 160, 199]), never);
    pool.facts.now_s = 1;
    assert_eq!(due(&pool, server, [200, 229, 230]), at_last);
}

#[test]
fn standbys_are_promoted_until_no_rack_has_half_of_the_votes() {
    let promoted = |racks, vacancies: u64| {
        let Pool { view, mut members, .. } = Pool::new(racks, &[&[0]], &[]);
        members.voters.retain(|id, _| id.0 >= vacancies);
        while let Some(&id) = promotion_candidates(&view, &members).first() {
            members = members.with(&ConfChange::Promote(id)).expect("a learner");
        }
        members.voters.keys().map(|id| id.0).filter(|id| *id >= 7).collect::<Vec<_>>()
    };
    assert_eq!(promoted("aaaabbbbcccc", 0), [8, 9]);
    assert_eq!(promoted("caaabbbabc", 1), [9]);
    assert_eq!(promoted("---------", 1), [7]);
    for racks in ["---------", "aaabbbccc", "aaaabbbbbb", "aaaabbbbccc-"] {
        assert!(promoted(racks, 0).is_empty(), "{racks}");
    }
}

#[test]
fn renaming_racks_does_not_add_voters_without_bound() {
    let Pool { mut view, mut members, .. } = Pool::new(&format!("aaaaaaa{}", "bc".repeat(20)), &[&[0]], &[]);
    for _ in 0..2 {
        while let Some(&id) = promotion_candidates(&view, &members).first() {
            members = members.with(&ConfChange::Promote(id)).expect("a learner");
        }
        assert_eq!(members.voters.len(), 15);
        view.pool.racks.extend(members.voters.keys().map(|id| (*id, "a".into())));
    }
}

#[test]
fn a_silent_voter_is_detached_only_on_request_and_when_it_is_not_needed() {
    let after = |change: fn(&mut Pool)| {
        let mut pool = Pool::new("abcabcab", &[&[0, 1]], &[]);
        pool.view.pool.delays.detach_voter_s = Some(1);
        pool.silence(2);
        change(&mut pool);
        detachable_voters(&pool.view, &pool.facts, &pool.members)
    };
    assert_eq!(after(|pool| pool.silence(0)), [NodeId(2)], "the other one has a brick");
    assert_eq!(after(|pool| pool.view.pool.delays = Default::default()), []);
    assert_eq!(after(|pool| pool.set(1, Health::Healing)), []);
    assert_eq!(after(|pool| pool.silence(7)), [], "no standby");
    assert_eq!(after(|pool| pool.silence(5)), [], "a silent rack");
}

#[test]
fn the_report_names_the_worst_loss() {
    let worst_rack = |racks, third| {
        let view = Pool::new(racks, &[&[0, 1, 2]], &[]).view;
        let server = |n: &NodeRecord| Server { id: n.id, host: n.host.clone(), voter: true, answers: true, ..Server::default() };
        let copies = (0..).zip([BrickState::InSync, BrickState::InSync, third]).map(|(id, state)| Brick { id, state, ..Brick::default() });
        let volumes = vec![Volume { groups: vec![Group { copies: copies.collect(), ..Group::default() }], ..Volume::default() }];
        let survey = Survey { servers: view.nodes.values().map(server).collect(), volumes, ..Survey::default() };
        let loss = report(&view, &survey).losses.remove(2);
        (loss.name, loss.copies_left, loss.loses_majority)
    };
    assert_eq!(worst_rack("abcabc", BrickState::InSync), ("a".into(), Some(2), false));
    assert_eq!(worst_rack("bbaccc", BrickState::InSync), ("c".into(), None, true));
    assert_eq!(worst_rack("bbaccc", BrickState::Healing), ("b".into(), Some(0), false));
}
