//! The bricks of this server. Each has a thread and a ring of its own, so a disk that hangs holds up neither the other bricks nor the
//! server's lease.
//!
//! | file | runs on | does |
//! |---|---|---|
//! | `mod.rs`, `threads.rs` | the management thread | start and end a thread for each brick that the records place here |
//! | `handle.rs` | the management thread | reaches one brick, and reads what it has published |
//! | `service.rs`, `connections.rs` | the management thread | answer requests about bricks, and hand connections to them |
//! | `heartbeats.rs`, `session_store.rs` | the management thread | extend mounts' sessions, and keep them in the store |
//! | `watchdog.rs` | the management thread | takes a brick out of its group when it hangs or has failed |
//! | `runner.rs`, `scrub.rs` | the brick's thread | open the brick, link it to its group, and scrub it |
//! | `level.rs` | the brick's thread | keeps the brick's format level and the record's equal |

mod ahead;
pub(super) mod connections;
mod environment;
pub(super) mod failover;
mod handle;
mod heartbeats;
mod level;
pub(in crate::node) mod lost_paths;
pub(super) mod meter;
mod profile;
mod runner;
mod scrub;
pub(super) mod service;
mod session_store;
mod threads;
mod watchdog;

pub(super) use handle::{AHEAD, Brick};

use super::context::{Cluster, DiskCalls, Network, Progress, Worker};
use crate::protocol::RunningBrick;
use crate::records::{BrickRecord, ClusterView};
use anyhow::Result;
use brickraft_brick::replica::BrickId;
use brickraft_driver::task::{self, Guard};
use brickraft_engine::types::{NodeId, Time};
use brickraft_net::identity::Pool;
use brickraft_server::{BrickServer, FlowControl};
use environment::{Environment, commit_proposals, commit_raises};
use futures_util::future::join_all;
use handle::{JOBS_MAX, Shared};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use threads::Threads;
use tokio::sync::{mpsc, watch};

/// How long a report waits for a brick's current status, before it uses the last one.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a stop waits for the bricks to leave their groups and close.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Proposals of the bricks that wait for the management thread.
const PROPOSALS_MAX: usize = 1024;

/// All bricks of this server, whether their volumes are started or not.
pub struct Bricks {
    pub(super) cluster: Cluster,
    env: Environment,
    /// Each with its watchdog.
    all: RefCell<BTreeMap<BrickId, (Rc<Brick>, Guard)>>,
    threads: Threads,
    view_digests: heartbeats::ViewDigests,
    started: Instant,
    /// The end of the server's lease.
    lease: Cell<Time>,
    is_stopping: Cell<bool>,
}

impl Bricks {
    /// Runs the bricks that the records place on this server, from now on. `is_forced`: it has `--force-new-cluster`.
    pub(super) fn start(node: NodeId, cluster: Cluster, pool: &Pool, disks: DiskCalls, network: Arc<dyn Network>) -> Rc<Self> {
        let (proposals, proposed) = mpsc::channel(PROPOSALS_MAX);
        task::spawn(commit_proposals(cluster.clone(), proposed));
        let (raises, requested) = mpsc::channel(PROPOSALS_MAX);
        task::spawn(commit_raises(cluster.clone(), requested));
        let (store_calls, calls) = mpsc::channel(PROPOSALS_MAX);
        task::spawn(session_store::serve_calls(cluster.clone(), calls));
        let env = Environment {
            node,
            clock: cluster.member().clock(),
            records: cluster.changes(),
            proposals,
            raises,
            store_calls,
            disks,
            network,
            security: pool.guard.clone(),
            flow_control: Arc::default(),
            hasher: Arc::default(),
            services: cluster.services(),
        };
        let this = Rc::new(Self {
            cluster,
            env,
            all: RefCell::default(),
            threads: Threads::default(),
            view_digests: heartbeats::ViewDigests::default(),
            started: brickraft_driver::now(),
            lease: Cell::new(Time(0)),
            is_stopping: Cell::new(false),
        });
        task::spawn(
            Reconciler { bricks: this.clone(), before: Arc::default() }.run_watching(this.cluster.services(), Some(this.cluster.changes())),
        );
        this
    }

    fn reconcile(self: &Rc<Self>, view: &ClusterView, before: &ClusterView) {
        let is_here = |record: &&BrickRecord| record.node == self.env.node;
        let mut all = self.all.borrow_mut();
        let gone: Vec<BrickId> = all.keys().copied().filter(|id| view.bricks.get(id).filter(is_here).is_none()).collect();
        for id in gone {
            all.remove(&id);
            tracing::info!(brick = format_args!("{id:016x}"), "brick removed");
            if !view.bricks.contains_key(&id) {
                let disks = self.env.disks.disks.clone();
                drop(task::blocking(move || disks.forget(id)));
                if let Some(record) = before.bricks.get(&id).filter(|record| view.volumes.contains_key(&record.volume)) {
                    task::spawn(ahead::name_successors(self.env.disks.clone(), record.clone(), self.cluster.view()));
                }
            }
        }
        for record in view.bricks.values().filter(is_here) {
            if all.contains_key(&record.id) {
                continue;
            }
            // In a group that existed before, another brick may have granted leases until now.
            let quiet_since = if before.group(&record.volume, record.group).is_some() { brickraft_driver::now() } else { self.started };
            match self.start_brick(record, view, quiet_since) {
                Ok(brick) => drop(all.insert(record.id, (brick.clone(), task::spawn(watchdog::run(Rc::downgrade(self), brick)).guard()))),
                Err(e) => tracing::error!(path = %record.path, %e, "cannot start a thread for the brick"),
            }
        }
    }

