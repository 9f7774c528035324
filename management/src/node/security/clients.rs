//! The mounts that use this server's bricks, and what their volumes' options let them do: `auth.allow`, `auth.reject`, `client.ssl`,
//! `auth.ssl-allow`, `features.read-only` and the squash options. The brick server enforces the result ([`Rights`]).
//!
//! A mount asks for its volume first, and is refused there with the reason. Its connections to bricks are checked too: the options may
//! have changed since, and not every client asks first.

use super::access::{Caller, check_certificate};
use super::directories::Directories;
use super::names::Names;
use crate::node::context::claims::applying;
use crate::node::context::{Cluster, Progress, WithLevel, Worker, exists};
use crate::protocol::ClientStatus;
use crate::records::{ClusterView, VolumeRecord};
use anyhow::{Context as _, Error, Result, bail, ensure};
use brickraft_brick::replica::BrickId;
use brickraft_driver::{now, task};
use brickraft_server::{Access, Admission, FlowControl, KeyCheck, Rights, SessionKeys, Squash};
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::key::SessionKey;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::project::{normalize, split_source};
use brickraft_vocabulary::wire::USERS;
use brickraft_volume::options::{ALLOW, REJECT};
use brickraft_volume::rebalance::Rebalance;
use std::cell::RefCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::watch;

/// See the module's text.
pub struct Clients {
    cluster: Cluster,
    flow_control: Arc<FlowControl>,
    names: Names,
    /// Closed connections stay until the list is next read.
    connections: RefCell<Vec<(Rc<Client>, Weak<Rights>)>>,
    /// Those without a key, by session. Closed ones stay until the next check of all connections.
    keyless: RefCell<BTreeMap<u64, Vec<Weak<Rights>>>>,
    keys: RefCell<SessionKeys>,
    /// The sessions of 0.2.0 mounts. They greet like 0.3.0, so the bricks' threads recognize them by their features.
    level_2_sessions: watch::Sender<BTreeSet<u64>>,
}

/// Who is behind one connection.
struct Client {
    brick: BrickId,
    session: u64,
    has_key: bool,
    /// From its greeting.
    level: FormatLevel,
    caller: Caller,
    since: SystemTime,
}

impl Clients {
    /// Follows the options of all volumes from now on.
    pub fn start(cluster: Cluster, flow_control: Arc<FlowControl>) -> Rc<Self> {
        let (names, connections, keyless, keys, level_2_sessions) = Default::default();
        let this = Rc::new(Self { cluster, flow_control, names, connections, keyless, keys, level_2_sessions });
        task::spawn(this.clone().run_watching(this.cluster.services(), Some(this.cluster.changes())));
        this
    }

    fn connected(&self) -> Vec<(Rc<Client>, Arc<Rights>)> {
        let mut connections = self.connections.borrow_mut();
        connections.retain(|(_, rights)| rights.strong_count() > 0);
        connections.iter().filter_map(|(client, rights)| Some((client.clone(), rights.upgrade()?))).collect()
    }

    /// The newest format level that a mount supports.
    fn level_of(&self, client: &Client) -> FormatLevel {
        match client.level {
            FormatLevel::V3 if !client.has_key => FormatLevel::V1,
            FormatLevel::V3 if self.level_2_sessions.borrow().contains(&client.session) => FormatLevel::V2,
            level => level,
        }
    }

    /// Refuses a mount that is too old for the volume, or was evicted as a [single writer](crate::writer).
    fn check_session(&self, view: &ClusterView, volume: &VolumeRecord, client: &Client) -> Result<()> {
        let is_evicted = view.evicted.get(&volume.id).is_some_and(|evicted| evicted.sessions.contains(&client.session));
        ensure!(!is_evicted, "Volume {}: another mount has replaced the one on {} as the single writer", volume.name, client.caller);
        check_level(volume, self.level_of(client))
    }

    /// Returns a function for the brick's thread, which checks the features that a mount states.
    fn features_check(&self, brick: BrickId, session: u64, rights: Arc<Rights>) -> impl Fn(u64) + Send + use<> {
        let (sessions, records) = (self.level_2_sessions.clone(), self.cluster.changes());
        move |features| {
            if FormatLevel::of_features(features) == FormatLevel::V2 {
                sessions.send_modify(|sessions| _ = sessions.insert(session));
                if let Some(Err(why)) = volume_of(&records.borrow(), brick).map(|volume| check_level(volume, FormatLevel::V2)) {
                    deny(&rights, &why.to_string());
                }
            }
        }
    }

