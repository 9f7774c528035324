//! Opens the member's files, and replaces them from its peers if they are damaged: docs/store.md, "A damaged store".
//!
//! Nothing is removed before a new store is complete. A marker says what is being replaced, so a crash makes the next start begin again.

use super::data_dir::{free_name, replace_file};
use super::join::{LOG, PEERS, STORE};
use super::removal::Removed;
use anyhow::{Context as _, Result, anyhow};
use brickraft_engine::io::background::BackgroundIo;
use brickraft_engine::kv::types::Keyspace;
use brickraft_engine::kv::{Damage, Store, StoreError};
use brickraft_engine::member::identity::{Identity, IdentityError};
use brickraft_engine::member::repair::{LogState, Refilled, refill};
use brickraft_engine::member::{Clock, MemberConfig, MemberCore, OpenError, Start};
use brickraft_engine::types::NodeId;
use brickraft_net::peers::{self, Addresses, MembersAnswer, PeerAddress, RepairClient, Tls, Who};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use thiserror::Error;
use tokio::sync::watch;

/// The key-value store's cache, in bytes.
const CACHE_BYTES: usize = 64 << 20;
const MARKER: &str = "damaged.json";
/// The directory that the new store is received in.
const RECEIVED: &str = "refill";
/// The directory that keeps the last store which the majority has outvoted.
const DIVERGED: &str = "diverged";
/// All files of a store. The one that leads to the others is last.
const STORE_FILES: [&str; 3] = ["kv.history", "kv.redb.sums", STORE];
const RETRY_MIN: Duration = Duration::from_secs(1);

/// The member has found damage, and has stopped. Its next start deals with it.
#[derive(Debug, Error)]
#[error("{0}; restarting to verify it, and to refill it from the other members if need be")]
pub(crate) struct NeedsRestart(Damage);

/// What a start has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Action {
    /// Scrub the store, and replace it if that fails.
    Verify,
    /// Replace the store, and keep the old one: it is intact, and may hold the only copy of something.
    SetStoreAside,
    ReplaceStore,
    ReplaceStoreAndLog,
}

#[derive(Debug, Serialize, Deserialize)]
struct Marker {
    action: Action,
    cause: String,
}

impl Marker {
    /// For a member that cannot be opened; `None` if that is not because of damage.
    fn of(error: &anyhow::Error) -> Option<Self> {
        let action = match (error.downcast_ref::<OpenError>(), error.downcast_ref::<StoreError>()) {
            (Some(e), _) if e.is_log_damage() => Action::ReplaceStoreAndLog,
            (Some(e), _) if e.is_damage() => Action::ReplaceStore,
            (_, Some(e)) if e.is_damage() => Action::ReplaceStore,
            _ => return None,
        };
        // The engine's advice is for programs that have no refill.
        let text = error.to_string();
        let cause = text.split("remove this member's data").next().unwrap_or_default().trim_end_matches(", or ");
        Some(Self { action, cause: cause.trim_end_matches([' ', ';', ':']).into() })
    }

    /// The error of a member that nobody can refill.
    fn advice(&self) -> anyhow::Error {
        let salvage =
            "\n- start it once with --force-new-cluster, which keeps its store and loses the latest writes, as a rule those of 30 s";
        anyhow!(
            "{}\nThis member knows no other member to refill it from. If it has any, run `brickraft member replace` there. Otherwise:\n\
             - restore a backup with `brickraft snapshot restore FILE --data-dir NEW`, and start on that directory{}",
            self.cause,
            if self.action == Action::ReplaceStoreAndLog { salvage } else { "" }
        )
    }
}

/// The content of [`PEERS`].
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SavedPeers {
    identity: Identity,
    /// Id, `host:port`, and whether the URL is https.
    members: Vec<(NodeId, String, bool)>,
}

