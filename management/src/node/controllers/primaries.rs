//! Keeps each volume's primaries spread over its servers. A primary carries all writes of its group, and after a rolling restart the
//! last server would have none.
//!
//! Each group has a preferred primary, which follows from the volume's layout alone. A server gives back the roles that it has taken over,
//! unless it has only one in that volume: moving that one would relieve nobody.

use crate::node::bricks::Bricks;
use crate::node::context::{Progress, Worker, is_rebalancing};
use crate::records::{BrickRecord, ClusterView, VolumeRecord, VolumeStatus};
use anyhow::Result;
use brickraft_brick::replica::{BrickId, GroupConfig};
use brickraft_engine::types::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// For each group in turn, the brick whose server has the fewest primaries so far. So groups that are appended change nothing for the others.
fn preferred(groups: &[Vec<BrickId>], server_of: impl Fn(BrickId) -> Option<NodeId>) -> Vec<Option<BrickId>> {
    let mut counts: BTreeMap<Option<NodeId>, usize> = BTreeMap::new();
    let choose = |group: &Vec<BrickId>| {
        let primary = group.iter().copied().min_by_key(|brick| counts.get(&server_of(*brick)).copied())?;
        *counts.entry(server_of(primary)).or_default() += 1;
        Some(primary)
    };
    groups.iter().map(choose).collect()
}

/// The first configurations of the groups of `volume` that consist of the `new` bricks, with their numbers.
pub fn first_configs(view: &ClusterView, volume: &VolumeRecord, new: &[BrickRecord]) -> Vec<(usize, GroupConfig)> {
    let new: BTreeMap<BrickId, &BrickRecord> = new.iter().map(|brick| (brick.id, brick)).collect();
    let server_of = |brick| Some(new.get(&brick).copied().or(view.bricks.get(&brick))?.node);
    let config = |primary| {
        let number = new.get(&primary)?.group;
        let members = &volume.groups[number];
        Some((number, GroupConfig { primary, ..GroupConfig::initial(members, members.iter().map(|&brick| (brick, 0)).collect()) }))
    };
    preferred(&volume.groups, server_of).into_iter().flatten().filter_map(config).collect()
}

/// The primaries that `node` should give back, each with its successor. Their groups have not changed since `before`.
fn surplus(node: NodeId, volume: &VolumeRecord, view: &ClusterView, before: &ClusterView) -> Vec<(BrickId, BrickId)> {
    let server_of = |brick| Some(view.bricks.get(&brick)?.node);
    let groups = volume.group_numbers().filter_map(|number| Some((number, view.group(&volume.name, number)?)));
    let own: Vec<_> = groups.filter(|(_, group)| server_of(group.primary) == Some(node)).collect();
    let preferred = preferred(&volume.groups, server_of);
    let transfer = |&(number, group): &(usize, &GroupConfig)| {
        let successor = preferred[number].filter(|brick| server_of(*brick) != Some(node) && group.in_sync.contains(brick))?;
        (before.group(&volume.name, number) == Some(group)).then_some((group.primary, successor))
    };
    own.iter().filter_map(transfer).take(own.len().saturating_sub(1)).collect()
}

pub struct PrimaryBalancer<'a> {
    pub bricks: &'a Bricks,
    pub node: NodeId,
    pub before: Arc<ClusterView>,
}

impl Worker for PrimaryBalancer<'_> {
    const NAME: &'static str = "primary-balancer";
    /// A group must have kept its configuration for this long, so that a server that keeps failing gets no primaries.
    const INTERVAL: Duration = Duration::from_secs(5);
    const STARTS_IDLE: bool = true;

    async fn work(&mut self) -> Result<Progress> {
        let (bricks, view) = (self.bricks, self.bricks.view());
        let volumes = view.volumes.values().filter(|volume| volume.status == VolumeStatus::Started && !is_rebalancing(volume));
        for (from, to) in volumes.flat_map(|volume| surplus(self.node, volume, &view, &self.before)) {
            if bricks.run(from, async move |server| server.transfer_primary(to)).await == Some(true) {
                tracing::info!(from = %bricks.name(from), to = %bricks.name(to), "returning the primary role to the preferred brick");
            }
        }
        self.before = bricks.view();
        Ok(Progress::Idle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each brick has the number of its server.
    fn servers(groups: &[Vec<BrickId>]) -> Vec<u64> {
        preferred(groups, |brick| Some(NodeId(brick))).into_iter().map(Option::unwrap_or_default).collect()
    }

    #[test]
    fn the_servers_of_a_group_take_turns() {
        assert_eq!(servers(&vec![vec![1, 2]; 5]), [1, 2, 1, 2, 1]);
        assert_eq!(servers(&vec![vec![3, 2, 1]; 4]), [3, 2, 1, 3]);
        assert_eq!(servers(&[vec![1, 2], vec![3, 1], vec![2, 3]]), [1, 3, 2]);
        assert_eq!(servers(&[vec![1, 2], vec![], vec![1, 2]]), [1, 0, 2], "a group was removed");
    }
}
