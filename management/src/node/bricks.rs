//! The bricks of this server: one thread holds their cores, their disks' rings and their connections.

use super::cluster::{Change, Cluster, Expect};
use super::figures::{self, Meter};
use super::guests::Guests;
use super::homes::Homes;
use super::leases::Lender;
use super::shares::Shares;
use crate::export::Share;
use crate::protocol::ClientStatus;
use crate::records::{BrickRecord, ClusterView, VolumeStatus, group_key};
use crate::recovery::{Examined, Label};
use brickraft_brick::heal::scrub::Hasher;
use brickraft_brick::replica::{
    AdminRequest, BrickId, ClientRequest, ConfigProposal, GroupConfig, GroupInfo, ReplicaCore, ReplicaEvent, ReplicaOutput,
};
use brickraft_brick::store::{BrickMeta, BrickStore, DirStore, Place, StoreError, has_data_disk, locate};
use brickraft_engine::io::uring::Readiness;
use brickraft_engine::member::Clock;
use brickraft_engine::types::{NodeId, Time};
use brickraft_net::frame::{Frame, Preface};
use brickraft_net::identity::{Guard, Pool};
use brickraft_net::link::{Link, LinkEvent};
use brickraft_vocabulary::fop::{Fop, TimeSpec};
use brickraft_vocabulary::wire::{BrickHello, ServerMessage};
use bytes::Bytes;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::{AbortHandle, spawn_local};

/// How often a brick that could not be opened is tried again.
const REOPEN: Duration = Duration::from_secs(5);
/// How long a brick may take to leave its group's in-sync set.
const STEP_DOWN: Duration = Duration::from_secs(3);

/// How long mounts may take to hear of it that this server stops.
const FAREWELL: Duration = Duration::from_millis(500);

/// How long an operation of the server's own may take.
const CALL: Duration = Duration::from_secs(5);

const AHEAD: &str = "it is newer than the store's records; if that lasts, run `brickraft volume recover NAME`";

/// All bricks of this server.
pub struct Bricks {
    node: NodeId,
    cluster: Cluster,
    clock: Clock,
    pool: Pool,
    /// Known once the server keeps house; before, no brick is opened.
    homes: OnceCell<Homes>,
    running: RefCell<BTreeMap<BrickId, Rc<Brick>>>,
    failed: RefCell<BTreeMap<BrickId, (String, Time)>>,
    /// Bricks that are not started because they have seen later records than this server has. After a boot that passes in a moment.
    ahead: RefCell<BTreeMap<BrickId, Examined>>,
    conns: RefCell<BTreeMap<u64, mpsc::UnboundedSender<Frame>>>,
    next_conn: Cell<u64>,
    lease: Cell<Time>,
    stopping: Cell<bool>,
    /// True once the bricks have left their groups. Who tells mounts of that holds a receiver until he has.
    leaving: watch::Sender<bool>,
    guests: Rc<Guests>,
    shares: Rc<Shares>,
    leases: Rc<Lender>,
    /// Reads files again; one thread for all bricks.
    hasher: OnceCell<Hasher>,
}

/// A running brick.
struct Brick {
    id: BrickId,
    group: String,
    core: RefCell<ReplicaCore<DirStore>>,
    meter: RefCell<Meter>,
    /// The label that is on its disk, once that is known.
    label: RefCell<Option<Label>>,
    /// Each with where it goes, and whose certificate it wants, if it speaks TLS.
    links: RefCell<BTreeMap<BrickId, ((String, Option<NodeId>), Link)>>,
    admin: RefCell<BTreeMap<u64, oneshot::Sender<GroupInfo>>>,
    next_admin: Cell<u64>,
    left: RefCell<Option<oneshot::Sender<()>>>,
    timer: Rc<Notify>,
    tasks: RefCell<Vec<AbortHandle>>,
}

impl Drop for Brick {
    fn drop(&mut self) {
        for task in self.tasks.borrow().iter() {
            task.abort();
        }
    }
}

fn wall() -> TimeSpec {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    TimeSpec { sec: now.as_secs().cast_signed(), nsec: now.subsec_nanos() }
}

