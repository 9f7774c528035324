//! Write-behind: a mount that holds a lease need not wait for the servers.
//!
//! Under the exclusive lease ([`Translator::undisturbed`]) the mount knows what the servers would answer, and no other client can see
//! whether a change has reached them. So creates, writes, renames and removals are *deferred*: the caller gets its answer at once, and the
//! servers get the changes a few milliseconds later in compound requests. Names and attributes come from the metadata cache ([`cache`]).
//!
//! With several mounts the same holds for each object ([`holdings`], [`brickraft_vocabulary::leases`]): a right to read allows caching, and a
//! right to write allows deferring.
//!
//! - **Order.** The servers get deferred changes in order. Any other request waits for the deferred changes to the same objects.
//! - **Other mounts.** A new mount is admitted when the exclusive lease has expired, and the holder stops deferring shortly before that. A
//!   conflicting request waits until the lease is recalled ([`LeaseHolder::recall`]). A new primary is told which buckets have
//!   deferred changes, and keeps other mounts out of them until those have arrived.
//! - **Errors.** A change is deferred only if the servers should not refuse it: the name is free, the disk has room, and the same kind of
//!   change has succeeded in that directory. If it fails anyway, fsync and close report it ([`WriteErrors`]) and deferring pauses.
//! - **Outages and moves.** A change stays in the queue until a group has taken or refused it ([`redelivery`]), also after the unmount.
//! - **Loss.** If the mount's host crashes, the changes of the last moments ([`LINGER`] plus the time in transit) are lost, as on a local
//!   file system without fsync. An fsync waits for all changes that it covers.

mod cache;
mod clock;
mod direct_reads;
mod foresee;
mod holdings;
mod layouts;
mod lease_ahead;
mod prefetch;
mod queue;
mod quick_read;
mod quota;
mod readdir_ahead;
mod redelivery;
mod resume;
mod room;
mod sender;
#[cfg(test)]
mod shared_tests;
mod shown;
mod spare;
mod sync;
#[cfg(test)]
mod tests;

use crate::about::is_change;
use crate::leases::{LeaseClient, LeaseHolder};
use crate::unsynced::Unsynced;
use brickraft_driver as driver;
use brickraft_driver::collections::HashMap;
use brickraft_driver::mutation::Mutation;
use brickraft_driver::sync::{Condvar, Mutex, MutexGuard};
use brickraft_vocabulary::caller::{Alone, Caller};
use brickraft_vocabulary::errseq::WriteErrors;
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, Gfid, LockHow, Reply, TimeSpec};
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::leases::{LeaseReply, LeaseRequest, Parts, Recall, Rights};
use brickraft_vocabulary::listing::{Order, PAGE_BYTES};
use brickraft_vocabulary::locks::Lock;
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::stripe::{HEAD_BYTES_MIN, StripeOp, is_chunk};
use brickraft_vocabulary::translator::{PendingRead, Translator};
use brickraft_vocabulary::volume::{Locked, Through};
use bytes::Bytes;
use cache::{MetadataCache, Sure};
use clock::Clock;
use foresee::single;
use holdings::Basis;
use queue::{Needs, Queue};
use room::Room;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// More may come that goes with the same request, unless somebody waits.
const LINGER: Duration = Duration::from_millis(3);
/// Nothing is deferred so shortly before this mount may not be alone any more.
const MARGIN: Duration = Duration::from_millis(300);
/// The same before it may not count on its leases any more.
const LEASE_MARGIN: Duration = Duration::from_millis(50);
/// A mount that is used asks the servers for something at least so often, so that it goes on being alone.
const RENEW: Duration = Duration::from_millis(150);
/// It does so for so long after it was used.
const USED: Duration = Duration::from_secs(5);
/// After a refusal nothing is deferred for so long.
const DISTRUST: Duration = Duration::from_secs(10);
/// A recall is answered within this time, if only with "not yet".
const RECALL_WAIT_MAX: Duration = Duration::from_secs(1);
/// How often a waiting caller checks whether it was interrupted.
const LOOK_AGAIN: Duration = Duration::from_millis(100);
/// A write of this size is taken for the start of a large file.
const STREAM_WRITE_BYTES_MIN: usize = 128 << 10;

