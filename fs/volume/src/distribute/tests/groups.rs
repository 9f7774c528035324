//! Groups in memory, each one store, a table of locks and a gate, and mounts that may die after any request.

use crate::config::known::Known;
use crate::config::record::{BucketTable, VolumeRecord, VolumeStatus};
use crate::distribute::Distribute;
use brickraft_brick::replica::buckets;
use brickraft_brick::store::{BrickMeta, BrickStore, DataDone, DataOp, OpCtx, SimStore};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::changes::{ChangeLog, InUse};
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, LockHow, Reply, TimeSpec};
use brickraft_vocabulary::gate::{GATE, Gate, Passage, Span};
use brickraft_vocabulary::intent::{IntentTable, Refusal};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::locks::{Held, Lock, LockTable};
use brickraft_vocabulary::project::{ProjectId, ProjectOp};
use brickraft_vocabulary::steps::{Outcome, Step, one_by_one};
use brickraft_vocabulary::stripe::{Head, Layout, StripeOp};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::{Locked, Through};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub struct Group {
    store: SimStore,
    locks: LockTable,
    /// By mount and file.
    open: BTreeMap<(u64, Gfid), u32>,
    time: i64,
    intents: IntentTable,
    change_log: Option<ChangeLog>,
    labels: BTreeMap<Gfid, ProjectId>,
}

impl Group {
    fn new() -> Self {
        Self::on(SimStore::new(BrickMeta::default()), 0)
    }

    fn on(mut store: SimStore, time: i64) -> Self {
        let intents = IntentTable::load(Duration::ZERO, |fop| store.query(fop)).expect("intents");
        Self { store, locks: LockTable::default(), open: BTreeMap::new(), time, intents, change_log: None, labels: BTreeMap::new() }
    }

    fn gate(&mut self, name: &[u8]) -> Gate {
        let name = Bytes::copy_from_slice(name);
        let Ok(Reply::Attr(link)) = self.store.query(&Fop::Lookup { parent: Gfid::FAR, name }) else { return Gate::default() };
        match self.store.query(&Fop::ReadLink { gfid: link.gfid }) {
            Ok(Reply::Data(text)) => std::str::from_utf8(&text).expect("text").parse().expect("a gate"),
            other => panic!("{other:?}"),
        }
    }

    /// As the primary of real bricks does it.
    fn check_gate(&mut self, fop: &Fop) -> Result<(), Errno> {
        let Fop::Rename { parent: Gfid::FAR, name, new_name, .. } = fop else { return Ok(()) };
        if new_name != GATE {
            return Ok(());
        }
        let (next, now) = (self.gate(name), self.gate(GATE));
        if next.mover != now.mover && next.term <= now.term {
            return Err(Errno::ESTALE);
        }
        Ok(())
    }

    fn admit(&mut self, mount: u64, fop: &Fop, fence: u64) -> Result<(), Refusal> {
        let gate = self.gate(GATE);
        match buckets(fop).into_iter().map(|bucket| gate.passage(0, bucket)).max() {
            None | Some(Passage::Open) => self.intents.admit(fop, mount, fence, |fop| self.store.query(fop)),
            Some(_) if mount == gate.mover => Ok(()),
            Some(Passage::Closed) => Err(Refusal::Wait),
            Some(Passage::Gone) => Err(Refusal::Fail(Errno::EREMCHG)),
        }
    }

    fn read_changes(&mut self, span: Span, since: u64) -> Result<Reply, Errno> {
        if since == 0 {
            self.change_log = Some(ChangeLog::new(span, rand::random()));
        }
        let mut page = self.change_log.as_mut().ok_or(Errno::ESTALE)?.read(since)?;
        let files = (self.open.keys().map(|(_, gfid)| *gfid), self.store.orphans()?);
        page.in_use = InUse::of(span, files, &self.locks, |fop| self.store.query(fop))?;
        Ok(Reply::Changes(Box::new(page)))
    }

    fn note_change(&mut self, mount: u64, fop: &Fop, bytes: usize) {
        if matches!(fop, Fop::Rename { new_name, .. } if new_name == GATE) {
            let gate = self.gate(GATE);
            for gfid in self.store.orphans().expect("a list").into_iter().filter(|gfid| gate.passage(0, gfid.bucket()) == Passage::Gone) {
                self.store.keep_orphan(gfid, false).expect("dropped");
            }
        }
        let session = (self.gate(GATE).mover != mount).then_some(mount);
        self.intents.note(fop, session, Duration::ZERO);
        if let Some(log) = &mut self.change_log
            && log.note(fop, bytes, |fop| self.store.query(fop)).is_err()
        {
            self.change_log = None;
        }
    }

