//! Replica groups as their bricks and their clients know them.
//!
//! [`GroupConfig`] is stored as JSON, [`ReplicaError`] travels as postcard (FORMAT.md, "brick protocol
//! messages"): new variants and fields go to the end.

use crate::fop::Errno;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A brick's id, unique in the cluster, never 0, never reused.
pub type BrickId = u64;

/// Who holds a replica group's data, and who orders its operations. Lives in the coordination store;
/// every change is one compare-and-swap on `epoch`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupConfig {
    /// The version of this value; grows by one with each change. 0: not yet made.
    pub epoch: u64,
    /// The brick that orders the group's operations; one of `in_sync`.
    pub primary: BrickId,
    /// The bricks that have every acknowledged change; never empty.
    pub in_sync: Vec<BrickId>,
    /// All bricks of the group.
    pub members: Vec<BrickId>,
    /// The incarnation under which each brick was last taken into `in_sync`. A brick that runs under
    /// another incarnation is not in sync, whatever `in_sync` says.
    pub incarnations: BTreeMap<BrickId, u64>,
}

impl GroupConfig {
    /// The first configuration of a new group: all bricks are empty, hence in sync, and known by the
    /// incarnations that the store gave them when they were made (0 where unknown: such a brick
    /// announces itself and is joined).
    #[must_use]
    pub fn initial(members: &[BrickId], incarnations: BTreeMap<BrickId, u64>) -> Self {
        Self {
            epoch: 1,
            primary: members.first().copied().unwrap_or(0),
            in_sync: members.to_vec(),
            members: members.to_vec(),
            incarnations,
        }
    }

    /// True when `brick` is in sync and runs under the incarnation that the group knows.
    #[must_use]
    pub fn holds(&self, brick: BrickId, incarnation: u64) -> bool {
        self.in_sync.contains(&brick) && self.incarnations.get(&brick) == Some(&incarnation)
    }

    /// The next configuration without `gone`, the primary moved if it is among them; `None` when nobody
    /// would be left or nothing changes.
    #[must_use]
    pub fn without(&self, gone: &[BrickId]) -> Option<Self> {
        let in_sync: Vec<_> = self.in_sync.iter().copied().filter(|b| !gone.contains(b)).collect();
        if in_sync.is_empty() || in_sync.len() == self.in_sync.len() {
            return None;
        }
        let primary = if in_sync.contains(&self.primary) { self.primary } else { in_sync[0] };
        Some(Self { epoch: self.epoch + 1, primary, in_sync, ..self.clone() })
    }

    /// The next configuration with `gone` out of the group and `come` in their places, or at the end; `None` when nobody in sync
    /// would be left. Who comes is out of sync, and has to be healed.
    #[must_use]
    pub fn regrouped(&self, gone: &[BrickId], come: &[BrickId]) -> Option<Self> {
        let in_sync: Vec<BrickId> = self.in_sync.iter().copied().filter(|b| !gone.contains(b)).collect();
        let primary = if in_sync.contains(&self.primary) { self.primary } else { *in_sync.first()? };
        let mut next = Self { epoch: self.epoch + 1, primary, in_sync, members: Vec::new(), ..self.clone() };
        let mut come = come.iter().copied();
        for &brick in &self.members {
            if gone.contains(&brick) { next.members.extend(come.next()) } else { next.members.push(brick) }
        }
        next.members.extend(come);
        next.incarnations.retain(|brick, _| next.members.contains(brick));
        Some(next)
    }
}

/// Why a request was not carried out. Everything but [`ReplicaError::Errno`] is for the client's
/// translator, which retries or re-routes with the same session and op number and `retry` set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ReplicaError {
    /// The file system's answer, final.
    #[error("{0}")]
    Errno(Errno),
    /// The request's epoch is not the group's. Retry by this configuration.
    #[error("the group is at epoch {}", config.epoch)]
    WrongEpoch {
        /// The configuration that the brick acts in.
        config: GroupConfig,
    },
    /// Another brick is primary. Retry there.
    #[error("brick {:016x} is the primary", config.primary)]
    NotPrimary {
        /// The configuration that the brick acts in.
        config: GroupConfig,
    },
    /// The node's lease with the coordination store has run out, so it cannot know whether it is still
    /// primary. Retry in a moment.
    #[error("no lease with the coordination store")]
    NoLease,
    /// A queue is full, or the brick is just taking over. Retry in a moment.
    #[error("busy")]
    Busy,
    /// The session is known, but the op is older than its reply window: the client broke its bound.
    #[error("the operation's outcome is no longer known")]
    Forgotten,
    /// The brick was primary and had begun the operation, but is primary no more: others may carry it out or may have. Retry by
    /// this configuration, with `retry` set.
    #[error("the group advanced to epoch {} before the operation finished", config.epoch)]
    Abandoned {
        /// The configuration that the brick acts in.
        config: GroupConfig,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(primary: BrickId, in_sync: &[BrickId], members: &[BrickId]) -> GroupConfig {
        let incarnations = members.iter().map(|&b| (b, b * 10)).collect();
        GroupConfig { epoch: 7, primary, in_sync: in_sync.to_vec(), members: members.to_vec(), incarnations }
    }

    #[test]
    fn a_brick_comes_in_the_place_of_another_and_is_not_in_sync() {
        let next = group(1, &[1, 2], &[1, 2]).regrouped(&[1], &[3]).expect("2 stays");
        assert_eq!((next.epoch, next.primary), (8, 2));
        assert_eq!((next.in_sync, next.members), (vec![2], vec![3, 2]));
        assert_eq!(next.incarnations.into_keys().collect::<Vec<_>>(), [2]);
        let more = group(1, &[1, 2], &[1, 2]).regrouped(&[], &[3, 4]).expect("nobody goes");
        assert_eq!((more.primary, more.in_sync, more.members), (1, vec![1, 2], vec![1, 2, 3, 4]));
        let same = group(1, &[1, 2], &[1, 2]).regrouped(&[2], &[2]).expect("1 stays");
        assert_eq!((same.in_sync, same.members, same.incarnations.len()), (vec![1], vec![1, 2], 2));
    }

    #[test]
    fn the_last_one_in_sync_does_not_leave() {
        assert_eq!(group(1, &[1], &[1, 2]).regrouped(&[1], &[3]), None);
        assert!(group(1, &[1], &[1, 2]).regrouped(&[2], &[]).is_some());
        assert_eq!(group(1, &[1, 2], &[1, 2, 3]).regrouped(&[1, 2], &[]), None);
    }
}