/// What the volume's options allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Behind {
    /// Changes may be deferred.
    pub(crate) writes: bool,
    /// close(2) need not wait for deferred changes.
    pub(crate) flushes: bool,
    /// Small files are fetched before they are read.
    pub(crate) fetches: bool,
    /// A copy on this host is read from.
    pub(crate) nearby: bool,
    /// Bricks on other hosts are read directly, and so is the primary.
    pub(crate) direct: bool,
}

/// See the module's text. `V` is the client of one replica group.
pub(super) struct WriteBehind<V: Translator>(Arc<Shared<V>>);

struct Shared<V> {
    me: Weak<Self>,
    volume: V,
    options: Box<dyn Fn() -> Behind + Send + Sync>,
    state: Mutex<State>,
    unsynced: Unsynced,
    replayer: OnceLock<redelivery::Replayer>,
    /// There is something to send, or somebody waits for it.
    work: Condvar,
    /// Something was done.
    done: Condvar,
    /// The mount was closed.
    renewal: Condvar,
    /// A prefetch has ended, or there is room for more.
    prefetch: Condvar,
}

#[derive(Debug, Default)]
struct State {
    cache: MetadataCache,
    ahead: lease_ahead::LeaseAhead,
    spare: spare::SpareBuckets,
    queue: Queue,
    fetched: quick_read::Fetched,
    reads_in_flight: HashMap<(BrickId, Gfid), usize>,
    clock: Clock,
    /// How many wait for something that was deferred.
    waiting: usize,
    /// The sender will look at the queue within [`LINGER`], without being woken.
    is_lingering: bool,
    /// Why what was deferred for a file was not done.
    errors: Arc<WriteErrors>,
    trusted: Option<Instant>,
    room: Room,
    credits: quota::Credits,
    used: Option<Instant>,
    /// Whether the sender runs, and the thread that renews the leases.
    running: [bool; 2],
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

impl<V: LeaseClient> WriteBehind<V> {
    #[cfg(test)]
    pub(super) fn new(volume: V, options: impl Fn() -> Behind + Send + Sync + 'static) -> Self {
        Self::with_errors(volume, Arc::default(), options)
    }

    /// `errors` are those of the whole mount.
    pub(super) fn with_errors(volume: V, errors: Arc<WriteErrors>, options: impl Fn() -> Behind + Send + Sync + 'static) -> Self {
        let (unsynced, state) = (Unsynced::new(Arc::clone(&errors)), Mutex::new(State { errors, ..State::default() }));
        let (work, done, renewal, prefetch) = Default::default();
        let shared = Arc::new_cyclic(|me| Shared {
            me: me.clone(),
            volume,
            options: Box::new(options),
            state,
            unsynced,
            replayer: OnceLock::new(),
            work,
            done,
            renewal,
            prefetch,
        });
        shared.volume.set_holder(Arc::<Shared<V>>::downgrade(&shared));
        Self(shared)
    }

    pub(super) fn client(&self) -> &V {
        &self.0.volume
    }

    /// See [`Unsynced::tend`].
    pub(super) fn tend_unsynced(&self) {
        self.0.unsynced.tend(&self.0.volume, driver::now());
    }
}

impl<V: Translator> Drop for WriteBehind<V> {
    fn drop(&mut self) {
        self.0.stop();
    }
}

impl<V> Shared<V> {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic holds it")
    }

    /// Lets the background threads end.
    fn stop(&self) {
        self.state().is_closed = true;
        self.work.notify_all();
        self.renewal.notify_all();
        self.prefetch.notify_all();
    }
}

