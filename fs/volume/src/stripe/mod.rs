//! Splits the I/O of a striped file between its head and its chunks ([`brickraft_vocabulary::stripe`]).
//!
//! To the layers below a chunk is a file like any other, with leases, write-behind and direct reads. A change goes to the chunk first, and
//! is then *committed* at the head, which updates size and mtime. If the head refuses because the layout has changed, the change is
//! repeated under the new one. Appends always go to the head, so they stay atomic among mounts.
//!
//! Both steps may be deferred, and their groups fail independently. So the head records how long each chunk must be ([`sizes`], [`loss`]).

mod allocate;
mod checkpoints;
mod copy;
mod fallocate;
mod fencing;
mod loss;
mod read;
mod sizes;
mod sync;
mod usage;
mod write;

use crate::cache::leases::strides::Stride;
use crate::cache::writeback::last_outcome;
use crate::distribute::Distribute;
use crate::support::shards::{SHARDS, Shards};
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::errseq::WriteErrors;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply, XATTR_FENCE};
use brickraft_vocabulary::internal::effects::{Change, Effects, Query};
use brickraft_vocabulary::lru::Lru;
use brickraft_vocabulary::quota::growth;
use brickraft_vocabulary::steps::{Outcome, Step, without_set_id};
use brickraft_vocabulary::stripe::{HEAD_BYTES_MIN, WRONG_LAYOUT};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Files whose state is remembered. Forgetting one costs only time.
const FILES_MAX: usize = 4096;
/// How often an operation starts again because the layout has changed.
const ATTEMPTS_MAX: usize = 100;

/// What this mount remembers of a large file that it changes.
#[derive(Default)]
struct FileState {
    allocation: allocate::Allocation,
    unsynced: sync::Unsynced,
    health: loss::Health,
    tickets: fencing::Tickets,
    stride: Stride,
    /// The layout's count of holes may be out of date.
    has_new_holes: bool,
}

/// See the module's text. `V` is the client of one group.
pub(crate) struct Stripe<V> {
    pub(crate) groups: Arc<Distribute<V>>,
    errors: Arc<WriteErrors>,
    files: Shards<Lru<Gfid, Arc<Mutex<FileState>>>>,
    checkpoints: checkpoints::Schedule,
    /// Open files whose chunks may have errors from the previous process of the mount.
    inherited: Mutex<BTreeSet<Gfid>>,
    /// A striped file was met, perhaps before this mount heard that the volume has several groups.
    has_met_stripes: AtomicBool,
}

impl<V> std::fmt::Debug for Stripe<V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.groups.fmt(f)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no panic holds it")
}

/// Repeats `attempt` while it finds that the layout has changed.
fn retry<T>(mut attempt: impl FnMut() -> Result<T, Errno>) -> Result<T, Errno> {
    (0..ATTEMPTS_MAX).map(|_| attempt()).find(|result| !matches!(result, Err(WRONG_LAYOUT))).unwrap_or(Err(Errno::EIO))
}

/// Whether an operation with so many `bytes` of payload depends on its file's layout.
fn needs_layout(fop: &Fop, bytes: usize) -> bool {
    let reaches = |offset: u64, len: u64| len > 0 && (HEAD_BYTES_MIN + 1..1 << 63).contains(&offset.saturating_add(len));
    match fop.effects() {
        Effects::Query(_, query) => match query {
            Query::Data { offset, len } => reaches(offset, len.into()),
            Query::Holes => true,
            Query::Stat | Query::Open(_) | Query::Metadata | Query::Listing { .. } | Query::Layout(_) | Query::Inspection => false,
        },
        Effects::Change(_, change) => match change {
            Change::Write(offset) => reaches(offset, bytes as u64),
            Change::Allocate { offset, len, .. } => reaches(offset, len),
            Change::Resize(..) => true,
            Change::Xattr(name, value) => name == XATTR_FENCE && value.is_some(),
            Change::Append | Change::Attributes(_) | Change::Layout(_) | Change::Project => false,
        },
        Effects::Sync(gfid) => !gfid.is_per_group(),
        Effects::None | Effects::Lookup(_) | Effects::Close(_) | Effects::Lock(..) | Effects::Names(_) => false,
    }
}

