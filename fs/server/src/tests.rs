//! A whole brick server on a disk in memory. The simulator in `sim/` runs it with real clients and with faults.

use crate::{
    Access, Admission, BrickServer, Closed, Completions, Connection, Host, Incoming, Message, NodeLease, Outgoing, Replica, Rights,
};
use brickraft_brick::replica::{ConfigProposal, GroupConfig, ReplicaCore, ReplicaError, ReplicaEvent};
use brickraft_brick::store::{BrickMeta, SimStore};
use brickraft_driver::{LocalFuture, now, task};
use brickraft_engine::member::Clock;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply, TimeSpec};
use brickraft_vocabulary::project::{Phase, Project, ProjectConfig, ProjectId, Projects};
use brickraft_vocabulary::quota::Limit;
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::wire::{Behind, ClientHello, ClientMessage, ServerMessage, SeveralAnswer};
use bytes::Bytes;
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;

const BRICK: u64 = 1;

/// A disk in memory has completed an operation by the time the core next looks.
struct Immediate;

impl Completions for Immediate {
    fn poll_completed(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}

/// Commits whatever the only brick of a group proposes.
struct OnlyBrick(Weak<BrickServer>);

impl Host for OnlyBrick {
    fn send_to_peer(&self, _: u64, _: Message) {}

    fn propose(&self, proposal: ConfigProposal) {
        let server = self.0.upgrade().expect("the server lives");
        task::spawn(async move {
            server.set_config(&proposal.new);
            server.deliver(ReplicaEvent::ProposalDone { expect_epoch: proposal.expect_epoch, committed: Some(true) });
        });
    }

    fn closed(&self, why: Closed) {
        panic!("the brick closed: {why:?}");
    }
}

impl Incoming for mpsc::UnboundedReceiver<Message> {
    fn next(&mut self) -> LocalFuture<'_, io::Result<Option<Message>>> {
        Box::pin(async { Ok(self.recv().await) })
    }
}

impl Outgoing for mpsc::UnboundedSender<Message> {
    fn send<'a>(&'a mut self, messages: &'a [Message]) -> LocalFuture<'a, io::Result<()>> {
        let sent = messages.iter().try_for_each(|message| Self::send(self, message.clone()));
        Box::pin(std::future::ready(sent.map_err(|_| io::ErrorKind::BrokenPipe.into())))
    }
}

/// A serving brick with one connected mount.
pub(crate) struct Fixture {
    pub server: Rc<BrickServer>,
    lease: Arc<NodeLease>,
    rights: Arc<Rights>,
    requests: mpsc::UnboundedSender<Message>,
    responses: mpsc::UnboundedReceiver<Message>,
    last_op: u64,
}

