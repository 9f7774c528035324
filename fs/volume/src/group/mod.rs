//! The client of one replica group: sends each operation to the brick that is primary, and again when that changes.
//!
//! Worker threads of the FUSE session call in and block. Each call takes an idle connection to the primary
//! or opens one, so that a lone caller has one connection and no thread lies between it and the socket.
//!
//! # Why it blocks
//!
//! The client (`fs/volume`) is synchronous. A FUSE worker thread takes an idle connection to the primary (or opens one),
//! writes header and payload with one `writev` straight from the kernel's request buffer, and blocks for the answer. So the
//! usual single stream of requests has one connection and no hand-over between threads, payloads are not copied in user
//! space, and fail-over is a loop that one can read. Sessions number their operations; retries carry the same number. Open
//! files are counted, and said again to a new primary.
//!
//! A mount that is alone need not wait: what it changes is copied, and goes out many changes at once (`writeback`),
//! with several requests in flight (`pipeline`). Reads under a lease do not block either: they are submitted with a completion (`direct`).

mod compound;
mod conditions;
pub(crate) mod direct;
mod introduction;
pub(crate) mod lease;
mod locks;
pub(crate) mod pipeline;
mod reopen;
pub(crate) mod server_sessions;
pub(crate) mod session;
mod verified;

use crate::config::client_options::ClientOptions;
use crate::shared::network::Connection;
use crate::shared::trouble::Told;
use crate::shared::view::{Route, View};
use crate::support::timeouts::ASK_AGAIN;
use brickraft_driver::sync::Mutex;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::{Alone, Caller};
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, Gfid, LockHow, Reply};
use brickraft_vocabulary::group::{BrickId, ReplicaError};
use brickraft_vocabulary::leases::{LeaseRequest, SPLIT_LEASES};
use brickraft_vocabulary::listing::Order;
use brickraft_vocabulary::locks::Lock;
use brickraft_vocabulary::pipeline::Pipeline;
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::stripe::{Head, Layout, StripeOp, XATTR_LAYOUT};
use brickraft_vocabulary::translator::{PendingRead, Translator};
use brickraft_vocabulary::user_groups;
use brickraft_vocabulary::volume::Locked;
use brickraft_vocabulary::volume::Through;
use brickraft_vocabulary::wire::{
    Behind, CHANGES, ClientHello, ClientMessage, DirectRead, LEASES, LOCKS, NoAtime, PROJECTS, STRIPES, ServerMessage,
};
use bytes::Bytes;
use lease::{Answer, ExclusiveLease, LeaseClient, LeaseExchange, LeaseHolder};
use locks::Locks;
use serde::de::DeserializeOwned;
use server_sessions::ServerSessions;
use session::Session;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// Nobody waits for a file to be closed but the thread that is busy with it, and an unmount in the end. Of what cannot be told
/// in time a new primary learns anyway, and the old one at the session's end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Waits between two attempts.
const RETRY_WAIT: Duration = Duration::from_millis(20);

/// The client of one replica group.
#[derive(Debug)]
pub(crate) struct GroupClient(pub(crate) Arc<Client>);

#[derive(Debug)]
pub(crate) struct Client {
    options: ClientOptions,
    pub(crate) session: Session,
    introduction: introduction::IntroductionLock,
    pub(crate) locks: Locks,
    direct: direct::Direct,
    closed: AtomicBool,
    /// For the thread that listens; and that thread.
    me: Weak<Client>,
    listener: Mutex<lease::Listener>,
    server_sessions: Arc<ServerSessions>,
    exclusive: ExclusiveLease,
    grant: lease::GroupGrant,
    clock: conditions::PrimaryClock,
    /// Gives leases back.
    lease_holder: OnceLock<Weak<dyn LeaseHolder>>,
    pub(crate) view: Arc<View>,
    /// The last one is used first. Each with the time of its last use.
    idle: Mutex<Vec<(BrickId, Box<dyn Connection>, Instant)>>,
}

/// One operation on its way.
struct Asked<'a> {
    op: u64,
    retry: bool,
    handle: Through,
    fop: &'a Fop,
}

