//! A request's way through the lease table: it waits for conflicting leases before it runs, and gets its own afterwards.

use super::LeaseManager;
use crate::admission::Admission;
use crate::brick::BrickServer;
use brickraft_brick::replica::{ReplicaError, changes, named_objects};
use brickraft_driver::{now, since, task};
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, FopResult, Gfid};
use brickraft_vocabulary::gate::Gate;
use brickraft_vocabulary::leases::{DELIVERY, Footprint, LeaseReply, LeaseRequest, MARGIN, Parts, Rights, Ticket};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::session::Conditions;
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::stripe::StripeOp;
use brickraft_vocabulary::wire::{LEASE, NOTICE};
use bytes::Bytes;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

/// What a permit is for.
pub(crate) struct Operations<'a> {
    /// Each with the length of its data.
    fops: Vec<(&'a Fop, usize)>,
    is_deferred: bool,
    leases: Option<&'a LeaseRequest>,
    conditions: Conditions,
}

impl<'a> Operations<'a> {
    pub(crate) fn one(fop: &'a Fop, len: usize) -> Self {
        Self { fops: vec![(fop, len)], is_deferred: false, leases: None, conditions: Conditions::default() }
    }

    pub(crate) fn compound(steps: &'a [Step], leases: Option<&'a LeaseRequest>) -> Self {
        let fops = steps.iter().filter_map(|step| Some((step.fop()?, step.bytes()))).collect();
        Self { fops, is_deferred: steps.iter().all(Step::is_late), leases, conditions: Conditions::default() }
    }

    pub(crate) fn under(self, conditions: Conditions) -> Self {
        Self { conditions, ..self }
    }

    /// The names that they change. Those of deferred operations are protected by a lease on their directory.
    fn names(&self) -> impl Iterator<Item = (Gfid, Bytes)> {
        let changes = self.fops.iter().filter(|(fop, _)| !self.is_deferred && changes(fop));
        changes.flat_map(|(fop, _)| fop.names()).map(|(dir, name)| (dir, name.clone()))
    }
}

/// Permission to execute a request. Until it is finished, no other session gets a lease on what it changes.
pub(crate) struct Permit {
    manager: Rc<LeaseManager>,
    ticket: Ticket,
    is_running: bool,
    /// Its entries in [`LeaseManager::changing_names`].
    names: Vec<(Gfid, Bytes)>,
    /// `None`: the request has not asked for one, or its names could not be resolved.
    reply: Option<Box<LeaseReply>>,
}

impl Permit {
    /// False: it holds up nobody, and need not be finished.
    pub(crate) fn has_changes(&self) -> bool {
        !self.ticket.is_empty() || !self.names.is_empty()
    }

    /// Tells the mount for which object and session the request has waited.
    fn note_wait(&mut self, holder: Option<(Gfid, u64)>, began: Instant) {
        if let (Some(reply), Some((gfid, holder))) = (&mut self.reply, holder) {
            reply.waited = Some((gfid, self.manager.table().host(holder).into(), since(began)));
        }
    }

    /// The request was executed, or never will be.
    pub(crate) fn finish(mut self) {
        self.is_running = false;
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        for name in &self.names {
            self.manager.changing_names.borrow_mut().remove(name);
            self.manager.names_released.notify_waiters();
        }
        match std::mem::take(&mut self.ticket) {
            ticket if ticket.is_empty() => {}
            ticket if self.is_running => self.manager.abandoned.borrow_mut().push((now() + DELIVERY, ticket)),
            ticket => self.manager.table.borrow_mut().finish(ticket),
        }
    }
}

impl BrickServer {
    /// False while another session has locked names there: a mount that cached them would miss how that ends.
    pub(crate) fn may_lease(&self, admission: &Admission, session: u64, bucket: Option<Bucket>) -> bool {
        !admission.squashes()
            && self.core(|core| core.may_lease(session, bucket)) != Some(false)
            && self.roster_blocker(session, true, bucket.map(std::iter::once)).is_none()
    }

