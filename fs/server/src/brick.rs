//! One brick's server: feeds events to its replication core and routes the outputs.

use crate::admission::Admission;
use crate::flow_control::FlowControl;
use crate::leases::{LeaseManager, Operations, Permit};
use crate::node_lease::NodeLease;
use crate::outbox::Outbox;
use crate::pipeline::Collector;
use crate::replica::{Completions, Core, Replica};
use crate::sessions::Sessions;
use crate::squash::OpenFiles;
use crate::transport::Message;
use brickraft_brick::replica::{
    AdminRequest, BrickId, ClientRequest, ConfigProposal, Conflict, GroupConfig, GroupInfo, ReplicaError, ReplicaEvent, ReplicaOutput,
    changes,
};
use brickraft_driver::task::{self, Guard};
use brickraft_engine::member::Clock;
use brickraft_engine::types::Time;
use brickraft_vocabulary::checksum::{check_payload, payload_crc, take_trailer};
use brickraft_vocabulary::fop::{Fop, Gfid, TimeSpec};
use brickraft_vocabulary::wire::{DirectRead, ServerMessage};
use bytes::Bytes;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};
use tokio::sync::{Notify, mpsc, oneshot, watch};

/// How long a brick may take to leave its group's in-sync set.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long mounts may take to acknowledge that this server stops.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(500);
/// How long an operation of the server's own may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the brick of a stopped volume may take to sync its disk.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(120);
/// Between two checks whether it has.
const SHUTDOWN_PAUSE: Duration = Duration::from_millis(5);
/// How often expired leases are removed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// What an open brick needs of its surroundings. These methods must not call back into the server.
pub trait Host {
    /// Sends a message to another brick of the group. It may be lost.
    fn send_to_peer(&self, peer: BrickId, message: Message);
    /// Commits a configuration of the group, and later delivers [`ReplicaEvent::ProposalDone`].
    fn propose(&self, proposal: ConfigProposal);
    /// The brick has closed itself.
    fn closed(&self, why: Closed);
    /// For statistics: the core is about to handle `event`.
    fn observe_event(&self, _now: Time, _event: &ReplicaEvent) {}
    /// For statistics: the core has produced `output`.
    fn observe_output(&self, _output: &ReplicaOutput) {}
    /// For statistics: a direct read was served without the core.
    fn observe_zero_copy(&self, _took: Range<Time>, _session: u64, _read: &DirectRead) {}
}

/// Why a brick closed itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Closed {
    /// Its directory was emptied. It is to be created again, and will be healed.
    Emptied,
    /// Its disk failed.
    Failed(String),
}

/// The state of an open brick.
#[derive(Clone, Debug)]
pub struct Status {
    /// The incarnation that it runs under.
    pub incarnation: u64,
    /// Its view of its group.
    pub info: GroupInfo,
    /// Why it can neither serve nor be healed.
    pub conflict: Option<Conflict>,
    /// The leases that mounts hold.
    pub leases: usize,
    /// The intents that their mounts have not resolved in time.
    pub abandoned: Vec<Gfid>,
}

/// The core's response to a request that the server made itself.
pub(crate) struct Response {
    pub request: u64,
    pub result: ServerMessage,
    pub payload: Bytes,
}

/// Where the responses of one connection go. Flow control bounds the queues.
pub(crate) enum Sink {
    Remote(Rc<Outbox>),
    Local(mpsc::UnboundedSender<Response>),
    Pipeline(Rc<Collector>),
}

/// A connection as the core knows it; responses are discarded once it is dropped.
pub(crate) struct Route {
    server: Rc<BrickServer>,
    pub conn: u64,
}

impl Drop for Route {
    fn drop(&mut self) {
        self.server.sinks.borrow_mut().remove(&self.conn);
    }
}

