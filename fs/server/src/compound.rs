//! Executes compound requests, and the operations of squashed users, whose permissions the server must check ([`crate::squash`]).
//!
//! Each operation goes to the core as an ordinary request under the mount's own number. So replication and retries know nothing of
//! compounds, and one that is repeated after a failover executes each of its operations once. Here they are executed one after the
//! other, except for consecutive listings; [`crate::pipeline`] has deferred ones in flight together.

mod copy;

use crate::admission::Admission;
use crate::brick::{BrickServer, Response, Route, Sink};
use crate::leases::Operations;
use crate::root_group::{Credentials, GroupCheck};
use crate::roster::Fence;
use brickraft_brick::replica::{ClientRequest, ReplicaError, ReplicaEvent};
use brickraft_driver::{now, task};
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::copy::is_source;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply, TimeSpec};
use brickraft_vocabulary::internal::envelope::Position;
use brickraft_vocabulary::steps::{Outcome, Step, fits};
use brickraft_vocabulary::volume::Through;
use brickraft_vocabulary::wire::SeveralAnswer;
use bytes::{Bytes, BytesMut};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::mpsc;

/// A brick that was closed answers nothing. After this long the mount is told to retry, which is harmless.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The result of an operation. [`ReplicaError::Errno`] is final; other errors mean that it is to be retried.
type Answer = Result<(Reply, Bytes), ReplicaError>;

/// The request for the core; its response goes to `request` on `conn`.
pub(crate) fn core_request(
    position: Position,
    (conn, request): (u64, u64),
    session: u64,
    through: Through,
    fop: Fop,
    payload: Bytes,
) -> ClientRequest {
    let (Position { op, acked, retry, epoch }, Through { fence, hold }) = (position, through);
    ClientRequest { conn, request, session, op, acked, retry, epoch, fence, hold, time: None, fop, payload }
}

/// One for each connection of a mount.
pub(crate) struct CompoundExecutor<'a> {
    server: &'a Rc<BrickServer>,
    session: u64,
    admission: &'a Admission,
    route: Route,
    responses: mpsc::UnboundedReceiver<Response>,
    last_request: u64,
    /// Set while a deferred operation of a revoked session runs, with its time.
    fenced: Option<(Fence, TimeSpec)>,
    /// The supplementary groups that came with the current request.
    pub groups: Option<Vec<u32>>,
    /// The core has not answered the last operation, which may still be in flight.
    pub has_timed_out: bool,
}

impl<'a> CompoundExecutor<'a> {
    pub(crate) fn new(server: &'a Rc<BrickServer>, session: u64, admission: &'a Admission) -> Self {
        let (sink, responses) = mpsc::unbounded_channel();
        Self {
            route: server.route(Sink::Local(sink)),
            server,
            session,
            admission,
            responses,
            last_request: 0,
            fenced: None,
            groups: None,
            has_timed_out: false,
        }
    }

    /// Has the core execute an operation of `session`. Session 0 is the server itself.
    async fn execute(&mut self, session: u64, position: Position, through: Through, fop: Fop, payload: Bytes) -> Answer {
        self.server.preserve(self.admission, (session, position.op), (&fop, &payload)).await?;
        if session == self.session {
            self.server.check_boundary(self.admission, &fop, &payload)?;
        }
        let (fence, time) = self.fenced.filter(|_| session == self.session).unzip();
        fence.map_or(Ok(()), |fence| self.server.check_fence(fence, position.op, &fop, payload.len()))?;
        self.last_request += 1;
        let request = core_request(position, (self.route.conn, self.last_request), session, through, fop, payload);
        if !self.server.deliver(ReplicaEvent::Client(ClientRequest { time, ..request })) {
            return Err(ReplicaError::Busy);
        }
        loop {
            let response = task::timeout(RESPONSE_TIMEOUT, self.responses.recv()).await;
            self.has_timed_out = response.is_err();
            let Ok(Some(Response { request, result, payload })) = response else { return Err(ReplicaError::Busy) };
            // Other responses belong to requests that were given up.
            if request == self.last_request {
                return result.map(|reply| (reply, payload));
            }
        }
    }

