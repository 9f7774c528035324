//! What a client knows of its volume, and how it learns more.

mod resume;
mod snapshots;
mod watch;

use crate::config::client_options::Behind;
use crate::config::known::Known;
use crate::config::known::SMALL_VOLUME_GROUPS_MAX;
use crate::config::record::{VolumeStatus, VolumeView};
use crate::shared::disputes::Disputes;
use crate::shared::lock_fence::LockFence;
use crate::shared::network::{Network, Unanswered};
use crate::shared::polling::{Backoff, FAILOVER, sample};
use crate::shared::stats::Stats;
use crate::shared::trouble::TroubleLog;
use crate::support::timeouts::ASK_AGAIN;
use crate::support::timeouts::TABLE_DELAY_MAX;
use brickraft_driver::sync::{Condvar, Mutex, RwLock, mpsc};
use brickraft_driver::thread::Parker;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Gfid, StatFs};
use brickraft_vocabulary::group::{BrickId, GroupConfig};
use brickraft_vocabulary::invalidation::UpperCache;
use brickraft_vocabulary::journal::Journal;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::wire::{HAS_PROJECTS, NoAtime, SILENCE_MAX};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// Why a volume cannot be mounted.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// No server answered, or the one that did has no such volume.
    #[error(transparent)]
    Unanswered(#[from] Unanswered),
    /// It has to be started first.
    #[error("volume {0} is not started (brickraft volume start {0})")]
    NotStarted(String),
}

/// Where to send an operation.
#[derive(Clone, Debug)]
pub(crate) struct Route {
    pub(crate) primary: BrickId,
    /// The life of the primary: another one knows nothing of requests that were sent to this one.
    pub(crate) incarnation: u64,
    pub(crate) address: String,
    pub(crate) epoch: u64,
    /// Changes whenever the route does.
    pub(crate) version: u64,
    /// Counts the configurations that shared no running in-sync brick with the one known before.
    pub(crate) verifier: u64,
}

impl Route {
    /// The primary as a process.
    pub(crate) const fn life(&self) -> (BrickId, u64) {
        (self.primary, self.incarnation)
    }
}

/// What a mount knows, for the client of one of the volume's groups.
#[derive(Debug)]
pub(crate) struct View {
    shared: Arc<Shared>,
    group: usize,
    backoff: Mutex<Backoff>,
    watch: Mutex<watch::Watch>,
}

/// What the clients of all groups learn together.
#[derive(Debug)]
struct Shared {
    network: Arc<dyn Network>,
    name: String,
    state: RwLock<State>,
    /// Held by the one thread that asks the servers; the others wait for what it learns.
    asking: Mutex<Instant>,
    /// What the log was told last of a server's refusal.
    refusal: Mutex<String>,
    upper_cache: OnceLock<(Weak<dyn UpperCache>, Gfid)>,
    troubles: TroubleLog,
    stats: Arc<Stats>,
    /// Notified when a [`watch`] has ended.
    watched: (Mutex<()>, Condvar),
    /// See [`View::note_activity`].
    activity: Arc<Parker>,
    has_projects: AtomicBool,
    has_sessions: AtomicBool,
    lock_fence: LockFence,
    disputes: Disputes,
    /// The directory that is mounted.
    top: OnceLock<Gfid>,
    /// See [`View::received_cut`]; 0: none. Every operation reads it.
    received_cut: AtomicU32,
    journal: Journal,
}

#[derive(Debug)]
struct State {
    view: VolumeView,
    /// Its digest when it was received, and when a heartbeat or a [`watch`] has last shown that a server has the same.
    digest: u64,
    confirmed: Option<Instant>,
    /// Parsed from its options, since each read and write asks for it.
    behind: Behind,
    /// Of each group; one at least.
    routes: Vec<Route>,
    /// The server that was the first to answer the last poll.
    responsive: String,
    service: Service,
    no_atime: NoAtime,
    /// When a server has last shown the bucket table, and when it showed a new one after too long a time to claim moved locks.
    table_seen: Instant,
    missed_move: Option<Instant>,
}

/// Whether clients may use the volume, as far as it is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Service {
    Open,
    /// It was stopped, and may be started again.
    Stopped,
    /// Most servers do not know it since then. One that has just started may only not know it yet.
    Unknown(Instant),
    /// It was deleted. (Another one may have its name by now.)
    Deleted,
}