impl<V: LeaseClient> LeaseHolder for Shared<V> {
    fn recall(&self, buckets: &[Bucket], objects: &[Recall]) -> bool {
        let mut state = self.state();
        if !Mutation::KeepCacheAfterRecall.is_on() {
            buckets.iter().for_each(|bucket| state.cache.recall_bucket(*bucket));
            objects.iter().for_each(|recall| state.cache.recall(recall.gfid, &recall.rights));
        }
        let gfids = objects.iter().map(|recall| recall.gfid);
        let needs = if objects.is_empty() { Needs::buckets(buckets) } else { Needs::objects(gfids.clone().collect()) };
        if !state.queue.holds_up(&needs) || Mutation::AnswerRecallEarly.is_on() {
            return true;
        }
        // Writes to the ranges that the mount keeps would prolong the wait, so they pause.
        let pauses =
            usize::from(gfids.into_iter().any(|gfid| state.cache.leases().has(gfid, &Rights::new(Parts::NONE, Parts::ATTRIBUTES))));
        state.queue.starving += pauses;
        drop(state);
        let settled = self.settled(&Caller::process(), &needs, Some(driver::now() + RECALL_WAIT_MAX));
        let mut state = settled.unwrap_or_else(|_| self.state());
        state.queue.starving -= pauses;
        self.done.notify_all();
        !state.queue.holds_up(&needs)
    }

    fn unconfirmed(&self) -> Vec<Bucket> {
        self.state().queue.unconfirmed()
    }
}

impl<V: LeaseClient> Shared<V> {
    /// What this mount counts on.
    fn basis(&self) -> Option<Basis> {
        self.volume.undisturbed().map(Basis::Alone).or_else(|| self.volume.leases().map(Basis::Leases))
    }

    /// The same, if it goes on for long enough.
    fn lasting(&self) -> Option<Basis> {
        self.basis().filter(|basis| {
            let margin = if matches!(basis, Basis::Alone(_)) { MARGIN } else { LEASE_MARGIN };
            driver::now() + margin < basis.time().until && (self.options)().writes
        })
    }