    fn start_brick(&self, record: &BrickRecord, view: &ClusterView, quiet_since: Instant) -> std::io::Result<Rc<Brick>> {
        let thread = self.threads.assign(Path::new(&record.path))?;
        let (jobs, queue) = mpsc::channel(JOBS_MAX);
        let brick = Rc::new(Brick { id: record.id, shared: Arc::<Shared>::default(), jobs, stalled: watch::Sender::default(), thread });
        self.share_lease(&brick, view);
        let (env, id, shared) = (self.env.clone(), brick.id, brick.shared.clone());
        brick.thread.spawn(move || Box::pin(runner::run(env, id, shared, quiet_since, queue)));
        Ok(brick)
    }

    /// The server's lease with the store holds at least until `until`. Renewals may be answered out of order.
    pub(super) fn extend_lease(&self, until: Time) {
        self.lease.set(self.lease.get().max(until));
        let view = self.view();
        self.all.borrow().values().for_each(|(brick, _)| self.share_lease(brick, &view));
    }

    fn share_lease(&self, brick: &Brick, view: &ClusterView) {
        if let Some(config) = view.bricks.get(&brick.id).and_then(|record| view.group(&record.volume, record.group)) {
            brick.shared.lease.extend(self.lease.get(), config.epoch);
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.get()
    }

    pub(super) fn get(&self, id: BrickId) -> Option<Rc<Brick>> {
        self.all.borrow().get(&id).map(|(brick, _)| brick.clone())
    }

    pub(super) fn all(&self) -> Vec<Rc<Brick>> {
        self.all.borrow().values().map(|(brick, _)| brick.clone()).collect()
    }

    /// Brings the bricks' status up to date, as far as they answer at once.
    pub(super) async fn refresh(&self) {
        let all = self.all();
        let responsive = all.iter().filter(|brick| brick.stalled() < REFRESH_TIMEOUT);
        let _ = task::timeout(REFRESH_TIMEOUT, join_all(responsive.map(|brick| brick.refresh()))).await;
    }

    /// The answer to [`Ask::BrickStatus`]: the bricks that should run. `port` is the server's.
    pub(super) async fn report(&self, port: u16) -> Vec<RunningBrick> {
        self.refresh().await;
        let report = |brick: &Brick| {
            let (status, error) = brick.status()?.map_or_else(|why| (None, Some(why)), |status| (Some(status), None));
            let heals = status.iter().flat_map(|status| &status.info.heals);
            Some(RunningBrick {
                id: brick.id,
                incarnation: status.as_ref().map_or(0, |status| status.incarnation),
                error,
                pid: std::process::id(),
                port,
                entries: heals.filter(|heal| heal.entries > 0).map(|heal| (heal.brick, heal.entries)).collect(),
                conflict: status.as_ref().and_then(|status| status.conflict),
                stalled_ms: u64::try_from(brick.stalled().as_millis()).unwrap_or(u64::MAX),
            })
        };
        self.all().iter().filter_map(|brick| report(brick)).collect()
    }

    /// Runs `work` on a brick's thread; `None` if the brick is not open here, or hangs.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        id: BrickId,
        work: impl AsyncFnOnce(Rc<BrickServer>) -> T + Send + 'static,
    ) -> Option<T> {
        self.get(id)?.run(work).await
    }

    /// `HOST:/DIR`, for the log.
    pub(super) fn name(&self, id: BrickId) -> String {
        self.view().bricks.get(&id).map_or_else(|| format!("{id:016x}"), ToString::to_string)
    }

    /// Takes every brick out of its group, so that mounts fail over at once, and closes it. A brick that hangs is left behind.
    pub(super) async fn stop(&self) {
        self.is_stopping.set(true);
        let stop_one = async |brick: Rc<Brick>| {
            brick.shared.is_stopping.store(true, Ordering::Relaxed);
            let has_stopped = brick.run_unless_hung(async |server| server.stop().await).await.is_some();
            let (id, ended) = (brick.id, brick.thread.ended());
            drop((brick, self.all.borrow_mut().remove(&id)));
            if has_stopped {
                ended.await;
            } else {
                tracing::warn!(brick = %self.name(id), "stopping without this brick, whose disk does not respond");
            }
        };
        if task::timeout(STOP_TIMEOUT, join_all(self.all().into_iter().map(stop_one))).await.is_err() {
            tracing::warn!("stopping although a brick has not closed yet");
        }
    }

    /// The records as this server knows them.
    pub(super) fn view(&self) -> Arc<ClusterView> {
        self.cluster.view()
    }

    pub(super) fn disks(&self) -> &DiskCalls {
        &self.env.disks
    }

    pub(super) fn flow_control(&self) -> &Arc<FlowControl> {
        &self.env.flow_control
    }
}

/// Starts and removes bricks as the records change.
struct Reconciler {
    bricks: Rc<Bricks>,
    before: Arc<ClusterView>,
}

impl Worker for Reconciler {
    const NAME: &'static str = "brick-starter";
    /// How often a brick that got no thread is tried again.
    const INTERVAL: Duration = Duration::from_secs(5);

    async fn work(&mut self) -> Result<Progress> {
        if self.bricks.is_stopping() {
            return Ok(Progress::Done);
        }
        let before = std::mem::replace(&mut self.before, self.bricks.view());
        self.bricks.reconcile(&self.before, &before);
        Ok(Progress::Idle)
    }
}
