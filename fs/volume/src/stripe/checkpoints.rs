//! Decides when a striped file gets a checkpoint ([`super::sync`]) without an fsync.
//!
//! - In the background, soon after its chunks have grown. From then on a loss counts as damage.
//! - Before it gets an mtime or a new name, by which programs such as rsync take it for complete.
//! - At an unmount or a handover.

use super::sizes::SizedHead;
use super::{Stripe, lock, retry};
use crate::distribute::BACKGROUND;
use crate::support::parallel::in_parallel;
use brickraft_driver::sync::Mutex;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::{Caller, ELSEWHERE, User};
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, RENAME_EXCHANGE, Reply, SetAttr, if_any};
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// Between the checkpoints of a file that keeps growing.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);
/// How often in that time the background thread looks for files that have become idle.
const TICKS: u32 = 5;

#[derive(Clone, Copy)]
struct Entry {
    writer: User,
    since: Instant,
    last_change: Instant,
    changes: u64,
}

/// The files that wait for a checkpoint.
#[derive(Default)]
pub(super) struct Schedule {
    files: Mutex<BTreeMap<Gfid, Entry>>,
    has_thread: AtomicBool,
}

impl Schedule {
    pub(super) fn is_scheduled(&self, file: Gfid) -> bool {
        lock(&self.files).contains_key(&file)
    }

    fn is_empty(&self) -> bool {
        lock(&self.files).is_empty()
    }

    /// Runs a checkpoint. The file stays scheduled if it changes meanwhile, or if a group does not answer.
    pub(super) fn run<T>(&self, file: Gfid, checkpoint: impl FnOnce() -> Result<T, Errno>) -> Result<T, Errno> {
        let before = lock(&self.files).get(&file).map(|entry| entry.changes);
        let result = checkpoint();
        let mut files = lock(&self.files);
        if let Some(entry) = files.get_mut(&file) {
            entry.since = driver::now();
            if Some(entry.changes) == before && !matches!(result, Err(Errno::ENOTCONN | Errno::EINTR)) {
                files.remove(&file);
            }
        }
        result
    }
}

impl<V: Translator> Stripe<V> {
    pub(super) fn schedule_checkpoint(&self, caller: &Caller, head: &SizedHead) {
        let (file, now) = (head.attr.gfid, driver::now());
        lock(&self.state(file)).unsynced.begin(head);
        let mut files = lock(&self.checkpoints.files);
        let entry = files.entry(file).or_insert(Entry { writer: caller.user(), since: now, last_change: now, changes: 0 });
        (entry.last_change, entry.changes) = (now, entry.changes + 1);
    }

    /// Starts the background thread if it is needed. It ends when no file is scheduled.
    pub(super) fn start_checkpoints(self: &Arc<Self>) {
        if self.checkpoints.has_thread.load(SeqCst) || self.checkpoints.is_empty() || self.checkpoints.has_thread.swap(true, SeqCst) {
            return;
        }
        let (weak, tick) = (Arc::downgrade(self), INTERVAL / TICKS);
        let work = move || {
            loop {
                thread::sleep(tick);
                let Some(this) = weak.upgrade() else { return };
                this.checkpoint_where(BACKGROUND, |entry| {
                    driver::since(entry.since) >= INTERVAL || driver::since(entry.last_change) >= tick
                });
                let files = lock(&this.checkpoints.files);
                if files.is_empty() {
                    return this.checkpoints.has_thread.store(false, SeqCst);
                }
            }
        };
        if let Err(e) = thread::spawn("checkpoints", work) {
            tracing::warn!(%e, "cannot start the thread that syncs striped files");
            self.checkpoints.has_thread.store(false, SeqCst);
        }
    }

    fn checkpoint_where(self: &Arc<Self>, limit: Duration, is_due: impl Fn(&Entry) -> bool) {
        let due =
            lock(&self.checkpoints.files).iter().filter(|(_, entry)| is_due(entry)).map(|(file, entry)| (*file, entry.writer)).collect();
        let this = Arc::clone(self);
        in_parallel(&Caller::process(), due, move |_, &(file, writer)| {
            let caller = Caller::new(0, writer);
            match caller.within(limit, || this.checkpoint(&caller, file)) {
                // The brick may not report it a second time.
                Err(e @ Errno::EIO) => this.errors.record(file, e),
                Err(e) => tracing::debug!(%file, %e, "a checkpoint of a striped file failed"),
                Ok(_) => {}
            }
        });
    }

    /// Runs all scheduled checkpoints now. Each of their requests waits up to `limit`.
    pub(crate) fn checkpoint_all(self: &Arc<Self>, limit: Duration) {
        self.checkpoint_where(limit, |_| true);
    }

    /// To be called before the groups are closed.
    pub(crate) fn close(self: &Arc<Self>) {
        self.checkpoint_all(BACKGROUND);
        lock(&self.checkpoints.files).clear();
    }

    /// Keeps an operation that needs no layout from getting ahead of the data in chunks.
    pub(super) fn order_after_data(&self, caller: &Caller, fop: &Fop) -> Result<(), Errno> {
        match *fop {
            Fop::Append { gfid } if self.known_state(gfid).is_some_and(|state| lock(&state).health.is_torn) => {
                retry(|| self.roll_back(caller, gfid))
            }
            Fop::SetAttr { gfid, set: SetAttr { mtime: Some(_), size: None, .. } } | Fop::Link { gfid, .. } => self.barrier(caller, gfid),
            Fop::Rename { parent, ref name, new_parent, ref new_name, flags } if !self.checkpoints.is_empty() => {
                self.barrier_by_name(caller, parent, name)?;
                if flags & RENAME_EXCHANGE == 0 { Ok(()) } else { self.barrier_by_name(caller, new_parent, new_name) }
            }
            _ => Ok(()),
        }
    }

    fn barrier_by_name(&self, caller: &Caller, parent: Gfid, name: &Bytes) -> Result<(), Errno> {
        match self.groups.call_as(caller, &Fop::Lookup { parent, name: name.clone() }, &[]) {
            Ok((Reply::Attr(attr), _)) => self.barrier(caller, attr.gfid),
            Err(e @ (ELSEWHERE | Errno::ENOTCONN | Errno::EINTR)) => Err(e),
            // The rename reports it.
            _ => Ok(()),
        }
    }

    /// Makes this mount's changes to the chunks of a file durable, and then its size.
    fn barrier(&self, caller: &Caller, file: Gfid) -> Result<(), Errno> {
        if self.checkpoints.is_scheduled(file) || self.known_state(file).is_some_and(|state| lock(&state).unsynced.has_changes()) {
            self.checkpoint(caller, file)?;
            if_any(self.groups.chunks.durable_head(caller, file))?;
        }
        Ok(())
    }
}
