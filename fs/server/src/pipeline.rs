//! Executes the compound requests of one connection that consist of deferred operations.
//!
//! All their operations are with the core at once, and the next request is read meanwhile. So a mount's link, the link to the other
//! bricks and the disks work at the same time. The operations are submitted in order, and the requests are answered in order.
//!
//! If the core asks for a retry of one operation, every unanswered request gets that answer, and so does each that follows them. Nothing
//! is submitted after that, so no operation overtakes the refused one.

use crate::admission::Admission;
use crate::brick::{BrickServer, Response, Route, Sink};
use crate::compound::{RESPONSE_TIMEOUT, core_request, split_payload};
use crate::leases::Permit;
use crate::outbox::Outbox;
use crate::transport::Message;
use brickraft_brick::replica::{ClientRequest, ReplicaError, ReplicaEvent};
use brickraft_driver::task;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::internal::envelope::Position;
use brickraft_vocabulary::session::Conditions;
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::volume::Through;
use brickraft_vocabulary::wire::SeveralAnswer;
use bytes::{Bytes, BytesMut};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use tokio::sync::Notify;

/// After this many operations of a request the task yields, so that they are sent and the other bricks work in parallel.
const BURST_MAX: usize = 16;

/// A request that has not been answered.
struct Pending {
    id: u64,
    /// The number under which the core answers its first operation.
    first: u64,
    outcomes: Vec<Option<Outcome>>,
    missing: usize,
    permit: Permit,
}

#[derive(Default)]
struct State {
    /// Flow control bounds it.
    pending: VecDeque<Pending>,
    next_number: u64,
    /// Operations that the core has not answered.
    in_flight: usize,
    failure: Option<ReplicaError>,
}

/// Gathers the core's responses, and answers the requests that are complete.
pub(crate) struct Collector {
    state: RefCell<State>,
    /// Notified when no operation is in flight any more.
    idle: Notify,
    responses: Rc<Outbox>,
}

impl Collector {
    fn respond(&self, id: u64, answer: &SeveralAnswer, data: Bytes) {
        self.responses.push(Message::encode(id, answer, data));
    }

    /// Returns the number of its first operation.
    fn begin(&self, id: u64, steps: usize, permit: Permit) -> u64 {
        let mut state = self.state.borrow_mut();
        let first = state.next_number;
        state.next_number += steps as u64;
        state.pending.push_back(Pending { id, first, outcomes: vec![None; steps], missing: steps, permit });
        first
    }

    /// Takes the response to one operation.
    pub(crate) fn record(&self, Response { request, result, payload }: Response) {
        let state = &mut *self.state.borrow_mut();
        let place = state.pending.iter_mut().rfind(|pending| pending.first <= request);
        // Other responses belong to requests that have failed.
        let Some(pending) = place else { return };
        let Some(outcome @ None) = pending.outcomes.get_mut((request - pending.first) as usize) else { return };
        *outcome = Some(match result {
            Ok(reply) => Ok((reply, payload)),
            Err(ReplicaError::Errno(e)) => Err(e),
            Err(e) => return self.fail_in(state, e),
        });
        pending.missing -= 1;
        state.in_flight -= 1;
        let complete = state.pending.iter().take_while(|pending| pending.missing == 0).count();
        for Pending { id, outcomes, permit, .. } in state.pending.drain(..complete) {
            let mut data = BytesMut::new();
            let outcomes = outcomes.into_iter().map(|outcome| split_payload(outcome.unwrap_or(Err(Errno::EIO)), &mut data)).collect();
            permit.finish();
            self.respond(id, &Ok(outcomes), data.freeze());
        }
        if state.in_flight == 0 {
            self.idle.notify_waiters();
        }
    }

    /// Tells the mount to retry all unanswered requests.
    pub(crate) fn fail(&self, error: ReplicaError) {
        self.fail_in(&mut self.state.borrow_mut(), error);
    }

    fn fail_in(&self, state: &mut State, error: ReplicaError) {
        // The permits are not finished, because some operations may still be with the core.
        state.pending.drain(..).for_each(|pending| self.respond(pending.id, &Err(error.clone()), Bytes::new()));
        (state.in_flight, state.failure) = (0, Some(error));
        self.idle.notify_waiters();
    }
}