    /// What is known, if it can be believed now.
    fn believed(&self) -> Option<MutexGuard<'_, State>> {
        let mut state = self.state();
        self.count_on(self.lasting()?, &mut state);
        (!state.is_bypassed()).then_some(state)
    }

    /// Forgets what was known on another basis, or from another brick.
    fn count_on(&self, basis: Basis, state: &mut State) {
        state.cache.keep(basis, self.volume.order_of(Gfid::ROOT));
    }

    /// Answers a request without the servers, if that can be done.
    fn answer(self: &Arc<Self>, caller: &Caller, steps: &[Step], payload: &[u8]) -> Option<Vec<Outcome>> {
        // The answer comes from the cache either way, so the requests that fill it must not shorten its validity: they get a copy.
        let attempt = || {
            self.answer_now(caller, steps, payload)
                .or_else(|| self.fetch_credit(&caller.clone(), steps, payload.len()).then(|| self.answer_now(caller, steps, payload))?)
        };
        let (outcomes, stats) = (attempt(), self.volume.stats());
        match (steps.iter().filter_map(Step::fop).any(is_change), &outcomes) {
            (false, Some(_)) => stats.cache_hit(),
            (false, None) if caller.may_wait() => stats.cache_miss(),
            _ => {}
        }
        outcomes.or_else(|| self.explore(&caller.clone(), steps).then(attempt)?)
    }

    fn answer_now(self: &Arc<Self>, caller: &Caller, steps: &[Step], payload: &[u8]) -> Option<Vec<Outcome>> {
        let mut state = self.wait_for_room(caller, steps, payload.len());
        let basis = self.lasting()?;
        self.count_on(basis, &mut state);
        self.note_use(&mut state);
        if state.is_bypassed() {
            return None;
        }
        let project = if self.volume.has_projects() { state.spend_credit(steps, payload.len()).ok()? } else { None };
        let was_empty = state.queue.is_empty();
        let outcomes = match basis {
            Basis::Leases(_) => {
                // The copy collects the answer's validity under the exclusive lease, which is none.
                let outcomes = state.answer(&caller.clone(), steps, payload, basis)?;
                self.set_validity(caller, &mut state, Some(basis), steps, &outcomes);
                outcomes
            }
            Basis::Alone(_) => state.answer(caller, steps, payload, basis)?,
        };
        if let Some(change) = steps.last().and_then(Step::fop).filter(|fop| is_change(fop)) {
            state.ahead.deferred(change);
            self.volume.stats().deferred();
        }
        if let (Some(project), Some(Ok((Reply::Attr(new), _)))) = (project, outcomes.last()) {
            state.cache.learn_project(new.gfid, project);
        }
        if state.waiting > 0 && matches!(single(steps), Some((Fop::Release { .. }, ..))) {
            // It may have taken back what they wait for.
            self.done.notify_all();
        }
        if state.fetched.resumes_scan() {
            self.prefetch.notify_all();
        }
        if (was_empty && !state.queue.is_empty() && !state.is_lingering) || state.queue.is_full() {
            self.work.notify_one();
        }
        Some(outcomes)
    }

    /// Tells a caller how long it may keep answers that were given without the exclusive lease.
    fn set_validity(&self, caller: &Caller, state: &mut State, basis: Option<Basis>, steps: &[Step], outcomes: &[Outcome]) {
        let Some(Basis::Leases(leases)) = basis.filter(|_| self.volume.has_upper_cache() && !state.is_bypassed()) else {
            return caller.answered_under(None);
        };
        for (fop, outcome) in steps.iter().zip(outcomes).filter_map(|(step, outcome)| Some((step.fop()?, outcome))) {
            state.cache.set_validity(caller, fop, outcome, leases.until);
        }
    }

    fn is_interrupted(&self, caller: &Caller) -> bool {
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
        let must_wait = |state: &State| match self.lasting() {
            Some(_) if !state.queue.has_room(bytes) => true,
            Some(_) if state.room.is_ample() => false,
            _ => state.queue.is_full() && caller.limit(|| false).is_none() && state.queue.holds_up(&Needs::of(steps)),
        };
        while caller.may_wait() && !state.is_replaying && must_wait(&state) && !self.is_interrupted(caller) {
            (state, _) = self.done.wait_timeout(state, LOOK_AGAIN).expect("no panic holds it");
        }
        state
    }

    /// Asks the servers for what this request and the next ones need: a directory in which files are made one after the other, an extended
    /// attribute of all files of a listing.
    fn explore(self: &Arc<Self>, caller: &Caller, steps: &[Step]) -> bool {
        if !caller.may_wait() {
            return false;
        }
        // Who only removes and renames is not told the servers' time otherwise, and nothing is deferred without it.
        if let Some(gfid) = self.believed().and_then(|state| state.clock.question()) {
            return self.ask(caller, &[Step::plain(Fop::GetAttr { gfid })], &[], &[]).is_ok();
        }
        match single(steps) {
            Some((fop @ Fop::MkDir { .. }, ..)) if self.lease_spare_buckets(caller, fop) => return true,
            Some((query @ (Fop::Lookup { .. } | Fop::GetAttr { .. } | Fop::ReadDir { .. }), ..)) if self.list_ahead(caller, query) => {
                return true;
            }
            _ => {}
        }
        if let [Step::Do { fop: open @ Fop::Open { .. }, .. }, _] = steps {
            return self.fetch_at_open(caller, open);
        }
        let parent = match single(steps) {
            Some((Fop::Create { parent, .. } | Fop::MkDir { parent, .. } | Fop::Symlink { parent, .. }, ..)) => parent,
            Some((Fop::Unlink { parent, .. } | Fop::RmDir { parent, .. } | Fop::Rename { parent, .. }, ..))
                if matches!(self.lasting(), Some(Basis::Leases(_))) =>
            {
                parent
            }
            Some((Fop::Read { gfid, .. }, ..)) if is_chunk(*gfid) => return self.lease_chunk(caller, *gfid),
            Some((Fop::Read { gfid, offset: 0, .. }, ..)) => return self.fetch_around(caller, *gfid),
            Some((fop @ (Fop::Write { gfid, .. } | Fop::Append { gfid }), through, _)) if through == Through::default() => {
                return self.prepare_write(caller, *gfid, fop, steps.iter().map(Step::bytes).sum());
            }
            Some((Fop::GetXattr { gfid, name }, ..)) if self.lasting().is_some() => {
                let questions = self.state().cache.questions_ahead(*gfid, name);
                let Some(Ok(outcomes)) = (questions.len() > 1).then(|| self.ask(caller, &questions, &[], &[])) else { return false };
                // Where there are some, each is asked for by itself.
                if outcomes.iter().any(Result::is_ok) {
                    self.state().cache.forget_listing();
                }
                return true;
            }
            Some((Fop::Lookup { parent, .. }, ..)) if self.lasting().is_some() => {
                let Some(cookie) = self.state().cache.next_page(*parent) else { return false };
                let question = [Step::plain(Fop::ReadDir { gfid: *parent, cookie, bytes: PAGE_BYTES, plus: true })];
                return self.ask(caller, &question, &[], &[]).is_ok();
            }
            _ => return false,
        };
        let is_writable = |state: &State| state.cache.leases().has(*parent, &Rights::exclusive(Parts::CONTENT));
        let is_due = self.believed().is_some_and(|mut state| is_writable(&state) && state.cache.is_busy(*parent));
        is_due && self.ask(caller, &MetadataCache::questions(*parent, PAGE_BYTES), &[], &[]).is_ok()
    }

    /// Asks for a file's layout if only that is missing to defer a write. A small write earns its lease, but a stream asks for it first,
    /// so that its start is deferred too.
    fn prepare_write(&self, caller: &Caller, gfid: Gfid, fop: &Fop, len: usize) -> bool {
        let Some(mut state) = self.believed() else { return false };
        let (offset, is_stream) = (if let Fop::Write { offset, .. } = *fop { Some(offset) } else { None }, len >= STREAM_WRITE_BYTES_MIN);
        let missing = state.cache.missing_rights(caller, fop, len);
        // A stream will need the layout. Later the question would have to wait for its deferred writes.
        let reach = len + if is_stream { HEAD_BYTES_MIN as usize } else { 0 };
        let lacks_layout =
            state.cache.attr(gfid, Sure::Permissions).is_some_and(|attr| state.misses_extents(attr, offset, reach).is_none());
        let is_due = if missing.is_empty() { lacks_layout } else { is_stream && state.ahead.miss(gfid) };
        drop(state);
        is_due && self.ask(&caller.clone().using_range(0..0), &[Step::plain(StripeOp::Get.on(gfid))], &[], &missing).is_ok()
    }

    /// Asks for the rights that a lock delegation needs, if no other mount uses the file.
    fn lease_for_locks(&self, caller: &Caller, gfid: Gfid) {
        let Some(mut state) = self.believed().filter(|state| !gfid.is_per_group() && !state.cache.leases().has(gfid, &unshared())) else {
            return;
        };
        if state.ahead.miss(gfid) {
            drop(state);
            let _ = self.ask(caller, &[Step::plain(Fop::GetAttr { gfid })], &[], &[(gfid, unshared())]);
        }
    }

    /// Direct reads need a lease and attributes. Other files get those when they are looked up and opened.
    fn lease_chunk(&self, caller: &Caller, gfid: Gfid) -> bool {
        // The group may not have been used for a while. This request renews the mount's leases.
        if self.lasting().is_none() && (self.options)().writes {
            let _ = self.volume.call_as(caller, &Fop::StatFs, &[]);
        }
        let is_due = self.believed().is_some_and(|mut state| state.cache.attr(gfid, Sure::Roughly).is_none() && state.ahead.miss(gfid));
        is_due && self.ask(caller, &[Step::plain(Fop::GetAttr { gfid })], &[], &[]).is_ok()
    }

    /// Asks for leases in buckets for new directories, if `mkdir` needs one.
    fn lease_spare_buckets(&self, caller: &Caller, mkdir: &Fop) -> bool {
        let needs_one = |state: &State| mkdir.creates().is_some_and(|(parent, new)| state.needs_spare_bucket(parent, new));
        let needy = self.believed().filter(|state| needs_one(state) && state.cache.missing_rights(caller, mkdir, 0).is_empty());
        let buckets = needy.map(|mut state| state.spare.wanted()).unwrap_or_default();
        let wanted: Vec<_> = buckets.into_iter().map(|bucket| (spare::placeholder(bucket), Rights::read(Parts::PERMISSIONS))).collect();
        // The step is there because a request needs an operation. This one waits neither for deferred changes nor for another brick.
        if wanted.is_empty() || self.ask(caller, &[Step::plain(Fop::GetAttr { gfid: Gfid::FAR })], &[], &wanted).is_err() {
            return false;
        }
        let State { spare, cache, .. } = &mut *self.state();
        spare.add(wanted.iter().filter(|(gfid, rights)| cache.leases().has(*gfid, rights)).map(|(gfid, _)| gfid.bucket()));
        true
    }

    /// The lease request to send with `steps`, unless they have no use for one.
    fn lease_request(&self, caller: &Caller, state: &mut State, steps: &[Step], wanted: &[(Gfid, Rights)]) -> Option<LeaseRequest> {
        let needs_none = |step: &Step| match step.fop() {
            Some(&Fop::Read { gfid, offset, len }) if !step.is_late() => {
                state.cache.leases().reads(gfid, &Parts::bytes(offset..offset.saturating_add(len.into())))
            }
            Some(Fop::StatFs | Fop::Release { .. } | Fop::Fsync { .. } | Fop::Lock { .. } | Fop::KeepLocks { .. }) => true,
            _ => step.is_late(),
        };
        if !self.volume.has_split_leases()
            || self.volume.undisturbed().is_some()
            || !(self.options)().writes
            || steps.iter().all(needs_none)
        {
            return None;
        }
        let mut request = LeaseRequest::wanting(wanted.to_vec());
        match single(steps) {
            Some((Fop::Stripe { .. }, through, _)) if through.fence != UNCACHED => request.range = caller.range(),
            Some((fop, through, _)) if is_change(fop) && through == Through::default() && !state.is_bypassed() => {
                request.wanted = state.ahead.wanted(&state.cache, fop, state.cache.missing_rights(caller, fop, 0));
            }
            // Only a change is a reason to take leases from other mounts.
            _ => request.is_optional = true,
        }
        Some(request)
    }

    /// One request without leases.
    fn request(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        self.unsynced.track(caller, &self.volume, steps, payload, || match steps {
            [Step::Do { fop, through, .. }] => vec![self.volume.call_through_as(caller, fop, payload, *through)],
            _ => self.volume.compound_as(caller, steps, payload),
        })
    }

    /// One request with leases. It leaves the caller's validity alone.
    fn request_leases(&self, caller: &Caller, steps: &[Step], payload: &[u8], leases: &LeaseRequest) -> (Vec<Outcome>, Option<LeaseReply>) {
        let mut reply = None;
        let send = || self.volume.compound_with_leases(&caller.clone(), steps, payload, (leases, &mut reply));
        let outcomes = self.unsynced.track(caller, &self.volume, steps, payload, send);
        if let Some((gfid, host, time)) = reply.as_ref().and_then(|reply| reply.waited.as_ref()) {
            self.volume.stats().waited(*gfid, host, *time);
        }
        (outcomes, reply)
    }

    /// Asks the servers, once they have done what was deferred before. `wanted` are leases beyond those that come with the reply.
    fn ask(&self, caller: &Caller, steps: &[Step], payload: &[u8], wanted: &[(Gfid, Rights)]) -> Result<Vec<Outcome>, Errno> {
        caller.waits()?;
        self.ask_now(caller, self.settled(caller, &Needs::of(steps), None)?, steps, payload, wanted)
    }

    /// The same for a request that need not wait. `state` is still locked, so nothing was deferred since that was found.
    fn ask_now(
        &self,
        caller: &Caller,
        mut state: MutexGuard<'_, State>,
        steps: &[Step],
        payload: &[u8],
        wanted: &[(Gfid, Rights)],
    ) -> Result<Vec<Outcome>, Errno> {
        self.basis().inspect(|basis| self.count_on(*basis, &mut state));
        let leases = self.lease_request(caller, &mut state, steps, wanted);
        let (begun, confirmed) = (state.cache.begin(steps), state.queue.confirmed());
        drop(state);
        let asked = clock::here();
        let (mut outcomes, reply) = match &leases {
            Some(leases) => self.request_leases(caller, steps, payload, leases),
            None => (self.request(caller, steps, payload), None),
        };
        let mut state = self.state();
        state.clock.hear(steps, &outcomes, asked);
        steps.iter().filter_map(|step| Some((step.fop()?, step.bytes()))).for_each(|(fop, bytes)| state.room.charge(fop, bytes));
        let shown = Needs::shown(steps, &outcomes);
        if state.queue.changed_since(confirmed, &shown) && !Mutation::TrustOvertakenReply.is_on() {
            drop(state);
            self.settle(caller, &shown)?;
            let mut outcomes = self.request(caller, steps, payload);
            self.state().cache.show_all(&mut outcomes);
            return Ok(outcomes);
        }
        let basis = self.basis();
        match basis {
            Some(basis) => {
                self.count_on(basis, &mut state);
                let now = (!self.volume.no_atime().files).then(|| state.clock.roughly());
                state.cache.take_leases(steps, &begun, reply.as_ref());
                state.cache.check_pages(steps, caller.range(), &begun);
                state.cache.end(steps, &outcomes, begun, now);
            }
            // Whatever somebody else has learnt meanwhile may have been before this change.
            None => state.cache.abandon(&begun),
        }
        state.cache.show_all(&mut outcomes);
        if leases.is_some() {
            self.set_validity(caller, &mut state, basis, steps, &outcomes);
        }
        // The volume's options may have changed: who may use it, and how.
        if outcomes.iter().any(|outcome| matches!(outcome, Err(Errno::EROFS | Errno::EACCES))) {
            state.distrust();
        }
        Ok(outcomes)
    }

    /// Why something that was deferred for a file was not done; once.
    fn failure(&self, gfid: Gfid) -> Result<(), Errno> {
        self.state().errors.take(gfid)
    }

    /// Executes the fsync that `steps` consist of. It leaves the errors of earlier changes to be taken.
    fn fsync(&self, caller: &Caller, (gfid, data_only): (Gfid, bool), steps: &[Step]) -> Outcome {
        caller.waits()?;
        let asked = self.state().cache.now();
        if !self.sync_with_changes(caller, gfid, &Fop::Fsync { gfid, data_only })? {
            self.ask(caller, steps, &[], &[]).and_then(last_outcome)?;
        }
        if let Some(mut state) = self.believed().filter(|_| !data_only) {
            state.cache.learn_synced(gfid, asked);
        }
        Ok((Reply::Done, Bytes::new()))
    }

    /// Syncs an object in the same request as what was deferred for it. False: the servers must be asked, or asked again.
    fn sync_with_changes(&self, caller: &Caller, gfid: Gfid, fop: &Fop) -> Result<bool, Errno> {
        let needs = Needs::object(gfid);
        {
            let Some(mut state) = self.believed() else { return Ok(false) };
            // What is deferred must not have to wait for another mount's lease: that one may wait for ours.
            if !state.queue.holds_up(&needs) || !state.queue.has_room(0) || !state.cache.leases().has(gfid, &unshared()) {
                return Ok(false);
            }
            // A batch with an fsync is sent alone, which would interrupt the streams of other files.
            if state.queue.is_streaming() {
                return Ok(false);
            }
            state.defer(caller, fop.clone(), &[], TimeSpec::default(), 0);
        }
        self.settle(caller, &needs)?;
        // A failure of any deferred operation has that effect.
        Ok(!self.state().is_bypassed())
    }

    /// Waits for what was deferred, as far as `needs` goes.
    fn settle(&self, caller: &Caller, needs: &Needs) -> Result<(), Errno> {
        self.settled(caller, needs, None).map(drop)
    }

    /// The same, until then at most.
    fn settled(&self, caller: &Caller, needs: &Needs, until: Option<Instant>) -> Result<MutexGuard<'_, State>, Errno> {
        let mut state = self.state();
        if !state.queue.holds_up(needs) {
            return Ok(state);
        }
        caller.waits()?;
        state.waiting += 1;
        self.wake_sender(&mut state);
        let (mut killed, limit) = (false, caller.limit(|| self.volume.is_stalled()).map(|limit| driver::now() + limit));
        let (began, earlier, mut is_starving) = (driver::now(), state.queue.changes(), false);
        while state.queue.holds_up(needs) && !killed && until.or(limit).is_none_or(|until| driver::now() < until) {
            if state.is_replaying && self.volume.has_timed_out(driver::since(began)) {
                break;
            }
            if !is_starving && state.queue.confirmed() > earlier && driver::since(began) >= LOOK_AGAIN {
                (is_starving, state.queue.starving) = (true, state.queue.starving + 1);
            }
            let (next, waited) = self.done.wait_timeout(state, LOOK_AGAIN).expect("no panic holds it");
            state = next;
            killed = waited.timed_out() && self.is_interrupted(caller);
        }
        state.waiting -= 1;
        if is_starving {
            state.queue.starving -= 1;
            self.done.notify_all();
        }
        match () {
            () if killed => Err(Errno::EINTR),
            () if until.is_none() && state.queue.holds_up(needs) => Err(Errno::ENOTCONN),
            () => Ok(state),
        }
    }
}

