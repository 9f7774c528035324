//! What all parts of a replica share: the clock, the configuration, the outputs and the store.

use super::guards::migration::read_gate;
use super::protocol::order::{Order, Ticket};
use super::protocol::sessions::Sessions;
use super::protocol::tasks::{DataTask, Tasks, Waiter};
use super::recovery::{journal::Journal, orphans::OrphanLists};
use super::{BrickId, ClientRequest, Disk, GroupConfig, Identity, PeerMsg, ReplicaError, ReplicaOutput, ReplicaTiming, Role};
use crate::checksums::Checksums;
use crate::store::seals::{NameCheck, Stamp};
use crate::store::{Access, BrickMeta, DataOp, Limits, OpCtx};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Attr, Errno, Fop, FopResult, Gfid, Reply, TimeSpec};
use brickraft_vocabulary::gate::{GATE, Gate, Passage};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::project::ProjectConfig;
use brickraft_vocabulary::snapshot::layout::past_dir;
use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, VecDeque};

/// Damage reports that are kept for `volume status`.
const DAMAGE_MAX: usize = 64;

/// The context as the parts take it, so that none of them is generic over the store.
pub type Cx<'a> = Context<dyn Disk + 'a>;

/// The connection to another brick.
#[derive(Clone, Copy, Debug, Default)]
pub struct Peer {
    pub heard: Time,
    pub hello: Option<(Identity, Time)>,
    pub down: bool,
    pub dead: bool,
    /// The feature bits that it has announced on this connection.
    pub features: u64,
}

impl Peer {
    pub const fn on_heard(&mut self, now: Time) {
        (self.heard, self.down, self.dead) = (now, false, false);
    }
}

pub struct Context<S: ?Sized> {
    pub brick: BrickId,
    pub timing: ReplicaTiming,
    pub now: Time,
    pub wall: TimeSpec,
    last_time: TimeSpec,
    pub rng: SmallRng,
    pub group: GroupConfig,
    /// The in-sync bricks that a change needs.
    pub quorum: usize,
    /// How long a silent mount keeps its locks.
    pub lock_expiry: std::time::Duration,
    /// Mounts of an earlier primary may still return in time.
    pub awaits_mounts: bool,
    pub hold_records: super::HoldRecords,
    pub role: Role,
    /// An earlier process has run this brick.
    pub has_restarted: bool,
    /// The bricks that were in sync with this one when its last process ended, and have not been since. They have all that it had synced.
    pub in_sync_at_start: Vec<BrickId>,
    pub lease: Time,
    pub format_level: FormatLevel,
    /// Mounts may not change the volume.
    pub is_read_only: bool,
    /// What the file systems of all members can hold.
    pub limits: Limits,
    /// `None`: the volume has neither projects nor quotas.
    pub projects: Option<ProjectConfig>,
    pub peers: BTreeMap<BrickId, Peer>,
    pub meta: BrickMeta,
    /// This process's incarnation. `meta.incarnation` is the last one that was offered to the group.
    pub incarnation: u64,
    pub journal: Journal,
    /// The last operation that has begun here, and the same at the last sync of the brick.
    pub last_begun: u64,
    begun_at_sync: u64,
    pub checksums: Checksums,
    pub leaving: bool,
    /// The brick is about to be closed, so it does not return after it has left.
    pub closing: bool,
    pub wiped: bool,
    pub dead: bool,
    pub sessions: Sessions,
    pub orphan_lists: OrphanLists,
    pub order: Order,
    pub tasks: Tasks,
    out: VecDeque<ReplicaOutput>,
    damage: VecDeque<String>,
    gate: Option<Gate>,
    pub store: S,
}

