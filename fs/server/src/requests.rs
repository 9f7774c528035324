//! The connections on which mounts send their requests.
//!
//! With thousands of busy connections, a connection's memory has left the CPU cache before its next request arrives. So the state of a
//! request is allocated anew each time: the allocator returns the block that the previous request has just freed, which is still cached.

use crate::admission::Admission;
use crate::brick::{BrickServer, Sink};
use crate::compound::{CompoundExecutor, core_request};
use crate::flow_control::Window;
use crate::leases::{Operations, Permit};
use crate::outbox::Outbox;
use crate::pipeline::Pipeline;
use crate::projects::operations;
use crate::sessions::{BUCKET_LEASE, LastServed, RECENT_WRITE, Use};
use crate::snapshots::Change;
use crate::transport::{Connection, Incoming, Message, Outgoing, invalid};
use brickraft_brick::replica::{ReplicaError, ReplicaEvent};
use brickraft_driver::{now, task};
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::fop::{Errno, Fop, Reply};
use brickraft_vocabulary::internal::envelope::{Envelope, Request};
use brickraft_vocabulary::internal::inspect::Inspect;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::session::Tagged;
use brickraft_vocabulary::snapshot::STILL_SAVING;
use brickraft_vocabulary::steps::{Step, fits};
use brickraft_vocabulary::volume::Through;
use brickraft_vocabulary::wire::{ClientHello, FEATURES, HAS_PROJECTS, ServerMessage, VERSION};
use bytes::Bytes;
use serde::Serialize;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

/// A session without a connection for this long is over, and its open files are released.
const SESSION_GRACE: Duration = Duration::from_secs(60);
/// How often a new primary checks whether the recent writers are back.
const WRITERS_POLL: Duration = Duration::from_millis(50);

/// The permits of requests that are with the core, by request. They are finished when the response has been sent.
type Permits = RefCell<BTreeMap<u64, Permit>>;

impl BrickServer {
    /// Serves a mount's connection for requests until its end.
    ///
    /// # Errors
    /// The connection's own, or `InvalidData` if the mount breaks the protocol.
    pub async fn serve_requests(self: &Rc<Self>, hello: &ClientHello, admission: &Admission, connection: Connection) -> io::Result<()> {
        // Session 0 is the server itself.
        if admission.is_denied() || hello.session == 0 {
            return admission.until_disconnected(Box::pin(deny(connection))).await;
        }
        let Connection { mut incoming, outgoing } = connection;
        let session = hello.session;
        if hello.reclaims.is_some() {
            self.snapshots.writers.introduced(session, admission.host());
        }
        self.admit(hello).await;
        let responses = &Rc::<Outbox>::default();
        let route = self.route(Sink::Remote(responses.clone()));
        let (window, permits) = (&self.flow_control.connect((session, self.id)), &Permits::default());
        let mut reader =
            Reader { server: self, session, admission, conn: route.conn, window, permits, responses, executor: None, pipeline: None };
        let serve = async {
            let read = pin!(reader.run(&mut *incoming));
            tokio::select! {
                biased;
                never = responses.suppress_wakeups() => match never {},
                ended = self.batching(read) => ended,
                ended = write_responses(self, outgoing, responses, window, permits) => ended,
            }
        };
        let result = admission.until_disconnected(pin!(serve)).await;
        self.disconnected(session, Use::Requests);
        result
    }

    /// Keeps a session registered until `end`, or until it loses its admission. Meanwhile no other mount gets the exclusive lease.
    pub async fn register_session(self: &Rc<Self>, session: u64, admission: &Admission, end: impl Future<Output = ()>) {
        if admission.is_denied() {
            return;
        }
        let _traffic_counters = self.flow_control.connect((session, self.id));
        self.sessions.borrow_mut().register(session);
        let wait = async {
            end.await;
            Ok(())
        };
        let _ = admission.until_disconnected(wait).await;
        self.disconnected(session, Use::Registration);
    }

    fn disconnected(self: &Rc<Self>, session: u64, kind: Use) {
        if self.sessions.borrow_mut().disconnected(now(), session, kind) {
            let server = Rc::downgrade(self);
            task::spawn(async move {
                task::sleep(SESSION_GRACE).await;
                if let Some(server) = server.upgrade().filter(|server| !server.sessions.borrow().is_connected(session)) {
                    server.end_session(session);
                }
            });
        }
    }

