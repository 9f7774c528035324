//! `cluster secure`, `cluster rotate` and `credential`: what changes the cluster's authority and who is known to it.

use super::admin::{Admin, PEER_ANSWER};
use super::authority::{self, AUTHORITIES_MAX};
use super::cluster::{Change, Cluster, Expect};
use super::keys::{self, Handover, Secret};
use crate::protocol::Ask;
use crate::records::{AUTHORITY_KEY, AuthorityRecord, ClusterView, ConfinementRecord, CredentialRecord, confinement_key, credential_key};
use anyhow::{Context, Result, bail, ensure};
use brickraft_driver::task;
use brickraft_engine::types::NodeId;
use brickraft_net::hex;
use serde_json::{Value, json};
use std::time::{Duration, UNIX_EPOCH};

/// How long servers may take to get their certificates, before one is told which have not.
const CERTIFIED: Duration = Duration::from_secs(15);
/// Credentials at a time.
const CREDENTIALS_MAX: usize = 10_000;
/// Characters of a credential's name.
const NAME_BYTES_MAX: usize = 64;
/// How often a change is tried when the authority was changed meanwhile, as [`tidy`] does unasked.
const TRIES: usize = 5;

/// What to expect of a record that was read at `view`.
fn unchanged(view: &ClusterView, key: String) -> Expect {
    match view.revision(&key) {
        0 => Expect::Absent(key),
        revision => Expect::At(key, revision),
    }
}

/// Forgets authorities that no server and no credential is from.
pub(super) async fn tidy(cluster: &Cluster, view: &ClusterView, record: &AuthorityRecord) {
    let servers = view.nodes.keys().map(|id| view.identities.get(id).map_or(0, |i| i.generation));
    let oldest = servers.chain(view.credentials.values().map(|c| c.generation)).min().unwrap_or(0);
    if record.authorities.first().is_none_or(|first| first.generation >= oldest.min(record.generation)) {
        return;
    }
    let mut left = record.clone();
    left.authorities.retain(|a| a.generation >= oldest);
    match cluster.commit(&[unchanged(view, AUTHORITY_KEY.into())], vec![Change::put(AUTHORITY_KEY.into(), &left)]).await {
        Ok(true) => tracing::info!("removed an old certificate authority that is no longer in use"),
        Ok(false) => {}
        Err(e) => tracing::debug!(%e, "remove an old certificate authority"),
    }
}

impl Admin {
    /// Makes the cluster secure; with `rotate`, gives a secure one a new authority.
    pub(super) async fn cluster_secure(&self, rotate: bool) -> Result<Value> {
        for _ in 0..TRIES {
            if let Some(answer) = self.try_cluster_secure(rotate).await? {
                return Ok(answer);
            }
        }
        bail!("the certificate authority is being changed concurrently; try again")
    }

    /// None when somebody else was faster.
    async fn try_cluster_secure(&self, rotate: bool) -> Result<Option<Value>> {
        let view = self.cluster.read().await?;
        let mut record = view.authority().cloned().unwrap_or_default();
        let opens = |key: &[u8; 32]| !record.authorities.is_empty() && authority::server(&record, key, self.node.0).is_ok();
        match self.keys.sealing_key().filter(opens) {
            Some(key) if rotate => authority::renew(&mut record, &key)?,
            Some(_) if record.secure => return Ok(Some(json!({ "note": "the cluster is already secured" }))),
            Some(_) => {}
            None if rotate => bail!("there is no certificate authority to rotate; run `brickraft cluster secure` first"),
            None => record = self.found_authority(&view, &record).await?,
        }
        if !self.put_authority(&view, &record).await? {
            return Ok(None);
        }
        let late = self.wait_for_certificates(record.generation).await?;
        if !record.secure {
            ensure!(late.is_empty(), "{} did not get a certificate in time; check its log, and try again", late.join(", "));
            let view = self.cluster.read().await?;
            if !self.put_authority(&view, &AuthorityRecord { secure: true, ..record }).await? {
                return Ok(None);
            }
        }
        let note = (!late.is_empty())
            .then(|| format!("{} gets its certificate once it is up; the old authority is trusted until then", late.join(", ")));
        Ok(Some(json!({ "servers": view.nodes.len(), "warning": note })))
    }

    /// False when the record is not that of `view` any more.
    async fn put_authority(&self, view: &ClusterView, record: &AuthorityRecord) -> Result<bool> {
        let put = Change::put(AUTHORITY_KEY.into(), record);
        self.cluster.commit(&[unchanged(view, AUTHORITY_KEY.into())], vec![put]).await
    }

    /// An authority with a fresh sealing key, which all servers have been given.
    async fn found_authority(&self, view: &ClusterView, before: &AuthorityRecord) -> Result<AuthorityRecord> {
        let sealing_key = brickraft_driver::random();
        let mut record = AuthorityRecord { generation: before.generation, secure: before.secure, authorities: Vec::new() };
        authority::renew(&mut record, &sealing_key)?;
        for node in self.pool(view).filter(|node| node.id != self.node) {
            let handover = self.handover(&sealing_key, &record, node.id);
            if let Err(e) = self.ask::<Value>(&node.address, &Ask::Entrust(handover), PEER_ANSWER).await {
                bail!("{}: {e}. All servers must be up and run this release to get their certificates", node.host);
            }
        }
        self.keys.take(&sealing_key)?;
        Ok(record)
    }