impl<V: Translator> Stripe<V> {
    pub(crate) fn new(groups: Arc<Distribute<V>>, errors: Arc<WriteErrors>) -> Self {
        Self {
            groups,
            errors,
            files: Shards::new(|| Lru::new(FILES_MAX / SHARDS)),
            checkpoints: checkpoints::Schedule::default(),
            inherited: Mutex::default(),
            has_met_stripes: AtomicBool::new(false),
        }
    }

    /// Whether any file can be striped.
    fn is_active(&self) -> bool {
        !self.groups.router.is_plain() || self.has_met_stripes.load(Ordering::Relaxed)
    }

    fn state(&self, file: Gfid) -> Arc<Mutex<FileState>> {
        let mut files = self.files.of_object(file);
        files.get(file).unwrap_or_else(|| {
            let state = Arc::default();
            files.put(file, Arc::clone(&state));
            state
        })
    }

    fn known_state(&self, file: Gfid) -> Option<Arc<Mutex<FileState>>> {
        self.is_active().then(|| self.files.of_object(file).get(file)).flatten()
    }

    /// What an error of a chunk means for its file.
    fn chunk_error(&self, caller: &Caller, (file, chunk): (Gfid, Gfid), e: Errno) -> Errno {
        match (e == Errno::ENOENT).then(|| self.groups.chunks.head(caller, file)) {
            None => e,
            Some(Err(e)) => e,
            Some(Ok(head)) if head.is_deleted => Errno::ENOENT,
            Some(Ok(head)) if head.layout.chunks().all(|other| other != chunk) => WRONG_LAYOUT,
            Some(Ok(_)) => {
                tracing::error!(%file, %chunk, "a chunk of a striped file is missing; run brickraft volume check");
                Errno::EIO
            }
        }
    }

    fn with_layout(self: &Arc<Self>, caller: &Caller, fop: &Fop, payload: &[u8], through: Through) -> Outcome {
        let reply = match *fop {
            Fop::Read { gfid, offset, len } => return retry(|| self.read(caller, gfid, offset, len)).map(|data| (Reply::Payload, data)),
            Fop::Lseek { gfid, offset, whence } => retry(|| self.seek(caller, gfid, offset, whence)).map(Reply::Offset),
            Fop::Write { gfid, offset } => self.write(caller, (gfid, through), offset, payload),
            Fop::Fallocate { gfid, offset, len, mode } => self.fallocate(caller, (gfid, through), offset..offset + len, mode),
            Fop::SetAttr { gfid, .. } => self.truncate(caller, (gfid, through), fop),
            Fop::SetXattr { gfid, .. } => self.raise_fence(caller, gfid, fop),
            Fop::Fsync { gfid, data_only } => self.fsync(caller, gfid, data_only),
            _ => Err(Errno::EINVAL),
        };
        self.start_checkpoints();
        Ok((reply?, Bytes::new()))
    }

    fn step(self: &Arc<Self>, caller: &Caller, step: &Step, data: &[u8]) -> Outcome {
        match (step, step.fop()) {
            // The cached attributes tell this without waiting for deferred writes.
            (&Step::DropSetId { gfid, by_root }, _)
                if without_set_id(&self.groups.chunks.head(&caller.clone().using_range(0..0), gfid)?.attr, by_root).is_none() =>
            {
                Ok((Reply::Done, Bytes::new()))
            }
            (_, Some(fop)) if needs_layout(fop, data.len()) => self.with_layout(caller, fop, data, step.through()),
            _ => self.with_blocks(caller, self.groups.in_order_as(caller, std::slice::from_ref(step), data)),
        }
    }