impl Fixture {
    pub async fn new() -> Self {
        let (clock, lease, rights) = (Clock::start(), Arc::<NodeLease>::default(), Arc::<Rights>::default());
        lease.extend(clock.now().after(Duration::from_secs(3600)), 1);
        let server = BrickServer::new(BRICK, clock, lease.clone(), Arc::default(), now() - Duration::from_secs(10));
        let store = SimStore::new(BrickMeta { volume: 1, brick: BRICK, ..BrickMeta::default() });
        let core = ReplicaCore::new(BRICK, store, clock.now(), 0).expect("a core");
        server.open(Replica::new(core, Immediate), Rc::new(OnlyBrick(Rc::downgrade(&server))));
        server.set_config(&GroupConfig::initial(&[BRICK], [(BRICK, 0)].into()));
        while server.status().expect("it is open").info.role != "primary" {
            task::sleep(Duration::from_millis(5)).await;
        }
        rights.admit(Access::Full);
        let ((requests, incoming), (outgoing, responses)) = (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let connection = Connection { incoming: Box::new(incoming), outgoing: Box::new(outgoing) };
        let hello = ClientHello { brick: BRICK, session: 7, silence_ms: None, key: None, was_alone: None, reclaims: None };
        let (serving, admission) = (server.clone(), Admission::new(rights.clone(), || false));
        task::spawn(async move { serving.serve_requests(&hello, &admission, connection).await });
        Self { server, lease, rights, requests, responses, last_op: 0 }
    }

    fn config(&self) -> GroupConfig {
        self.server.config.borrow().clone()
    }

    /// `None` if the server has closed the connection.
    async fn ask(&mut self, fop: Fop) -> Option<ServerMessage> {
        Some(self.exchange(fop, Bytes::new()).await?.0)
    }

    /// The same with the payloads.
    pub async fn exchange(&mut self, fop: Fop, payload: Bytes) -> Option<(ServerMessage, Bytes)> {
        self.last_op += 1;
        let request =
            ClientMessage::Op { op: self.last_op, acked: self.last_op - 1, retry: false, epoch: self.config().epoch, fence: 0, fop };
        let _ = self.requests.send(Message { id: self.last_op, head: request.encode(Behind::default()).into(), payload });
        let response = self.responses.recv().await?;
        Some((response.decode("response").expect("a response"), response.payload))
    }

    /// Sends a deferred mkdir as operation `first`, without waiting for the answer.
    fn send_mkdir(&self, first: u64, follows: bool) {
        let (name, gfid) = (Bytes::from(first.to_string()), Gfid([first as u8 + 10; 16]));
        let fop = Fop::MkDir { parent: Gfid::ROOT, name, gfid, mode: 0o755, uid: 0, gid: 0 };
        let (acked, epoch, steps) = (0, self.config().epoch, vec![Step::Late { fop, bytes: 0, time: TimeSpec::default() }]);
        let request = match follows {
            true => ClientMessage::Following { first, acked, epoch, steps },
            false => ClientMessage::Several { first, acked, retry: false, epoch, steps },
        };
        let _ = self.requests.send(Message { id: first, head: request.encode(Behind::default()).into(), payload: Bytes::new() });
    }

    /// The next answer's request, and whether that was executed.
    async fn receive(&mut self) -> (u64, Result<bool, ReplicaError>) {
        let response = self.responses.recv().await.expect("the connection is open");
        let answer: SeveralAnswer = response.decode("response").expect("a response");
        (response.id, answer.map(|outcomes| outcomes.iter().all(|(outcome, _)| outcome.is_ok())))
    }
}

fn run(test: impl AsyncFnOnce(Fixture)) {
    let test = task::timeout(Duration::from_secs(60), async { test(Fixture::new().await).await });
    task::run_event_loop(Box::pin(async { test.await.expect("the test ends") })).expect("an event loop");
}

const GET_ROOT: Fop = Fop::GetAttr { gfid: Gfid::ROOT };

#[test]
fn a_revoked_brick_refuses_the_next_request_and_serves_again_in_a_new_epoch() {
    run(async |mut f| {
        assert!(matches!(f.ask(GET_ROOT).await, Some(Ok(Reply::Attr(_)))));
        let config = f.config();
        f.lease.revoke(config.epoch);
        assert_eq!(f.ask(GET_ROOT).await, Some(Err(ReplicaError::NoLease)));
        f.server.set_config(&GroupConfig { epoch: config.epoch + 1, ..config });
        assert!(matches!(f.ask(GET_ROOT).await, Some(Ok(Reply::Attr(_)))));
    });
}

#[test]
fn new_rights_apply_to_an_open_connection() {
    run(async |mut f| {
        let remove = || Fop::Unlink { parent: Gfid::ROOT, name: Bytes::from_static(b"name") };
        assert_eq!(f.ask(remove()).await, Some(Err(ReplicaError::Errno(Errno::ENOENT))));
        f.rights.set_access(Access::ReadOnly);
        assert_eq!(f.ask(remove()).await, Some(Err(ReplicaError::Errno(Errno::EROFS))));
        f.rights.set_access(Access::Denied);
        assert_eq!(f.ask(GET_ROOT).await, None);
    });
}

#[test]
fn a_closed_brick_keeps_its_connections_and_asks_for_a_retry() {
    run(async |mut f| {
        f.server.close();
        assert_eq!(f.ask(GET_ROOT).await, Some(Err(ReplicaError::Busy)));
    });
}

#[test]
fn a_pipelined_request_does_not_overtake_one_that_must_be_retried() {
    run(async |mut f| {
        let config = f.config();
        f.lease.revoke(config.epoch);
        f.send_mkdir(1, false);
        assert_eq!(f.receive().await, (1, Err(ReplicaError::NoLease)));
        f.server.set_config(&GroupConfig { epoch: config.epoch + 1, ..config });
        f.send_mkdir(2, true);
        assert_eq!(f.receive().await, (2, Err(ReplicaError::NoLease)), "although the brick serves again");
        f.send_mkdir(1, false);
        f.send_mkdir(2, true);
        assert_eq!([f.receive().await, f.receive().await], [(1, Ok(true)), (2, Ok(true))]);
    });
}

#[test]
fn concurrent_listings_are_answered_in_order_up_to_the_first_failure() {
    run(async |mut f| {
        f.send_mkdir(1, false);
        assert_eq!(f.receive().await, (1, Ok(true)));
        let list = |gfid| Step::plain(Fop::ReadDir { gfid, cookie: 0, bytes: 4096, plus: true });
        let steps = [Gfid([11; 16]), Gfid::ROOT, Gfid([99; 16]), Gfid::ROOT].map(list).into();
        let request = ClientMessage::Several { first: 2, acked: 0, retry: false, epoch: f.config().epoch, steps };
        let _ = f.requests.send(Message { id: 2, head: request.encode(Behind::default()).into(), payload: Bytes::new() });
        let answer: SeveralAnswer = f.responses.recv().await.expect("the connection is open").decode("response").expect("a response");
        let count = |reply| if let Reply::Entries { entries, .. } = reply { entries.len() } else { usize::MAX };
        let counts: Vec<_> = answer.expect("outcomes").into_iter().map(|(outcome, _)| outcome.map(count)).collect();
        assert_eq!(counts, [Ok(0), Ok(1), Err(Errno::ENOENT)]);
    });
}

#[test]
fn a_write_behind_a_repeated_create_asks_for_a_grant() {
    run(async |mut f| {
        let (mut projects, gfid, bytes) = (Projects::default(), Gfid([11; 16]), Some(Limit { hard: 1 << 30, soft_percent: None }));
        let (dir, path, parent, phase) = (Gfid::ROOT, "/".into(), ProjectId::ROOT, Phase::Ready);
        projects.set(parent, Some(Project { dir, path, is_displaced: false, parent, phase, bytes, objects: None }));
        let configure = |enforces_limits| Some(ProjectConfig { projects: projects.clone().into(), enforces_limits, recount: 0 });
        let create = Fop::Create { parent: dir, name: "file".into(), gfid, mode: 0o644, uid: 0, gid: 0, open: false };
        f.server.set_projects(configure(false));
        assert!(matches!(f.ask(create.clone()).await, Some(Ok(_))));
        f.server.set_projects(configure(true));
        let steps = vec![Step::plain(create), Step::Do { fop: Fop::Write { gfid, offset: 0 }, through: Default::default(), bytes: 4 }];
        let request = ClientMessage::Several { first: 2, acked: 0, retry: false, epoch: f.config().epoch, steps };
        let _ = f.requests.send(Message { id: 2, head: request.encode(Behind::default()).into(), payload: "data".into() });
        let report = f.server.usage_report(true).await.expect("a report");
        assert!(report.requests.iter().any(|request| request.needed.bytes > 0) && f.responses.is_empty());
    });
}