impl<S: Disk> Context<S> {
    pub fn new(brick: BrickId, mut store: S, now: Time, seed: u64, timing: ReplicaTiming) -> Self {
        let (mut rng, meta) = (SmallRng::seed_from_u64(seed), store.meta());
        Self {
            brick,
            timing,
            now,
            wall: TimeSpec::default(),
            last_time: TimeSpec::default(),
            incarnation: next_incarnation(meta.incarnation, &mut rng),
            rng,
            group: GroupConfig::default(),
            quorum: 0,
            lock_expiry: std::time::Duration::ZERO,
            awaits_mounts: false,
            hold_records: Default::default(),
            role: Role::Outsider,
            has_restarted: meta.epoch != 0,
            in_sync_at_start: Vec::new(),
            lease: Time(0),
            // A core that is never told a level writes only what 0.3.0 reads.
            format_level: FormatLevel::V3,
            is_read_only: false,
            limits: Limits::NONE,
            projects: None,
            peers: BTreeMap::new(),
            meta,
            journal: Journal::load(&mut store),
            checksums: Checksums::load(&mut store),
            last_begun: 0,
            begun_at_sync: 0,
            leaving: false,
            closing: false,
            wiped: false,
            dead: false,
            sessions: Sessions::default(),
            orphan_lists: OrphanLists::default(),
            order: Order::default(),
            tasks: Tasks::default(),
            out: VecDeque::new(),
            damage: VecDeque::new(),
            gate: None,
            store,
        }
    }
}

impl<S: Disk + ?Sized> Context<S> {
    pub fn emit(&mut self, output: ReplicaOutput) {
        self.out.push_back(output);
    }

    pub fn poll_output(&mut self) -> Option<ReplicaOutput> {
        self.out.pop_front()
    }

    pub fn send(&mut self, to: BrickId, msg: PeerMsg) {
        self.send_with(to, msg, Bytes::new());
    }

    pub fn send_with(&mut self, to: BrickId, msg: PeerMsg, payload: Bytes) {
        self.emit(ReplicaOutput::ToPeer { to, msg, payload });
    }

    /// Sends a message to the other in-sync bricks.
    pub fn broadcast(&mut self, msg: &PeerMsg) {
        self.others().into_iter().for_each(|brick| self.send(brick, msg.clone()));
    }

    pub fn send_config(&mut self, to: BrickId) {
        self.send(to, PeerMsg::Config(self.group.clone()));
    }

    pub fn reply(&mut self, conn: u64, request: u64, result: Result<Reply, ReplicaError>, payload: Bytes) {
        self.emit(ReplicaOutput::Reply { conn, request, result, payload });
    }

    pub fn refuse(&mut self, r: &ClientRequest, error: ReplicaError) {
        self.reply(r.conn, r.request, Err(error), Bytes::new());
    }

    pub fn fatal(&mut self, why: String) {
        self.dead = true;
        self.emit(ReplicaOutput::Fatal(why));
    }

    pub fn note_damage(&mut self, what: String) {
        if self.damage.back() == Some(&what) {
            return;
        }
        tracing::warn!(brick = self.brick, "{what}");
        if self.damage.len() >= DAMAGE_MAX {
            self.damage.pop_front();
        }
        self.damage.push_back(what);
    }

    pub const fn damage(&self) -> &VecDeque<String> {
        &self.damage
    }

    pub const fn has_quorum(&self) -> bool {
        self.group.in_sync.len() >= self.quorum
    }

    /// The other in-sync bricks.
    pub fn others(&self) -> Vec<BrickId> {
        self.group.in_sync.iter().copied().filter(|&b| b != self.brick).collect()
    }

    /// Whether no seal verifies an object, or that it is absent.
    pub fn lacks_seal(&mut self, gfid: Gfid) -> bool {
        let Some(seals) = self.store.seals() else { return false };
        !seals.is_confirmed(gfid) && seals.fingerprint(gfid, &[]).map_or(self.format_level < FormatLevel::V5, |copy| !copy.is_sealed)
    }

    /// Whether this is the only brick in sync, and another one may return with a better copy.
    pub const fn awaits_second_copy(&self) -> bool {
        self.group.in_sync.len() == 1 && self.group.members.len() > 1
    }

    /// The other bricks of the group, in sync or not.
    pub fn other_members(&self) -> Vec<BrickId> {
        self.group.members.iter().copied().filter(|&b| b != self.brick).collect()
    }

    /// The incarnation that the configuration records for a brick, or 0.
    pub fn recorded(&self, brick: BrickId) -> u64 {
        self.group.incarnations.get(&brick).copied().unwrap_or(0)
    }

