//! Snapshots: the core says who needs one; the driver moves the bytes.

use super::core::{RaftCore, State};
use super::message::Body;
use super::output::SnapshotMeta;
use super::progress::ProgressState;
use crate::types::{Entry, Index, NodeId, Term, Time};
use serde::{Deserialize, Serialize};

/// Committed entries that make one append.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogBlock {
    /// The entry before them.
    pub prev: Index,
    pub prev_term: Term,
    pub entries: Vec<Entry>,
}

impl LogBlock {
    pub(crate) fn last(&self) -> Index {
        self.entries.last().map_or(self.prev, |entry| entry.index)
    }
}

impl RaftCore {
    /// The entries that [`Self::compact`] would drop.
    pub(crate) fn blocks_upto(&self, upto: Index) -> Vec<LogBlock> {
        let after = |prev: Index| {
            let entries = self.log.slice(prev.next(), upto, self.config.append_bytes_max);
            Some(LogBlock { prev, prev_term: self.log.term_at(prev)?, entries }).filter(|block| !block.entries.is_empty())
        };
        std::iter::successors(after(self.log.base()), |block| after(block.last())).collect()
    }

    /// Sends compacted entries to a follower, if this node leads. The follower's answer counts like any other.
    pub(crate) fn send_block(&mut self, to: NodeId, LogBlock { prev, prev_term, entries }: LogBlock) {
        if self.peer(to).is_some() {
            self.out.send(self.term, to, Body::Append { prev, prev_term, commit: self.log.commit(), entries });
        }
    }

    /// The stream to `to` has ended. `ok`: the follower has installed it. Otherwise it is tried again when
    /// the follower next answers a heartbeat.
    pub fn report_snapshot(&mut self, now: Time, to: NodeId, ok: bool) {
        self.now = now;
        let base = self.log.base();
        let Some(peer) = self.peer(to).filter(|p| p.state == ProgressState::Snapshot) else { return };
        let next = if ok { base.next() } else { peer.matched.next() };
        peer.become_probe(next);
        peer.probing = !ok;
        peer.probed_at = now;
    }

    /// Whether the snapshot that `from`, leading in `term`, offers is wanted. Ask at the start of the
    /// stream and again right before the restore: the log may have moved on in between.
    pub fn begin_snapshot_install(&mut self, now: Time, from: NodeId, term: Term, meta: &SnapshotMeta) -> bool {
        self.now = now;
        if term < self.term {
            self.out.send(self.term, from, Body::Stale);
            return false;
        }
        if term.0 > u64::MAX / 2 || meta.term > term || meta.index.0 > u64::MAX / 2 || from == self.config.id {
            self.ignore("impossible snapshot");
            return false;
        }
        if term > self.term {
            self.adopt_term(term);
        }
        if !self.accept_leader(from) {
            return false;
        }
        let commit = self.log.commit();
        self.floor.1 = self.floor.1.max(meta.index);
        if meta.index <= commit {
            self.promise(from, commit, Body::AppendOk { matched: commit });
            return false;
        }
        true
    }

    /// The state machine now holds the snapshot, durably, and nothing else.
    pub fn finish_snapshot_install(&mut self, now: Time, meta: SnapshotMeta) {
        self.now = now;
        assert!(!matches!(self.state, State::Leader(_)), "a leader's state is not replaced");
        let index = meta.index;
        self.log.restore(meta);
        if let Some(leader) = self.leader {
            self.promise(leader, index, Body::AppendOk { matched: index });
        }
    }
}
