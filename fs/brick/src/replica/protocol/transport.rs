//! Delivers operations to the secondaries.
//!
//! Large writes go along a chain, so that the primary's link carries them once however many copies there are.
//!
//! The primary sends such an op to one secondary, after a [`PeerMsg::Forward`] that names the others. That one passes both on before it
//! writes. Each secondary acknowledges straight to the primary, and applies ops in the order of their numbers, whichever way they came.
//!
//! The chain is only a way of delivery. If it loses an op, the primary sends it again directly, and does without the chain for a while.
//!
//! A timeout alone cannot tell a lost op from one that is queued on a slow link. Copies of queued ops delay the next ones past their
//! timeout too, so after one stall the link would carry everything twice. The primary therefore also needs evidence of loss: the answer
//! to a ping that it sent after the op, on the same connection. That answer also names the ops that only wait for the secondary's disk.

use super::flight::Flight;
use crate::replica::{BrickId, Cx, PeerMsg};
use brickraft_engine::types::Time;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// A feature of bricks: they pass ops on, and take them from other secondaries.
pub const FORWARDING: u64 = 1;
/// For less data the second hop costs more time than the link saves. (Simulations write little.)
const CHAIN_BYTES_MIN: usize = if cfg!(test) { 8 } else { 32 << 10 };
/// How long the chain is not used after it has failed to deliver.
const CHAIN_PAUSE: Duration = Duration::from_secs(10);

/// The payload of a [`PeerMsg::Pong`].
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Receipt {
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

/// How one operation was sent.
#[derive(Default)]
pub struct Delivery {
    pub began: Time,
    sent: Time,
    resends: u32,
    /// Bricks that were to get it from another secondary.
    chained: Vec<BrickId>,
}

impl Delivery {
    pub const fn restart(&mut self, now: Time) {
        (self.sent, self.resends) = (now, 0);
    }
}

#[derive(Default)]
pub struct Transport {
    /// Each secondary's last answer to a ping.
    receipts: BTreeMap<BrickId, Receipt>,
    /// The operation that each has last acknowledged, and when.
    acknowledged: BTreeMap<BrickId, (u64, Time)>,
    pinged: Time,
    /// The watermark of complete operations at that time.
    announced: u64,
    chain_paused_until: Time,
}

impl Transport {
    pub fn new(seq: u64) -> Self {
        Self { announced: seq, ..Self::default() }
    }

    /// Sends a new operation to all secondaries.
    pub fn send(&self, cx: &mut Cx, seq: u64, op: &PeerMsg, payload: &Bytes) -> Delivery {
        let direct = Delivery { began: cx.now, sent: cx.now, ..Delivery::default() };
        let others = cx.others();
        let forwards = |brick: &BrickId| cx.peers.get(brick).is_some_and(|peer| !peer.down && peer.features & FORWARDING != 0);
        if others.len() > 1 && payload.len() >= CHAIN_BYTES_MIN && cx.now >= self.chain_paused_until && others.iter().all(forwards) {
            send_along(cx, &others, seq, op, payload);
            return Delivery { chained: others[1..].to_vec(), ..direct };
        }
        others.into_iter().for_each(|brick| cx.send_with(brick, op.clone(), payload.clone()));
        direct
    }

    pub fn on_applied(&mut self, now: Time, brick: BrickId, flight: &mut Flight) {
        self.acknowledged.insert(brick, (flight.op.seq, now));
        if !flight.delivery.chained.is_empty() {
            // Each hop of a chain gets the whole timeout.
            flight.delivery.sent = now;
        }
    }

    /// Asks the bricks in `owing` for a [`Receipt`], and tells the others of a new watermark.
    pub fn heartbeat(&mut self, cx: &mut Cx, complete: u64, owing: &[BrickId]) {
        if cx.now.since(self.pinged) < cx.timing.retransmit {
            return;
        }
        for brick in cx.others().into_iter().filter(|brick| owing.contains(brick) || self.announced < complete) {
            let ping = owing.contains(&brick);
            let payload = if ping { postcard::to_vec(&cx.now.0).unwrap_or_default() } else { Vec::new() };
            cx.send_with(brick, PeerMsg::Complete { epoch: cx.group.epoch, complete, ping }, payload.into());
        }
        (self.pinged, self.announced) = (cx.now, complete);
    }

    pub fn on_pong(&mut self, from: BrickId, payload: &[u8]) {
        // Earlier releases send no receipt. Their answer is taken for that to the last ping.
        let assumed = Receipt { ping_sent_us: self.pinged.0, ..Receipt::default() };
        self.receipts.insert(from, postcard::from_bytes(payload).unwrap_or(assumed));
    }

    /// Whether an op or its acknowledgement seems lost. The timeout restarts while the brick acknowledges earlier ops.
    fn is_lost(&self, cx: &Cx, brick: BrickId, seq: u64, &Delivery { sent, resends, .. }: &Delivery) -> bool {
        let since = self.acknowledged.get(&brick).filter(|(last, _)| *last < seq).map_or(sent, |(_, at)| sent.max(*at));
        let is_late = cx.now.since(since) >= cx.timing.retransmit * (1 << resends.min(4));
        is_late && self.receipts.get(&brick).is_some_and(|receipt| receipt.shows_loss(seq, sent))
    }

    /// The bricks to which an operation is to be sent again now, if any.
    pub fn retransmit(&mut self, cx: &Cx, f: &mut Flight) -> Option<Vec<BrickId>> {
        let lost: Vec<BrickId> = f.waiting().filter(|brick| self.is_lost(cx, *brick, f.op.seq, &f.delivery)).collect();
        let is_chained = |brick: &BrickId| f.delivery.chained.contains(brick);
        let head_has_it = f.waiting().all(|brick| is_chained(&brick));
        // Pings bypass the chain, so they prove nothing while the op is on its way to the chain's head.
        if lost.is_empty() || (!head_has_it && lost.iter().all(is_chained)) {
            return None;
        }
        if head_has_it {
            self.chain_paused_until = cx.now.after(CHAIN_PAUSE);
        }
        (f.delivery.sent, f.delivery.resends) = (cx.now, f.delivery.resends + 1);
        Some(lost)
    }
}

pub fn answer_ping(cx: &mut Cx, first_missing: u64, payload: &[u8]) {
    let ping_sent_us = postcard::from_bytes(payload).unwrap_or(0);
    let receipt = Receipt { ping_sent_us, first_unapplied: cx.tasks.first_unapplied().unwrap_or(first_missing), first_missing };
    cx.send_with(cx.group.primary, PeerMsg::Pong { epoch: cx.group.epoch }, postcard::to_vec(&receipt).unwrap_or_default().into());
}

pub fn send_along(cx: &mut Cx, chain: &[BrickId], seq: u64, op: &PeerMsg, payload: &Bytes) {
    let Some((&next, rest)) = chain.split_first() else { return };
    if !rest.is_empty() {
        cx.send(next, PeerMsg::Forward { epoch: cx.group.epoch, seq, to: rest.to_vec() });
    }
    cx.send_with(next, op.clone(), payload.clone());
}
