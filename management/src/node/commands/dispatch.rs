//! Checks the caller's rights, and passes each request to the part that answers it.

use super::geo::GeoCommands;
use super::snapshots::SnapshotCommands;
use super::survey::host::HostSurveyor;
use super::{
    groups, health, levels, migration, options, peers, placement, pool, quota, recover, replace, secure, snapshot_diff, snapshot_jobs,
    snapshot_policy, split_brain, survey, usage, volumes, writers,
};
use crate::level::LevelRequest;
use crate::migrate::agent_call::encode_answer;
use crate::node::context::{Context, JoinFile, exists, join, value};
use crate::node::controllers::geo::side::Site;
use crate::node::controllers::projects::records::ProjectRecords;
use crate::node::controllers::projects::reports::Ledgers;
use crate::node::controllers::snapshots::coordinator::Coordinator;
use crate::node::security::{Caller, Clients, Keys, Proof, authorize, disclose, is_secure};
use crate::pool::{POOL_KEY, PoolRequest};
use crate::profile::What;
use crate::protocol::{Ask, JoinRequest, within_frame};
use crate::racks::report::report;
use crate::snapshot_job::JobRequest;
use crate::survey::Survey;
use anyhow::{Result, anyhow, bail, ensure};
use brickraft_brick::replica::AdminRequest;
use brickraft_driver::{LocalFuture, task};
use brickraft_management_protocol::internal::request::Request;
use brickraft_management_protocol::internal::status::ClusterStatus;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::project::split_source;
use brickraft_vocabulary::wire::FEATURES;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Mutex, MutexGuard, Notify};

pub struct Commands {
    cx: Rc<Context>,
    keys: Keys,
    clients: Rc<Clients>,
    ledgers: Rc<Ledgers>,
    records: Rc<ProjectRecords>,
    surveyor: HostSurveyor,
    snapshots: SnapshotCommands,
    diffs: snapshot_diff::Diffs,
    geo: GeoCommands,
    usage: usage::UsageCache,
    migrations: migration::Migrations,
    /// Notified when the server must restart as a member of another cluster.
    pub restart: Rc<Notify>,
    /// Peer and volume changes run one at a time on a server; across servers the store's transactions order them.
    one_at_a_time: Mutex<()>,
}

// The entry points box their futures, so that they are compiled in this crate and not again in each caller's.
impl Commands {
    pub fn new(surveyor: HostSurveyor, records: Rc<ProjectRecords>, coordinator: Rc<Coordinator>) -> Self {
        let (cx, keys, clients, ledgers) = (surveyor.cx.clone(), surveyor.keys.clone(), surveyor.clients.clone(), surveyor.ledgers.clone());
        let (diffs, usage, migrations, restart, one_at_a_time) = Default::default();
        let bricks = surveyor.bricks.clone();
        let site = Site { cx: cx.clone(), keys: keys.clone(), projects: records.clone() };
        let geo = GeoCommands { site, bricks: bricks.clone(), receivers: Default::default() };
        let snapshots = SnapshotCommands { cx: cx.clone(), bricks, coordinator };
        Self { cx, keys, clients, ledgers, records, surveyor, snapshots, diffs, geo, usage, migrations, restart, one_at_a_time }
    }

