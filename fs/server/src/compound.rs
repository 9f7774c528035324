//! Executes compound requests, and the operations of squashed users, whose permissions the server must check ([`crate::squash`]).
//!
//! Each operation goes to the core as an ordinary request under the mount's own number. So replication and retries know nothing of
//! compounds, and one that is repeated after a failover executes each of its operations once.

use crate::admission::Admission;
use crate::brick::{BrickServer, Response, Route, Sink};
use brickraft_brick::replica::{ClientRequest, ReplicaError, ReplicaEvent};
use brickraft_driver::task;
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply, TimeSpec};
use brickraft_vocabulary::steps::{Outcome, Step, fits};
use brickraft_vocabulary::volume::Through;
use brickraft_vocabulary::wire::SeveralAnswer;
use bytes::{Bytes, BytesMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::mpsc;

/// A brick that was closed answers nothing. After this long the mount is told to retry, which is harmless.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// After this many operations of a batch the task yields, so that they are sent and the other bricks work in parallel.
const BURST_MAX: usize = 16;

/// The result of an operation. [`ReplicaError::Errno`] is final; other errors mean that it is to be retried.
type Answer = Result<(Reply, Bytes), ReplicaError>;

/// An operation's position in its session.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Position {
    pub op: u64,
    pub acked: u64,
    pub retry: bool,
    pub epoch: u64,
}

impl Position {
    /// The position of a compound's step.
    fn step(self, index: usize) -> Self {
        Self { op: self.op.saturating_add(index as u64), ..self }
    }

    /// The request for the core; its response goes to `request` on `conn`.
    pub(crate) fn request(self, (conn, request): (u64, u64), session: u64, through: Through, fop: Fop, payload: Bytes) -> ClientRequest {
        let (Self { op, acked, retry, epoch }, Through { fence, hold }) = (self, through);
        ClientRequest { conn, request, session, op, acked, retry, epoch, fence, hold, time: None, fop, payload }
    }
}

/// One for each connection of a mount.
pub(crate) struct CompoundExecutor<'a> {
    server: &'a BrickServer,
    session: u64,
    admission: &'a Admission,
    route: Route,
    responses: mpsc::UnboundedReceiver<Response>,
    last_request: u64,
}

impl<'a> CompoundExecutor<'a> {
    pub(crate) fn new(server: &'a Rc<BrickServer>, session: u64, admission: &'a Admission) -> Self {
        let (sink, responses) = mpsc::unbounded_channel();
        Self { route: server.route(Sink::Local(sink)), server, session, admission, responses, last_request: 0 }
    }

    /// Hands an operation of `session` to the core, and returns the number of its response. Session 0 is the server itself.
    fn submit(
        &mut self,
        session: u64,
        position: Position,
        (through, time): (Through, Option<TimeSpec>),
        fop: Fop,
        payload: Bytes,
    ) -> Result<u64, ReplicaError> {
        self.last_request += 1;
        let request = ClientRequest { time, ..position.request((self.route.conn, self.last_request), session, through, fop, payload) };
        if self.server.deliver(ReplicaEvent::Client(request)) { Ok(self.last_request) } else { Err(ReplicaError::Busy) }
    }

    async fn receive(&mut self) -> Result<(u64, Answer), ReplicaError> {
        let Ok(Some(Response { request, result, payload })) = task::timeout(RESPONSE_TIMEOUT, self.responses.recv()).await else {
            return Err(ReplicaError::Busy);
        };
        Ok((request, result.map(|reply| (reply, payload))))
    }