/// True when `path` lies on the file system that holds `/`, though another disk is there that could hold a brick: then the path
/// is a slip, or the disk that belongs there is not mounted. Where there is one disk alone, it is the right one.
pub fn on_root_file_system(path: &Path) -> bool {
    let device = |p: &Path| p.metadata().map(|m| m.dev()).ok();
    locate(path).is_ok_and(|place| device(&place.mount) == device(Path::new("/"))) && has_data_disk()
}

/// Makes an empty brick where somebody emptied the directory or replaced the disk. What is left there has no index
/// any more and cannot be trusted; it is put aside, next to the brick.
fn make_anew(path: &Path, meta: BrickMeta) -> Result<(), String> {
    tracing::warn!(path = %path.display(), "the brick's identity is gone; it starts anew, empty, and is healed");
    let left: Vec<_> = std::fs::read_dir(path)
        .map_err(|e| format!("read {}: {e}", path.display()))?
        .filter_map(Result::ok)
        .filter(|e| e.file_name() != "lost+found")
        .collect();
    if !left.is_empty() {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let aside = path.with_file_name(format!(".{name}.left-{}", wall().sec));
        std::fs::create_dir(&aside).map_err(|e| format!("make {}: {e}", aside.display()))?;
        tracing::warn!(aside = %aside.display(), entries = left.len(), "what was left in the brick's directory is put aside");
        for entry in left {
            std::fs::rename(entry.path(), aside.join(entry.file_name()))
                .map_err(|e| format!("put {} aside: {e}; empty {} by hand", entry.path().display(), path.display()))?;
        }
    }
    DirStore::create(path, meta).map_err(|e| e.to_string())
}

/// Writes down in the brick which part of the volume it holds.
fn note_share(record: &BrickRecord, view: &ClusterView) {
    if let Some(Err(error)) = Share::of(record, view).map(|share| share.write(Path::new(&record.path))) {
        tracing::warn!(path = %record.path, %error, "cannot write down which group the brick is of; `brick export` needs to know");
    }
}

impl Brick {
    /// Keeps the brick's copy of the volume's records current. A write that fails is tried again with the next reconciliation.
    fn update_label(&self, record: &BrickRecord, view: &ClusterView) {
        let Some(label) = Label::of(&record.volume, view).filter(|label| self.label.borrow().as_ref() != Some(label)) else { return };
        match label.write(Path::new(&record.path), wall().sec.cast_unsigned()) {
            Ok(()) => *self.label.borrow_mut() = Some(label),
            Err(e) => tracing::warn!(path = %record.path, "cannot update the volume's label, which `volume recover` reads: {e:#}"),
        }
    }
}

impl Bricks {
    /// Follows the cluster's records from now on, and runs the bricks that they give to `node`.
    pub fn start(node: NodeId, cluster: Cluster, pool: Pool) -> Rc<Self> {
        let clock = cluster.member().clock();
        let this = Rc::new(Self {
            node,
            guests: Guests::start(cluster.clone()),
            shares: Rc::default(),
            leases: Rc::default(),
            cluster,
            clock,
            pool,
            homes: OnceCell::new(),
            running: RefCell::default(),
            failed: RefCell::default(),
            ahead: RefCell::default(),
            conns: RefCell::default(),
            next_conn: Cell::new(1),
            lease: Cell::new(Time(0)),
            stopping: Cell::new(false),
            leaving: watch::Sender::new(false),
            hasher: OnceCell::new(),
        });
        spawn_local(this.clone().follow());
        spawn_local(figures::follow(node, Rc::downgrade(&this)));
        this
    }

    /// Where this server remembers which file system each brick lies on. Bricks start once it is told.
    pub fn keep_homes(self: &Rc<Self>, data_dir: &Path) {
        let _ = self.homes.set(Homes::new(data_dir));
        self.reconcile(&self.cluster.view());
    }

    async fn follow(self: Rc<Self>) {
        let (mut changes, mut guard) = (self.cluster.changes(), self.pool.guard.clone());
        changes.mark_changed();
        loop {
            tokio::select! {
                Ok(()) = guard.changed() => {}
                changed = changes.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(REOPEN) => {}
            }
            let view = changes.borrow_and_update().clone();
            self.reconcile(&view);
        }
    }

