//! Brings a group to rest for a snapshot. The coordinator takes all groups through each [`Stage`] before the next.
//!
//! So there is a moment at which all are held, no mount has a deferred change, and no operation on several groups is half done. No gate is
//! closed then, so each bucket is in exactly one group, whatever moves before or afterwards. Mounts keep all leases and caches.

use super::job::Job;
use super::{Change, markers};
use crate::brick::BrickServer;
use brickraft_driver::mutation::SnapshotMutation;
use brickraft_driver::{now, task};
use brickraft_vocabulary::fop::{Fop, Gfid};
use brickraft_vocabulary::gate::Gate;
use brickraft_vocabulary::intent::{parse_intent_name, primary_of};
use brickraft_vocabulary::leases::{DELIVERY, MARGIN};
use brickraft_vocabulary::snapshot::{Cut, Marker, MarkerState};
use serde::{Deserialize, Serialize};
use std::error::Error;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The error is for the operator.
pub(super) type Outcome<T = ()> = Result<T, Box<dyn Error>>;

const EXPIRED: &str = "another group or server was too slow";

/// Each includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Stage {
    /// Mounts deliver their deferred changes, and write through. A rebalance opens its gate, and waits before it closes another.
    Flush,
    /// New operations on several groups wait, and those under way end.
    Settle,
    /// All changes wait, and those under way end.
    Hold,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Barrier {
    pub id: u64,
    stage: Stage,
    /// When it ends by itself. `None` while its markers are in flight: nothing else may end it then.
    expires: Option<Instant>,
}

/// The first stage in which an operation may not begin. Changes wait for the hold in `preserve`.
fn barred_from(fop: &Fop) -> Option<Stage> {
    match fop {
        Fop::Symlink { parent: Gfid::INTENTS, gfid, .. } => (*gfid == primary_of(*gfid)).then_some(Stage::Settle),
        Fop::Symlink { parent: Gfid::FAR, target, .. } => {
            std::str::from_utf8(target).ok()?.parse::<Gate>().ok()?.closed.first().map(|_| Stage::Flush)
        }
        _ => None,
    }
}

impl BrickServer {
    pub(crate) fn barrier(&self) -> Option<Barrier> {
        *self.snapshots.barrier.borrow()
    }

    fn set_barrier(&self, barrier: Option<Barrier>) {
        self.snapshots.is_held.send_replace(barrier.is_some_and(|barrier| barrier.stage == Stage::Hold));
        self.snapshots.barrier.send_replace(barrier);
    }

    async fn wait_until_below(&self, stage: Stage) {
        let is_below = |barrier: &Option<Barrier>| barrier.is_none_or(|barrier| barrier.stage < stage);
        let _ = Box::pin(self.snapshots.barrier.subscribe().wait_for(is_below)).await;
    }

    /// Delays a request that begins what the barrier waits for.
    pub(crate) async fn pass_barrier(&self, first: Option<Change<'_>>) {
        if let Some(stage) = self.barrier().and(first).and_then(|(fop, _)| barred_from(fop)) {
            self.wait_until_below(stage).await;
        }
    }

    /// To be called before a lease is renewed. A mount that has not heard of the barrier must not begin to defer during the hold.
    pub(crate) async fn admit_writer(&self, session: u64, host: &str) {
        if self.barrier().is_some_and(|barrier| self.snapshots.writers.has_flushed(session, barrier.id) != Some(true)) {
            self.wait_until_below(Stage::Hold).await;
        }
        self.snapshots.writers.renewed(session, host);
    }

    pub(super) fn release_barrier(&self, id: u64) {
        if self.barrier().is_some_and(|barrier| barrier.id == id && barrier.expires.is_some()) {
            self.set_barrier(None);
        }
    }

    /// Waits up to `limit` for the group to come to rest. The barrier ends after twice that time, unless it has advanced.
    pub(super) async fn enter_stage(self: &Rc<Self>, id: u64, stage: Stage, limit: Duration) -> Outcome {
        let follows = |old: Barrier| old.expires.is_some() && if old.id == id { old.stage <= stage } else { stage == Stage::Flush };
        self.barrier().map_or(stage == Stage::Flush, follows).then_some(()).ok_or(EXPIRED)?;
        let (began, limit) = (now(), limit.min(DELIVERY));
        let (barrier, server) = (Barrier { id, stage, expires: Some(began + 2 * limit) }, Rc::downgrade(self));
        self.set_barrier(Some(barrier));
        task::spawn(async move {
            task::sleep(2 * limit).await;
            server.upgrade().filter(|server| server.barrier() == Some(barrier)).inspect(|server| server.set_barrier(None));
        });
        while self.barrier() == Some(barrier) {
            let is_drained = stage < Stage::Hold || self.snapshot_view(|view| view.is_drained()) == Some(true);
            let outcome = if is_drained { self.check_rest(barrier).await } else { Err("writes under way do not end".into()) };
            // Nothing changes any more in a group that is held and drained.
            if outcome.is_ok() || (is_drained && stage == Stage::Hold) || now() >= began + limit {
                return outcome;
            }
            task::sleep(MARGIN / 100 + (now() - began) / 16).await;
        }
        Err(EXPIRED.into())
    }

    async fn check_rest(self: &Rc<Self>, Barrier { id, stage, .. }: Barrier) -> Outcome {
        if !self.sessions.borrow().is_established(now()) {
            return Err("it has just become the primary, and waits for its mounts".into());
        }
        if let Some(host) = self.snapshots.writers.awaited(id).filter(|_| !SnapshotMutation::SkipLeaseRecall.is_on()) {
            return Err(format!("a mount on {host} has not delivered its changes").into());
        }
        if stage == Stage::Flush && self.snapshots.saved.borrow().delays_cut() {
            return Err("a large file is being truncated, and its data is still being saved for the last snapshot".into());
        }
        let job = Job::new(self)?;
        if job.view(|view| Ok(view.is_gate_changing() || !view.gate().closed.is_empty()))? {
            return Err("a rebalance is in the middle of a step".into());
        }
        let mut next = (stage > Stage::Flush).then_some(0);
        while let Some(cookie) = next {
            let page;
            (page, next) = job.list(Gfid::INTENTS, cookie).await?;
            for (intent, is_done) in page.iter().filter_map(|entry| parse_intent_name(&entry.name)) {
                if !is_done && !job.has_left(intent.bucket())? {
                    return Err("a rename or another operation on several groups is not finished".into());
                }
            }
        }
        Ok(())
    }

    /// Adds pending markers under the hold, and ends it.
    pub(super) async fn mark(self: &Rc<Self>, id: u64, new: Vec<(Cut, Marker)>) -> Outcome {
        let job = Job::new(self)?;
        let held = self.barrier().filter(|held| (held.id, held.stage) == (id, Stage::Hold) && held.expires.is_some()).ok_or(EXPIRED)?;
        let highest = job.markers(|markers| markers.iter().next_back().map(|(cut, ..)| cut))?.unwrap_or_default();
        if let Some((cut, _)) = new.iter().find(|(cut, _)| *cut <= highest || *cut >= Cut::LIVE) {
            return Err(format!("snapshot number {} cannot follow number {}", cut.0, highest.0).into());
        }
        self.set_barrier(Some(Barrier { expires: None, ..held }));
        // The task outlives a caller that gives up.
        let add = task::spawn(async move {
            let added = markers::add(&job, &new, MarkerState::Pending).await;
            job.server.set_barrier(None);
            added
        });
        Ok(add.await.map_err(|_| "the server is stopping")??)
    }
}
