//! Answers management questions: the entry, and what concerns one server or its bricks.

use super::access::{self, Caller};
use super::bricks::Bricks;
use super::clients::Clients;
use super::cluster::Cluster;
use super::config::{ServerConfig, port_of, url_address};
use super::disk_calls::DiskCalls;
use super::figures::Recorder;
use super::join::{self, JoinFile};
use super::keys::Keys;
use super::platform::{Disks, Network};
use super::redact::disclose;
use super::url::Url;
use super::{keeper, mover};
use crate::migrate::agent_call::encode_answer;
use crate::node::platform::ask_over;
use crate::profile::What;
use crate::protocol::{Ask, AskError, Whoami};
use crate::records::ClusterView;
use anyhow::{Context, Result, anyhow, bail, ensure};
use brickraft_brick::replica::{AdminRequest, BrickId, GroupInfo};
use brickraft_brick::store::BrickMeta;
use brickraft_driver::task;
use brickraft_engine::kv::types::Keyspace;
use brickraft_engine::member::MemberHandle;
use brickraft_engine::types::NodeId;
use brickraft_management_protocol::request::Request;
use brickraft_vocabulary::project::split_source;
use futures_util::future::join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::{Component, Path};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// How long another server may take to answer a question that an operator waits for.
pub(super) const PEER_ANSWER: Duration = Duration::from_secs(10);
/// How long one may take to say that it is there.
pub(super) const PEER_ALIVE: Duration = Duration::from_millis(1500);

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
    pub(super) config: ServerConfig,
    pub(super) node: NodeId,
    pub(super) cluster_id: u64,
    pub(super) cluster: Cluster,
    pub(super) bricks: Rc<Bricks>,
    pub(super) clients: Rc<Clients>,
    pub(super) disks: DiskCalls,
    pub(super) network: Arc<dyn Network>,
    pub(super) keys: Keys,
    /// What mounts have asked of the bricks.
    pub(super) load: Recorder,
    pub(super) usage: super::usage::UsageCache,
    pub(super) projects: super::projects::Leader,
    pub(super) migrations: super::migration::Migrations,
    /// Set when the server must start anew as a member of another cluster.
    restart: Rc<Notify>,
    /// Peer and volume changes run one at a time on a server; across servers the store's transactions order them.
    pub(super) one_at_a_time: tokio::sync::Mutex<()>,
}

pub(super) fn value(v: impl Serialize) -> Result<Value> {
    Ok(serde_json::to_value(v)?)
}

impl Admin {
    /// Starts following the records on this thread's event loop: the bricks, the server's lease, failover and rebalance.
    #[must_use]
    pub fn start(parts: Parts) -> Rc<Self> {
        let Parts { config, node, cluster_id, member, keys, disks, network } = parts;
        let (cluster, disks) = (Cluster::follow(member), DiskCalls::new(disks));
        let bricks = Bricks::start(node, cluster.clone(), keys.pool(), disks.clone(), network.clone());
        let clients = Clients::start(cluster.clone(), bricks.flow_control().clone());
        task::spawn(keys.clone().keep(node, cluster.clone()));
        task::spawn(mover::run(node, cluster.clone(), network.clone()));
        task::spawn(keeper::run(config.clone(), node, cluster.clone(), bricks.clone()));
        let load = Recorder::of_bricks(bricks.clone());
        let (usage, projects, migrations, restart, one_at_a_time) = Default::default();
        let this = Rc::new(Self {
            config,
            node,
            cluster_id,
            cluster,
            bricks,
            clients,
            disks,
            network,
            keys,
            load,
            usage,
            projects,
            migrations,
            restart,
            one_at_a_time,
        });
        task::spawn(super::maintenance::run(Rc::downgrade(&this)));
        task::spawn(super::store_access::warn_if_open(Rc::downgrade(&this)));
        task::spawn(super::projects::run(Rc::downgrade(&this), this.cluster.changes()));
        this
    }