    async fn execute(&mut self, session: u64, position: Position, through: Through, fop: Fop, payload: Bytes) -> Answer {
        let submitted = self.submit(session, position, (through, None), fop, payload)?;
        loop {
            let (request, answer) = self.receive().await?;
            // Other responses belong to requests that were given up.
            if request == submitted {
                return answer;
            }
        }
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
            self.check_permissions(anonymous, position.epoch, &mut fop).await?;
        }
        let tracked = anonymous.is_some().then(|| fop.clone());
        let answer = self.execute(self.session, position, through, fop, data).await;
        if let (Some(fop), Ok(_)) = (tracked, &answer) {
            self.server.open_files.note(self.session, &fop);
        }
        answer
    }

    async fn step(&mut self, user: Option<User>, position: Position, step: &Step, payload: Bytes) -> Answer {
        if let Step::Lease { bucket, writes } = step {
            let is_granted = self.server.may_lease(self.admission, self.session, Some(*bucket))
                && self.server.leases.grant(self.session, *bucket, *writes);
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
            Some(fop) => self.operation(user, position, step.through(), fop, payload).await,
            None => Ok((Reply::Done, Bytes::new())),
        }
    }

    /// Executes deferred operations, all in flight at once.
    async fn pipeline(&mut self, position: Position, steps: &[Step], mut payload: Bytes) -> Result<Vec<Outcome>, ReplicaError> {
        let (mut in_flight, mut outcomes) = (BTreeMap::new(), vec![Err(Errno::EINVAL); steps.len()]);
        let mut opening = Vec::new();
        for (index, step) in steps.iter().enumerate() {
            let (data, Step::Late { fop, time, .. }) = (payload.split_to(step.bytes()), step) else { continue };
            if index > 0 && index % BURST_MAX == 0 {
                task::yield_now().await;
                // The core may accept now what it refused before; later operations must not overtake a refused one.
                self.collect(&mut in_flight, &mut outcomes, false).await?;
            }
            // A file counts as open only after a second brick has confirmed it. An operation that overtook the open could leave the
            // file open for ever, remove it under its reader, or read what is about to be repaired.
            match fop {
                Fop::Open { gfid, .. } => opening.push(*gfid),
                Fop::Release { gfid } if !opening.contains(gfid) => {}
                _ if opening.is_empty() => {}
                _ => {
                    self.collect(&mut in_flight, &mut outcomes, true).await?;
                    opening.clear();
                }
            }
            match self.admission.deferred_refusal(fop) {
                Some(ReplicaError::Errno(e)) => outcomes[index] = Err(e),
                Some(refusal) => return Err(refusal),
                None => {
                    let request = self.submit(self.session, position.step(index), (Through::default(), Some(*time)), fop.clone(), data)?;
                    in_flight.insert(request, index);
                }
            }
        }
        self.collect(&mut in_flight, &mut outcomes, true).await?;
        Ok(outcomes)
    }

    /// Stores the responses that have arrived, or waits for `all` of them.
    async fn collect(&mut self, in_flight: &mut BTreeMap<u64, usize>, outcomes: &mut [Outcome], all: bool) -> Result<(), ReplicaError> {
        while !in_flight.is_empty() && (all || !self.responses.is_empty()) {
            let (request, answer) = self.receive().await?;
            let Some(index) = in_flight.remove(&request) else { continue };
            outcomes[index] = match answer {
                Ok(done) => Ok(done),
                Err(ReplicaError::Errno(e)) => Err(e),
                Err(e) => return Err(e),
            };
        }
        Ok(())
    }

    /// Executes `steps` in order, up to the first failure of a step that is not deferred.
    pub(crate) async fn compound(
        &mut self,
        user: Option<User>,
        position: Position,
        steps: &[Step],
        mut payload: Bytes,
    ) -> (SeveralAnswer, Bytes) {
        if !fits(steps, payload.len()) {
            return (Err(ReplicaError::Errno(Errno::EINVAL)), Bytes::new());
        }
        let (mut outcomes, mut data) = (Vec::with_capacity(steps.len()), BytesMut::new());
        let deferred = if self.admission.anonymous(user) == Ok(None) { steps.iter().take_while(|step| step.is_late()).count() } else { 0 };
        let deferred_payload = payload.split_to(steps[..deferred].iter().map(Step::bytes).sum());
        match self.pipeline(position, &steps[..deferred], deferred_payload).await {
            Ok(ended) => outcomes.extend(ended.into_iter().map(|outcome| split_payload(outcome, &mut data))),
            Err(e) => return (Err(e), Bytes::new()),
        }
        for (index, step) in steps.iter().enumerate().skip(deferred) {
            match self.step(user, position.step(index), step, payload.split_to(step.bytes())).await {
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
fn split_payload(outcome: Outcome, payload: &mut BytesMut) -> (Result<Reply, Errno>, u32) {
    match outcome {
        Ok((reply, read)) => {
            payload.extend_from_slice(&read);
            (Ok(reply), read.len() as u32)
        }
        Err(e) => (Err(e), 0),
    }
}
