//! Write-back: a mount that holds a lease need not wait for the servers.
//!
//! Under the exclusive lease ([`LeaseScope::Group`]) the mount knows what the servers would answer, and no other client can see
//! whether a change has reached them. So creates, writes, renames and removals are *deferred*: the caller gets its answer at once, and the
//! servers get the changes a few milliseconds later in compound requests. Names and attributes come from the metadata cache ([`crate::cache::metadata`]).
//!
//! With several mounts the same holds for each object ([`crate::group::lease`], [`brickraft_vocabulary::leases`]): a right to read allows caching, and a
//! right to write allows deferring.
//!
//! - **Order.** The servers get the deferred changes of each object and directory in order. Any other request waits for the deferred changes to the same objects.
//! - **Other mounts.** A conflicting request waits until the lease is recalled ([`sync`]). After the exclusive lease or a failover, the
//!   primary is told which buckets have deferred changes, and keeps other mounts out of them until those have arrived.
//! - **Errors.** A change is deferred only if the servers should not refuse it: the name is free, the disk has room, and the same kind of
//!   change has succeeded in that directory. If it fails anyway, fsync and close report it ([`WriteErrors`]) and deferring pauses.
//! - **Outages and moves.** A change stays in the queue until a group has taken or refused it ([`redelivery`]), also after the unmount.
//! - **Loss.** If the mount's host crashes, the changes of the last moments ([`LINGER`] plus the time in transit) are lost, as on a local
//!   file system without fsync. An fsync waits for all changes that it covers.

mod acquire;
mod clock;
mod eligibility;
mod layouts;
mod predict;
mod queue;
mod quota;
mod redelivery;
mod requests;
mod resume;
mod room;
mod sender;
mod sync;
pub(crate) mod undelivered;

pub(crate) use clock::next_ctime;
pub(crate) use predict::single;
pub(crate) use queue::Needs;
pub(crate) use redelivery::Replayer;
pub(crate) use requests::last_outcome;
#[cfg(test)]
pub(crate) use {
    predict::plain,
    room::{AGE_MAX, Room},
};

use crate::cache::leases::ahead::LeaseAhead;
use crate::cache::leases::holdings::LeaseScope;
use crate::cache::leases::spare::SpareBuckets;
use crate::cache::leases::strides::Strides;
use crate::cache::metadata::MetadataCache;
use crate::cache::unsynced::Unsynced;
use crate::config::client_options::Behind;
use crate::group::lease::{LeaseClient, RENEW_INTERVAL, Renew, Renewal};
use brickraft_driver as driver;
use brickraft_driver::buffer::Buffer;
use brickraft_driver::sync::{Condvar, Mutex, MutexGuard};
use brickraft_vocabulary::caller::{Caller, User};
use brickraft_vocabulary::errseq::WriteErrors;
use brickraft_vocabulary::fop::{Fop, Gfid, PAYLOAD_BYTES_MAX, Reply, TimeSpec};
use brickraft_vocabulary::leases::DELIVERY;
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::volume::Through;
use clock::Clock;
use queue::Queue;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// How long a batch waits for more operations, unless a caller waits for it.
const LINGER: Duration = Duration::from_millis(3);
/// How often a waiting caller checks whether it was interrupted.
pub(crate) const INTERRUPT_POLL: Duration = Duration::from_millis(100);

/// How long a caller waits for the sender at a time. No signal interrupts one without a thread id, such as the library's, so it only has
/// to notice that the group's timeout is over.
fn poll_interval(caller: &Caller) -> Duration {
    if caller.thread() == 0 { 10 * INTERRUPT_POLL } else { INTERRUPT_POLL }
}

/// The write-back cache of one replica group, whose client is `V`.
pub(crate) struct WriteBack<V> {
    me: Weak<Self>,
    volume: V,
    options: Box<dyn Fn() -> Behind + Send + Sync>,
    state: Mutex<State>,
    room: room::Room,
    renewal: Arc<Renewal>,
    unsynced: Unsynced,
    replayer: OnceLock<Replayer>,
    /// Wakes the sender.
    work: Condvar,
    /// Operations have left the queue.
    done: Condvar,
}

