//! The reports that the page draws, made once for all viewers.

use super::surveyor::Surveyor;
use crate::node::figures::Recorder;
use crate::node::survey::clock_s;
use crate::survey::{History, Survey};
use brickraft_engine::types::NodeId;
use brickraft_management::internal::jobs::JobStatus;
use brickraft_management::internal::status::Verdict;
use brickraft_management::snapshot_report::SnapshotReport;
use brickraft_net::etcd::web::Report;
use bytes::Bytes;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

/// How long reports are good, from when they were ready: who has waited for a slow survey starts no other.
const FRESH: Duration = Duration::from_secs(1);

#[derive(Serialize)]
struct ClusterReport {
    verdict: Verdict,
    /// `None`: nobody told the facts.
    cluster: Option<Survey>,
    snapshots: Option<SnapshotReport>,
    jobs: Vec<JobStatus>,
    /// False for a server that was started as `etcd`.
    has_bricks: bool,
}

/// Times are in seconds since 1970.
#[derive(Serialize)]
struct LoadReport {
    /// The end of this server's first step.
    since: u64,
    /// The end of the last step that all servers have written down.
    until: u64,
    step_s: u64,
    /// Of this server's clients.
    store: History,
    /// Of the whole cluster; `None` without bricks.
    volumes: Option<History>,
}

/// Both, in JSON.
struct Reports {
    ready: Instant,
    cluster: Bytes,
    load: Bytes,
}

pub(super) struct Reporter {
    surveyor: Surveyor,
    started: u64,
    store: Recorder,
    /// What each server has told: its share stays in the plots when it dies.
    volumes: BTreeMap<NodeId, History>,
}

impl Reporter {
    pub(super) fn new(surveyor: Surveyor, store: Recorder) -> Self {
        Self { surveyor, started: clock_s(), store, volumes: BTreeMap::new() }
    }

    /// Answers until no port is left to ask.
    pub(super) async fn run(mut self, mut questions: mpsc::Receiver<(Report, oneshot::Sender<Bytes>)>) {
        let mut kept: Option<Reports> = None;
        while let Some((report, to)) = questions.recv().await {
            let reports = match kept {
                Some(reports) if reports.ready.elapsed() < FRESH => reports,
                _ => self.make().await,
            };
            let _ = to.send(match report {
                Report::Cluster => reports.cluster.clone(),
                Report::Load => reports.load.clone(),
            });
            kept = Some(reports);
        }
    }

    async fn make(&mut self) -> Reports {
        // Others have a second to write a step down.
        let until = History::step(clock_s().saturating_sub(1));
        let (verdict, mut status) = self.surveyor.survey().await;
        let jobs = status.as_mut().and_then(|status| status.jobs.take()).unwrap_or_default();
        let (mut cluster, snapshots) = status.map(|status| (status.survey, status.snapshots)).unzip();
        for (server, told) in cluster.as_mut().map(Survey::take_loads).unwrap_or_default() {
            self.volumes.entry(server).or_default().update(told);
        }
        self.volumes.retain(|_, history| {
            history.trim(until);
            !history.is_empty()
        });
        let has_bricks = matches!(self.surveyor, Surveyor::Bricks(_));
        let load = LoadReport {
            since: History::step(self.started) + History::STEP_S,
            until,
            step_s: History::STEP_S,
            store: self.store.history(),
            volumes: has_bricks.then(|| History::sum(self.volumes.values())),
        };
        Reports {
            cluster: json(&ClusterReport { verdict, cluster, snapshots, jobs, has_bricks }),
            load: json(&load),
            ready: Instant::now(),
        }
    }
}

/// A path that is no UTF-8 cannot be written.
fn json(report: &impl Serialize) -> Bytes {
    serde_json::to_string(report).unwrap_or_else(|e| serde_json::json!({ "error": e.to_string() }).to_string()).into()
}