/// What exists only while the brick is open.
struct Open {
    core: Box<dyn Core>,
    host: Rc<dyn Host>,
    /// The end of the node lease as the core last heard it.
    lease: Time,
    admin: BTreeMap<u64, oneshot::Sender<GroupInfo>>,
    leaving: Vec<oneshot::Sender<()>>,
    /// The requests that wait for a prefetch, by its ticket.
    prefetches: BTreeMap<u64, oneshot::Sender<()>>,
    /// Notified when the core's next timeout is before `timer_due`.
    reschedule: Rc<Notify>,
    /// When the timer task wakes up. The core's deadline moves back and forth with each request, so only an earlier one reschedules it.
    timer_due: Time,
    _tasks: [Guard; 3],
}

/// The server of one brick. It outlives the brick's closing and reopening, because the leases that it granted do too.
pub struct BrickServer {
    pub(crate) id: BrickId,
    pub(crate) clock: Clock,
    pub(crate) me: Weak<Self>,
    pub(crate) node_lease: Arc<NodeLease>,
    open: RefCell<Option<Open>>,
    sinks: RefCell<BTreeMap<u64, Sink>>,
    last_number: Cell<u64>,
    pub(crate) flow_control: Arc<FlowControl>,
    pub(crate) sessions: RefCell<Sessions>,
    pub(crate) roster: crate::roster::RosterState,
    pub(crate) leases: Rc<LeaseManager>,
    pub(crate) open_files: OpenFiles,
    pub(crate) projects: crate::projects::ProjectState,
    pub(crate) snapshots: crate::snapshots::SnapshotState,
    /// The group's latest configuration, whether or not the brick is open.
    pub(crate) config: watch::Sender<GroupConfig>,
    /// True once the brick has left its group to stop. A notice connection holds a receiver until its mount knows.
    pub(crate) stopping: watch::Sender<bool>,
}

pub(crate) fn wall() -> TimeSpec {
    let now = brickraft_driver::wall().duration_since(UNIX_EPOCH).unwrap_or_default();
    TimeSpec { sec: now.as_secs().cast_signed(), nsec: now.subsec_nanos() }
}

impl BrickServer {
    /// A server for a closed brick, on this thread's event loop. If the first configuration makes it the primary, no other server of
    /// the group has granted a lease after `quiet_since`.
    #[must_use]
    pub fn new(id: BrickId, clock: Clock, node_lease: Arc<NodeLease>, flow_control: Arc<FlowControl>, quiet_since: Instant) -> Rc<Self> {
        let leases = Rc::<LeaseManager>::default();
        let weak = Rc::downgrade(&leases);
        task::spawn(async move {
            while weak.upgrade().inspect(|leases| leases.expire()).is_some() {
                task::sleep(EXPIRY_INTERVAL).await;
            }
        });
        Rc::new_cyclic(|me| Self {
            me: me.clone(),
            roster: Default::default(),
            id,
            clock,
            node_lease,
            open: RefCell::default(),
            sinks: RefCell::default(),
            last_number: Cell::new(0),
            flow_control,
            sessions: RefCell::new(Sessions::new(quiet_since)),
            leases,
            open_files: OpenFiles::default(),
            projects: Default::default(),
            snapshots: Default::default(),
            config: watch::Sender::default(),
            stopping: watch::Sender::new(false),
        })
    }

    /// Starts serving `replica`. It does nothing until [`BrickServer::set_config`] is called.
    pub fn open(self: &Rc<Self>, replica: Replica, host: Rc<dyn Host>) {
        let Replica { core, completions } = replica;
        let reschedule = Rc::<Notify>::default();
        let timer = task::spawn(run_timer(Rc::downgrade(self), reschedule.clone())).guard();
        let disk = task::spawn(run_completions(Rc::downgrade(self), completions)).guard();
        let open = Open {
            core,
            host,
            lease: Time(0),
            admin: BTreeMap::new(),
            leaving: Vec::new(),
            prefetches: BTreeMap::new(),
            reschedule,
            timer_due: self.clock.now(),
            _tasks: [timer, disk, task::spawn(crate::snapshots::trim(Rc::downgrade(self))).guard()],
        };
        drop(self.open.replace(Some(open)));
    }