/// How one attempt ended, when not with the operation's outcome.
pub(crate) enum Again {
    /// The primary is another one, or the epoch moved on.
    Rerouted,
    /// In a moment.
    Later,
    /// Another thread is still introducing this mount to the primary, and asks the servers if that takes long.
    Introducing,
    /// The primary is saving data for a snapshot, and has made progress.
    Saving,
    /// There is no connection; nothing was sent.
    Unreachable,
    /// The connection broke: the operation may have been carried out.
    Broken,
}

impl GroupClient {
    /// Whether the primary's server reports changes of the group.
    pub(crate) fn is_listening(&self) -> bool {
        !matches!(*self.0.listener(), lease::Listener::NotStarted)
    }

    /// The clients of all groups of a mount share `server_sessions`.
    pub(crate) fn new(view: Arc<View>, options: ClientOptions, server_sessions: &Arc<ServerSessions>) -> Self {
        Self(Arc::new_cyclic(|me| Client {
            options,
            session: Session::new(server_sessions.key),
            server_sessions: Arc::clone(server_sessions),
            introduction: introduction::IntroductionLock::default(),
            locks: Locks::default(),
            direct: direct::Direct::default(),
            closed: AtomicBool::default(),
            me: me.clone(),
            listener: Mutex::default(),
            exclusive: ExclusiveLease::default(),
            grant: Default::default(),
            clock: Default::default(),
            lease_holder: OnceLock::new(),
            view,
            idle: Mutex::default(),
        }))
    }
}

