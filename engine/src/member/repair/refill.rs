//! Fetches a new store for a member that is not running, without breaking Raft's guarantees.
//!
//! **If its log is intact**, the member has kept its votes and all entries that it acknowledged. Any member's store will do that has
//! applied what the log has dropped, so no leader is needed.
//!
//! **If its log is lost**, so are those promises. They are replaced by stronger ones:
//!
//! - The snapshot includes an entry that the others have committed without this member, after it had stopped. Whatever it acknowledged
//!   lies before that entry, or can never be committed.
//! - Every other voter tells its term, and the member counts as having voted in the highest. A candidate's term is durable before it asks
//!   for votes, so the member cannot have voted in a later one. A majority's answers would not do: they can miss that candidate.

use super::protocol::{Peers, QUICK_REPLY_MAX, Replies, Reply, Request, SILENCE_MAX, ask, within};
use crate::io::Io;
use crate::kv::Store;
use crate::kv::damage::is_lost;
use crate::member::recovery::{LOG_IS_BEHIND, flush, raise};
use crate::member::{GROUP, OpenError};
use crate::raft::Membership;
use crate::types::{HardState, Index, NodeId, Term};
use crate::wal::{LogBatch, SnapshotMark, Wal, WalConfig, WalError};
use brickraft_driver::task::blocking;
use std::io;
use std::sync::Arc;

/// What is left of a member's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LogState {
    /// It has all entries after this one.
    Intact(Index),
    /// It is damaged or missing.
    Lost,
}

impl LogState {
    /// Reads the whole log.
    ///
    /// # Errors
    /// When it cannot be read for another reason than damage.
    pub fn read<I: Io>(io: I, config: WalConfig) -> Result<Self, OpenError> {
        match Wal::recover(io, config).map_err(OpenError::from) {
            Ok((_, recovered)) => Ok(recovered.groups.get(&GROUP).map_or(Self::Lost, |group| Self::Intact(group.snapshot.index))),
            Err(e) if e.is_damage() => Ok(Self::Lost),
            Err(e) => Err(e),
        }
    }
}

impl OpenError {
    /// Whether the member's files are damaged or do not belong together, so that a [`refill`] would help.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Wal(WalError::Damaged { .. } | WalError::Length { .. }) | Self::Mismatch(_) | Self::Raft(_) => true,
            Self::Wal(WalError::Io { action, source }) => action.starts_with("read") && is_lost(source),
            Self::Store(e) => e.is_damage(),
            Self::Wal(_) | Self::NotAMember => false,
        }
    }

    /// Whether the log is [`LogState::Lost`], even if it can be read.
    #[must_use]
    pub fn is_log_damage(&self) -> bool {
        if let Self::Mismatch(why) = self { why.contains(LOG_IS_BEHIND) } else { matches!(self, Self::Wal(_)) && self.is_damage() }
    }
}

/// A store that has been fetched, and is durable.
#[derive(Debug)]
#[must_use]
pub struct Refilled {
    mark: SnapshotMark,
    /// For a log that was lost.
    hard_state: Option<HardState>,
}

impl Refilled {
    /// Gives up a lost log, and all that it held beyond `store`. That is safe only for a member that is forced to be a new cluster.
    pub fn from_own(store: &Store) -> Self {
        let (index, term) = store.applied();
        Self { mark: SnapshotMark { index, term }, hard_state: Some(HardState::default()) }
    }

    /// Replaces a log that was lost, and leaves an intact one alone. If this is interrupted, the log must count as lost, whatever it holds.
    ///
    /// # Errors
    /// When the log cannot be written.
    pub fn replace_log<I: Io>(&self, mut io: I, config: WalConfig) -> Result<(), OpenError> {
        let Some(hard_state) = self.hard_state else { return Ok(()) };
        let names = io.list().map_err(|e| WalError::Io { action: "list segments".into(), source: e.into() })?;
        for name in names.iter().filter(|name| crate::wal::format::parse_segment_name(name).is_some()) {
            io.remove(name).map_err(|e| WalError::Io { action: format!("remove {name}"), source: e.into() })?;
        }
        // Creating the first segment syncs the directory.
        let (mut wal, _) = Wal::recover(io, config)?;
        wal.append(GROUP, LogBatch { hard_state: Some(raise(hard_state, self.mark)), entries: &[], snapshot: Some(self.mark) })?;
        flush(&mut wal)
    }
}

/// Fills `store` from the first of `sources` that can send a snapshot. Member `me` must have been down since its log was lost.
///
/// # Errors
/// Why each of them could not.
pub async fn refill(me: NodeId, log: LogState, peers: &impl Peers, sources: &[NodeId], store: &Arc<Store>) -> Result<Refilled, String> {
    let mut errors = Vec::new();
    for &source in sources.iter().filter(|source| **source != me) {
        match fetch(me, log, peers, source, store).await {
            Ok(refilled) => return Ok(refilled),
            Err(e) => errors.push(format!("member {:016x}: {e}", source.0)),
        }
    }
    Err(errors.join("; "))
}

async fn fetch(me: NodeId, log: LogState, peers: &impl Peers, source: NodeId, store: &Arc<Store>) -> io::Result<Refilled> {
    let entry = if let LogState::Intact(start) = log { Some(start.max(Index(1))) } else { None };
    let (Reply::Snapshot(members), replies) = ask(peers, source, &Request::Snapshot(entry), SILENCE_MAX).await? else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    if !members.contains(me) {
        return Err(io::Error::other("this member is not in its cluster"));
    }
    let term = if log == LogState::Lost { Some(highest_term(me, &members, peers).await?) } else { None };
    let mark = receive(replies, store.clone()).await?;
    Ok(Refilled { mark, hard_state: term.map(|term| HardState { term: term.max(mark.term), vote: Some(me), commit: mark.index }) })
}

async fn highest_term(me: NodeId, members: &Membership, peers: &impl Peers) -> io::Result<Term> {
    let mut highest = Term(0);
    for &voter in members.voters.keys().filter(|voter| **voter != me) {
        let Ok((Reply::Term(term), _)) = ask(peers, voter, &Request::Term, QUICK_REPLY_MAX).await else {
            return Err(io::Error::other(format!(
                "voter {:016x} does not answer; start it, or replace it if its log is lost too",
                voter.0
            )));
        };
        highest = highest.max(term);
    }
    Ok(highest)
}

async fn receive(mut replies: impl Replies, store: Arc<Store>) -> io::Result<SnapshotMark> {
    let cannot_write = |e| io::Error::other(format!("cannot store its snapshot here: {e}"));
    let mut writer = blocking(move || store.begin_restore()).await.map_err(io::Error::other)?.map_err(cannot_write)?;
    loop {
        let chunk = within(SILENCE_MAX, replies.next()).await?;
        if chunk.is_empty() {
            let (index, term) = blocking(move || writer.finish()).await.map_err(io::Error::other)?.map_err(cannot_write)?;
            return Ok(SnapshotMark { index, term });
        }
        writer = blocking(move || writer.push(&chunk).map(|()| writer)).await.map_err(io::Error::other)?.map_err(cannot_write)?;
    }
}
