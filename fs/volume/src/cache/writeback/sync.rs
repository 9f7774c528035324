//! Waiting for deferred changes: before a dependent request, and for fsync, syncfs, a recall and the unmount.

use super::acquire::unshared;
use super::queue::Needs;
use super::requests::last_outcome;
use super::{INTERRUPT_POLL, State, WriteBack};
use crate::group::lease::{LeaseClient, LeaseHolder};
use brickraft_driver as driver;
use brickraft_driver::mutation::Mutation;
use brickraft_driver::sync::MutexGuard;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, Gfid, Reply, TimeSpec};
use brickraft_vocabulary::leases::{DELIVERY, Parts, Recall, Rights};
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::wire::SILENCE_MAX;
use bytes::Bytes;
use std::time::Instant;

impl<V: LeaseClient> WriteBack<V> {
    /// Takes the error of a file's deferred changes.
    pub(crate) fn failure(&self, gfid: Gfid) -> Result<(), Errno> {
        self.state().errors.take(gfid)
    }

    /// Executes the fsync that `steps` consist of. It leaves the errors of earlier changes to be taken.
    pub(crate) fn fsync(&self, caller: &Caller, (gfid, data_only): (Gfid, bool), steps: &[Step]) -> Outcome {
        caller.waits()?;
        self.state().cache.publish(gfid);
        let asked = self.state().cache.now();
        if !self.sync_with_changes(caller, gfid, &Fop::Fsync { gfid, data_only })? {
            self.ask(caller, steps, &[], &[]).and_then(last_outcome)?;
        }
        if let Some(mut state) = self.leased_state().filter(|_| !data_only) {
            state.cache.learn_synced(gfid, asked);
        }
        Ok((Reply::Done, Bytes::new()))
    }

