//! Carries out what a mount asks for where the brick alone does not do: several operations in one request, and those of callers
//! whose rights the server must check ([`super::squash`]).
//!
//! Each goes to the brick as an ordinary request on a connection of the server's own, under the mount's number. So replication and
//! retries know nothing of this, and a request that is said again after a fail-over does each of its operations once.

use super::bricks::Bricks;
use super::guests::Stay;
use brickraft_brick::replica::{BrickId, ClientRequest, ReplicaError, ReplicaEvent};
use brickraft_net::frame::Frame;
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply, TimeSpec};
use brickraft_vocabulary::steps::{Outcome, Step, fits};
use brickraft_vocabulary::wire::{ServerMessage, SeveralAnswer};
use brickraft_volume::Through;
use bytes::{Bytes, BytesMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::mpsc;

/// A brick that was closed answers nothing. The mount is told to ask again after so long, which does no harm.
const ANSWER: Duration = Duration::from_secs(20);

/// After so many operations of a batch the thread is left to others: the other bricks get them, and work while this one does.
const AT_A_TIME: usize = 16;

/// What became of an operation; [`ReplicaError::Errno`] is its own refusal, other errors mean that it is to be said again.
pub(super) type Answer = Result<(Reply, Bytes), ReplicaError>;

/// An operation's place among those of its session.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Place {
    pub op: u64,
    pub acked: u64,
    pub retry: bool,
    pub epoch: u64,
}

/// For whom operations are, as his mount says; older ones do not.
pub(super) type Caller<'a> = (&'a Stay, Option<User>);

/// One for each connection of a mount.
pub(super) struct Desk {
    bricks: Rc<Bricks>,
    brick: BrickId,
    session: u64,
    conn: u64,
    answers: mpsc::UnboundedReceiver<Frame>,
    last: u64,
}

impl Drop for Desk {
    fn drop(&mut self) {
        self.bricks.disconnected(self.conn);
    }
}

impl Desk {
    pub(super) fn new(bricks: &Rc<Bricks>, brick: BrickId, session: u64) -> Self {
        let (frames, answers) = mpsc::unbounded_channel();
        Self { conn: bricks.connected(frames), bricks: bricks.clone(), brick, session, answers, last: 0 }
    }

    /// Has the brick carry out one operation of `session`; 0: the server's own.
    async fn ask(&mut self, session: u64, place: Place, through: Through, fop: Fop, payload: Bytes) -> Answer {
        let asked = self.send(session, place, (through, None), fop, payload)?;
        loop {
            let (request, answer) = self.answer().await?;
            // Others came too late.
            if request == asked {
                return answer;
            }
        }
    }

    /// Hands an operation to the brick: the number that its answer has.
    fn send(
        &mut self,
        session: u64,
        place: Place,
        (through, time): (Through, Option<TimeSpec>),
        fop: Fop,
        payload: Bytes,
    ) -> Result<u64, ReplicaError> {
        self.last += 1;
        let Place { op, acked, retry, epoch } = place;
        let Through { fence, hold } = through;
        let (conn, request) = (self.conn, self.last);
        let asked = ClientRequest { conn, request, session, op, acked, retry, epoch, fence, hold, time, fop, payload };
        if self.bricks.deliver(self.brick, ReplicaEvent::Client(asked)) { Ok(request) } else { Err(ReplicaError::Busy) }
    }

    async fn answer(&mut self) -> Result<(u64, Answer), ReplicaError> {
        let Ok(Some(frame)) = tokio::time::timeout(ANSWER, self.answers.recv()).await else { return Err(ReplicaError::Busy) };
        let reply: ServerMessage = postcard::from_bytes(&frame.head).map_err(|_| ReplicaError::Busy)?;
        Ok((frame.id, reply.map(|reply| (reply, frame.payload))))
    }

    /// Changes something on the server's own account.
    pub(super) async fn change(&mut self, epoch: u64, fop: Fop) -> Result<(), ReplicaError> {
        self.ask(0, Place { epoch, ..Place::default() }, Through::default(), fop, Bytes::new()).await.map(drop)
    }

    /// What the primary knows. Its own disk tells at once; where that fails, the others are asked too.
    pub(super) async fn question(&mut self, epoch: u64, fop: Fop) -> Result<Result<Reply, Errno>, ReplicaError> {
        let known = self.bricks.with_core(self.brick, |core, _, _| core.look(&fop)).flatten();
        if let Some(known @ (Ok(_) | Err(Errno::ENODATA | Errno::EOPNOTSUPP))) = known {
            return Ok(known);
        }
        match self.ask(0, Place { epoch, ..Place::default() }, Through::default(), fop, Bytes::new()).await {
            Ok((reply, _)) => Ok(Ok(reply)),
            Err(ReplicaError::Errno(e)) => Ok(Err(e)),
            Err(e) => Err(e),
        }
    }

    /// Whether squashed users of this session have a file open for that.
    pub(super) fn has_opened(&self, gfid: Gfid, want: u32) -> bool {
        self.bricks.guests().opened.allows(self.session, gfid, want)
    }