impl SavedPeers {
    fn addresses(self) -> Addresses {
        self.members.into_iter().map(|(id, address, tls)| (id, PeerAddress { address, tls })).collect()
    }
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|e| if e.kind() == ErrorKind::NotFound { Ok(()) } else { Err(e) })
}

fn remove(path: &Path) -> Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    unless_missing(removed).with_context(|| format!("remove {}", path.display()))
}

fn sync(dir: &Path) -> Result<()> {
    File::open(dir).and_then(|dir| dir.sync_all()).with_context(|| format!("sync {}", dir.display()))
}

fn move_store(from: &Path, to: &Path) -> Result<()> {
    for name in STORE_FILES {
        unless_missing(fs::rename(from.join(name), to.join(name))).with_context(|| format!("move {name} to {}", to.display()))?;
    }
    sync(to).and_then(|()| sync(from))
}

/// A member's directory.
#[derive(Clone, Debug)]
pub(super) struct MemberDir(pub PathBuf);

/// What opening a member takes, besides its files.
pub(super) struct Opening {
    pub config: MemberConfig,
    pub start: Start,
    pub clock: Clock,
    pub who: Who,
    pub tls: Tls,
    /// The peers that the flags name, for a member that has not saved its own list.
    pub addresses: Addresses,
}

impl MemberDir {
    /// Saves where the members are, since the store that says so may be what is lost.
    pub(super) fn save_peers(&self, identity: &Identity, addresses: &Addresses) -> Result<()> {
        let members = addresses.iter().map(|(id, peer)| (*id, peer.address.clone(), peer.tls)).collect();
        let saved = SavedPeers { identity: identity.clone(), members };
        if self.saved_peers().as_ref() == Some(&saved) {
            Ok(())
        } else {
            replace_file(&self.0.join(PEERS), &serde_json::to_vec(&saved)?, 0o600)
        }
    }

    fn saved_peers(&self) -> Option<SavedPeers> {
        serde_json::from_slice(&fs::read(self.0.join(PEERS)).ok()?).ok()
    }

    /// For an empty directory. If the others know that this member has run, it has lost its data, and must not vote as if it were new.
    pub(super) async fn notice_emptied(&self, identity: &Identity, opening: &Opening) -> Result<()> {
        let answer = latest_members(opening, &opening.addresses).await;
        let has_run = answer.is_some_and(|answer| answer.membership.info(opening.who.id).is_some_and(|me| !me.client_urls.is_empty()));
        // With this file, the missing store counts as damage.
        if has_run { self.save_peers(identity, &opening.addresses) } else { Ok(()) }
    }

    /// Writes the identity file again if it is damaged or missing, and a copy is there.
    pub(super) fn restore_identity(&self) -> Result<()> {
        let Some(saved) = self.saved_peers() else { return Ok(()) };
        match Identity::load(&self.0) {
            Err(IdentityError::Damaged { .. }) => Identity::give_up(&self.0)?,
            Ok(None) => {}
            _ => return Ok(()),
        }
        tracing::error!("the identity file in {} was damaged or missing, and is restored. Check the disk", self.0.display());
        Ok(saved.identity.claim(&self.0).map(drop)?)
    }

    /// Records what a running member has found, and returns the error that it ends with.
    pub(super) fn record(&self, damage: &Damage) -> anyhow::Error {
        let action = if matches!(damage, Damage::Diverged(_)) { Action::SetStoreAside } else { Action::Verify };
        match self.write_marker(&Marker { action, cause: damage.to_string() }) {
            Ok(()) => NeedsRestart(damage.clone()).into(),
            Err(e) => e.context(format!("{damage}, and its disk refuses writes")),
        }
    }

    fn write_marker(&self, marker: &Marker) -> Result<()> {
        replace_file(&self.0.join(MARKER), &serde_json::to_vec(marker)?, 0o600)
    }

