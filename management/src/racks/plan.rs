//! Chooses which bricks to replace, in which order, and with which spares.

use super::spread::{Rule, promotion_candidates};
use crate::pool::Spare;
use crate::records::{BrickRecord, ClusterView, VolumeRecord, VolumeStatus};
use brickraft_brick::replica::{BrickId, GroupConfig};
use brickraft_engine::raft::{ConfChange, Membership};
use brickraft_engine::types::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// What was observed of the pool.
#[derive(Default)]
pub struct Facts {
    /// Seconds since 1970.
    pub now_s: u64,
    pub servers: BTreeSet<NodeId>,
    /// A subset of `servers`.
    pub silent: BTreeSet<NodeId>,
    /// The bricks that their servers have reported.
    pub bricks: BTreeMap<BrickId, Health>,
}

impl Facts {
    /// Whether a server can take on more work.
    pub fn is_available(&self, view: &ClusterView, node: NodeId) -> bool {
        self.servers.contains(&node) && !self.silent.contains(&node) && !view.pool.is_in_maintenance(node, self.now_s)
    }
}

/// The state of a brick whose server answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    InSync,
    Healing,
    Failed,
    /// It contradicts the records or another copy.
    Conflict,
}

/// Why a brick is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    Disk(BrickId),
    Server(NodeId),
}

/// Why a lost brick is not replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("its server is in maintenance")]
    Maintenance,
    #[error("the volume's migration is not committed")]
    Migration,
    #[error("its replica group needs `brickraft volume recover`")]
    Conflict,
    #[error("no other copy that is in sync has taken over")]
    NoSource,
    #[error("no spare is available on a suitable server and rack (brickraft pool spare add HOST:/DIR)")]
    NoSpare,
}

/// A lost brick.
pub struct Lost<'a> {
    pub brick: &'a BrickRecord,
    pub fault: Fault,
    /// The spares that may replace it, best first; never empty.
    pub spares: Result<Vec<&'a Spare>, Obstacle>,
}

/// Describes an outage that is more likely one of power or network than a loss of data. Nothing is replaced while it lasts.
pub fn wide_outage(view: &ClusterView, facts: &Facts) -> Option<String> {
    let mut racks: BTreeMap<&str, BTreeSet<NodeId>> = BTreeMap::new();
    for &node in &facts.servers {
        racks.entry(view.pool.rack(node).unwrap_or("none")).or_default().insert(node);
    }
    // Otherwise a server that is alone in its rack would never be replaced.
    if let Some((rack, _)) = racks.iter().find(|(_, servers)| servers.len() > 1 && servers.is_subset(&facts.silent)) {
        return Some(format!("rack {rack} is silent"));
    }
    let (silent, all) = (facts.silent.len(), facts.servers.len());
    (3 * silent >= all).then(|| format!("a third or more of the servers are silent ({silent} of {all})"))
}

/// The replica groups of started volumes.
pub fn started_groups(view: &ClusterView) -> impl Iterator<Item = (&VolumeRecord, &GroupConfig)> {
    let started = view.volumes.values().filter(|volume| volume.status == VolumeStatus::Started);
    started.flat_map(move |volume| volume.group_numbers().filter_map(move |number| Some((volume, view.group(&volume.name, number)?))))
}

/// The lost bricks, those of the groups with the fewest copies first. The error describes a [`wide_outage`].
pub fn plan<'a>(view: &'a ClusterView, facts: &Facts) -> Result<Vec<Lost<'a>>, String> {
    wide_outage(view, facts).map_or(Ok(()), Err)?;
    let (rule, mut lost) = (Rule::new(&view.pool, facts.servers.iter().copied()), Vec::new());
    let health = |brick: &BrickId| facts.bricks.get(brick).copied();
    for (volume, config) in started_groups(view) {
        let count = |wanted| config.members.iter().filter(|brick| health(brick) == Some(wanted)).count();
        let copies: Vec<&BrickRecord> = config.members.iter().filter_map(|id| view.bricks.get(id)).collect();
        for &brick in copies.iter().filter(|brick| !brick.reset) {
            let fault = match health(&brick.id) {
                _ if facts.silent.contains(&brick.node) => Fault::Server(brick.node),
                Some(Health::Failed) => Fault::Disk(brick.id),
                _ => continue,
            };
            let spares = if view.pool.is_in_maintenance(brick.node, facts.now_s) {
                Err(Obstacle::Maintenance)
            } else if view.migrations.contains_key(&volume.name) {
                Err(Obstacle::Migration)
            } else if count(Health::Conflict) > 0 {
                Err(Obstacle::Conflict)
            } else if config.in_sync.contains(&brick.id) || health(&config.primary) != Some(Health::InSync) {
                Err(Obstacle::NoSource)
            } else {
                let is_free = |s: &&Spare| facts.is_available(view, s.node) && s.reserved_for.as_ref().is_none_or(|id| *id == volume.id);
                rank(&rule, view.pool.spares.iter().filter(is_free).collect(), &copies, brick)
            };
            lost.push(((count(Health::InSync), count(Health::Healing)), Lost { brick, fault, spares }));
        }
    }
    lost.sort_by_key(|(copies, _)| *copies);
    Ok(lost.into_iter().map(|(_, lost)| lost).collect())
}

/// Keeps the spares that leave the group in at least as many racks as `old` did, and sorts them.
fn rank<'a>(rule: &Rule<'_>, mut spares: Vec<&'a Spare>, copies: &[&BrickRecord], old: &BrickRecord) -> Result<Vec<&'a Spare>, Obstacle> {
    let others: Vec<NodeId> = copies.iter().filter(|brick| brick.id != old.id).map(|brick| brick.node).collect();
    let missing_racks = |node| rule.missing_racks(&[&others[..], &[node]].concat());
    spares.retain(|spare| !others.contains(&spare.node) && missing_racks(spare.node) <= missing_racks(old.node));
    spares.sort_by_cached_key(|s| {
        (s.error.is_some() || s.fault.is_some(), s.reserved_for.is_none(), missing_racks(s.node), s.node != old.node)
    });
    if spares.is_empty() { Err(Obstacle::NoSpare) } else { Ok(spares) }
}

/// The silent voters that may be detached, so that a standby gets their vote.
///
/// None is while a brick is healed: if the source fails, the replaced directory on the silent server may be the best copy.
pub fn detachable_voters(view: &ClusterView, facts: &Facts, members: &Membership) -> Vec<NodeId> {
    let is_healing = facts.bricks.values().any(|health| *health == Health::Healing);
    if view.pool.delays.detach_voter_s.is_none() || is_healing || wide_outage(view, facts).is_some() {
        return Vec::new();
    }
    let has_successor = |node| {
        let rest = members.with(&ConfChange::Remove(node));
        rest.is_ok_and(|rest| promotion_candidates(view, &rest).iter().any(|standby| facts.is_available(view, *standby)))
    };
    let must_stay = |node| view.pool.is_in_maintenance(node, facts.now_s) || view.bricks.values().any(|brick| brick.node == node);
    let voters = facts.silent.iter().copied().filter(|&node| members.is_voter(node));
    voters.filter(|&node| !must_stay(node) && has_successor(node)).collect()
}