/// How long one server may take to answer while a caller waits.
const ASK_TIMEOUT: Duration = Duration::from_millis(700);
/// A confirmation of the view stands in for the periodic poll for so long, which covers a failover.
const VIEW_CONFIRMED_FOR: Duration = FAILOVER;
/// How long the first of a batch waits for the rest: a server's answer with nothing new, or an intent that needs a sync.
pub(crate) const STRAGGLERS: Duration = Duration::from_millis(100);

impl View {
    /// The cache above the client, and the directory that it knows as the root.
    pub(crate) fn upper_cache(&self) -> &OnceLock<(Weak<dyn UpperCache>, Gfid)> {
        &self.shared.upper_cache
    }

    /// The view of the first group.
    pub(crate) fn open(network: Arc<dyn Network>, servers: &[String], name: &str) -> Result<Self, OpenError> {
        let mut last = Unanswered::Refused("no server was specified".into());
        for server in servers {
            match network.view(server, name, Duration::from_secs(10)) {
                Ok(mut view) => {
                    view.volume.format_level().supported().map_err(|e| Unanswered::Refused(format!("Volume {name}: {e}")))?;
                    if view.volume.status != VolumeStatus::Started {
                        return Err(OpenError::NotStarted(view.volume.name));
                    }
                    // The servers that the user named come first: they were reachable from here once.
                    let known = std::mem::take(&mut view.servers);
                    view.servers = servers.to_vec();
                    view.servers.extend(known.into_iter().filter(|s| !servers.contains(s)));
                    return Ok(Self::new(network, name, server, view));
                }
                Err(e) => last = e,
            }
        }
        Err(last.into())
    }

    fn new(network: Arc<dyn Network>, name: &str, server: &str, view: VolumeView) -> Self {
        let routes = (0..view.groups.len().max(1)).map(|group| route_of(&view, group, 1)).collect();
        let shared = Arc::new(Shared {
            network,
            name: name.into(),
            has_projects: view.volume.options().has_quotas().into(),
            has_sessions: (view.volume.format_level() >= FormatLevel::V5).into(),
            lock_fence: LockFence::default(),
            disputes: Disputes::default(),
            top: OnceLock::new(),
            received_cut: view.volume.received_cut().unwrap_or_default().0.into(),
            state: RwLock::new(State {
                behind: view.volume.options().behind(),
                digest: view.digest(),
                confirmed: None,
                view,
                routes,
                responsive: server.into(),
                service: Service::Open,
                no_atime: NoAtime::default(),
                table_seen: driver::now(),
                missed_move: None,
            }),
            asking: Mutex::new(driver::now()),
            refusal: Mutex::default(),
            upper_cache: OnceLock::new(),
            troubles: TroubleLog::default(),
            stats: Arc::default(),
            watched: Default::default(),
            activity: Arc::default(),
            journal: Journal::default(),
        });
        Self { shared, group: 0, backoff: Mutex::default(), watch: Mutex::default() }
    }

    /// The same for another group. One that is newer than the view has no primary, like one that [has gone](Self::has_gone).
    pub(crate) fn of_group(&self, group: usize) -> Self {
        if self.shared.state.read().expect("no panic holds it").routes.len() <= group {
            let State { routes, view, .. } = &mut *self.shared.state.write().expect("no panic holds it");
            routes.extend((routes.len()..=group).map(|group| route_of(view, group, 1)));
        }
        Self { shared: Arc::clone(&self.shared), group, backoff: Mutex::default(), watch: Mutex::default() }
    }

    /// Takes the payload of a primary's answer. The flag is never cleared, because the groups do not all learn of projects at once.
    pub(crate) fn note_projects(&self, flags: &[u8]) {
        self.shared.has_projects.fetch_or(flags == HAS_PROJECTS, Ordering::Relaxed);
    }

    pub(crate) fn has_projects(&self) -> bool {
        self.shared.has_projects.load(Ordering::Relaxed)
    }

    /// Whether the volume's format level has [sessions](brickraft_vocabulary::session).
    pub(crate) fn has_sessions(&self) -> bool {
        self.shared.has_sessions.load(Ordering::Relaxed)
    }

    /// For how long a primary keeps the locks of a silent mount, at least.
    pub(crate) fn lock_timeout(&self) -> Duration {
        let option = || self.shared.state.read().expect("no panic holds it").view.volume.options().session_timeout().duration();
        if self.has_sessions() { option().max(SILENCE_MAX) } else { SILENCE_MAX }
    }

