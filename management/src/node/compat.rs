//! The interface with which programs written for 0.1.0 and 0.2.0 run bricks. `brickraft::node` has it under its former paths.
//! New programs use [`Admin::start`](super::admin::Admin::start).

pub use super::local::on_root_file_system;

use super::bricks::{self, Brick};
use super::cluster::Cluster;
use super::context::DiskCalls;
use super::local::{Homes, LocalDisks, Tcp};
use super::{ServerConfig, keeper};
use crate::records::ClusterView;
use brickraft_brick::replica::{AdminRequest, BrickId, ConfigProposal, GroupInfo, ReplicaEvent};
use brickraft_brick::store::Place;
use brickraft_driver::task;
use brickraft_engine::types::{NodeId, Time};
use brickraft_net::frame::Frame;
use brickraft_net::identity::Pool;
use brickraft_server::Message;
use brickraft_vocabulary::fop::Fop;
use brickraft_vocabulary::wire::ServerMessage;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// Starts the bricks in the server's data directory, renews its lease, and fails groups over while it leads. Runs until it is dropped.
pub async fn run(config: ServerConfig, node: NodeId, _cluster: Cluster, bricks: Rc<Bricks>) {
    let running = bricks.start_in(&config.data_dir).clone();
    keeper::run(config, node, running).await;
}

/// The bricks of one server. Each runs on a thread of its own, so it opens, and handles an event, shortly after the call that asks for it.
pub struct Bricks {
    node: NodeId,
    cluster: Cluster,
    pool: Pool,
    running: OnceCell<(Rc<bricks::Bricks>, Homes)>,
    lease: Cell<Time>,
    /// Requests that wait for a response watch their connection, and end with it.
    connections: RefCell<BTreeMap<u64, watch::Sender<mpsc::UnboundedSender<Frame>>>>,
    last_connection: Cell<u64>,
}

impl Bricks {
    /// Runs the bricks that the records place on `node`, once [`Self::keep_homes`] is called.
    #[must_use]
    pub fn start(node: NodeId, cluster: Cluster, pool: Pool) -> Rc<Self> {
        let (running, lease, connections, last_connection) = Default::default();
        Rc::new(Self { node, cluster, pool, running, lease, connections, last_connection })
    }

    /// Starts the bricks. The server remembers in `data_dir` which file system each is on.
    pub fn keep_homes(self: &Rc<Self>, data_dir: &Path) {
        self.start_in(data_dir);
    }

    fn start_in(&self, data_dir: &Path) -> &Rc<bricks::Bricks> {
        let start = || {
            let (disks, network) = (DiskCalls::new(Arc::new(LocalDisks::new(data_dir))), Arc::new(Tcp(Some(self.pool.clone()))));
            let bricks = bricks::Bricks::start(self.node, self.cluster.clone(), &self.pool, disks, network);
            bricks.extend_lease(self.lease.get());
            (bricks, Homes::new(data_dir))
        };
        &self.running.get_or_init(start).0
    }

    fn open_brick(&self, id: BrickId) -> Option<Rc<Brick>> {
        self.running.get()?.0.get(id).filter(|brick| matches!(brick.status(), Some(Ok(_))))
    }

    /// Commits a group's configuration if its epoch is still the expected one; `None` if the outcome is unknown.
    pub async fn commit(&self, group: &str, proposal: &ConfigProposal) -> Option<bool> {
        self.cluster.commit_config(group, proposal).await
    }

    /// The server's lease with the store holds until `until`.
    pub fn lease(self: &Rc<Self>, until: Time) {
        self.lease.set(until);
        if let Some((bricks, _)) = self.running.get() {
            bricks.extend_lease(until);
        }
    }

    /// Registers a connection whose responses go to `frames`, and returns the number that its requests must carry.
    pub fn connected(&self, frames: mpsc::UnboundedSender<Frame>) -> u64 {
        let number = self.last_connection.get() + 1;
        self.last_connection.set(number);
        self.connections.borrow_mut().insert(number, watch::Sender::new(frames));
        number
    }