/// A mount has these rights on a file only while no other mount reads, writes or locks it.
const fn unshared() -> Rights {
    Rights::new(Parts::STAT, Parts::ATTRIBUTES)
}

fn last_outcome(mut outcomes: Vec<Outcome>) -> Outcome {
    outcomes.pop().unwrap_or(Err(Errno::EIO))
}

impl<V: LeaseClient> Translator for WriteBehind<V> {
    fn call_through_as(&self, caller: &Caller, fop: &Fop, payload: &[u8], through: Through) -> Outcome {
        let steps = [Step::Do { fop: fop.clone(), through, bytes: u32::try_from(payload.len()).map_err(|_| Errno::EINVAL)? }];
        let outcome = match (self.0.answer(caller, &steps, payload), fop) {
            (Some(outcomes), _) => last_outcome(outcomes),
            (None, Fop::Read { gfid, offset, len }) if through == Through::default() => self.0.read(caller, (*gfid, *offset, *len)),
            (None, &Fop::Fsync { gfid, data_only }) => self.0.fsync(caller, (gfid, data_only), &steps),
            (None, _) => self.0.ask(caller, &steps, payload, &[]).and_then(last_outcome),
        };
        // The object may be missing because its creation failed or was lost.
        if let (Fop::Fsync { gfid, .. }, Ok(_) | Err(Errno::ENOENT)) = (fop, &outcome) {
            self.0.failure(*gfid)?;
        }
        outcome
    }

