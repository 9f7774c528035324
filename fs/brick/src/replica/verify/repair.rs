//! Repairs single objects between in-sync bricks: locks them in the order, compares them again, and heals them.
//!
//! Damage is left to an [`Arbitration`] among all copies. What a failed operation has left is undone from the primary's copy.

use super::arbitration::{Arbitration, Outcome};
use super::confirm::{Confirmer, Purpose, agree};
use super::undecided::Undecided;
use crate::heal::{Direction, HealItem, HealPlan, Healer, Step, Work, heal_objects};
use crate::replica::paths::Names;
use crate::replica::protocol::{flight::Op, membership::Health, order::Mode::Exclusive, order::Ticket, pipeline::Pipeline, tasks::Task};
use crate::replica::recovery::heal_session::{HealReply, HealSession, Heals};
use crate::replica::{BrickId, ClientRequest, Cx, LocalCopy, ReplicaError};
use crate::touches::named_objects;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Errno, FALLOC_KEEP_SIZE, FileKind, Fop, FopResult, Gfid, Reply};
use brickraft_vocabulary::internal::effects::Change;
use std::collections::{BTreeMap, VecDeque};

/// Most repairs that wait.
const REPAIRS_MAX: usize = 256;
const NO_DATA: (u64, u64) = (0, 0);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Heals the peer from this brick.
    Push,
    /// Repeats the probe under the lock, and has the objects arbitrated if the peer still disagrees.
    Recheck,
    Arbitrate {
        gfid: Gfid,
        reads_data: bool,
    },
}

/// A queued repair. Its request runs again afterwards.
struct RepairJob {
    request: Option<ClientRequest>,
    probe: Fop,
    peer: BrickId,
    kind: Kind,
    /// What may differ of a file's data; all of it, unless known. [`NO_DATA`]: only attributes and disk space.
    data: Option<(u64, u64)>,
    /// The ops whose traces it removes.
    undoes: Vec<u64>,
}

impl RepairJob {
    const fn new(peer: BrickId, probe: Fop) -> Self {
        Self { request: None, probe, peer, kind: Kind::Push, data: None, undoes: Vec::new() }
    }

    /// Whether it comes from [`Repairs::queue_verification`].
    const fn is_verification(&self) -> bool {
        matches!(self.kind, Kind::Push) && self.undoes.is_empty()
    }
}

/// The running repair.
struct Repair {
    job: RepairJob,
    ticket: Ticket,
    /// It has its turn in the order.
    started: bool,
    stage: Stage,
    began: Time,
}

#[allow(clippy::large_enum_variant, reason = "there is only one")]
enum Stage {
    Waiting,
    Probing(Option<FopResult>),
    Healing(HealSession<Healer>),
    Arbitrating(Arbitration),
}

impl Stage {
    fn session(&mut self) -> Option<&mut HealSession<dyn Work>> {
        match self {
            Self::Healing(session) => Some(session),
            Self::Arbitrating(arbitration) => Some(&mut arbitration.running.as_mut()?.0),
            Self::Waiting | Self::Probing(_) => None,
        }
    }
}

/// What [`Repairs::advance`] has done.
pub enum RepairStep {
    Continued,
    /// It may overwrite these objects on this brick.
    Pulling(Vec<Gfid>),
    Finished(Option<Box<ClientRequest>>),
}

#[derive(Default)]
pub struct Repairs {
    queue: VecDeque<RepairJob>,
    running: Option<Repair>,
    pub undecided: Undecided,
}

impl Repairs {
    pub const fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Whether the running repair has begun to change this brick. That of a directory creates all that is missing below it.
    pub fn is_pulling(&self) -> bool {
        matches!(&self.running, Some(Repair { stage: Stage::Arbitrating(arbitration), .. }) if arbitration.has_pulled)
    }

    pub fn jobs_left(&self) -> bool {
        self.is_running() || !self.queue.is_empty()
    }

    fn jobs(&self) -> impl Iterator<Item = &RepairJob> {
        self.queue.iter().chain(self.running.as_ref().map(|r| &r.job))
    }