impl Client {
    fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }

    fn primary_has(&self, feature: u64) -> bool {
        self.session.features(self.view.life()).is_some_and(|features| features & feature != 0)
    }

    fn lease_holder(&self) -> Option<Arc<dyn LeaseHolder>> {
        self.lease_holder.get()?.upgrade()
    }

    fn carry_out(&self, caller: &Caller, fop: &Fop, payload: &[u8], handle: Through) -> Outcome {
        let asked = fop.hold().map(|hold| (hold, driver::now()));
        let outcome = self.carry_out_numbered(caller, self.session.begin(1).opening([fop]).op(), false, fop, payload, handle);
        asked.filter(|_| outcome.is_ok()).inspect(|(hold, time)| self.locks.confirm(*hold, self.confirmation(*time)));
        outcome
    }

    /// The same under a number of the session's; `sent`: it may have been carried out before.
    fn carry_out_numbered(&self, caller: &Caller, op: u64, sent: bool, fop: &Fop, payload: &[u8], handle: Through) -> Outcome {
        let closes = matches!(fop, Fop::Release { .. });
        let (told, timeout): (Option<Told<'_>>, _) =
            if closes { (None, CLOSE_TIMEOUT) } else { (Some((op, fop)), self.options.op_timeout) };
        self.persist(caller, told, timeout, |route, features, broken, deadline| match fop {
            Fop::Append { gfid } if features == 0 => Ok(self.write_at_end(caller, *gfid, payload, handle)),
            Fop::Fsync { gfid: Gfid::FAR, .. } if features == 0 => Ok(Err(Errno::ENOSYS)),
            Fop::Lock { .. } | Fop::KeepLocks { .. } if features & LOCKS == 0 => Ok(self.lock_here(fop)),
            Fop::Changes { .. } | Fop::Inspect { .. } if features & CHANGES == 0 => Ok(Err(Errno::ENOSYS)),
            Fop::Project { .. } if features & PROJECTS == 0 => Ok(Err(Errno::ENOSYS)),
            Fop::Stripe { gfid, op } if features & STRIPES == 0 => Ok(self.without_stripes(caller, *gfid, op)),
            _ => self.attempt(caller, route, Asked { op, retry: sent || broken, handle, fop }, payload, deadline),
        })
    }

    /// Tries until a primary has given an outcome. `attempt` gets the way to it, its features, whether a connection broke before,
    /// and the deadline. `told` is what the log hears of when it was in vain.
    fn persist<T>(
        &self,
        caller: &Caller,
        told: Option<Told<'_>>,
        timeout: Duration,
        mut attempt: impl FnMut(&Route, u64, bool, Instant) -> Result<Result<T, Errno>, Again>,
    ) -> Result<T, Errno> {
        let began = driver::now();
        let limit = caller.limit(|| self.session.is_stalled());
        let mut deadline = began + limit.map_or(timeout, |limit| limit.min(timeout));
        let mut broken = false;
        if !self.view.is_in_service() {
            self.view.refresh_slowly(self.view.route().version);
        }
        while self.view.is_in_service() && !self.is_closed() {
            let route = self.view.route();
            let again = match self.introduce(caller, &route, deadline).and_then(|features| attempt(&route, features, broken, deadline)) {
                Ok(outcome) => {
                    self.session.attempted(true);
                    self.view.troubles().tell(self.session.id, told, driver::since(began), outcome.as_ref().err().copied());
                    return outcome;
                }
                Err(again) => again,
            };
            if self.view.has_gone() {
                return Err(Errno::EREMCHG);
            }
            broken |= matches!(again, Again::Broken);
            let waited = driver::since(began);
            self.session.attempted(matches!(again, Again::Saving));
            if matches!(again, Again::Saving) && limit.is_none() {
                deadline = driver::now() + timeout;
            }
            if caller.is_interrupted(self.session.is_stalled()) {
                return Err(rustix::io::Errno::INTR.into());
            }
            self.prepare_retry(&again, &route, waited);
            if driver::now() >= deadline {
                if let Some((op, what)) = told.filter(|_| limit.is_none()) {
                    tracing::error!(
                        request = format_args!("{:016x}/{op}", self.session.id),
                        ?what,
                        "the operation timed out: no server completed it"
                    );
                }
                break;
            }
        }
        Err(Errno::ENOTCONN)
    }

    /// What an older primary knows in place of an append: another mount may write there meanwhile.
    fn write_at_end(&self, caller: &Caller, gfid: Gfid, payload: &[u8], handle: Through) -> Outcome {
        match self.carry_out(caller, &Fop::GetAttr { gfid }, &[], Through::default())? {
            (Reply::Attr(attr), _) => self.carry_out(caller, &Fop::Write { gfid, offset: attr.size }, payload, handle),
            _ => Err(Errno::EIO),
        }
    }

    /// An older primary can only serve files that have no layout.
    fn without_stripes(&self, caller: &Caller, gfid: Gfid, op: &StripeOp) -> Outcome {
        let ask = |fop| self.carry_out(caller, &fop, &[], Through::default());
        match (*op == StripeOp::Get).then(|| ask(Fop::GetXattr { gfid, name: Bytes::from_static(XATTR_LAYOUT) })) {
            Some(Err(Errno::ENODATA)) => {}
            Some(Err(e)) => return Err(e),
            _ => return Err(Errno::ENOSYS),
        }
        let (Reply::Attr(attr), data) = ask(Fop::GetAttr { gfid })? else { return Err(Errno::EIO) };
        Ok((Reply::Head(Box::new(Head { attr, layout: Layout::default(), is_deleted: false, generation: None })), data))
    }

    fn prepare_retry(&self, again: &Again, route: &Route, waited: Duration) {
        // The longer it has taken, the less a moment more matters.
        let pause = (waited / 20).clamp(RETRY_WAIT, ASK_AGAIN);
        match again {
            Again::Rerouted | Again::Introducing | Again::Saving => {}
            Again::Later => thread::sleep(pause),
            Again::Broken | Again::Unreachable => {
                self.view.refresh(route.version);
                self.view.wait_for_route(route.version, pause, waited.min(self.options.patience));
            }
        }
    }

    /// Asks the primary for one operation.
    fn attempt(&self, caller: &Caller, route: &Route, asked_for: Asked<'_>, payload: &[u8], deadline: Instant) -> Result<Outcome, Again> {
        let Asked { op, retry, handle: Through { fence, hold }, fop } = asked_for;
        let hold = fop.hold().unwrap_or(hold);
        let message = ClientMessage::Op { op, acked: self.session.acked(), retry, epoch: route.epoch, fence, fop: fop.clone() };
        self.exchange(caller, route, (None, &message), hold, payload, deadline)
    }

    /// One exchange with the primary.
    fn exchange<T: DeserializeOwned>(
        &self,
        caller: &Caller,
        route: &Route,
        (leases, message): (Option<&LeaseRequest>, &ClientMessage),
        hold: u64,
        payload: &[u8],
        deadline: Instant,
    ) -> Result<Result<(T, Bytes), Errno>, Again> {
        if caller.can_cache() && self.view.has_sessions() {
            self.renew_if_missing(caller, route);
        }
        let mut prefix = match self.conditions(caller, route, message)? {
            Ok(conditions) => conditions,
            Err(e) => return Ok(Err(e)),
        };
        let mut connection = self.connection(route)?;
        // An answer counts only once its operation has ended, so the renewal does not rely on one that came with a long transfer.
        if matches!(message, ClientMessage::Op { fop: Fop::StatFs, .. }) {
            self.exclusive.unanswered();
        }
        let answered = self.ask_if_alone(caller, &mut *connection, route, deadline)?;
        // Another mount may change at any moment what this one learns, unless there is none.
        caller.answered_under(answered.map_or_else(|| self.exclusive.alone(), |answer| answer.alone));
        let sent = driver::now();
        let (user, no_atime) = (caller.user(), self.view.no_atime());
        let head = match (user.uid != 0 && self.view.squashes()).then(|| user_groups::of_root_group_member(caller)).flatten() {
            Some(groups) => user_groups::encode(message, hold, user, no_atime, &groups),
            None => message.encode_with(hold, user, no_atime),
        };
        prefix.extend(leases.map(LeaseRequest::encode).unwrap_or_default());
        let head = if prefix.is_empty() { head } else { [prefix, head].concat() };
        let (head, data) = connection.call(&head, payload, &mut self.patience(caller, route, deadline)).map_err(|e| {
            tracing::debug!(%e, brick = route.primary, "connection lost");
            Again::Broken
        })?;
        let answer: Result<T, ReplicaError> = postcard::from_bytes(&head).map_err(|e| {
            tracing::error!(%e, brick = route.primary, "cannot decode the server's reply");
            Again::Broken
        })?;
        self.keep(route.primary, connection);
        self.view.stats().round_trip(driver::since(sent));
        if matches!(answer, Ok(_) | Err(ReplicaError::Errno(_))) {
            self.exclusive.served(route.life(), sent, answered);
        }
        match answer {
            Ok(reply) => Ok(Ok((reply, data))),
            Err(ReplicaError::Errno(e)) => Ok(Err(e)),
            Err(ReplicaError::WrongEpoch { config } | ReplicaError::NotPrimary { config }) => {
                if self.view.learn(config) {
                    Err(Again::Rerouted)
                } else {
                    Err(Again::Later)
                }
            }
            Err(ReplicaError::Abandoned { config }) => {
                self.view.learn(config);
                Err(Again::Broken)
            }
            Err(ReplicaError::Busy) if data == brickraft_vocabulary::snapshot::STILL_SAVING => Err(Again::Saving),
            Err(ReplicaError::NoLease | ReplicaError::Busy) => {
                self.clock.forget();
                self.view.refresh_slowly(route.version);
                Err(Again::Later)
            }
            Err(ReplicaError::Forgotten) => Ok(Err(Errno::EIO)),
        }
    }

    /// Asks whether this mount is the only one, when it is time. Only if an operation is carried out after that was the answer
    /// the primary's. From format level 5 on, the session's grant says it.
    fn ask_if_alone(
        &self,
        caller: &Caller,
        connection: &mut dyn Connection,
        route: &Route,
        deadline: Instant,
    ) -> Result<Option<Answer>, Again> {
        let features = self.session.features(route.life()).unwrap_or(0);
        if features == 0 || !caller.can_cache() || self.view.has_sessions() {
            return Ok(None);
        }
        let Some(asked) = self.exclusive.question(route.life()) else { return Ok(None) };
        let question = if features & LEASES == 0 { ClientMessage::Alone } else { ClientMessage::Here };
        let head = question.encode(Behind::default());
        match connection.call(&head, &[], &mut self.patience(caller, route, deadline)).inspect(|(_, flags)| self.view.note_projects(flags))
        {
            Ok((head, _)) => Ok(Some(match postcard::from_bytes::<ServerMessage>(&head) {
                Ok(Ok(Reply::Term(term))) => self.exclusive.not_alone(asked, Some(term)),
                Ok(Ok(_)) => self.exclusive.still_alone(asked, driver::now(), route.verifier),
                _ => self.exclusive.not_alone(asked, None),
            })),
            Err(e) => {
                tracing::debug!(%e, brick = route.primary, "connection lost");
                self.exclusive.unanswered();
                Err(Again::Rerouted)
            }
        }
    }

    /// Whether a call to the primary of `route` shall go on waiting.
    fn patience(&self, caller: &Caller, route: &Route, deadline: Instant) -> impl FnMut(Duration) -> bool {
        let mut asked = Duration::ZERO;
        move |waited| {
            if self.is_closed() || caller.is_interrupted(self.session.is_stalled()) {
                return false;
            }
            // If all mounts of an overloaded primary asked the servers, they would add to its load.
            if waited >= self.options.patience && waited - asked >= ASK_AGAIN && !self.grant.is_confirmed_by(route) {
                asked = waited;
                // What others have learnt meanwhile has not helped this call: ask on from there.
                self.view.refresh(self.view.route().version);
            }
            // The same primary under a new epoch still has the request and will answer it, if it is the same process.
            self.view.life() == route.life() && self.view.is_in_service() && driver::now() < deadline
        }
    }

    fn connection(&self, route: &Route) -> Result<Box<dyn Connection>, Again> {
        {
            let mut idle = self.idle.lock().expect("no panic holds it");
            // Connections to a brick that is no longer primary will not be used again.
            idle.retain(|(brick, ..)| *brick == route.primary);
            if let Some((_, connection, _)) = idle.pop() {
                return Ok(connection);
            }
        }
        self.connect(route, None)
    }

    fn connect(&self, route: &Route, reclaims: Option<Vec<Bucket>>) -> Result<Box<dyn Connection>, Again> {
        self.resume_listening(None);
        let Session { id: session, key, .. } = self.session;
        let hello = ClientHello {
            brick: route.primary,
            session,
            silence_ms: self.exclusive.silence_ms(),
            key: Some(key),
            was_alone: Some(self.exclusive.was_alone()),
            reclaims,
        };
        let inner = self.view.network().connect(&route.address, &hello, self.options.connect_timeout).map_err(|e| {
            tracing::debug!(%e, address = %route.address, "cannot connect");
            Again::Unreachable
        })?;
        Ok(Box::new(verified::VerifiedConnection { inner, view: Arc::clone(&self.view) }))
    }

    fn keep(&self, brick: BrickId, connection: Box<dyn Connection>) {
        let mut idle = self.idle.lock().expect("no panic holds it");
        if idle.len() < self.options.idle_max {
            idle.push((brick, connection, driver::now()));
        }
    }

    /// Closes the connections that a burst of requests has left, since each takes a descriptor at the server. One stays if none is in use.
    fn close_surplus_connections(&self) {
        let (is_busy, mut idle) = (self.session.has_requests(), self.idle.lock().expect("no panic holds it"));
        let unused = idle.iter().take_while(|(.., used)| driver::since(*used) >= lease::IDLE_AFTER).count();
        let surplus = if is_busy { unused } else { unused.min(idle.len().saturating_sub(1)) };
        idle.drain(..surplus);
    }

    fn call_through(&self, caller: &Caller, fop: &Fop, payload: &[u8], handle: Through) -> Outcome {
        if handle.hold != 0 && !self.locks.keeps(handle.hold) {
            return Err(Errno::EIO);
        }
        let closes = matches!(fop, Fop::Release { .. });
        let outcome = if closes && self.session.is_cut_off() { Err(Errno::ENOTCONN) } else { self.carry_out(caller, fop, payload, handle) };
        if outcome.is_ok() || closes {
            self.session.note(fop, outcome != Err(Errno::ENOTCONN));
        }
        if outcome == Err(Errno::ESTALE) && handle.hold != 0 { Err(self.why_stale(caller, handle.hold)) } else { outcome }
    }

    fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
        let route = self.view.route();
        if let Some(mut connection) = (!self.session.is_stalled()).then(|| self.connection(&route).ok()).flatten() {
            let goodbye = ClientMessage::Goodbye.encode(Behind::default());
            // The server answers a goodbye by closing.
            let _ = connection.call(&goodbye, &[], &mut |waited| waited < self.options.connect_timeout);
        }
        self.idle.lock().expect("no panic holds it").clear();
    }
}

