//! Repairs single objects between in-sync bricks: locks them in the order, compares them again, and heals them.
//!
//! Bricks set every mtime exactly, so an outside change shows in the mtime. The copy with the mtime that the group last set is right.
//! If this primary does not remember that, the older one is. With equal mtimes, data is kept rather than lost.

use super::confirm::{Confirmer, Purpose, agree};
use crate::heal::{Direction, HealItem, HealPlan, Healer, Step, heal_objects};
use crate::replica::protocol::{flight::Op, membership::Health, order::Mode::Exclusive, order::Ticket, pipeline::Pipeline, tasks::Task};
use crate::replica::recovery::heal_session::{HealReply, HealSession, Heals};
use crate::replica::{BrickId, ClientRequest, Cx, LocalCopy};
use crate::touches::{named_objects, touches};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Errno, FALLOC_KEEP_SIZE, FileKind, Fop, FopResult, Gfid, Reply, TimeSpec};
use std::collections::{BTreeMap, VecDeque};

/// Most repairs that wait.
const REPAIRS_MAX: usize = 256;
/// Most directories whose mtime the primary remembers.
const SET_TIMES_MAX: usize = 65_536;
const NO_DATA: (u64, u64) = (0, 0);

/// A queued repair. Its request runs again afterwards.
struct RepairJob {
    request: Option<ClientRequest>,
    probe: Fop,
    peer: BrickId,
    /// The mtimes decide which copy is right. Otherwise this brick's is.
    judge: bool,
    /// What may differ of a file's data; all of it, unless known. [`NO_DATA`]: only attributes and disk space.
    data: Option<(u64, u64)>,
    /// The ops whose traces it removes.
    undoes: Vec<u64>,
}

impl RepairJob {
    const fn new(peer: BrickId, probe: Fop) -> Self {
        Self { request: None, probe, peer, judge: false, data: None, undoes: Vec::new() }
    }

    /// Whether it comes from [`Repairs::queue_verification`].
    const fn is_verification(&self) -> bool {
        !self.judge && self.undoes.is_empty()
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
    Probing { object: Option<FopResult>, parent: Option<FopResult> },
    Healing(HealSession<Healer>, Direction),
}

/// What [`Repairs::advance`] has done.
pub enum RepairStep {
    Continued,
    /// It is about to overwrite these objects on this brick.
    Pulling(Vec<Gfid>),
    Finished(Option<Box<ClientRequest>>),
}

#[derive(Default)]
pub struct Repairs {
    queue: VecDeque<RepairJob>,
    running: Option<Repair>,
    /// The mtimes that this primary last set.
    mtimes: BTreeMap<Gfid, TimeSpec>,
}

impl Repairs {
    pub const fn is_running(&self) -> bool {
        self.running.is_some()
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
        let Repair { job, stage: Stage::Healing(session, _), began, .. } = self.running.as_ref()? else { return None };
        (job.peer == brick && session.waits()).then_some(*began)
    }

