//! The intents of this mount that are not resolved yet. A background thread resolves them in batches; an fsync does not wait for that.

use super::{Transactions, permit_in};
use crate::distribute::routing::requests::is_unanswered;
use crate::shared::view::STRAGGLERS;
use crate::support::timeouts::OPTIONAL;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_driver::thread;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Errno, FileKind, Fop, Gfid};
use brickraft_vocabulary::intent::{Intent, Part, Transaction};
use brickraft_vocabulary::journal::{Journal, Saved, Table};
use brickraft_vocabulary::pointer::bucket_of_name;
use brickraft_vocabulary::translator::Translator;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Intents that are remembered. At half as many, callers help to resolve them; further ones are left to the servers.
const PENDING_MAX: usize = 4096;
/// How long background work waits for a group, and so does the creation of a chunk, which includes a sync.
pub(crate) const BACKGROUND: Duration = Duration::from_secs(10);

/// The servers leave the intents of a live session alone for a minute, so the mount's next process has to resolve them.
const INTENTS: Table<Gfid, (u64, Intent, Stage)> = Table::new("intent");

/// How far an intent is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum Stage {
    /// A thread of this mount is in the middle of the operation.
    Active,
    /// All steps were acknowledged, but are not durable yet.
    Applied,
    /// Of a rename: whether it has committed.
    Decided(bool),
    /// Only the groups can tell what happened.
    InDoubt,
}

#[derive(Debug)]
struct Item {
    intent: Intent,
    stage: Stage,
    /// The order of creation.
    number: u64,
}

impl Item {
    fn locked_buckets(&self) -> impl Iterator<Item = Bucket> {
        self.intent.locked_buckets().filter(|_| self.intent.slot().is_some() && self.stage != Stage::Applied)
    }
}

#[derive(Debug, Default)]
struct State {
    items: BTreeMap<Gfid, Item>,
    /// Buckets and the intents that lock names in them.
    locked: BTreeSet<(Bucket, Gfid)>,
    /// The directories that have got a pointer since the last batch, each with the transaction of its spare permit.
    series: BTreeMap<Gfid, Option<Transaction>>,
    last: u64,
    journal: Journal,
    has_thread: bool,
}

/// One turn of the background thread; `None` when the mount is gone.
type Turn = Arc<dyn Fn() -> Option<bool> + Send + Sync>;

/// See the module's text.
#[derive(Default)]
pub(crate) struct Pending {
    state: Mutex<State>,
    count: AtomicUsize,
    turn: OnceLock<Turn>,
}

impl Pending {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic holds it")
    }

    fn len(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// To be called before an intent that locks a name is recorded.
    pub(crate) fn begin(&self, intent: &Intent) {
        self.put(intent, Stage::Active);
    }

    fn put(&self, intent: &Intent, stage: Stage) {
        self.put_locked(&mut self.state(), intent, stage);
    }

    fn put_locked(&self, state: &mut State, intent: &Intent, stage: Stage) {
        state.remove(intent.gfid);
        state.last += 1;
        let item = Item { intent: intent.clone(), stage, number: state.last };
        state.locked.extend(item.locked_buckets().map(|bucket| (bucket, intent.gfid)));
        state.items.insert(intent.gfid, item);
        state.save(intent.gfid);
        self.count.store(state.items.len(), Ordering::Relaxed);
    }

    pub(crate) fn end(&self, intent: Gfid) {
        self.end_locked(&mut self.state(), intent);
    }

    fn end_locked(&self, state: &mut State, intent: Gfid) {
        state.remove(intent);
        state.save(intent);
        self.count.store(state.items.len(), Ordering::Relaxed);
    }

    /// Starts the background thread, which runs while there is something to resolve.
    fn wake(self: &Arc<Self>) {
        let mut state = self.state();
        let Some(turn) = self.turn.get().filter(|_| !state.has_thread && state.has_work()).cloned() else { return };
        let this = Arc::clone(self);
        match thread::spawn("intents", move || this.run(&turn)) {
            Ok(_) => state.has_thread = true,
            Err(e) => tracing::warn!(%e, "cannot start the thread that finishes operations on several groups; the servers will do that"),
        }
    }

    fn run(&self, turn: &Turn) {
        loop {
            thread::sleep(STRAGGLERS);
            match turn() {
                Some(true) => {}
                Some(false) => thread::sleep(STRAGGLERS),
                None => return,
            }
            let mut state = self.state();
            state.has_thread = state.has_work();
            if !state.has_thread {
                return;
            }
        }
    }

    /// Whether `dir` has just got a pointer, and the transaction of a permit that is recorded for its next one. That is no longer pending.
    pub(crate) fn take_permit(&self, dir: Gfid) -> (bool, Option<Transaction>) {
        let mut state = self.state();
        let series = state.series.get_mut(&dir).map(Option::take);
        (series.is_some(), series.flatten().inspect(|id| self.end_locked(&mut state, id.gfid(dir.bucket(), 0))))
    }

    /// Whether `fop` must bypass the cache, which does not know this mount's locks.
    pub(crate) fn may_lock(&self, fop: &Fop) -> bool {
        let is_locked = |bucket| self.state().locked.range((bucket, Gfid([0; 16]))..=(bucket, Gfid([0xff; 16]))).next().is_some();
        self.len() > 0 && fop.names().filter_map(|(parent, name)| bucket_of_name(parent, name)).any(is_locked)
    }

    /// The `wanted` intents, and the creations of the directories above them, in the order of their creation.
    fn select(&self, wanted: impl Fn(&Intent) -> bool) -> Vec<(Intent, Stage)> {
        let state = &mut *self.state();
        // A permit that is about to be removed must not be taken.
        state.series.retain(|dir, spare| !wanted(&permit_in(*dir, spare.unwrap_or(Transaction([0; 13])))));
        let idle = || state.items.values().filter(|item| item.stage != Stage::Active);
        if !idle().any(|item| wanted(&item.intent)) {
            return Vec::new();
        }
        let mut items: Vec<&Item> = idle().collect();
        items.sort_unstable_by_key(|item| std::cmp::Reverse(item.number));
        let mut parents = BTreeSet::new();
        items.retain(|item| match &item.intent.part {
            Part::Create(link) if wanted(&item.intent) || (link.kind == FileKind::Dir && parents.contains(&link.object.bucket())) => {
                parents.insert(link.parent.bucket());
                true
            }
            _ => wanted(&item.intent),
        });
        items.into_iter().rev().map(|item| (item.intent.clone(), item.stage)).collect()
    }
}

