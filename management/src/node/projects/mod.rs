//! Manages [projects](brickraft_vocabulary::project): the directories with a quota, and those to which clients are confined.
//!
//! The store's leader changes their records (`records`, `commands`), labels their objects (`labelling`, `worker`) and shares out their
//! quotas (`ledger`). Each server sends it the usage of its primaries (`reports`), and decides what its clients may reach (`confinement`).

mod commands;
mod confinement;
mod labelling;
mod ledger;
mod records;
mod reports;
mod worker;

pub(super) use confinement::Directories;

use super::admin::{Admin, value};
use crate::protocol::{ANSWER_TIMEOUT, Ask};
use crate::records::ClusterView;
use anyhow::{Context, Result, bail};
use brickraft_driver::task::{self, Guard};
use serde_json::Value;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Weak;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Between two looks for work while no record changes.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long a request waits for an election.
const ELECTION_WAIT: Duration = Duration::from_secs(5);

/// What the leader keeps in memory. The maps are by volume id.
#[derive(Default)]
pub(super) struct Leader {
    ledgers: RefCell<BTreeMap<String, ledger::Ledger>>,
    workers: worker::Workers,
    /// The number of the last `volume check` for which the labels were verified.
    checked: RefCell<BTreeMap<String, u64>>,
    /// Held from the reading of records until the view shows their change.
    editing: tokio::sync::Mutex<()>,
}

/// Runs for as long as the server.
pub(super) async fn run(admin: Weak<Admin>, mut changes: watch::Receiver<Arc<ClusterView>>) {
    let (mut reporters, mut jobs) = (BTreeMap::new(), BTreeMap::new());
    while let Some(admin) = admin.upgrade() {
        let view = changes.borrow_and_update().clone();
        let reports = |brick: &u64| view.bricks.get(brick).is_some_and(|record| view.project_config(&record.volume).is_some());
        let bricks = admin.bricks.all().iter().map(|brick| brick.id).filter(reports).collect();
        keep_running(&mut reporters, bricks, usize::MAX, |brick| reports::run(admin.clone(), brick));
        let due = if admin.leads() { labelling::due(&admin, &view) } else { Vec::new() };
        keep_running(&mut jobs, due, labelling::JOBS_MAX, |job| labelling::run(admin.clone(), job));
        admin.projects.workers.expire();
        admin.projects.ledgers.borrow_mut().retain(|id, _| admin.leads() && view.volumes.values().any(|volume| volume.id == *id));
        if admin.bricks.is_stopping() {
            return;
        }
        drop((admin, view));
        if let Ok(Err(_)) = task::timeout(INTERVAL, changes.changed()).await {
            return;
        }
    }
}

/// Keeps a task running for up to `tasks_max` of the `wanted` keys, and ends the other tasks.
fn keep_running<K: Ord + Clone, F: Future<Output = ()> + 'static>(
    tasks: &mut BTreeMap<K, Guard>,
    wanted: Vec<K>,
    tasks_max: usize,
    start: impl Fn(K) -> F,
) {
    tasks.retain(|key, _| wanted.contains(key));
    for key in wanted {
        if tasks.len() < tasks_max {
            tasks.entry(key).or_insert_with_key(|key| task::spawn(start(key.clone())).guard());
        }
    }
}

impl Admin {
    fn leads(&self) -> bool {
        self.cluster.member().last_status().is_leader()
    }

    /// Answers a request for the leader, or passes it on.
    pub(super) async fn ask_leader(&self, ask: Ask) -> Result<Value> {
        let elected = async {
            loop {
                match self.cluster.member().last_status().leader {
                    Some(leader) => return leader,
                    None => task::sleep(INTERVAL / 10).await,
                }
            }
        };
        let leader = task::timeout(ELECTION_WAIT, elected).await.ok().context("the cluster has no leader; see `brickraft peer status`")?;
        match ask {
            _ if leader != self.node => self.ask_node(&self.cluster.view(), leader, ask, ANSWER_TIMEOUT).await,
            Ask::VolumeQuota { name, command } => value(Box::pin(self.volume_quota(&name, command)).await?),
            Ask::ProjectPrepare { volume, path } => value(Box::pin(self.prepare_confinement(&volume, &path)).await?),
            Ask::UsageReport { brick, report } => value(self.take_report(brick, &report)?),
            _ => bail!("not a request for the leader"),
        }
    }
}