    /// Syncs an object in the same request as what was deferred for it. False: the servers must be asked, or asked again.
    fn sync_with_changes(&self, caller: &Caller, gfid: Gfid, fop: &Fop) -> Result<bool, Errno> {
        let needs = Needs::object(gfid);
        {
            let Some(mut state) = self.leased_state() else { return Ok(false) };
            // What is deferred must not have to wait for another mount's lease: that one may wait for ours.
            if !state.queue.blocks(&needs) || !state.queue.has_room(0) || !state.cache.leases().has(gfid, &unshared()) {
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

    /// Waits for the deferred operations that `needs` names.
    pub(crate) fn settle(&self, caller: &Caller, needs: &Needs) -> Result<(), Errno> {
        self.settled(caller, needs, None).map(drop)
    }

    /// The same with a deadline. Returns the locked state.
    pub(crate) fn settled(&self, caller: &Caller, needs: &Needs, until: Option<Instant>) -> Result<MutexGuard<'_, State>, Errno> {
        let mut state = self.state();
        if !state.queue.blocks(needs) {
            return Ok(state);
        }
        caller.waits()?;
        state.queue.expedite(needs);
        state.waiting += 1;
        self.wake_sender(&mut state);
        let (mut killed, limit) = (false, caller.limit(|| self.volume.is_stalled()).map(|limit| driver::now() + limit));
        let (began, earlier, mut is_starving) = (driver::now(), state.queue.changes(), false);
        while state.queue.blocks(needs) && !killed && until.or(limit).is_none_or(|until| driver::now() < until) {
            if state.is_replaying && self.volume.has_timed_out(driver::since(began)) {
                break;
            }
            if !is_starving && state.queue.confirmed() > earlier && driver::since(began) >= INTERRUPT_POLL {
                (is_starving, state.queue.starving) = (true, state.queue.starving + 1);
            }
            let interval = if until.or(limit).is_some() { INTERRUPT_POLL } else { super::poll_interval(caller) };
            let (next, waited) = self.done.wait_timeout(state, interval).expect("no panic holds it");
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
            () if until.is_none() && state.queue.blocks(needs) => Err(Errno::ENOTCONN),
            () => Ok(state),
        }
    }

    /// Waits until the changes that are deferred by now are confirmed, or until `check` fails. That is told whether a replay is under way.
    fn wait_for_changes(&self, mut check: impl FnMut(bool) -> Result<(), Errno>) -> Result<(), Errno> {
        let mut state = self.state();
        let (last, mut result) = (state.queue.changes(), Ok(()));
        state.waiting += 1;
        self.wake_sender(&mut state);
        while state.queue.confirmed() < last && result.is_ok() {
            (state, _) = self.done.wait_timeout(state, INTERRUPT_POLL).expect("no panic holds it");
            if state.queue.confirmed() < last {
                result = check(state.is_replaying);
            }
        }
        state.waiting -= 1;
        result
    }

    /// Waits for the changes that are deferred by now, up to the caller's timeout.
    pub(crate) fn flush_all(&self, caller: &Caller) -> Result<(), Errno> {
        let began = driver::now();
        self.wait_for_changes(|is_replaying| match () {
            () if self.is_interrupted(caller) => Err(Errno::EINTR),
            () if is_replaying && self.volume.has_timed_out(driver::since(began)) => Err(Errno::ENOTCONN),
            () => Ok(()),
        })
    }

    /// Stops deferring, and waits for the deferred changes without a time limit.
    pub(crate) fn drain(&self) {
        let mut unreported = {
            let mut state = self.state();
            state.is_draining = true;
            // The servers close by themselves what is open.
            state.queue.drop_closes();
            Some(state.queue.describe())
        };
        let _ = self.wait_for_changes(|_| {
            if let Some(what) = unreported.take_if(|_| self.volume.is_stalled()) {
                tracing::warn!("unmount: waiting for the servers; killing this process would lose up to {what}");
            }
            Ok(())
        });
    }

    /// Makes the confirmed changes durable.
    pub(crate) fn sync_confirmed(&self, caller: &Caller) -> Result<(), Errno> {
        self.unsynced.sync(caller, &self.volume)
    }
}

impl<V: LeaseClient> LeaseHolder for WriteBack<V> {
    fn recall(&self, buckets: &[Bucket], objects: &[Recall]) -> bool {
        let mut state = self.state();
        if !Mutation::KeepCacheAfterRecall.is_on() {
            buckets.iter().for_each(|bucket| state.cache.recall_bucket(*bucket));
            objects.iter().for_each(|recall| state.cache.recall(recall.gfid, &recall.rights));
        }
        let gfids = objects.iter().map(|recall| recall.gfid);
        let needs = if objects.is_empty() { Needs::buckets(buckets) } else { Needs::objects(gfids.clone().collect()) };
        if !state.queue.blocks(&needs) || Mutation::AnswerRecallEarly.is_on() {
            return true;
        }
        // Writes to the ranges that the mount keeps would prolong the wait, so they pause.
        let pauses =
            usize::from(gfids.into_iter().any(|gfid| state.cache.leases().has(gfid, &Rights::new(Parts::NONE, Parts::ATTRIBUTES))));
        state.queue.starving += pauses;
        drop(state);
        // The primary needs an answer, if only "not yet", well before it takes the mount for dead.
        let settled = self.settled(&Caller::process(), &needs, Some(driver::now() + SILENCE_MAX / 3));
        let mut state = settled.unwrap_or_else(|_| self.state());
        state.queue.starving -= pauses;
        self.done.notify_all();
        !state.queue.blocks(&needs)
    }

    fn begin_write_through(&self) -> bool {
        let began = driver::now();
        // No barrier lasts that long. The limit matters only if the notice of its end is lost.
        self.state().write_through_until = Some(began + 3 * DELIVERY);
        self.wait_for_changes(|_| if driver::since(began) < SILENCE_MAX / 3 { Ok(()) } else { Err(Errno::EAGAIN) }).is_ok()
    }

    fn end_write_through(&self) {
        self.state().write_through_until = None;
    }

    fn unconfirmed(&self) -> Vec<Bucket> {
        self.state().queue.unconfirmed()
    }
}