    /// Whether a file that was locked in this group `since` then has moved while the mount was out of contact.
    pub(crate) fn has_missed_move(&self, caller: &Caller, file: Gfid, since: Instant) -> Result<bool, Errno> {
        let state = || self.shared.state.read().expect("no panic holds it");
        let is_recent = || driver::since(state().table_seen.max(since)) < TABLE_DELAY_MAX / 2;
        if !is_recent() {
            caller.waits().map(|()| self.ask_unless(is_recent))?;
        }
        Ok(!self.is_home_of(file) && state().missed_move > Some(since))
    }

    pub(crate) fn lock_fence(&self) -> &LockFence {
        &self.shared.lock_fence
    }

    pub(crate) fn disputes(&self) -> &Disputes {
        &self.shared.disputes
    }

    pub(crate) fn top(&self) -> &OnceLock<Gfid> {
        &self.shared.top
    }

    pub(crate) fn troubles(&self) -> &TroubleLog {
        &self.shared.troubles
    }

    pub(crate) fn stats(&self) -> &Arc<Stats> {
        &self.shared.stats
    }

    /// The mount is in use, or its servers change. Otherwise it seldom asks for a newer view.
    pub(crate) fn note_activity(&self) {
        self.shared.activity.unpark();
    }

    /// What [`View::note_activity`] wakes.
    pub(crate) fn activity(&self) -> Arc<Parker> {
        Arc::clone(&self.shared.activity)
    }

    pub(crate) fn network(&self) -> &dyn Network {
        &*self.shared.network
    }

    pub(crate) fn current(&self) -> VolumeView {
        self.shared.current()
    }

    pub(crate) fn format_level(&self) -> FormatLevel {
        self.shared.state.read().expect("no panic holds it").view.volume.format_level()
    }

    pub(crate) fn route(&self) -> Route {
        self.shared.state.read().expect("no panic holds it").routes[self.group].clone()
    }

    /// See [`Route::life`].
    pub(crate) fn life(&self) -> (BrickId, u64) {
        self.shared.state.read().expect("no panic holds it").routes[self.group].life()
    }

    /// See [`crate::group::lease::LeaseClient::verifier`].
    pub(crate) fn verifier(&self) -> u64 {
        self.shared.state.read().expect("no panic holds it").routes[self.group].verifier
    }

    /// How long background work pauses, as a multiple of its working time.
    pub(crate) fn throttle(&self) -> u32 {
        self.shared.state.read().expect("no panic holds it").view.volume.options().mover_rests()
    }

    /// Whether the volume squashes any users.
    pub(crate) fn squashes(&self) -> bool {
        self.shared.state.read().expect("no panic holds it").view.volume.options().squash().is_on()
    }

    pub(crate) fn no_atime(&self) -> NoAtime {
        self.shared.state.read().expect("no panic holds it").no_atime
    }

    pub(crate) fn set_no_atime(&self, no_atime: NoAtime) {
        self.shared.state.write().expect("no panic holds it").no_atime = no_atime;
    }

    /// The group's bricks that are in sync, with their addresses.
    pub(crate) fn in_sync(&self) -> Vec<(BrickId, String)> {
        let view = &self.shared.state.read().expect("no panic holds it").view;
        let bricks = view.groups.get(self.group).into_iter().flat_map(|group| &group.in_sync);
        bricks.filter_map(|brick| Some((*brick, view.bricks.get(brick)?.clone()))).collect()
    }

    /// Takes a configuration that a brick told; false when it is nothing new.
    pub(crate) fn learn(&self, config: GroupConfig) -> bool {
        let mut state = self.shared.state.write().expect("no panic holds it");
        // Only a view with a new epoch shows that a stopped volume was started again, so that epoch must not be known before.
        if state.service == Service::Stopped || state.view.groups.get(self.group).is_none_or(|known| known.epoch >= config.epoch) {
            return false;
        }
        let verifier = state.routes[self.group].verifier + u64::from(all_restarted(&state.view.groups[self.group], &config));
        state.view.groups[self.group] = config;
        let version = state.routes[self.group].version + 1;
        state.routes[self.group] = Route { verifier, ..route_of(&state.view, self.group, version) };
        self.shared.save(&state);
        true
    }

