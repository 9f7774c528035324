//! Spreads copies and votes over racks.

use crate::pool::PoolRecord;
use crate::records::{BrickRecord, ClusterView};
use brickraft_engine::member::POOL_VOTERS_MAX;
use brickraft_engine::raft::Membership;
use brickraft_engine::types::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The placement rule: a group's copies are on different servers, in as many racks as there are.
pub struct Rule<'a> {
    pool: &'a PoolRecord,
    racks: usize,
}

impl<'a> Rule<'a> {
    /// The rule for a pool of these servers.
    pub fn new(pool: &'a PoolRecord, servers: impl IntoIterator<Item = NodeId>) -> Self {
        Self { pool, racks: distinct(servers.into_iter().map(|node| pool.rack(node))) }
    }

    /// How many more racks the copies on these servers should use.
    pub fn missing_racks(&self, copies: &[NodeId]) -> usize {
        self.racks.min(copies.len()).saturating_sub(distinct(copies.iter().map(|node| self.pool.rack(*node))))
    }

    /// Describes the first group among these bricks of a volume that uses too few racks.
    pub fn rack_violation<'b>(&self, bricks: impl IntoIterator<Item = &'b BrickRecord>) -> Option<String> {
        let group = groups(bricks).find(|group| self.missing_racks(&group.iter().map(|b| b.node).collect::<Vec<_>>()) > 0)?;
        let names: Vec<String> = group.iter().map(|b| format!("{b} (rack {})", self.pool.rack(b.node).unwrap_or("none"))).collect();
        Some(format!("{}: the copies {} should be in {} different racks", group[0].volume, names.join(", "), self.racks.min(group.len())))
    }
}

/// Whether a server has two copies of a group, among these bricks of a volume.
pub fn share_a_server<'a>(bricks: impl IntoIterator<Item = &'a BrickRecord>) -> bool {
    groups(bricks).any(|group| distinct(group.iter().map(|brick| brick.node)) < group.len())
}

fn groups<'a>(bricks: impl IntoIterator<Item = &'a BrickRecord>) -> impl Iterator<Item = Vec<&'a BrickRecord>> {
    let mut groups: BTreeMap<usize, Vec<_>> = BTreeMap::new();
    bricks.into_iter().for_each(|brick| groups.entry(brick.group).or_default().push(brick));
    groups.into_values()
}

fn distinct<T: Ord>(items: impl Iterator<Item = T>) -> usize {
    items.collect::<BTreeSet<_>>().len()
}

/// The standbys of which one should be promoted now, those in the racks with the fewest votes first.
///
/// The store cannot demote a voter. So if one rack has half of the votes, the other racks get additional ones.
pub fn promotion_candidates(view: &ClusterView, members: &Membership) -> Vec<NodeId> {
    let rack = |node: &NodeId| view.pool.rack(*node);
    let votes = |name| members.voters.keys().filter(|voter| rack(voter) == name).count();
    let mut standbys: Vec<NodeId> = view.standbys.keys().copied().filter(|id| members.learners.contains_key(id)).collect();
    standbys.sort_by_key(|id| votes(rack(id)));
    if members.voters.len() < POOL_VOTERS_MAX {
        return standbys;
    }
    let mut servers: BTreeMap<Option<&str>, usize> = BTreeMap::new();
    members.voters.keys().chain(&standbys).for_each(|id| *servers.entry(rack(id)).or_default() += 1);
    let most = servers.keys().map(|name| votes(*name)).max().unwrap_or(0);
    let attainable: usize = servers.values().map(|count| most.min(*count)).sum();
    // A promotion cannot be undone, so it waits until every server has its rack. The bound on `most` keeps renamed racks from
    // doubling the voters again and again.
    let helps = !servers.contains_key(&None) && most <= POOL_VOTERS_MAX && members.voters.len() <= 2 * most && 2 * most < attainable;
    standbys.retain(|id| helps && votes(rack(id)) < most);
    standbys
}