    /// Opens and closes bricks, and tells each what the records say.
    fn reconcile(self: &Rc<Self>, view: &ClusterView) {
        let (false, Some(homes)) = (self.stopping.get(), self.homes.get()) else { return };
        let wanted = |b: &BrickRecord| {
            b.node == self.node && !b.reset && view.volumes.get(&b.volume).is_some_and(|v| v.status == VolumeStatus::Started)
        };
        let gone: Vec<BrickId> = self.running.borrow().keys().copied().filter(|id| !view.bricks.get(id).is_some_and(wanted)).collect();
        for id in gone {
            tracing::info!(brick = format_args!("{id:016x}"), "brick stopped");
            self.running.borrow_mut().remove(&id);
            if !view.bricks.contains_key(&id) {
                homes.forget(id);
            }
        }
        self.failed.borrow_mut().retain(|id, _| view.bricks.get(id).is_some_and(wanted));
        self.ahead.borrow_mut().retain(|id, _| view.bricks.get(id).is_some_and(wanted));
        for reset in view.bricks.values().filter(|b| b.reset && b.node == self.node) {
            let why = format!("it stands still until `brickraft volume reset-brick {} {reset} commit force`", reset.volume);
            self.failed.borrow_mut().insert(reset.id, (why, Time(0)));
        }
        for record in view.bricks.values().filter(|b| wanted(b)) {
            if self.running.borrow().contains_key(&record.id) {
                note_share(record, view);
            } else {
                self.open(record, view, homes);
            }
        }
        let running: Vec<_> = self.running.borrow().values().cloned().collect();
        for brick in running {
            let Some(config) = view.groups.get(&brick.group) else { continue };
            view.bricks.get(&brick.id).inspect(|record| brick.update_label(record, view));
            self.connect(&brick, config, view);
            self.handle(&brick, ReplicaEvent::Config(config.clone()));
        }
    }

    fn open(self: &Rc<Self>, record: &BrickRecord, view: &ClusterView, homes: &Homes) {
        let now = self.clock.now();
        if let Some((_, at)) = self.failed.borrow().get(&record.id)
            && now.since(*at) < REOPEN
        {
            return;
        }
        let was_ahead = self.ahead.borrow_mut().remove(&record.id).is_some();
        if let Some(disk) = Examined::read(Path::new(&record.path)).ok().filter(|disk| disk.is_ahead_of(record, view)) {
            if !was_ahead {
                tracing::info!(path = %record.path, "the brick is newer than this server's records; it starts when they have caught up");
            }
            self.failed.borrow_mut().remove(&record.id);
            self.ahead.borrow_mut().insert(record.id, disk);
            return;
        }
        match self.try_open(record, view, homes) {
            Ok(brick) => {
                tracing::info!(path = %record.path, brick = format_args!("{:016x}", record.id), "brick started");
                self.failed.borrow_mut().remove(&record.id);
                self.running.borrow_mut().insert(record.id, brick);
            }
            Err(why) => {
                let before = self.failed.borrow_mut().insert(record.id, (why.clone(), now));
                // It is tried again every few seconds, and told once.
                if before.is_none_or(|(told, _)| told != why) {
                    tracing::error!(path = %record.path, %why, "brick cannot be started");
                }
            }
        }
    }

