//! Keeps each volume's primaries spread evenly over its servers. A primary carries all writes of its group, and after a rolling restart
//! the last server would have none.
//!
//! Each server decides for its own bricks. It gives a role away if a server with at least two primaries fewer can take it, directly or
//! along a chain of servers that each pass one on. When no such chain is left, the busiest server has as few as the layout allows.

use super::bricks::Bricks;
use crate::records::{BrickRecord, ClusterView, VolumeRecord, VolumeStatus};
use brickraft_brick::replica::{BrickId, GroupConfig};
use brickraft_driver::task;
use brickraft_engine::types::NodeId;
use brickraft_volume::rebalance::RebalanceState;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// A group must have kept its configuration for this long, so that a server that keeps failing gets no primaries.
const STABLE: Duration = Duration::from_secs(5);

/// A brick and its server.
type Placed = (BrickId, NodeId);

/// The groups of one volume: for each server its primaries, each with the secondaries that may take its role.
#[derive(Debug, Default)]
struct Primaries(BTreeMap<NodeId, BTreeMap<BrickId, Vec<Placed>>>);

impl Primaries {
    /// Only groups that are healthy and have not changed since `before` may get another primary.
    fn of(volume: &VolumeRecord, view: &ClusterView, before: &ClusterView) -> Self {
        let mut all = Self::default();
        let placed = |brick: &BrickId| Some((*brick, view.bricks.get(brick)?.node));
        for number in volume.group_numbers() {
            let Some(group) = view.group(&volume.name, number) else { continue };
            let Some(primary) = placed(&group.primary) else { continue };
            let is_stable = group.in_sync.len() == group.members.len() && before.group(&volume.name, number) == Some(group);
            all.add(primary, group.in_sync.iter().filter(|brick| is_stable && **brick != group.primary).filter_map(placed).collect());
        }
        all
    }

    fn add(&mut self, (brick, server): Placed, secondaries: Vec<Placed>) {
        self.0.entry(server).or_default().insert(brick, secondaries);
    }

    fn count(&self, server: NodeId) -> usize {
        self.0.get(&server).map_or(0, BTreeMap::len)
    }

    /// A primary of `from` and its successor: the first step of the shortest chain.
    fn next_transfer(&self, from: NodeId) -> Option<(BrickId, Placed)> {
        let (mut seen, mut queue) = (BTreeSet::from([from]), VecDeque::from([(from, None)]));
        while let Some((server, first)) = queue.pop_front() {
            for (&primary, secondaries) in self.0.get(&server).into_iter().flatten() {
                for &(brick, to) in secondaries.iter().filter(|(_, to)| seen.insert(*to)) {
                    let first = first.or(Some((primary, (brick, to))));
                    match self.count(from).saturating_sub(self.count(to)) {
                        0 => {}
                        1 => queue.push_back((to, first)),
                        _ => return first,
                    }
                }
            }
        }
        None
    }

    /// Records where a role is from now on. It does not move again in this round.
    fn pin(&mut self, (brick, server): Placed, to: Placed) {
        self.0.entry(server).or_default().remove(&brick);
        self.add(to, Vec::new());
    }
}

/// The first configurations of the groups that `bricks` form in `volume`, with their numbers.
pub(super) fn first_configs(view: &ClusterView, volume: &VolumeRecord, bricks: &[BrickRecord]) -> Vec<(usize, GroupConfig)> {
    let mut primaries = Primaries::of(volume, view, view);
    let config = |group: &[BrickRecord]| {
        let primary = group.iter().min_by_key(|brick| primaries.count(brick.node))?;
        primaries.add((primary.id, primary.node), Vec::new());
        let members: Vec<BrickId> = group.iter().map(|brick| brick.id).collect();
        let initial = GroupConfig::initial(&members, members.iter().map(|&brick| (brick, 0)).collect());
        Some((primary.group, GroupConfig { primary: primary.id, ..initial }))
    };
    bricks.chunks(volume.replica).filter_map(config).collect()
}

/// Runs for as long as the server.
pub(super) async fn run(node: NodeId, bricks: &Bricks) {
    loop {
        let before = bricks.view();
        // Servers that decided at the same moment would all pick the same successor.
        task::sleep(STABLE.mul_f64(1.0 + brickraft_driver::random::<f64>() / 2.0)).await;
        let view = bricks.view();
        let is_moving = |volume: &VolumeRecord| volume.rebalance.as_ref().is_some_and(|moves| moves.state == RebalanceState::Running);
        for volume in view.volumes.values().filter(|volume| volume.status == VolumeStatus::Started && !is_moving(volume)) {
            let mut primaries = Primaries::of(volume, &view, &before);
            while let Some((primary, successor)) = primaries.next_transfer(node) {
                let has_started = transfer(bricks, primary, successor.0).await;
                primaries.pin((primary, node), if has_started { successor } else { (primary, node) });
            }
        }
    }
}

async fn transfer(bricks: &Bricks, from: BrickId, to: BrickId) -> bool {
    let Some(brick) = bricks.get(from) else { return false };
    let has_started = brick.run(async move |server| server.transfer_primary(to)).await == Some(true);
    if has_started {
        tracing::info!(from = %bricks.name(from), to = %bricks.name(to), "moving the primary role to even out the load");
    }
    has_started
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets servers decide in turn until none wants a change. A group is its servers, the primary's first. Returns the sorted numbers of
    /// primaries of the servers that have any, and the number of transfers.
    fn settle(mut groups: Vec<Vec<u64>>) -> (Vec<usize>, usize) {
        for transfers in 0..1000 {
            let mut primaries = Primaries::default();
            for (number, servers) in (0..).zip(&groups) {
                primaries.add((number, NodeId(servers[0])), (1..).zip(servers[1..].iter().copied().map(NodeId)).collect());
            }
            let Some((group, (position, _))) = primaries.0.keys().find_map(|server| primaries.next_transfer(*server)) else {
                let mut counts: Vec<usize> = primaries.0.values().map(BTreeMap::len).collect();
                counts.sort_unstable();
                return (counts, transfers);
            };
            groups[group as usize].swap(0, position as usize);
        }
        panic!("the roles keep moving");
    }

    #[test]
    fn roles_move_only_while_that_evens_out_the_load() {
        assert_eq!(settle(vec![vec![1, 2]]), (vec![1], 0));
        assert_eq!(settle(vec![vec![1, 2]; 4]), (vec![2, 2], 2));
        assert_eq!(settle(vec![vec![1, 2]; 5]), (vec![2, 3], 2));
        assert_eq!(settle(vec![vec![1, 2, 3]; 9]).0, [3, 3, 3]);
    }

    #[test]
    fn a_role_is_passed_along_servers_that_gain_nothing_themselves() {
        assert_eq!(settle(vec![vec![1], vec![1, 2], vec![2, 3], vec![3, 4]]), (vec![1, 1, 1, 1], 3));
    }
}
