//! Carries the primaries' usage reports to the leader's ledger, and reads the ledger for people.

use super::ledger::Ledger;
use crate::node::bricks::Bricks;
use crate::node::context::Subject;
use crate::node::context::{Context, Progress, Worker, exists};
use crate::protocol::{ANSWER_TIMEOUT, Ask};
use crate::quota::{Gauge, Limit, NearLimit, Quota};
use crate::records::{VolumeRecord, VolumeStatus};
use anyhow::{Context as _, Result, ensure};
use brickraft_brick::replica::BrickId;
use brickraft_driver::{now, task};
use brickraft_engine::types::Term;
use brickraft_vocabulary::project::{Phase, Project, ProjectId};
use brickraft_vocabulary::quota::{GRANT_TERM, Grant, Report};
use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

/// Directories of one volume that `status` and the metrics name.
const NAMED_MAX: usize = 100;
/// Follows a path that the directory no longer has.
pub const RENAMED: &str = " (renamed)";

/// Reports for one brick whenever it is a primary.
pub struct Reporter {
    pub cx: Rc<Context>,
    pub bricks: Rc<Bricks>,
    pub ledgers: Rc<Ledgers>,
    pub brick: BrickId,
    /// The term whose leader has all reports so far.
    pub synced: Option<Term>,
}

impl Worker for Reporter {
    const NAME: &'static str = "quota-reports";
    /// The pause after a report that failed, and while the brick is closed.
    const INTERVAL: Duration = Duration::from_millis(100);

    fn subject(&self) -> Subject {
        Subject::Brick(self.brick)
    }

    async fn work(&mut self) -> Result<Progress> {
        let (cx, brick, term) = (&self.cx, self.brick, self.cx.cluster.member().last_status().term);
        let is_full = self.synced.take() != Some(term);
        let Some(report) = self.bricks.run(brick, async move |server| server.usage_report(is_full).await).await else {
            return Ok(Progress::Idle);
        };
        if let Some(report) = report {
            let send = async {
                match cx.last_remote_leader().await? {
                    Some(leader) => cx.ask_node(&cx.cluster.view(), leader, Ask::UsageReport { brick, report }, ANSWER_TIMEOUT).await,
                    None => self.ledgers.take_report(cx, brick, &report),
                }
            };
            let grants = task::timeout(GRANT_TERM, send).await??;
            self.bricks.run(brick, async move |server| server.grant(&grants)).await.context("the brick has stopped")?;
        }
        self.synced = Some(term);
        Ok(Progress::Busy)
    }
}

/// The leader's ledgers, by volume ID.
#[derive(Default)]
pub struct Ledgers(RefCell<BTreeMap<String, Ledger>>);

impl Ledgers {
    /// Drops those of deleted volumes, and all when this server no longer leads.
    pub fn expire(&self, cx: &Context) {
        self.0.borrow_mut().retain(|id, _| cx.cluster.is_leader() && cx.cluster.view().volumes.values().any(|volume| volume.id == *id));
    }

    fn with_ledger<T>(&self, cx: &Context, volume: &VolumeRecord, work: impl FnOnce(&mut Ledger) -> T) -> T {
        let (term, mut ledgers) = (cx.cluster.member().last_status().term.0, self.0.borrow_mut());
        ledgers.retain(|_, ledger| ledger.term == term);
        let ledger = ledgers.entry(volume.id.clone()).or_insert_with(|| Ledger::new(term, now()));
        ledger.set_groups(&volume.group_numbers().collect::<Vec<_>>());
        work(ledger)
    }

    pub fn take_report(&self, cx: &Context, brick: BrickId, report: &Report) -> Result<Vec<Grant>> {
        let view = cx.cluster.view();
        let record = view.bricks.get(&brick).context("unknown brick")?;
        ensure!(view.group(&record.volume, record.group).is_some_and(|group| group.primary == brick), "the brick is not a primary");
        self.with_ledger(cx, exists(&view, &record.volume)?, |ledger| ledger.report(now(), record.group, report))
            .context("a full report is needed")
    }

    /// The quotas of the `wanted` projects or of all, by path.
    pub fn quotas(&self, cx: &Context, volume: &VolumeRecord, wanted: Option<&BTreeSet<ProjectId>>) -> Vec<Quota> {
        let (usage, is_complete) = self
            .with_ledger(cx, volume, |ledger| (wanted.map_or_else(|| ledger.usage(), |ids| ledger.usage_of(ids)), ledger.is_complete()));
        let (projects, default) = (cx.cluster.view().projects_of(&volume.id), volume.options().soft_limit());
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
                path: if project.is_displaced { project.path.clone() + RENAMED } else { project.path.clone() },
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
    pub fn near_limits(&self, cx: &Context) -> Vec<NearLimit> {
        let near = |volume: &VolumeRecord| {
            let mut fullest = self.quotas(cx, volume, None);
            fullest.retain(|quota| quota.bytes.iter().chain(&quota.objects).any(|gauge| gauge.is_near()));
            fullest.sort_by_cached_key(|quota| Reverse(quota.percent()));
            let count = fullest.len() as u64;
            fullest.truncate(NAMED_MAX);
            NearLimit { volume: volume.name.clone(), count, fullest }
        };
        let is_reported =
            |volume: &&VolumeRecord| volume.status == VolumeStatus::Started && volume.options().has_quotas() && cx.cluster.is_leader();
        cx.cluster.view().volumes.values().filter(is_reported).map(near).collect()
    }
}
