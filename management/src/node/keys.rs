//! What this server has of its cluster's authority, in its data directory and in use: `access/<cluster>.json`.
//!
//! The file holds what opens the authority's key in the store, the server's own certificate with its key, and whether the cluster is
//! secure. So a server that starts speaks to the others before it can read the store. A server that joins gets the file from who probes it.

use super::authority;
use super::cluster::{Change, Cluster};
use super::data_dir::{make_private, replace_file};
use super::secure::tidy;
pub use crate::protocol::{Handover, Secret};
use crate::records::{AuthorityRecord, ClusterView, IdentityRecord, identity_key};
use anyhow::{Context, Result};
use brickraft_driver::task;
use brickraft_engine::types::NodeId;
use brickraft_net::hex;
use brickraft_net::identity::{Guard, Identity, Pool, ends, validity};
use brickraft_net::seal::KEY_BYTES;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::watch;

/// Once a cluster is secure, its servers take what others send in plain for so long: they do not learn of it at the same moment.
const CLOSING: Duration = Duration::from_secs(3);
/// How often a server looks whether its certificate must be renewed.
const LOOK: Duration = Duration::from_secs(3600);
/// What could not be written is tried again after so long.
const AGAIN: Duration = Duration::from_secs(1);
/// A certificate is renewed when less than this is left of it.
const LEFT_MIN: Duration = Duration::from_secs(24 * 3600 * authority::SERVER_DAYS as u64 / 3);

/// The file's content.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Held {
    /// Opens the authority's key.
    sealing_key: Secret,
    /// The authority that has signed the identity; 0: there is none yet.
    generation: u64,
    /// See `brickraft_net::identity`.
    identity: Secret,
    /// Only certificates are believed.
    secure: bool,
}

/// See the module's text. Clones are one, in all of the server's threads.
#[derive(Clone)]
pub struct Keys(Arc<Shared>);

struct Shared {
    path: PathBuf,
    held: Mutex<Option<Held>>,
    pool: Pool,
    guard: watch::Sender<Guard>,
}

fn path(data_dir: &Path, cluster_id: u64) -> PathBuf {
    data_dir.join("access").join(format!("{cluster_id:016x}.json"))
}

/// Nobody else may read it.
fn write(path: &Path, held: &Held) -> Result<()> {
    let dir = path.parent().context("a directory")?;
    make_private(dir).with_context(|| format!("create {}", dir.display()))?;
    replace_file(path, &serde_json::to_vec_pretty(held)?, 0o600)
}

fn read(path: &Path) -> Result<Option<Held>> {
    match std::fs::read(path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e).with_context(|| format!("read {}", path.display())),
        Ok(bytes) => serde_json::from_slice(&bytes).map(Some).with_context(|| {
            format!("{} is damaged; remove it, and run `brickraft peer probe` for this server on another one", path.display())
        }),
    }
}

fn bytes(key: &Secret) -> Result<[u8; KEY_BYTES]> {
    hex::decode(&key.0).and_then(|key| key.try_into().ok()).context("the sealing key is invalid")
}

/// Whether the certificate is good for long enough, by this server's clock.
fn is_fresh(identity: &Identity) -> bool {
    let now = brickraft_driver::wall().duration_since(UNIX_EPOCH).unwrap_or_default();
    let until =
        identity.certificate().ok().and_then(|certificate| validity(&certificate)).map_or(0, |(_, until)| until.max(0).unsigned_abs());
    until > (now + LEFT_MIN).as_secs()
}

impl Keys {
    /// Reads what there is for this cluster.
    ///
    /// # Errors
    /// The file is there and cannot be used.
    pub fn open(data_dir: &Path, cluster_id: u64) -> Result<Self> {
        let path = path(data_dir, cluster_id);
        let held = read(&path)?;
        let own = held.as_ref().filter(|held| held.generation > 0);
        let identity = match own {
            Some(held) => Identity::read(&held.identity.0).with_context(|| format!("{}", path.display()))?,
            None => Identity::read(&authority::throwaway()?)?,
        };
        let is_secure = own.is_some_and(|held| held.secure);
        let (guard, watched) = watch::channel(if is_secure { Guard::Closed } else { Guard::Open });
        let pool = Pool { acceptor: identity.acceptor()?, connector: identity.connector()?, guard: watched };
        Ok(Self(Arc::new(Shared { path, held: Mutex::new(held), pool, guard })))
    }

    /// What the server speaks TLS with.
    #[must_use]
    pub fn pool(&self) -> &Pool {
        &self.0.pool
    }

    /// How much is believed without a certificate.
    #[must_use]
    pub fn guard(&self) -> Guard {
        *self.0.guard.borrow()
    }

