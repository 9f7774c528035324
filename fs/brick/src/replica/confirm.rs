//! Damage behind our back: what one brick alone says is not believed where another can be asked cheaply.
//!
//! A negative answer, a listing's directory mtime, and an opened file's size and mtime are compared with a
//! second in-sync brick. When they differ, the objects are held still ([`Repair`]), compared again, and made
//! equal by heal. Which side is right: both bricks set every mtime exactly, so whoever alters a
//! directory or file behind our back moves its mtime. The side that has the mtime which the group last set is
//! right; where this primary does not remember it, the older mtime is the unaltered one; where the mtimes are
//! equal, what is there is kept rather than lost.

use super::heal_calls::Talk;
use super::order::{Mode::Exclusive, Ticket, keys};
use super::types::{BrickId, ClientRequest, PeerMsg, RepOp};
use super::{Disk, ReplicaCore, Task};
use crate::heal::{Direction, HealItem, HealPlan, Healer, Step, heal_objects};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Attr, Errno, FALLOC_KEEP_SIZE, FileKind, Fop, FopResult, Gfid, PAYLOAD_BYTES_MAX, Reply, StatFs};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Most repairs that wait.
const REPAIRS_MAX: usize = 256;

const NO_DATA: (u64, u64) = (0, 0);

/// A question to another brick.
pub(super) struct Ask {
    pub of: BrickId,
    pub began: Time,
    sent: Time,
    after: u64,
    probe: Fop,
    why: Why,
}

#[allow(clippy::large_enum_variant, reason = "nearly all are of the large kind")]
enum Why {
    /// Compare with our own answer, then answer the client.
    Confirm { request: ClientRequest, mine: FopResult },
    /// The same for a directory that the other brick looks up by name ([`super::listed_dirs`]).
    ConfirmByName { request: ClientRequest, mine: FopResult },
    /// The least room of those asked so far, and who is still to be asked.
    Room { request: ClientRequest, least: StatFs, left: Vec<BrickId> },
    /// The repair in hand compares again; `true`: the directory around the object.
    Repair { around: bool },
}

impl Ask {
    pub fn client(&self) -> Option<(u64, u64)> {
        match &self.why {
            Why::Confirm { request, .. } | Why::ConfirmByName { request, .. } | Why::Room { request, .. } => {
                Some((request.conn, request.request))
            }
            Why::Repair { .. } => None,
        }
    }
}

/// Something differs; the client's request runs again when it is repaired.
pub(super) struct RepairJob {
    request: Option<ClientRequest>,
    probe: Fop,
    peer: BrickId,
    /// The mtimes say who is right. Otherwise this brick is: the difference is of our own making, and no damage.
    judge: bool,
    /// What may differ of a file's data; all of it, unless known. [`NO_DATA`]: only attributes and disk space.
    data: Option<(u64, u64)>,
    /// The ops whose traces it removes.
    undoes: Vec<u64>,
}

impl RepairJob {
    /// Whether it is for a damaged copy of this brick: see [`ReplicaCore::queue_verification`].
    const fn is_verification(&self) -> bool {
        !self.judge && self.undoes.is_empty()
    }

    pub fn client(&self) -> (u64, u64) {
        self.request.as_ref().map_or((0, 0), |r| (r.conn, r.request))
    }
}

/// The repair in hand.
pub(super) struct Repair {
    pub job: RepairJob,
    ticket: Ticket,
    /// It has its turn: nothing else works on the objects here.
    started: bool,
    asked: bool,
    theirs: Option<FopResult>,
    theirs_around: Option<FopResult>,
    pub talk: Option<Talk<Healer>>,
    /// What is to be told if there really was a difference.
    damage: Option<String>,
    direction: Direction,
    began: Time,
}

impl Repair {
    pub fn waits_for(&self, brick: BrickId) -> Option<Time> {
        (self.job.peer == brick && self.talk.as_ref().is_some_and(Talk::waits)).then_some(self.began)
    }
}

