//! Manages [projects](brickraft_vocabulary::project): the directories with a quota, and those to which clients are confined.
//!
//! The store's leader changes their records (`records`), labels their objects (`labelling`, `sessions`) and shares out their
//! quotas (`ledger`). Each server sends it the usage of its primaries (`reports`). Removed quotas are kept for restores (`former_quotas`).

pub mod former_quotas;
pub mod labelling;
mod ledger;
pub mod records;
pub mod reports;
mod sessions;

use crate::node::bricks::Bricks;
use crate::node::context::Context;
use crate::node::context::{Progress, Worker};
use anyhow::Result;
use brickraft_brick::replica::BrickId;
use brickraft_driver::task::{self, Guard};
use labelling::{Job, Labeller};
use reports::{Ledgers, Reporter};
use sessions::JOBS_MAX;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// Keeps a task running for each brick that reports usage and, at the leader, for each labelling job.
pub struct ProjectSupervisor {
    labeller: Rc<Labeller>,
    bricks: Rc<Bricks>,
    ledgers: Rc<Ledgers>,
    reporters: BTreeMap<BrickId, Guard>,
    jobs: BTreeMap<(Job, String), Guard>,
}

impl ProjectSupervisor {
    pub fn new(labeller: Rc<Labeller>, bricks: Rc<Bricks>, ledgers: Rc<Ledgers>) -> Self {
        Self { labeller, bricks, ledgers, reporters: BTreeMap::new(), jobs: BTreeMap::new() }
    }
}

impl Worker for ProjectSupervisor {
    const NAME: &'static str = "quota-supervisor";
    /// Between two checks for work while no record changes.
    const INTERVAL: Duration = Duration::from_millis(500);

    async fn work(&mut self) -> Result<Progress> {
        let Labeller { cx, records, .. } = &*self.labeller;
        let view = cx.cluster.view();
        let reports = |brick: &u64| view.bricks.get(brick).is_some_and(|record| view.project_config(&record.volume).is_some());
        let bricks = self.bricks.all().iter().map(|brick| brick.id).filter(reports).collect();
        let reporter = |brick| Reporter { cx: cx.clone(), bricks: self.bricks.clone(), ledgers: self.ledgers.clone(), brick, synced: None };
        keep_running(cx, &mut self.reporters, bricks, usize::MAX, reporter);
        let due = if cx.cluster.is_leader() { labelling::due(&self.labeller, &view) } else { Vec::new() };
        keep_running(cx, &mut self.jobs, due, JOBS_MAX, |(job, volume_id)| self.labeller.clone().worker(job, volume_id));
        records.sessions.expire();
        self.ledgers.expire(cx);
        Ok(if self.bricks.is_stopping() { Progress::Done } else { Progress::Idle })
    }
}

/// Keeps a task running for up to `limit` of the `wanted` keys, and ends the other tasks.
pub fn keep_running<K: Ord + Clone, W: Worker + 'static>(
    cx: &Context,
    tasks: &mut BTreeMap<K, Guard>,
    wanted: Vec<K>,
    limit: usize,
    start: impl Fn(K) -> W,
) {
    tasks.retain(|key, _| wanted.contains(key));
    for key in wanted {
        if tasks.len() < limit {
            tasks.entry(key).or_insert_with_key(|key| task::spawn(start(key.clone()).run(cx.cluster.services())).guard());
        }
    }
}
