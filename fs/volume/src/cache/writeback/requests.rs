//! Requests that cannot be deferred. They wait for the deferred changes that they depend on, and their replies fill the cache.

use super::queue::Needs;
use super::{State, WriteBack, single};
use crate::group::lease::LeaseClient;
use brickraft_driver::mutation::Mutation;
use brickraft_driver::sync::MutexGuard;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid};
use brickraft_vocabulary::leases::{LeaseReply, LeaseRequest, Rights};
use brickraft_vocabulary::steps::{Outcome, STEPS_MAX, Step};
use std::collections::BTreeSet;

pub(crate) fn last_outcome(mut outcomes: Vec<Outcome>) -> Outcome {
    outcomes.pop().unwrap_or(Err(Errno::EIO))
}

impl State {
    /// The rename of a file waits only for its directories and files, if the cache knows those.
    fn needs_of_rename(&self, fop: &Fop) -> Option<Needs> {
        let mut objects = matches!(fop, Fop::Rename { .. }).then(Vec::new)?;
        for (dir, name) in fop.names() {
            let known = self.cache.name(dir, name);
            let is_simple = known.map_or_else(|| self.cache.lacks_name(dir, name), |known| known.is_plain() && known.kind != FileKind::Dir);
            is_simple.then(|| objects.extend([dir].into_iter().chain(known.map(|known| known.gfid))))?;
        }
        Some(Needs::objects(objects))
    }
}

impl<V: LeaseClient> WriteBack<V> {
    /// One request without leases.
    pub(super) fn request(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        self.unsynced.track(caller, &self.volume, steps, payload, || match steps {
            [Step::Do { fop, through, .. }] => vec![self.volume.call_through_as(caller, fop, payload, *through)],
            _ => self.volume.compound_as(caller, steps, payload),
        })
    }

    /// One request with leases. It leaves the caller's validity alone.
    ///
    /// After a change of names the kernel asks for the directory's attributes, so their outcomes follow those of `steps`.
    fn request_leases(&self, caller: &Caller, steps: &[Step], payload: &[u8], leases: &LeaseRequest) -> (Vec<Outcome>, Option<LeaseReply>) {
        let changes = steps.iter().filter(|step| !step.is_late()).filter_map(Step::fop).filter(|fop| fop.effects().is_change());
        let mut dirs: BTreeSet<Gfid> = changes.flat_map(Fop::names).map(|(dir, _)| dir).filter(|dir| !dir.is_per_group()).collect();
        if steps.len() + dirs.len() > STEPS_MAX {
            dirs.clear();
        }
        let all: Vec<Step> = steps.iter().cloned().chain(dirs.into_iter().map(|gfid| Step::plain(Fop::GetAttr { gfid }))).collect();
        let mut reply = None;
        let send = || self.volume.compound_with_leases(&caller.clone(), &all, payload, (leases, &mut reply));
        let outcomes = self.unsynced.track(caller, &self.volume, steps, payload, send);
        if let Some((gfid, host, time)) = reply.as_ref().and_then(|reply| reply.waited.as_ref()) {
            self.volume.stats().waited(*gfid, host, *time);
        }
        (outcomes, reply)
    }

    /// Asks the servers, once they have done what was deferred before. `wanted` are leases beyond those that come with the reply.
    pub(crate) fn ask(&self, caller: &Caller, steps: &[Step], payload: &[u8], wanted: &[(Gfid, Rights)]) -> Result<Vec<Outcome>, Errno> {
        caller.waits()?;
        let needs = single(steps).and_then(|(fop, ..)| self.state().needs_of_rename(fop)).unwrap_or_else(|| Needs::of(steps));
        self.ask_now(caller, self.settled(caller, &needs, None)?, steps, payload, wanted)
    }

    /// The same for a request that need not wait. `state` is still locked, so nothing was deferred since that was found.
    pub(crate) fn ask_now(
        &self,
        caller: &Caller,
        mut state: MutexGuard<'_, State>,
        steps: &[Step],
        payload: &[u8],
        wanted: &[(Gfid, Rights)],
    ) -> Result<Vec<Outcome>, Errno> {
        self.scope().inspect(|scope| self.validate_cache(*scope, &mut state));
        let leases = self.lease_request(caller, &mut state, steps, wanted);
        self.exchange(caller, state, steps, payload, leases)
    }

    /// Sends a request, and caches its reply. The cache in `state` has been validated.
    pub(super) fn exchange(
        &self,
        caller: &Caller,
        mut state: MutexGuard<'_, State>,
        steps: &[Step],
        payload: &[u8],
        leases: Option<LeaseRequest>,
    ) -> Result<Vec<Outcome>, Errno> {
        let (begun, confirmed) = (state.cache.begin(steps), state.queue.confirmed());
        drop(state);
        let asked = super::clock::here();
        let (mut outcomes, reply) = match &leases {
            Some(leases) => self.request_leases(caller, steps, payload, leases),
            None => (self.request(caller, steps, payload), None),
        };
        let mut state = self.state();
        state.clock.hear(steps, &outcomes, asked);
        steps.iter().filter_map(|step| Some((step.fop()?, step.bytes()))).for_each(|(fop, bytes)| self.room.charge(fop, bytes));
        let shown = Needs::shown(steps, &outcomes);
        if state.queue.changed_since(confirmed, &shown) && !Mutation::TrustOvertakenReply.is_on() {
            drop(state);
            self.settle(caller, &shown)?;
            let mut outcomes = self.request(caller, steps, payload);
            self.state().cache.show_all(&mut outcomes);
            return Ok(outcomes);
        }
        let scope = self.scope();
        match scope {
            Some(scope) => {
                self.validate_cache(scope, &mut state);
                let now = (!self.volume.no_atime().files).then(|| state.clock.roughly());
                state.cache.take_leases(steps, &begun, reply.as_ref());
                state.cache.check_pages(steps, caller.range(), &begun);
                state.cache.end(steps, &outcomes, begun, now);
            }
            // Whatever somebody else has learnt meanwhile may have been before this change.
            None => state.cache.abandon(&begun),
        }
        outcomes.truncate(steps.len().max(1));
        state.cache.show_all(&mut outcomes);
        if leases.is_some() {
            self.set_validity(caller, &mut state, scope, steps, &outcomes);
        }
        // The volume's options may have changed: who may use it, and how.
        if outcomes.iter().any(|outcome| matches!(outcome, Err(Errno::EROFS | Errno::EACCES))) {
            state.suspend();
        }
        Ok(outcomes)
    }
}
