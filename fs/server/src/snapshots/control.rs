//! What the coordinator of a volume's snapshots asks of a primary.

use super::barrier::{Outcome, Stage};
use super::job::Job;
use super::{except, markers};
use crate::brick::{BrickServer, Sink};
use crate::compound::core_request;
use brickraft_brick::replica::{ReplicaError, ReplicaEvent};
use brickraft_driver::mutation::SnapshotMutation;
use brickraft_driver::task;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::internal::envelope::Position;
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::snapshot::{Cut, Marker, MarkerState};
use brickraft_vocabulary::volume::Through;
use brickraft_vocabulary::wire::LEASE;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::rc::Rc;
use std::time::Duration;

/// A call of [`BrickServer::control_snapshots`]. `barrier` is a random number for one attempt.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum SnapshotCall {
    /// Reports the markers' states, and the content of these.
    List(Vec<Cut>),
    /// Begins a stage, and waits up to `limit` until it is reached. It ends by itself after twice as long.
    Enter { barrier: u64, stage: Stage, limit: Duration },
    /// Adds pending markers, and ends the hold.
    Mark { barrier: u64, markers: Vec<(Cut, Marker)> },
    /// Ends the barrier.
    Release { barrier: u64 },
    /// Adds the markers of ready snapshots to a new group.
    Copy(Vec<(Cut, Marker)>),
    /// Marks snapshots as ready.
    Publish(Vec<Cut>),
    /// Marks snapshots as deleted, also those that the group has not heard of: a bucket may bring their versions.
    Delete(Vec<Cut>),
    /// Removes the markers of deleted snapshots.
    Forget(Vec<Cut>),
    /// Makes all earlier changes durable.
    Sync,
    /// Reports the space that only snapshots have. Servers before 0.5.0 refuse it.
    Space,
}

/// The answer to a [`SnapshotCall`]. `Space` fills its own list, and `List` the others.
#[derive(Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SnapshotReport {
    /// It changes when the primary restarts.
    pub primary: (u64, u64),
    /// The cuts in each [`MarkerState`], sorted.
    pub cuts: [Vec<Cut>; 3],
    /// The deleted snapshots of which the group may still have versions.
    pub untrimmed: Vec<Cut>,
    /// The markers that were asked for.
    pub markers: Vec<(Cut, Marker)>,
    /// See [`brickraft_brick::replica::SnapshotView::unknown_labels`].
    #[serde(default)]
    pub unknown_labels: Vec<ProjectId>,
    /// The snapshots that mounts have [pinned](brickraft_vocabulary::snapshot::query::Query::Pin) here, sorted.
    #[serde(default)]
    pub pinned: Vec<Cut>,
    /// The bytes that are charged to each [`ProjectId::snapshots`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub space: Vec<(ProjectId, u64)>,
}

impl SnapshotReport {
    /// The state of one marker.
    #[must_use]
    pub fn state(&self, cut: Cut) -> Option<MarkerState> {
        (0..).zip(&self.cuts).find(|(_, cuts)| cuts.binary_search(&cut).is_ok()).map(|(state, _)| MarkerState::of(state))
    }
}

impl BrickServer {
    /// Executes a call if this brick is the primary in `epoch`.
    ///
    /// # Errors
    /// The reason, for the operator. Part of the call may have taken effect.
    pub async fn control_snapshots(self: &Rc<Self>, epoch: u64, call: SnapshotCall) -> Result<SnapshotReport, String> {
        self.control_snapshots_with_errno(epoch, call).await.map_err(|(why, _)| why)
    }

    /// The same, with the file system's error if that is the reason.
    #[doc(hidden)]
    pub async fn control_snapshots_with_errno(
        self: &Rc<Self>,
        epoch: u64,
        call: SnapshotCall,
    ) -> Result<SnapshotReport, (String, Option<Errno>)> {
        Box::pin(self.control(epoch, call)).await.map_err(|e| match e.downcast_ref() {
            Some(ReplicaError::Busy) => ("it is starting, healing or failing over".to_owned(), None),
            Some(ReplicaError::Errno(errno)) => (e.to_string(), Some(*errno)),
            _ => (e.to_string(), e.downcast_ref().copied()),
        })
    }

