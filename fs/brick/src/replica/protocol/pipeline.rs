//! The primary's operations in flight, and the answers that wait for them.

use super::flight::{Flight, Op, Outcome};
use super::membership::Health;
use super::sessions::Known;
use super::transport::Transport;
use crate::heal::ChangeSet;
use crate::replica::guards::locks::is_lock;
use crate::replica::guards::quorum::{NO_QUORUM, fails_fsync};
use crate::replica::recovery::{heal_session::Heals, recent::Recent};
use crate::replica::{BrickId, ClientRequest, Cx, PeerMsg, RepOp, ReplicaError};
use crate::store::DataDone;
use crate::touches::{is_change, named_objects};
use brickraft_driver::mutation::Mutation;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Errno, Fop, FopResult, Gfid, Reply};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Most requests that stand in the order or wait for bricks; beyond, clients are told `Busy`.
pub const REQUESTS_MAX: usize = 4096;
/// Most bytes of writes that wait for bricks.
pub const FLIGHT_BYTES_MAX: usize = 256 << 20;
/// Most ops that are sent again to one brick at a time.
const RESEND_MAX: usize = 64;

/// An answer that waits until what it shows is on all bricks.
struct Held {
    conn: u64,
    request: u64,
    result: Result<Reply, ReplicaError>,
    payload: Bytes,
    flights: usize,
}

/// A change that failed or was cut short, and may have left different traces on the bricks. Until they are equal again its answer
/// waits, and it does not count as complete: a new primary would repair it too.
struct Undoing {
    clients: Vec<(u64, u64)>,
    touches: Vec<Gfid>,
    result: FopResult,
}

/// The part of a primary that its other parts work through.
#[derive(Default)]
pub struct Pipeline {
    pub health: Health,
    pub heals: Heals,
    pub(super) transport: Transport,
    /// The last sequence number. Its upper half is the epoch in which this brick became primary.
    seq: u64,
    last_id: u64,
    flights: BTreeMap<u64, Flight>,
    /// The payload of all flights.
    bytes: usize,
    by_object: BTreeMap<Gfid, BTreeSet<u64>>,
    /// The admitted changes by session and number, each with its flight once it has one.
    requests: BTreeMap<(u64, u64), Option<u64>>,
    held: BTreeMap<u64, Held>,
    undoing: BTreeMap<u64, Undoing>,
    /// Changes that guards have applied here, and that are sent ahead of the request in turn.
    pub(super) prepared: Vec<Op>,
    /// The primary's own changes that wait for admission.
    pub(super) internal: VecDeque<RepOp>,
}

impl Pipeline {
    pub fn new(epoch: u64) -> Self {
        Self { seq: epoch << 32, transport: Transport::new(epoch << 32), ..Self::default() }
    }

    pub const fn last_seq(&self) -> u64 {
        self.seq
    }

    pub const fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn ops(&self) -> impl ExactSizeIterator<Item = &Op> {
        self.flights.values().map(|f| &f.op)
    }

    /// What the operations in flight change.
    pub fn unfinished(&self) -> ChangeSet {
        let mut changes = ChangeSet::chunked();
        self.ops().for_each(|op| op.note_in(&mut changes));
        self.undoing.values().flat_map(|undoing| &undoing.touches).for_each(|gfid| changes.note_whole(*gfid));
        changes
    }

    pub fn is_changing(&self, gfid: Gfid) -> bool {
        self.by_object.contains_key(&gfid)
    }

    /// Whether a client's change was admitted and is not complete. An fsync that has started does not count.
    pub fn has_open_requests(&self) -> bool {
        let is_sync = |seq| self.flights.get(&seq).is_some_and(|flight| flight.op.is_sync());
        !self.undoing.is_empty() || !self.requests.values().all(|seq| seq.is_some_and(is_sync))
    }

    pub fn is_complete(&self, seq: u64) -> bool {
        !self.flights.contains_key(&seq)
    }

    /// All operations up to this one are complete.
    pub fn watermark(&self) -> u64 {
        self.flights.keys().next().into_iter().chain(self.undoing.keys().next()).min().map_or(self.seq, |first| first - 1)
    }

    /// `probes`: the requests that wait for a second brick's answer.
    pub(super) fn has_room(&self, cx: &Cx, r: &ClientRequest, probes: usize) -> bool {
        let requests = (cx.order.len() + self.flights.len() + self.undoing.len()).max(self.held.len() + probes);
        requests < REQUESTS_MAX && (self.bytes < FLIGHT_BYTES_MAX || r.payload.is_empty())
    }