/// The query whose answer two bricks must agree on; `None`: this fop needs none.
fn probe_of(fop: &Fop) -> Option<Fop> {
    Some(match fop {
        Fop::Lookup { .. } | Fop::GetAttr { .. } => fop.clone(),
        Fop::Unlink { parent, name } | Fop::RmDir { parent, name } | Fop::Leave { parent, name, .. } | Fop::Rename { parent, name, .. } => {
            Fop::Lookup { parent: *parent, name: name.clone() }
        }
        Fop::Create { parent, .. }
        | Fop::MkNod { parent, .. }
        | Fop::MkDir { parent, .. }
        | Fop::Symlink { parent, .. }
        | Fop::Point { parent, .. } => Fop::GetAttr { gfid: *parent },
        Fop::ReadLink { gfid }
        | Fop::Read { gfid, .. }
        | Fop::ReadDir { gfid, .. }
        | Fop::GetXattr { gfid, .. }
        | Fop::ListXattr { gfid }
        | Fop::Lseek { gfid, .. }
        | Fop::Inspect { gfid, .. }
        | Fop::Stripe { gfid, .. }
        | Fop::Project { gfid, .. }
        | Fop::Open { gfid, .. }
        | Fop::Link { gfid, .. }
        | Fop::SetAttr { gfid, .. }
        | Fop::Write { gfid, .. }
        | Fop::Append { gfid }
        | Fop::Fallocate { gfid, .. }
        | Fop::SetXattr { gfid, .. }
        | Fop::RemoveXattr { gfid, .. }
        | Fop::Fsync { gfid, .. } => Fop::GetAttr { gfid: *gfid },
        Fop::StatFs | Fop::Release { .. } | Fop::Lock { .. } | Fop::KeepLocks { .. } => return None,
        Fop::Objects { .. } | Fop::Changes { .. } => return None,
    })
}

/// Whether two bricks' answers to a probe tell of the same object.
fn agree(mine: &FopResult, theirs: &FopResult) -> bool {
    match (mine, theirs) {
        (Ok(Reply::Attr(a)), Ok(Reply::Attr(b))) => {
            let same = a.gfid == b.gfid && a.kind == b.kind && a.mtime == b.mtime;
            same && (a.kind != FileKind::File || a.size == b.size)
        }
        (Err(Errno::ENOENT), Ok(_)) | (Ok(_), Err(Errno::ENOENT)) => false,
        (Ok(Reply::Pointer { .. }), Ok(_)) | (Ok(_), Ok(Reply::Pointer { .. })) => mine == theirs,
        _ => true,
    }
}

impl<S: Disk> ReplicaCore<S> {
    /// Asks a second brick: before a listing or an open, and where something is not there. True: it does, and the client waits.
    pub(super) fn confirm(&mut self, r: &ClientRequest) -> bool {
        let second = self.others().first().copied();
        // The probe of these is all of their answer: where both bricks agree on it, it is right whatever became of this one's directory.
        // A listing cannot have changed without the mtime that is compared.
        let shows_all = second.is_some()
            && matches!(r.fop, Fop::ReadDir { .. } | Fop::Lookup { .. } | Fop::GetAttr { .. } | Fop::Open { .. } | Fop::Inspect { .. });
        if !shows_all && !self.check_intact() {
            self.busy(r);
            return true;
        }
        let (Some(of), Some(probe)) = (second, probe_of(&r.fop)) else { return false };
        let mine = self.store.query(&probe);
        match self.p.listed_dirs.take(&r.fop) {
            Some(lookup) => self.ask(of, lookup, Why::ConfirmByName { request: r.clone(), mine }),
            None => self.ask(of, probe, Why::Confirm { request: r.clone(), mine }),
        }
        true
    }