    /// Counts a connection, and waits until serving it breaks no lease of another mount.
    async fn admit(&self, hello: &ClientHello) {
        if let Some(buckets) = &hello.reclaims {
            self.leases.update(|table| table.reclaim(now(), hello.session, buckets));
        }
        let was_exclusive = hello.was_alone == Some(true);
        let served = hello.silence_ms.map(|ms| LastServed { ago: Duration::from_millis(ms.into()), was_exclusive });
        let start = self.sessions.borrow_mut().connected(now(), hello.session, served);
        if start > now() {
            task::sleep_until(start).await;
        }
        let writers = || self.core(|core| core.writers(RECENT_WRITE)).unwrap_or_default();
        while !was_exclusive && self.sessions.borrow_mut().awaits_writers(now(), writers) {
            task::sleep(WRITERS_POLL).await;
        }
    }

    fn end_session(&self, session: u64) {
        self.open_files.forget(session);
        self.snapshots.writers.forget(session);
        self.deliver(ReplicaEvent::SessionGone(session));
    }
}

/// Answers every request with "permission denied", which is final. A mount that is disconnected would retry for a minute.
async fn deny(mut connection: Connection) -> io::Result<()> {
    let denied: ServerMessage = Err(ReplicaError::Errno(Errno::EACCES));
    while let Some(request) = connection.incoming.next().await? {
        connection.outgoing.send(&[Message::encode(request.id, &denied, Bytes::new())]).await?;
    }
    Ok(())
}

async fn write_responses(
    server: &BrickServer,
    mut outgoing: Box<dyn Outgoing>,
    outbox: &Outbox,
    window: &Window,
    permits: &Permits,
) -> io::Result<()> {
    loop {
        let batch = outbox.take().await;
        let level = server.core(|core| core.format_level()).unwrap_or(FormatLevel::V3);
        let batch: Vec<_> = batch.into_iter().map(|response| response.with_checksum(level, None)).collect();
        outgoing.send(&batch).await?;
        for response in batch {
            window.responded(response.id, response.wire_bytes());
            if let Some(permit) = permits.borrow_mut().remove(&response.id) {
                permit.finish();
            }
        }
    }
}

/// Reads and dispatches the requests of one connection.
struct Reader<'a> {
    server: &'a Rc<BrickServer>,
    session: u64,
    admission: &'a Admission,
    conn: u64,
    window: &'a Window,
    permits: &'a Permits,
    responses: &'a Rc<Outbox>,
    executor: Option<CompoundExecutor<'a>>,
    pipeline: Option<Pipeline<'a>>,
}

impl<'a> Reader<'a> {
    async fn run(&mut self, incoming: &mut dyn Incoming) -> io::Result<()> {
        while let Some(message) = self.window.next(incoming).await? {
            if Box::pin(self.dispatch(self.server.verify(message)?)).await?.is_break() {
                break;
            }
        }
        // Permits that are dropped unfinished keep other mounts from getting leases.
        if let Some(pipeline) = &mut self.pipeline {
            pipeline.drain().await;
        }
        Ok(())
    }

