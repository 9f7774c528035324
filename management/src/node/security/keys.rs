//! What this server has of its cluster's authority, in its data directory and in use: `access/<cluster>.json`.
//!
//! The file holds what opens the authority's key in the store, the server's own certificate with its key, and whether the cluster is
//! secure. So a server that starts speaks to the others before it can read the store. A server that joins gets the file from who probes it.

use super::authority;
use crate::files::{make_private, read_json, replace_file};
use crate::node::context::failure::Permanent;
use crate::node::context::{Change, Cluster, Progress, Worker, unchanged};
pub use crate::protocol::{Handover, Secret};
use crate::records::{AUTHORITY_KEY, AuthorityRecord, ClusterView, IdentityRecord, identity_key};
use anyhow::{Context as _, Result};
use brickraft_driver::task;
use brickraft_engine::types::NodeId;
use brickraft_net::hex;
use brickraft_net::identity::{Guard, Identity, Pool, ends, validity};
use brickraft_net::seal::{self, KEY_BYTES};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::watch;

/// Once a cluster is secure, its servers take what others send in plain for so long: they do not learn of it at the same moment.
const CLOSING: Duration = Duration::from_secs(3);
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
        let held = read_json::<Held>(&path, "is damaged; remove it, and run `brickraft peer probe` for this server on another one")?;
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

    /// Encrypts a secret for the store, so that only the cluster's servers can read it.
    pub(crate) fn seal(&self, secret: &Secret) -> Result<Secret> {
        let key = self.sealing_key().context("this server has not received the authority's key; use another one (--server)")?;
        Ok(Secret(hex::encode(&seal::seal(&key, secret.0.as_bytes()))))
    }

    pub(crate) fn unseal(&self, sealed: &Secret) -> Result<Secret> {
        let open = || String::from_utf8(seal::open(&self.sealing_key()?, &hex::decode(&sealed.0)?)?).ok();
        open().map(Secret).context("this server's key does not open the stored credential; replace it (`create credential FILE force`)")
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

    /// Brings certificate and rules in line with the cluster's authority.
    fn follow(&self, record: &AuthorityRecord, id: NodeId) -> Result<()> {
        let mut held = self.held();
        let now = held.as_ref().context("this server has not received the authority's key")?;
        let trusted = authority::trusted(record);
        let is_current = now.generation == record.generation
            && now.identity.0.ends_with(&trusted)
            && Identity::read(&now.identity.0).is_ok_and(|identity| is_fresh(&identity));
        if is_current && now.secure == record.secure {
            return Ok(());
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
        Ok(())
    }

    /// Keeps the certificate and the guard in line with the records, for as long as the server runs.
    pub async fn keep(self, id: NodeId, cluster: Cluster) {
        let (registry, records) = (cluster.services(), cluster.changes());
        Renewal { keys: self, id, cluster }.run_watching(registry, Some(records)).await;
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

/// Renews this server's certificate, and records which authority signed it.
struct Renewal {
    keys: Keys,
    id: NodeId,
    cluster: Cluster,
}

impl Worker for Renewal {
    const NAME: &'static str = "certificate-renewal";
    /// How often a server looks whether its certificate must be renewed.
    const INTERVAL: Duration = Duration::from_secs(3600);

    fn retry_pause(&mut self) -> Duration {
        AGAIN
    }

    async fn work(&mut self) -> Result<Progress> {
        let view = self.cluster.view();
        // A restored server has no certificate to renew. `status` has a note of its own for that.
        let Some(record) = view.authority().filter(|_| self.keys.held().is_some()) else { return Ok(Progress::Idle) };
        let unusable = "the cluster's certificate authority cannot be used; `brickraft cluster secure` creates a new one";
        self.keys.follow(record, self.id).map_err(|e| Permanent(e.context(unusable)))?;
        let (ours, mut recorded) = (IdentityRecord { generation: record.generation }, Ok(true));
        if view.identities.get(&self.id) != Some(&ours) {
            recorded = self.cluster.commit(&[], vec![Change::put(identity_key(self.id), &ours)]).await;
        }
        if recorded.is_ok() && self.cluster.is_leader() {
            remove_unused_authorities(&self.cluster, &view, record).await;
        }
        if record.secure && self.keys.guard() == Guard::Open {
            tracing::info!("the cluster is secured: servers now require certificates from each other");
            let guard = self.keys.0.guard.clone();
            guard.send_replace(Guard::Closing);
            task::spawn(async move {
                task::sleep(CLOSING).await;
                guard.send_replace(Guard::Closed);
            });
        }
        recorded.map(|_| Progress::Idle).map_err(|e| e.context("record this server's certificate"))
    }
}

/// Forgets authorities that no server and no credential is from.
async fn remove_unused_authorities(cluster: &Cluster, view: &ClusterView, record: &AuthorityRecord) {
    let servers = view.nodes.keys().map(|id| view.identities.get(id).map_or(0, |i| i.generation));
    let oldest = servers.chain(view.credentials.values().map(|c| c.generation)).min().unwrap_or(0);
    if record.authorities.first().is_none_or(|first| first.generation >= oldest.min(record.generation)) {
        return;
    }
    let mut left = record.clone();
    left.authorities.retain(|a| a.generation >= oldest);
    match cluster.commit(&[unchanged(view, AUTHORITY_KEY)], vec![Change::put(AUTHORITY_KEY.into(), &left)]).await {
        Ok(true) => tracing::info!("removed an old certificate authority that is no longer in use"),
        Ok(false) => {}
        Err(e) => tracing::debug!(%e, "cannot remove an old certificate authority"),
    }
}
