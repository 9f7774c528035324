//! Asks for what is missing to defer an operation: leases, a layout, or the time on the servers.

use super::predict::single;
use super::queue::Needs;
use super::{State, WriteBack};
use crate::cache::metadata::Accuracy;
use crate::group::lease::LeaseClient;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, LockHow};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::leases::{LeaseRequest, Parts, Rights};
use brickraft_vocabulary::locks::Lock;
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::stripe::{HEAD_BYTES_MIN, StripeOp, is_chunk};
use brickraft_vocabulary::volume::{Locked, Through};

/// A write of this size is taken for the start of a large file.
const STREAM_WRITE_BYTES_MIN: usize = 128 << 10;

/// A mount has these rights on a file only while no other mount reads, writes or locks it.
pub(super) const fn unshared() -> Rights {
    Rights::new(Parts::STAT, Parts::ATTRIBUTES)
}

/// The steps of a request that only asks for leases. They wait neither for deferred changes nor for another brick.
fn no_operation() -> [Step; 1] {
    [Step::plain(Fop::GetAttr { gfid: Gfid::FAR })]
}

impl<V: LeaseClient> WriteBack<V> {
    /// True if `steps` should be tried against the cache again. `None`: nothing here applies to them.
    pub(crate) fn acquire(&self, caller: &Caller, steps: &[Step]) -> Option<bool> {
        // The replies to removals and renames do not show the servers' time, and nothing is deferred without it.
        if let Some(gfid) = self.leased_state().and_then(|state| state.clock.question()) {
            return Some(self.ask(caller, &[Step::plain(Fop::GetAttr { gfid })], &[], &[]).is_ok());
        }
        match single(steps)? {
            (fop, ..) if self.state().is_open_claim(caller, fop) => None,
            (fop @ Fop::MkDir { .. }, ..) if self.lease_spare_buckets(caller, fop) => Some(true),
            (Fop::Read { gfid, .. }, ..) if is_chunk(*gfid) => Some(self.lease_chunk(caller, *gfid)),
            (fop @ (Fop::Write { gfid, .. } | Fop::Append { gfid }), through, _) if through == Through::default() => {
                Some(self.prepare_write(caller, *gfid, fop, steps.iter().map(Step::bytes).sum()))
            }
            (fop, through, _) if through == Through::default() => self.lease_for_walk(caller, fop).then_some(true),
            _ => None,
        }
    }

    /// Asks for the leases that a process needs to go on changing the objects of a tree. Sending the change instead would empty the queue
    /// first, and the mount and the bricks would work in turns.
    fn lease_for_walk(&self, caller: &Caller, fop: &Fop) -> bool {
        let Some(mut state) = self.leased_state().filter(|state| state.queue.has_changes() && state.ahead.is_walking(fop)) else {
            return false;
        };
        let State { ahead, cache, .. } = &mut *state;
        let missing = cache.missing_rights(caller, fop, 0);
        if missing.is_empty() || !missing.iter().all(|(gfid, _)| cache.siblings(*gfid).is_some()) {
            return false;
        }
        let wanted = ahead.wanted(cache, fop, missing.clone());
        !wanted.is_empty()
            && self.exchange(caller, state, &no_operation(), &[], Some(LeaseRequest::wanting([missing, wanted].concat()))).is_ok()
    }

    /// Asks for a file's layout if only that is missing to defer a write. A small write earns its lease, but a stream asks for it first,
    /// so that its start is deferred too.
    fn prepare_write(&self, caller: &Caller, gfid: Gfid, fop: &Fop, len: usize) -> bool {
        let Some(mut state) = self.leased_state() else { return false };
        let (offset, is_stream) = (if let Fop::Write { offset, .. } = *fop { Some(offset) } else { None }, len >= STREAM_WRITE_BYTES_MIN);
        let missing = state.cache.missing_rights(caller, fop, len);
        // A stream will need the layout. Later the question would have to wait for its deferred writes.
        let reach = len + if is_stream { HEAD_BYTES_MIN as usize } else { 0 };
        let lacks_layout =
            state.cache.attr(gfid, Accuracy::Permissions).is_some_and(|attr| state.misses_extents(attr, offset, reach).is_none());
        let is_due = if missing.is_empty() { lacks_layout } else { is_stream && state.ahead.miss(gfid) };
        drop(state);
        is_due && self.ask(&caller.clone().using_range(0..0), &[Step::plain(StripeOp::Get.on(gfid))], &[], &missing).is_ok()
    }

