//! Work that may take long or wait for the disk, and so must not run on the thread that sends heartbeats and renews leases.
//!
//! Unlike jobs (`job.rs`), several tasks may run at once. Each owns what it works on and gives it back with its result. That bounds
//! them: one for the watch hub, one that reads history for it, one for each snapshot that is sent, one for the snapshot that is received,
//! one for the backlog, and one probe.

use super::apply::Batch;
use super::backlog::Backlog;
use super::core::MemberCore;
use super::disk::Probe;
use super::job::Spool;
use super::joiners::{BacklogStep, StepResult};
use super::snapshot::ChunkSource;
use crate::io::Io;
use crate::kv::{ApplyOutcome, HistoryPage, HistoryRead, Store, StoreError, WatchConfig, WatchHub};
use crate::types::{NodeId, Time};
use bytes::Bytes;
use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;

/// A task from [`MemberCore::poll_task`]. [`Self::run`] blocks.
#[derive(Debug)]
pub struct Task(Work);

/// The result of a task, for [`MemberCore::task_done`].
#[derive(Debug)]
pub struct TaskDone(Done);

#[derive(Debug)]
pub(super) enum Work {
    /// Apply a batch, if any, then give a page of history to the watchers that lag.
    Hub(Box<WatchHub>, Option<Batch>, Option<HistoryPage>),
    History(HistoryRead),
    Backlog(Backlog, BacklogStep),
    /// Read the next chunk of a snapshot for this member and transfer.
    ReadChunk((NodeId, u64), Box<ChunkSource>),
    /// Add a chunk of this member's transfer to the spool, or to a new one in the directory.
    Spool((NodeId, u64), Option<Spool>, Option<PathBuf>, Bytes),
    /// Close a spool, which frees its blocks.
    Discard(Spool),
    Probe(Probe),
}

type Applied = Option<(Batch, Vec<ApplyOutcome>)>;

#[derive(Debug)]
enum Done {
    Hub(Box<WatchHub>, Result<Applied, String>),
    History(Result<HistoryPage, StoreError>),
    Backlog(Backlog, StepResult),
    ReadChunk((NodeId, u64), Box<ChunkSource>, Result<Bytes, String>),
    Spool((NodeId, u64), io::Result<Spool>),
    Discard,
    Probe(Probe, Result<(), String>),
}

impl Task {
    /// Whether it measures the disk. Then it must not queue behind other work.
    #[must_use]
    pub fn is_probe(&self) -> bool {
        matches!(self.0, Work::Probe(_))
    }

    /// Does the work.
    #[must_use]
    pub fn run(self, store: &Store) -> TaskDone {
        TaskDone(match self.0 {
            Work::Hub(mut hub, batch, page) => {
                let result = run_with_hub(store, &mut hub, batch, page);
                Done::Hub(hub, result)
            }
            Work::History(read) => Done::History(read.run(store)),
            Work::Backlog(mut backlog, step) => {
                let result = step.run(&mut backlog);
                Done::Backlog(backlog, result)
            }
            Work::ReadChunk(transfer, mut source) => {
                let chunk = source.read();
                Done::ReadChunk(transfer, source, chunk)
            }
            Work::Spool(transfer, spool, dir, data) => {
                let spool = spool.map_or_else(|| Spool::new(dir.as_deref()), Ok);
                Done::Spool(transfer, spool.and_then(|mut spool| spool.push(&data).map(|()| spool)))
            }
            Work::Discard(spool) => {
                drop(spool);
                Done::Discard
            }
            Work::Probe(mut probe) => {
                let result = probe.run();
                Done::Probe(probe, result)
            }
        })
    }
}

fn run_with_hub(store: &Store, hub: &mut WatchHub, batch: Option<Batch>, page: Option<HistoryPage>) -> Result<Applied, String> {
    let applied = batch.map(|mut batch| batch.run(store, hub, true).map(|outcomes| (batch, outcomes))).transpose()?;
    page.map_or(Ok(()), |page| hub.feed(store, page)).map_err(history_error)?;
    hub.prepare();
    Ok(applied)
}

fn history_error(error: StoreError) -> String {
    format!("read history for watchers: {error}")
}