    /// Closes the brick. Mounts stay connected, and are told to retry.
    pub fn close(&self) {
        drop(self.open.take());
        self.follow_tenure();
        for sink in self.sinks.borrow().values() {
            if let Sink::Pipeline(collector) = sink {
                collector.fail(ReplicaError::Busy);
            }
        }
    }

    /// Closes the brick at once, and then makes its state durable, so that its next start is no crash recovery. It stays in its group.
    pub async fn shut_down(&self) {
        let Some(mut core) = self.open.take().map(|open| open.core) else { return };
        self.close();
        let synced = async {
            while !core.poll_shutdown() {
                task::sleep(SHUTDOWN_PAUSE).await;
            }
        };
        if task::timeout(SHUTDOWN_TIMEOUT, synced).await.is_err() {
            tracing::warn!("a brick could not sync its disk before it stopped; it will start as after a crash");
        }
    }

    /// Whether the brick is open.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.open.borrow().is_some()
    }

    /// Takes the group's committed configuration.
    pub fn set_config(&self, config: &GroupConfig) {
        let was_deposed = self.sessions.borrow_mut().set_primary(brickraft_driver::now(), config.primary == self.id);
        if was_deposed {
            self.leases.release(|table| table.void());
        }
        if *self.config.borrow() != *config {
            self.config.send_replace(config.clone());
        }
        self.follow_tenure();
        self.deliver(ReplicaEvent::Config(config.clone()));
        self.review_roster();
    }

    /// Gives the core an event and carries out its outputs; false if the brick is closed.
    pub fn deliver(&self, event: ReplicaEvent) -> bool {
        let mut slot = self.open.borrow_mut();
        let Some(open) = slot.as_mut() else { return false };
        let (now, wall) = (self.clock.now(), wall());
        let lease = self.node_lease.until(open.core.group().epoch);
        if std::mem::replace(&mut open.lease, lease) != lease {
            open.core.handle(now, wall, ReplicaEvent::Lease(lease));
        }
        if matches!(event, ReplicaEvent::ProposalDone { committed: Some(false), .. }) {
            self.roster.set_handing_over(false);
        }
        open.host.observe_event(now, &event);
        open.core.handle(now, wall, event);
        let mut closed = None;
        while let Some(output) = open.core.poll_output() {
            open.host.observe_output(&output);
            closed = self.carry_out(open, output).or(closed);
        }
        while let Some(ticket) = open.core.poll_prefetched() {
            open.prefetches.remove(&ticket).map(|waiter| waiter.send(()));
        }
        if open.core.hold_records().is_some_and(|records| records.pending().next().is_some()) {
            self.roster.holds_changed.notify_one();
        }
        if open.core.next_timeout() < open.timer_due {
            open.reschedule.notify_one();
        }
        if let Some(why) = closed {
            let host = open.host.clone();
            drop(slot);
            self.close();
            host.closed(why);
        }
        true
    }

    /// Runs a connection's `work`. The small disk operations of all messages that it takes at once are submitted together.
    pub(crate) async fn batching<T>(&self, mut work: Pin<&mut impl Future<Output = T>>) -> T {
        poll_fn(|cx| {
            self.core(|core| core.files().plug());
            let polled = work.as_mut().poll(cx);
            if self.core(|core| core.files().unplug()) == Some(true) {
                self.deliver(ReplicaEvent::StoreReady);
            }
            polled
        })
        .await
    }

    /// Verifies and removes the checksum of a message's payload. An error ends the connection, so the sender repeats the message.
    pub(crate) fn verify(&self, mut message: Message) -> std::io::Result<Message> {
        let Message { head, payload, .. } = &mut message;
        let Some(expected) = take_trailer(head, payload) else { return Ok(message) };
        let found = self.core(|core| Some(core.payloads()?.compute(payload))).flatten().unwrap_or_else(|| payload_crc(payload));
        check_payload(expected, found).inspect_err(|error| tracing::warn!(%error, "closing a connection")).map(|()| message)
    }

    /// When the timer task has to wake up next; `None` if the brick is closed.
    fn arm_timer(&self) -> Option<Instant> {
        self.open.borrow_mut().as_mut().map(|open| {
            open.timer_due = open.core.next_timeout();
            self.clock.instant(open.timer_due)
        })
    }

    fn carry_out(&self, open: &mut Open, output: ReplicaOutput) -> Option<Closed> {
        match output {
            ReplicaOutput::Reply { conn, request, result, payload } => match self.sinks.borrow().get(&conn) {
                Some(Sink::Remote(to)) => to.push(Message::encode(request, &result, payload)),
                Some(Sink::Local(to)) => drop(to.send(Response { request, result, payload })),
                Some(Sink::Pipeline(collector)) => collector.record(Response { request, result, payload }),
                None => {}
            },
            ReplicaOutput::ToPeer { to, msg, payload } => {
                let known = open.core.payloads().and_then(|payloads| payloads.crc(&payload));
                open.host.send_to_peer(to, Message::encode(0, &msg, payload).with_checksum(open.core.format_level(), known));
            }
            ReplicaOutput::Propose(proposal) => {
                if proposal.new.primary != self.id {
                    self.roster.set_handing_over(true);
                }
                open.host.propose(proposal);
            }
            ReplicaOutput::Admin { id, info } => _ = open.admin.remove(&id)?.send(info),
            ReplicaOutput::Left { .. } => open.leaving.drain(..).for_each(|to| _ = to.send(())),
            ReplicaOutput::Recreate => return Some(Closed::Emptied),
            ReplicaOutput::Fatal(why) => return Some(Closed::Failed(why)),
        }
        None
    }

    /// Uses the core between two events, with the time and the time of day; `None` if the brick is closed.
    pub fn with_core<T>(&self, work: impl FnOnce(&mut dyn Core, Time, TimeSpec) -> T) -> Option<T> {
        self.open.borrow_mut().as_mut().map(|open| work(&mut *open.core, self.clock.now(), wall()))
    }

    /// The same without reading the clocks.
    pub(crate) fn core<T>(&self, work: impl FnOnce(&mut dyn Core) -> T) -> Option<T> {
        self.open.borrow_mut().as_mut().map(|open| work(&mut *open.core))
    }

    /// Starts loading what `query` needs; `None` if it is cached.
    pub(crate) fn start_prefetch(&self, query: &Fop) -> Option<oneshot::Receiver<()>> {
        self.watch_prefetch(self.core(|core| core.prefetch(query))??)
    }

    /// Tells when the core's prefetch with this ticket has finished.
    pub(crate) fn watch_prefetch(&self, ticket: u64) -> Option<oneshot::Receiver<()>> {
        let mut slot = self.open.borrow_mut();
        let open = slot.as_mut()?;
        let (waiter, loaded) = oneshot::channel();
        open.prefetches.insert(ticket, waiter);
        Some(loaded)
    }

    pub(crate) fn host(&self) -> Option<Rc<dyn Host>> {
        self.open.borrow().as_ref().map(|open| open.host.clone())
    }

    /// A number for a connection or a request; they count from 1.
    fn next_number(&self) -> u64 {
        self.last_number.set(self.last_number.get() + 1);
        self.last_number.get()
    }

    pub(crate) fn route(self: &Rc<Self>, sink: Sink) -> Route {
        let conn = self.next_number();
        self.sinks.borrow_mut().insert(conn, sink);
        Route { server: self.clone(), conn }
    }

    /// `None` if the brick is closed.
    #[must_use]
    pub fn status(&self) -> Option<Status> {
        let leases = self.leases.table().count();
        self.core(|core| Status {
            incarnation: core.incarnation(),
            info: core.info(),
            conflict: core.conflict(),
            leases,
            abandoned: core.abandoned_intents(),
        })
    }

    /// Executes an operation that no mount asked for; `None` if the brick is closed or does not answer. A change recalls leases first.
    pub async fn call(self: &Rc<Self>, epoch: u64, fop: Fop) -> Option<ServerMessage> {
        let (admission, operations) = (Admission::new(Arc::default(), || false), Operations::one(&fop, 0));
        let permit = match changes(&fop).then(|| Box::pin(task::timeout(CALL_TIMEOUT, self.permit(&admission, 0, &operations)))) {
            Some(recalled) => match recalled.await.ok()? {
                Ok(permit) => Some(permit),
                Err(e) => return Some(Err(e)),
            },
            None => None,
        };
        let (sink, mut responses) = mpsc::unbounded_channel();
        let route = self.route(Sink::Local(sink));
        let (conn, request, session, op, acked, retry, fence, hold) = (route.conn, 0, 0, 0, 0, false, 0, 0);
        let asked = ClientRequest { conn, request, session, op, acked, retry, epoch, fence, hold, time: None, fop, payload: Bytes::new() };
        self.deliver(ReplicaEvent::Client(asked)).then_some(())?;
        let response = task::timeout(CALL_TIMEOUT, responses.recv()).await.ok()??;
        permit.into_iter().for_each(Permit::finish);
        Some(response.result)
    }

    /// Answers an operator's request; `None` if the brick is closed.
    pub async fn admin(&self, request: AdminRequest) -> Option<GroupInfo> {
        let (id, (to, answer)) = (self.next_number(), oneshot::channel());
        self.open.borrow_mut().as_mut()?.admin.insert(id, to);
        self.deliver(ReplicaEvent::Admin { id, request });
        answer.await.ok()
    }

    /// Leaves the group's in-sync set, so that another brick is the primary; false if that did not happen in time.
    pub async fn step_down(&self) -> bool {
        let (to, left) = oneshot::channel();
        if let Some(open) = self.open.borrow_mut().as_mut() {
            open.leaving.push(to);
        }
        self.deliver(ReplicaEvent::Leave) && matches!(task::timeout(LEAVE_TIMEOUT, left).await, Ok(Ok(())))
    }

    /// Starts to make `to` the primary while this brick stays in sync; false if the group is not ready for that.
    pub fn transfer_primary(&self, to: BrickId) -> bool {
        // A transfer would prolong the wait for a dead mount, and that for its locks.
        let awaits_mounts = self.roster.has_absentees();
        !awaits_mounts && self.core(|core| core.transfer_primary(to)) == Some(true) && self.deliver(ReplicaEvent::Timer)
    }

    /// Settles what is in doubt with the copies of `source`. Returns how many objects are left, and the group's epoch.
    #[doc(hidden)]
    pub fn choose_source(&self, source: BrickId, path: Option<&str>) -> Option<(usize, u64)> {
        self.core(|core| Some((core.choose_source(source, path)?, core.group().epoch)))?.filter(|_| self.deliver(ReplicaEvent::Timer))
    }

    /// Leaves the group and tells the mounts, so that they fail over at once, and closes the brick.
    pub async fn stop(&self) {
        let is_late = self.is_open() && !self.step_down().await;
        if is_late {
            tracing::warn!("a brick could not leave its group in time; the others will notice that it is gone");
        }
        let saves = !is_late && self.core(|core| core.prepare_close()) == Some(true);
        self.stopping.send_replace(true);
        let _ = task::timeout(FAREWELL_TIMEOUT, self.stopping.closed()).await;
        // Last, so that no mount waits for the sync.
        if saves && !self.step_down().await {
            tracing::warn!("a brick could not sync its disk before it stopped; its next heal will take longer");
        }
        self.close();
    }
}

async fn run_timer(server: Weak<BrickServer>, reschedule: Rc<Notify>) {
    while let Some(due) = server.upgrade().and_then(|server| server.arm_timer()) {
        tokio::select! {
            biased;
            () = task::sleep_until(due) => drop(server.upgrade().map(|server| server.deliver(ReplicaEvent::Timer))),
            () = reschedule.notified() => {}
        }
    }
}

async fn run_completions(server: Weak<BrickServer>, mut completions: Box<dyn Completions>) {
    loop {
        poll_fn(|cx| completions.poll_completed(cx)).await;
        if !server.upgrade().is_some_and(|server| server.deliver(ReplicaEvent::StoreReady)) {
            return;
        }
    }
}