    /// The connection and request that wait for each repair; no connection has the number 0.
    pub fn clients(&self) -> impl Iterator<Item = (u64, u64)> {
        self.jobs().map(|job| job.request.as_ref().map_or((0, 0), |r| (r.conn, r.request)))
    }

    /// Since when `brick` owes an answer.
    pub fn waits_for(&self, brick: BrickId) -> Option<Time> {
        let Repair { stage, began, .. } = self.running.as_ref()?;
        let session: &HealSession<dyn Work> = match stage {
            Stage::Healing(session) => session,
            Stage::Arbitrating(arbitration) => &arbitration.running.as_ref()?.0,
            Stage::Waiting | Stage::Probing(_) => return None,
        };
        (session.peer == brick && session.waits()).then_some(*began)
    }

    fn push(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, job: RepairJob) {
        if self.queue.len() < REPAIRS_MAX {
            self.queue.push_back(job);
        } else if let Some(r) = job.request {
            pipeline.busy(cx, &r);
        } else {
            // Nobody would look at it again.
            pipeline.health.evict(job.peer);
        }
    }

    /// Two bricks answer `probe` differently.
    pub fn queue_mismatch(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, peer: BrickId, probe: Fop, request: ClientRequest) {
        self.push(cx, pipeline, RepairJob { request: Some(request), kind: Kind::Recheck, ..RepairJob::new(peer, probe) });
    }

    /// Whether damage may be queued. The rest of the queue is for failed operations, whose repair cannot wait.
    pub fn has_room(&self) -> bool {
        self.queue.len() < REPAIRS_MAX / 2
    }

    /// Whether an object's arbitration is queued or running.
    pub fn is_suspect(&self, object: Gfid) -> bool {
        self.jobs().any(|job| matches!(job.kind, Kind::Arbitrate { gfid, .. } if gfid == object))
    }

    /// Has all copies of these objects judged in turn. The request runs again afterwards.
    pub fn queue_suspects(&mut self, cx: &mut Cx, suspects: &[Gfid], reads_data: bool, mut request: Option<ClientRequest>) {
        let mut objects = Vec::new();
        for &gfid in suspects {
            if cx.attr(gfid) == Err(Errno::ENOENT) {
                // The search restores its entry in the index, if that is all that it has lost.
                Names::default().parent_of(cx, gfid);
            }
            // A link with another text is created again, and then gets its name back.
            let is_replaceable = cx.attr(gfid).is_ok_and(|attr| !matches!(attr.kind, FileKind::File | FileKind::Dir));
            objects.push(gfid);
            objects.extend(is_replaceable.then(|| Names::default().parent_of(cx, gfid)).flatten().map(|(parent, _)| parent));
        }
        for (index, &gfid) in objects.iter().enumerate() {
            let request = request.take_if(|_| index + 1 == objects.len());
            self.queue.push_back(RepairJob {
                request,
                kind: Kind::Arbitrate { gfid, reads_data },
                ..RepairJob::new(cx.brick, Fop::GetAttr { gfid })
            });
        }
    }

    /// Settles the attributes and names in doubt with the copies of `source`, as far as the queue has room. `path` selects one object.
    /// Returns how many are left, or at least 1 while an earlier choice is being carried out.
    pub fn choose_source(&mut self, cx: &mut Cx, source: BrickId, path: Option<&str>) -> usize {
        let objects = self.undecided.choosable(path);
        for &gfid in &objects {
            if self.has_room() && !self.is_suspect(gfid) {
                self.undecided.choose(gfid, source);
                self.queue_suspects(cx, &[gfid], false, None);
            }
        }
        objects.len().max(self.undecided.has_choices().into())
    }