    fn ask(&mut self, of: BrickId, probe: Fop, why: Why) {
        let id = self.p.next_id();
        let ask = Ask { of, began: self.now, sent: self.now, after: self.p.seq, probe: probe.clone(), why };
        let msg = PeerMsg::Query { epoch: self.group.epoch, id, after: ask.after, fop: probe };
        self.p.asks.insert(id, ask);
        self.send(of, msg);
    }

    pub(super) fn resend_asks(&mut self) {
        let (now, epoch) = (self.now, self.group.epoch);
        let mut again = Vec::new();
        for (&id, ask) in &mut self.p.asks {
            if now.since(ask.sent) >= self.timing.retransmit {
                ask.sent = now;
                again.push((ask.of, PeerMsg::Query { epoch, id, after: ask.after, fop: ask.probe.clone() }));
            }
        }
        let pause = self.timing.retransmit;
        let overdue = self.p.repair.as_mut().and_then(|r| r.talk.as_mut()).map(|t| t.overdue(now, pause));
        self.send_again(overdue);
        for (to, msg) in again {
            self.send(to, msg);
        }
    }

    pub(super) fn on_query_reply(&mut self, from: BrickId, id: u64, theirs: FopResult) {
        if self.p.asks.get(&id).is_none_or(|a| a.of != from) {
            return;
        }
        let Some(ask) = self.p.asks.remove(&id) else { return };
        match ask.why {
            Why::Repair { around } => {
                if let Some(r) = &mut self.p.repair {
                    *(if around { &mut r.theirs_around } else { &mut r.theirs }) = Some(theirs);
                }
            }
            Why::Room { request, least, left } => {
                let bytes = |s: &StatFs| u128::from(s.bavail) * u128::from(s.frsize);
                let least = match theirs {
                    Ok(Reply::StatFs(theirs)) if bytes(&theirs) < bytes(&least) => theirs,
                    _ => least,
                };
                self.ask_for_room(request, least, left);
            }
            Why::ConfirmByName { request, mine } => {
                let is_unchanged = probe_of(&request.fop).is_some_and(|probe| self.store.query(&probe) == mine);
                self.admit(request, is_unchanged && mine.is_ok() && theirs.is_ok() && agree(&mine, &theirs));
            }
            Why::Confirm { request, mine } => {
                let now_mine = self.store.query(&ask.probe);
                if (mine != now_mine || !agree(&mine, &theirs) || matches!(theirs, Err(e) if e != Errno::ENOENT)) && !self.check_intact() {
                    return self.busy(&request);
                }
                // What changes just now differs for a moment; it is not damage.
                let changing = mine != now_mine || keys(&request.fop).iter().any(|k| self.p.touch.contains_key(&k.0));
                if agree(&mine, &theirs) || changing {
                    return self.again(request);
                }
                let job = RepairJob { request: Some(request), probe: ask.probe, peer: from, judge: true, data: None, undoes: Vec::new() };
                self.queue_repair(job);
            }
        }
    }

    /// There is room for what fits on every brick in sync: tells of the one that has the least.
    pub(super) fn ask_for_room(&mut self, request: ClientRequest, least: StatFs, mut left: Vec<BrickId>) {
        match left.pop() {
            Some(of) => self.ask(of, Fop::StatFs, Why::Room { request, least, left }),
            None => {
                if let Ok(Reply::StatFs(mine)) = self.store.query(&Fop::StatFs) {
                    self.p.last_room = Some((least, mine.bavail.saturating_mul(mine.frsize.into())));
                }
                self.show(&request, Ok(Reply::StatFs(least)), Bytes::new());
            }
        }
    }

    /// Mounts renew their leases with this request, so it must not queue behind data on the way to the other bricks. It then gets the
    /// last answer less what has been written since, and the others are asked for the next one.
    pub(super) fn answer_statfs(&mut self, mut request: ClientRequest, mine: StatFs) {
        if let Some((last, free_then)) = self.p.last_room.filter(|_| self.p.bytes >= PAYLOAD_BYTES_MAX) {
            let used = free_then.saturating_sub(mine.bavail.saturating_mul(mine.frsize.into())) / u64::from(last.frsize.max(1));
            let estimate = StatFs { bavail: last.bavail.saturating_sub(used), bfree: last.bfree.saturating_sub(used), ..last };
            self.show(&request, Ok(Reply::StatFs(estimate)), Bytes::new());
            if self.p.asks.values().any(|ask| matches!(ask.why, Why::Room { .. })) {
                return;
            }
            // No connection has this number.
            request.conn = 0;
        }
        self.ask_for_room(request, mine, self.others());
    }

