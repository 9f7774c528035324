//! A primary's sessions at format level 5 ([`brickraft_vocabulary::session`]).
//!
//! The *roster* lists the sessions that may rely on leases in the group, each with the buckets where it may have deferred changes. It is
//! committed to the coordination store before a grant. So a new primary knows whom to wait for, and where, and goes on as soon as they
//! have reported. A member that stays silent is [revoked](revocations), and its late changes are [fenced](fencing).
//!
//! The mount puts the refused changes aside. The store also records who may reclaim locks (`holds`).

mod conflicts;
mod fencing;
mod heartbeats;
mod holds;
mod members;
mod revocations;
mod store;
mod tenure;
mod unreported;

pub(crate) use fencing::Fence;
pub use heartbeats::HeartbeatTable;
pub use store::{REVOCATION_PREFIX, RecordChange, SessionStore};

use crate::admission::{Admission, Rights};
use crate::brick::BrickServer;
use brickraft_brick::replica::{ReplicaError, ReplicaEvent};
use brickraft_driver::{now, task};
use brickraft_engine::types::Time;
use brickraft_vocabulary::leases::MARGIN;
use brickraft_vocabulary::session::{PATHS_MAX, Renew, SessionReply, SessionRequest, SessionTimeout};
use members::{Roster, Terms};
use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// How long a renewal waits for the store. The mount then works synchronously, and is told when the record is committed.
const ENROL_WAIT_MAX: Duration = Duration::from_millis(40);

/// A session's connection for notices.
pub(crate) struct NoticeChannel {
    rights: Arc<Rights>,
    pub must_renew: Cell<bool>,
    pub wake: Notify,
}

/// The roster, and what it needs of the brick's server.
#[derive(Default)]
pub(crate) struct RosterState {
    store: OnceCell<(Rc<dyn SessionStore>, Arc<HeartbeatTable>)>,
    timeout: Cell<SessionTimeout>,
    /// Present while the brick is the primary.
    tenure: RefCell<Option<tenure::Tenure>>,
    /// Present from when the tenure has loaded it.
    roster: RefCell<Option<Roster>>,
    channels: RefCell<BTreeMap<u64, Weak<NoticeChannel>>>,
    /// There is something to read or commit, and that has been done.
    work: Notify,
    progress: Notify,
    pub(crate) holds_changed: Notify,
    /// The brick is the primary below format level 5.
    has_timed_leases: Cell<bool>,
}

impl RosterState {
    fn get(&self) -> Option<RefMut<'_, Roster>> {
        RefMut::filter_map(self.roster.borrow_mut(), Option::as_mut).ok()
    }

    fn channel(&self, session: u64) -> Option<Rc<NoticeChannel>> {
        self.channels.borrow().get(&session)?.upgrade()
    }

    pub(crate) fn open_channel(&self, session: u64, admission: &Admission) -> Rc<NoticeChannel> {
        let channel = Rc::new(NoticeChannel { rights: admission.rights(), must_renew: Cell::new(false), wake: Notify::new() });
        let mut channels = self.channels.borrow_mut();
        channels.insert(session, Rc::downgrade(&channel));
        channel
    }

    fn ask_to_renew(&self, session: u64) {
        if let Some(channel) = self.channel(session) {
            channel.must_renew.set(true);
            channel.wake.notify_one();
        }
    }

    /// Whether a session's heartbeats show that it is alive, and show it that this brick is.
    pub(crate) fn has_heartbeats(&self, session: u64) -> bool {
        self.store.get().is_some_and(|(_, heartbeats)| heartbeats.heard(session).is_some())
    }

    /// Whether leases need a grant, so that the renewals of earlier format levels are refused.
    pub(crate) fn is_in_use(&self) -> bool {
        self.tenure.borrow().is_some()
    }

    /// Waits for the store until `is_done`.
    async fn wait(&self, limit: Duration, is_done: impl Fn() -> bool) -> Result<(), ReplicaError> {
        let wait = async {
            while !is_done() {
                self.work.notify_one();
                self.progress.notified().await;
            }
        };
        if is_done() { Ok(()) } else { Box::pin(task::timeout(limit, wait)).await.map_err(|_| ReplicaError::Busy) }
    }

    /// Waits until the change with this serial number is in the store.
    pub(crate) async fn committed(&self, serial: u64, limit: Duration) -> Result<(), ReplicaError> {
        let tenure = self.tenure_start();
        self.wait(limit, || self.tenure_start() == tenure && self.get().is_some_and(|roster| roster.queue.committed >= serial)).await
    }
}