    /// Takes the bricks out of their groups and closes them. It does not wait for a disk that hangs.
    pub async fn stop(&self) {
        self.bricks.stop().await;
    }

    /// Returns when the process has to restart, as a member of the cluster that probed it.
    pub async fn restart_requested(&self) {
        self.restart.notified().await;
    }

    /// The records.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// The server's certificate.
    #[must_use]
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Sends a request to the servers of these bricks, all at once.
    pub(super) async fn ask_servers<T: DeserializeOwned>(
        &self,
        view: &ClusterView,
        bricks: impl Iterator<Item = BrickId>,
        ask: &Ask,
        timeout: Duration,
    ) -> Vec<(NodeId, Result<T>)> {
        join_all(view.servers_of(bricks).into_iter().map(async |node| (node, self.ask_node(view, node, ask.clone(), timeout).await))).await
    }

    /// Answers a request as it comes over the network: both are JSON, with attachments for the calls of migration agents.
    pub async fn answer_json(&self, request: &[u8], caller: &Caller, seen_by: SocketAddr) -> Vec<u8> {
        crate::protocol::within_frame("answer", self.encoded_answer(request, caller, seen_by).await)
            .unwrap_or_else(|refusal| serde_json::to_vec(&Err::<(), _>(refusal)).expect("plain data"))
    }

    async fn encoded_answer(&self, request: &[u8], caller: &Caller, seen_by: SocketAddr) -> Vec<u8> {
        let result = match Request::decode(request) {
            Ok(Request::Agent(call)) => return encode_answer(Box::pin(self.route_agent_call(call, caller)).await),
            Ok(Request::Ask(ask)) => self.answer(ask, caller, seen_by).await,
            Ok(Request::Level(request)) => Box::pin(self.answer_level_request(request, caller)).await.map_err(|e| format!("{e:#}")),
            Err(invalid) => Err(invalid),
        };
        serde_json::to_vec(&result).expect("plain data")
    }

    /// The answer, or the text of the refusal. `seen_by` is our address as the asker uses it.
    pub async fn answer(&self, ask: Ask, caller: &Caller, seen_by: SocketAddr) -> Result<Value, String> {
        access::check(&ask, caller, &self.cluster.view(), &self.keys).map_err(|e| e.to_string())?;
        self.check_store_access(&ask, caller).map_err(|e| e.to_string())?;
        super::migration::check(&ask, &self.cluster.view()).map_err(|e| e.to_string())?;
        let changes = matches!(
            ask,
            Ask::PeerProbe { .. }
                | Ask::PeerDetach { .. }
                | Ask::PeerReplace { .. }
                | Ask::VolumeCreate { .. }
                | Ask::VolumeStart { .. }
                | Ask::VolumeStop { .. }
                | Ask::VolumeDelete { .. }
                | Ask::ClusterSecure { .. }
                | Ask::VolumeReplaceBrick { .. }
                | Ask::VolumeResetBrick { .. }
                | Ask::VolumeAddBrick { .. }
                | Ask::VolumeRemoveBrick { .. }
                | Ask::VolumeRebalance { .. }
                | Ask::VolumeRemoveGroups { .. }
                | Ask::VolumeRecover { .. }
                | Ask::VolumeSet { .. }
                | Ask::VolumeReset { .. }
        );
        let _guard = if changes { Some(self.one_at_a_time.lock().await) } else { None };
        let placed = super::colocation::placed_volume(&ask);
        let answer = self.dispatch(ask, caller, seen_by).await.map_err(|e| format!("{e:#}"))?;
        match placed {
            Some(name) => Ok(self.warn_of_colocation(&name, answer).await),
            None => Ok(answer),
        }
    }