/// What must change atomically against a recall: a change is checked against the leases, applied to the cache and queued in one step.
#[derive(Debug, Default)]
pub(crate) struct State {
    cache: MetadataCache,
    ahead: LeaseAhead,
    spare: SpareBuckets,
    strides: Strides,
    queue: Queue,
    clock: Clock,
    /// Callers that wait for deferred operations.
    waiting: usize,
    /// The sender will look at the queue within [`LINGER`], without being woken.
    is_lingering: bool,
    /// The errors of deferred changes, by file.
    errors: Arc<WriteErrors>,
    suspended_until: Option<Instant>,
    /// No change is deferred until then, because a snapshot is being taken. The cache stays in use.
    write_through_until: Option<Instant>,
    credits: quota::Credits,
    has_sender: bool,
    window: sender::SendWindow,
    /// The oldest operations of the queue are being replayed.
    is_replaying: bool,
    /// The group had been removed at the last replay, so it has executed no later request.
    is_removed: bool,
    /// Since when a replay has found that the servers refuse the volume.
    refused_since: Option<Instant>,
    /// The unmount has begun.
    is_draining: bool,
    is_closed: bool,
}

impl State {
    pub(crate) const fn cache(&self) -> &MetadataCache {
        &self.cache
    }

    pub(crate) const fn cache_mut(&mut self) -> &mut MetadataCache {
        &mut self.cache
    }

    pub(crate) const fn queue(&self) -> &Queue {
        &self.queue
    }

    /// Lets a read detect the changes that overlap it.
    pub(crate) const fn dirty_ranges(&mut self) -> &mut queue::DirtyRanges {
        &mut self.queue.ranges
    }

    /// Whether every request goes to the servers. Once the mount is closed there is no sender, and a wait for the queue would never end.
    fn is_bypassed(&self) -> bool {
        self.is_closed || self.is_draining || self.is_replaying || self.suspended_until.is_some_and(|from| driver::now() < from)
    }

    /// Empties the cache, and sends every request to the servers for a while.
    fn suspend(&mut self) {
        self.cache.forget();
        self.suspended_until = Some(driver::now() + DELIVERY);
    }
}

impl<V> WriteBack<V> {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic holds it")
    }

    pub(crate) fn client(&self) -> &V {
        &self.volume
    }

    /// Lets the background threads end.
    pub(crate) fn stop(&self) {
        self.state().is_closed = true;
        self.work.notify_all();
        self.renewal.stop();
    }

    pub(crate) fn options(&self) -> Behind {
        (self.options)()
    }
}

impl<V: LeaseClient> WriteBack<V> {
    pub(crate) fn new(volume: V, errors: Arc<WriteErrors>, options: Box<dyn Fn() -> Behind + Send + Sync>) -> Arc<Self> {
        let (unsynced, state) = (Unsynced::new(Arc::clone(&errors)), Mutex::new(State { errors, ..State::default() }));
        let (room, replayer, work, done) = Default::default();
        let this = Arc::<Self>::new_cyclic(|me| Self {
            me: me.clone(),
            volume,
            options,
            state,
            room,
            renewal: Renewal::new(me.clone()),
            unsynced,
            replayer,
            work,
            done,
        });
        this.volume.set_holder(Arc::<Self>::downgrade(&this));
        this
    }

    /// Whether the leases were used a short while ago.
    pub(crate) fn is_in_use(&self) -> bool {
        self.renewal.is_in_use()
    }

    /// The scope and expiry of the mount's leases.
    pub(crate) fn scope(&self) -> Option<LeaseScope> {
        self.volume.undisturbed().map(LeaseScope::Group).or_else(|| self.volume.leases().map(LeaseScope::Objects))
    }