    /// Runs a request for the second time, now without asking.
    fn again(&mut self, r: ClientRequest) {
        if self.is_frozen() && crate::touches::is_change(&r.fop) {
            return self.busy(&r);
        }
        self.admit(r, true);
    }

    fn queue_repair(&mut self, job: RepairJob) {
        if self.p.repairs.len() < REPAIRS_MAX {
            self.p.repairs.push_back(job);
        } else if let Some(r) = job.request {
            self.busy(&r);
        } else {
            // Nobody would look at it again.
            self.p.suspects.insert(job.peer, true);
        }
    }

    /// A change failed everywhere, but may have left different traces: the primary's are taken.
    pub(super) fn queue_self_repair(&mut self, seq: u64) {
        let Some(f) = self.p.flights.get(&seq) else { return };
        let Some(&gfid) = f.touches.first() else { return };
        let data = match &f.rep {
            RepOp::Fop { fop: Fop::Write { offset, .. }, .. } => Some((*offset, offset.saturating_add(f.payload.len() as u64))),
            RepOp::Fop { fop: Fop::SetXattr { .. }, .. } => Some(NO_DATA),
            RepOp::Fop { fop: Fop::Fallocate { mode: 0 | FALLOC_KEEP_SIZE, .. }, .. } => Some(NO_DATA),
            RepOp::Fop { fop: Fop::Fallocate { offset, len, .. }, .. } => Some((*offset, offset.saturating_add(*len))),
            _ => None,
        };
        let probe = Fop::GetAttr { gfid };
        for peer in self.others() {
            // Who writes to a full disk does so again and again.
            let alike = |j: &RepairJob| (j.data == Some(NO_DATA)) == (data == Some(NO_DATA));
            let known = self.p.repairs.iter_mut().find(|j| !j.judge && j.peer == peer && j.probe == probe && alike(j));
            if let Some(job) = known {
                job.undoes.push(seq);
                job.data = job.data.zip(data).map(|(a, b)| (a.0.min(b.0), a.1.max(b.1)));
            } else {
                self.queue_repair(RepairJob { request: None, probe: probe.clone(), peer, judge: false, data, undoes: vec![seq] });
            }
        }
    }

    /// Whether a repair of what the op `seq` left is still queued.
    pub(super) fn awaits_repair(&self, seq: u64) -> bool {
        self.p.repairs.iter().any(|job| job.undoes.contains(&seq))
    }

    /// Two bricks differ in an object, and no signature speaks for either: as if somebody had opened it.
    pub(super) fn judge_by_time(&mut self, gfid: Gfid, peer: BrickId) {
        self.queue_repair(RepairJob { request: None, probe: Fop::GetAttr { gfid }, peer, judge: true, data: None, undoes: Vec::new() });
    }

    /// Heals a file to each other brick. A heal verifies its source, and repairs it from the target. False: the queue is full.
    pub(super) fn queue_verification(&mut self, gfid: Gfid) -> bool {
        // Repairs that find no room cost a brick its place in the in-sync set.
        let has_room = self.p.repairs.len() < REPAIRS_MAX / 2;
        if has_room && !self.is_being_verified(gfid) {
            for peer in self.others() {
                self.queue_repair(RepairJob {
                    request: None,
                    probe: Fop::GetAttr { gfid },
                    peer,
                    judge: false,
                    data: None,
                    undoes: Vec::new(),
                });
            }
        }
        has_room
    }