    pub fn survey(&self) -> LocalFuture<'_, Result<Survey>> {
        Box::pin(async { Ok(survey::survey_with_load(&self.cx, &self.keys, &self.surveyor).await?.0) })
    }

    /// The facts and the verdict, with each server's load in the last hour. `may_see_names`: the names of files are not redacted.
    pub fn status(&self, may_see_names: bool) -> LocalFuture<'_, Result<ClusterStatus>> {
        Box::pin(survey::status(&self.cx, &self.keys, &self.surveyor, may_see_names))
    }

    pub fn answer_json<'a>(&'a self, request: &'a [u8], caller: &'a Caller, seen_by: SocketAddr) -> LocalFuture<'a, Vec<u8>> {
        Box::pin(async move {
            let answer = match Request::decode(request) {
                Ok(request) => self.answer_encoded(request, caller, seen_by).await.unwrap_or_else(|e| encode(Err(format!("{e:#}")))),
                Err(invalid) => encode(Err(invalid)),
            };
            within_frame("answer", answer).unwrap_or_else(|refusal| encode(Err(refusal)))
        })
    }

    pub fn answer<'a>(&'a self, ask: Ask, caller: &'a Caller, seen_by: SocketAddr) -> LocalFuture<'a, Result<Value, String>> {
        Box::pin(async move {
            let _turn = self.admit(&Request::Ask(ask.clone()), caller).await.map_err(|e| format!("{e:#}"))?;
            self.answer_ask(ask, caller, seen_by).await.map_err(|e| format!("{e:#}"))
        })
    }

    /// Every request passes these checks. One that changes peers or volumes then waits for its turn.
    async fn admit(&self, request: &Request, caller: &Caller) -> Result<Option<MutexGuard<'_, ()>>> {
        authorize(request.access(), caller, &self.cx, &self.keys, &self.clients).await?;
        migration::check(request, &self.cx.cluster.view())?;
        Ok(if changes_layout(request) { Some(self.one_at_a_time.lock().await) } else { None })
    }

    async fn answer_encoded(&self, request: Request, caller: &Caller, seen_by: SocketAddr) -> Result<Vec<u8>> {
        let _turn = self.admit(&request, caller).await?;
        let Self { cx, records, surveyor, .. } = self;
        let answer = match request {
            // These answers can have attachments.
            Request::Agent(call) => return Ok(encode_answer(Box::pin(self.migrations.route_agent_call(cx, call, caller)).await)),
            Request::Geo(request, attachment) => return Ok(Box::pin(self.geo.answer(request, attachment, caller)).await),
            Request::Ask(ask) => Box::pin(self.answer_ask(ask, caller, seen_by)).await?,
            Request::Diff(request) => value(Box::pin(self.diffs.answer(cx, records, request)).await?)?,
            Request::Job(request) => value(Box::pin(snapshot_jobs::answer(cx, records, request)).await?)?,
            Request::Level(request) => Box::pin(self.set_level(request)).await?,
            Request::Policy(request) => {
                Box::pin(snapshot_policy::answer(surveyor, records, request, async |volume| self.may_see_names(caller, volume).await))
                    .await?
            }
            Request::Pool(request) => Box::pin(self.dispatch_pool(request)).await?,
            Request::Source(request) => value(Box::pin(split_brain::answer(cx, &surveyor.bricks, request)).await?)?,
            Request::Writer(request) => value(Box::pin(writers::answer(cx, &self.clients, request, caller)).await?)?,
            Request::Snapshot(request) => Box::pin(self.snapshots.answer(request)).await?,
            Request::BrickSnapshots(call) => Box::pin(self.snapshots.call_brick(call)).await?,
        };
        Ok(encode(Ok(answer)))
    }

    async fn answer_ask(&self, ask: Ask, caller: &Caller, seen_by: SocketAddr) -> Result<Value> {
        let placed = placement::placed_volume(&ask);
        let answer = self.dispatch(ask, caller, seen_by).await?;
        Ok(if let Some(name) = placed { placement::warn_of_colocation(&self.cx, &name, answer).await } else { answer })
    }

    async fn set_level(&self, request: LevelRequest) -> Result<Value> {
        match request {
            LevelRequest::VolumeCreateAtLevel { name, replica, bricks, force, level } => {
                let answer = volumes::volume_create(&self.cx, &name, replica, &bricks, force, Some(level)).await?;
                Ok(placement::warn_of_colocation(&self.cx, &name, answer).await)
            }
            LevelRequest::VolumeUpgrade { name, level, force, dry_run } => {
                levels::volume_upgrade(&self.cx, &name, level.unwrap_or(FormatLevel::NEWEST).supported()?, force, dry_run).await
            }
            _ => bail!("this request is not supported yet"),
        }
    }

    async fn dispatch_pool(&self, request: PoolRequest) -> Result<Value> {
        let cx = &self.cx;
        match request {
            PoolRequest::PeerSetRack { host, rack } => pool::set_rack(cx, &host, rack.as_deref()).await,
            PoolRequest::PeerMaintenance { host, seconds } => pool::set_maintenance(cx, &host, seconds).await,
            PoolRequest::PoolSet { option, seconds } => pool::set_option(cx, &option, seconds).await,
            PoolRequest::SpareAdd { spare, force } => pool::add_spare(cx, &spare, force).await,
            PoolRequest::SpareRemove { spare } => pool::remove_spare(cx, &spare).await,
            PoolRequest::SpareList => value(report(&cx.cluster.read().await?, &self.survey().await?)),
        }
    }

    async fn answer_status(&self, caller: &Caller) -> Result<Value> {
        let (view, may_see_names) = (self.cx.cluster.view(), self.may_see_names(caller, None).await);
        let mut status = self.status(may_see_names).await?;
        status.survey.take_loads();
        if may_see_names {
            let incidents = crate::node::controllers::sessions::incidents(&self.cx.cluster).await.unwrap_or_default();
            status.incidents = incidents.into_iter().map(|(incident, _)| incident).collect();
        }
        status.pool = (view.revision(POOL_KEY) != 0 || !view.volumes.is_empty()).then(|| report(&view, &status.survey));
        value(status)
    }

    async fn answer_host_survey(&self, caller: &Caller) -> Result<Value> {
        let may_see_names = self.may_see_names(caller, None).await;
        let mut answer = value(disclose(self.surveyor.host_survey().await?, may_see_names))?;
        answer[survey::SERVICES] = value(disclose(self.surveyor.services(), may_see_names))?;
        Ok(answer)
    }

    async fn dispatch(&self, ask: Ask, caller: &Caller, seen_by: SocketAddr) -> Result<Value> {
        let Self { cx, keys, .. } = self;
        match ask {
            Ask::PeerProbe { host } => peers::peer_probe(cx, keys, &host).await,
            Ask::PeerDetach { host, force } => peers::peer_detach(cx, &host, force).await,
            Ask::PeerReplace { old, new } => peers::peer_replace(cx, keys, &old, &new).await,
            Ask::PeerStatus | Ask::PoolList => value(peers::peer_status(cx).await?),
            Ask::VolumeCreate { name, replica, bricks, force } => volumes::volume_create(cx, &name, replica, &bricks, force, None).await,
            Ask::VolumeStart { name, force } => volumes::volume_start(cx, &name, force).await,
            Ask::VolumeStop { name } => volumes::volume_stop(cx, &name).await,
            Ask::VolumeDelete { name } => volumes::volume_delete(cx, &name).await,
            Ask::VolumeReplaceBrick { name, old, new } => replace::replace_brick(cx, &name, &old, &new).await,
            Ask::VolumeResetBrick { name, brick, start } => replace::reset_brick(cx, &name, &brick, start).await,
            Ask::VolumeAddBrick { name, replica, bricks, force } => replace::add_brick(cx, &name, replica, &bricks, force).await,
            Ask::VolumeRemoveBrick { name, replica, bricks } => replace::remove_brick(cx, &name, replica, &bricks).await,
            Ask::VolumeRebalance { name, start: true } => groups::rebalance_start(cx, &name, None).await,
            Ask::VolumeRebalance { name, start: false } => groups::rebalance_stop(cx, &name).await,
            Ask::VolumeRebalanceStatus { name } => value(groups::rebalance_status(cx, &name).await?),
            Ask::VolumeRemoveGroups { name, bricks, commit: false } => groups::rebalance_start(cx, &name, Some(&bricks)).await,
            Ask::VolumeRemoveGroups { name, bricks, commit: true } => groups::remove_commit(cx, &name, &bricks).await,
            Ask::VolumeRecover { name, bricks, sources, force, agreed } => {
                value(recover::volume_recover(cx, &name, (&bricks, &sources), force, agreed.as_deref()).await?)
            }
            Ask::MigrationAgent { .. } => Err(anyhow!("only `answer_json` answers calls of agents")),
            Ask::Migration { step } => Box::pin(self.migrations.migration_step(cx, step, caller)).await,
            Ask::VolumeList => value(cx.cluster.read().await?.volumes.keys().collect::<Vec<_>>()),
            Ask::VolumeInfo { name } => value(volumes::volume_info(cx, name.as_deref()).await?),
            Ask::VolumeStatus { name } => value(health::volume_status(cx, name.as_deref()).await?),
            Ask::VolumeHeal { name, full } => {
                value(health::ask_primaries(cx, &name, if full { AdminRequest::HealFull } else { AdminRequest::Heal }).await?)
            }
            Ask::VolumeHealInfo { name } => {
                value(disclose(health::ask_primaries(cx, &name, AdminRequest::Info).await?, self.may_see_names(caller, Some(&name)).await))
            }
            Ask::VolumeScrub { name } => value(health::volume_scrub(cx, &name).await?),
            Ask::VolumeCheck { name, repair } => value(health::volume_check(cx, &name, repair).await?),
            Ask::ClusterSecure { rotate } => secure::cluster_secure(cx, keys, rotate).await,
            Ask::CredentialCreate { name, read_only, public_key } => {
                secure::credential_create(cx, keys, &name, read_only, &public_key, None).await
            }
            Ask::CredentialCreateConfined { name, directory, public_key } => {
                quota::create_confined(cx, keys, &name, &directory, &public_key).await
            }
            Ask::VolumeQuota { .. } | Ask::ProjectPrepare { .. } | Ask::UsageReport { .. } => {
                quota::ask_leader(cx, &self.records, &self.ledgers, ask).await
            }
            Ask::EntryPoint { source } => value(self.entry_point(&source, caller).await?),
            Ask::Features => value(FEATURES),
            Ask::CredentialList => secure::credential_list(cx).await,
            Ask::CredentialRevoke { name } => secure::credential_revoke(cx, &name).await,
            Ask::Entrust(handover) => secure::entrusted(cx, keys, &handover).await,
            Ask::VolumeSet { name, options } => options::volume_set(cx, &name, &options).await,
            Ask::VolumeReset { name, option } => options::volume_reset(cx, &name, option.as_deref()).await,
            Ask::VolumeClients { name } => value(health::volume_clients(cx, &name).await?),
            Ask::VolumeDetail { name } => value(health::volume_detail(cx, name.as_deref()).await?),
            Ask::Survey => self.answer_status(caller).await,
            Ask::HostSurvey => self.answer_host_survey(caller).await,
            Ask::VolumeProfile { name, what } => {
                if matches!(what, What::Top(..)) && !self.may_see_names(caller, Some(&name)).await {
                    exists(&cx.cluster.view(), &name)?;
                    bail!("a read-only credential sees file names only in volumes that it may mount (brickraft volume status {name})");
                }
                value(health::volume_profile(cx, &name, what).await?)
            }
            Ask::VolumeView { name, features } => {
                self.clients.may_mount(&name, caller, features).await?;
                value(volumes::volume_view(cx, split_source(&name).0)?)
            }
            Ask::WatchView { name, features, group, epoch } => {
                self.clients.may_mount(&name, caller, features).await?;
                volumes::wait_for_epoch(cx, split_source(&name).0, group, epoch).await;
                value(volumes::volume_view(cx, split_source(&name).0)?)
            }
            Ask::VolumeUsage { name } => value(self.usage.volume_usage(cx, split_source(&name).0).await?),
            Ask::Whoami => value(cx.whoami()),
            Ask::Join(request) => self.join(&request, caller, seen_by).await,
            ask => cx.local.answer(ask).await,
        }
    }

    /// Whether `caller` may see the names of files in `volume`, or with `None` in all volumes. A read-only credential sees them
    /// only for a volume that it may mount.
    async fn may_see_names(&self, caller: &Caller, volume: Option<&str>) -> bool {
        let view = self.cx.cluster.view();
        match (caller.proof(&view), volume) {
            _ if !is_secure(&view, &self.keys) => true,
            (proof, _) if proof.is_administrator() => true,
            (Proof::Credential { .. }, Some(volume)) => self.clients.may_mount(volume, caller, FEATURES).await.is_ok(),
            _ => false,
        }
    }

    async fn entry_point(&self, source: &str, caller: &Caller) -> Result<(Gfid, String)> {
        let (path, rest) = self.clients.may_mount(source, caller, FEATURES).await?;
        if path == "/" {
            return Ok((Gfid::ROOT, rest));
        }
        let prepare = Ask::ProjectPrepare { volume: split_source(source).0.to_owned(), path };
        Ok((serde_json::from_value(quota::ask_leader(&self.cx, &self.records, &self.ledgers, prepare).await?)?, rest))
    }

    async fn join(&self, request: &JoinRequest, caller: &Caller, seen_by: SocketAddr) -> Result<Value> {
        let me = self.cx.whoami();
        ensure!(me.cluster_id != request.cluster_id, "already a member of this cluster");
        ensure!(me.members <= 1, "is a member of another cluster of {} servers", me.members);
        ensure!(me.empty, "has volumes or keys of its own, which would be lost");
        tracing::info!(host = %request.host, cluster = format_args!("{:016x}", request.cluster_id), %caller, %seen_by, "joining a cluster; restarting as its member");
        join::write(&self.cx.config.data_dir, &JoinFile { request: request.clone() })?;
        let restart = self.restart.clone();
        // The answer must get out first.
        task::spawn(async move {
            task::sleep(Duration::from_millis(100)).await;
            restart.notify_one();
        });
        Ok(json!({}))
    }
}

fn encode(result: Result<Value, String>) -> Vec<u8> {
    serde_json::to_vec(&result).expect("plain data")
}

const fn changes_layout(request: &Request) -> bool {
    let ask = match request {
        Request::Ask(ask) => ask,
        Request::Pool(request) => return !matches!(request, PoolRequest::SpareList),
        _ => return matches!(request, Request::Level(_) | Request::Job(JobRequest::SnapshotClone { .. })),
    };
    matches!(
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
    )
}