    async fn dispatch(&self, ask: Ask, caller: &Caller, seen_by: SocketAddr) -> Result<Value> {
        match ask {
            Ask::PeerProbe { host } => self.peer_probe(&host).await,
            Ask::PeerDetach { host, force } => self.peer_detach(&host, force).await,
            Ask::PeerReplace { old, new } => self.peer_replace(&old, &new).await,
            Ask::PeerStatus | Ask::PoolList => value(self.peers().await?),
            Ask::VolumeCreate { name, replica, bricks, force } => self.volume_create(&name, replica, &bricks, force, None).await,
            Ask::VolumeStart { name, force } => self.volume_start(&name, force).await,
            Ask::VolumeStop { name } => self.volume_stop(&name).await,
            Ask::VolumeDelete { name } => self.volume_delete(&name).await,
            Ask::VolumeReplaceBrick { name, old, new } => self.replace_brick(&name, &old, &new).await,
            Ask::VolumeResetBrick { name, brick, start } => self.reset_brick(&name, &brick, start).await,
            Ask::VolumeAddBrick { name, replica, bricks, force } => self.add_brick(&name, replica, &bricks, force).await,
            Ask::VolumeRemoveBrick { name, replica, bricks } => self.remove_brick(&name, replica, &bricks).await,
            Ask::VolumeRebalance { name, start: true } => self.rebalance_start(&name).await,
            Ask::VolumeRebalance { name, start: false } => self.rebalance_stop(&name).await,
            Ask::VolumeRebalanceStatus { name } => value(self.rebalance_status(&name).await?),
            Ask::VolumeRemoveGroups { name, bricks, commit: false } => self.remove_start(&name, &bricks).await,
            Ask::VolumeRemoveGroups { name, bricks, commit: true } => self.remove_commit(&name, &bricks).await,
            Ask::VolumeRecover { name, bricks, sources, force, agreed } => {
                value(self.volume_recover(&name, (&bricks, &sources), force, agreed.as_deref()).await?)
            }
            Ask::MigrationAgent { .. } => Err(anyhow!("only `answer_json` answers calls of agents")),
            Ask::Migration { step } => Box::pin(self.migration_step(step, caller)).await,
            Ask::VolumeList => value(self.cluster.read().await?.volumes.keys().collect::<Vec<_>>()),
            Ask::VolumeInfo { name } => value(self.volume_info(name.as_deref()).await?),
            Ask::VolumeStatus { name } => value(self.volume_status(name.as_deref()).await?),
            Ask::VolumeHeal { name, full } => value(self.volume_heal(&name, full).await?),
            Ask::VolumeHealInfo { name } => {
                value(disclose(self.volume_heal_info(&name).await?, self.may_see_names(caller, Some(&name)).await))
            }
            Ask::VolumeScrub { name } => value(self.volume_scrub(&name).await?),
            Ask::VolumeCheck { name, repair } => value(self.volume_check(&name, repair).await?),
            Ask::ClusterSecure { rotate } => self.cluster_secure(rotate).await,
            Ask::CredentialCreate { name, read_only, public_key } => self.credential_create(&name, read_only, &public_key, None).await,
            Ask::CredentialCreateConfined { name, directory, public_key } => self.create_confined(&name, &directory, &public_key).await,
            Ask::VolumeQuota { .. } | Ask::ProjectPrepare { .. } | Ask::UsageReport { .. } => self.ask_leader(ask).await,
            Ask::EntryPoint { source } => value(self.entry_point(&source, caller).await?),
            Ask::Features => value(brickraft_vocabulary::wire::FEATURES),
            Ask::CredentialList => self.credential_list().await,
            Ask::CredentialRevoke { name } => self.credential_revoke(&name).await,
            Ask::Entrust(handover) => self.entrusted(&handover).await,
            Ask::VolumeSet { name, options } => self.volume_set(&name, &options).await,
            Ask::VolumeReset { name, option } => self.volume_reset(&name, option.as_deref()).await,
            Ask::VolumeClients { name } => value(self.volume_clients(&name).await?),
            Ask::VolumeDetail { name } => value(self.volume_detail(name.as_deref()).await?),
            Ask::Survey => value(disclose(self.survey().await?, self.may_see_names(caller, None).await)),
            Ask::HostSurvey => value(disclose(self.host_survey().await?, self.may_see_names(caller, None).await)),
            Ask::VolumeProfile { name, what } => {
                if matches!(what, What::Top(..)) && !self.may_see_names(caller, Some(&name)).await {
                    super::volumes::exists(&self.cluster.view(), &name)?;
                    bail!("a read-only credential sees file names only in volumes that it may mount (brickraft volume status {name})");
                }
                value(self.volume_profile(&name, what).await?)
            }
            Ask::BrickProfile { volume, what } => value(self.brick_profile(&volume, what).await),
            Ask::VolumeView { name, features } => {
                self.clients.may_mount(&name, caller, features).await?;
                value(self.volume_view(split_source(&name).0)?)
            }
            Ask::WatchView { name, features, group, epoch } => {
                self.clients.may_mount(&name, caller, features).await?;
                self.wait_for_epoch(split_source(&name).0, group, epoch).await;
                value(self.volume_view(split_source(&name).0)?)
            }
            Ask::VolumeUsage { name } => value(self.volume_usage(split_source(&name).0).await?),
            Ask::Whoami => value(self.whoami().await?),
            Ask::Join(request) => self.join(&request, caller, seen_by).await,
            Ask::BrickPrepare { volume, brick, path, force } => {
                let meta = brick_meta(&volume, brick, &path)?;
                let on_root = self.disks.change(Path::new(&path), move |disks, path| disks.create(path, meta, force)).await?;
                Ok(json!({ "on_root": on_root, "groups": true }))
            }
            Ask::BrickRelease { volume, brick, path } => {
                let meta = brick_meta(&volume, brick, &path)?;
                self.disks.change(Path::new(&path), move |disks, path| disks.release(path, meta)).await.map(|()| json!({}))
            }
            Ask::BrickTake { volume, brick, only, path, force } => {
                let meta = brick_meta(&volume, brick, &path)?;
                value(self.disks.change(Path::new(&path), move |disks, path| disks.take(path, meta, only, force)).await?)
            }
            Ask::BrickExamine { path } => value(self.brick_examine(&path).await?),
            Ask::BrickDiscard { brick, epoch } => value(self.brick_discard(brick, epoch).await?),
            Ask::BrickLeave { brick } => value(self.brick_leave(brick).await.unwrap_or(false)),
            Ask::BrickAdmin { brick, request } => {
                value(self.brick_admin(brick, request).await.context("the brick is not running on this server")?)
            }
            Ask::BrickClients { volume } => value(self.clients.list(&volume)),
            Ask::BrickDetail { volume } => value(self.brick_detail(&volume).await),
            Ask::RootOwner { volume, uid, gid } => self.root_owner(&volume, uid, gid).await,
            Ask::BrickStatus => value(self.bricks.report(self.config.listen_brick.as_deref().map_or(0, port_of)).await),
        }
    }