    /// Carries out one operation, if the caller may have it.
    pub(super) async fn operation(&mut self, caller: Caller<'_>, place: Place, through: Through, mut fop: Fop, payload: Bytes) -> Answer {
        let (stay, user) = caller;
        if let Some(refusal) = stay.refusal(&fop) {
            return Err(refusal);
        }
        let anonymous = stay.anonymous(user)?;
        if let Some(who) = anonymous {
            self.permit(who, place.epoch, &mut fop).await?;
        }
        let noted = anonymous.is_some().then(|| fop.clone());
        let answer = self.ask(self.session, place, through, fop, payload).await;
        if let (Some(fop), Ok(_)) = (noted, &answer) {
            self.bricks.guests().opened.note(self.session, &fop);
        }
        answer
    }

    async fn step(&mut self, caller: Caller<'_>, place: Place, step: &Step, payload: Bytes) -> Answer {
        if let Step::Lease { bucket, writes } = step {
            let lent = caller.0.is_same_for_all() && self.bricks.leases().lend(self.brick, self.session, *bucket, *writes);
            return Ok((if lent { Reply::Leased } else { Reply::Done }, Bytes::new()));
        }
        // For a caller who is checked it is part of the change itself.
        if matches!(step, Step::DropSetId { .. }) && caller.0.anonymous(caller.1)?.is_some() {
            return Ok((Reply::Done, Bytes::new()));
        }
        let mut answers = Vec::new();
        for question in step.questions() {
            answers.push(self.question(place.epoch, question).await?);
        }
        match step.settle(answers).map_err(ReplicaError::Errno)? {
            Some(fop) => self.operation(caller, place, step.through(), fop, payload).await,
            None => Ok((Reply::Done, Bytes::new())),
        }
    }

    /// Carries out operations that nobody waits for, the first under the number of `place`, all of them under way at once.
    async fn together(&mut self, stay: &Stay, place: Place, steps: &[Step], mut payload: Bytes) -> Result<Vec<Outcome>, ReplicaError> {
        let (mut under_way, mut outcomes) = (BTreeMap::new(), vec![Err(Errno::EINVAL); steps.len()]);
        let mut opening = Vec::new();
        for (number, step) in steps.iter().enumerate() {
            let (data, Step::Late { fop, time, .. }) = (payload.split_to(step.bytes()), step) else { continue };
            if number > 0 && number % AT_A_TIME == 0 {
                tokio::task::yield_now().await;
                // The brick may take now what it refused before; nothing must overtake that.
                self.gather(&mut under_way, &mut outcomes, false).await?;
            }
            // A file counts as open once a second brick was asked about it. What overtook that would leave it open for ever, remove it
            // from under its reader, or read what is about to be mended.
            match fop {
                Fop::Open { gfid, .. } => opening.push(*gfid),
                Fop::Release { gfid } if !opening.contains(gfid) => {}
                _ if opening.is_empty() => {}
                _ => {
                    self.gather(&mut under_way, &mut outcomes, true).await?;
                    opening.clear();
                }
            }
            match stay.late_refusal(fop) {
                Some(ReplicaError::Errno(e)) => outcomes[number] = Err(e),
                Some(refusal) => return Err(refusal),
                None => {
                    let place = Place { op: place.op.saturating_add(number as u64), ..place };
                    under_way.insert(self.send(self.session, place, (Through::default(), Some(*time)), fop.clone(), data)?, number);
                }
            }
        }
        self.gather(&mut under_way, &mut outcomes, true).await?;
        Ok(outcomes)
    }

    /// Puts answers in their places: those that are there, or `all`.
    async fn gather(&mut self, under_way: &mut BTreeMap<u64, usize>, outcomes: &mut [Outcome], all: bool) -> Result<(), ReplicaError> {
        while !under_way.is_empty() && (all || !self.answers.is_empty()) {
            let (request, answer) = self.answer().await?;
            let Some(number) = under_way.remove(&request) else { continue };
            outcomes[number] = match answer {
                Ok(done) => Ok(done),
                Err(ReplicaError::Errno(e)) => Err(e),
                Err(e) => return Err(e),
            };
        }
        Ok(())
    }

    /// Carries out steps in order, the first under the number of `place`, up to the first refusal.
    pub(super) async fn several(&mut self, caller: Caller<'_>, place: Place, steps: &[Step], mut payload: Bytes) -> (SeveralAnswer, Bytes) {
        if !fits(steps, payload.len()) {
            return (Err(ReplicaError::Errno(Errno::EINVAL)), Bytes::new());
        }
        let (mut outcomes, mut data) = (Vec::with_capacity(steps.len()), BytesMut::new());
        let late = if caller.0.anonymous(caller.1) == Ok(None) { steps.iter().take_while(|step| step.is_late()).count() } else { 0 };
        let behind = payload.split_to(steps[..late].iter().map(Step::bytes).sum());
        match self.together(caller.0, place, &steps[..late], behind).await {
            Ok(ended) => outcomes.extend(ended.into_iter().map(|outcome| share(outcome, &mut data))),
            Err(e) => return (Err(e), Bytes::new()),
        }
        for (number, step) in steps.iter().enumerate().skip(late) {
            let place = Place { op: place.op.saturating_add(number as u64), ..place };
            match self.step(caller, place, step, payload.split_to(step.bytes())).await {
                Ok(done) => outcomes.push(share(Ok(done), &mut data)),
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

/// An outcome as it stands in an answer; what was read goes to the answer's payload.
fn share(outcome: Outcome, payload: &mut BytesMut) -> (Result<Reply, Errno>, u32) {
    match outcome {
        Ok((reply, read)) => {
            payload.extend_from_slice(&read);
            (Ok(reply), read.len() as u32)
        }
        Err(e) => (Err(e), 0),
    }
}