impl BrickServer {
    /// Lets the brick keep sessions. Only the first call counts.
    #[doc(hidden)]
    pub fn set_session_store(&self, store: Rc<dyn SessionStore>, heartbeats: Arc<HeartbeatTable>) {
        self.roster.store.get_or_init(|| (store, heartbeats));
    }

    /// Applies the volume option `network.session-timeout`.
    #[doc(hidden)]
    pub fn set_session_timeout(&self, timeout: SessionTimeout) {
        self.roster.timeout.set(timeout);
    }

    /// The clock of [`brickraft_vocabulary::session::Conditions::deadline`].
    pub(crate) fn uptime(&self) -> Duration {
        self.clock.now().since(Time(0))
    }

    /// With squashing only the server knows who owns new files, and below the quorum changes are refused. So neither allows leases.
    fn terms(&self, session: u64, squashes: bool) -> Terms {
        let channel = self.roster.channel(session);
        let squashes = squashes || channel.as_ref().is_some_and(|channel| channel.rights.squashes());
        let may_lease = !squashes && self.core(|core| core.has_quorum()) == Some(true);
        let is_only_mount = may_lease
            && self.sessions.borrow().is_only_mount(now(), session)
            && self.core(|core| core.may_lease(session, None)) == Some(true);
        Terms {
            timeout: self.roster.timeout.get(),
            has_projects: self.has_projects(),
            may_lease,
            is_only_mount,
            hears_recalls: channel.is_some(),
        }
    }

    pub(crate) async fn answer_session_request(&self, admission: &Admission, session: u64, request: SessionRequest) -> SessionReply {
        match request {
            _ if !admission.may_read() => return SessionReply::Later,
            SessionRequest::Renew(request) => return self.renew(admission, session, &request).await.unwrap_or(SessionReply::Later),
            SessionRequest::Release(id) => self.release_session(session, Some(id)).await,
            SessionRequest::Clock => return SessionReply::Clock(self.uptime()),
            SessionRequest::Paths(mut objects) => {
                objects.truncate(PATHS_MAX);
                let paths = self.core(|core| core.paths(&objects)).unwrap_or_default().into_iter().zip(objects);
                let shown = |(path, gfid)| if self.may_see(admission, gfid) { path } else { format!("<gfid:{gfid}>") };
                return SessionReply::Paths(paths.map(shown).collect());
            }
            SessionRequest::Incident(kind, text) => {
                self.roster.store.get().inspect(|(store, _)| store.report(session, admission.host(), kind, &text));
            }
        }
        SessionReply::Done
    }

    async fn renew(&self, admission: &Admission, session: u64, request: &Renew) -> Option<SessionReply> {
        self.roster.loaded().await.ok()?;
        let terms = || self.terms(session, admission.squashes());
        match self.leases.release(|table| Some(self.roster.get()?.enrol(now(), table, session, request, terms())))? {
            Ok(serial) => drop(self.roster.committed(serial, ENROL_WAIT_MAX).await),
            Err(reply) => return Some(reply),
        }
        self.admit_writer(session, admission.host()).await;
        self.deliver(ReplicaEvent::SessionAlive(session));
        self.may_grant().then(|| self.leases.update(|table| Some(self.roster.get()?.grant(now(), table, session, terms()))))?
    }

    /// A session gives up the grant with this id, or else ends. The next primary would wait for it if its record stayed.
    pub(crate) async fn release_session(&self, session: u64, id: Option<u64>) {
        let _ = self.roster.loaded().await;
        let serial = self.roster.get().map(|mut roster| {
            self.leases.release(|table| roster.release(now(), table, session, id));
            roster.queue.last()
        });
        if let Some(serial) = serial {
            let _ = self.roster.committed(serial, 5 * MARGIN).await;
        }
    }
}
