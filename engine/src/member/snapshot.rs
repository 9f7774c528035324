//! Snapshots to members that need more than the log has, and from a leader to this one.
//!
//! A transfer is a stream of numbered chunks with a bounded window; what was sent and not acknowledged is kept, so
//! that a lost message costs a resend and not the transfer. The sender reads its store at one point in time
//! while writes go on. The receiver spools, serves its old state meanwhile, then restores in a job.

use super::core::{GROUP, MemberCore};
use super::job::{Spool, StoreJob};
use super::task::Work;
use super::types::{MemberConfig, MemberOutput, PeerMessage, SnapshotChunk, SnapshotProgress};
use crate::io::Io;
use crate::kv::{SavedLeases, SnapshotReader, StoreError};
use crate::raft::{Body, Message, SnapshotMeta};
use crate::types::{Index, NodeId, Term, Time};
use crate::wal::{LogBatch, SnapshotMark};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Transfers to followers at once; others are told to try again.
const SENDING_MAX: usize = 3;
/// Without an acknowledgement for so long, the window is sent again.
pub(super) const RESEND: Duration = Duration::from_secs(1);

/// Chunks that wait to be spooled; the sender's window is smaller.
const UNSPOOLED_MAX: usize = 64;

/// Reads a snapshot one chunk ahead, since the last chunk must say that it is the last.
#[derive(Debug)]
pub(super) struct ChunkSource {
    reader: SnapshotReader,
    ahead: Option<Bytes>,
}

impl ChunkSource {
    /// Blocks. Afterwards `ahead` is `None` if that was the last chunk.
    pub(super) fn read(&mut self) -> Result<Bytes, String> {
        let mut next = || self.reader.next_chunk().map_err(|e| format!("read a snapshot: {e}"));
        let chunk = match self.ahead.take() {
            Some(chunk) => chunk,
            None => next()?.unwrap_or_default(),
        };
        self.ahead = next()?;
        Ok(chunk)
    }
}

struct Sending {
    transfer: u64,
    term: Term,
    /// `None` while a task has it, and after the last chunk.
    source: Option<Box<ChunkSource>>,
    meta: SnapshotMeta,
    /// Sent and not acknowledged.
    window: VecDeque<(u64, Bytes, bool)>,
    next: u64,
    progress_at: Time,
    sent_at: Time,
}

struct Receiving {
    from: NodeId,
    transfer: u64,
    term: Term,
    meta: SnapshotMeta,
    /// Chunks that have arrived, and that are in the spool.
    next: u64,
    spooled: u64,
    unspooled: VecDeque<Bytes>,
    /// The last chunk has arrived.
    complete: bool,
    /// `None` before the first chunk, and while a task has it.
    spool: Option<Spool>,
}

struct Installing {
    from: NodeId,
    transfer: u64,
    chunks: u64,
    meta: SnapshotMeta,
}

/// All transfers of a member.
pub(super) struct Transfers {
    next_transfer: u64,
    sending: BTreeMap<NodeId, Sending>,
    receiving: Option<Receiving>,
    /// A task writes a chunk, perhaps of a transfer that has been given up.
    spooling: bool,
    installing: Option<Installing>,
    /// The last one that was installed, in case the sender did not hear of it.
    installed: Option<(NodeId, u64)>,
}

impl Transfers {
    /// `first` is random, so that a restarted sender's transfers have other numbers.
    pub(super) fn new(first: u64) -> Self {
        Self { next_transfer: first, sending: BTreeMap::new(), receiving: None, spooling: false, installing: None, installed: None }
    }

    /// Whether this follower's snapshot is on its way, or is being installed.
    pub(super) fn is_sending(&self, to: NodeId) -> bool {
        self.sending.contains_key(&to)
    }

    /// This member's state is being replaced: it must not stand for election meanwhile.
    pub(super) fn installing(&self) -> bool {
        self.installing.is_some()
    }