    async fn update_rights(&self, view: &ClusterView) {
        let connected = self.connected();
        let all = || connected.iter().filter_map(|(client, rights)| Some((client, rights, volume_of(view, client.brick)?)));
        // What needs no name resolution takes effect at once.
        for (client, rights, volume) in all() {
            rights.set_squash(squash(volume, client.session));
            rights.set_applying(applying(view, volume, client.session));
            rights.set_geo_target(volume.received_cut().is_some());
            match check_certificate(&volume.name, volume.options(), &client.caller, view).and(self.check_session(view, volume, client)) {
                Err(why) => deny(rights, &why.to_string()),
                Ok(()) if matches!(rights.access(), Access::Full | Access::ReadOnly) => rights.set_access(access(volume, client.session)),
                Ok(()) => {}
            }
        }
        let mut verdicts: BTreeMap<(&str, IpAddr, Option<&str>), Result<Directories, String>> = BTreeMap::new();
        for (client, rights, volume) in all() {
            let caller = &client.caller;
            let verdict = match verdicts.entry((&volume.name, caller.address, caller.shown.as_ref().map(|shown| shown.serial.as_str()))) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(first) => first.insert(self.check_host(view, volume, caller).await.map_err(|e| e.to_string())),
            };
            match verdict {
                Ok(_) if self.check_session(view, volume, client).is_err() => {}
                Ok(allowed) => {
                    rights.set_scope(allowed.scope(&self.cluster.view(), volume));
                    rights.set_access(access(volume, client.session));
                }
                Err(why) => deny(rights, why),
            }
        }
    }

    /// Registers a connection to `brick`, and decides what it may do.
    ///
    /// # Errors
    /// It does not show the key of its session.
    pub async fn admit(
        &self,
        brick: BrickId,
        session: u64,
        key: Option<SessionKey>,
        level: FormatLevel,
        caller: &Caller,
    ) -> io::Result<Admission> {
        let check = self.keys.borrow_mut().check(now(), session, key);
        match check {
            KeyCheck::Refused => {
                tracing::warn!(%caller, session = format_args!("{session:016x}"), "connection refused: missing or wrong key for this session");
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            KeyCheck::FirstWithKey => {
                let keyless = self.keyless.borrow_mut().remove(&session).unwrap_or_default();
                keyless.iter().filter_map(Weak::upgrade).for_each(|rights| rights.disconnect());
            }
            KeyCheck::Accepted => {}
        }
        let rights = Arc::<Rights>::default();
        let client =
            Rc::new(Client { brick, session, has_key: key.is_some(), level, caller: caller.clone(), since: brickraft_driver::wall() });
        // Before the first wait, so that a change of the options finds it.
        self.connections.borrow_mut().push((client.clone(), Arc::downgrade(&rights)));
        if key.is_none() {
            self.keyless.borrow_mut().entry(session).or_default().push(Arc::downgrade(&rights));
        }
        let view = self.cluster.view();
        if let Some(volume) = volume_of(&view, brick) {
            rights.set_squash(squash(volume, session));
            rights.set_applying(applying(&view, volume, session));
            rights.set_geo_target(volume.received_cut().is_some());
            let verdict = self.check_session(&view, volume, &client).and(self.check_host(&view, volume, caller).await);
            let verdict = verdict.inspect_err(|why| tracing::warn!("refusing a mount's requests: {why}"));
            if let (Ok(allowed), Access::Unknown) = (&verdict, rights.access()) {
                rights.set_scope(allowed.scope(&self.cluster.view(), volume));
            }
            rights.admit(verdict.map_or(Access::Denied, |_| access(volume, session)));
        }
        let (records, check) = (self.cluster.changes(), self.features_check(brick, session, rights.clone()));
        // A mover that was stopped still removes its unfinished copy, with the versions in it.
        let is_named = move |rebalance: &Rebalance| rebalance.has_mover(session);
        let is_mover = move || volume_of(&records.borrow(), brick).and_then(|volume| volume.rebalance.as_ref()).is_some_and(is_named);
        Ok(Admission::new(rights, is_mover).on_features(check).with_host(caller.address.to_string()))
    }

    /// Whether `caller` may mount `VOLUME[/DIRECTORY]` with a program that has these features: the directory that allows it, and the
    /// path from there.
    ///
    /// # Errors
    /// The reason why not, or that there is no such volume.
    pub async fn may_mount(&self, source: &str, caller: &Caller, features: u64) -> Result<(String, String)> {
        let (volume, path) = split_source(source);
        let view = self.cluster.view();
        let record = exists(&view, volume)?;
        check_level(record, FormatLevel::of_features(features))?;
        if record.options().squash().is_on() && features & USERS == 0 {
            bail!(
                "Volume {volume} has server.root-squash or server.all-squash on, and this mount is too old to send user IDs: upgrade \
                 brickraft on its host and mount again, or turn the option off (brickraft volume reset {volume} server.root-squash)"
            );
        }
        let (allowed, path) = (self.check_host(&view, record, caller).await?, normalize(path).map_err(Error::msg)?);
        allowed.split(&path).with_context(|| {
            format!(
                "Volume {volume}: {caller} may not mount {path}; {ALLOW} and its credential allow only {allowed} (HOST:/{volume}/DIRECTORY)"
            )
        })
    }

    /// The directories that both the caller's address and its credential allow.
    async fn check_host(&self, view: &ClusterView, volume: &VolumeRecord, caller: &Caller) -> Result<Directories> {
        let allowed = self.check_address(view, volume, caller).await?;
        let Some(only) = caller.confinement(view) else { return Ok(allowed) };
        let (name, limit) = (&volume.name, format!("the credential is limited to {}{}", only.volume, only.path));
        ensure!(only.volume == *name, "Volume {name} may not be mounted: {limit}");
        allowed.within(&only.path).with_context(|| format!("Volume {name}: {limit}, but {ALLOW} allows {caller} only {allowed}"))
    }

    async fn check_address(&self, view: &ClusterView, volume: &VolumeRecord, caller: &Caller) -> Result<Directories> {
        let (name, options, address) = (&volume.name, volume.options(), caller.address);
        check_certificate(name, options, caller, view)?;
        let (allow, reject) = (options.allow(), options.reject());
        let is_called = |name: &str| self.names.lead(name, address);
        self.names.look_up(&reject.names().collect::<Vec<_>>()).await;
        if reject.include(address, is_called) {
            bail!("Volume {name} may not be mounted from {address}: it is listed in {REJECT} (brickraft volume get {name} {REJECT})");
        }
        if address.is_loopback() || allow.include(address, |_| false) {
            return Ok(Directories::whole_volume());
        }
        let pool = self.pool(view);
        self.names.look_up(&allow.names().chain(pool.iter().copied()).collect::<Vec<_>>()).await;
        if allow.include(address, is_called) || pool.into_iter().any(is_called) {
            return Ok(Directories::whole_volume());
        }
        let listed = allow.directories().filter(|(_, hosts)| hosts.include(address, is_called)).map(|(path, _)| path);
        Directories::new(listed).with_context(|| {
            format!("Volume {name} may not be mounted from {address}: it is not listed in {ALLOW} (brickraft volume get {name} {ALLOW})")
        })
    }

    /// The hosts of the pool's servers. The record of a detached server may still exist.
    fn pool<'a>(&self, view: &'a ClusterView) -> Vec<&'a str> {
        let membership = self.cluster.member().last_status().membership;
        let members = view.nodes.values().filter(|node| membership.contains(node.id));
        members.filter_map(|node| Some(node.address.rsplit_once(':')?.0.trim_matches(['[', ']']))).collect()
    }

    /// The admitted connections of mounts, each with its volume.
    fn admitted<'a>(&self, view: &'a ClusterView) -> impl Iterator<Item = (&'a VolumeRecord, Rc<Client>)> + use<'a> {
        let admitted = self.connected().into_iter().filter(|(_, rights)| rights.access() != Access::Denied);
        admitted
            .filter_map(|(client, _)| Some((volume_of(view, client.brick).filter(|volume| !is_internal(volume, client.session))?, client)))
    }

    /// All mounts that use bricks here: volume, host and session.
    pub fn mounts(&self) -> BTreeSet<(String, IpAddr, u64)> {
        self.admitted(&self.cluster.view()).map(|(volume, client)| (volume.name.clone(), client.caller.address, client.session)).collect()
    }

    /// The mounts that use bricks of `volume` here, each once.
    pub fn list(&self, volume: &str) -> Vec<WithLevel<ClientStatus>> {
        let view = self.cluster.view();
        let pool = self.pool(&view);
        let mut sessions: BTreeMap<u64, WithLevel<ClientStatus>> = BTreeMap::new();
        for (_, client) in self.admitted(&view).filter(|(of, _)| of.name == volume) {
            let (address, session, account) = (client.caller.address, client.session, self.flow_control.account(client.session));
            let since = client.since.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
            let host = pool.iter().find(|name| self.names.lead(name, address)).map(|&name| name.to_owned());
            let (read, written, held) = (account.read, account.written, account.held);
            let row = ClientStatus { address, host, session, since, read, written, held, older: !client.has_key };
            let first =
                &mut sessions.entry(session).or_insert(WithLevel { answer: row, format_level: Some(self.level_of(&client)) }).answer;
            first.since = first.since.min(since);
        }
        sessions.into_values().collect()
    }
}

