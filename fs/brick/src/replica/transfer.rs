//! A planned change of primary, in which all bricks stay in sync.
//!
//! The primary holds new changes until those in flight are complete. Then it stops serving and proposes the configuration, because that
//! may be committed without its knowledge. Any new epoch ends the transfer. The successor takes over as after a failover.
//!
//! The old primary continues under a new incarnation. Mounts tell each incarnation of a primary once what they have open and locked, and
//! would not do so again if the role came back before they had noticed the change.

use super::types::{BrickId, GroupConfig, PeerMsg};
use super::{Disk, ReplicaCore, Role, next_incarnation};

/// A transfer in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    to: BrickId,
    /// This brick's next incarnation, from the moment at which the configuration is proposed.
    incarnation: Option<u64>,
}

impl<S: Disk> ReplicaCore<S> {
    /// Starts to make `to` the primary. False if this brick is not the primary of a healthy group, `to` is of an earlier release, or
    /// the transfer would interrupt a scrub, a repair or a rebalance.
    pub fn transfer_primary(&mut self, to: BrickId) -> bool {
        let (p, group) = (&self.p, &self.group);
        let serves = self.role == Role::Primary && p.serving && self.now < self.lease && !self.leaving && !self.wiped;
        let is_healthy = group.in_sync.len() == group.members.len() && p.suspects.is_empty() && p.failed.is_none();
        let is_damaged = p.lost_some || !p.rotten.is_empty() || p.repair.is_some() || !p.repairs.is_empty();
        let is_busy = p.scrub.is_some() || p.checkpoint.is_some() || p.change_log.is_some() || p.transfer.is_some();
        let is_eligible = group.in_sync.contains(&to) && self.peers.get(&to).is_some_and(|peer| !peer.down && peer.features != 0);
        let starts = serves && is_healthy && !is_damaged && !is_busy && is_eligible;
        if starts {
            self.p.transfer = Some(Transfer { to, incarnation: None });
        }
        starts
    }

    /// Prepares the proposal once no change is in flight.
    pub(super) fn advance_transfer(&mut self) {
        let Some(Transfer { to, incarnation: None }) = self.p.transfer else { return };
        if !self.is_drained() {
            return;
        }
        // An operation that failed on some bricks still has to be undone, and repairs wait while changes are held.
        if !self.p.undoing.is_empty() || !self.p.repairs.is_empty() {
            self.p.transfer = None;
            return;
        }
        let incarnation = next_incarnation(self.incarnation, &mut self.rng);
        if self.offer_incarnation(incarnation) {
            self.p.transfer = Some(Transfer { to, incarnation: Some(incarnation) });
            // The successor then has nothing to compare.
            for brick in self.others() {
                self.send(brick, PeerMsg::Complete { epoch: self.group.epoch, complete: self.p.complete(), ping: false });
            }
        }
    }

    /// The incarnation in the proposed configuration. While there is one, another brick may be the primary already.
    pub(super) fn incarnation_after_transfer(&self) -> Option<u64> {
        self.p.transfer?.incarnation
    }

    pub(super) fn wanted_by_transfer(&self) -> Option<GroupConfig> {
        let Transfer { to, incarnation: Some(incarnation) } = self.p.transfer? else { return None };
        let mut next = GroupConfig { epoch: self.group.epoch + 1, primary: to, ..self.group.clone() };
        next.incarnations.insert(self.brick, incarnation);
        Some(next)
    }
}