    /// A failed change may have left the copies different. The primary's wins.
    pub fn queue_undo(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, op: &Op) {
        let Some(&gfid) = op.touches.first() else { return };
        let data = op.fop().and_then(|fop| match fop.effects().change()?.1 {
            Change::Xattr(_, Some(_)) | Change::Allocate { mode: 0 | FALLOC_KEEP_SIZE, .. } => Some(NO_DATA),
            change @ (Change::Write(_) | Change::Allocate { .. }) => change.range(op.payload.len() as u64),
            Change::Append | Change::Attributes(_) | Change::Resize(..) | Change::Xattr(_, None) | Change::Layout(_) | Change::Project => {
                None
            }
        });
        let probe = Fop::GetAttr { gfid };
        for peer in cx.others() {
            // Writes to a full disk fail in series, so their repairs are merged.
            let alike = |j: &RepairJob| (j.data == Some(NO_DATA)) == (data == Some(NO_DATA));
            let known = self.queue.iter_mut().find(|j| j.kind == Kind::Push && j.peer == peer && j.probe == probe && alike(j));
            if let Some(job) = known {
                job.undoes.push(op.seq);
                job.data = job.data.zip(data).map(|(a, b)| (a.0.min(b.0), a.1.max(b.1)));
            } else {
                self.push(cx, pipeline, RepairJob { data, undoes: vec![op.seq], ..RepairJob::new(peer, probe.clone()) });
            }
        }
    }

    /// Whether a repair of what the op `seq` left is still queued.
    pub fn is_undoing(&self, seq: u64) -> bool {
        self.queue.iter().any(|job| job.undoes.contains(&seq))
    }

    /// Heals a file to each other brick. A heal verifies its source, and repairs it from the target.
    pub fn queue_verification(&mut self, cx: &Cx, gfid: Gfid) {
        // Repairs that find no room cost a brick its place in the in-sync set.
        if self.has_room() && !self.is_being_verified(gfid) {
            self.queue.extend(cx.others().into_iter().map(|peer| RepairJob::new(peer, Fop::GetAttr { gfid })));
        }
    }

    fn is_being_verified(&self, gfid: Gfid) -> bool {
        self.jobs().any(|job| job.is_verification() && job.probe == Fop::GetAttr { gfid })
    }

    /// Puts the next repair into the order, unless one is running. Returns whether it did.
    pub fn begin_next(&mut self, cx: &mut Cx) -> bool {
        let Some(job) = self.running.is_none().then(|| self.queue.pop_front()).flatten() else { return false };
        let ticket = cx.order.admit(&named_objects(&job.probe).map(|gfid| (gfid, Exclusive)).collect::<Vec<_>>());
        cx.tasks.insert(ticket, Task::Repair);
        self.running = Some(Repair { job, ticket, started: false, stage: Stage::Waiting, began: cx.now });
        true
    }

    /// The repair has its turn in the order.
    pub fn on_turn(&mut self, cx: &mut Cx, ticket: Ticket) {
        match &mut self.running {
            Some(r) if r.ticket == ticket => r.started = true,
            _ => cx.order.done(ticket),
        }
    }