impl Translator for GroupClient {
    fn call_through_as(&self, caller: &Caller, fop: &Fop, payload: &[u8], handle: Through) -> Outcome {
        caller.waits()?;
        self.0.call_through(caller, fop, payload, handle)
    }

    fn compound_as(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        if let Err(e) = caller.waits() {
            return vec![Err(e)];
        }
        self.0.compound(caller, steps, payload, None)
    }

    fn pipeline(&self, caller: Caller) -> Box<dyn Pipeline + '_> {
        Box::new(pipeline::Window::new(&self.0, caller))
    }

    fn has_projects(&self) -> bool {
        self.0.view.has_projects()
    }

    fn has_locks(&self) -> bool {
        true
    }

    fn lock_as(&self, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        caller.waits()?;
        self.0.lock(caller, gfid, lock, how, false)
    }

    fn keeps(&self, hold: u64) -> bool {
        self.0.locks.keeps(hold)
    }

    fn order_of(&self, _: Gfid) -> Order {
        self.0.view.life()
    }

    fn undisturbed(&self) -> Option<Alone> {
        self.0.exclusive.alone()
    }

    fn close(&self) {
        self.0.close();
    }
}

impl LeaseClient for GroupClient {
    fn leases(&self) -> Option<Alone> {
        self.0.exclusive.leases()
    }

