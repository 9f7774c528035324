//! Puts the parts of a server's management together.

use super::bricks::Bricks;
use super::bricks::connections::{Acceptor, Adopt};
use super::bricks::service::BrickService;
use super::commands::dispatch::Commands;
use super::commands::replacer::Replacer;
use super::commands::spare_check::SpareCheck;
use super::commands::survey::host::HostSurveyor;
use super::context::{Cluster, Context, DiskCalls, Disks, Network, ServerConfig, Worker, outdated_jobs, session_records};
use super::controllers::geo::{GeoSupervisor, side::Site};
use super::controllers::history::Recorder;
use super::controllers::keeper;
use super::controllers::maintenance::Maintainer;
use super::controllers::mover::Rebalancer;
use super::controllers::policy_copies::PolicyCopier;
use super::controllers::projects::ProjectSupervisor;
use super::controllers::projects::labelling::Labeller;
use super::controllers::projects::reports::Ledgers;
use super::controllers::schedules::Scheduler;
use super::controllers::sessions::SessionCleaner;
use super::controllers::snapshot_jobs::JobRunner;
use super::controllers::snapshots::coordinator::Coordinator;
use super::security::{Caller, Clients, Keys, OpenPortWarning, is_secure};
use crate::protocol::Ask;
use crate::survey::Survey;
use anyhow::Result;
use brickraft_driver::LocalFuture;
use brickraft_driver::task::{self, Guard};
use brickraft_engine::kv::types::Keyspace;
use brickraft_engine::member::MemberHandle;
use brickraft_engine::types::NodeId;
use brickraft_management_protocol::internal::status::ClusterStatus;
use brickraft_net::frame::Preface;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

/// What management needs of its server.
pub struct Parts {
    /// How the server was started.
    pub config: ServerConfig,
    /// Its id.
    pub node: NodeId,
    /// Its cluster's id.
    pub cluster_id: u64,
    /// Its member of the coordination store.
    pub member: MemberHandle,
    /// Its certificate.
    pub keys: Keys,
    /// The directories of its bricks.
    pub disks: Arc<dyn Disks>,
    /// The way to other servers.
    pub network: Arc<dyn Network>,
}

/// The management of one server. It lives on an event loop that touches no brick's disk.
pub struct Admin {
    pub(super) cx: Rc<Context>,
    pub(super) bricks: Rc<Bricks>,
    pub(super) clients: Rc<Clients>,
    pub(super) ledgers: Rc<Ledgers>,
    acceptor: Acceptor,
    commands: Commands,
    _jobs: [Guard; 11],
}

impl Parts {
    /// After `--force-new-cluster`, deletes the records of mounts' sessions and ends restores and clones: the survivor may have lagged behind.
    pub async fn discard_outdated_sessions(&self) {
        while self.config.force_new_cluster && self.discard_outdated().await.is_err() {
            task::sleep(self.config.election_timeout / 10).await;
        }
    }

    async fn discard_outdated(&self) -> Result<()> {
        self.member.propose(session_records::deletion()).await?;
        let (jobs, _) = self.member.range(Keyspace::System, &outdated_jobs::records(), false).await?;
        for command in outdated_jobs::doubts(&jobs.kvs) {
            self.member.propose(command).await?;
        }
        Ok(())
    }
}