    /// Breaks when the mount ends its session.
    async fn dispatch(&mut self, Message { id, head, payload }: Message) -> io::Result<ControlFlow<()>> {
        let request = Request::decode(&head).map_err(|e| invalid("request", e))?;
        match &request {
            Request::Operation(envelope, ..) | Request::Compound(envelope, _) | Request::Pipelined(envelope, _)
                if self.admission.squashes() =>
            {
                self.executor().groups = envelope.groups();
            }
            Request::RenewExclusive | Request::RenewLeases => self.server.admit_writer(self.session, self.admission.host()).await,
            _ => {}
        }
        match request {
            Request::Operation(envelope, through, fop) => self.operation((id, payload), envelope, through, fop).await,
            Request::Compound(envelope, steps) => {
                self.pipeline().restart().await;
                self.compound((id, payload), envelope, &steps).await;
            }
            Request::Pipelined(envelope, steps) => self.compound((id, payload), envelope, &steps).await,
            Request::Session(request) => {
                let reply = Box::pin(self.server.answer_session_request(self.admission, self.session, request)).await;
                self.responses.push(Message { id, head: reply.encode().into(), payload: Bytes::new() });
            }
            Request::Negotiate { version, features } => {
                tracing::debug!(version, features, "the mount's protocol");
                self.admission.report_features(features);
                self.reply_with_projects(id, Reply::Session { version: VERSION, features: FEATURES });
            }
            Request::RenewExclusive | Request::RenewLeases if self.server.roster.is_in_use() => self.reply(id, Err(ReplicaError::Busy)),
            Request::RenewExclusive => self.reply(id, if self.grant_exclusive() { Ok(Reply::Done) } else { Err(ReplicaError::Busy) }),
            Request::RenewLeases => self.renew_leases(id),
            Request::Goodbye => {
                self.server.sessions.borrow_mut().goodbye(self.session);
                self.server.leases.release(|table| table.leave(self.session));
                self.server.end_session(self.session);
                Box::pin(self.server.release_session(self.session, None)).await;
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    fn respond(&self, id: u64, head: &impl Serialize, payload: Bytes) {
        self.responses.push(Message::encode(id, head, payload));
    }

    fn reply(&self, id: u64, reply: ServerMessage) {
        self.respond(id, &reply, Bytes::new());
    }

    fn answer(&self, id: u64, answer: Result<(Reply, Bytes), ReplicaError>) {
        match answer {
            Ok((reply, data)) => self.respond(id, &ServerMessage::Ok(reply), data),
            Err(e) => self.reply(id, Err(e)),
        }
    }

    /// Saves what the changes of a request destroy. False: that takes long, and the client was told to send the request again.
    async fn preserve(&mut self, id: u64, user: Option<User>, changes: impl Iterator<Item = Change<'_>>) -> bool {
        let mut changes = changes.peekable();
        self.server.pass_barrier(changes.peek().copied()).await;
        let is_done = self.server.preserve_all(self.admission, (self.session, user), changes).await;
        if !is_done {
            self.refuse_sequence(id, ReplicaError::Busy, STILL_SAVING.into()).await;
        }
        is_done
    }

    /// Has the mount retry a request, and those that follow it in its pipeline.
    async fn refuse_sequence(&mut self, id: u64, error: ReplicaError, payload: Bytes) {
        self.pipeline().drain().await;
        self.pipeline().fail(error.clone());
        self.respond(id, &ServerMessage::Err(error), payload);
    }

    /// A mount learns of projects when it renews its leases, so it defers nothing for long without knowing of them.
    fn reply_with_projects(&self, id: u64, reply: Reply) {
        self.respond(id, &ServerMessage::Ok(reply), Bytes::from_static(if self.server.has_projects() { HAS_PROJECTS } else { &[] }));
    }

    fn executor(&mut self) -> &mut CompoundExecutor<'a> {
        self.executor.get_or_insert_with(|| CompoundExecutor::new(self.server, self.session, self.admission))
    }

    fn pipeline(&mut self) -> &mut Pipeline<'a> {
        self.pipeline.get_or_insert_with(|| Pipeline::new(self.server, self.session, self.admission, self.responses.clone()))
    }

    fn grant_exclusive(&self) -> bool {
        self.server.may_lease(self.admission, self.session, None) && self.server.sessions.borrow_mut().grant_exclusive(now(), self.session)
    }

    fn renew_leases(&self, id: u64) {
        // Squashing may have been turned on. Only the server knows then who owns new files, so the mount may not defer them.
        // Nor may it defer changes that would have too few copies.
        if self.admission.squashes() || self.server.core(|core| core.has_quorum()) == Some(false) {
            self.server.leases.update(|table| table.recall_all(self.session));
        }
        let term = self.server.leases.update(|table| table.renew(self.session, now() + BUCKET_LEASE));
        self.reply_with_projects(id, if self.grant_exclusive() { Reply::Done } else { Reply::Term(term) });
    }

    async fn operation(&mut self, (id, payload): (u64, Bytes), envelope: Envelope<'_>, through: Through, fop: Fop) {
        let Envelope { position, user, no_atime, conditions, .. } = envelope;
        self.window.reserve(id, fop.answer_bytes());
        if let Some(refusal) = self.admission.refusal(&fop) {
            return self.reply(id, Err(refusal));
        }
        if matches!(Inspect::of(&fop), Some((_, Inspect::Snapshots))) {
            let who = (user, self.executor().groups.clone());
            let answer = Box::pin(self.server.answer_snapshot_queries(self.admission, who, position.epoch, &payload)).await;
            return self.answer(id, answer);
        }
        if !self.preserve(id, user, [(&fop, &payload[..])].into_iter()).await {
            return;
        }
        let planned = Operations::one(&fop, payload.len()).under(conditions);
        self.server.prefetch_for(self.session, &planned).await;
        self.server.prepare_projects(self.admission, self.session, [(&fop, &payload[..], false)].into_iter()).await;
        let permit = match self.server.permit(self.admission, self.session, &planned).await {
            Ok(permit) => permit,
            Err(e) => return self.reply(id, Err(e)),
        };
        self.server.core(|core| core.files().prepare_atime(&fop, no_atime));
        if self.admission.checks(user, &fop) || self.admission.scope().is_some() {
            let answer = Box::pin(self.executor().operation(user, position, through, fop, payload)).await;
            self.answer(id, answer);
            return permit.finish();
        }
        if let Err(e) = self.server.preserve(self.admission, (self.session, position.op), (&fop, &payload)).await {
            self.reply(id, Err(e));
            return permit.finish();
        }
        if permit.has_changes() {
            self.permits.borrow_mut().insert(id, permit);
        }
        let request = core_request(position, (self.conn, id), self.session, through, fop, payload);
        if !self.server.deliver(ReplicaEvent::Client(request)) {
            self.reply(id, Err(ReplicaError::Busy));
        }
    }

    async fn compound(&mut self, (id, payload): (u64, Bytes), envelope: Envelope<'_>, steps: &[Step]) {
        let Envelope { position, user, no_atime, mut leases, conditions, .. } = envelope;
        leases.iter_mut().for_each(|leases| self.server.restrict_leases(self.admission, self.session, leases));
        let planned = Operations::compound(steps, leases.as_ref().filter(|_| !position.retry)).under(conditions);
        let fops = steps.iter().filter_map(Step::fop);
        steps.iter().for_each(|step| self.window.reserve(id, step.answer_bytes()));
        self.server.prefetch_for(self.session, &planned).await;
        self.server.prepare_projects(self.admission, self.session, operations(steps, &payload)).await;
        if !self.preserve(id, user, operations(steps, &payload).map(|(fop, payload, _)| (fop, payload))).await {
            return;
        }
        let mut permit = match self.server.permit(self.admission, self.session, &planned).await {
            Ok(permit) => permit,
            Err(e) => return self.refuse_sequence(id, e, Bytes::new()).await,
        };
        self.server.revoke_if_unknown(self.admission, self.session, conditions, steps);
        let fence = self.server.fence(self.session, conditions);
        self.server.core(|core| fops.for_each(|fop| core.files().prepare_atime(fop, no_atime)));
        let is_deferred = !steps.is_empty() && steps.iter().all(Step::is_late) && fits(steps, payload.len());
        // The executor filters lists of objects for a confined client.
        let lists = || steps.iter().any(|step| matches!(step.fop(), Some(Fop::Objects { .. })));
        if is_deferred && fence.is_none() && self.admission.anonymous(user) == Ok(None) && !lists() {
            return self.pipeline().submit(id, position, steps, payload, permit).await;
        }
        self.pipeline().drain().await;
        let (outcomes, data) = match self.pipeline().failure() {
            Some(error) => (Err(error), Bytes::new()),
            None => Box::pin(self.executor().compound(user, position, fence, steps, payload)).await,
        };
        if let Err(error) = &outcomes {
            self.pipeline().fail(error.clone());
        }
        match (outcomes, &leases) {
            (Ok(outcomes), Some(request)) => {
                let granted = self.server.grant_leases((self.admission, self.session), (&mut permit, request), steps, &outcomes);
                self.respond(id, &Ok::<_, ReplicaError>((outcomes, granted)), data);
            }
            (outcomes, _) => self.respond(id, &outcomes, data),
        }
        if !self.executor().has_timed_out {
            permit.finish();
        }
    }
}