    pub(super) fn next_timeout(&self, config: &MemberConfig) -> Option<Time> {
        self.sending.values().map(|s| s.sent_at.after(RESEND).min(s.progress_at.after(config.snapshot_stall))).min()
    }
}

impl<I: Io> MemberCore<I> {
    /// A follower needs the store's state.
    pub(super) fn start_transfer(&mut self, now: Time, to: NodeId) -> Result<(), String> {
        if self.transfers.is_sending(to) || self.joiners.is_in_backlog(to, self.compacted) {
            return Ok(());
        }
        if self.transfers.sending.len() >= SENDING_MAX {
            self.raft.report_snapshot(now, to, false);
            return Ok(());
        }
        // The log goes on from the last checkpoint, and to take one now would make everybody wait.
        let reader = self.store.last_checkpoint().map_err(|e| format!("read a snapshot: {e}"))?;
        let header = reader.header();
        let membership = match &header.membership {
            Some(bytes) => postcard::from_bytes(bytes).map_err(|e| format!("decode membership: {e}"))?,
            None => return Err("the store has no membership".into()),
        };
        let meta = SnapshotMeta { index: header.index, term: header.term, membership };
        let source = Some(Box::new(ChunkSource { reader, ahead: None }));
        let transfer = self.transfers.next_transfer;
        self.transfers.next_transfer = transfer.wrapping_add(1);
        tracing::info!(to = %format_args!("{:016x}", to.0), index = meta.index.0, "snapshot: sending");
        self.joiners.add(now, to, meta.index);
        let window = VecDeque::new();
        let term = self.raft.term();
        let sending = Sending { transfer, term, source, meta, window, next: 0, progress_at: now, sent_at: now };
        self.transfers.sending.insert(to, sending);
        Ok(())
    }

    /// Fills windows, sends again, gives up; spools and installs.
    pub(super) fn drive_transfers(&mut self, now: Time) {
        self.drive_receiving(now);
        let targets: Vec<NodeId> = self.transfers.sending.keys().copied().collect();
        for to in targets {
            let Some(s) = self.transfers.sending.get(&to) else { continue };
            if !self.leads() || s.term != self.raft.term() || now.since(s.progress_at) >= self.config.snapshot_stall {
                self.end_transfer(now, to, false);
            } else {
                self.fill_window(now, to);
            }
        }
    }

    fn fill_window(&mut self, now: Time, to: NodeId) {
        let Some(s) = self.transfers.sending.get_mut(&to) else { return };
        if s.window.len() < self.config.snapshot_window_max
            && let Some(source) = s.source.take()
        {
            self.tasks.start(Work::ReadChunk((to, s.transfer), source));
        }
        if now.since(s.sent_at) >= RESEND {
            self.send_window(now, to, 0);
        }
    }

    /// Sends the chunks of the window but for the first `skip`.
    fn send_window(&mut self, now: Time, to: NodeId, skip: usize) {
        let Some(s) = self.transfers.sending.get_mut(&to) else { return };
        s.sent_at = now;
        for (seq, data, last) in s.window.iter().skip(skip).cloned() {
            let chunk = SnapshotChunk { transfer: s.transfer, term: s.term, meta: s.meta.clone(), seq, data, last };
            self.outputs.push_back(MemberOutput::Send { to, msg: PeerMessage::Snapshot(chunk) });
        }
    }

    pub(super) fn on_chunk_read(&mut self, now: Time, (to, transfer): (NodeId, u64), source: Box<ChunkSource>, data: Bytes) {
        let Some(s) = self.transfers.sending.get_mut(&to).filter(|s| s.transfer == transfer) else { return };
        s.source = source.ahead.is_some().then_some(source);
        let sent = s.window.len();
        s.window.push_back((s.next, data, s.source.is_none()));
        s.next += 1;
        self.send_window(now, to, sent);
    }

    fn end_transfer(&mut self, now: Time, to: NodeId, ok: bool) {
        if self.transfers.sending.remove(&to).is_some() {
            tracing::info!(to = %format_args!("{:016x}", to.0), ok, "snapshot: transfer ended");
            if !ok {
                self.joiners.remove(to);
            }
            if !self.joiners.is_in_backlog(to, self.compacted) {
                self.raft.report_snapshot(now, to, ok);
            }
        }
    }