    /// Executes the listings with which `steps` begin, all at once: each waits for a second brick, and perhaps for the disk.
    async fn list_together(&mut self, position: Position, steps: &[Step]) -> VecDeque<Answer> {
        let (first, mut answers, mut missing) = (self.last_request + 1, VecDeque::new(), 0);
        for (index, step) in steps.iter().enumerate() {
            let Step::Do { fop: fop @ Fop::ReadDir { .. }, through, bytes: 0 } = step else { break };
            self.last_request += 1;
            let refusal = self.admission.refusal(fop).or_else(|| self.server.check_boundary(self.admission, fop, &[]).err());
            let request =
                core_request(position.step(index), (self.route.conn, self.last_request), self.session, *through, fop.clone(), Bytes::new());
            missing += usize::from(refusal.is_none() && self.server.deliver(ReplicaEvent::Client(request)));
            answers.push_back(Err(refusal.unwrap_or(ReplicaError::Busy)));
        }
        while missing > 0
            && let Ok(Some(Response { request, result, payload })) = task::timeout(RESPONSE_TIMEOUT, self.responses.recv()).await
        {
            if let Some(answer) = request.checked_sub(first).and_then(|index| answers.get_mut(index as usize)) {
                (*answer, missing) = (result.map(|reply| (reply, payload)), missing - 1);
            }
        }
        answers
    }

    /// Executes an operation on the server's own behalf.
    pub(crate) async fn execute_own(&mut self, epoch: u64, fop: Fop) -> Answer {
        self.execute(0, Position { epoch, ..Position::default() }, Through::default(), fop, Bytes::new()).await
    }

    /// Answers a query from the primary's disk. If that fails it goes through the core, which checks with a second brick.
    pub(crate) async fn query(&mut self, epoch: u64, fop: Fop) -> Result<Result<Reply, Errno>, ReplicaError> {
        self.server.prefetch(&fop).await;
        if let Some(known @ (Ok(_) | Err(Errno::ENODATA | Errno::EOPNOTSUPP))) = self.server.core(|core| core.look(&fop)).flatten() {
            return Ok(known);
        }
        match self.execute_own(epoch, fop).await {
            Ok((reply, _)) => Ok(Ok(reply)),
            Err(ReplicaError::Errno(e)) => Ok(Err(e)),
            Err(e) => Err(e),
        }
    }

    /// Whether squashed users of this session have the file open with the access `want`.
    pub(crate) fn has_opened(&self, gfid: Gfid, want: u32) -> bool {
        self.server.open_files.allows(self.session, gfid, want)
    }

    /// Executes one operation if `user` is permitted to. Older mounts name no user.
    pub(crate) async fn operation(
        &mut self,
        user: Option<User>,
        position: Position,
        through: Through,
        mut fop: Fop,
        data: Bytes,
    ) -> Answer {
        if let Some(refusal) = self.admission.refusal(&fop) {
            return Err(refusal);
        }
        let anonymous = self.admission.anonymous(user)?;
        if let Some(anonymous) = anonymous {
            // The permission check may itself change the file, and waits.
            self.server.check_boundary(self.admission, &fop, &data)?;
            self.check_permissions(anonymous, position.epoch, &mut fop).await?;
        } else if let (Some(user), Some(anonymous_gid)) = (user, self.admission.anonymous_group()) {
            self.server.check_boundary(self.admission, &fop, &data)?;
            let who = Credentials { user, groups: self.groups.clone(), anonymous_gid };
            GroupCheck { executor: self, who, epoch: position.epoch }.fop(&mut fop).await?;
        }
        self.server.check_boundary(self.admission, &fop, &data)?;
        let tracked = anonymous.is_some().then(|| fop.clone());
        let mut answer = self.execute(self.session, position, through, fop, data).await;
        if let Ok((Reply::Objects(objects), _)) = &mut answer {
            objects.retain(|(gfid, ..)| self.server.may_see(self.admission, *gfid));
        }
        if let (Some(fop), Ok(_)) = (tracked, &answer) {
            self.server.open_files.note(self.session, &fop);
        }
        answer
    }