    fn note_open(&mut self, mount: u64, fop: &Fop) {
        match fop {
            Fop::Open { gfid, .. } | Fop::Create { gfid, open: true, .. } => {
                *self.open.entry((mount, *gfid)).or_default() += 1;
                self.store.keep_orphan(*gfid, true).expect("kept");
            }
            Fop::Release { gfid } => {
                if let Some(times) = self.open.get_mut(&(mount, *gfid)) {
                    *times -= 1;
                    if *times == 0 {
                        self.open.remove(&(mount, *gfid));
                    }
                }
                if !self.is_open(*gfid) {
                    self.store.keep_orphan(*gfid, false).expect("dropped");
                }
            }
            _ => {}
        }
    }

    fn is_open(&self, gfid: Gfid) -> bool {
        self.open.keys().any(|(_, open)| *open == gfid)
    }

    /// `late`: when it happened, if that was before.
    fn carry_out(&mut self, mount: u64, fop: &Fop, payload: &[u8], late: Option<TimeSpec>) -> Result<(Reply, Bytes), Errno> {
        self.time += 1;
        let time = late.unwrap_or(TimeSpec { sec: self.time, nsec: 0 });
        self.check_gate(fop)?;
        let data = match fop {
            Fop::Read { gfid, offset, len } => DataOp::Read { gfid: *gfid, offset: *offset, len: *len },
            Fop::Write { gfid, offset } => DataOp::Write { gfid: *gfid, offset: *offset, data: Bytes::copy_from_slice(payload), time },
            Fop::Append { gfid } => {
                let Reply::Attr(attr) = self.store.query(&Fop::GetAttr { gfid: *gfid })? else { return Err(Errno::EIO) };
                DataOp::Write { gfid: *gfid, offset: attr.size, data: Bytes::copy_from_slice(payload), time }
            }
            Fop::Fsync { gfid: Gfid::FAR, data_only: true } => DataOp::SyncAll,
            Fop::Fsync { gfid, data_only } => DataOp::Fsync { gfid: *gfid, data_only: *data_only },
            &Fop::Stripe { gfid, op: StripeOp::Get } => {
                let Reply::Attr(attr) = self.store.query(&Fop::GetAttr { gfid })? else { return Err(Errno::EIO) };
                let head = Head { attr, layout: Layout::default(), is_deleted: false, generation: None };
                return Ok((Reply::Head(Box::new(head)), Bytes::new()));
            }
            &Fop::Project { gfid, op: ProjectOp::Relabel { to, .. } } => {
                self.labels.insert(gfid, to);
                return Ok((Reply::Done, Bytes::new()));
            }
            Fop::Project { gfid, op: ProjectOp::Get } => {
                return Ok((Reply::Project(self.labels.get(gfid).copied().unwrap_or_default()), Bytes::new()));
            }
            &Fop::Changes { first, last, since } => return Ok((self.read_changes(Span { first, last }, since)?, Bytes::new())),
            Fop::Release { .. } => {
                self.note_open(mount, fop);
                return Ok((Reply::Done, Bytes::new()));
            }
            _ => {
                let reply =
                    if brickraft_brick::replica::is_change(fop) { self.store.apply(fop, &OpCtx { time }) } else { self.store.query(fop) };
                let mut reply = reply?;
                if let Reply::Objects(objects) = &mut reply {
                    objects.iter_mut().for_each(|(gfid, _, open)| *open = self.is_open(*gfid));
                }
                self.note_open(mount, fop);
                let beside = match (fop, &reply) {
                    (Fop::ReadDir { gfid, plus: true, .. }, Reply::Entries { entries, .. }) => self.store.bare_entries(*gfid, entries),
                    _ => Bytes::new(),
                };
                return Ok((reply, beside));
            }
        };
        self.store.submit(1, data);
        let mut done = Vec::new();
        self.store.reap(&mut done);
        match done.remove(0).1 {
            DataDone::Read(data) => data.map(|data| (Reply::Payload, data)),
            DataDone::Write(attr) => attr.map(|attr| (Reply::Written { len: payload.len() as u32, attr }, Bytes::new())),
            DataDone::Synced(outcome) => outcome.map(|()| (Reply::Done, Bytes::new())),
        }
    }
}

/// The servers of a volume, and its record.
#[derive(Clone)]
pub struct Servers {
    pub groups: Vec<Arc<Mutex<Group>>>,
    pub record: Arc<Mutex<VolumeRecord>>,
}