    /// Which groups there are, and where the buckets are.
    pub(crate) fn known(&self) -> Known {
        let state = self.shared.state.read().expect("no panic holds it");
        let volume = &state.view.volume;
        Known {
            table: volume.buckets.clone(),
            groups: volume.group_numbers().collect(),
            is_plain: volume.is_plain(),
            keep_free: volume.options().keep_free(),
            stripes_from: volume.options().stripes_from(),
            level: volume.format_level(),
        }
    }

    /// The same, after the servers were asked for a table that is newer than `version`, unless one has come by itself.
    pub(crate) fn known_after(&self, version: u64) -> Known {
        self.ask_unless(|| self.known().table.version > version);
        self.known()
    }

    /// What this mount may defer.
    pub(crate) fn behind(&self, may: bool) -> Behind {
        let options = self.shared.state.read().expect("no panic holds it").behind;
        Behind { writes: options.writes && may, ..options }
    }

    pub(crate) fn table_version(&self) -> u64 {
        self.shared.state.read().expect("no panic holds it").view.volume.buckets.version
    }

    /// See [`crate::group::lease::LeaseClient::is_home_of`].
    pub(crate) fn is_home_of(&self, gfid: brickraft_vocabulary::fop::Gfid) -> bool {
        self.shared.state.read().expect("no panic holds it").view.volume.buckets.group_of(gfid.bucket()) == self.group
    }

    /// Whether the group was taken away.
    pub(crate) fn has_gone(&self) -> bool {
        let state = self.shared.state.read().expect("no panic holds it");
        state.view.volume.groups.get(self.group).is_none_or(Vec::is_empty)
    }

    /// Whether the volume was deleted, or closed to this host.
    pub(crate) fn is_deleted(&self) -> bool {
        self.shared.state.read().expect("no panic holds it").service == Service::Deleted
    }

    /// False when nothing can be done with the volume before an operator does something.
    pub(crate) fn is_in_service(&self) -> bool {
        !matches!(self.shared.state.read().expect("no panic holds it").service, Service::Stopped | Service::Deleted)
    }

    /// Asks the servers for the volume's records, which have changed.
    pub(crate) fn reload(&self) {
        self.ask_unless(|| false);
    }

    /// The figures of all groups from one server, if the volume has too many to ask each.
    pub(crate) fn usage(&self) -> Option<Vec<StatFs>> {
        self.shared.state.read().expect("no panic holds it").view.volume.group_numbers().nth(SMALL_VOLUME_GROUPS_MAX)?;
        let servers = self.shared.sample_servers();
        servers.iter().filter(|_| self.is_in_service()).find_map(|server| self.network().usage(server, &self.shared.name, SILENCE_MAX))
    }

    /// Asks the servers, unless `known` or somebody else has asked since this was called.
    fn ask_unless(&self, known: impl Fn() -> bool) {
        let called = driver::now();
        let mut asked = self.shared.asking.lock().expect("no panic holds it");
        if !known() && *asked < called {
            self.shared.ask();
            *asked = driver::now();
        }
    }

    /// As [`View::refresh`], but at most once in [`ASK_AGAIN`].
    pub(crate) fn refresh_slowly(&self, version: u64) {
        let due = self.shared.asking.try_lock().is_ok_and(|asked| driver::since(*asked) >= ASK_AGAIN);
        if due {
            self.refresh(version);
        }
    }

    /// A server has answered a heartbeat that was `sent` then with the digest of its view.
    pub(crate) fn confirm(&self, digest: u64, sent: Instant) {
        let mut state = self.shared.state.write().expect("no panic holds it");
        state.confirmed = (state.digest == digest && state.service == Service::Open).then_some(sent);
        state.table_seen = state.confirmed.map_or(state.table_seen, |confirmed| confirmed.max(state.table_seen));
    }

    /// Asks one server after the other until one answers. Those before it that are none of the cluster's any more are forgotten.
    /// Nobody is asked while heartbeats [confirm](Self::confirm) the view.
    pub(crate) fn look_around(&self) {
        let confirmed = self.shared.state.read().expect("no panic holds it").confirmed;
        if confirmed.is_none_or(|sent| driver::since(sent) >= VIEW_CONFIRMED_FOR) {
            self.shared.look_around();
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.activity.unpark();
    }
}

impl Shared {
    fn current(&self) -> VolumeView {
        self.state.read().expect("no panic holds it").view.clone()
    }

    /// A few of the pool's servers to ask.
    fn sample_servers(&self) -> Vec<String> {
        let state = self.state.read().expect("no panic holds it");
        sample(&state.view.servers, &state.responsive)
    }