    /// See [`Translator::call_through_as`].
    pub(crate) fn call(self: &Arc<Self>, caller: &Caller, fop: &Fop, payload: &[u8], through: Through) -> Outcome {
        let attempt = || self.call_once(caller, fop, payload, through);
        match attempt() {
            Err(Errno::EDQUOT) => self.retry_over_quota(caller, (fop, through), attempt),
            outcome => outcome,
        }
    }

    /// `attempt` repeats `fop`, which has failed with `EDQUOT`.
    fn retry_over_quota(&self, caller: &Caller, (fop, through): (&Fop, Through), attempt: impl Fn() -> Outcome) -> Outcome {
        let (payer, _) = growth(fop, 0).filter(|_| self.groups.has_projects() && caller.may_wait()).ok_or(Errno::EDQUOT)?;
        if matches!(fop, Fop::Append { .. }) && self.is_active() {
            // Appends go to the head, so they can use what was reserved in chunks only after that is freed.
            self.free_beyond_end(caller, (payer, through))?;
        }
        self.groups.router.retry_with_freed_space(caller, payer, attempt)
    }

    fn call_once(self: &Arc<Self>, caller: &Caller, fop: &Fop, payload: &[u8], through: Through) -> Outcome {
        self.order_after_data(caller, fop)?;
        if !(needs_layout(fop, payload.len()) && self.is_active()) {
            match self.groups.call_through_as(caller, fop, payload, through) {
                Err(WRONG_LAYOUT) if needs_layout(fop, payload.len()) => self.has_met_stripes.store(true, Ordering::Relaxed),
                outcome if matches!(fop, Fop::Lookup { .. } | Fop::GetAttr { .. } | Fop::ReadDir { .. }) => {
                    return outcome.and_then(|(mut reply, data)| self.correct_attrs(caller, &mut reply).map(|()| (reply, data)));
                }
                outcome => return self.with_blocks(caller, outcome),
            }
        }
        self.with_layout(caller, fop, payload, through)
    }

    /// See [`Translator::compound_as`].
    pub(crate) fn compound(self: &Arc<Self>, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        let mut outcomes = self.compound_once(caller, steps, payload);
        while let [done @ .., last @ Err(Errno::EDQUOT)] = &mut outcomes[..]
            && let Some((before, [step, rest @ ..])) = steps.split_at_checked(done.len())
            && let Some(fop) = step.fop()
            && let Some((data, later)) =
                payload.get(before.iter().map(Step::bytes).sum()..).and_then(|all: &[u8]| all.split_at_checked(step.bytes()))
        {
            let attempt = || last_outcome(self.compound_once(caller, std::slice::from_ref(step), data));
            *last = self.retry_over_quota(caller, (fop, step.through()), attempt);
            if last.is_err() || rest.is_empty() {
                break;
            }
            outcomes.extend(self.compound_once(caller, rest, later));
        }
        outcomes
    }

    fn compound_once(self: &Arc<Self>, caller: &Caller, steps: &[Step], mut payload: &[u8]) -> Vec<Outcome> {
        if let Err(e) = steps.iter().filter_map(Step::fop).try_for_each(|fop| self.order_after_data(caller, fop)) {
            return vec![Err(e)];
        }
        let mut outcomes = Vec::new();
        if !(steps.iter().any(|step| step.fop().is_some_and(|fop| needs_layout(fop, step.bytes()))) && self.is_active()) {
            outcomes =
                self.groups.compound_as(caller, steps, payload).into_iter().map(|outcome| self.with_blocks(caller, outcome)).collect();
            if outcomes.pop_if(|last| matches!(last, Err(WRONG_LAYOUT))).is_none() {
                return outcomes;
            }
            self.has_met_stripes.store(true, Ordering::Relaxed);
        }
        for (number, step) in steps.iter().enumerate() {
            let data = payload.split_off(..step.bytes().min(payload.len())).unwrap_or_default();
            if number == outcomes.len() {
                outcomes.push(self.step(caller, step, data));
                if outcomes[number].is_err() && !step.is_late() {
                    break;
                }
            }
        }
        outcomes
    }
}
