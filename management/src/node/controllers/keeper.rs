//! What a server does all the time: renew its lease with the coordination store, and, where it leads, take the
//! bricks of dead servers out of their groups.

use super::primaries::PrimaryBalancer;
use super::voters::StandbyPromotion;
use crate::address::{is_wildcard, port_of};
use crate::node::bricks::Bricks;
use crate::node::bricks::failover::shrink;
use crate::node::context::{Change, Cluster, Expect, Progress, ServerConfig, Worker, host_of_url};
use crate::records::{ClusterView, NodeRecord, node_key};
use anyhow::{Result, ensure};
use brickraft_brick::replica::controller::{Controller, ControllerConfig, ControllerInput};
use brickraft_driver::task::{self, timeout};
use brickraft_engine::member::NodeLeases;
use brickraft_engine::types::NodeId;
use std::rc::Rc;
use std::time::Duration;

/// A node serves for so long after it sent a renewal that was answered. With the margin and an election
/// (one to two time-outs) it bounds how long clients wait when a server vanishes.
pub const LEASE: Duration = Duration::from_millis(900);
/// What the controller adds for clock drift and scheduling.
pub const MARGIN: Duration = Duration::from_millis(150);
/// Between two renewals.
pub const RENEW: Duration = Duration::from_millis(250);
/// Between two rounds of the controller.
pub const CONTROL: Duration = Duration::from_millis(100);

/// Runs the jobs that bricks depend on, for as long as the server.
pub(crate) async fn run(config: ServerConfig, node: NodeId, bricks: Rc<Bricks>) {
    tokio::join!(
        Registration(&bricks.cluster, own_record(&config, node)).run(bricks.cluster.services()),
        LeaseRenewal(&bricks, node).run(bricks.cluster.services()),
        Failover(&bricks, controller()).run(bricks.cluster.services()),
        PrimaryBalancer { bricks: &bricks, node, before: bricks.view() }.run(bricks.cluster.services()),
        StandbyPromotion(&bricks.cluster).run(bricks.cluster.services())
    );
}

fn own_record(config: &ServerConfig, id: NodeId) -> NodeRecord {
    let told = config.advertise_peer_urls.first().and_then(|u| host_of_url(u));
    let listen_brick = config.listen_brick.as_deref().unwrap_or_default();
    let listened = listen_brick.rsplit_once(':').map_or_else(String::new, |(h, _)| h.to_owned());
    let host = config.host.clone().or(told).unwrap_or(listened);
    let address = format!("{host}:{}", port_of(listen_brick));
    // Until the first probe shows its address, a server that listens everywhere is listed under its host name.
    let host = crate::address::hostname().filter(|_| is_wildcard(&address)).unwrap_or(host);
    NodeRecord { id, host, address }
}

/// Writes this server's own record, unless the probing server has.
struct Registration<'a>(&'a Cluster, NodeRecord);

impl Worker for Registration<'_> {
    const NAME: &'static str = "registration";
    const INTERVAL: Duration = Duration::from_millis(300);

    async fn work(&mut self) -> Result<Progress> {
        let Self(cluster, record) = self;
        ensure!(cluster.member().last_status().membership.contains(record.id), "this server has not caught up with its cluster yet");
        if !cluster.read().await?.nodes.contains_key(&record.id) {
            cluster.commit(&[Expect::Absent(node_key(record.id))], vec![Change::put(node_key(record.id), record)]).await?;
        }
        Ok(Progress::Done)
    }
}

/// Renewals overlap: if the next one waited for one that was lost, the lease would expire.
struct LeaseRenewal<'a>(&'a Rc<Bricks>, NodeId);

impl Worker for LeaseRenewal<'_> {
    const NAME: &'static str = "server-lease";
    const INTERVAL: Duration = RENEW;

    async fn work(&mut self) -> Result<Progress> {
        let (bricks, node) = (Rc::clone(self.0), self.1);
        task::spawn(async move {
            if let Ok(Ok(sent)) = timeout(LEASE, bricks.cluster.member().node_alive(node)).await {
                bricks.extend_lease(sent.after(LEASE));
            }
        });
        Ok(Progress::Idle)
    }
}

/// At the leader, takes the bricks of servers whose leases have expired out of their groups.
struct Failover<'a>(&'a Rc<Bricks>, Controller);

impl Worker for Failover<'_> {
    const NAME: &'static str = "failover";
    const INTERVAL: Duration = CONTROL;
    const STARTS_IDLE: bool = true;

    async fn work(&mut self) -> Result<Progress> {
        let Self(bricks, controller) = self;
        let cluster = &bricks.cluster;
        if cluster.is_leader() {
            let leases = cluster.member().node_leases().await?;
            let now = leases.as_ref().map_or_else(|| cluster.member().clock().now(), |l| l.now);
            let input = controller_input(&cluster.view(), leases);
            for (group, proposal) in controller.poll(now, &input) {
                let (bricks, why) = (bricks.clone(), "a server's lease has expired; marking its bricks as out of sync");
                task::spawn(async move { shrink(&bricks, &group, &proposal, why).await });
            }
        }
        Ok(Progress::Idle)
    }
}

/// The controller as a server runs it.
#[must_use]
pub fn controller() -> Controller {
    Controller::new(ControllerConfig { lease: LEASE, margin: MARGIN, ..ControllerConfig::default() })
}

/// What the controller decides by.
#[must_use]
pub fn controller_input(view: &ClusterView, leases: Option<NodeLeases>) -> ControllerInput {
    ControllerInput {
        groups: view.groups.clone(),
        nodes: view.bricks.values().map(|b| (b.id, b.node)).collect(),
        leader_since: leases.as_ref().map(|l| l.leader_since),
        last_heard: leases.map(|l| l.last_heard).unwrap_or_default(),
    }
}