    pub(super) fn begin_request(&mut self, r: &ClientRequest) {
        self.requests.extend((r.session != 0).then_some(((r.session, r.op), None)));
    }

    pub(super) fn end_request(&mut self, r: &ClientRequest) {
        self.requests.remove(&(r.session, r.op));
    }

    /// Makes the client retry, which then counts as a new attempt.
    pub fn busy(&mut self, cx: &mut Cx, r: &ClientRequest) {
        self.end_request(r);
        cx.refuse(r, ReplicaError::Busy);
    }

    /// Answers a retry of a known request, or attaches it to its flight. Returns false if the request has to run.
    pub(super) fn deduplicate(&mut self, cx: &mut Cx, r: &ClientRequest) -> bool {
        if r.session == 0 || !(is_change(&r.fop) || is_lock(&r.fop) || matches!(r.fop, Fop::Open { .. } | Fop::Release { .. })) {
            return false;
        }
        match (self.requests.get(&(r.session, r.op)), cx.sessions.known(r.session, r.op)) {
            (Some(Some(seq)), _) => self.flights.get_mut(seq).into_iter().for_each(|f| f.attach(r.conn, r.request)),
            (Some(None), _) => cx.refuse(r, ReplicaError::Busy),
            (_, Known::Done(Ok(_))) if matches!(r.fop, Fop::Open { gfid, .. } if !cx.sessions.has_open(r.session, gfid)) => return false,
            (_, Known::Done(result)) => cx.reply(r.conn, r.request, result.map_err(ReplicaError::Errno), Bytes::new()),
            (_, Known::Forgotten) => cx.refuse(r, ReplicaError::Forgotten),
            (_, Known::New) => return false,
        }
        true
    }

    /// For a guard that admits a change: every brick applies `fop` before that change.
    pub fn replicate(&mut self, cx: &mut Cx, gfid: Gfid, fop: Fop) -> Result<(), Errno> {
        let (time, touches) = (cx.op_time(), fop.names().map(|(dir, _)| dir).chain([gfid]).collect::<Vec<_>>());
        cx.journal.log_attempt(&mut cx.store, &fop, &touches);
        cx.stamp(self.seq + 1 + self.prepared.len() as u64);
        cx.apply(&fop, time, &[])?;
        self.prepared.push(Op::new(RepOp::Fop { fop, keep: Vec::new() }, touches, time));
        Ok(())
    }

    pub fn drop_orphan(&mut self, gfid: Gfid) {
        self.internal.extend((!Mutation::KeepOrphans.is_on()).then_some(RepOp::DropOrphan(gfid)));
    }

    /// Replicates that a hold has begun or ended, and returns the sequence number. Only the hold's row in the reply table changes.
    pub fn announce_hold(&mut self, cx: &mut Cx, hold: u64, ended: bool) -> u64 {
        let (seq, acked) = (self.seq + 1, cx.sessions.note_hold(hold, ended));
        let op = Op { seq, session: hold, number: acked, acked, ..Op::new(RepOp::SessionGone(0), Vec::new(), cx.op_time()) };
        let flight = Flight::internal(cx, op);
        self.send(cx, flight);
        if let Some((f, _)) = self.settle(cx, seq, |_| {}) {
            self.answer(cx, f, false);
        }
        seq
    }

    /// Sends the operation with the next sequence number.
    pub(super) fn send(&mut self, cx: &mut Cx, mut f: Flight) {
        let op = &f.op;
        (self.seq, self.bytes) = (op.seq, self.bytes + op.payload.len());
        for &gfid in op.touches.iter().filter(|_| !op.is_sync()) {
            self.by_object.entry(gfid).or_default().insert(op.seq);
        }
        self.requests.extend((op.session != 0).then_some(((op.session, op.number), Some(op.seq))));
        let message = self.message(cx, op);
        f.delivery = self.transport.send(cx, op.seq, &message, &op.payload);
        self.flights.insert(op.seq, f);
    }

    fn message(&self, cx: &Cx, op: &Op) -> PeerMsg {
        let Op { seq, session, number, acked, time, .. } = *op;
        let (epoch, complete, heal_floor) = (cx.group.epoch, self.watermark().min(seq - 1), self.heals.floor());
        PeerMsg::Op { epoch, seq, complete, heal_floor, session, op: number, acked, time, touches: op.touches.clone(), rep: op.rep.clone() }
    }