/// See the module's text.
pub(crate) struct Pipeline<'a> {
    server: &'a Rc<BrickServer>,
    session: u64,
    admission: &'a Admission,
    route: Route,
    collector: Rc<Collector>,
    /// Files whose open may still be in flight.
    opening: Vec<Gfid>,
}

impl<'a> Pipeline<'a> {
    pub(crate) fn new(server: &'a Rc<BrickServer>, session: u64, admission: &'a Admission, responses: Rc<Outbox>) -> Self {
        let collector = Rc::new(Collector { state: RefCell::default(), idle: Notify::new(), responses });
        Self { route: server.route(Sink::Pipeline(collector.clone())), server, session, admission, collector, opening: Vec::new() }
    }

    /// Waits until the core has answered all operations that it was given.
    pub(crate) async fn drain(&mut self) {
        // Created before the check, so that no notification is missed.
        let idle = self.collector.idle.notified();
        if self.collector.state.borrow().in_flight > 0 && task::timeout(RESPONSE_TIMEOUT, idle).await.is_err() {
            self.collector.fail(ReplicaError::Busy);
        }
        self.opening.clear();
    }

    /// Begins a new sequence of requests, which does not depend on the success of the last one.
    pub(crate) async fn restart(&mut self) {
        self.drain().await;
        self.collector.state.borrow_mut().failure = None;
    }

    /// Why the requests of this sequence must be retried.
    pub(crate) fn failure(&self) -> Option<ReplicaError> {
        self.collector.state.borrow().failure.clone()
    }

    /// See [`Collector::fail`].
    pub(crate) fn fail(&self, error: ReplicaError) {
        self.collector.fail(error);
    }

    /// Gives the core all `steps` of the request `id`. They must be deferred ones, and at least one.
    pub(crate) async fn submit(&mut self, id: u64, position: Position, steps: &[Step], mut payload: Bytes, permit: Permit) {
        if let Some(error) = self.failure() {
            permit.finish();
            return self.collector.respond(id, &Err(error), Bytes::new());
        }
        let was_revoked = self.server.fence(self.session, Conditions::default()).is_some();
        let first = self.collector.begin(id, steps.len(), permit);
        for (index, step) in steps.iter().enumerate() {
            let Step::Late { fop, time, .. } = step else { unreachable!("the caller has checked") };
            if index > 0 && index % BURST_MAX == 0 {
                task::yield_now().await;
            }
            // A file counts as open only after a second brick has confirmed it. An operation that overtook the open could leave the
            // file open for ever, remove it under its reader, or read what is about to be repaired.
            match fop {
                Fop::Open { gfid, .. } => self.opening.push(*gfid),
                Fop::Release { gfid } if !self.opening.contains(gfid) => {}
                _ if self.opening.is_empty() => {}
                _ => self.drain().await,
            }
            let (number, data, position) = (first + index as u64, payload.split_to(step.bytes()), position.step(index));
            let allowed = || self.server.check_time(self.admission, fop, *time).and(self.server.check_boundary(self.admission, fop, &data));
            let check = || self.admission.deferred_refusal(fop).or_else(|| allowed().err());
            let refusal = match check() {
                None => self.server.preserve(self.admission, (self.session, position.op), (fop, &data)).await.err().or_else(check),
                refusal => refusal,
            };
            // The session was revoked while the request waited. Its retry is checked for conflicts.
            if !was_revoked && self.server.fence(self.session, Conditions::default()).is_some() {
                self.fail(ReplicaError::Busy);
            }
            if self.failure().is_some() {
                return;
            }
            self.collector.state.borrow_mut().in_flight += 1;
            let refusal = refusal.or_else(|| {
                let request = core_request(position, (self.route.conn, number), self.session, Through::default(), fop.clone(), data);
                (!self.server.deliver(ReplicaEvent::Client(ClientRequest { time: Some(*time), ..request }))).then_some(ReplicaError::Busy)
            });
            if let Some(refusal) = refusal {
                self.collector.record(Response { request: number, result: Err(refusal), payload: Bytes::new() });
            }
        }
    }
}