    /// Remembers the mtimes that a change sets.
    pub fn note_change(&mut self, op: &Op) {
        let Some(fop) = op.fop() else { return };
        for &gfid in &op.touches {
            if !touches(fop).any(|(object, touch)| object == gfid && touch.sets_mtime()) {
                self.mtimes.remove(&gfid);
                continue;
            }
            if self.mtimes.len() >= SET_TIMES_MAX {
                self.mtimes.pop_first();
            }
            self.mtimes.insert(gfid, op.time);
        }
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

    /// Two bricks answer `probe` differently, and the mtimes are to decide.
    pub fn queue_mismatch(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, peer: BrickId, probe: Fop, request: Option<ClientRequest>) {
        self.push(cx, pipeline, RepairJob { request, judge: true, ..RepairJob::new(peer, probe) });
    }

    /// A failed change may have left the copies different. The primary's wins.
    pub fn queue_undo(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, op: &Op) {
        let Some(&gfid) = op.touches.first() else { return };
        let data = match op.fop() {
            Some(Fop::Write { offset, .. }) => Some((*offset, offset.saturating_add(op.payload.len() as u64))),
            Some(Fop::SetXattr { .. } | Fop::Fallocate { mode: 0 | FALLOC_KEEP_SIZE, .. }) => Some(NO_DATA),
            Some(Fop::Fallocate { offset, len, .. }) => Some((*offset, offset.saturating_add(*len))),
            _ => None,
        };
        let probe = Fop::GetAttr { gfid };
        for peer in cx.others() {
            // Writes to a full disk fail in series, so their repairs are merged.
            let alike = |j: &RepairJob| (j.data == Some(NO_DATA)) == (data == Some(NO_DATA));
            let known = self.queue.iter_mut().find(|j| !j.judge && j.peer == peer && j.probe == probe && alike(j));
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
        let has_room = self.queue.len() < REPAIRS_MAX / 2;
        if has_room && !self.is_being_verified(gfid) {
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
            _ if !cx.others().contains(&job.peer) => {}
            _ if !*started || objects.iter().any(|gfid| pipeline.is_changing(*gfid)) => return None,
            Stage::Waiting => {
                let mut parent = Some(Err(Errno::ENOENT));
                probes.probe(cx, pipeline, job.peer, job.probe.clone(), Purpose::Repair { of_parent: false });
                if let Fop::Lookup { parent: gfid, .. } = job.probe {
                    probes.probe(cx, pipeline, job.peer, Fop::GetAttr { gfid }, Purpose::Repair { of_parent: true });
                    parent = None;
                }
                (*stage, *began) = (Stage::Probing { object: None, parent }, cx.now);
                return Some(RepairStep::Continued);
            }
            Stage::Probing { object, parent } => {
                let (theirs, parent, mine) = (object.as_ref()?, parent.as_ref()?, cx.store.query(&job.probe));
                if !job.judge || !agree(&mine, theirs) {
                    let pulls = job.judge && is_peer_right(cx, &self.mtimes, &job.probe, [&mine, theirs, parent]);
                    let direction = if pulls { Direction::Pull } else { Direction::Push };
                    objects.extend([&mine, theirs].into_iter().flatten().filter_map(Reply::object));
                    *stage = Stage::Healing(pipeline.heals.open(job.peer, 0, healer(direction, &objects, job.data)), direction);
                    return Some(if pulls { RepairStep::Pulling(objects) } else { RepairStep::Continued });
                }
            }
            Stage::Healing(session, direction) => match session.step(cx, local, &mut pipeline.heals) {
                Step::Finished => report(cx, &mut pipeline.health, job, &session.work, *direction),
                step => return (step == Step::More).then_some(RepairStep::Continued),
            },
        }
        let Repair { job, ticket, .. } = self.running.take()?;
        cx.order.done(ticket);
        job.undoes.iter().filter(|seq| !self.is_undoing(**seq)).for_each(|seq| pipeline.on_undone(cx, *seq));
        Some(RepairStep::Finished(job.request.map(Box::new)))
    }

    pub fn on_probe_reply(&mut self, of_parent: bool, theirs: FopResult) {
        if let Some(Repair { stage: Stage::Probing { object, parent }, .. }) = &mut self.running {
            *(if of_parent { parent } else { object }) = Some(theirs);
        }
    }

    pub fn on_heal_reply(&mut self, now: Time, reply: &HealReply) {
        if let Some(Repair { stage: Stage::Healing(session, _), began, .. }) = &mut self.running
            && session.on_reply(reply)
        {
            // A large file takes long, and the other brick is not stuck while it answers.
            *began = now;
        }
    }

    pub fn resend(&mut self, cx: &mut Cx, heals: &Heals) {
        if let Some(Repair { stage: Stage::Healing(session, _), .. }) = &mut self.running {
            session.resend(cx, heals);
        }
    }

    /// Calls of the old epoch will be refused, so the running repair starts over.
    pub fn on_new_epoch(&mut self) {
        self.running.iter_mut().for_each(|r| r.stage = Stage::Waiting);
    }
}

fn is_peer_right(cx: &mut Cx, mtimes: &BTreeMap<Gfid, TimeSpec>, probe: &Fop, [mine, theirs, their_parent]: [&FopResult; 3]) -> bool {
    let attr = |r: &FopResult| if let Ok(Reply::Attr(a)) = r { Some(a.clone()) } else { None };
    let attrs = match probe {
        Fop::Lookup { parent, .. } => (cx.attr(*parent).ok(), attr(their_parent)),
        _ => (attr(mine), attr(theirs)),
    };
    match attrs {
        (Some(a), Some(b)) if a.mtime != b.mtime => {
            let known = mtimes.get(&a.gfid).copied();
            known != Some(a.mtime) && (known == Some(b.mtime) || a.mtime > b.mtime)
        }
        (Some(a), Some(b)) => (a.kind == FileKind::File && a.size < b.size) || (mine.is_err() && theirs.is_ok()),
        (_, theirs) => theirs.is_some(),
    }
}

fn healer(direction: Direction, objects: &[Gfid], data: Option<(u64, u64)>) -> Healer {
    let Some(range) = data else { return Healer::new(direction, HealPlan::objects(objects.iter().copied())) };
    let item = HealItem { data: if range == NO_DATA { Vec::new() } else { vec![range] }, ..HealItem::default() };
    heal_objects(direction, objects.iter().map(|gfid| (*gfid, item.clone())).collect::<BTreeMap<_, _>>())
}

/// Reports the outcome of a repair. A brick that could not be repaired leaves the in-sync set.
fn report(cx: &mut Cx, health: &mut Health, job: &RepairJob, healer: &Healer, direction: Direction) {
    let progress = healer.progress(cx.now);
    if job.judge && progress.objects_healed + progress.objects_removed > 0 {
        let right = if direction == Direction::Push { "this brick's" } else { "the other brick's" };
        cx.note_damage(format!("{:?} differs from brick {:016x}; using {right} copy", job.probe, job.peer));
    }
    let Some(e) = healer.finished().and_then(Result::err).or_else(|| healer.refused().first().map(|r| r.1)) else { return };
    cx.note_damage(format!("repair with brick {:016x} failed: {e}", job.peer));
    match direction {
        _ if job.is_verification() => {}
        Direction::Push => _ = health.evict(job.peer),
        Direction::Pull => health.step_down(cx.others()),
    }
}