    /// Sends an operation again to those of the bricks `to` that have not applied it.
    pub(super) fn resend(&self, cx: &mut Cx, seq: u64, to: &[BrickId]) {
        let Some(f) = self.flights.get(&seq) else { return };
        f.waiting().filter(|brick| to.contains(brick)).for_each(|brick| cx.send_with(brick, self.message(cx, &f.op), f.op.payload.clone()));
    }

    /// Retransmits lost operations, and suspects silent bricks. `other_waits`: since when a brick owes an answer to something else.
    ///
    /// `repair_waits` is the same for repairs. Their large messages hold up pings on a slow link, and the brick may have the only good copy,
    /// so silence alone does not count then. The store's leader removes a brick whose server has died.
    pub(super) fn tick(
        &mut self,
        cx: &mut Cx,
        other_waits: impl Fn(BrickId) -> Option<Time>,
        repair_waits: impl Fn(BrickId) -> Option<Time>,
    ) {
        let mut owing = Vec::new();
        for brick in cx.others() {
            if repair_waits(brick).is_some_and(|since| cx.now.since(since) >= cx.timing.stuck_timeout) {
                self.health.suspect(brick);
            }
            let oldest = self.flights.values().find(|f| f.waits_for(brick)).map(|f| f.delivery.began);
            let Some(since) = oldest.into_iter().chain(other_waits(brick)).min() else { continue };
            owing.push(brick);
            let heard = cx.peers.get(&brick).map_or(since, |peer| peer.heard.max(since));
            if cx.now.since(heard) >= cx.timing.peer_timeout || cx.now.since(since) >= cx.timing.stuck_timeout {
                self.health.suspect(brick);
            }
        }
        self.transport.heartbeat(cx, self.watermark(), &owing);
        let lost = self.flights.values_mut().filter_map(|f| Some((f.op.seq, self.transport.retransmit(cx, f)?)));
        for (seq, bricks) in lost.take(RESEND_MAX).collect::<Vec<_>>() {
            self.resend(cx, seq, &bricks);
        }
    }

    /// Returns false for a duplicate.
    pub(super) fn on_ack(&mut self, now: Time, from: BrickId, seq: u64, result: Result<(), Errno>) -> bool {
        let Some(f) = self.flights.get_mut(&seq).filter(|f| f.waits_for(from)) else { return false };
        f.on_ack(from, result);
        if result.is_ok() {
            self.transport.on_applied(now, from, f);
        }
        true
    }

    pub(super) fn on_local_result(&mut self, seq: u64, done: DataDone) -> Option<&Op> {
        let f = self.flights.get_mut(&seq)?;
        f.local = Some(f.op.result(done));
        Some(&f.op)
    }

    pub(super) fn on_new_epoch(&mut self, cx: &Cx) {
        self.health.on_new_epoch(&cx.group);
        self.flights.values_mut().for_each(|f| f.on_new_epoch(cx));
    }

    /// Takes out a flight whose outcome is certain. `on_applied` is called if this brick follows the secondaries now.
    pub(super) fn settle(&mut self, cx: &mut Cx, seq: u64, on_applied: impl FnOnce(&Op)) -> Option<(Flight, Outcome)> {
        let f = self.flights.get_mut(&seq)?;
        let (was_pending, outcome) = (f.local.is_none(), f.decide(cx, &mut self.health));
        if was_pending && f.local.is_some() {
            on_applied(&f.op);
        }
        let (outcome, f) = (outcome?, self.flights.remove(&seq)?);
        self.bytes -= f.op.payload.len();
        self.requests.remove(&(f.op.session, f.op.number));
        for gfid in &f.op.touches {
            if self.by_object.get_mut(gfid).is_some_and(|flights| flights.remove(&seq) && flights.is_empty()) {
                self.by_object.remove(gfid);
            }
        }
        Some((f, outcome))
    }

    /// Sends the answers that waited for a settled flight. If it `is_undoing`, its own answer waits for [`Self::on_undone`].
    pub(super) fn answer(&mut self, cx: &mut Cx, Flight { op, local, clients, held, .. }: Flight, is_undoing: bool) {
        let lacks_copies = op.fop().is_some_and(|fop| fails_fsync(cx, fop));
        let result = local.unwrap_or(Err(Errno::EIO)).and_then(|reply| if lacks_copies { Err(NO_QUORUM) } else { Ok(reply) });
        if !op.is_sync() {
            cx.sessions.remember(op.session, op.number, result.clone());
        }
        if is_undoing && !op.is_sync() {
            self.undoing.insert(op.seq, Undoing { clients, touches: op.touches, result });
        } else {
            reply_to_all(cx, &clients, &result);
        }
        for id in held {
            let Some(mut h) = self.held.remove(&id) else { continue };
            h.flights -= 1;
            if h.flights == 0 {
                cx.reply(h.conn, h.request, h.result, h.payload);
            } else {
                self.held.insert(id, h);
            }
        }
    }