    /// Asks a few servers until one knows something new.
    fn ask(&self) {
        let (mut answered, mut unknown, mut refusal) = (Vec::new(), 0, String::new());
        let servers = self.sample_servers();
        let (asked, answers) = (servers.len(), self.ask_all(servers));
        let mut until = driver::now() + ASK_TIMEOUT;
        while let Ok((server, answer)) = answers.recv_timeout(until.saturating_duration_since(driver::now())) {
            match answer {
                Ok(new) => {
                    answered.push(server);
                    let stale = self.take(new);
                    if !stale {
                        break;
                    }
                    until = until.min(driver::now() + STRAGGLERS);
                }
                Err(e) => {
                    tracing::debug!(%server, %e, "cannot get the volume's configuration from this server");
                    if let Unanswered::Refused(why) = e {
                        (unknown, refusal) = (unknown + 1, why);
                    }
                }
            }
        }
        if answered.is_empty() && unknown * 2 > asked {
            self.is_unknown(&refusal);
        }
        let mut state = self.state.write().expect("no panic holds it");
        state.responsive = answered.first().unwrap_or(&state.responsive).clone();
    }

    /// Tells the log what a server says, once.
    fn is_refused(&self, why: &str) {
        let mut told = self.refusal.lock().expect("no panic holds it");
        if *told != why {
            tracing::warn!("the servers refuse this mount: {why}");
            why.clone_into(&mut told);
        }
    }

    /// Most servers say that there is no such volume, or that this host may not use it.
    fn is_unknown(&self, refusal: &str) {
        let mut state = self.state.write().expect("no panic holds it");
        match state.service {
            Service::Unknown(since) if driver::since(since) >= FAILOVER => self.turns(&mut state, Service::Deleted),
            Service::Unknown(_) | Service::Deleted => {}
            Service::Open | Service::Stopped => {
                self.is_refused(refusal);
                state.service = Service::Unknown(driver::now());
            }
        }
    }

    /// Notes whether the volume can be used, and tells the log of a change.
    fn turns(&self, state: &mut State, now: Service) {
        let (before, name) = (std::mem::replace(&mut state.service, now), &state.view.volume.name);
        match now {
            _ if before == now => {}
            Service::Open if before == Service::Stopped => tracing::warn!("volume {name} was started again: the mount goes on"),
            Service::Stopped => {
                tracing::error!("volume {name} was stopped: every call fails until it is started again (brickraft volume start {name})");
            }
            Service::Deleted => tracing::error!("volume {name} was deleted, or closed to this host: every call fails"),
            Service::Open | Service::Unknown(_) => {}
        }
    }

    /// All at once: one that is gone must not keep the caller from the others' answers.
    fn ask_all(&self, servers: Vec<String>) -> mpsc::Receiver<(String, Result<VolumeView, Unanswered>)> {
        let (answers, receiver) = mpsc::channel();
        for server in servers {
            let (answers, network, name) = (answers.clone(), self.network.clone(), self.name.clone());
            let asking = thread::spawn("view", move || {
                let answer = network.view(&server, &name, ASK_TIMEOUT);
                let _ = answers.send((server, answer));
            });
            if let Err(e) = asking {
                tracing::warn!(%e, "cannot start a thread to ask a server");
            }
        }
        receiver
    }

    fn look_around(&self) {
        let servers = self.current().servers;
        for (silent, server) in servers.iter().enumerate() {
            let answer = self.network.view(server, &self.name, ASK_TIMEOUT);
            if let Err(Unanswered::Refused(why)) = &answer {
                self.is_refused(why);
            }
            if let Ok(new) = answer {
                self.refusal.lock().expect("no panic holds it").clear();
                let gone: Vec<&String> = servers[..silent].iter().filter(|s| !new.servers.contains(s)).collect();
                self.take(new.clone());
                self.state.write().expect("no panic holds it").view.servers.retain(|s| !gone.contains(&s));
                return;
            }
        }
    }