    /// A marker that cannot be understood may have asked for anything.
    fn read_marker(&self) -> Result<Option<Marker>> {
        let path = self.0.join(MARKER);
        let worst = |e| Marker { action: Action::ReplaceStoreAndLog, cause: format!("{} is damaged: {e}", path.display()) };
        match fs::read(&path) {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            text => Ok(Some(serde_json::from_slice(&text.with_context(|| format!("read {}", path.display()))?).unwrap_or_else(worst))),
        }
    }

    fn remove_marker(&self) -> Result<()> {
        remove(&self.0.join(RECEIVED))?;
        remove(&self.0.join(MARKER)).and_then(|()| sync(&self.0))
    }

    fn log(&self) -> Result<BackgroundIo> {
        let dir = self.0.join(LOG);
        BackgroundIo::open(&dir).with_context(|| format!("open the WAL directory {}", dir.display()))
    }

    /// Opens the member. If it is damaged, this calls `before_refill`, and waits for as long as its peers cannot refill it.
    pub(super) async fn open(&self, opening: &Opening, before_refill: impl FnOnce()) -> Result<MemberCore<BackgroundIo>> {
        super::page_cache::drop_below(&self.0, 1).with_context(|| format!("open the files in {}", self.0.display()))?;
        let is_forced = opening.config.force_new_cluster;
        let marker = match self.read_marker()? {
            // Who forces a new cluster has chosen this member's store.
            Some(marker) if marker.action == Action::ReplaceStoreAndLog || (marker.action != Action::Verify && !is_forced) => marker,
            marker => match self.open_as_it_is(opening, marker.is_some()) {
                Ok(core) => return marker.map_or(Ok(()), |_| self.remove_marker()).map(|()| core),
                Err(e) => Marker::of(&e).ok_or_else(|| anyhow!("{e:#}"))?,
            },
        };
        let addresses = self.saved_peers().map_or_else(|| opening.addresses.clone(), SavedPeers::addresses);
        if is_forced && marker.action == Action::ReplaceStoreAndLog {
            self.give_log_up(opening, &marker).with_context(|| marker.cause.clone())?;
        } else if is_forced || addresses.keys().all(|id| *id == opening.who.id) {
            return Err(marker.advice());
        } else {
            tracing::error!(
                cause = marker.cause,
                "this member's data is damaged; it refills itself from the other members. Check its disk"
            );
            before_refill();
            self.replace(opening, marker, addresses).await?;
        }
        self.open_as_it_is(opening, false)
    }

    /// Gives the store a new log, for `--force-new-cluster`. The old segments get other names.
    fn give_log_up(&self, opening: &Opening, marker: &Marker) -> Result<()> {
        let store = self.open_store(true)?;
        self.write_marker(marker)?;
        let log = self.log()?;
        for path in fs::read_dir(self.0.join(LOG))?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()? {
            if path.extension().is_some_and(|extension| extension == "log") {
                fs::rename(&path, free_name(&path, ".damaged"))?;
            }
        }
        Refilled::from_own(&store).replace_log(log, opening.config.wal.clone())?;
        let revision = store.revision(Keyspace::User).0;
        tracing::error!(
            cause = marker.cause,
            revision,
            "--force-new-cluster: the log is given up; all writes after this revision are lost"
        );
        self.remove_marker()
    }

    fn open_store(&self, scrubs: bool) -> Result<Store> {
        let path = self.0.join(STORE);
        // If its log is gone too, it would pass for a new member, and forget its votes. Opening an empty store removes the history files.
        if self.0.join(PEERS).exists() && path.metadata().map_or_else(|e| e.kind() == ErrorKind::NotFound, |file| file.len() == 0) {
            return Err(OpenError::Mismatch(format!("{} is missing or empty", path.display())).into());
        }
        let store = Store::open(&path, CACHE_BYTES)?;
        if scrubs {
            store.scrub()?;
        }
        Ok(store)
    }