    /// The receiver tells how far it is.
    pub(super) fn on_snapshot_ack(&mut self, now: Time, from: NodeId, transfer: u64, ack: SnapshotProgress) {
        let Some(s) = self.transfers.sending.get_mut(&from).filter(|s| s.transfer == transfer) else { return };
        match ack {
            SnapshotProgress::Received(upto) => {
                // Also when nothing is new: a receiver that restores says so again and again.
                s.progress_at = now;
                s.sent_at = now;
                while s.window.front().is_some_and(|(seq, _, last)| *seq < upto && !*last) {
                    s.window.pop_front();
                }
            }
            SnapshotProgress::Installed => self.end_transfer(now, from, true),
            SnapshotProgress::Refused => self.end_transfer(now, from, false),
        }
    }

    fn acknowledge(&mut self, to: NodeId, transfer: u64, ack: SnapshotProgress) {
        self.send(to, PeerMessage::SnapshotAck { transfer, ack });
    }

    /// A chunk of the leader's state.
    pub(super) fn on_snapshot_chunk(&mut self, now: Time, from: NodeId, chunk: SnapshotChunk) {
        let transfer = chunk.transfer;
        if self.transfers.installed == Some((from, transfer)) {
            return self.acknowledge(from, transfer, SnapshotProgress::Installed);
        }
        if let Some(i) = &self.transfers.installing {
            let same = (i.from, i.transfer) == (from, transfer);
            let ack = if same { SnapshotProgress::Received(i.chunks) } else { SnapshotProgress::Refused };
            return self.acknowledge(from, transfer, ack);
        }
        let known = self.transfers.receiving.as_ref().is_some_and(|r| (r.from, r.transfer) == (from, transfer));
        if !known && (chunk.seq != 0 || !self.begin_receiving(now, from, &chunk)) {
            return self.acknowledge(from, transfer, SnapshotProgress::Refused);
        }
        let Some(r) = &mut self.transfers.receiving else { return };
        if chunk.seq == r.next && !r.complete && r.unspooled.len() < UNSPOOLED_MAX {
            r.unspooled.push_back(chunk.data);
            (r.next, r.complete) = (r.next + 1, chunk.last);
        } else if !self.disk.is_stalled() {
            // A member whose disk hangs stays silent, so that the sender gives up and lets its log go.
            let spooled = r.spooled;
            self.acknowledge(from, transfer, SnapshotProgress::Received(spooled));
        }
    }

    fn begin_receiving(&mut self, now: Time, from: NodeId, chunk: &SnapshotChunk) -> bool {
        if !self.raft.begin_snapshot_install(now, from, chunk.term, &chunk.meta) || chunk.meta.index <= self.applied {
            return false;
        }
        let (transfer, term, meta) = (chunk.transfer, chunk.term, chunk.meta.clone());
        let fresh = Receiving { from, transfer, term, meta, next: 0, spooled: 0, unspooled: VecDeque::new(), complete: false, spool: None };
        if let Some(spool) = self.transfers.receiving.replace(fresh).and_then(|old| old.spool) {
            self.tasks.start(Work::Discard(spool));
        }
        true
    }

    /// Spools the next chunk, or installs the snapshot once all are spooled and nothing else works on the store.
    fn drive_receiving(&mut self, now: Time) {
        let busy = self.job || self.watches_busy();
        let Some(r) = self.transfers.receiving.as_mut().filter(|_| !self.transfers.spooling) else { return };
        if let Some(data) = r.unspooled.pop_front() {
            self.transfers.spooling = true;
            self.tasks.start(Work::Spool((r.from, r.transfer), r.spool.take(), self.config.spool_dir.clone(), data));
        } else if r.complete && !busy {
            self.install(now);
        }
    }