impl Admin {
    /// Starts following the records on this thread's event loop: the bricks, the server's lease, failover and rebalance.
    #[must_use]
    pub fn start(parts: Parts) -> Rc<Self> {
        let Parts { config, node, cluster_id, member, keys, disks, network } = parts;
        let (cluster, port) = (Cluster::follow(member), config.brick_port());
        let bricks = Bricks::start(node, cluster.clone(), keys.pool(), DiskCalls::new(disks), network.clone());
        let clients = Clients::start(cluster.clone(), bricks.flow_control().clone());
        let local = Box::new(BrickService { bricks: bricks.clone(), clients: clients.clone(), port });
        let cx = Rc::new(Context { config, node, cluster_id, cluster: cluster.clone(), network, local });
        task::spawn(keys.clone().keep(node, cluster.clone()));
        task::spawn(keeper::run(cx.config.clone(), node, bricks.clone()));
        let (load, records, ledgers) = (Recorder::of_bricks(bricks.clone()), Rc::default(), Rc::<Ledgers>::default());
        let snapshots = Coordinator::new(cx.clone(), Rc::clone(&records));
        task::spawn(Rebalancer(cx.clone(), BTreeMap::new(), snapshots.clone()).run(cluster.services()));
        let labeller = Rc::new(Labeller { cx: cx.clone(), records: Rc::clone(&records), checked: Default::default() });
        let maintainer = Maintainer {
            cx: cx.clone(),
            bricks: bricks.clone(),
            labeller: labeller.clone(),
            threads: BTreeMap::new(),
            services: BTreeMap::new(),
        };
        let site = Site { cx: cx.clone(), keys: keys.clone(), projects: Rc::clone(&records) };
        let _jobs = [
            task::spawn(GeoSupervisor(site, BTreeMap::new()).run_watching(cluster.services(), Some(cluster.changes()))).guard(),
            task::spawn(maintainer.run(cluster.services())).guard(),
            task::spawn(SessionCleaner { cluster: cluster.clone(), compacted: 0 }.run(cluster.services())).guard(),
            task::spawn(snapshots.clone().run(cluster.services())).guard(),
            task::spawn(JobRunner(cx.clone(), BTreeMap::new()).run_watching(cluster.services(), Some(cluster.changes()))).guard(),
            task::spawn(Replacer::new(cx.clone()).run(cluster.services())).guard(),
            task::spawn(PolicyCopier::new(cx.clone()).run(cluster.services())).guard(),
            task::spawn(SpareCheck(cx.clone()).run(cluster.services())).guard(),
            task::spawn(Scheduler::new(cx.clone(), snapshots.clone()).run(cluster.services())).guard(),
            task::spawn(OpenPortWarning(cx.clone(), keys.clone()).run(cluster.services())).guard(),
            task::spawn(
                ProjectSupervisor::new(labeller, bricks.clone(), ledgers.clone()).run_watching(cluster.services(), Some(cluster.changes())),
            )
            .guard(),
        ];
        let acceptor = Acceptor { cluster, keys: keys.clone(), bricks: bricks.clone(), clients: clients.clone() };
        let host = HostSurveyor { cx: cx.clone(), keys, bricks: bricks.clone(), clients: clients.clone(), ledgers: ledgers.clone(), load };
        Rc::new(Self { cx, bricks, clients, ledgers, acceptor, commands: Commands::new(host, records, snapshots), _jobs })
    }

    /// Takes the bricks out of their groups and closes them. It does not wait for a disk that hangs.
    pub async fn stop(&self) {
        self.bricks.stop().await;
    }

    /// Returns when the process has to restart, as a member of the cluster that probed it.
    pub async fn restart_requested(&self) {
        self.commands.restart.notified().await;
    }

    /// The records.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.cx.cluster
    }

    /// The server's certificate.
    #[must_use]
    pub fn keys(&self) -> &Keys {
        &self.acceptor.keys
    }

    /// Takes a connection that began with `preface` and the greeting `hello`. Returns once the brick's thread has it.
    ///
    /// # Errors
    /// The greeting is invalid, the caller is not admitted, or the brick is not here or hangs. The connection is dropped then.
    pub async fn accept(&self, preface: Preface, hello: &[u8], caller: &Caller, adopt: Adopt) -> io::Result<()> {
        self.acceptor.accept(preface, hello, caller, adopt).await
    }

    /// Answers a request as it comes over the network: both are JSON, with attachments for the calls of migration agents.
    pub async fn answer_json(&self, request: &[u8], caller: &Caller, seen_by: SocketAddr) -> Vec<u8> {
        self.commands.answer_json(request, caller, seen_by).await
    }

    /// The answer, or the text of the refusal. `seen_by` is our address as the asker uses it.
    pub async fn answer(&self, ask: Ask, caller: &Caller, seen_by: SocketAddr) -> Result<Value, String> {
        self.commands.answer(ask, caller, seen_by).await
    }

    /// The facts and the verdict, with each server's load in the last hour, for a caller without a credential.
    #[doc(hidden)]
    pub fn public_status(&self) -> LocalFuture<'_, Result<ClusterStatus>> {
        self.commands.status(!is_secure(&self.cx.cluster.view(), self.keys()))
    }

    /// The state of the whole cluster, with each server's load in the last hour.
    pub async fn survey_with_load(&self) -> Result<Survey> {
        self.commands.survey().await
    }
}