    /// Discards the connection's further responses.
    pub fn disconnected(&self, conn: u64) {
        self.connections.borrow_mut().remove(&conn);
    }

    /// Queues an event for a brick; false if it does not run here, or its queue is full.
    pub fn deliver(self: &Rc<Self>, brick: BrickId, event: ReplicaEvent) -> bool {
        let Some(brick) = self.open_brick(brick) else { return false };
        let ReplicaEvent::Client(request) = event else {
            return brick.spawn(|server| Box::pin(async move { _ = server.deliver(event) }));
        };
        let mut connection = self.connections.borrow().get(&request.conn).map(watch::Sender::subscribe);
        brick.spawn(|server| {
            Box::pin(async move {
                let response = tokio::select! {
                    biased;
                    response = server.execute_unchecked(request) => response,
                    _ = async { connection.as_mut()?.changed().await.ok() } => None,
                };
                if let (Some(Message { id, head, payload }), Some(connection)) = (response, connection) {
                    let _ = connection.borrow().send(Frame { id, head, payload });
                }
            })
        })
    }

    /// Executes an operation that no mount asked for; `None` if the brick does not run here.
    pub async fn call(self: &Rc<Self>, brick: BrickId, epoch: u64, fop: Fop) -> Option<ServerMessage> {
        self.open_brick(brick)?.run(async move |server| server.call(epoch, fop).await).await?
    }

    /// Answers an operator's request; `None` if the brick does not run here.
    pub async fn admin(self: &Rc<Self>, brick: BrickId, request: AdminRequest) -> Option<GroupInfo> {
        self.open_brick(brick)?.run(async move |server| server.admin(request).await).await?
    }

    /// Of a primary: how many objects were left to heal on each brick that is out of sync, when it last published its status.
    pub fn entries_left(&self, id: BrickId) -> Vec<(BrickId, u64)> {
        let heals = self.open_brick(id).and_then(|brick| brick.status()?.ok()).into_iter().flat_map(|status| status.info.heals);
        heals.filter(|heal| heal.entries > 0).map(|heal| (heal.brick, heal.entries)).collect()
    }

    /// Takes a brick out of its group's in-sync set, to which it returns by itself; false if that did not happen in time.
    pub async fn step_down(self: &Rc<Self>, brick: BrickId) -> bool {
        let Some(brick) = self.open_brick(brick) else { return false };
        brick.run(async |server| server.step_down().await).await == Some(true)
    }

    /// Where the brick's disk is mounted, if `place` is on another one.
    pub fn home_elsewhere(&self, brick: BrickId, place: &Place) -> Option<PathBuf> {
        self.running.get()?.1.elsewhere(brick, place)
    }

    /// The bricks that should run, each with its incarnation or the reason why it does not.
    pub fn status(&self) -> Vec<(BrickId, Result<u64, String>)> {
        let all = self.running.get().into_iter().flat_map(|(bricks, _)| bricks.all());
        all.filter_map(|brick| Some((brick.id, brick.status()?.map(|status| status.incarnation)))).collect()
    }

    /// Takes every brick out of its group and closes it. After `patience` that continues in the background.
    pub async fn stop(self: &Rc<Self>, patience: Duration) {
        let Some((bricks, _)) = self.running.get() else { return };
        let (bricks, (done, stopped)) = (bricks.clone(), tokio::sync::oneshot::channel());
        task::spawn(async move {
            bricks.stop().await;
            done.send(())
        });
        let _ = task::timeout(patience, stopped).await;
    }

    /// Reports each change of the records.
    pub fn changes(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.cluster.changes()
    }

    /// The records that the bricks act on.
    pub fn view(&self) -> Arc<ClusterView> {
        self.cluster.view()
    }
}