    /// Locks behind all deferred changes, under a delegation if no other mount uses the file.
    pub(crate) fn lock_as(&self, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        // Nobody would repeat a release that fails.
        let settled = self.settle(caller, &Needs::all());
        settled.or_else(|e| if how == LockHow::GiveUp && caller.may_wait() { Ok(()) } else { Err(e) })?;
        // A non-blocking caller can use a delegation, but not ask for the lease that it needs.
        if caller.may_wait() && settled.is_ok() {
            self.lease_for_locks(caller, gfid);
        }
        let unshared = self.leased_state().is_some_and(|mut state| {
            self.note_use(&mut state);
            state.cache.leases().has(gfid, &unshared()).then(|| state.ahead.hit(gfid)).is_some()
        });
        if unshared { self.volume.lock_unshared(caller, gfid, lock, how) } else { self.volume.lock_as(caller, gfid, lock, how) }
    }

    /// Asks for the rights that a lock delegation needs, if no other mount uses the file.
    fn lease_for_locks(&self, caller: &Caller, gfid: Gfid) {
        let Some(mut state) = self.leased_state().filter(|state| !gfid.is_per_group() && !state.cache.leases().has(gfid, &unshared()))
        else {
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
        if self.usable_scope().is_none() && (self.options)().writes {
            let _ = self.volume.call_as(caller, &Fop::StatFs, &[]);
        }
        let is_due =
            self.leased_state().is_some_and(|mut state| state.cache.attr(gfid, Accuracy::Approximate).is_none() && state.ahead.miss(gfid));
        is_due && self.ask(caller, &[Step::plain(Fop::GetAttr { gfid })], &[], &[]).is_ok()
    }

    /// Asks for leases in buckets for new directories, if `mkdir` needs one.
    fn lease_spare_buckets(&self, caller: &Caller, mkdir: &Fop) -> bool {
        let needs_one = |state: &State| mkdir.creates().is_some_and(|(parent, new)| state.needs_spare_bucket(parent, new));
        let needy = self.leased_state().filter(|state| needs_one(state) && state.cache.missing_rights(caller, mkdir, 0).is_empty());
        let buckets = needy.map(|mut state| state.spare.wanted()).unwrap_or_default();
        let wanted: Vec<_> = buckets.into_iter().map(|bucket| (Gfid::placeholder(bucket), Rights::ALL)).collect();
        if wanted.is_empty() || self.ask(caller, &no_operation(), &[], &wanted).is_err() {
            return false;
        }
        let State { spare, cache, .. } = &mut *self.state();
        spare.add(wanted.iter().filter(|(gfid, rights)| cache.leases().has(*gfid, rights)).map(|(gfid, _)| gfid.bucket()));
        true
    }

    /// The lease request to send with `steps`, unless they have no use for one.
    pub(super) fn lease_request(
        &self,
        caller: &Caller,
        state: &mut State,
        steps: &[Step],
        wanted: &[(Gfid, Rights)],
    ) -> Option<LeaseRequest> {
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
        let mut records = None;
        match single(steps) {
            Some((Fop::Stripe { gfid, op }, through, _)) if through.fence != UNCACHED => {
                request.range = caller.range();
                let is_commit = matches!(op, StripeOp::Commit { .. }) && through == Through::default();
                records = is_commit.then_some(*gfid).zip(caller.records());
            }
            Some((fop, through, _)) if fop.effects().is_change() && through == Through::default() && !state.is_bypassed() => {
                request.wanted = state.ahead.wanted(&state.cache, fop, state.cache.missing_rights(caller, fop, 0));
                if let Fop::Write { gfid, offset } = *fop {
                    records = Some(gfid).zip(caller.records().or(state.strides.note(gfid, offset, steps.iter().map(Step::bytes).sum())));
                }
            }
            // Only a change is a reason to take leases from other mounts.
            _ => request.is_optional = true,
        }
        // A primary below format level 5 refuses several ranges.
        if let Some((gfid, records)) = records.filter(|_| self.volume.has_session() && !state.is_bypassed()) {
            request.wanted = vec![(gfid, records.rights())];
        }
        Some(request)
    }
}
