//! Takes all groups of a volume through the [`Stage`]s of a cut.

use super::groups::Groups;
use super::records::to_marker;
use crate::node::context::{claims::check_snapshot, exists};
use crate::snapshot::SnapshotRecord;
use anyhow::{Result, ensure};
use brickraft_driver::{now, since, task};
use brickraft_server::{SnapshotCall, SnapshotReport, Stage};
use brickraft_vocabulary::leases::DELIVERY;
use brickraft_vocabulary::wire::{ALONE, LEASE};
use futures_util::future::join_all;
use std::time::{Duration, Instant};

/// Between two cuts, writers run for this many times as long as the first has disturbed them.
const REST_FACTOR: u32 = 4;
/// How often the time that writers may have to wait doubles after failures.
const DOUBLINGS_MAX: u32 = 3;

/// Paces the cuts of one volume.
#[derive(Default)]
pub struct Barrier {
    rests_until: Option<Instant>,
    failures: u32,
}

impl Barrier {
    /// Waits until the next cut may begin. Returns how long that took, unless it need not wait.
    pub async fn rest(&self) -> Option<Duration> {
        let rest = self.rests_until?.checked_duration_since(now()).filter(|rest| !rest.is_zero())?;
        task::sleep(rest).await;
        Some(rest)
    }

    /// Adds the pending markers of `records` to all groups at one moment, and makes the state of that moment durable.
    pub(super) async fn cut(&mut self, groups: &Groups<'_>, records: &[SnapshotRecord]) -> Result<()> {
        let (barrier, began) = (brickraft_driver::random(), now());
        let flushed = groups.call_all(&SnapshotCall::Enter { barrier, stage: Stage::Flush, limit: DELIVERY / 2 }).await;
        let paused = now();
        let marked = match flushed {
            Ok(reports) => self.mark(groups, barrier, records).await.map(|()| reports),
            failed => failed,
        };
        // A long flush stops nobody, and most of it is a wait for a mount that is gone.
        self.rests_until = Some(now() + REST_FACTOR * ((paused - began).min(LEASE) + since(paused).min(DELIVERY / 4)));
        self.failures = if marked.is_ok() { 0 } else { DOUBLINGS_MAX.min(self.failures + 1) };
        tracing::debug!(volume = groups.volume.name, flush = ?(paused - began), pause = ?since(paused), "a snapshot barrier has ended");
        if marked.is_err() {
            join_all(groups.primaries.iter().map(|primary| groups.call(primary, SnapshotCall::Release { barrier }))).await;
        }
        let processes = |reports: Vec<SnapshotReport>| reports.iter().map(|report| report.primary).collect::<Vec<_>>();
        ensure!(processes(marked?) == processes(groups.call_all(&SnapshotCall::Sync).await?), "a brick has restarted meanwhile; try again");
        Ok(())
    }

    async fn mark(&self, groups: &Groups<'_>, barrier: u64, records: &[SnapshotRecord]) -> Result<()> {
        let limit = LEASE * (1 << self.failures);
        // An operation that one group has waited for may have reached another one after that had answered.
        for _ in 0..groups.primaries.len().min(2) {
            groups.call_all(&SnapshotCall::Enter { barrier, stage: Stage::Settle, limit }).await?;
        }
        groups.call_all(&SnapshotCall::Enter { barrier, stage: Stage::Hold, limit: limit.min(ALONE) }).await?;
        // An applier may have begun since the snapshots were planned. While changes are held, it cannot complete a half-applied tree.
        let view = groups.cx.cluster.view();
        records.iter().try_for_each(|record| check_snapshot(&view, exists(&view, &record.volume)?, record))?;
        groups.call_all(&SnapshotCall::Mark { barrier, markers: records.iter().map(to_marker).collect() }).await.map(drop)
    }
}
