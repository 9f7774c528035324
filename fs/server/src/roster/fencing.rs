//! The roster's part in a request: it waits for absent members, records changes for revoked ones, and checks their deferred changes.

use super::conflicts::dependents;
use super::revocations::Revocation;
use super::store::WriteQueue;
use super::unreported::Blocker;
use crate::admission::Admission;
use crate::brick::BrickServer;
use brickraft_brick::replica::{ReplicaError, changes};
use brickraft_driver::mutation::LeaseMutation;
use brickraft_driver::now;
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::leases::Footprint;
use brickraft_vocabulary::session::{CONFLICT, Conditions};
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::wire::NOTICE;
use bytes::Bytes;

/// Names the revocation against which a request's deferred operations are checked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fence {
    session: u64,
    origin: usize,
    is_replay: bool,
}

impl BrickServer {
    /// A session that a request has to wait for, although the lease table does not say so. `None` stands for all buckets.
    pub(crate) fn roster_blocker(&self, session: u64, changes: bool, buckets: Option<impl Iterator<Item = Bucket>>) -> Option<Blocker> {
        let mut roster = self.roster.get()?;
        roster.recall_group(|holder| holder != session).inspect(|holder| self.roster.ask_to_renew(*holder));
        roster.blocker(now(), session, changes, buckets)
    }

    /// Whether a session's deferred changes are still protected, by leases of this primary or an earlier one.
    pub(crate) fn may_defer(&self, session: u64) -> bool {
        self.roster.get().is_some_and(|roster| roster.may_defer(session))
    }

    pub(crate) fn has_revocations(&self) -> bool {
        self.roster.get().is_some_and(|roster| !roster.revocations.is_empty())
    }

    fn object_behind(&self, parent: Gfid, name: &Bytes) -> Option<Gfid> {
        match self.core(|core| core.look(&Fop::Lookup { parent, name: name.clone() }))??.ok()? {
            Reply::Pointer { to, .. } => Some(to),
            reply => reply.object(),
        }
    }

    /// Adds a request's changes and reads to the revocations of other sessions. It must not run before the returned serial number is committed.
    pub(crate) fn track_changes(&self, session: u64, footprint: &Footprint, fops: &[(&Fop, usize)]) -> Option<u64> {
        let roster = &mut *self.roster.get()?;
        let serial = roster.revocations.track(&mut roster.queue, session, (footprint, fops), &|dir, name| self.object_behind(dir, name));
        (serial > roster.queue.committed).then_some(serial)
    }

    /// Revokes a session that has no write scope, but brings deferred changes.
    pub(crate) fn revoke_if_unknown(&self, admission: &Admission, session: u64, conditions: Conditions, steps: &[Step]) {
        let Some(mut roster) = self.roster.get().filter(|roster| !roster.may_defer(session)) else { return };
        let is_replay = conditions.replay_of.is_some();
        let is_deferred = |step: &Step| matches!(step, Step::Late { fop, time, .. } if (changes(fop) || is_replay) && time.sec != 0);
        let is_own = conditions.replay_of.is_none_or(|origin| origin == roster.store.group());
        if is_own && steps.iter().any(is_deferred) && !admission.is_mover() && !admission.is_applier() {
            roster.revoke_unknown(session);
        }
    }

    /// `None` unless the session is revoked.
    pub(crate) fn fence(&self, session: u64, conditions: Conditions) -> Option<Fence> {
        let roster = self.roster.get().filter(|_| !LeaseMutation::IgnoreRevocation.is_on())?;
        let origin = conditions.replay_of.unwrap_or_else(|| roster.store.group());
        roster.revocations.get((session, origin)).is_some().then_some(Fence { session, origin, is_replay: conditions.replay_of.is_some() })
    }

    fn with_revocation<T>(&self, fence: Fence, work: impl FnOnce(&mut Revocation, &mut WriteQueue) -> T) -> Result<T, ReplicaError> {
        let roster = &mut *self.roster.get().ok_or(ReplicaError::Busy)?;
        Ok(work(roster.revocations.get_mut((fence.session, fence.origin)).ok_or(ReplicaError::Busy)?, &mut roster.queue))
    }

    /// Refuses a deferred operation that conflicts. The core must get it without a wait in between.
    pub(crate) fn check_fence(&self, fence: Fence, op: u64, fop: &Fop, len: usize) -> Result<(), ReplicaError> {
        let known = self.core(|core| core.snapshots().and_then(|mut view| view.tenure().map(|_| view.has_executed(fence.session, op))));
        if known.flatten().ok_or(ReplicaError::Busy)? || !(changes(fop) || fence.is_replay) {
            return Ok(());
        }
        if self
            .with_revocation(fence, |revocation, _| revocation.changes.conflicts(fop, len, &|dir, name| self.object_behind(dir, name)))?
        {
            return Err(ReplicaError::Errno(CONFLICT));
        }
        if let Some((_, gfid)) = fop.creates() {
            // It may be the retry of an old creation.
            let is_new = self.core(|core| core.look(&Fop::GetAttr { gfid })) == Some(Some(Err(Errno::ENOENT)));
            let roster = &mut *self.roster.get().ok_or(ReplicaError::Busy)?;
            roster.revocations.watch(&mut roster.queue, (fence.session, fence.origin), gfid, is_new);
        }
        Ok(())
    }

    /// A deferred operation has failed. If that is a conflict, its dependents are fenced too before the mount hears of it.
    pub(crate) async fn fence_dependents(&self, fence: Fence, fop: &Fop, error: Errno) -> Result<Errno, ReplicaError> {
        let serial = self.with_revocation(fence, |revocation, queue| {
            (error == CONFLICT || revocation.changes.explains(fop, error)).then(|| {
                revocation.mark(queue, dependents(fop));
                revocation.serial
            })
        })?;
        match serial {
            Some(serial) => self.roster.committed(serial, NOTICE).await.map(|()| CONFLICT),
            None => Ok(error),
        }
    }
}
