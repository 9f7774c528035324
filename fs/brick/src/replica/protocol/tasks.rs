//! The work that waits for its turn in the [`order`](super::order), for the disk, or for a prefetch.
//!
//! A prefetch is only a hint: each piece of work gets at most one, and checks everything when it runs. An operation keeps its place
//! in the order meanwhile. For the rest, the wait is like a delay of the message that brought it.

use super::flight::Op;
use super::order::{Order, Ticket};
use crate::replica::verify::confirm::Asked;
use crate::replica::{ClientRequest, Disk, HealTag, RepOp};
use crate::store::Access;
use brickraft_vocabulary::wire::DirectRead;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Most prefetches that are under way or wait to be polled. Beyond it, work runs at once and may block.
const PREFETCHES_MAX: usize = 4096;

/// An operation in the order. The flag of a change says that a second brick was asked already.
pub enum Task {
    Query(ClientRequest, Asked),
    Change(ClientRequest, bool),
    Internal(RepOp),
    Replicated(Op),
    Repair,
}

/// An asynchronous call of the store.
pub enum DataTask {
    Query(Ticket),
    /// The client's connection and request.
    DirectRead(u64, u64, DirectRead),
    /// The primary's own write or fsync, by sequence number. The ticket is 0 if it was released already.
    Flight(u64, Ticket),
    Replicated(Box<Op>, Ticket),
    Checkpoint(u64),
    LocalCheckpoint,
    JoinSync(u64),
    LeaveSync,
    /// A sync during a heal, which shortens the final one.
    EarlySync,
    PeriodicSync,
    CloseRegions,
    History,
}

impl DataTask {
    /// Only an fsync gives its ticket back before it runs.
    pub const fn is_fsync(&self) -> bool {
        matches!(self, Self::Flight(_, 0) | Self::Replicated(_, 0))
    }
}

/// What waits for a prefetch.
pub enum Waiter {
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
    PeerHeal(HealTag, Bytes),
    /// The background scrub, which asks again by itself.
    Patrol,
    /// The caller of [`crate::replica::ReplicaCore::prefetch`].
    Caller,
}

#[derive(Default)]
pub struct Tasks {
    queued: BTreeMap<Ticket, Task>,
    /// By the store's token, like the prefetches.
    on_disk: BTreeMap<u64, DataTask>,
    prefetches: BTreeMap<u64, Waiter>,
    /// Finished prefetches of [`Waiter::Caller`].
    prefetched: VecDeque<u64>,
    last_token: u64,
}

impl Tasks {
    pub fn insert(&mut self, ticket: Ticket, task: Task) {
        self.queued.insert(ticket, task);
    }

    pub fn remove(&mut self, ticket: Ticket) -> Option<Task> {
        self.queued.remove(&ticket)
    }

    /// Cancels all queued tasks. Only what the disk is working on keeps its place: any other ticket would block its objects for ever.
    pub fn cancel(&mut self, order: &mut Order) -> impl Iterator<Item = Task> + use<> {
        let running = self.on_disk().filter_map(|task| match task {
            DataTask::Query(ticket) | DataTask::Flight(_, ticket) | DataTask::Replicated(_, ticket) => Some(*ticket),
            _ => None,
        });
        let running: BTreeSet<_> = running.collect();
        order.retain(|ticket| running.contains(&ticket));
        std::mem::take(&mut self.queued).into_values()
    }

    pub const fn next_token(&self) -> u64 {
        self.last_token + 1
    }

    /// Registers a call of the store, and returns its token.
    pub fn begin(&mut self, task: DataTask) -> u64 {
        self.last_token += 1;
        self.on_disk.insert(self.last_token, task);
        self.last_token
    }

    pub fn finish(&mut self, token: u64) -> Option<DataTask> {
        self.on_disk.remove(&token)
    }

    pub fn on_disk(&self) -> impl Iterator<Item = &DataTask> {
        self.on_disk.values()
    }

    pub fn is_writing(&self) -> bool {
        self.on_disk().any(|task| matches!(task, DataTask::Flight(..) | DataTask::Replicated(..)))
    }

    /// The requested changes that wait for their turn.
    pub fn waiting(&self) -> impl Iterator<Item = &ClientRequest> {
        self.queued.values().filter_map(|task| if let Task::Change(request, _) = task { Some(request) } else { None })
    }

    pub fn has_changes(&self) -> bool {
        self.queued.values().any(|task| !matches!(task, Task::Query(..))) || self.is_writing()
    }

    /// The oldest replicated operation that waits for its turn or for the disk.
    pub fn first_unapplied(&self) -> Option<u64> {
        let queued = self.queued.values().filter_map(|task| if let Task::Replicated(op) = task { Some(op.seq) } else { None });
        queued.chain(self.on_disk().filter_map(|task| if let DataTask::Replicated(op, _) = task { Some(op.seq) } else { None })).min()
    }

    pub fn prefetch(&mut self, store: &mut (impl Disk + ?Sized), access: Access<'_>, waiter: impl FnOnce() -> Waiter) -> Option<u64> {
        if self.prefetches.len() + self.prefetched.len() >= PREFETCHES_MAX || !store.prefetch(self.next_token(), access) {
            return None;
        }
        self.last_token += 1;
        self.prefetches.insert(self.last_token, waiter());
        Some(self.last_token)
    }

    pub fn finish_prefetch(&mut self, token: u64) -> Option<Waiter> {
        self.prefetches.remove(&token).inspect(|waiter| self.prefetched.extend(matches!(waiter, Waiter::Caller).then_some(token)))
    }

    pub fn poll_prefetched(&mut self) -> Option<u64> {
        self.prefetched.pop_front()
    }

    pub fn is_prefetching(&self, token: u64) -> bool {
        self.prefetches.contains_key(&token)
    }

    pub fn has_heal_call(&self, tag: HealTag) -> bool {
        let call = |tag: &HealTag| (tag.epoch, tag.attempt, tag.heal, tag.id);
        self.prefetches.values().any(|waiter| matches!(waiter, Waiter::PeerHeal(other, _) if call(other) == call(&tag)))
    }
}