    pub(super) fn is_being_verified(&self, gfid: Gfid) -> bool {
        let mut jobs = self.p.repairs.iter().chain(self.p.repair.as_ref().map(|r| &r.job));
        jobs.any(|job| job.is_verification() && job.probe == Fop::GetAttr { gfid })
    }

    /// The repair has its turn in the order.
    pub(super) fn start_repair(&mut self, ticket: Ticket) {
        match &mut self.p.repair {
            Some(r) if r.ticket == ticket => r.started = true,
            _ => self.order.done(ticket),
        }
    }

    pub(super) fn advance_repair(&mut self) -> bool {
        if self.p.repair.is_none() {
            let Some(job) = self.p.repairs.pop_front() else { return false };
            let held: Vec<_> = objects_of(&job.probe).into_iter().map(|g| (g, Exclusive)).collect();
            if self.is_frozen() {
                self.p.repairs.push_front(job);
                return false;
            }
            // A bitmap must not be cleared of what is healed meanwhile.
            self.p.checkpoint = None;
            let ticket = self.order.admit(&held);
            self.tasks.insert(ticket, Task::Repair);
            self.p.repair = Some(Repair {
                job,
                ticket,
                started: false,
                asked: false,
                theirs: None,
                theirs_around: None,
                talk: None,
                damage: None,
                direction: Direction::Push,
                began: self.now,
            });
            return true;
        }
        let Some(mut r) = self.p.repair.take() else { return false };
        let moved = self.move_repair(&mut r);
        if matches!(moved, Moved::Done) {
            self.order.done(r.ticket);
            r.job.undoes.iter().for_each(|&seq| self.repaired(seq));
            if let Some(request) = r.job.request {
                self.again(request);
            }
            return true;
        }
        self.p.repair = Some(r);
        matches!(moved, Moved::Yes)
    }

    fn move_repair(&mut self, r: &mut Repair) -> Moved {
        if !self.others().contains(&r.job.peer) {
            return Moved::Done;
        }
        let objects = objects_of(&r.job.probe);
        if !r.started || objects.iter().any(|g| self.p.touch.contains_key(g)) {
            return Moved::No;
        }
        if !r.asked {
            r.asked = true;
            r.began = self.now;
            self.ask(r.job.peer, r.job.probe.clone(), Why::Repair { around: false });
            if let Fop::Lookup { parent, .. } = r.job.probe {
                self.ask(r.job.peer, Fop::GetAttr { gfid: parent }, Why::Repair { around: true });
            } else {
                r.theirs_around = Some(Err(Errno::ENOENT));
            }
            return Moved::Yes;
        }
        if r.talk.is_some() {
            return self.step_repair(r);
        }
        let (Some(theirs), Some(around)) = (&r.theirs, &r.theirs_around) else { return Moved::No };
        let mine = self.store.query(&r.job.probe);
        if agree(&mine, theirs) && r.job.judge {
            return Moved::Done;
        }
        let direction = if r.job.judge { self.who_is_right(&r.job.probe, &mine, theirs, around) } else { Direction::Push };
        let mut objects = objects;
        for side in [&mine, theirs] {
            objects.extend(side.as_ref().ok().and_then(Reply::object));
        }
        let right = if direction == Direction::Push { "this brick's" } else { "the other brick's" };
        r.direction = direction;
        r.damage = r.job.judge.then(|| format!("{:?} differs from brick {:016x}: {right} version is taken", r.job.probe, r.job.peer));
        if let (Direction::Pull, Some(j)) = (direction, &mut self.p.join) {
            j.changed_objects(&objects);
        }
        let healer = match r.job.data {
            Some(range) => {
                let item = HealItem { data: if range == NO_DATA { Vec::new() } else { vec![range] }, ..HealItem::default() };
                heal_objects(direction, objects.into_iter().map(|g| (g, item.clone())).collect::<BTreeMap<_, _>>())
            }
            None => Healer::new(direction, HealPlan::objects(objects)),
        };
        r.talk = Some(self.talk(r.job.peer, 0, healer));
        Moved::Yes
    }