    /// The same, unless they are about to expire or write-behind is off.
    pub(crate) fn usable_scope(&self) -> Option<LeaseScope> {
        self.scope().filter(|scope| !scope.is_expiring(driver::now()) && self.options().writes)
    }

    /// The locked state, if the cache may be used now.
    pub(crate) fn leased_state(&self) -> Option<MutexGuard<'_, State>> {
        let mut state = self.state();
        self.validate_cache(self.usable_scope()?, &mut state);
        (!state.is_bypassed()).then_some(state)
    }

    /// Drops what was cached under an earlier lease, or from another brick.
    fn validate_cache(&self, scope: LeaseScope, state: &mut State) {
        state.cache.validate(scope, self.volume.order_of(Gfid::ROOT));
        state.cache.has_session = self.volume.has_session();
    }

    /// Answers from the cache or defers a change, if the leases allow that. It may ask for quota credit first.
    pub(crate) fn answer(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Option<Vec<Outcome>> {
        self.answer_now(caller, steps, payload)
            .or_else(|| self.prepare_deferral(&caller.clone(), steps, payload.len()).then(|| self.answer_now(caller, steps, payload))?)
            .or_else(|| self.fetch_credit(&caller.clone(), steps, payload.len()).then(|| self.answer_now(caller, steps, payload))?)
    }

    /// Copies the data of a large write outside the lock, if it is likely to be deferred. Smaller writes are usually appended to the
    /// previous one, so they would be copied twice.
    fn copy_ahead(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Option<Buffer> {
        let is_large = payload.len() > PAYLOAD_BYTES_MAX / 2 && self.room.is_ample();
        let (fop, ..) = single(steps).filter(|(_, through, _)| is_large && *through == Through::default())?;
        let is_likely = self.leased_state()?.may_defer_write(caller, fop, payload.len());
        is_likely.then(|| Buffer::concat(&[payload]))
    }

    fn answer_now(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Option<Vec<Outcome>> {
        let copy = self.copy_ahead(caller, steps, payload);
        let mut state = self.wait_for_room(caller, steps, payload.len());
        let scope = self.usable_scope()?;
        self.validate_cache(scope, &mut state);
        self.note_use(&mut state);
        let writes_through = state.write_through_until.is_some_and(|until| driver::now() < until);
        if state.is_bypassed() || (writes_through && steps.iter().filter_map(Step::fop).any(|fop| fop.effects().is_change())) {
            return None;
        }
        if let Some(change) = eligibility::change_of(steps) {
            (!state.is_open_claim(caller, change) && self.volume.may_defer(&state.buckets_of(change))).then(|| self.room.note_use())?;
        }
        let project = if self.volume.has_projects() { state.spend_credit(steps, payload.len()).ok()? } else { None };
        let was_empty = state.queue.is_empty();
        let outcomes = match scope {
            LeaseScope::Objects(_) => {
                // The copy collects the answer's validity under the exclusive lease, which is none.
                let outcomes = state.answer(&caller.clone(), steps, payload, copy, scope, &self.room)?;
                self.set_validity(caller, &mut state, Some(scope), steps, &outcomes);
                outcomes
            }
            LeaseScope::Group(_) => state.answer(caller, steps, payload, copy, scope, &self.room)?,
        };
        if let Some(change) = steps.last().and_then(Step::fop).filter(|fop| fop.effects().is_change()) {
            state.ahead.deferred(change);
            if let (&Fop::Write { gfid, offset }, LeaseScope::Objects(_)) = (change, scope) {
                state.strides.note(gfid, offset, payload.len());
            }
            self.volume.stats().deferred();
        }
        if let (Some(project), Some(Ok((Reply::Attr(new), _)))) = (project, outcomes.last()) {
            state.cache.learn_project(new.gfid, project);
        }
        if state.waiting > 0 && matches!(single(steps), Some((Fop::Release { .. }, ..))) {
            // It may have taken back what they wait for.
            self.done.notify_all();
        }
        if (was_empty && !state.queue.is_empty() && !state.is_lingering) || state.queue.is_full() {
            self.work.notify_one();
        }
        Some(outcomes)
    }

    /// Tells a caller how long it may keep answers that were given without the exclusive lease.
    fn set_validity(&self, caller: &Caller, state: &mut State, scope: Option<LeaseScope>, steps: &[Step], outcomes: &[Outcome]) {
        let Some(LeaseScope::Objects(leases)) = scope.filter(|_| self.volume.has_upper_cache() && !state.is_bypassed()) else {
            return caller.answered_under(None);
        };
        for (fop, outcome) in steps.iter().zip(outcomes).filter_map(|(step, outcome)| Some((step.fop()?, outcome))) {
            state.cache.set_validity(caller, fop, outcome, leases.until);
        }
    }

    pub(crate) fn is_interrupted(&self, caller: &Caller) -> bool {
        caller.is_interrupted(self.volume.is_stalled())
    }

    /// Back-pressure: blocks a writer while the queue is full.
    fn wait_for_room(&self, caller: &Caller, steps: &[Step], bytes: usize) -> MutexGuard<'_, State> {
        let mut state = self.state();
        let looks = |fop: &Fop| {
            matches!(fop, Fop::Lookup { .. } | Fop::GetAttr { .. } | Fop::Read { .. } | Fop::ReadDir { .. } | Fop::Fsync { .. })
        };
        if steps.last().and_then(Step::fop).is_none_or(looks) {
            return state;
        }
        // Without a lease a large write has to wait for the earlier ones anyway. If a late renewal arrives first, the stream goes on.
        let must_wait = |state: &State| match self.usable_scope() {
            Some(_) if !state.queue.has_room(bytes) => true,
            Some(_) if self.room.is_ample() => false,
            _ => state.queue.is_full() && caller.limit(|| false).is_none() && state.queue.blocks(&Needs::of(steps)),
        };
        while caller.may_wait() && !state.is_replaying && must_wait(&state) && !self.is_interrupted(caller) {
            (state, _) = self.done.wait_timeout(state, poll_interval(caller)).expect("no panic holds it");
        }
        state
    }

    /// A file was opened once too often.
    pub(crate) fn cancel_open(&self, caller: &Caller, gfid: Gfid) {
        let mut state = self.state();
        if !state.queue.take_back_open(gfid) {
            state.defer(caller, Fop::Release { gfid }, &[], TimeSpec::default(), 0);
            self.wake_sender(&mut state);
        } else if state.waiting > 0 {
            self.done.notify_all();
        }
    }

    /// Closes files in the background.
    pub(crate) fn release(&self, caller: &Caller, files: impl Iterator<Item = Gfid>) {
        let mut state = self.state();
        files.for_each(|gfid| state.defer(caller, Fop::Release { gfid }, &[], TimeSpec::default(), 0));
        self.wake_sender(&mut state);
    }

    /// Returns when the request was sent.
    pub(crate) fn measure_room(&self, caller: &Caller) -> Instant {
        let (asked, used) = (driver::now(), self.room.used());
        let free = match self.volume.call_as(caller, &Fop::StatFs, &[]) {
            Ok((Reply::StatFs(free), _)) => Some(free),
            _ => None,
        };
        self.room.measure(free, asked, used);
        asked
    }
}

impl<V: LeaseClient> Renew for WriteBack<V> {
    /// The request measures the free space too.
    fn renew(&self) -> Instant {
        // The volume was upgraded meanwhile.
        if self.volume.has_session() {
            return driver::now() + RENEW_INTERVAL;
        }
        let recent = self.room.measured().filter(|measured| driver::since(*measured) < RENEW_INTERVAL);
        recent.unwrap_or_else(|| self.measure_room(&Caller::new(0, User::default()))) + RENEW_INTERVAL
    }

    fn try_idle(&self) -> bool {
        !self.state().queue.has_changes()
    }
}
