//! Carries the primaries' usage reports to the leader's ledger, and reads the ledger for people.

use super::ledger::Ledger;
use crate::node::admin::Admin;
use crate::node::volumes::exists;
use crate::protocol::Ask;
use crate::quota::{Gauge, Limit, NearLimit, Quota};
use crate::records::{VolumeRecord, VolumeStatus};
use anyhow::{Context, Result, ensure};
use brickraft_brick::replica::BrickId;
use brickraft_driver::{now, task};
use brickraft_vocabulary::project::{Phase, Project, ProjectId};
use brickraft_vocabulary::quota::{GRANT_TERM, Grant, Report};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// The pause after a report that failed, and while the brick is closed.
const RETRY: Duration = Duration::from_millis(100);
/// Directories of one volume that `status` and the metrics name.
const NAMED_MAX: usize = 100;

/// Reports for one brick whenever it is a primary.
pub(super) async fn run(admin: Rc<Admin>, brick: BrickId) {
    // The term whose leader has all reports so far.
    let mut synced = None;
    loop {
        let term = admin.cluster.member().last_status().term;
        synced = exchange(&admin, brick, synced != Some(term)).await.map(|()| term);
        if synced.is_none() {
            task::sleep(RETRY).await;
        }
    }
}

async fn exchange(admin: &Admin, brick: BrickId, is_full: bool) -> Option<()> {
    let Some(report) = admin.bricks.get(brick)?.run(async move |server| server.usage_report(is_full).await).await? else { return Some(()) };
    let answer = task::timeout(GRANT_TERM, admin.ask_leader(Ask::UsageReport { brick, report })).await.ok()?;
    let grants: Vec<Grant> = serde_json::from_value(answer.inspect_err(|e| tracing::debug!(%e, "a usage report failed")).ok()?).ok()?;
    admin.bricks.get(brick)?.run(async move |server| server.grant(&grants)).await
}

impl Admin {
    fn with_ledger<T>(&self, volume: &VolumeRecord, work: impl FnOnce(&mut Ledger) -> T) -> T {
        let (term, mut ledgers) = (self.cluster.member().last_status().term.0, self.projects.ledgers.borrow_mut());
        ledgers.retain(|_, ledger| ledger.term == term);
        let ledger = ledgers.entry(volume.id.clone()).or_insert_with(|| Ledger::new(term, now()));
        ledger.set_groups(&volume.group_numbers().collect::<Vec<_>>());
        work(ledger)
    }

    pub(super) fn take_report(&self, brick: BrickId, report: &Report) -> Result<Vec<Grant>> {
        let view = self.cluster.view();
        let record = view.bricks.get(&brick).context("unknown brick")?;
        ensure!(view.group(&record.volume, record.group).is_some_and(|group| group.primary == brick), "the brick is not a primary");
        self.with_ledger(exists(&view, &record.volume)?, |ledger| ledger.report(now(), record.group, report))
            .context("a full report is needed")
    }

    /// The quotas of the `wanted` projects or of all, by path.
    pub(super) fn quotas(&self, volume: &VolumeRecord, wanted: Option<&BTreeSet<ProjectId>>) -> Vec<Quota> {
        let (usage, is_complete) =
            self.with_ledger(volume, |ledger| (wanted.map_or_else(|| ledger.usage(), |ids| ledger.usage_of(ids)), ledger.is_complete()));
        let (projects, default) = (self.cluster.view().projects_of(&volume.id), volume.options().soft_limit());
        let gauge = |limit: Option<Limit>, used: i64| {
            limit.map(|limit| Gauge {
                hard: limit.hard,
                soft_percent: limit.soft_percent.unwrap_or(default),
                used: used.max(0).unsigned_abs(),
            })
        };
        let quota = |(id, project): (ProjectId, &Project)| {
            let used = usage.get(&id).copied().unwrap_or_default();
            Quota {
                id: id.0,
                path: if project.is_displaced { format!("{} (renamed)", project.path) } else { project.path.clone() },
                bytes: gauge(project.bytes, used.bytes),
                objects: gauge(project.objects, used.objects),
                is_counting: !is_complete || project.phase != Phase::Ready,
            }
        };
        let records: Vec<_> = match wanted {
            Some(ids) => ids.iter().filter_map(|id| Some((*id, projects.get(*id)?))).collect(),
            None => projects.iter().collect(),
        };
        let mut quotas: Vec<Quota> = records.into_iter().filter(|(_, project)| project.limits().is_some()).map(quota).collect();
        quotas.sort_by(|a, b| a.path.cmp(&b.path));
        quotas
    }

    /// One entry for each started volume with quotas, if this server leads.
    pub(in crate::node) fn near_limits(&self) -> Vec<NearLimit> {
        let near = |volume: &VolumeRecord| {
            let mut fullest = self.quotas(volume, None);
            fullest.retain(|quota| quota.bytes.iter().chain(&quota.objects).any(|gauge| gauge.is_near()));
            fullest.sort_by_cached_key(|quota| Reverse(quota.percent()));
            let count = fullest.len() as u64;
            fullest.truncate(NAMED_MAX);
            NearLimit { volume: volume.name.clone(), count, fullest }
        };
        let is_reported = |volume: &&VolumeRecord| volume.status == VolumeStatus::Started && volume.options().has_quotas() && self.leads();
        self.cluster.view().volumes.values().filter(is_reported).map(near).collect()
    }
}
