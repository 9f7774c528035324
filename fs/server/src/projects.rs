//! The waiting that [projects](brickraft_vocabulary::project) need: for labels on a cold disk, for grants, and between the steps of a count.
//!
//! A request waits for its grant before the core sees it. A refusal by the core could let later deferred operations overtake it.

use crate::admission::Admission;
use crate::brick::BrickServer;
use crate::prefetch::wait;
use brickraft_brick::replica::{CountStep, Growth, ReplicaError, named_objects};
use brickraft_driver::task::{self, Guard};
use brickraft_vocabulary::fop::{Fop, Gfid};
use brickraft_vocabulary::project::ProjectConfig;
use brickraft_vocabulary::quota::{GRANT_TERM, Grant, REFRESH, Report, growth};
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::wire::LEASE;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};
use std::time::Duration;
use tokio::sync::Notify;

/// Between two reports, unless a request waits.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// After this long a request goes on, and is judged by the usage that is known.
const GRANT_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after an answer that was not enough.
const GRANT_RETRY: Duration = Duration::from_millis(20);

/// An operation, its payload, and whether it was deferred.
type Operation<'a> = (&'a Fop, &'a [u8], bool);

/// The operations of a compound request.
pub(crate) fn operations<'a>(steps: &'a [Step], mut payload: &'a [u8]) -> impl Iterator<Item = Operation<'a>> {
    steps.iter().filter_map(move |step| Some((step.fop()?, payload.split_off(..step.bytes())?, step.is_late())))
}

#[derive(Default)]
pub(crate) struct ProjectState {
    has_projects: Cell<bool>,
    /// Counts at full speed if the volume has projects, quotas or snapshots.
    counter: RefCell<Option<Guard>>,
    report_due: Notify,
    granted: Notify,
    /// The number of the last report, and of the last one that was answered or needed no answer.
    reported: Cell<u64>,
    answered: Cell<u64>,
}

impl ProjectState {
    fn note_answer(&self) {
        self.answered.set(self.reported.get());
        self.granted.notify_waiters();
    }

    /// Waits until the leader knows the present usage, and has renewed the grants.
    async fn refresh(&self) {
        let last = self.reported.get();
        self.report_due.notify_one();
        while self.answered.get() <= last {
            self.granted.notified().await;
        }
    }
}

impl BrickServer {
    /// Takes the volume's projects; `None`: it has neither projects nor quotas. Call it before [`BrickServer::set_config`].
    pub fn set_projects(self: &Rc<Self>, config: Option<ProjectConfig>) {
        if self.projects.has_projects.replace(config.is_some()) != config.is_some() || self.projects.counter.borrow().is_none() {
            self.projects.counter.replace(Some(task::spawn(count(Rc::downgrade(self))).guard()));
        }
        self.core(|core| core.configure(config));
    }

    pub(crate) fn has_projects(&self) -> bool {
        self.projects.has_projects.get()
    }

    /// Waits until a report for the leader is due; `None` if there is nothing to report then.
    pub async fn usage_report(&self, is_full: bool) -> Option<Report> {
        let _ = task::timeout(REPORT_INTERVAL, self.projects.report_due.notified()).await;
        self.projects.reported.set(self.projects.reported.get() + 1);
        let report = self.core(|core| core.report(is_full)).flatten();
        if report.is_none() {
            self.projects.note_answer();
        }
        report
    }

    /// Takes the leader's answer to the last report.
    pub fn grant(&self, grants: &[Grant]) {
        self.core(|core| core.grant(grants));
        self.projects.note_answer();
    }

    /// Waits until the labels for `operations` are cached, and their quotas are decided.
    pub(crate) async fn prepare_projects(&self, admission: &Admission, session: u64, operations: impl Iterator<Item = Operation<'_>>) {
        if !self.has_projects() || admission.is_applier() {
            return;
        }
        let (is_confined, mut loads, mut growing) = (admission.scope().is_some(), Vec::new(), Vec::new());
        // Objects that this request creates are not on the disk, and their parents' projects pay for them.
        let (mut seen, mut new, mut checked) = (BTreeSet::new(), BTreeMap::new(), BTreeSet::new());
        for (fop, payload, is_deferred) in operations {
            // It asks for no grant, which would take a share from the groups that write.
            if matches!(fop, Fop::Project { .. }) && payload == REFRESH {
                let _ = Box::pin(task::timeout(GRANT_TERM, self.projects.refresh())).await;
                continue;
            }
            let payer = growth(fop, 0).map(|(payer, _)| payer);
            let origin = payer.and_then(|payer| new.get(&payer).copied());
            new.extend(fop.creates().map(|(parent, gfid)| (gfid, origin.unwrap_or((parent, payload)))));
            // A batch of new files needs the same two decisions for each: one on objects and one on bytes.
            let dir = origin.map(|(dir, _)| dir).or(fop.creates().map(|(dir, _)| dir)).filter(|dir| is_deferred && !dir.is_per_group());
            let is_first = dir.is_none_or(|dir| checked.insert((dir, fop.creates().is_some())));
            let grows = (payer.is_some() && is_first) || matches!(fop, Fop::Project { .. });
            growing.extend(grows.then_some(Growth { fop, payload, is_deferred, origin }));
            let unseen = named_objects(fop).filter(|gfid| (grows || is_confined) && !new.contains_key(gfid) && seen.insert(*gfid));
            loads.extend(unseen.filter_map(|gfid| self.start_prefetch(&Fop::GetAttr { gfid })));
        }
        wait(loads).await;
        let lacks = |operation: &Growth<'_>| self.core(|core| core.lacks_grant(session, operation));
        let mut must_wait = || {
            growing.retain(|operation| lacks(operation) == Some(true));
            !growing.is_empty()
        };
        let granted = async {
            while must_wait() {
                self.projects.report_due.notify_one();
                let _ = task::timeout(REPORT_INTERVAL, self.projects.granted.notified()).await;
                if must_wait() {
                    task::sleep(GRANT_RETRY).await;
                }
            }
        };
        let _ = Box::pin(task::timeout(GRANT_TIMEOUT, granted)).await;
    }

    /// Refuses an operation that reaches outside the connection's directories. The core must get it without a wait in between.
    pub(crate) fn check_boundary(&self, admission: &Admission, fop: &Fop, payload: &[u8]) -> Result<(), ReplicaError> {
        self.check_frozen(admission, fop)?;
        let Some(scope) = admission.scope() else { return Ok(()) };
        self.core(|core| core.check_boundary(&scope, fop, payload)).unwrap_or(Err(ReplicaError::Busy))
    }

    /// Whether an object lies within the connection's directories.
    pub(crate) fn may_see(&self, admission: &Admission, gfid: Gfid) -> bool {
        admission.scope().is_none_or(|scope| self.core(|core| core.is_within(&scope, gfid)) == Some(true))
    }
}

async fn count(server: Weak<BrickServer>) {
    let mut step = CountStep::Idle;
    while let Some(server) = server.upgrade() {
        step = server.core(|core| core.count_step(matches!(step, CountStep::Prefetch(_)))).unwrap_or(CountStep::Idle);
        let load = if let CountStep::Prefetch(ticket) = step { server.watch_prefetch(ticket) } else { None };
        let pause = if server.has_projects() { REPORT_INTERVAL } else { LEASE };
        drop(server);
        match step {
            CountStep::Continue => task::yield_now().await,
            CountStep::Prefetch(_) => wait(load).await,
            CountStep::Idle => task::sleep(pause).await,
        }
    }
}