    fn who_is_right(&mut self, probe: &Fop, mine: &FopResult, theirs: &FopResult, around: &FopResult) -> Direction {
        let attr = |r: &FopResult| if let Ok(Reply::Attr(a)) = r { Some(a.clone()) } else { None };
        let (my, their): (Option<Attr>, Option<Attr>) = match probe {
            Fop::Lookup { parent, .. } => (attr(&self.store.query(&Fop::GetAttr { gfid: *parent })), attr(around)),
            _ => (attr(mine), attr(theirs)),
        };
        match (my, their) {
            (Some(a), Some(b)) if a.mtime != b.mtime => {
                let known = self.p.set_times.get(&a.gfid).copied();
                if known == Some(a.mtime) {
                    Direction::Push
                } else if known == Some(b.mtime) || a.mtime > b.mtime {
                    Direction::Pull
                } else {
                    Direction::Push
                }
            }
            (Some(a), Some(b)) if a.kind == FileKind::File && a.size < b.size => Direction::Pull,
            (None, Some(_)) => Direction::Pull,
            (Some(_), Some(_)) if mine.is_err() && theirs.is_ok() => Direction::Pull,
            _ => Direction::Push,
        }
    }

    fn step_repair(&mut self, r: &mut Repair) -> Moved {
        let Some(mut talk) = r.talk.take() else { return Moved::Done };
        let step = talk.step(self);
        if step != Step::Finished {
            r.talk = Some(talk);
            return if step == Step::More { Moved::Yes } else { Moved::No };
        }
        let healer = talk.work;
        let p = healer.progress(self.now);
        let failed = match healer.finished() {
            Some(Err(e)) => Some(e),
            _ => healer.refused().first().map(|r| r.1),
        };
        if p.objects_healed + p.objects_removed > 0
            && let Some(damage) = r.damage.take()
        {
            self.note_damage(damage);
        }
        if let Some(e) = failed {
            self.note_damage(format!("repair with brick {:016x} failed: {e}", r.job.peer));
            // Who is known to lack something is not in sync.
            match r.direction {
                _ if r.job.is_verification() => {}
                Direction::Push => {
                    self.p.suspects.insert(r.job.peer, true);
                }
                Direction::Pull => self.p.failed = Some(self.others()),
            }
        }
        Moved::Done
    }

    /// True when the answer belonged to the repair in hand.
    pub(super) fn repair_return(&mut self, from: BrickId, tag: super::HealTag, result: &crate::heal::HealResult) -> bool {
        let Some(r) = &mut self.p.repair else { return false };
        let is_ours = r.talk.as_mut().is_some_and(|t| t.on_return(from, tag, result));
        if is_ours {
            // A large file takes long, and the other brick is not stuck while it answers.
            r.began = self.now;
        }
        is_ours
    }

    /// A new epoch: asks of bricks that left are answered by those that stayed, or by us alone.
    pub(super) fn asks_in_new_epoch(&mut self) {
        for ask in std::mem::take(&mut self.p.asks).into_values() {
            match ask.why {
                Why::Confirm { request, .. } | Why::ConfirmByName { request, .. } | Why::Room { request, .. } => {
                    self.p.by_op.remove(&(request.session, request.op));
                    self.p.room.push_back(request);
                }
                Why::Repair { .. } => {
                    if let Some(r) = &mut self.p.repair {
                        r.asked = false;
                    }
                }
            }
        }
        if let Some(r) = &mut self.p.repair {
            // Calls of the old epoch will be refused: start the heal over.
            r.asked = false;
            r.talk = None;
            (r.theirs, r.theirs_around) = (None, None);
        }
    }
}

enum Moved {
    Yes,
    No,
    Done,
}

fn objects_of(probe: &Fop) -> Vec<Gfid> {
    keys(probe).into_iter().map(|k| k.0).collect()
}