    pub(super) fn on_spooled(&mut self, (from, transfer): (NodeId, u64), spool: std::io::Result<Spool>) {
        self.transfers.spooling = false;
        let current = self.transfers.receiving.as_mut().filter(|r| (r.from, r.transfer) == (from, transfer));
        match (current, spool) {
            (Some(r), Ok(spool)) => {
                r.spool = Some(spool);
                r.spooled += 1;
                let spooled = r.spooled;
                self.acknowledge(from, transfer, SnapshotProgress::Received(spooled));
            }
            (Some(_), Err(e)) => {
                tracing::warn!(error = %e, "cannot save the received snapshot");
                self.transfers.receiving = None;
                self.acknowledge(from, transfer, SnapshotProgress::Refused);
            }
            (None, Ok(spool)) => self.tasks.start(Work::Discard(spool)),
            (None, Err(_)) => {}
        }
    }

    /// All chunks are here. The log may have caught up by itself meanwhile: then they are not wanted any more.
    fn install(&mut self, now: Time) {
        let Some(Receiving { from, transfer, term, meta, next, spool: Some(spool), .. }) = self.transfers.receiving.take() else { return };
        // Raft may have an answer to send.
        self.again = true;
        if meta.index <= self.applied || !self.raft.begin_snapshot_install(now, from, term, &meta) {
            self.tasks.start(Work::Discard(spool));
            return self.acknowledge(from, transfer, SnapshotProgress::Refused);
        }
        self.transfers.installing = Some(Installing { from, transfer, chunks: next, meta });
        self.start_job(StoreJob::Restore(spool));
    }

    /// The store holds the snapshot, durably. If the power fails before the log's mark is durable, recovery
    /// finds the store ahead of the log and sets the mark itself.
    pub(super) fn on_restored(&mut self, now: Time, result: Result<(Index, Term), StoreError>) -> Result<(), String> {
        let Some(Installing { from, transfer, meta, .. }) = self.transfers.installing.take() else { return Ok(()) };
        match result {
            Ok(at) if at == (meta.index, meta.term) => {}
            Ok((index, term)) => {
                return Err(format!("snapshot of entry {} in term {} restored entry {index} in term {term}", meta.index, meta.term));
            }
            Err(e @ (StoreError::SnapshotRefused { .. } | StoreError::Restoring)) => {
                tracing::warn!(error = %e, "cannot restore the received snapshot");
                self.acknowledge(from, transfer, SnapshotProgress::Refused);
                return Ok(());
            }
            Err(e) => return Err(format!("restore a snapshot: {e}")),
        }
        let mark = SnapshotMark { index: meta.index, term: meta.term };
        self.wal.append(GROUP, LogBatch { hard_state: None, entries: &[], snapshot: Some(mark) }).map_err(|e| e.to_string())?;
        self.applied = meta.index;
        self.applied_term = meta.term;
        self.compacted = meta.index;
        self.sizes.clear();
        self.membership = meta.membership.clone();
        self.attributes = self.store.member_attributes().map_err(|e| format!("read member attributes: {e}"))?;
        self.refresh_members();
        self.hub.on_restore(&self.store);
        self.leases.saved = SavedLeases::default();
        self.leases.on_applied(meta.index);
        // Outcomes of this member's own commands may be in the snapshot, where nobody finds them; the term rule
        // must not take those for lost, so it is not applied here: they time out.
        self.forget_sent();
        self.on_conf_applied(now, meta.index, Term(0));
        self.raft.finish_snapshot_install(now, meta);
        self.outputs.push_back(MemberOutput::MembershipChanged(self.members.clone()));
        self.transfers.installed = Some((from, transfer));
        self.acknowledge(from, transfer, SnapshotProgress::Installed);
        self.release_reads();
        tracing::info!(index = self.applied.0, "snapshot: installed");
        Ok(())
    }

    /// While its state is being replaced or its disk is slow, a member does not take leadership over.
    pub(super) fn campaign_held(&self, msg: &Message) -> bool {
        (self.transfers.installing() || self.disk.is_suspect()) && matches!(msg.body, Body::TimeoutNow)
    }
}