impl State {
    fn has_work(&self) -> bool {
        self.items.values().any(|item| item.stage != Stage::Active)
    }

    fn save(&self, gfid: Gfid) {
        self.journal.set(INTENTS, gfid, || self.items.get(&gfid).map(|item| (item.number, item.intent.clone(), item.stage)));
    }

    fn remove(&mut self, intent: Gfid) {
        for bucket in self.items.remove(&intent).iter().flat_map(Item::locked_buckets) {
            self.locked.remove(&(bucket, intent));
        }
    }
}

impl<V: Translator> Transactions<V> {
    pub(crate) fn save_intents(&self, journal: &Journal) {
        let mut state = self.pending.state();
        state.journal = journal.clone();
        state.items.keys().for_each(|gfid| state.save(*gfid));
    }

    pub(crate) fn restore_intents(&self, saved: &Saved) -> std::io::Result<()> {
        let mut rows = saved.rows(INTENTS)?;
        rows.sort_unstable_by_key(|(_, (number, ..))| *number);
        for (_, (_, intent, stage)) in rows {
            self.pending.put(&intent, if stage == Stage::Active { Stage::InDoubt } else { stage });
        }
        self.pending.wake();
        Ok(())
    }

    /// Leaves the rest of an operation to the background.
    pub(crate) fn hand_over(&self, caller: &Caller, intent: &Intent, stage: Stage) {
        if self.pending.len() >= PENDING_MAX / 2 && caller.may_wait() {
            self.settle_all(OPTIONAL);
        }
        if self.pending.len() >= PENDING_MAX && intent.slot().is_none() {
            return;
        }
        self.pending.put(intent, stage);
        self.pending.wake();
    }

    /// `dir` has got a pointer, whose intent was handed over. A `spare` permit serves its next one, unless the next batch comes first.
    pub(crate) fn continue_series(&self, dir: Gfid, spare: Option<Transaction>) {
        let mut state = self.pending.state();
        spare.inspect(|id| self.pending.put_locked(&mut state, &permit_in(dir, *id), Stage::InDoubt));
        state.series.insert(dir, spare);
        drop(state);
        self.pending.wake();
    }

    /// A step has failed with `e`: resolves the intent at once if the groups answer, and else in the background.
    pub(crate) fn abandon(&self, caller: &Caller, intent: &Intent, e: Errno) {
        if is_unanswered(e) || caller.within(OPTIONAL, || self.resolve(caller, intent, Stage::InDoubt)).is_err() {
            self.hand_over(caller, intent, Stage::InDoubt);
        } else {
            self.pending.end(intent.gfid);
        }
    }

    /// The same before another attempt with the same object. It fails unless the intent is gone, which could otherwise undo that attempt.
    pub(crate) fn roll_back(&self, caller: &Caller, intent: &Intent, e: Errno) -> Result<(), Errno> {
        let resolved = if is_unanswered(e) { Err(e) } else { self.resolve(caller, intent, Stage::InDoubt) };
        resolved.inspect_err(|_| self.hand_over(caller, intent, Stage::InDoubt))
    }

    /// Resolves the `wanted` intents now.
    pub(crate) fn settle(&self, caller: &Caller, wanted: impl Fn(&Intent) -> bool) -> Result<(), Errno> {
        let intents = if self.pending.len() == 0 { Vec::new() } else { self.pending.select(wanted) };
        if intents.is_empty() {
            return Ok(());
        }
        caller.waits()?;
        let results = self.resolve_all(caller, &intents);
        intents.iter().zip(&results).filter(|(_, result)| result.is_ok()).for_each(|((intent, _), _)| self.pending.end(intent.gfid));
        results.into_iter().collect()
    }

    /// Makes durable what an fsync of `gfid` covers in other groups: the pointers on its path, what its own names point to, and the
    /// removal of its subdirectories.
    pub(crate) fn settle_for_fsync(&self, caller: &Caller, gfid: Gfid) -> Result<(), Errno> {
        self.settle(caller, |intent| match &intent.part {
            Part::Create(link) => {
                link.parent == gfid || link.object == gfid || (link.kind == FileKind::Dir && link.object.bucket() == gfid.bucket())
            }
            Part::Remove(link) => link.parent == gfid && link.kind == FileKind::Dir,
            _ => false,
        })
    }

    /// Resolves all that it can, waiting at most `limit` for a group. True if none is left.
    pub(crate) fn settle_all(&self, limit: Duration) -> bool {
        let caller = &Caller::process();
        let settled = caller.within(limit, || self.settle(caller, |_| true));
        settled.inspect_err(|e| tracing::debug!(%e, "an operation on several groups is not finished yet")).is_ok()
    }

    /// From now on a thread resolves the intents that are handed over.
    pub(crate) fn settle_in_background(self: &Arc<Self>) {
        let this = Arc::downgrade(self);
        self.pending.turn.get_or_init(|| Arc::new(move || Some(this.upgrade()?.settle_all(BACKGROUND))));
        self.pending.wake();
    }
}