    /// Takes a server's view; true when that server knew nothing newer.
    fn take(&self, new: VolumeView) -> bool {
        let mut state = self.state.write().expect("no panic holds it");
        if new.volume.id != state.view.volume.id {
            self.turns(&mut state, Service::Deleted);
            return true;
        }
        let is_newer =
            |a: &VolumeView, b: &VolumeView| (0..a.groups.len()).any(|n| a.groups[n].epoch > b.groups.get(n).map_or(0, |g| g.epoch));
        let (known, told) = (state.view.volume.buckets.version, new.volume.buckets.version);
        if told < known {
            return true;
        }
        let unseen = driver::since(std::mem::replace(&mut state.table_seen, driver::now()));
        let has_missed_move = told > known && unseen >= TABLE_DELAY_MAX;
        state.missed_move = has_missed_move.then(driver::now).or(state.missed_move);
        let stale = !is_newer(&new, &state.view) && told == known && new.groups.len() <= state.view.groups.len();
        if stale && is_newer(&state.view, &new) {
            return true;
        }
        // Bricks that are started anew begin a new epoch: who calls the volume started in the old one has not heard of its end.
        if new.volume.status != VolumeStatus::Started {
            self.turns(&mut state, Service::Stopped);
        } else if !stale || state.service != Service::Stopped {
            self.turns(&mut state, Service::Open);
        }
        let mut servers = std::mem::take(&mut state.view.servers);
        servers.extend(new.servers.iter().filter(|s| !servers.contains(s)).cloned().collect::<Vec<_>>());
        let mut view = VolumeView { servers, ..new };
        // A brick may have told more of its own group than this server knows.
        // One with other bricks has taken the number of a group that was removed, and counts its epochs from 1.
        let is_same = |a: &GroupConfig, b: &GroupConfig| told == known || a.members.iter().any(|brick| b.members.contains(brick));
        for (group, known) in view.groups.iter_mut().zip(&state.view.groups).filter(|(new, old)| new.epoch < old.epoch && is_same(new, old))
        {
            group.clone_from(known);
        }
        let mut moved = false;
        for group in state.routes.len()..view.groups.len() {
            state.routes.push(route_of(&view, group, 1));
        }
        let State { routes, view: old, .. } = &mut *state;
        for (group, route) in routes.iter_mut().enumerate() {
            // The files of a removed group were synced when they moved. It may have restarted before that, if this mount was cut off.
            let restarted = old.groups.get(group).is_some_and(|old| match view.groups.get(group).filter(|new| is_same(old, new)) {
                Some(new) => all_restarted(old, new),
                None => has_missed_move && !old.members.is_empty(),
            });
            let next = Route { verifier: route.verifier + u64::from(restarted), ..route_of(&view, group, route.version + 1) };
            if next.epoch != route.epoch || next.address != route.address || next.life() != route.life() {
                (*route, moved) = (next, true);
            }
        }
        self.has_sessions.fetch_or(view.volume.format_level() >= FormatLevel::V5, Ordering::Relaxed);
        self.note_received_cut(&view.volume);
        (state.behind, state.digest, state.view) = (view.volume.options().behind(), view.digest(), view);
        self.save(&state);
        stale && !moved
    }
}

/// Whether no brick has stayed in sync and running from `old` to `new`. A brick gets a new incarnation when it restarts or falls out of sync.
fn all_restarted(old: &GroupConfig, new: &GroupConfig) -> bool {
    old != new && !new.incarnations.iter().any(|(&brick, &life)| new.holds(brick, life) && old.holds(brick, life))
}

fn route_of(view: &VolumeView, group: usize, version: u64) -> Route {
    let group = view.groups.get(group).cloned().unwrap_or_default();
    let incarnation = group.incarnations.get(&group.primary).copied().unwrap_or(0);
    Route {
        primary: group.primary,
        incarnation,
        address: view.bricks.get(&group.primary).cloned().unwrap_or_default(),
        epoch: group.epoch,
        version,
        verifier: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verifier_changes_only_when_no_brick_kept_running() {
        let config = |in_sync: &[BrickId], lives: [u64; 2]| GroupConfig {
            in_sync: in_sync.to_vec(),
            ..GroupConfig::initial(&[1, 2], [(1, lives[0]), (2, lives[1])].into())
        };
        let rolling =
            [config(&[1, 2], [1, 1]), config(&[2], [1, 1]), config(&[2, 1], [2, 1]), config(&[1], [2, 1]), config(&[1, 2], [2, 2])];
        assert!(!rolling.windows(2).any(|step| all_restarted(&step[0], &step[1])));
        assert!(all_restarted(&rolling[0], &rolling[3]), "the mount missed the steps in between");
        assert!(all_restarted(&rolling[1], &config(&[2], [1, 2])), "the survivor restarted too");
    }
}