impl Servers {
    pub fn new(groups: usize) -> Self {
        let record = VolumeRecord {
            id: "1".into(),
            name: "v".into(),
            replica: 1,
            status: VolumeStatus::Started,
            groups: (0..groups as u64).map(|brick| vec![brick + 1]).collect(),
            buckets: BucketTable::equal(groups),
            options: BTreeMap::new(),
            apart: groups > 1,
            check: None,
            workers: BTreeMap::new(),
            rebalance: None,
        };
        // One more, for a volume that grows.
        Self { groups: (0..=groups).map(|_| Arc::new(Mutex::new(Group::new()))).collect(), record: Arc::new(Mutex::new(record)) }
    }

    /// Another group, which holds nothing; once.
    pub fn grow(&self) {
        self.record.lock().unwrap().groups.push(vec![self.groups.len() as u64]);
    }

    /// Gives all disks this size, in blocks of 4 KiB.
    pub fn set_blocks(&self, blocks: u64) {
        self.groups.iter().for_each(|group| group.lock().unwrap().store.set_blocks(blocks));
    }

    /// A group's disk loses what was not synced.
    pub fn power_cut(&self, group: usize, rng: &mut rand::rngs::SmallRng) {
        let group = &mut *self.groups[group].lock().unwrap();
        group.store.cut_power(rng);
        group.intents = IntentTable::load(Duration::ZERO, |fop| group.store.query(fop)).expect("intents");
        group.change_log = None;
    }

    /// Does what servers do with the intents of mounts that have died.
    pub fn resolve_intents(&self) {
        let volume = &self.mount().volume;
        for _ in 0..5 {
            let of = |group: &Arc<Mutex<Group>>| group.lock().unwrap().intents.abandoned(Duration::MAX).collect::<Vec<_>>();
            let abandoned: Vec<Gfid> = self.groups.iter().flat_map(of).collect();
            if abandoned.is_empty() {
                return;
            }
            volume.transactions.resolve_abandoned(&Caller::process(), &abandoned);
        }
        panic!("some intents cannot be resolved");
    }

    /// Servers of their own with the same on their disks, and nothing locked or open.
    pub fn copy(&self) -> Self {
        let copy = |group: &Arc<Mutex<Group>>| {
            let group = group.lock().unwrap();
            Arc::new(Mutex::new(Group::on(group.store.clone(), group.time)))
        };
        Self { groups: self.groups.iter().map(copy).collect(), record: Arc::new(Mutex::new(self.record.lock().unwrap().clone())) }
    }

    /// The first group's client alone: a volume of one group.
    pub fn single(&self) -> Client {
        self.client(0, &Life::new())
    }

    pub fn client(&self, number: usize, life: &Arc<Life>) -> Client {
        Client { number, group: Arc::clone(&self.groups[number]), life: Arc::clone(life) }
    }

    /// A mount with a life of its own.
    pub fn mount(&self) -> Mount {
        let life = Life::new();
        let (servers, to) = (self.clone(), Arc::clone(&life));
        Mount { volume: self.spread(move |number| servers.client(number, &to)), life, servers: self.clone() }
    }

    /// The volume through a client of each group.
    pub fn spread<V: Translator>(&self, client: impl Fn(usize) -> V + Send + Sync + 'static) -> Distribute<V> {
        let record = Arc::clone(&self.record);
        let source = move |_| {
            let record = record.lock().unwrap();
            let groups = record.group_numbers().collect();
            Known {
                table: record.buckets.clone(),
                groups,
                is_plain: record.is_plain(),
                keep_free: 10,
                stripes_from: Some(8 << 20),
                level: FormatLevel::NEWEST,
            }
        };
        Distribute::new(Box::new(source), client)
    }
}

/// What the clients of a mount share.
pub struct Life {
    pub hold: u64,
    /// Requests that it still sends.
    left: AtomicU64,
    /// The group of each request.
    asked: Mutex<Vec<usize>>,
    /// Operations that shared a request with the one before them.
    pub batched: AtomicU64,
}

impl Life {
    pub fn new() -> Arc<Self> {
        static HOLDS: AtomicU64 = AtomicU64::new(1);
        let hold = HOLDS.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self { hold, left: AtomicU64::new(u64::MAX), asked: Mutex::default(), batched: AtomicU64::default() })
    }

    /// It ends after so many more requests.
    pub fn dies_after(&self, requests: u64) {
        self.left.store(requests, Ordering::Relaxed);
    }

    /// Which groups were asked since the last call, one for each request.
    pub fn asked(&self) -> Vec<usize> {
        std::mem::take(&mut self.asked.lock().unwrap())
    }
}