    async fn brick_leave(&self, brick: BrickId) -> Option<bool> {
        self.bricks.get(brick)?.run(async |server| server.step_down().await).await
    }

    async fn brick_admin(&self, brick: BrickId, request: AdminRequest) -> Option<GroupInfo> {
        self.bricks.get(brick)?.run(async move |server| server.admin(request).await).await?
    }

    /// Asks the server at `address`.
    pub(super) async fn ask<T: DeserializeOwned>(&self, address: &str, ask: &Ask, timeout: Duration) -> Result<T, AskError> {
        ask_over(&*self.network, address, ask, timeout).await
    }

    /// Asks a server, without the network when it is this one.
    pub(super) async fn ask_node<T: DeserializeOwned>(&self, view: &ClusterView, node: NodeId, ask: Ask, timeout: Duration) -> Result<T> {
        if node == self.node {
            // Boxed: a question to ourselves is a question within a question.
            let answer = Box::pin(self.dispatch(ask, &Caller::OURSELVES, SocketAddr::from(([127, 0, 0, 1], 0)))).await?;
            return Ok(serde_json::from_value(answer)?);
        }
        let address = view.nodes.get(&node).map(|n| n.address.clone()).with_context(|| format!("unknown server {:016x}", node.0))?;
        Ok(self.ask(&address, &ask, timeout).await?)
    }