    /// A timestamp for a change. It increases even if the wall clock stands still or goes back a little.
    pub fn op_time(&mut self) -> TimeSpec {
        let (wall, last) = (self.wall, self.last_time);
        let close = wall <= last && last.sec - wall.sec < 2;
        self.last_time = match (close, last.nsec) {
            (false, _) => wall,
            (true, 999_999_999) => TimeSpec { sec: last.sec + 1, nsec: 0 },
            (true, n) => TimeSpec { sec: last.sec, nsec: n + 1 },
        };
        self.last_time
    }

    /// The timestamp of a client's change: the client's own, unless its clock is wrong.
    pub fn time_of(&mut self, r: &ClientRequest) -> TimeSpec {
        // Applications have seen a deferred change's time, and slow disks can delay the change for long.
        const PLAUSIBLE_SECONDS: std::ops::Range<i64> = -60..3;
        let time = match r.time.filter(|time| PLAUSIBLE_SECONDS.contains(&time.sec.saturating_sub(self.wall.sec))) {
            Some(time) => {
                self.last_time = self.last_time.max(time);
                time
            }
            None => self.op_time(),
        };
        self.limits.clamp_time(time)
    }

    /// The token of the prefetch, if one is needed.
    pub fn start_prefetch(&mut self, access: Access<'_>, waiter: impl FnOnce() -> Waiter) -> Option<u64> {
        if matches!(access, Access::Fop(&Fop::Read { gfid, offset, len }) if self.checksums.reads.covers(gfid, offset, len.into())) {
            return None;
        }
        self.tasks.prefetch(&mut self.store, access, waiter)
    }

    /// Holds an operation with `len` bytes of data that was just admitted until the store has what it needs. Returns whether it has to wait.
    pub fn hold_if_cold(&mut self, ticket: Ticket, fop: &Fop, len: usize) -> bool {
        let access = match *fop {
            Fop::Write { gfid, offset } => Access::Write { gfid, offset: Some(offset), len },
            Fop::Append { gfid } => Access::Write { gfid, offset: None, len },
            _ => Access::Fop(fop),
        };
        self.start_prefetch(access, || Waiter::Task(ticket)).inspect(|_| self.order.hold(ticket)).is_some()
    }

    pub fn attr(&mut self, gfid: Gfid) -> Result<Attr, Errno> {
        if let Reply::Attr(attr) = self.store.query(&Fop::GetAttr { gfid })? { Ok(attr) } else { Err(Errno::EINVAL) }
    }

    /// The following changes belong to the operation with this sequence number.
    pub fn stamp(&mut self, seq: u64) {
        if let Some(seals) = self.store.seals() {
            *seals.stamp() = Stamp::Operation(seq);
        }
    }

    /// The operations from `seq` on may never be applied here, so no sync covers them.
    pub fn note_cancelled(&mut self, seq: u64) {
        (self.last_begun, self.begun_at_sync) = (self.last_begun.min(seq - 1), self.begun_at_sync.min(seq - 1));
    }

    /// See [`crate::store::seals::SealStore::is_broken`].
    pub fn has_broken_seal(&mut self, gfid: Gfid, is_thorough: bool) -> bool {
        self.store.seals().is_some_and(|seals| seals.is_broken(gfid, is_thorough))
    }

    /// Whether an object has lost its last name, and no snapshot can have it.
    pub fn is_discarded(&mut self, gfid: Gfid) -> bool {
        match self.attr(gfid) {
            Ok(attr) => attr.nlink == 0 && self.attr(past_dir(gfid.bucket())).is_err(),
            Err(e) => e == Errno::ENOENT,
        }
    }

    /// See [`crate::store::seals::SealStore::check_names`].
    pub fn has_wrong_names(&mut self, dir: Gfid) -> bool {
        self.store.seals().is_some_and(|seals| seals.check_names(dir) == NameCheck::Wrong)
    }

    /// See [`crate::store::seals::SealStore::take_broken`].
    pub fn take_broken_seals(&mut self) -> Vec<Gfid> {
        self.store.seals().map(|seals| seals.take_broken()).unwrap_or_default()
    }

    /// The group's gate, cached. Only the primary may ask.
    pub fn gate(&mut self) -> &Gate {
        self.gate.get_or_insert_with(|| read_gate(&mut self.store, Bytes::from_static(GATE)).unwrap_or_default())
    }

