//! Tracks changes that the bricks have acknowledged but not synced, so that fsync can report their loss.
//!
//! Such a change is safe as long as one in-sync brick keeps running. The *write verifier* ([`LeaseClient::verifier`], as in NFS) changes when the
//! mount cannot tell that one did: all bricks of the group restarted, or the mount missed the configurations in between. That alone does not
//! mean loss, since page caches survive a restart of the servers. So the mount keeps what it expects to find ([`claims`]), reads it back
//! after a change of the verifier ([`verify`]), and records EIO for each object that differs. This needs nothing from the servers.
//!
//! Lost changes are not sent again: they could overwrite what other mounts have written since.
//!
//! A claim ends with an fsync that covers it, or with the sync of the whole group that the mount asks for at syncfs, at its
//! unmount, and after [`UNSYNCED_MAX`].

mod claims;
#[cfg(test)]
mod tests;
mod verify;

use crate::group::lease::LeaseClient;
use brickraft_driver::mutation::Mutation;
use brickraft_driver::sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use brickraft_vocabulary::caller::{Caller, User};
use brickraft_vocabulary::errseq::WriteErrors;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::steps::{Outcome, Step};
use claims::{Claims, Stamp, is_tracked};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

/// Age of the oldest claim at which the mount has the whole group synced. Bricks sync as often for their checkpoints.
const UNSYNCED_MAX: Duration = Duration::from_secs(60);
/// Syncs all that a group has.
const SYNC_GROUP: Fop = Fop::Fsync { gfid: Gfid::FAR, data_only: true };

/// The unsynced changes of one mount in one replica group.
#[derive(Debug)]
pub(crate) struct Unsynced {
    claims: Mutex<Claims>,
    /// Shared by changes in flight, exclusive while an object is read back.
    changing: RwLock<()>,
    errors: Arc<WriteErrors>,
    /// The version of the bucket table at the last look for objects that have moved.
    table_version: AtomicU64,
}

/// Tracks the changes of a pipeline, which has no fsync among them. Nothing can be read back while it exists.
pub(crate) struct StreamTracker<'a> {
    unsynced: &'a Unsynced,
    _changing: RwLockReadGuard<'a, ()>,
}

impl StreamTracker<'_> {
    /// Notes the changes of a request that was sent for `user` under `verifier`.
    pub(crate) fn note(&self, (user, verifier): (User, u64), steps: &[Step], payload: &[u8], outcomes: &[Outcome]) {
        let mut claims = self.unsynced.claims();
        let stamp = Stamp { number: claims.next(), verifier, user };
        for ((step, data), outcome) in with_data(steps, payload).zip(outcomes) {
            if let (Some(fop), Ok(answer)) = (step.fop(), outcome) {
                claims.note(fop, data, answer, stamp);
            }
        }
    }

    /// Whether something has to be read back.
    pub(crate) fn must_end(&self, group: &impl LeaseClient) -> bool {
        let verifier = group.verifier();
        self.unsynced.claims().is_stale(verifier)
    }
}

/// Each step with its part of the payload.
pub(crate) fn with_data<'a>(steps: &'a [Step], mut payload: &'a [u8]) -> impl Iterator<Item = (&'a Step, &'a [u8])> {
    steps.iter().map(move |step| (step, payload.split_off(..step.bytes().min(payload.len())).unwrap_or_default()))
}

impl Unsynced {
    pub(crate) fn new(errors: Arc<WriteErrors>) -> Self {
        Self { claims: Mutex::default(), changing: RwLock::default(), errors, table_version: AtomicU64::default() }
    }