    fn compound_as(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        if let [Step::Do { fop: Fop::Fsync { gfid, data_only }, through, .. }] = *steps
            && through == Through::default()
        {
            return vec![self.0.fsync(caller, (gfid, data_only), steps)];
        }
        self.0.answer(caller, steps, payload).unwrap_or_else(|| self.0.ask(caller, steps, payload, &[]).unwrap_or_else(|e| vec![Err(e)]))
    }

    fn submit_read(&self, caller: &Caller, gfid: Gfid, offset: u64, read: Box<dyn PendingRead>) {
        self.0.submit_read(caller, gfid, offset, read);
    }

    fn has_projects(&self) -> bool {
        self.0.volume.has_projects()
    }

    fn has_locks(&self) -> bool {
        self.0.volume.has_locks()
    }

    fn lock_as(&self, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        self.0.settle(caller, &Needs::all())?;
        // A non-blocking caller can use a delegation, but not ask for the lease that it needs.
        if caller.may_wait() {
            self.0.lease_for_locks(caller, gfid);
        }
        let unshared = self.0.believed().is_some_and(|mut state| {
            self.0.note_use(&mut state);
            state.cache.leases().has(gfid, &unshared()).then(|| state.ahead.hit(gfid)).is_some()
        });
        if unshared { self.0.volume.lock_unshared(caller, gfid, lock, how) } else { self.0.volume.lock_as(caller, gfid, lock, how) }
    }

    fn keeps(&self, hold: u64) -> bool {
        self.0.volume.keeps(hold)
    }

    fn order_of(&self, dir: Gfid) -> Order {
        self.0.volume.order_of(dir)
    }

    fn undisturbed(&self) -> Option<Alone> {
        self.0.volume.undisturbed()
    }

    fn flush_as(&self, caller: &Caller, gfid: Gfid) -> Result<(), Errno> {
        if !(self.0.options)().flushes {
            self.0.settle(caller, &Needs::object(gfid))?;
        }
        self.0.unsynced.verify(caller, &self.0.volume)?;
        self.0.volume.flush_as(caller, gfid)
    }

    fn close(&self) {
        self.drain();
        self.0.stop();
        self.0.volume.close();
    }
}