    pub(super) async fn whoami(&self) -> Result<Whoami> {
        let members = self.cluster.member().last_status().membership;
        let store = self.cluster.member().store();
        let view = self.cluster.view();
        let empty = view.volumes.is_empty()
            && view.unsupported.is_empty()
            && !store.auth().enabled()
            && store.revision(Keyspace::User).0 <= 1
            && members.ids().count() <= 1;
        let first = |urls: &[Url]| urls.first().map_or(0, Url::port);
        Ok(Whoami {
            member_id: self.node,
            cluster_id: self.cluster_id,
            members: members.ids().count(),
            empty,
            peer_port: first(&self.config.listen_peer),
            client_port: first(&self.config.listen_client),
            peer_urls: reachable_urls(&self.config.advertise_peer_urls, &self.config.listen_peer),
            client_urls: reachable_urls(&self.config.advertise_client_urls, &self.config.listen_client),
        })
    }

    async fn join(&self, request: &crate::protocol::JoinRequest, caller: &Caller, seen_by: SocketAddr) -> Result<Value> {
        let me = self.whoami().await?;
        ensure!(me.cluster_id != request.cluster_id, "already a member of this cluster");
        ensure!(me.members <= 1, "is a member of another cluster of {} servers", me.members);
        ensure!(me.empty, "has volumes or keys of its own, which would be lost");
        tracing::info!(host = %request.host, cluster = format_args!("{:016x}", request.cluster_id), %caller, %seen_by, "joining a cluster; restarting as its member");
        join::write(&self.config.data_dir, &JoinFile { request: request.clone() })?;
        let restart = self.restart.clone();
        // The answer must get out first.
        task::spawn(async move {
            task::sleep(Duration::from_millis(100)).await;
            restart.notify_one();
        });
        Ok(json!({}))
    }
}

/// The URLs that others can use: those told, else those listened on unless they name no one address.
fn reachable_urls(told: &[String], listened: &[Url]) -> Vec<String> {
    if !told.is_empty() {
        return told.to_vec();
    }
    listened.iter().filter(|u| !u.scheme.is_unix() && !u.is_wildcard()).map(ToString::to_string).collect()
}

/// The host of the first URL, for messages and for brick addresses.
pub(super) fn host_of_url(url: &str) -> Option<String> {
    url_address(url).ok().and_then(|a| a.rsplit_once(':').map(|(h, _)| h.to_owned()))
}

/// A brick's directory must be absolute and plain, so that the same directory has one name.
pub(crate) fn check_brick_path(path: &str) -> Result<()> {
    let p = Path::new(path);
    ensure!(p.is_absolute(), "brick path {path} must be absolute (HOST:/DIRECTORY)");
    ensure!(p.components().all(|c| matches!(c, Component::RootDir | Component::Normal(_))), "brick path {path} must not contain . or ..");
    ensure!(p.components().count() > 1, "the root directory cannot be a brick");
    ensure!(!path.chars().any(char::is_control) && path.len() < 4096, "brick path is too long or contains control characters");
    Ok(())
}

/// The identity of a new brick at `path`.
fn brick_meta(volume: &str, brick: BrickId, path: &str) -> Result<BrickMeta> {
    check_brick_path(path)?;
    let volume = u128::from_str_radix(volume, 16).map_err(|_| anyhow!("{volume} is not a volume ID"))?;
    Ok(BrickMeta { volume, brick, ..BrickMeta::default() })
}