    fn handover(&self, sealing_key: &[u8; 32], authority: &AuthorityRecord, member_id: NodeId) -> Handover {
        Handover { cluster_id: self.cluster_id, member_id, sealing_key: Secret(hex::encode(sealing_key)), authority: authority.clone() }
    }

    /// The servers that have no certificate of that authority after a while.
    async fn wait_for_certificates(&self, generation: u64) -> Result<Vec<String>> {
        let started = brickraft_driver::now();
        loop {
            let view = self.cluster.read().await?;
            let has = |id: NodeId| view.identities.get(&id).is_some_and(|i| i.generation >= generation);
            let late: Vec<String> = self.pool(&view).filter(|node| !has(node.id)).map(|node| node.host.clone()).collect();
            if late.is_empty() || brickraft_driver::since(started) > CERTIFIED {
                return Ok(late);
            }
            task::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Gives a server that is about to join what it needs to be let in.
    pub(super) async fn entrust(&self, address: &str, member_id: NodeId) -> Result<()> {
        let view = self.cluster.read().await?;
        let (Some(record), Some(key)) = (view.authority(), self.keys.sealing_key()) else { return Ok(()) };
        let handover = self.handover(&key, record, member_id);
        match self.ask::<Value>(address, &Ask::Entrust(handover), PEER_ANSWER).await {
            Err(e) if record.secure => {
                bail!("cannot give it a certificate ({e}), which a secured cluster requires; does it run this release?")
            }
            Err(e) => {
                tracing::warn!(address, %e, "cannot give the server a certificate");
                Ok(())
            }
            Ok(_) => Ok(()),
        }
    }

    /// Takes what another server hands over, for this cluster or for one that is about to take this server in.
    pub(super) async fn entrusted(&self, handover: &Handover) -> Result<Value> {
        if handover.cluster_id == self.cluster_id {
            let key = hex::decode(&handover.sealing_key.0).and_then(|key| key.try_into().ok());
            self.keys.take(&key.context("the sealing key cannot be read")?)?;
            return Ok(json!({}));
        }
        let me = self.whoami().await?;
        ensure!(me.members <= 1 && me.empty, "belongs to another cluster, or holds volumes or keys of its own");
        keys::accept(&self.config.data_dir, handover)?;
        Ok(json!({}))
    }

    /// Signs a credential for who holds the key to `public_key`.
    pub(super) async fn credential_create(
        &self,
        name: &str,
        read_only: bool,
        public_key: &str,
        only: Option<&ConfinementRecord>,
    ) -> Result<Value> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
        ensure!(
            (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_plain) && !name.starts_with(['-', '.']),
            "{name:?} is not a valid credential name: use up to {NAME_BYTES_MAX} letters, digits, - _ . @"
        );
        for _ in 0..TRIES {
            if let Some(answer) = self.try_credential_create(name, read_only, public_key, only).await? {
                return Ok(answer);
            }
        }
        bail!("credentials are being changed concurrently; try again")
    }

    /// None when somebody else was faster.
    async fn try_credential_create(
        &self,
        name: &str,
        read_only: bool,
        public_key: &str,
        only: Option<&ConfinementRecord>,
    ) -> Result<Option<Value>> {
        let view = self.cluster.read().await?;
        let record = view.authority().context("the cluster has no certificate authority yet; run `brickraft cluster secure` first")?;
        let key = self.keys.sealing_key().context("this server has not received the authority's key; use another one (--server)")?;
        ensure!(!view.credentials.contains_key(name), "credential {name} already exists; `brickraft credential revoke {name}` removes it");
        ensure!(view.credentials.len() < CREDENTIALS_MAX, "the limit of {CREDENTIALS_MAX} credentials is reached; revoke some");
        let signed = authority::credential(record, &key, name, public_key)?;
        let made = brickraft_driver::wall().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let credential = CredentialRecord { serial: signed.serial, read_only, generation: record.generation, made };
        let put = Change::put(credential_key(name), &credential);
        // The authority must not be dropped meanwhile.
        let expect = [Expect::Absent(credential_key(name)), unchanged(&view, AUTHORITY_KEY.into())];
        let confinement = only.map_or(Change::Delete(confinement_key(name)), |only| Change::put(confinement_key(name), only));
        let committed = self.cluster.commit(&expect, vec![confinement, put]).await?;
        Ok(committed.then(|| json!({ "chain": signed.chain, "trusted": authority::trusted(record) })))
    }

    pub(super) async fn credential_list(&self) -> Result<Value> {
        let view = self.cluster.read().await?;
        let signs = view.authority().map_or(0, |a| a.generation);
        let one = |(name, c): (&String, &CredentialRecord)| {
            let directory = view.confinements.get(name).map(|only| format!("{}{}", only.volume, only.path));
            json!({ "name": name, "read_only": c.read_only, "made": c.made, "old": c.generation < signs, "directory": directory })
        };
        Ok(view.credentials.iter().map(one).collect())
    }

    pub(super) async fn credential_revoke(&self, name: &str) -> Result<Value> {
        let view = self.cluster.read().await?;
        ensure!(view.credentials.contains_key(name), "credential {name} does not exist (brickraft credential list)");
        self.cluster.commit(&[], vec![Change::Delete(credential_key(name)), Change::Delete(confinement_key(name))]).await?;
        Ok(json!({}))
    }
}

const _: () = assert!(AUTHORITIES_MAX >= 2, "a rotation needs two");