    fn claims(&self) -> MutexGuard<'_, Claims> {
        self.claims.lock().expect("no panic holds it")
    }

    pub(crate) fn track_stream(&self) -> StreamTracker<'_> {
        StreamTracker { unsynced: self, _changing: self.changing.read().unwrap_or_else(PoisonError::into_inner) }
    }

    /// Runs `send`, which has `group` carry out `steps`, and notes the changes and syncs among them. When an fsync returns, the loss of any
    /// earlier change has been recorded in the mount's errors.
    pub(crate) fn track(
        &self,
        caller: &Caller,
        group: &impl LeaseClient,
        steps: &[Step],
        payload: &[u8],
        send: impl FnOnce() -> Vec<Outcome>,
    ) -> Vec<Outcome> {
        let changes = steps.iter().filter_map(Step::fop).any(is_tracked);
        if !changes && !steps.iter().any(|step| matches!(step.fop(), Some(Fop::Fsync { .. }))) {
            return send();
        }
        let changing = changes.then(|| self.changing.read().unwrap_or_else(PoisonError::into_inner));
        let (verifier, before) = (group.verifier(), self.claims().last());
        let mut outcomes = send();
        let (now, mut claims, mut unverified) = (group.verifier(), self.claims(), Vec::new());
        let stamp = Stamp { number: claims.next(), verifier, user: caller.user() };
        for (at, ((step, data), outcome)) in with_data(steps, payload).zip(&outcomes).enumerate() {
            match (step.fop(), outcome) {
                (Some(fop @ Fop::Fsync { .. }), Ok(_) | Err(Errno::ENOENT)) if claims.is_stale(now) => unverified.push((at, fop)),
                (Some(fop @ Fop::Fsync { .. }), Ok(_)) => claims.synced(fop, |number| number <= before || number == stamp.number),
                (Some(fop), Ok(answer)) => claims.note(fop, data, answer, stamp),
                _ => {}
            }
        }
        drop((claims, changing));
        for (at, fsync) in unverified {
            // What is there after the fsync was there during it, and is durable.
            match self.verify(caller, group) {
                Ok(frozen)
                    if frozen.iter().any(|gfid| *fsync == SYNC_GROUP || matches!(fsync, Fop::Fsync { gfid: of, .. } if of == gfid)) =>
                {
                    outcomes[at] = Err(Errno::EBUSY);
                }
                Ok(_) if outcomes[at].is_ok() => self.claims().synced(fsync, |number| number <= before),
                Ok(_) => {}
                Err(e) => outcomes[at] = Err(e),
            }
        }
        outcomes
    }

    /// Reads back all that was acknowledged under an earlier verifier, and records an error for each object that lost a change.
    /// Returns the objects that have to wait for the end of a restore.
    ///
    /// # Errors
    /// The servers did not answer. The rest is left for the next call.
    pub(crate) fn verify(&self, caller: &Caller, group: &impl LeaseClient) -> Result<Vec<Gfid>, Errno> {
        let (verifier, mut frozen) = (group.verifier(), Vec::new());
        if !self.claims().is_stale(verifier) {
            return Ok(frozen);
        }
        caller.waits()?;
        let objects = self.claims().stale_objects(verifier);
        for gfid in objects {
            let _quiet = self.changing.write().unwrap_or_else(PoisonError::into_inner);
            let stale = self.claims().stale(gfid, verifier);
            let lost = match verify::lost(caller, group, gfid, &stale) {
                Err(Errno::EBUSY) => {
                    frozen.push(gfid);
                    continue;
                }
                lost => lost?,
            };
            if !lost.is_empty() {
                tracing::error!(%gfid, "unsynced changes are missing after all bricks of the group restarted; fsync will report EIO");
            }
            lost.iter().filter(|_| !Mutation::HideLostWrites.is_on()).for_each(|gfid| self.errors.record(*gfid, Errno::EIO));
            self.claims().verified(gfid, verifier, lost.is_empty());
        }
        let mut claims = self.claims();
        if claims.take_untracked(verifier) {
            tracing::error!("all bricks of the group restarted with more unsynced changes than the mount can check; fsync will report EIO");
            self.errors.record_for_all(Errno::EIO);
        }
        claims.find_oldest();
        Ok(frozen)
    }

    /// Background work, about once a second: finds losses early, and bounds the age and the number of claims.
    pub(crate) fn tend(&self, group: &impl LeaseClient, now: Instant) {
        let (caller, version) = (&Caller::process(), group.table_version());
        if self.table_version.swap(version, Ordering::Relaxed) != version {
            // A move syncs its objects. If one comes back later, it has changed in ways that these claims know nothing of.
            self.claims().retain_objects(group.verifier(), |gfid| gfid.is_per_group() || group.is_home_of(gfid));
        }
        if !group.is_stalled() && self.verify(caller, group).is_ok() && self.claims().is_due(now, UNSYNCED_MAX) {
            let _ = self.sync(caller, group);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.claims().is_empty()
    }

    /// Syncs the whole group. Losses are recorded in the mount's errors.
    pub(crate) fn sync(&self, caller: &Caller, group: &impl LeaseClient) -> Result<(), Errno> {
        let send = || match group.call_as(caller, &SYNC_GROUP, &[]) {
            Err(Errno::ENOSYS) => vec![self.sync_each_object(caller, group)],
            outcome => vec![outcome],
        };
        match self.track(caller, group, &[Step::plain(SYNC_GROUP)], &[], send).pop() {
            // The group was removed after its files had been moved.
            Some(Err(Errno::EREMCHG)) => *self.claims() = Claims::default(),
            Some(Err(e)) => return Err(e),
            _ => {}
        }
        Ok(())
    }

    /// Servers of 0.1.0 cannot sync a whole group.
    fn sync_each_object(&self, caller: &Caller, group: &impl LeaseClient) -> Outcome {
        let objects = self.claims().stale_objects(u64::MAX);
        for gfid in objects {
            match group.call_as(caller, &Fop::Fsync { gfid, data_only: false }, &[]) {
                Ok(_) | Err(Errno::ENOENT) => {}
                Err(e) => return Err(e),
            }
        }
        Ok((Reply::Done, bytes::Bytes::new()))
    }
}
