//! Sends large writes along a chain, so that the primary's link carries them once however many copies there are.
//!
//! The primary sends such an op to one secondary, after a [`PeerMsg::Forward`] that names the others. That one passes both on before it
//! writes. Each secondary acknowledges straight to the primary, and applies ops in the order of their numbers, whichever way they came.
//!
//! The chain is only a way of delivery. If it loses an op, the primary sends it again directly, and does without the chain for a while.

use super::types::{BrickId, PeerMsg};
use super::{Disk, ReplicaCore};
use bytes::Bytes;
use std::time::Duration;

/// A feature of bricks: they pass ops on, and take them from other secondaries.
pub(super) const FORWARDING: u64 = 1;
/// For less data the second hop costs more time than the link saves. (Simulations write little.)
const CHAIN_BYTES_MIN: usize = if cfg!(test) { 8 } else { 32 << 10 };
/// How long the chain is not used after it has failed to deliver.
const CHAIN_PAUSE: Duration = Duration::from_secs(10);

impl<S: Disk> ReplicaCore<S> {
    /// Sends a new op to all secondaries. Returns those that get it from another secondary.
    pub(super) fn send_to_secondaries(&mut self, seq: u64, op: &PeerMsg, payload: &Bytes) -> Vec<BrickId> {
        let others = self.others();
        let forwards = |brick: &BrickId| self.peers.get(brick).is_some_and(|peer| !peer.down && peer.features & FORWARDING != 0);
        if others.len() > 1 && payload.len() >= CHAIN_BYTES_MIN && self.now >= self.p.chain_paused_until && others.iter().all(forwards) {
            self.send_along(&others, seq, op, payload);
            return others[1..].to_vec();
        }
        others.into_iter().for_each(|brick| self.send_with(brick, op.clone(), payload.clone()));
        Vec::new()
    }

    fn send_along(&mut self, chain: &[BrickId], seq: u64, op: &PeerMsg, payload: &Bytes) {
        let Some((&next, rest)) = chain.split_first() else { return };
        if !rest.is_empty() {
            self.send(next, PeerMsg::Forward { epoch: self.group.epoch, seq, to: rest.to_vec() });
        }
        self.send_with(next, op.clone(), payload.clone());
    }

    /// An op has to be sent again to a brick that should have got it from another secondary.
    pub(super) fn pause_chain(&mut self) {
        self.p.chain_paused_until = self.now.after(CHAIN_PAUSE);
    }

    /// Passes an op on if that was asked for.
    pub(super) fn forward(&mut self, seq: u64, op: &PeerMsg, payload: &Bytes) {
        if let Some((_, chain)) = self.s.forward.take_if(|(announced, _)| *announced == seq) {
            self.send_along(&chain, seq, op, payload);
        }
    }
}