    pub fn on_undone(&mut self, cx: &mut Cx, seq: u64) {
        if let Some(undone) = self.undoing.remove(&seq) {
            reply_to_all(cx, &undone.clients, &undone.result);
        }
    }

    /// Answers a client, once everything in flight that touches `keys` is complete.
    pub fn reply_after(&mut self, cx: &mut Cx, r: &ClientRequest, keys: &[Gfid], result: FopResult, payload: Bytes) {
        let result = result.map_err(ReplicaError::Errno);
        let flights: BTreeSet<u64> = keys.iter().filter_map(|k| self.by_object.get(k)).flatten().copied().collect();
        if flights.is_empty() {
            return cx.reply(r.conn, r.request, result, payload);
        }
        let id = self.next_id();
        for seq in &flights {
            self.flights.entry(*seq).and_modify(|f| f.held.push(id));
        }
        self.held.insert(id, Held { conn: r.conn, request: r.request, result, payload, flights: flights.len() });
    }

    /// Whether all changes in flight to a directory create other names in it. A lookup's answer then holds even if they are undone.
    fn only_adds_other_names(&self, dir: Gfid, name: &Bytes) -> bool {
        let adds_another = |seq| match self.flights.get(seq).map(|flight| &flight.op.rep) {
            Some(RepOp::Fop { fop, .. }) => fop.creates().is_some() && fop.names().all(|(parent, new)| parent == dir && new != name),
            _ => false,
        };
        self.by_object.get(&dir).into_iter().flatten().all(adds_another)
    }

    /// Sends a query's answer, once what it shows is on all bricks.
    pub fn show(&mut self, cx: &mut Cx, r: &ClientRequest, result: FopResult, payload: Bytes) {
        let mut shown: Vec<Gfid> = match &r.fop {
            Fop::Lookup { parent, name } if self.only_adds_other_names(*parent, name) => Vec::new(),
            fop => named_objects(fop).collect(),
        };
        match &result {
            Ok(reply @ (Reply::Attr(_) | Reply::Pointer { .. })) => shown.extend(reply.object()),
            Ok(Reply::Entries { entries, .. }) if !self.by_object.is_empty() => shown.extend(entries.iter().map(|e| e.gfid)),
            _ => {}
        }
        // The server's own open only compares the copies, and is never released.
        if let (Fop::Open { gfid, .. }, Ok(_), 1..) = (&r.fop, &result, r.session) {
            cx.sessions.open(r.session, *gfid);
            cx.sessions.remember(r.session, r.op, result.clone());
        }
        self.reply_after(cx, r, &shown, result, payload);
    }

    /// This brick is no longer the primary. Redirects all clients, and returns the operations that may be on some bricks only.
    pub(super) fn abandon(self, cx: &mut Cx, other_clients: Vec<(u64, u64)>) -> BTreeMap<u64, Recent> {
        for (conn, request) in self.held.values().map(|h| (h.conn, h.request)).chain(other_clients) {
            cx.reply(conn, request, Err(ReplicaError::WrongEpoch { config: cx.group.clone() }), Bytes::new());
        }
        for &(conn, request) in self.flights.values().flat_map(|f| &f.clients).chain(self.undoing.values().flat_map(|u| &u.clients)) {
            cx.reply(conn, request, Err(ReplicaError::Abandoned { config: cx.group.clone() }), Bytes::new());
        }
        let flights = self.flights.into_iter().map(|(seq, Flight { op, .. })| (seq, Recent::of(op.touches, &op.rep, &op.payload)));
        flights.chain(self.undoing.into_iter().map(|(seq, u)| (seq, Recent::whole(u.touches)))).collect()
    }
}

fn reply_to_all(cx: &mut Cx, clients: &[(u64, u64)], result: &FopResult) {
    for &(conn, request) in clients {
        cx.reply(conn, request, result.clone().map_err(ReplicaError::Errno), Bytes::new());
    }
}
