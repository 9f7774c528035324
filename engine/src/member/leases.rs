//! The leader's work on leases: renewals, expiry and checkpoints of the remaining time.
//!
//! A renewal does not wait for entries to be applied, since one of them may take seconds. It waits only for an entry that grants or
//! revokes the same lease, and for the commit of the entry that clears its saved deadline (`kv/lease_checkpoint.rs`).

use super::core::MemberCore;
use super::envelope::{Envelope, LeaseChange, RequestId};
use super::types::{Answer, AskError, MemberError};
use crate::io::Io;
use crate::kv::types::{Command, KvError};
use crate::kv::{LeaseCheckpoint, Saved, SavedLeases};
use crate::raft::ProposeError;
use crate::types::{Entry, EntryKind, Index, NodeId, Time};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

/// Leases whose revocation is proposed at once; the others follow at the next turn.
const REVOKE_MAX: usize = 256;
/// Deadlines in one checkpoint; the others follow once it is committed.
const DEADLINES_MAX: usize = 32 * 1024;

/// A renewal for which a majority has confirmed the leader.
#[derive(Debug)]
pub(super) struct Renewal {
    pub from: NodeId,
    /// The asker's number.
    pub id: u64,
    pub lease: i64,
    /// The commit index when it was confirmed.
    pub index: Index,
}

/// A member's state about leases, besides the lessor.
#[derive(Debug, Default)]
pub(super) struct Leases {
    pub saved: SavedLeases,
    pub renewals: Vec<Renewal>,
    /// Revocations that this member appended as the leader and has not applied.
    revoking: BTreeSet<(i64, Index)>,
    /// When the next checkpoint is due, and the index of the last one.
    checkpoint_at: Time,
    checkpoint: Index,
}

impl Leases {
    /// To be told of every committed entry, in order.
    pub(super) fn observe(&mut self, entry: &Entry) {
        self.saved.enter(entry.term);
        match entry.kind {
            EntryKind::Noop if !entry.data.is_empty() => match postcard::from_bytes(&entry.data) {
                Ok(checkpoint) => self.saved.add(checkpoint),
                // It may have cleared any lease.
                Err(_) => self.saved = SavedLeases::default(),
            },
            EntryKind::Normal if !self.saved.is_empty() => {
                if let Some(LeaseChange::Grant(id) | LeaseChange::Revoke(id)) = LeaseChange::of(&entry.data) {
                    self.saved.forget(id);
                }
            }
            _ => {}
        }
    }

    pub(super) fn on_applied(&mut self, applied: Index) {
        self.revoking.retain(|(_, index)| *index > applied);
    }

    fn is_revoked_by(&self, lease: i64, index: Index) -> bool {
        self.revoking.range((lease, Index(0))..=(lease, index)).next().is_some()
    }
}

impl<I: Io> MemberCore<I> {
    /// Appends an encoded envelope to the log. Every command goes through here.
    pub(super) fn append_command(&mut self, now: Time, data: Bytes) -> Result<Index, ProposeError> {
        let change = LeaseChange::of(&data);
        let index = self.raft.propose(now, data)?;
        if let Some(LeaseChange::Revoke(lease)) = change {
            self.leases.revoking.insert((lease, index));
        }
        Ok(index)
    }

    /// Starts the lease clock of a new leader that has applied everything of earlier terms.
    pub(super) fn take_over_leases(&mut self, now: Time) -> Result<(), String> {
        let leases = self.store.leases().map_err(|e| format!("read leases: {e}"))?;
        // Until this member was elected, the old leader may have renewed leases for clients.
        let grace = self.config.election_timeout;
        self.lessor.promote(now, &leases, grace);
        for (id, left) in self.leases.saved.inherited() {
            self.lessor.inherit(now, id, left.max(grace));
        }
        (self.leases.checkpoint_at, self.leases.checkpoint) = (now, Index(0));
        Ok(())
    }

    /// Answers the renewals that wait for nothing any more; says whether it appended an entry.
    pub(super) fn release_renewals(&mut self, now: Time) -> bool {
        // Before the promotion the lessor knows no lease.
        if self.leases.renewals.is_empty() || self.leader_since().is_none() {
            return false;
        }
        let mut to_clear = Vec::new();
        for renewal in std::mem::take(&mut self.leases.renewals) {
            let waits = match self.lessor.saved(now, renewal.lease) {
                _ if self.leases.is_revoked_by(renewal.lease, renewal.index) => true,
                // Its grant may not be applied yet.
                None => self.applied < renewal.index,
                Some(Saved::No) => false,
                Some(Saved::Until(index)) => self.raft.committed() < index,
                Some(Saved::At(_)) => {
                    to_clear.push(renewal.lease);
                    true
                }
            };
            if waits {
                self.leases.renewals.push(renewal);
                continue;
            }
            let renewed = self.lessor.renew(now, renewal.lease).map(|ttl_s| Answer::LeaseKeepAlive { ttl_s });
            self.config.stats.leases_renewed.fetch_add(u64::from(renewed.is_some()), Ordering::Relaxed);
            self.answer(now, renewal.from, renewal.id, renewed.ok_or(AskError::Refused(MemberError::Kv(KvError::LeaseNotFound))));
        }
        if to_clear.is_empty() {
            return false;
        }
        let checkpoint = self.lessor.clearance(now, to_clear);
        let Some(index) = self.append_checkpoint(now, &checkpoint) else { return false };
        checkpoint.cleared.iter().for_each(|id| self.lessor.clearing(*id, index));
        true
    }

    fn append_checkpoint(&mut self, now: Time, checkpoint: &LeaseCheckpoint) -> Option<Index> {
        self.raft.propose_noop(now, postcard::to_vec(checkpoint).ok()?.into()).ok()
    }

    /// Saves the remaining time of idle leases, once in an election time-out. Heartbeats wake a leader often enough for that.
    pub(super) fn checkpoint_leases(&mut self, now: Time) {
        let due = now >= self.leases.checkpoint_at && self.leases.checkpoint <= self.raft.committed();
        if !due || self.leader_since().is_none() || self.raft.transferring().is_some() || self.disk.is_stalled() {
            return;
        }
        self.leases.checkpoint_at = now.after(self.config.election_timeout);
        // After a revocation that is not applied here, the id may already belong to a new lease.
        let wanted = |id| !self.leases.is_revoked_by(id, Index(u64::MAX));
        let Some(checkpoint) = self.lessor.checkpoint(now, DEADLINES_MAX, wanted) else { return };
        if let Some(index) = self.append_checkpoint(now, &checkpoint) {
            self.leases.checkpoint = index;
            if checkpoint.deadlines.len() == DEADLINES_MAX {
                self.leases.checkpoint_at = now;
            }
        }
    }

    /// Proposes the end of leases that ran out.
    pub(super) fn revoke_expired(&mut self, now: Time) {
        if self.leader_since().is_none() || self.lessor.next_deadline().is_none_or(|d| d > now) {
            return;
        }
        for id in self.lessor.expired(now, REVOKE_MAX) {
            let envelope = Envelope { request: RequestId::NOBODY, command: Command::LeaseRevoke { id } };
            // What is refused or skipped now is reported by the lessor again.
            if !self.leases.is_revoked_by(id, self.raft.committed())
                && let Ok(data) = envelope.encode()
            {
                let _ = self.append_command(now, data);
            }
        }
    }
}