    fn held(&self) -> std::sync::MutexGuard<'_, Option<Held>> {
        self.0.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// When the certificate that the cluster's authority gave this server ends, in seconds since 1970; `None`: it has none.
    #[must_use]
    pub fn ends(&self) -> Option<u64> {
        self.held().as_ref().and_then(|held| ends(held.identity.0.as_bytes()))
    }

    /// What opens the authority's key, if this server was given it.
    #[must_use]
    pub fn sealing_key(&self) -> Option<[u8; KEY_BYTES]> {
        self.held().as_ref().and_then(|held| bytes(&held.sealing_key).ok())
    }

    /// Notes what opens the authority's key, for this cluster.
    ///
    /// # Errors
    /// The file system's own.
    pub fn take(&self, sealing_key: &[u8; KEY_BYTES]) -> Result<()> {
        let mut held = self.held();
        let sealing_key = Secret(hex::encode(sealing_key));
        if held.as_ref().is_some_and(|held| held.sealing_key == sealing_key) {
            return Ok(());
        }
        let fresh = Held { sealing_key, generation: 0, identity: Secret(String::new()), secure: false };
        write(&self.0.path, &fresh)?;
        *held = Some(fresh);
        Ok(())
    }

    /// Brings certificate and rules in line with the cluster's authority; true when that is done.
    fn follow(&self, record: &AuthorityRecord, id: NodeId) -> Result<bool> {
        let mut held = self.held();
        let Some(now) = held.as_ref() else { return Ok(false) };
        let trusted = authority::trusted(record);
        let is_current = now.generation == record.generation
            && now.identity.0.ends_with(&trusted)
            && Identity::read(&now.identity.0).is_ok_and(|identity| is_fresh(&identity));
        if is_current && now.secure == record.secure {
            return Ok(true);
        }
        let mut next = now.clone();
        next.secure = record.secure;
        if !is_current {
            next.identity = Secret(authority::server(record, &bytes(&now.sealing_key)?, id.0)?);
            next.generation = record.generation;
        }
        write(&self.0.path, &next)?;
        let identity = Identity::read(&next.identity.0)?;
        self.0.pool.acceptor.renew(&identity.acceptor()?);
        self.0.pool.connector.renew(&identity.connector()?);
        *held = Some(next);
        Ok(true)
    }

    /// Keeps certificate and rules in line with the records, for as long as the server runs.
    pub async fn keep(self, id: NodeId, cluster: Cluster) {
        let mut changes = cluster.changes();
        changes.mark_changed();
        let mut told = String::new();
        loop {
            if let Ok(Err(_)) = task::timeout(LOOK, changes.changed()).await {
                return;
            }
            let view = changes.borrow_and_update().clone();
            let Some(record) = view.authority() else { continue };
            match self.follow(record, id) {
                Ok(true) => {
                    if !self.announce(id, &cluster, &view, record).await {
                        task::sleep(AGAIN).await;
                        changes.mark_changed();
                    } else if cluster.member().last_status().is_leader() {
                        tidy(&cluster, &view, record).await;
                    }
                }
                result => {
                    let why =
                        result.err().map_or_else(|| "this server has not received the authority's key".to_owned(), |e| format!("{e:#}"));
                    if told != why {
                        tracing::error!(%why, "the cluster's certificate authority cannot be used; `brickraft cluster secure` creates a new one");
                        told = why;
                    }
                    continue;
                }
            }
            told.clear();
            if record.secure && self.guard() == Guard::Open {
                tracing::info!("the cluster is secured: servers now require certificates from each other");
                self.0.guard.send_replace(Guard::Closing);
                let this = self.clone();
                task::spawn(async move {
                    task::sleep(CLOSING).await;
                    this.0.guard.send_replace(Guard::Closed);
                });
            }
        }
    }

    /// Tells the others which authority this server's certificate is from; false when that must be tried again.
    async fn announce(&self, id: NodeId, cluster: &Cluster, view: &ClusterView, record: &AuthorityRecord) -> bool {
        let ours = IdentityRecord { generation: record.generation };
        if view.identities.get(&id) == Some(&ours) {
            return true;
        }
        let told = cluster.commit(&[], vec![Change::put(identity_key(id), &ours)]).await;
        told.inspect_err(|e| tracing::debug!(%e, "record this server's certificate")).is_ok()
    }
}

/// Keeps what was handed over for a cluster that this server is about to join.
///
/// # Errors
/// It does not fit together, or the file system's own.
pub fn accept(data_dir: &Path, handover: &Handover) -> Result<()> {
    let identity = authority::server(&handover.authority, &bytes(&handover.sealing_key)?, handover.member_id.0)?;
    make_private(data_dir).with_context(|| format!("create {}", data_dir.display()))?;
    let held = Held {
        sealing_key: handover.sealing_key.clone(),
        generation: handover.authority.generation,
        identity: Secret(identity),
        secure: handover.authority.secure,
    };
    write(&path(data_dir, handover.cluster_id), &held)
}
