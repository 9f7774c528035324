//! Decides when the primary sends an op again.
//!
//! A timeout alone cannot tell a lost op from one that is queued on a slow link. Copies of queued ops delay the next ones past their
//! timeout too, so after one stall the link would carry everything twice. The primary therefore also needs evidence of loss: the answer
//! to a ping that it sent after the op, on the same connection. That answer also names the ops that only wait for the secondary's disk.

use super::flight::Flight;
use super::types::{BrickId, PeerMsg};
use super::{Disk, ReplicaCore};
use brickraft_engine::types::Time;
use serde::{Deserialize, Serialize};

/// Most ops that are sent again to one brick at a time.
const RESEND_MAX: usize = 64;

/// The payload of a [`PeerMsg::Pong`].
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Receipt {
    /// When the ping was sent, by the primary's clock.
    ping_sent_us: u64,
    /// The oldest op that the secondary has not applied.
    first_unapplied: u64,
    /// The oldest op that it has not received.
    first_missing: u64,
}

impl Receipt {
    /// Whether an op that was sent at `sent` should have been acknowledged before this receipt.
    fn shows_loss(self, seq: u64, sent: Time) -> bool {
        sent < Time(self.ping_sent_us) && !(self.first_unapplied..self.first_missing).contains(&seq)
    }
}

impl<S: Disk> ReplicaCore<S> {
    /// Asks a secondary for a [`Receipt`].
    pub(super) fn ping(&mut self, brick: BrickId, complete: u64) {
        let payload = postcard::to_allocvec(&self.now.0).unwrap_or_default();
        self.send_with(brick, PeerMsg::Complete { epoch: self.group.epoch, complete, ping: true }, payload.into());
    }

    pub(super) fn on_ping(&mut self, from: BrickId, payload: &[u8]) {
        let (ping_sent_us, first_missing) = (postcard::from_bytes(payload).unwrap_or(0), self.s.next.unwrap_or(0));
        let receipt = Receipt { ping_sent_us, first_unapplied: self.first_unapplied().unwrap_or(first_missing), first_missing };
        self.send_with(from, PeerMsg::Pong { epoch: self.group.epoch }, postcard::to_allocvec(&receipt).unwrap_or_default().into());
    }

    pub(super) fn on_pong(&mut self, from: BrickId, payload: &[u8]) {
        // Earlier releases send no receipt. Their answer is taken for that to the last ping.
        let assumed = Receipt { ping_sent_us: self.p.pinged.0, ..Receipt::default() };
        self.peers.entry(from).or_default().receipt = postcard::from_bytes(payload).unwrap_or(assumed);
    }

    /// Whether an op or its acknowledgement seems lost. The timeout restarts while the brick acknowledges earlier ops.
    fn is_lost(&self, brick: BrickId, seq: u64, flight: &Flight) -> bool {
        let Some(peer) = self.peers.get(&brick) else { return false };
        let ((sent, resends), (last, acknowledged)) = (flight.sent, peer.acknowledged);
        let since = if last < seq { acknowledged.max(sent) } else { sent };
        self.now.since(since) >= self.timing.retransmit * (1 << resends.min(4)) && peer.receipt.shows_loss(seq, sent)
    }

    /// Sends lost ops again, oldest first.
    pub(super) fn resend_flights(&mut self) {
        let lost = |(&seq, f): (&u64, &Flight)| {
            let bricks: Vec<BrickId> = f.waiting.iter().copied().filter(|brick| self.is_lost(*brick, seq, f)).collect();
            // Pings bypass the chain, so they prove nothing while the op is on its way to the chain's head.
            let is_proven = !f.awaits_direct() || bricks.iter().any(|brick| !f.chained.contains(brick));
            (is_proven && !bricks.is_empty()).then_some((seq, bricks))
        };
        for (seq, bricks) in self.p.flights.iter().filter_map(lost).take(RESEND_MAX).collect::<Vec<_>>() {
            let Some(f) = self.p.flights.get_mut(&seq) else { continue };
            f.sent = (self.now, f.sent.1 + 1);
            // If the head of the chain is late too, the chain is not to blame.
            if !f.awaits_direct() {
                self.pause_chain();
            }
            bricks.into_iter().for_each(|brick| self.send_flight(brick, seq));
        }
    }
}