    fn try_open(self: &Rc<Self>, record: &BrickRecord, view: &ClusterView, homes: &Homes) -> Result<Rc<Brick>, String> {
        let path = Path::new(&record.path);
        let volume = view.volumes.get(&record.volume).and_then(|v| u128::from_str_radix(&v.id, 16).ok()).ok_or("its volume has no id")?;
        let place = locate(path).map_err(|e| e.to_string())?;
        let store = match DirStore::open(path) {
            Err(StoreError::NotABrick { .. }) => {
                homes.may_start_anew(record.id, &place)?;
                let meta = BrickMeta { volume, brick: record.id, ..BrickMeta::default() };
                make_anew(path, meta)?;
                DirStore::open(path)
            }
            Err(StoreError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound && !path.exists() => {
                homes.may_start_anew(record.id, &place)?;
                DirStore::open(path)
            }
            other => other,
        }
        .map_err(|e| e.to_string())?;
        let meta = store.meta();
        if (meta.volume, meta.brick) != (volume, record.id) {
            return Err(format!(
                "{}: is brick {:016x} of volume {:032x}, not brick {:016x} of volume {volume:032x}",
                record.path, meta.brick, meta.volume, record.id
            ));
        }
        homes.remember(record.id, &place);
        note_share(record, view);
        let ready = Readiness::new(&store).map_err(|e| format!("watch the brick's ring: {e}"))?;
        let core = ReplicaCore::new(record.id, store, self.clock.now(), rand::random()).map_err(|e| e.to_string())?;
        let brick = Rc::new(Brick {
            id: record.id,
            group: group_key(&record.volume, record.group),
            core: RefCell::new(core),
            meter: RefCell::new(Meter::new(record.id, self.clock.now())),
            label: RefCell::default(),
            links: RefCell::default(),
            admin: RefCell::default(),
            next_admin: Cell::new(1),
            left: RefCell::default(),
            timer: Rc::default(),
            tasks: RefCell::default(),
        });
        let weak = Rc::downgrade(&brick);
        let (this, timed, timer) = (self.clone(), weak.clone(), brick.timer.clone());
        let mut tasks = vec![spawn_local(async move {
            // While it waits it does not hold the brick: a brick that is dropped must close at once.
            while let Some(due) = timed.upgrade().map(|brick| this.clock.instant(brick.core.borrow().next_timeout())) {
                tokio::select! {
                    () = tokio::time::sleep_until(due.into()) => {
                        let Some(brick) = timed.upgrade() else { return };
                        this.handle(&brick, ReplicaEvent::Timer);
                    }
                    () = timer.notified() => {}
                }
            }
        })];
        let this = self.clone();
        tasks.push(spawn_local(async move {
            // What completes while the core reaps wakes it anew.
            while ready.ready().await.is_ok() {
                let Some(brick) = weak.upgrade() else { return };
                this.handle(&brick, ReplicaEvent::StoreReady);
            }
        }));
        tasks.push(spawn_local(super::scrub::run(self.clone(), record.id)));
        *brick.tasks.borrow_mut() = tasks.iter().map(tokio::task::JoinHandle::abort_handle).collect();
        self.handle(&brick, ReplicaEvent::Lease(self.lease.get()));
        Ok(brick)
    }

    /// Keeps a link to every other brick of the group.
    fn connect(self: &Rc<Self>, brick: &Rc<Brick>, config: &GroupConfig, view: &ClusterView) {
        let mut links = brick.links.borrow_mut();
        let is_tls = *self.pool.guard.borrow() != Guard::Open;
        let wanted = |peer| view.bricks.get(&peer).map(|b| b.node).filter(|_| is_tls);
        links.retain(|&peer, ((address, node), _)| {
            config.members.contains(&peer) && view.brick_address(peer) == Some(address) && *node == wanted(peer)
        });
        for &peer in config.members.iter().filter(|&&p| p != brick.id) {
            let Some(address) = view.brick_address(peer) else { continue };
            if links.contains_key(&peer) {
                continue;
            }
            let hello = Bytes::from(postcard::to_allocvec(&BrickHello { from: brick.id, to: peer }).expect("plain data"));
            let (this, weak) = (self.clone(), Rc::downgrade(brick));
            let tls = view.bricks.get(&peer).and_then(|brick| self.pool.towards(brick.node.0));
            let link = Link::start_with(address.to_owned(), tls, Preface::Brick, hello, Arc::default(), move |event| {
                let Some(brick) = weak.upgrade() else { return };
                match event {
                    LinkEvent::Up => this.handle(&brick, ReplicaEvent::PeerUp(peer)),
                    LinkEvent::Down => this.handle(&brick, ReplicaEvent::PeerDown(peer)),
                    LinkEvent::Refused => this.peer_dead(&brick, peer),
                }
            });
            links.insert(peer, ((address.to_owned(), wanted(peer)), link));
        }
    }

    /// A brick's process is gone: nobody listens where it did. It holds no lease any more, so the group can go on
    /// without it at once; the incarnation makes sure that it is that process that is meant.
    fn peer_dead(self: &Rc<Self>, brick: &Rc<Brick>, peer: BrickId) {
        let incarnation = brick.core.borrow().peer_incarnation(peer);
        self.handle(brick, ReplicaEvent::PeerDead(peer));
        let view = self.cluster.view();
        let Some(config) = view.groups.get(&brick.group) else { return };
        let held = incarnation.is_some_and(|i| config.holds(peer, i));
        let we_hold = config.holds(brick.id, brick.core.borrow().incarnation());
        if held
            && we_hold
            && let Some(new) = config.without(&[peer])
        {
            self.propose(brick, ConfigProposal { expect_epoch: config.epoch, new });
        }
    }

    /// Gives a brick an event and does what it wants done.
    fn handle(self: &Rc<Self>, brick: &Rc<Brick>, event: ReplicaEvent) {
        // Outputs may lead to events of the same brick only through tasks, never from in here.
        let mut core = brick.core.borrow_mut();
        let due = core.next_timeout();
        let mut meter = brick.meter.borrow_mut();
        let now = self.clock.now();
        meter.asked(now, &event);
        core.handle(now, wall(), event);
        while let Some(output) = core.poll_output() {
            meter.answers(|| self.clock.now(), &output);
            match output {
                ReplicaOutput::Reply { conn, request, result, payload } => {
                    if let Some(to) = self.conns.borrow().get(&conn) {
                        let head = Bytes::from(postcard::to_allocvec(&result).expect("plain data"));
                        let _ = to.send(Frame { id: request, head, payload });
                    }
                }
                ReplicaOutput::ToPeer { to, msg, payload } => {
                    if let Some((_, link)) = brick.links.borrow().get(&to) {
                        let head = Bytes::from(postcard::to_allocvec(&msg).expect("plain data"));
                        link.send(Frame { id: 0, head, payload });
                    }
                }
                ReplicaOutput::Propose(proposal) => self.propose(brick, proposal),
                ReplicaOutput::Admin { id, info } => {
                    if let Some(to) = brick.admin.borrow_mut().remove(&id) {
                        let _ = to.send(info);
                    }
                }
                ReplicaOutput::Left { .. } => {
                    if let Some(to) = brick.left.borrow_mut().take() {
                        let _ = to.send(());
                    }
                }
                ReplicaOutput::Recreate => {
                    let (this, id) = (self.clone(), brick.id);
                    // Closing it is enough: the next look at the records opens it, finds no brick and makes one.
                    spawn_local(async move {
                        drop(this.running.borrow_mut().remove(&id));
                        // The core may still be held by tasks that are just ending.
                        tokio::task::yield_now().await;
                        this.reconcile(&this.cluster.view());
                    });
                }
                ReplicaOutput::Fatal(why) => {
                    tracing::error!(brick = format_args!("{:016x}", brick.id), %why, "the brick's disk failed; the brick is stopped");
                    self.failed.borrow_mut().insert(brick.id, (why, self.clock.now()));
                    let (this, id) = (self.clone(), brick.id);
                    spawn_local(async move { drop(this.running.borrow_mut().remove(&id)) });
                }
            }
        }
        if core.next_timeout() != due {
            brick.timer.notify_one();
        }
    }

    fn propose(self: &Rc<Self>, brick: &Rc<Brick>, proposal: ConfigProposal) {
        let (this, weak) = (self.clone(), Rc::downgrade(brick));
        let group = brick.group.clone();
        spawn_local(async move {
            let committed = this.commit(&group, &proposal).await;
            if let Some(brick) = weak.upgrade() {
                this.handle(&brick, ReplicaEvent::ProposalDone { expect_epoch: proposal.expect_epoch, committed });
            }
        });
    }

    /// Writes a group's configuration if its epoch is still as expected; `None` when the outcome is unknown.
    pub async fn commit(&self, group: &str, proposal: &ConfigProposal) -> Option<bool> {
        let view = self.cluster.view();
        let known = view.groups.get(group)?;
        if known.epoch != proposal.expect_epoch {
            return if known.epoch > proposal.expect_epoch { Some(false) } else { None };
        }
        tracing::info!(group, epoch = proposal.new.epoch, primary = format_args!("{:016x}", proposal.new.primary), in_sync = ?proposal.new.in_sync, "proposing a configuration");
        match self.cluster.commit(&[Expect::At(group.into(), view.revision(group))], vec![Change::put(group.into(), &proposal.new)]).await {
            Ok(committed) => Some(committed),
            Err(e) => {
                tracing::warn!(group, %e, "the configuration could not be changed");
                None
            }
        }
    }

    /// The node's lease with the store holds until `until`.
    pub fn lease(self: &Rc<Self>, until: Time) {
        self.lease.set(until);
        let running: Vec<_> = self.running.borrow().values().cloned().collect();
        for brick in running {
            self.handle(&brick, ReplicaEvent::Lease(until));
        }
    }

    /// A connection whose answers go to `frames`; its number.
    pub fn connected(&self, frames: mpsc::UnboundedSender<Frame>) -> u64 {
        let conn = self.next_conn.get();
        self.next_conn.set(conn + 1);
        self.conns.borrow_mut().insert(conn, frames);
        conn
    }

    /// The connection is gone.
    pub fn disconnected(&self, conn: u64) {
        self.conns.borrow_mut().remove(&conn);
    }

    /// An event for a brick that runs here; false when it does not.
    pub fn deliver(self: &Rc<Self>, brick: BrickId, event: ReplicaEvent) -> bool {
        let found = self.running.borrow().get(&brick).cloned();
        let Some(brick) = found else { return false };
        self.handle(&brick, event);
        true
    }

    /// Has a brick carry out an operation that no mount asked for; `None` when it does not run here.
    pub async fn call(self: &Rc<Self>, brick: BrickId, epoch: u64, fop: Fop) -> Option<ServerMessage> {
        let (frames, mut answers) = mpsc::unbounded_channel();
        let conn = self.connected(frames);
        let (request, session, op, acked, retry, fence, hold) = (0, 0, 0, 0, false, 0, 0);
        let asked = ClientRequest { conn, request, session, op, acked, retry, epoch, fence, hold, time: None, fop, payload: Bytes::new() };
        let answer = if self.deliver(brick, ReplicaEvent::Client(asked)) {
            tokio::time::timeout(CALL, answers.recv()).await.ok().flatten()
        } else {
            None
        };
        self.disconnected(conn);
        postcard::from_bytes(&answer?.head).ok()
    }

    /// Asks a brick; `None` when it does not run here.
    pub async fn admin(self: &Rc<Self>, brick: BrickId, request: AdminRequest) -> Option<GroupInfo> {
        let brick = self.running.borrow().get(&brick).cloned()?;
        let id = brick.next_admin.get();
        brick.next_admin.set(id + 1);
        let (tx, rx) = oneshot::channel();
        brick.admin.borrow_mut().insert(id, tx);
        self.handle(&brick, ReplicaEvent::Admin { id, request });
        rx.await.ok()
    }

    /// Works with a brick's core, between its events; `None` when it does not run here.
    pub(super) fn with_core<T>(&self, id: BrickId, work: impl FnOnce(&mut ReplicaCore<DirStore>, Time, TimeSpec) -> T) -> Option<T> {
        let brick = self.running.borrow().get(&id).cloned()?;
        let result = work(&mut brick.core.borrow_mut(), self.clock.now(), wall());
        Some(result)
    }

    /// Works with what is counted of a brick; `None` when it does not run here.
    pub(super) fn with_meter<T>(&self, id: BrickId, work: impl FnOnce(&mut Meter, Time) -> T) -> Option<T> {
        let brick = self.running.borrow().get(&id).cloned()?;
        let result = work(&mut brick.meter.borrow_mut(), self.clock.now());
        Some(result)
    }

    /// The thread that reads files, started when it is first needed.
    pub(super) fn hasher(&self) -> std::io::Result<Hasher> {
        if let Some(hasher) = self.hasher.get() {
            return Ok(hasher.clone());
        }
        let hasher = Hasher::start()?;
        Ok(self.hasher.get_or_init(|| hasher).clone())
    }

    /// Of the brick's group, if it is the primary: how many objects are to be healed on each brick that is out of sync.
    pub fn entries_left(&self, id: BrickId) -> Vec<(BrickId, u64)> {
        self.with_core(id, |core, _, _| core.entries_left()).unwrap_or_default()
    }

    /// Has a brick leave its group's in-sync set, so that another one is primary; false when it did not in time. It comes back by
    /// itself.
    pub async fn step_down(self: &Rc<Self>, brick: BrickId) -> bool {
        let Some(brick) = self.running.borrow().get(&brick).cloned() else { return false };
        let (tx, rx) = oneshot::channel();
        *brick.left.borrow_mut() = Some(tx);
        self.handle(&brick, ReplicaEvent::Leave);
        matches!(tokio::time::timeout(STEP_DOWN, rx).await, Ok(Ok(())))
    }

    /// Where the disk of a brick of this server is mounted, when that is not where `place` lies.
    pub fn home_elsewhere(&self, brick: BrickId, place: &Place) -> Option<PathBuf> {
        self.homes.get()?.elsewhere(brick, place)
    }

    /// The bricks of this server that should run, each with its incarnation or what keeps it from running.
    pub fn status(&self) -> Vec<(BrickId, Result<u64, String>)> {
        let running = self.running.borrow();
        let failed = self.failed.borrow();
        let good = running.values().map(|b| (b.id, Ok(b.core.borrow().incarnation())));
        let ahead: Vec<_> = self.ahead.borrow().keys().map(|&id| (id, Err(AHEAD.to_owned()))).collect();
        good.chain(failed.iter().map(|(&id, (why, _))| (id, Err(why.clone())))).chain(ahead).collect()
    }

    /// The bricks of this server that could not be opened, or whose disk failed.
    pub(super) fn failed(&self) -> Vec<BrickId> {
        self.failed.borrow().keys().copied().collect()
    }

    /// Whether some brick waits for newer records than this server has.
    pub(super) fn any_ahead(&self) -> bool {
        !self.ahead.borrow().is_empty()
    }

    /// Whether this one would wait even with `view`.
    pub(super) fn is_ahead_of(&self, record: &BrickRecord, view: &ClusterView) -> bool {
        self.ahead.borrow().get(&record.id).is_some_and(|disk| disk.is_ahead_of(record, view))
    }

    /// Takes every brick out of its group, so that clients go on elsewhere at once, and closes it.
    pub async fn stop(self: &Rc<Self>, patience: Duration) {
        self.stopping.set(true);
        let running: Vec<_> = self.running.borrow().values().cloned().collect();
        let mut waits = Vec::new();
        for brick in &running {
            let (tx, rx) = oneshot::channel();
            *brick.left.borrow_mut() = Some(tx);
            self.handle(brick, ReplicaEvent::Leave);
            waits.push(rx);
        }
        let all = async {
            for wait in waits {
                let _ = wait.await;
            }
        };
        if tokio::time::timeout(patience, all).await.is_err() {
            tracing::warn!("a brick could not leave its group in time; the others will notice that it is gone");
        }
        self.leaving.send_replace(true);
        let _ = tokio::time::timeout(FAREWELL, self.leaving.closed()).await;
        self.running.borrow_mut().clear();
    }

    /// Tells when the bricks have left their groups, since the server stops.
    pub(super) fn leaving(&self) -> watch::Receiver<bool> {
        self.leaving.subscribe()
    }

    /// Tells of its changes.
    pub fn changes(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.cluster.changes()
    }

    /// The mounts that use them.
    pub(super) const fn guests(&self) -> &Rc<Guests> {
        &self.guests
    }

    /// What they may rely on.
    pub(super) const fn leases(&self) -> &Rc<Lender> {
        &self.leases
    }

    /// What they may have under way.
    pub(super) const fn shares(&self) -> &Rc<Shares> {
        &self.shares
    }

    /// The mounts that use bricks of `volume` here, with what they use.
    pub(super) fn clients(&self, volume: &str) -> Vec<ClientStatus> {
        let mut clients = self.guests.list(volume);
        for client in &mut clients {
            let account = self.shares.account(client.session);
            (client.read, client.written, client.held) = (account.read, account.written, account.held);
        }
        clients
    }

    /// The view that bricks act on.
    pub fn view(&self) -> Arc<ClusterView> {
        self.cluster.view()
    }
}