    /// Returns `None` if it has to wait.
    pub fn advance(&mut self, cx: &mut Cx, local: &mut LocalCopy, pipeline: &mut Pipeline, probes: &mut Confirmer) -> Option<RepairStep> {
        let Repair { job, started, stage, began, .. } = self.running.as_mut()?;
        let mut objects: Vec<_> = named_objects(&job.probe).collect();
        match stage {
            _ if !cx.group.in_sync.contains(&job.peer) => {}
            _ if !*started || objects.iter().any(|gfid| pipeline.is_changing(*gfid)) => return None,
            Stage::Waiting => {
                *began = cx.now;
                *stage = if let Kind::Arbitrate { gfid, reads_data } = job.kind {
                    Stage::Arbitrating(Arbitration::new(cx, gfid, reads_data, &self.undecided))
                } else {
                    probes.probe(cx, pipeline, job.peer, job.probe.clone(), Purpose::Repair);
                    Stage::Probing(None)
                };
                return Some(RepairStep::Continued);
            }
            Stage::Probing(theirs) => {
                let (theirs, mine) = (theirs.as_ref()?, cx.store.query(&job.probe));
                objects.extend([&mine, theirs].into_iter().flatten().filter_map(Reply::object));
                objects.dedup();
                if job.kind == Kind::Push {
                    *stage = Stage::Healing(pipeline.heals.open(job.peer, 0, healer(&objects, job.data)));
                    return Some(RepairStep::Continued);
                }
                if !agree(&mine, theirs) {
                    let request = job.request.take();
                    self.queue_suspects(cx, &objects, false, request);
                }
            }
            Stage::Healing(session) => match session.step(cx, local, &mut pipeline.heals) {
                Step::Finished => report(cx, &mut pipeline.health, job, &session.work),
                step => return (step == Step::More).then_some(RepairStep::Continued),
            },
            Stage::Arbitrating(arbitration) => match arbitration.step(cx, local, pipeline) {
                // The next primary has a good copy.
                Step::Finished if pipeline.health.has_failed() => job.request.take().iter().for_each(|request| pipeline.busy(cx, request)),
                Step::Finished => {
                    // The request must not come back for ever.
                    let outcome =
                        arbitration.outcome.filter(|outcome| *outcome != Outcome::Settled || !cx.has_broken_seal(objects[0], true));
                    if let (Some(seals), Some(Outcome::Intact | Outcome::Settled)) = (cx.store.seals(), outcome) {
                        seals.fingerprint(objects[0], &[]).filter(|_| cx.group.in_sync.len() > 1).inspect(|copy| seals.confirm(copy));
                    }
                    self.undecided.record(cx, objects[0], outcome.unwrap_or(Outcome::Unverified));
                    probes.compared.note_arbitrated(objects[0]);
                    // The earlier pages of a listing had the wrong names.
                    let is_late = |r: &mut ClientRequest| matches!(r.fop, Fop::ReadDir { gfid, cookie: 1.., .. } if gfid == objects[0]);
                    if let Some(request) = job.request.take_if(|r| arbitration.has_changed_names() && is_late(r)) {
                        cx.refuse(&request, ReplicaError::Errno(Errno::EIO));
                    }
                }
                Step::More => {
                    *began = cx.now;
                    return Some(if arbitration.has_pulled { RepairStep::Pulling(objects) } else { RepairStep::Continued });
                }
                Step::Waiting => return None,
            },
        }
        let Repair { job, ticket, .. } = self.running.take()?;
        cx.order.done(ticket);
        job.undoes.iter().filter(|seq| !self.is_undoing(**seq)).for_each(|seq| pipeline.on_undone(cx, *seq));
        Some(RepairStep::Finished(job.request.map(Box::new)))
    }

    pub fn on_probe_reply(&mut self, theirs: FopResult) {
        if let Some(Repair { stage: Stage::Probing(answer), .. }) = &mut self.running {
            *answer = Some(theirs);
        }
    }

    pub fn on_heal_reply(&mut self, now: Time, reply: &HealReply) {
        if let Some(Repair { stage, began, .. }) = &mut self.running
            && stage.session().is_some_and(|session| session.on_reply(reply))
        {
            // A large file takes long, and the other brick is not stuck while it answers.
            *began = now;
        }
    }

    pub fn resend(&mut self, cx: &mut Cx, heals: &Heals) {
        if let Some(session) = self.running.as_mut().and_then(|repair| repair.stage.session()) {
            session.resend(cx, heals);
        }
    }

    /// Calls of the old epoch will be refused, so the running repair starts over.
    pub fn on_new_epoch(&mut self) {
        self.running.iter_mut().for_each(|r| r.stage = Stage::Waiting);
        self.undecided.reset();
    }
}

fn healer(objects: &[Gfid], data: Option<(u64, u64)>) -> Healer {
    let Some(range) = data else { return Healer::new(Direction::Push, HealPlan::objects(objects.iter().copied())) };
    let item = HealItem { data: if range == NO_DATA { Vec::new() } else { vec![range] }, ..HealItem::default() };
    heal_objects(Direction::Push, objects.iter().map(|gfid| (*gfid, item.clone())).collect::<BTreeMap<_, _>>())
}

/// Reports the outcome of a repair. A brick that could not be repaired leaves the in-sync set.
fn report(cx: &mut Cx, health: &mut Health, job: &RepairJob, healer: &Healer) {
    let Some(e) = healer.finished().and_then(Result::err).or_else(|| healer.refused().first().map(|r| r.1)) else { return };
    cx.note_damage(format!("repair with brick {:016x} failed: {e}", job.peer));
    if !job.is_verification() {
        health.evict(job.peer);
    }
}
