//! Work that waits until the store has read what it needs ([`BrickStore::prefetch`](crate::store::BrickStore::prefetch)).
//!
//! A prefetch is only a hint: each piece of work gets at most one, and checks everything when it runs. An operation keeps its place
//! in the [`order`](super::order) meanwhile. For the rest, the wait is like a delay of the message that brought it.

use super::order::Ticket;
use super::types::HealTag;
use super::{Disk, ReplicaCore};
use crate::store::Access;
use brickraft_vocabulary::fop::Fop;
use brickraft_vocabulary::wire::DirectRead;
use std::collections::{BTreeMap, VecDeque};

/// Most prefetches that are under way or wait to be polled. Beyond it, work runs at once and may block.
const PREFETCHES_MAX: usize = 4096;

/// What waits for a prefetch.
pub(super) enum Waiter {
    /// An operation in the order.
    Task(Ticket),
    DirectRead {
        conn: u64,
        request: u64,
        read: DirectRead,
    },
    /// The primary's query at a secondary.
    PeerQuery,
    /// A call of this primary's heal to its own store.
    LocalHeal,
    /// A call of the primary's heal to this brick.
    PeerHeal(HealTag, bytes::Bytes),
    /// The background scrub, which asks again by itself.
    Patrol,
    /// The caller of [`ReplicaCore::prefetch`].
    Caller,
}

#[derive(Default)]
pub(super) struct Prefetches {
    /// By the store's token.
    waiting: BTreeMap<u64, Waiter>,
    finished: VecDeque<u64>,
}

impl Prefetches {
    /// `tokens`: the last token that the store was given.
    pub fn start(&mut self, store: &mut impl Disk, tokens: &mut u64, access: Access<'_>, waiter: impl FnOnce() -> Waiter) -> Option<u64> {
        if self.waiting.len() + self.finished.len() >= PREFETCHES_MAX || !store.prefetch(*tokens + 1, access) {
            return None;
        }
        *tokens += 1;
        self.waiting.insert(*tokens, waiter());
        Some(*tokens)
    }

    pub fn is_running(&self, token: u64) -> bool {
        self.waiting.contains_key(&token)
    }

    pub fn has_heal_call(&self, tag: HealTag) -> bool {
        let call = |tag: &HealTag| (tag.epoch, tag.attempt, tag.heal, tag.id);
        self.waiting.values().any(|waiter| matches!(waiter, Waiter::PeerHeal(other, _) if call(other) == call(&tag)))
    }
}

impl<S: Disk> ReplicaCore<S> {
    /// Starts to read what `fop` needs, if [`ReplicaCore::look`] or another direct use of the store would wait for the disk.
    /// `None`: go ahead. Otherwise go ahead, without asking again, once [`ReplicaCore::poll_prefetched`] has returned the ticket.
    /// Requests that are passed to [`ReplicaCore::handle`] need no such call.
    #[must_use]
    pub fn prefetch(&mut self, fop: &Fop) -> Option<u64> {
        if self.dead { None } else { self.start_prefetch(Access::Fop(fop), || Waiter::Caller) }
    }

    /// The next ticket of [`ReplicaCore::prefetch`] that has finished. Poll after each [`ReplicaCore::handle`]. None finishes
    /// after the outputs `Fatal` and `Recreate`.
    #[must_use]
    pub fn poll_prefetched(&mut self) -> Option<u64> {
        self.prefetches.finished.pop_front()
    }

    /// The token of the prefetch, if one is needed.
    pub(super) fn start_prefetch(&mut self, access: Access<'_>, waiter: impl FnOnce() -> Waiter) -> Option<u64> {
        self.prefetches.start(&mut self.store, &mut self.tokens, access, waiter)
    }

    /// Holds an operation that was just admitted until the store has what it needs.
    pub(super) fn hold_if_cold(&mut self, ticket: Ticket, fop: &Fop) {
        if self.start_prefetch(Access::Fop(fop), || Waiter::Task(ticket)).is_some() {
            self.order.hold(ticket);
        }
    }

    pub(super) fn prefetch_done(&mut self, token: u64) {
        match self.prefetches.waiting.remove(&token) {
            Some(Waiter::Task(ticket)) => self.order.release(ticket),
            Some(Waiter::DirectRead { conn, request, read }) => self.start_direct_read(conn, request, &read),
            Some(Waiter::PeerQuery) => self.answer_queries(),
            Some(Waiter::LocalHeal) => self.p.heal_waits = false,
            Some(Waiter::PeerHeal(tag, payload)) if tag.epoch == self.group.epoch => {
                self.serve_heal(self.group.primary, tag, &payload, true);
            }
            Some(Waiter::Caller) => self.prefetches.finished.push_back(token),
            Some(Waiter::PeerHeal(..) | Waiter::Patrol) | None => {}
        }
    }
}