    /// Drops the cached gate, and returns it.
    pub fn invalidate_gate(&mut self) -> Gate {
        self.gate.take().unwrap_or_default()
    }

    pub fn is_mover(&mut self, r: &ClientRequest) -> bool {
        r.session != 0 && r.session == self.gate().mover
    }

    /// Whether the object's bucket is another group's.
    pub fn has_left(&mut self, gfid: Gfid) -> bool {
        self.gate().passage(0, gfid.bucket()) == Passage::Gone
    }

    /// False when somebody emptied the brick's directory; the brick then leaves the group's in-sync set.
    pub fn check_intact(&mut self) -> bool {
        if !self.wiped && !self.store.intact() {
            self.wiped = true;
            self.note_damage("the brick's directory was emptied or replaced while the brick was running".to_owned());
            if self.role == Role::Outsider {
                self.emit(ReplicaOutput::Recreate);
                self.dead = true;
            }
        }
        !self.wiped
    }

    pub fn identity(&self) -> Identity {
        Identity {
            incarnation: self.incarnation,
            epoch: self.group.epoch,
            synced_epoch: self.meta.synced_epoch,
            in_sync: self.role != Role::Outsider,
            held: self.held(),
            dirty: u32::try_from(self.store.dirty().len()).unwrap_or(u32::MAX),
        }
    }

    /// The incarnation under which this disk was last in sync, as far as it can know: the group's, if it is the one
    /// that was offered last (the process may have died before it heard that it was taken).
    ///
    /// An incomplete disk counts as an empty one unless it is the last in sync, so it leaves the group and is healed in full.
    fn held(&self) -> u64 {
        if self.store.is_incomplete() && self.group.in_sync != [self.brick] {
            return 0;
        }
        let recorded = self.recorded(self.brick);
        if recorded == self.meta.incarnation { recorded } else { self.meta.held }
    }

    /// Whether this disk is the one that the group recorded, and not an empty one or an earlier copy.
    pub fn is_recorded_copy(&self) -> bool {
        self.held() == self.recorded(self.brick)
    }

    /// Makes an incarnation durable, which must precede its proposal to the group. Returns false on failure.
    pub fn offer_incarnation(&mut self, incarnation: u64) -> bool {
        if self.meta.incarnation == incarnation {
            return true;
        }
        let meta = BrickMeta { held: self.held(), incarnation, ..self.meta };
        if let Err(e) = self.store.set_meta(meta) {
            self.fatal(format!("cannot save the brick's incarnation: {e}"));
            return false;
        }
        self.meta = meta;
        true
    }
}

/// Content changes only through these, which keep its checksums.
impl Cx<'_> {
    pub fn submit(&mut self, task: DataTask, op: DataOp) {
        if op == DataOp::SyncAll {
            // While operations are under way, only those from before the previous sync count.
            let earlier = std::mem::replace(&mut self.begun_at_sync, self.last_begun);
            let applied = if self.tasks.has_changes() { earlier } else { self.last_begun };
            self.store.seals().into_iter().for_each(|seals| seals.note_applied(applied));
        }
        self.store.set_drop_behind(self.role != Role::Primary);
        self.checksums.submit(&mut self.store, self.tasks.begin(task), op);
    }

    /// Submits a write that has its turn. While it only overwrites data, later ones to other blocks need not wait for it.
    pub fn submit_write(&mut self, ticket: Ticket, task: DataTask, op: DataOp) {
        let token = self.tasks.next_token();
        let write = if let DataOp::Write { gfid, offset, ref data, time } = op { Some((gfid, offset, data.len(), time)) } else { None };
        self.submit(task, op);
        if let Some(((gfid, offset, len, time), size)) = write.zip(self.checksums.overwritten_size(token)) {
            self.order.begin_overwrite(ticket, gfid, (offset, len), time, size);
        }
    }

    pub fn apply(&mut self, fop: &Fop, time: TimeSpec, label: &[u8]) -> FopResult {
        self.checksums.apply(&mut self.store, fop, &OpCtx { time }, label)
    }
}

/// The upper half counts, for readable logs. The lower half is random, so that a restored brick never reuses an incarnation.
pub fn next_incarnation(last: u64, rng: &mut SmallRng) -> u64 {
    (((last >> 32) + 1) << 32) | u64::from(rng.random::<u32>())
}