    async fn step(&mut self, user: Option<User>, position: Position, step: &Step, payload: Bytes) -> Answer {
        if let Step::Late { fop, time, .. } = step {
            self.server.check_time(self.admission, fop, *time)?;
        }
        if let Step::Lease { bucket, writes } = step {
            let is_granted = self.server.may_lease(self.admission, self.session, Some(*bucket))
                && self.server.leases.update(|table| table.grant_bucket(now(), self.session, *bucket, *writes));
            return Ok((if is_granted { Reply::Leased } else { Reply::Done }, Bytes::new()));
        }
        // For a squashed user the permission check of the change itself drops these bits.
        if matches!(step, Step::DropSetId { .. }) && self.admission.anonymous(user)?.is_some() {
            return Ok((Reply::Done, Bytes::new()));
        }
        let mut answers = Vec::new();
        for query in step.questions() {
            answers.push(self.query(position.epoch, query).await?);
        }
        match step.settle(answers).map_err(ReplicaError::Errno)? {
            // The request's own permit does not cover this change of the mode, since it is rarely needed.
            Some(fop) if step.fop().is_none() => {
                let permit = Box::pin(self.server.permit(self.admission, self.session, &Operations::one(&fop, 0))).await?;
                self.operation(user, position, step.through(), fop, payload).await.inspect(|_| permit.finish())
            }
            Some(fop) => self.operation(user, position, step.through(), fop, payload).await,
            None => Ok((Reply::Done, Bytes::new())),
        }
    }

    /// The same, but a deferred operation is checked against the `fence`.
    async fn fenced_step(&mut self, user: Option<User>, position: Position, fence: Option<Fence>, step: &Step, payload: Bytes) -> Answer {
        let late = if let Step::Late { fop, time, .. } = step { fence.map(|fence| (fence, fop, *time)) } else { None };
        self.fenced = late.map(|(fence, _, time)| (fence, time));
        let answer = self.step(user, position, step, payload).await;
        self.fenced = None;
        match (answer, late) {
            (Err(ReplicaError::Errno(e)), Some((fence, fop, _))) => {
                Err(ReplicaError::Errno(self.server.fence_dependents(fence, fop, e).await?))
            }
            (answer, _) => answer,
        }
    }

    /// Executes `steps` in order, up to the first failure of a step that is not deferred.
    pub(crate) async fn compound(
        &mut self,
        user: Option<User>,
        position: Position,
        fence: Option<Fence>,
        steps: &[Step],
        mut payload: Bytes,
    ) -> (SeveralAnswer, Bytes) {
        if !fits(steps, payload.len()) {
            return (Err(ReplicaError::Errno(Errno::EINVAL)), Bytes::new());
        }
        if steps.iter().any(is_source) {
            return self.copy(user, position, steps).await;
        }
        let (mut outcomes, mut data) = (Vec::with_capacity(steps.len()), BytesMut::new());
        let mut listings = VecDeque::new();
        for (index, step) in steps.iter().enumerate() {
            if listings.is_empty() && !self.admission.squashes() {
                listings = self.list_together(position.step(index), &steps[index..]).await;
            }
            let answer = match listings.pop_front() {
                Some(listing) => listing,
                None => self.fenced_step(user, position.step(index), fence, step, payload.split_to(step.bytes())).await,
            };
            match answer {
                Ok(done) => outcomes.push(split_payload(Ok(done), &mut data)),
                Err(ReplicaError::Errno(e)) => {
                    outcomes.push((Err(e), 0));
                    if !step.is_late() {
                        break;
                    }
                }
                Err(e) => return (Err(e), Bytes::new()),
            }
        }
        (Ok(outcomes), data.freeze())
    }
}

/// An outcome as a response carries it: the data that was read is appended to `payload`, and its length stays with the outcome.
pub(crate) fn split_payload(outcome: Outcome, payload: &mut BytesMut) -> (Result<Reply, Errno>, u32) {
    match outcome {
        Ok((reply, read)) => {
            payload.extend_from_slice(&read);
            (Ok(reply), read.len() as u32)
        }
        Err(e) => (Err(e), 0),
    }
}