    fn job_in(self: &Rc<Self>, epoch: u64) -> Result<Job, ReplicaError> {
        Job::new(self).ok().filter(|job| job.view(|view| Ok(view.epoch())) == Ok(epoch)).ok_or(ReplicaError::Busy)
    }

    async fn control(self: &Rc<Self>, epoch: u64, call: SnapshotCall) -> Outcome<SnapshotReport> {
        let job = self.job_in(epoch);
        let mut report = SnapshotReport { primary: job.as_ref().map_or((0, 0), |job| job.tenure.primary), ..SnapshotReport::default() };
        if let (SnapshotCall::List(_), Ok(job)) = (&call, &job) {
            report.unknown_labels = job.view(|view| Ok(view.unknown_labels()))?;
            report.pinned = self.snapshots.pins.current();
        }
        match (call, job) {
            (SnapshotCall::Release { barrier }, _) => self.release_barrier(barrier),
            (_, Err(e)) => return Err(e.into()),
            (SnapshotCall::Enter { barrier, stage, limit }, _) => self.enter_stage(barrier, stage, limit).await?,
            (SnapshotCall::Mark { barrier, markers }, _) => self.mark(barrier, markers).await?,
            (SnapshotCall::List(wanted), Ok(job)) => job.markers(|markers| {
                let (tenure, trimmed) = &*self.snapshots.trimmed.borrow();
                for (cut, state, marker) in markers.iter() {
                    report.cuts[state as usize].push(cut);
                    report
                        .untrimmed
                        .extend((state == MarkerState::Deleted && (*tenure != job.tenure || !trimmed.contains(&cut))).then_some(cut));
                    report.markers.extend(wanted.contains(&cut).then(|| (cut, marker.clone())));
                }
            })?,
            (SnapshotCall::Copy(all), Ok(job)) => {
                markers::confirm_missing(&job, &all).await?;
                let added = markers::add(&job, &all, MarkerState::Ready).await;
                // The cache notices only a new highest cut.
                self.snapshots.saved.take();
                added?;
            }
            (SnapshotCall::Publish(cuts), Ok(job)) => _ = markers::advance(&job, &cuts, MarkerState::Ready).await?,
            (SnapshotCall::Delete(cuts), Ok(job)) => {
                let unknown = markers::advance(&job, &cuts, MarkerState::Deleted).await?;
                let blank: Vec<_> = unknown.into_iter().map(|cut| (cut, Marker::default())).collect();
                // A full disk must not keep other snapshots from being deleted. The coordinator sees what is missing, and tries again.
                except(Errno::ENOSPC, markers::add(&job, &blank, MarkerState::Deleted).await)?;
            }
            (SnapshotCall::Forget(cuts), Ok(job)) => markers::forget(&job, &cuts.into_iter().collect()).await?,
            (SnapshotCall::Space, Ok(job)) => {
                let (usage, _) = job.view(|view| Ok(view.space()))?;
                report.space = usage.into_iter().map(|(id, usage)| (id, usage.bytes.max(0).unsigned_abs())).collect();
            }
            (SnapshotCall::Sync, _) if SnapshotMutation::SkipSnapshotSync.is_on() => {}
            (SnapshotCall::Sync, _) => self.sync_all(epoch).await?,
        }
        Ok(report)
    }

    /// Unlike a job's request, this one survives the moves of buckets, which may follow each other faster than a disk syncs.
    async fn sync_all(self: &Rc<Self>, epoch: u64) -> Result<(), ReplicaError> {
        let (sink, mut responses) = tokio::sync::mpsc::unbounded_channel();
        let (route, sync) = (self.route(Sink::Local(sink)), Fop::Fsync { gfid: Gfid::FAR, data_only: true });
        let position = Position { epoch, ..Position::default() };
        self.deliver(ReplicaEvent::Client(core_request(position, (route.conn, 0), 0, Through::default(), sync, Bytes::new())));
        loop {
            if let Ok(Some(response)) = task::timeout(LEASE, responses.recv()).await {
                return response.result.map(drop);
            }
            self.job_in(epoch)?;
        }
    }
}