/// A member's tasks.
#[derive(Debug, Default)]
pub(super) struct Tasks {
    /// The driver runs them. Otherwise the core does, in place.
    pub offloaded: bool,
    queue: VecDeque<Task>,
    /// Since when a task has the watch hub.
    hub_lent: Option<Time>,
    /// That task applies a batch.
    applying: bool,
    reading_history: bool,
    /// Read, and not yet given to the hub.
    history: Option<HistoryPage>,
}

impl Tasks {
    pub(super) fn start(&mut self, work: Work) {
        self.queue.push_back(Task(work));
    }
}

impl<I: Io> MemberCore<I> {
    /// From now on the driver runs tasks: after each [`Self::advance`] it takes them with [`Self::poll_task`], runs them on other
    /// threads, and reports each with [`Self::task_done`]. Without this call `advance` runs them itself, and the disks are not probed.
    pub fn offload_tasks(&mut self) {
        self.tasks.offloaded = true;
    }

    /// The next task to start.
    pub fn poll_task(&mut self) -> Option<Task> {
        self.tasks.queue.pop_front()
    }

    /// Whether a task has the watchers. The `watch_*` methods must not be called until it is done.
    #[must_use]
    pub fn watches_busy(&self) -> bool {
        self.tasks.hub_lent.is_some()
    }

    /// Takes a task's result in.
    pub fn task_done(&mut self, now: Time, done: TaskDone) {
        if self.stopped.is_none()
            && let Err(cause) = self.on_task_done(now, done)
        {
            self.die(cause);
        }
    }

    fn on_task_done(&mut self, now: Time, done: TaskDone) -> Result<(), String> {
        match done.0 {
            Done::Hub(hub, result) => {
                self.hub = *hub;
                let since = self.tasks.hub_lent.take().unwrap_or(now);
                self.tasks.applying = false;
                self.show_may_block();
                if let Some((batch, outcomes)) = result? {
                    self.config.stats.count_applied(outcomes.len() as u64, now.since(since));
                    self.on_batch_applied(now, batch, outcomes)?;
                }
                // The next batch may take the hub before the turn ends.
                self.read_history();
            }
            Done::History(page) => (self.tasks.history, self.tasks.reading_history) = (Some(page.map_err(history_error)?), false),
            Done::Backlog(backlog, result) => self.on_backlog_step(now, backlog, result),
            Done::ReadChunk(transfer, source, chunk) => self.on_chunk_read(now, transfer, source, chunk?),
            Done::Spool(transfer, spool) => self.on_spooled(transfer, spool),
            Done::Discard => {}
            Done::Probe(probe, result) => self.disk.on_probed(probe, result),
        }
        Ok(())
    }

    /// Starts a task with the watch hub. Nothing else is applied until it is done.
    pub(super) fn lend_hub(&mut self, now: Time, batch: Option<Batch>) {
        let hub = std::mem::replace(&mut self.hub, WatchHub::new(WatchConfig::default(), &self.store));
        (self.tasks.hub_lent, self.tasks.applying) = (Some(now), batch.is_some());
        let page = self.tasks.history.take();
        self.tasks.start(Work::Hub(Box::new(hub), batch, page));
    }

    /// Starts to read a page for watchers that lag, once they have had the last one.
    fn read_history(&mut self) {
        let is_busy = self.watches_busy() || self.tasks.reading_history || self.tasks.history.is_some();
        if !is_busy && let Some(read) = self.hub.next_read() {
            self.tasks.reading_history = true;
            self.tasks.start(Work::History(read));
        }
    }

    pub(super) fn show_may_block(&self) {
        self.store.set_may_block(self.tasks.applying || self.disk.is_suspect());
    }

    /// Ends a turn: lets watchers that lag catch up, and runs the tasks unless the driver does.
    pub(super) fn flush_tasks(&mut self, now: Time) -> Result<(), String> {
        if !self.watches_busy() && !self.transfers.installing() && self.tasks.history.is_some() {
            self.lend_hub(now, None);
        }
        self.read_history();
        while !self.tasks.offloaded
            && let Some(task) = self.poll_task()
        {
            let done = task.run(&self.store);
            self.on_task_done(now, done)?;
            self.again = true;
        }
        self.show_may_block();
        Ok(())
    }
}