    /// Waits until no other session holds a lease that conflicts with the operations. After an error the mount has to retry.
    pub(crate) async fn permit(&self, admission: &Admission, session: u64, operations: &Operations<'_>) -> Result<Permit, ReplicaError> {
        let moves_buckets = operations.fops.iter().any(|(fop, _)| new_barrier(fop).is_some()) && admission.is_mover();
        if moves_buckets {
            self.roster.reload().await?;
        }
        let has_changes = operations.fops.iter().any(|(fop, _)| changes(fop));
        let (manager, began, mut names_deadline) = (&self.leases, now(), None);
        let (ticket, reply) = (manager.update(|table| table.ticket(session)), operations.leases.map(|_| Box::default()));
        let mut permit = Permit { manager: manager.clone(), ticket, is_running: false, names: Vec::new(), reply };
        let footprint = loop {
            self.roster.loaded().await?;
            // After a wait, other objects may be behind the names.
            let (mut footprint, is_resolved) = self.footprint(admission, session, operations);
            // During a takeover the request would wait in the core anyway.
            if !is_resolved && !operations.is_deferred && self.config.borrow().primary == self.id && since(began) < DELIVERY {
                task::sleep(MARGIN / 10).await;
                continue;
            }
            let busy: Vec<_> = operations.names().filter(|name| manager.changing_names.borrow().contains(name)).collect();
            if !busy.is_empty() && now() < *names_deadline.get_or_insert_with(|| now() + LEASE) {
                let _ = Box::pin(task::timeout(MARGIN, manager.names_released.notified())).await;
                continue;
            }
            // The other request is stuck, and may put any object there.
            busy.iter().for_each(|(dir, _)| footprint.insert(dir.bucket(), &Rights::ALL));
            // Leases of an earlier primary did not conflict with each other.
            let is_leased = operations.is_deferred && has_changes && operations.conditions.replay_of.is_none() && self.may_defer(session);
            let buckets = (!moves_buckets).then(|| footprint.uses.keys().map(|scope| scope.bucket));
            if let Some(blocker) = self.roster_blocker(session, has_changes, buckets).filter(|_| !is_leased) {
                let (limit, changed) = (blocker.until.map_or(NOTICE, |until| until.saturating_duration_since(now())), &blocker.changed);
                let _ = Box::pin(task::timeout(limit, changed.as_deref().unwrap_or(&manager.released).notified())).await;
                permit.note_wait(footprint.uses.keys().find_map(|scope| Some((scope.object?, blocker.session))), began);
                continue;
            }
            let Some(wait) = manager.update(|table| table.resolve(now(), &mut permit.ticket, &footprint)) else {
                if operations.conditions.deadline.is_some_and(|deadline| self.uptime() >= deadline) {
                    return Err(ReplicaError::Busy);
                }
                // A rebalance moves objects, but does not change them.
                let is_tracked = self.has_revocations() && !admission.is_mover();
                // Its footprint is only a guess.
                if is_tracked && has_changes && !is_resolved {
                    return Err(ReplicaError::Busy);
                }
                match is_tracked.then(|| self.track_changes(session, &footprint, &operations.fops)).flatten() {
                    Some(serial) => self.roster.committed(serial, NOTICE).await?,
                    None => break footprint,
                }
                continue;
            };
            let released = || Box::pin(task::timeout(wait.until.saturating_duration_since(now()), manager.released.notified()));
            while released().await.is_ok() && manager.table().still_waits(&wait) {}
            permit.note_wait(wait.holder, began);
            names_deadline.take_if(|_| busy.is_empty());
        };
        permit.names = operations.names().filter(|name| manager.changing_names.borrow_mut().insert(name.clone())).collect();
        permit.reply.take_if(|_| footprint.uses.iter().any(|(scope, used)| scope.object.is_none() && used.writes()));
        manager.update(|table| table.start(now(), &mut permit.ticket, &footprint, permit.reply.is_some()));
        permit.is_running = true;
        if let Some(reply) = &mut permit.reply {
            reply.unlinked = footprint.unlinked;
        }
        Ok(permit)
    }

    /// Whether the objects behind an operation's names matter: to other sessions, or to a mount that caches them.
    fn resolves(&self, session: u64, fop: &Fop, operations: &Operations<'_>) -> bool {
        self.leases.table().may_conflict(session, changes(fop)) || (changes(fop) && (operations.leases.is_some() || self.has_revocations()))
    }

    /// Calls `load` with the queries that [`Self::permit`] will make.
    pub(crate) fn plan_queries(&self, session: u64, operations: &Operations<'_>, load: impl Fn(&Fop)) {
        for (fop, len) in &operations.fops {
            if let Fop::Read { gfid, .. } | Fop::ReadDir { gfid, .. } | Fop::Stripe { gfid, .. } = **fop {
                load(&Fop::GetAttr { gfid });
            }
            let has_names = matches!(fop, Fop::ReadDir { .. }) || (fop.names().next().is_some() && fop.creates().is_none());
            if has_names && self.resolves(session, fop, operations) {
                Footprint::new(operations.is_deferred, None).add(fop, *len, &|query| {
                    load(query);
                    None
                });
            }
        }
    }