    fn lock_unshared(&self, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        self.0.lock(caller, gfid, lock, how, true)
    }

    fn has_session(&self) -> bool {
        self.0.view.has_sessions()
    }

    fn note_use(&self) {
        self.0.session.note_use();
    }

    fn may_defer(&self, buckets: &[Bucket]) -> bool {
        !self.has_session() || self.0.grant.may_defer(buckets)
    }

    fn widen_scope(&self, caller: &Caller, buckets: &[Bucket]) {
        self.0.widen_scope(caller, buckets);
    }

    fn has_upper_cache(&self) -> bool {
        self.0.view.upper_cache().get().is_some()
    }

    fn has_split_leases(&self) -> bool {
        self.0.primary_has(SPLIT_LEASES)
    }

    fn compound_with_leases(&self, caller: &Caller, steps: &[Step], payload: &[u8], leases: LeaseExchange<'_>) -> Vec<Outcome> {
        self.0.compound(caller, steps, payload, Some(leases))
    }

    fn stats(&self) -> &crate::shared::stats::Stats {
        self.0.view.stats()
    }

    fn verifier(&self) -> u64 {
        self.0.view.verifier()
    }

    fn table_version(&self) -> u64 {
        self.0.view.table_version()
    }

    fn is_home_of(&self, gfid: Gfid) -> bool {
        self.0.view.is_home_of(gfid)
    }

    fn is_stalled(&self) -> bool {
        self.0.session.is_stalled()
    }

    fn has_timed_out(&self, waited: Duration) -> bool {
        waited >= self.0.options.op_timeout || !self.0.view.is_in_service()
    }

    fn is_removed(&self) -> bool {
        self.0.view.has_gone()
    }

    fn no_atime(&self) -> NoAtime {
        self.0.view.no_atime()
    }

    fn read_sources(&self, caller: &Caller, options: crate::config::client_options::Behind) -> Option<direct::ReadSources> {
        self.0.read_sources(caller, options)
    }

    fn read_from_brick(&self, brick: BrickId, request: &DirectRead, read: Box<dyn PendingRead>) {
        self.0.read_from_brick(brick, request, read);
    }

    fn set_holder(&self, lease_holder: Weak<dyn LeaseHolder>) {
        let first = self.0.lease_holder.set(lease_holder);
        debug_assert!(first.is_ok(), "one relies on them");
    }
}
