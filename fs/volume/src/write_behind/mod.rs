//! Write-behind: a mount that holds a lease need not wait for the servers.
//!
//! Under the exclusive lease ([`Translator::undisturbed`]) the mount knows what the servers would answer, and no other client can see
//! whether a change has reached them. So creates, writes, renames and removals are *deferred*: the caller gets its answer at once, and the
//! servers get the changes a few milliseconds later in compound requests. Names and attributes come from the metadata cache ([`cache`]).
//!
//! With several mounts the same holds per bucket ([`scope`], [`brickraft_vocabulary::leases`]): a read lease allows caching, and a write
//! lease allows deferring. In a contended bucket single files are leased instead ([`object_leases`]).
//!
//! - **Order.** The servers get deferred changes in order. Any other request waits for the deferred changes to the same objects.
//! - **Other mounts.** A new mount is admitted when the exclusive lease has expired, and the holder stops deferring shortly before that. A
//!   conflicting request waits until the bucket's lease is recalled ([`LeaseHolder::recall`]). A new primary is told which buckets have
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
mod kernel_cache;
mod layouts;
mod lease_request;
mod object_leases;
mod prefetch;
mod queue;
mod quick_read;
mod quota;
mod readdir_ahead;
mod redelivery;
mod resume;
mod room;
mod scope;
mod sender;
#[cfg(test)]
mod shared_tests;
mod shown;
mod spare;
mod sync;
#[cfg(test)]
mod tests;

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
use brickraft_vocabulary::listing::{Order, PAGE_BYTES};
use brickraft_vocabulary::locks::Lock;
use brickraft_vocabulary::steps::{Outcome, STEPS_MAX, Step};
use brickraft_vocabulary::stripe::{HEAD_BYTES_MIN, StripeOp, is_chunk};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::{Locked, Through};
use bytes::Bytes;
use cache::{MetadataCache, Sure, far_object};
use clock::Clock;
use foresee::single;
use lease_request::LeaseRequest;
use queue::{Needs, Queue};
use room::Room;
use scope::{Basis, OFTEN, Wanted};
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
    kernel: kernel_cache::KernelCache,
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
    fn recall(&self, buckets: &[Bucket]) -> bool {
        self.state().cache.recall(if Mutation::KeepCacheAfterRecall.is_on() { &[] } else { buckets });
        let needs = Needs::buckets(if Mutation::AnswerRecallEarly.is_on() { &[] } else { buckets });
        self.settled(&Caller::process(), &needs, Some(driver::now() + RECALL_WAIT_MAX)).is_ok_and(|state| !state.queue.holds_up(&needs))
    }

    fn still_cached(&self, buckets: &[Bucket]) -> Duration {
        self.state().kernel.recalled(if Mutation::IgnoreKernelCache.is_on() { &[] } else { buckets })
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
        attempt().or_else(|| self.explore(&caller.clone(), steps).then(attempt)?)
    }

    fn answer_now(self: &Arc<Self>, caller: &Caller, steps: &[Step], payload: &[u8]) -> Option<Vec<Outcome>> {
        let mut state = self.wait_for_room(caller, steps, payload.len());
        let basis = self.lasting()?;
        self.count_on(basis, &mut state);
        self.note_use(&mut state);
        if state.is_bypassed() {
            return None;
        }
        if matches!(basis, Basis::Leases(_))
            && let Some(attr) = state.cache.leased_dir(steps)
            && caller.is_path_walk()
        {
            caller.answered_under(None);
            return Some(vec![foresee::plain(Reply::Attr(attr))]);
        }
        let project = if self.volume.has_projects() { state.spend_credit(steps, payload.len()).ok()? } else { None };
        let was_empty = state.queue.is_empty();
        let outcomes = match basis {
            Basis::Leases(leases) if self.volume.waits_for_kernel_caches() => {
                // The copy collects the answer's validity without the kernel's cache, which is none.
                let outcomes = state.answer(&caller.clone(), steps, payload, basis)?;
                if let Some((fop, outcome)) = steps.last().and_then(Step::fop).zip(outcomes.last()) {
                    let State { kernel, cache, .. } = &mut *state;
                    kernel.allow(caller, fop, outcome, cache.scope(), leases.until);
                }
                outcomes
            }
            _ => state.answer(caller, steps, payload, basis)?,
        };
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

    fn is_interrupted(&self, caller: &Caller) -> bool {
        caller.is_interrupted(self.volume.is_stalled())
    }

    /// Back-pressure: blocks a writer while the queue is full.
    fn wait_for_room(&self, caller: &Caller, steps: &[Step], bytes: usize) -> MutexGuard<'_, State> {
        let mut state = self.state();
        let looks = |fop: &Fop| matches!(fop, Fop::Lookup { .. } | Fop::GetAttr { .. } | Fop::Read { .. } | Fop::ReadDir { .. });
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
            Some((Fop::MkDir { parent, gfid, .. }, ..)) if self.lease_spare_buckets(caller, *parent, *gfid) => return true,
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
                let offset = if let Fop::Write { offset, .. } = fop { Some(*offset) } else { None };
                let len: usize = steps.iter().map(Step::bytes).sum();
                // A stream will need the layout. Later the question would have to wait for its deferred writes.
                let (weight, ahead) = if len >= STREAM_WRITE_BYTES_MIN { (OFTEN, HEAD_BYTES_MIN as usize) } else { (1, 0) };
                return self.lease_file(caller, *gfid, weight) | self.fetch_layout(caller, *gfid, offset, len + ahead);
            }
            Some((Fop::Stripe { gfid, op: StripeOp::Commit { .. } }, through, _)) if through == Through::default() => {
                return self.lease_file(caller, *gfid, 1);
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
        let Some(basis) = self.lasting() else { return false };
        let lease = matches!(basis, Basis::Leases(_)) && self.state().cache.scope().wants(*parent, true, 1);
        if !lease && !self.state().cache.is_busy(*parent) {
            return false;
        }
        let lease = lease.then_some((parent.bucket(), true));
        // After a refusal another one is likely, and without the lease the listing would only hold up the brick.
        if self.state().cache.scope().is_contended(parent.bucket()) {
            let _ = self.ask(caller, &[Step::plain(Fop::GetAttr { gfid: *parent })], &[], lease.as_slice());
            if !self.state().cache.writes(&[*parent]) {
                return false;
            }
        }
        self.ask(caller, &MetadataCache::questions(*parent, PAGE_BYTES), &[], lease.as_slice()).is_ok()
    }

    /// Asks for a lease to write a file's bucket, if that is worth it by now.
    fn lease_file(&self, caller: &Caller, gfid: Gfid, weight: u32) -> bool {
        let wants =
            self.believed().is_some_and(|mut state| state.cache.scope().wants(gfid, true, if is_chunk(gfid) { OFTEN } else { weight }));
        wants && self.ask(caller, &[Step::plain(Fop::GetAttr { gfid })], &[], &[(gfid.bucket(), true)]).is_ok()
    }

    /// Asks for a file's layout, if only that is missing to defer a write.
    fn fetch_layout(&self, caller: &Caller, gfid: Gfid, offset: Option<u64>, len: usize) -> bool {
        let lacks =
            |state: &State| state.cache.attr(gfid, Sure::Roughly).is_some_and(|attr| state.misses_extents(attr, offset, len).is_none());
        let wants = self.believed().is_some_and(|state| state.cache.writes(&[gfid]) && lacks(&state));
        wants && self.ask(caller, &[Step::plain(StripeOp::Get.on(gfid))], &[], &[]).is_ok()
    }

    /// Direct reads need a lease and attributes. Other files get those when they are looked up and opened.
    fn lease_chunk(&self, caller: &Caller, gfid: Gfid) -> bool {
        // The group may not have been used for a while. This request renews the mount's leases.
        if self.lasting().is_none() && (self.options)().writes {
            let _ = self.volume.call_as(caller, &Fop::StatFs, &[]);
        }
        let Some(mut state) = self.believed().filter(|state| state.cache.attr(gfid, Sure::Roughly).is_none()) else { return false };
        let (is_leased, wants) = (state.cache.scope().since(gfid).is_some(), state.cache.scope().wants(gfid, false, OFTEN));
        drop(state);
        let lease = wants.then_some((gfid.bucket(), false));
        (is_leased || wants) && self.ask(caller, &[Step::plain(Fop::GetAttr { gfid })], &[], lease.as_slice()).is_ok()
    }

    /// Asks for leases on buckets for new directories, if the directory `new` needs one.
    fn lease_spare_buckets(&self, caller: &Caller, parent: Gfid, new: Gfid) -> bool {
        let needy = self.believed().filter(|state| state.needs_spare_bucket(parent, new));
        let buckets = needy.map(|mut state| state.cache.scope().spare.wanted()).unwrap_or_default();
        let leases: Vec<Wanted> = buckets.iter().map(|bucket| (*bucket, true)).collect();
        // The step is there because a request needs an operation. This one waits neither for deferred changes nor for another brick.
        if leases.is_empty() || self.ask(caller, &[Step::plain(Fop::GetAttr { gfid: Gfid::FAR })], &[], &leases).is_err() {
            return false;
        }
        let mut state = self.state();
        let scope = state.cache.scope();
        let granted: Vec<Bucket> = buckets.into_iter().filter(|bucket| scope.writes_bucket(*bucket)).collect();
        scope.spare.add(granted.into_iter());
        true
    }

    /// A lease that is worth asking for together with these steps.
    fn wanted_lease(&self, steps: &[Step]) -> Option<Wanted> {
        let (Some(Step::Do { fop, .. }), Some(Basis::Leases(_))) = (steps.first(), self.lasting()) else { return None };
        let mut state = self.state();
        let (gfid, writes, weight) = match fop {
            Fop::ReadDir { gfid, .. } => (*gfid, false, OFTEN),
            Fop::Lookup { parent: Gfid::FAR, name } => (far_object(name)?, false, 1),
            Fop::Lookup { parent: gfid, .. } | Fop::GetAttr { gfid } | Fop::GetXattr { gfid, .. } | Fop::Open { gfid, .. } => {
                (*gfid, false, 1)
            }
            Fop::Stripe { gfid, op: StripeOp::Get } => (*gfid, false, 1),
            // A process that has listed a directory and removes a name may well remove them all. Only a change recalls others' leases.
            Fop::Unlink { parent, .. } | Fop::RmDir { parent, .. } if state.cache.is_listed(*parent) => (*parent, true, OFTEN),
            _ => return None,
        };
        // It is a step itself.
        (steps.len() < STEPS_MAX && state.cache.scope().wants(gfid, writes, weight)).then_some((gfid.bucket(), writes))
    }

    /// One request without leases.
    fn request(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        self.request_with(caller, &mut LeaseRequest::default(), steps, payload)
    }

    /// One request. `leases` gets its share of the outcomes.
    fn request_with(&self, caller: &Caller, leases: &mut LeaseRequest<'_>, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        self.unsynced.track(caller, &self.volume, steps, payload, || match steps {
            _ if !leases.is_empty() => leases.send_with(steps, |all| self.volume.compound_as(caller, all, payload)),
            [Step::Do { fop, through, .. }] => vec![self.volume.call_through_as(caller, fop, payload, *through)],
            _ => self.volume.compound_as(caller, steps, payload),
        })
    }

    /// Asks the servers, once they have done what was deferred before.
    fn ask(&self, caller: &Caller, steps: &[Step], payload: &[u8], leases: &[Wanted]) -> Result<Vec<Outcome>, Errno> {
        caller.waits()?;
        self.ask_now(caller, self.settled(caller, &Needs::of(steps), None)?, steps, payload, leases)
    }

    /// The same for a request that need not wait. `state` is still locked, so nothing was deferred since that was found.
    fn ask_now(
        &self,
        caller: &Caller,
        mut state: MutexGuard<'_, State>,
        steps: &[Step],
        payload: &[u8],
        leases: &[Wanted],
    ) -> Result<Vec<Outcome>, Errno> {
        let before = self.basis().inspect(|basis| self.count_on(*basis, &mut state));
        let (mut begun, confirmed) = (state.cache.begin(steps), state.queue.confirmed());
        let read = state.fetched.read_with_lookup().filter(|_| (self.options)().fetches);
        let (sent, mut object) = (state.cache.now(), state.cache.object_lease_steps(steps, read));
        drop(state);
        if !object.is_empty() && !self.volume.has_object_leases() {
            object.clear();
        }
        let (asked, mut leases) = (clock::here(), LeaseRequest::new(leases, object));
        let mut outcomes = self.request_with(caller, &mut leases, steps, payload);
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
        match self.basis() {
            Some(basis) => {
                self.count_on(basis, &mut state);
                let goes_on = before.is_some_and(|before| before.time().since == basis.time().since);
                for ((bucket, writes), is_granted) in leases.buckets() {
                    if is_granted && goes_on {
                        state.cache.lent(bucket, writes, &mut begun);
                    } else {
                        state.cache.scope().refused(bucket);
                    }
                }
                let now = (!self.volume.no_atime().files).then(|| state.clock.roughly());
                let grant = state.cache.grant(steps, &outcomes, leases.object_outcomes(), sent);
                state.cache.end(steps, &outcomes, begun, now);
                state.fetched.note_lookup(leases.object_outcomes());
                if let Some((gfid, content)) = grant.filter(|_| goes_on).and_then(|grant| state.cache.add_object_lease(grant, now)) {
                    let current = if Mutation::TrustLookupContent.is_on() { u64::MAX } else { state.cache.now() };
                    state.fetched.keep(gfid, current, &content);
                }
            }
            // Whatever somebody else has learnt meanwhile may have been before this change.
            None => state.cache.abandon(&begun),
        }
        state.cache.show_all(&mut outcomes);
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

    /// Syncs an object in the same request as what was deferred for it. False: the servers must be asked, or asked again.
    fn sync(&self, caller: &Caller, gfid: Gfid, fop: &Fop) -> Result<bool, Errno> {
        let needs = Needs::object(gfid);
        {
            let Some(mut state) = self.believed() else { return Ok(false) };
            // What is deferred must not have to wait for another mount's lease: that one may wait for ours.
            if !state.queue.holds_up(&needs) || !state.queue.has_room(0) || !state.cache.writes(&[gfid]) {
                return Ok(false);
            }
            // A batch with an fsync is sent alone, which would interrupt the streams of other files.
            if state.queue.is_streaming() {
                return Ok(false);
            }
            state.defer(caller, fop.clone(), &[], TimeSpec::default(), 0);
        }
        self.settle(caller, &needs)?;
        self.failure(gfid)?;
        // Somebody else may have been told of this one's failure.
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

fn last_outcome(mut outcomes: Vec<Outcome>) -> Outcome {
    outcomes.pop().unwrap_or(Err(Errno::EIO))
}

impl<V: LeaseClient> Translator for WriteBehind<V> {
    fn call_through_as(&self, caller: &Caller, fop: &Fop, payload: &[u8], through: Through) -> Outcome {
        if let Fop::Fsync { gfid, .. } = fop
            && caller.may_wait()
            && self.0.sync(caller, *gfid, fop)?
        {
            return Ok((Reply::Done, Bytes::new()));
        }
        let steps = [Step::Do { fop: fop.clone(), through, bytes: u32::try_from(payload.len()).map_err(|_| Errno::EINVAL)? }];
        let outcome = match (self.0.answer(caller, &steps, payload), fop) {
            (Some(outcomes), _) => last_outcome(outcomes),
            (None, Fop::Read { gfid, offset, len }) if through == Through::default() => self.0.read(caller, (*gfid, *offset, *len)),
            (None, _) => self.0.ask(caller, &steps, payload, self.0.wanted_lease(&steps).as_slice()).and_then(last_outcome),
        };
        // The object may be missing because its creation failed or was lost.
        if let (Fop::Fsync { gfid, .. }, Ok(_) | Err(Errno::ENOENT)) = (fop, &outcome) {
            self.0.failure(*gfid)?;
        }
        outcome
    }

    fn compound_as(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        self.0
            .answer(caller, steps, payload)
            .unwrap_or_else(|| self.0.ask(caller, steps, payload, self.0.wanted_lease(steps).as_slice()).unwrap_or_else(|e| vec![Err(e)]))
    }

    fn read_direct_as(&self, caller: &Caller, gfid: Gfid, offset: u64, into: &mut [u8]) -> Option<usize> {
        self.0.read_direct(caller, gfid, offset, into)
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
            self.0.lease_file(caller, gfid, 1);
        }
        let unshared = self.0.believed().is_some_and(|mut state| {
            self.0.note_use(&mut state);
            state.cache.writes(&[gfid])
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