    /// The footprint, and false if it is a guess because the brick does not serve.
    fn footprint(&self, admission: &Admission, session: u64, operations: &Operations<'_>) -> (Footprint, bool) {
        let is_resolved = Cell::new(true);
        let look = |query: &Fop| {
            let answer = self.core(|core| core.look(query))?;
            is_resolved.set(is_resolved.get() && answer.is_some());
            answer.filter(|answer| !answer.as_ref().is_err_and(|e| e.is_trouble()))
        };
        let mut footprint = Footprint::new(operations.is_deferred, operations.leases.and_then(|leases| leases.range.clone()));
        for (fop, len) in operations.fops.iter().filter(|(fop, _)| self.core(|core| core.is_reclaim_step(fop)) != Some(true)) {
            footprint.add(fop, *len, &|query| self.resolves(session, fop, operations).then(|| look(query))?);
            // A commit that is replayed has lost the lease that covered the rest of its range.
            if let Fop::Stripe { gfid, op: StripeOp::Commit { end, .. } } = **fop
                && operations.is_deferred
                && !self.leases.table().is_writer(session, gfid)
            {
                footprint.insert(gfid, &Rights::new(Parts::NONE, Parts::bytes(0..end)));
            }
            // The object of a file handle, which has only half of its gfid, may be any whose creation a writer has deferred.
            if let Fop::GetAttr { gfid } = fop
                && gfid.is_placeholder()
            {
                footprint.insert(gfid.bucket(), &Rights::read(Parts::ALL));
            }
            // The permission check of a squashed user clears set-id bits.
            if changes(fop) && !operations.is_deferred && admission.squashes() {
                named_objects(fop).for_each(|gfid| footprint.insert(gfid, &Rights::exclusive(Parts::PERMISSIONS)));
            }
        }
        // Readers may know the object of a creation that is repeated.
        let is_new = |gfid: Gfid| !self.leases.table().has_readers(gfid.bucket()) || !matches!(look(&Fop::GetAttr { gfid }), Some(Ok(_)));
        footprint.created.retain(|(_, gfid)| is_new(*gfid));
        for (gfid, rights) in operations.leases.iter().filter(|leases| !leases.is_optional).flat_map(|leases| &leases.wanted) {
            if !self.leases.table().is_in_demand(now(), session, *gfid) {
                footprint.guess(*gfid, rights);
            }
        }
        if self.leases.table().may_conflict(session, false) && admission.is_mover() {
            // A rebalance learns of deferred changes from the change log, once its migration barrier has recalled the leases.
            footprint.uses.retain(|_, used| used.writes());
        }
        if let Some(barrier) = operations.fops.iter().find_map(|(fop, _)| new_barrier(fop)).filter(|_| admission.is_mover()) {
            let buckets = self.leases.update(|table| table.bar(barrier.closed.into_iter().chain(barrier.gone).collect()));
            buckets.into_iter().for_each(|bucket| footprint.insert(bucket, &Rights::ALL));
        }
        (footprint, is_resolved.get())
    }

    /// Removes the requested leases that the session is not authorized to hold, so that they cause no recalls.
    pub(crate) fn restrict_leases(&self, admission: &Admission, session: u64, request: &mut LeaseRequest) {
        let may_write =
            |gfid| admission.refusal(&Fop::Append { gfid }).is_none() && (gfid.is_placeholder() || self.may_see(admission, gfid));
        let is_allowed = |gfid: Gfid| self.may_lease(admission, session, Some(gfid.bucket())) && may_write(gfid);
        request.wanted.retain(|(gfid, _)| is_allowed(*gfid));
    }

    /// The leases for a compound request that has run.
    pub(crate) fn grant_leases(
        &self,
        (admission, session): (&Admission, u64),
        (permit, request): (&mut Permit, &LeaseRequest),
        steps: &[Step],
        outcomes: &[(FopResult, u32)],
    ) -> Option<Box<LeaseReply>> {
        // A confined client must learn nothing of objects outside its directory.
        let mut reply = permit.reply.take().filter(|_| !matches!(outcomes.last(), Some((Err(Errno::EACCES), _))))?;
        let executed = steps.iter().zip(outcomes).filter_map(|(step, (result, _))| Some((step.fop()?, step.bytes(), result)));
        let is_unlocked = self.may_lease(admission, session, None);
        let may_lease = |bucket| is_unlocked || self.may_lease(admission, session, Some(bucket));
        // After a failover, a primary of an earlier release would let only one mount reclaim a bucket.
        let share_buckets = self.core(|core| core.format_level())? >= FormatLevel::V4;
        reply.granted = self.leases.update(|table| table.grant(now(), (&permit.ticket, request), executed, may_lease, share_buckets));
        Some(reply)
    }
}

/// The migration barrier that `fop` installs, if any.
fn new_barrier(fop: &Fop) -> Option<Gate> {
    match fop {
        Fop::Symlink { parent: Gfid::FAR, target, .. } => std::str::from_utf8(target).ok()?.parse().ok(),
        _ => None,
    }
}
