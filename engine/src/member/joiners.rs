//! Gives a member that gets a snapshot all entries after it, however long the transfer takes.
//!
//! The log is compacted as usual. What a joiner still needs of it goes to the [`Backlog`], and is sent from there as ordinary appends,
//! while Raft counts the follower as receiving a snapshot. Raft takes over once the follower has reached the log in memory.

use super::apply::TO_APPLY_BYTES_MAX;
use super::backlog::Backlog;
use super::core::MemberCore;
use super::snapshot::RESEND;
use super::task::Work;
use crate::io::Io;
use crate::raft::{Body, LogBlock, Message, ProgressState};
use crate::types::{Index, NodeId, Time};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::PathBuf;

/// A follower, from the start of its snapshot until it has caught up.
struct Joiner {
    /// It has the entries up to here, or will have them with its snapshot.
    position: Index,
    /// The last index of each block that it has not acknowledged.
    in_flight: VecDeque<Index>,
    /// When a block was last sent or acknowledged.
    active_at: Time,
    /// When it was last known to be alive, and to have kept its entries.
    seen_at: Time,
}

impl Joiner {
    fn sent(&self) -> Index {
        self.in_flight.back().copied().unwrap_or(self.position)
    }
}

/// What a task does with the backlog.
#[derive(Debug)]
pub(super) enum BacklogStep {
    Write(Vec<LogBlock>),
    /// For this joiner, the block after this index.
    Read(NodeId, Index),
    Clear,
}

/// The block that was read, with the arguments of its [`BacklogStep::Read`].
pub(super) type StepResult = io::Result<Option<(NodeId, Index, LogBlock)>>;

impl BacklogStep {
    /// Blocks. After an error the backlog is empty.
    pub(super) fn run(self, backlog: &mut Backlog) -> StepResult {
        let result = match self {
            Self::Write(blocks) => blocks.iter().try_for_each(|block| backlog.push(block)).map(|()| None),
            Self::Read(to, after) => backlog.read(after).map(|block| Some((to, after, block))),
            Self::Clear => {
                backlog.clear();
                Ok(None)
            }
        };
        result.inspect_err(|_| backlog.clear())
    }
}

/// A leader's joiners, and their backlog.
pub(super) struct Joiners {
    members: BTreeMap<NodeId, Joiner>,
    /// `None` while a task has it.
    backlog: Option<Backlog>,
    unwritten: Vec<LogBlock>,
}

impl Joiners {
    /// `dir`: where the backlog is kept.
    pub(super) fn new(dir: Option<PathBuf>) -> Self {
        Self { members: BTreeMap::new(), backlog: Some(Backlog::new(dir)), unwritten: Vec::new() }
    }

    /// A snapshot of the entry `index` is on its way.
    pub(super) fn add(&mut self, now: Time, id: NodeId, index: Index) {
        self.members.insert(id, Joiner { position: index, in_flight: VecDeque::new(), active_at: now, seen_at: now });
    }

    pub(super) fn remove(&mut self, id: NodeId) {
        self.members.remove(&id);
    }

    /// Whether the backlog has this member's next entries.
    pub(super) fn is_in_backlog(&self, id: NodeId, compacted: Index) -> bool {
        self.members.get(&id).is_some_and(|joiner| joiner.position < compacted)
    }
}

impl<I: Io> MemberCore<I> {
    /// The log is about to drop its entries up to `target`. Those who have them all have caught up.
    pub(super) fn keep_for_joiners(&mut self, target: Index) {
        let Joiners { members, unwritten, .. } = &mut self.joiners;
        members.retain(|id, joiner| joiner.position < target || self.transfers.is_sending(*id));
        if members.values().any(|joiner| joiner.position < target) {
            unwritten.extend(self.raft.blocks_upto(target));
        }
    }

    /// Follows the joiners' progress, and starts the backlog's next step.
    pub(super) fn drive_joiners(&mut self, now: Time) {
        let Joiners { members, backlog, unwritten } = &mut self.joiners;
        let mut ready = Vec::new();
        members.retain(|&id, joiner| {
            let Some(progress) = self.raft.progress(id) else { return false };
            if progress.matched > joiner.position {
                (joiner.position, joiner.active_at) = (progress.matched, now);
                joiner.in_flight.retain(|last| *last > progress.matched);
            }
            let is_sending = self.transfers.is_sending(id);
            if is_sending || (progress.recent_active && progress.matched >= joiner.position) {
                joiner.seen_at = now;
            } else if now.since(joiner.seen_at) >= self.config.snapshot_stall {
                self.raft.report_snapshot(now, id, false);
                return false;
            }
            if now.since(joiner.active_at) >= RESEND {
                joiner.in_flight.clear();
            }
            let has_room = joiner.in_flight.len() < self.config.snapshot_window_max && joiner.sent() < self.compacted;
            ready.extend(
                (has_room && !is_sending && progress.state == ProgressState::Snapshot).then(|| (joiner.active_at, id, joiner.sent())),
            );
            true
        });
        let is_needed = members.values().any(|joiner| joiner.position < self.compacted);
        if !is_needed {
            unwritten.clear();
        }
        let step = match (&backlog, ready.into_iter().min()) {
            (None, _) => return,
            _ if !unwritten.is_empty() => BacklogStep::Write(std::mem::take(unwritten)),
            (_, Some((_, id, after))) => BacklogStep::Read(id, after),
            (Some(backlog), None) if !is_needed && !backlog.is_empty() => BacklogStep::Clear,
            _ => return,
        };
        if let Some(backlog) = backlog.take() {
            self.tasks.start(Work::Backlog(backlog, step));
        }
    }

    pub(super) fn on_backlog_step(&mut self, now: Time, backlog: Backlog, result: StepResult) {
        self.joiners.backlog = Some(backlog);
        match result {
            Ok(None) => {}
            Ok(Some((to, after, block))) => {
                let Some(joiner) = self.joiners.members.get_mut(&to) else { return };
                if (after..block.last()).contains(&joiner.sent()) {
                    joiner.in_flight.push_back(block.last());
                    joiner.active_at = now;
                    self.raft.send_block(to, block);
                }
            }
            Err(error) => {
                tracing::warn!(%error, "cannot keep the log entries that a joining member needs; it will get another snapshot");
                for (id, _) in self.joiners.members.extract_if(.., |_, joiner| joiner.position < self.compacted) {
                    if !self.transfers.is_sending(id) {
                        self.raft.report_snapshot(now, id, false);
                    }
                }
            }
        }
    }

    /// Flow control at a follower: it drops committed entries that arrive faster than it applies them. No quorum waits for those, and
    /// the leader sends them again.
    pub(super) fn is_overrun_by(&self, msg: &Message) -> bool {
        let Body::Append { commit, entries, .. } = &msg.body else { return false };
        self.to_apply_bytes > TO_APPLY_BYTES_MAX && entries.last().is_some_and(|last| last.index <= *commit)
    }
}