impl Worker for Rc<Clients> {
    const NAME: &'static str = "mount-rights";
    /// All connections are checked this often even if no record has changed, because a host name may resolve differently by now.
    const INTERVAL: Duration = Duration::from_secs(10);
    const STARTS_IDLE: bool = true;

    async fn work(&mut self) -> Result<Progress> {
        let sessions: BTreeSet<u64> = self.connected().iter().map(|(client, _)| client.session).collect();
        self.level_2_sessions.send_modify(|known| known.retain(|session| sessions.contains(session)));
        self.keyless.borrow_mut().retain(|_, connections| {
            connections.retain(|rights| rights.strong_count() > 0);
            !connections.is_empty()
        });
        self.keys.borrow_mut().expire(now(), sessions.iter().copied());
        self.update_rights(&self.cluster.view()).await;
        Ok(Progress::Idle)
    }
}

/// Refuses a mount that supports format levels only up to `supported`, if the volume needs more.
fn check_level(volume: &VolumeRecord, supported: FormatLevel) -> Result<()> {
    ensure!(
        supported >= volume.mount_level(),
        "Volume {} has format level {}, and this mount's release supports levels up to {supported}: install the servers' release here",
        volume.name,
        volume.format_level()
    );
    Ok(())
}

/// Closes a connection, also one that was refused from the start. The mount may have a new credential by now, so its requests are not
/// failed here: it repeats them on a new connection, which is checked again.
fn deny(rights: &Rights, why: &str) {
    if matches!(rights.access(), Access::Full | Access::ReadOnly) {
        tracing::warn!("disconnecting a mount: {why}");
        rights.set_access(Access::Unknown);
    }
    rights.disconnect();
}

fn volume_of(view: &ClusterView, brick: BrickId) -> Option<&VolumeRecord> {
    view.volumes.get(&view.bricks.get(&brick)?.volume)
}

/// Whether a session is a server's own, to which the options for mounts do not apply.
fn is_internal(volume: &VolumeRecord, session: u64) -> bool {
    is_mover(volume, session) || volume.workers.values().any(|worker| *worker == session)
}

fn is_mover(volume: &VolumeRecord, session: u64) -> bool {
    volume.rebalance.as_ref().is_some_and(|r| r.is_run_by(session))
}

fn squash(volume: &VolumeRecord, session: u64) -> Squash {
    let anonymous = |uid| volume.options().squash().of(User { uid, gid: 0 }).filter(|_| !is_internal(volume, session));
    Squash { root: anonymous(0), others: anonymous(1) }
}

/// What an admitted session may do.
fn access(volume: &VolumeRecord, session: u64) -> Access {
    if volume.options().is_read_only() && !is_internal(volume, session) { Access::ReadOnly } else { Access::Full }
}