    fn open_as_it_is(&self, opening: &Opening, scrubs: bool) -> Result<MemberCore<BackgroundIo>> {
        let store = self.open_store(scrubs)?;
        let Opening { config, start, clock, .. } = opening;
        Ok(MemberCore::open(config.clone(), start.clone(), self.log()?, Arc::new(store), clock.now(), rand::random())?)
    }

    async fn replace(&self, opening: &Opening, mut marker: Marker, addresses: Addresses) -> Result<()> {
        let wal = &opening.config.wal;
        let mut log = LogState::read(self.log()?, wal.clone())?;
        if marker.action == Action::ReplaceStoreAndLog && log != LogState::Lost {
            // Only the store shows that the log has lost its end, and the store may be deleted to make room.
            self.write_marker(&marker)?;
            log = LogState::Lost;
        }
        let refilled = self.receive(opening, log, addresses).await?;
        if marker.action == Action::SetStoreAside {
            let aside = self.0.join(DIVERGED);
            remove(&aside)?;
            fs::create_dir(&aside).with_context(|| format!("create {}", aside.display()))?;
            move_store(&self.0, &aside)?;
            tracing::warn!("the store that differed was moved to {}; it may hold writes that the others lack", aside.display());
        }
        marker.action = if log == LogState::Lost { Action::ReplaceStoreAndLog } else { Action::ReplaceStore };
        self.write_marker(&marker)?;
        STORE_FILES.iter().rev().try_for_each(|name| remove(&self.0.join(name)))?;
        move_store(&self.0.join(RECEIVED), &self.0)?;
        refilled.replace_log(self.log()?, wal.clone())?;
        self.remove_marker()?;
        tracing::info!("this member has been refilled");
        Ok(())
    }

    /// Tries until a store has arrived in [`RECEIVED`].
    async fn receive(&self, opening: &Opening, log: LogState, addresses: Addresses) -> Result<Refilled> {
        let (known, watched) = watch::channel(addresses);
        let (client, dir) = (RepairClient::new(opening.who, opening.tls.clone(), watched), self.0.join(RECEIVED));
        let mut reported = String::new();
        loop {
            let began = Instant::now();
            let addresses = known.borrow().clone();
            let answer = latest_members(opening, &addresses).await;
            if answer.as_ref().is_some_and(|answer| answer.has_leader && !answer.membership.contains(opening.who.id)) {
                return Err(Removed::new(opening.who.id, self.0.parent().unwrap_or(&self.0)).into());
            }
            let current = answer.map(|answer| answer.membership);
            known.send_modify(|known| known.extend(current.iter().flat_map(super::member::addresses)));
            let sources = current.map_or_else(|| Vec::from_iter(known.borrow().keys().copied()), |members| members.ids().collect());
            remove(&dir)?;
            fs::create_dir(&dir).with_context(|| format!("create {}", dir.display()))?;
            let store = Arc::new(Store::open(&dir.join(STORE), CACHE_BYTES)?);
            match refill(opening.who.id, log, &client, &sources, &store).await {
                Ok(refilled) => return Ok(refilled),
                Err(why) if why == reported => {}
                Err(why) => {
                    tracing::warn!(why, "cannot refill this member yet, and keeps trying; see \"A damaged store\" in docs/store.md");
                    reported = why;
                }
            }
            // A transfer that fails at its end, on a full disk perhaps, must not keep the others busy.
            tokio::time::sleep(RETRY_MIN.max(began.elapsed())).await;
        }
    }
}

/// The latest membership that one of these members knows. It may have changed while this one was down.
async fn latest_members(Opening { who, tls, .. }: &Opening, addresses: &Addresses) -> Option<MembersAnswer> {
    let others = addresses.iter().filter(|(id, _)| **id != who.id);
    let answers = futures_util::future::join_all(others.map(|(_, address)| peers::ask_members(address, tls.told.as_ref()))).await;
    let ours = answers.into_iter().flatten().filter(|answer| answer.cluster_id == who.cluster_id);
    ours.max_by_key(|answer| answer.applied)
}