pub struct Mount {
    pub volume: Distribute<Client>,
    pub life: Arc<Life>,
    servers: Servers,
}

impl Mount {
    pub fn dies_after(&self, requests: u64) {
        self.life.dies_after(requests);
    }

    pub fn asked(&self) -> Vec<usize> {
        self.life.asked()
    }
}

impl Drop for Mount {
    /// It finishes its operations if it still can, and the servers release its locks.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.volume.transactions.settle_all(Duration::ZERO);
        }
        self.servers.groups.iter().for_each(|group| group.lock().unwrap().locks.end(self.life.hold));
    }
}

/// A mount's client of one group.
pub struct Client {
    number: usize,
    group: Arc<Mutex<Group>>,
    life: Arc<Life>,
}

impl Client {
    /// Carries out what was deferred at `late`, if it was.
    pub fn call_late(&self, fop: &Fop, payload: &[u8], late: Option<TimeSpec>, fence: u64) -> Result<(Reply, Bytes), Errno> {
        self.send()?;
        self.pass(fop, fence, |group| {
            let answer = group.carry_out(self.life.hold, fop, payload, late)?;
            if brickraft_brick::replica::is_change(fop) {
                group.note_change(self.life.hold, fop, payload.len());
            }
            Ok(answer)
        })
    }

    /// What a primary asks its own disk, past gates and intents.
    pub fn query_disk(&self, fop: &Fop) -> Result<Reply, Errno> {
        self.group.lock().unwrap().store.query(fop)
    }

    fn send(&self) -> Result<(), Errno> {
        self.life.asked.lock().unwrap().push(self.number);
        let sent = self.life.left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
        sent.map(drop).map_err(|_| Errno::ENOTCONN)
    }

    /// Waits while the gate is closed, or an intent is in the way.
    fn pass<T>(&self, fop: &Fop, fence: u64, act: impl FnOnce(&mut Group) -> Result<T, Errno>) -> Result<T, Errno> {
        static WAITING: AtomicU64 = AtomicU64::new(0);
        let began = std::time::Instant::now();
        let done = loop {
            WAITING.fetch_add(1, Ordering::Relaxed);
            let mut group = self.group.lock().unwrap();
            WAITING.fetch_sub(1, Ordering::Relaxed);
            match group.admit(self.life.hold, fop, fence) {
                Ok(()) => break act(&mut group),
                Err(Refusal::Fail(e)) => break Err(e),
                Err(Refusal::Wait) => assert!(began.elapsed() < Duration::from_secs(60), "{fop:?} waits for ever"),
            }
            drop(group);
            std::thread::sleep(Duration::from_millis(1));
        };
        // Who asks again at once would never let the others in: the lock is not fair.
        if WAITING.load(Ordering::Relaxed) > 0 {
            std::thread::sleep(Duration::from_micros(20));
        }
        done
    }
}

impl Translator for Client {
    fn call_through_as(&self, caller: &Caller, fop: &Fop, payload: &[u8], through: Through) -> Result<(Reply, Bytes), Errno> {
        caller.waits()?;
        self.call_late(fop, payload, None, through.fence)
    }

    fn compound_as(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        let outcomes = one_by_one(steps, payload, |_, fop, data, through| self.call_through_as(caller, fop, data, through));
        self.life.batched.fetch_add(outcomes.len().saturating_sub(1) as u64, Ordering::Relaxed);
        outcomes
    }

    fn lock_as(&self, _: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        self.send()?;
        let held = Held { hold: self.life.hold, lock };
        self.pass(&Fop::Lock { gfid, hold: held.hold, lock, how }, 0, |group| {
            let (is_mover, locks) = (group.gate(GATE).mover == held.hold, &mut group.locks);
            if lock.is_reservation() && how == LockHow::Try && !is_mover {
                return locks.claim(gfid, held).map(|()| Locked::In(held.hold));
            }
            if how == LockHow::GiveUp {
                locks.give_up(gfid, &held);
                return Ok(Locked::None);
            }
            if how == LockHow::Test {
                return Ok(Locked::BarredBy(locks.bars(gfid, &held).next().map(|other| other.lock)));
            }
            if locks.bars(gfid, &held).next().is_some() {
                return Err(Errno::EAGAIN);
            }
            locks.take(gfid, held).map(|()| Locked::In(held.hold))
        })
    }

    fn keeps(&self, hold: u64) -> bool {
        hold == self.life.hold
    }
}
