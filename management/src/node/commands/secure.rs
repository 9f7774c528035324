//! `cluster secure`, `cluster rotate` and `credential`: what changes the cluster's authority and who is known to it.

use crate::node::context::{Change, Context, Expect, PEER_ANSWER, clock_s, unchanged};
use crate::node::security::{AUTHORITIES_MAX, Keys, access, authority, keys};
use crate::protocol::{Ask, Handover, Secret};
use crate::records::{AUTHORITY_KEY, AuthorityRecord, ClusterView, ConfinementRecord, CredentialRecord, confinement_key, credential_key};
use anyhow::{Context as _, Result, bail, ensure};
use brickraft_driver::task;
use brickraft_engine::types::NodeId;
use brickraft_net::hex;
use serde_json::{Value, json};
use std::time::Duration;

/// How long servers may take to get their certificates.
const CERTIFIED: Duration = Duration::from_secs(15);
/// Credentials at a time.
const CREDENTIALS_MAX: usize = 10_000;
/// Characters of a credential's name.
const NAME_BYTES_MAX: usize = 64;
/// How often a change is tried when the authority was changed meanwhile.
const TRIES: usize = 5;

/// Makes the cluster secure; with `rotate`, gives a secure one a new authority.
pub async fn cluster_secure(cx: &Context, keys: &Keys, rotate: bool) -> Result<Value> {
    for _ in 0..TRIES {
        let view = cx.cluster.read().await?;
        let mut record = view.authority().cloned().unwrap_or_default();
        let opens = |key: &[u8; 32]| !record.authorities.is_empty() && authority::server(&record, key, cx.node.0).is_ok();
        match keys.sealing_key().filter(opens) {
            Some(key) if rotate => authority::renew(&mut record, &key)?,
            Some(_) if record.secure => return Ok(json!({ "note": "the cluster is already secured" })),
            Some(_) => {}
            None if rotate => bail!("there is no certificate authority to rotate; run `brickraft cluster secure` first"),
            None => record = create_authority(cx, keys, &view, &record).await?,
        }
        if !put_authority(cx, &view, &record).await? {
            continue;
        }
        let late = wait_for_certificates(cx, record.generation).await?;
        if !record.secure {
            ensure!(late.is_empty(), "{} did not get a certificate in time; check its log, and try again", late.join(", "));
            let view = cx.cluster.read().await?;
            if !put_authority(cx, &view, &AuthorityRecord { secure: true, ..record }).await? {
                continue;
            }
        }
        let note = (!late.is_empty())
            .then(|| format!("{} gets its certificate once it is up; the old authority is trusted until then", late.join(", ")));
        return Ok(json!({ "servers": view.nodes.len(), "warning": note }));
    }
    bail!("the certificate authority is being changed concurrently; try again")
}

/// False when the record is not that of `view` any more.
async fn put_authority(cx: &Context, view: &ClusterView, record: &AuthorityRecord) -> Result<bool> {
    let put = Change::put(AUTHORITY_KEY.into(), record);
    cx.cluster.commit(&[unchanged(view, AUTHORITY_KEY)], vec![put]).await
}

/// An authority with a fresh sealing key, which all servers have been given.
async fn create_authority(cx: &Context, keys: &Keys, view: &ClusterView, before: &AuthorityRecord) -> Result<AuthorityRecord> {
    let sealing_key = brickraft_driver::random();
    let mut record = AuthorityRecord { generation: before.generation, secure: before.secure, authorities: Vec::new() };
    authority::renew(&mut record, &sealing_key)?;
    for node in cx.pool(view).filter(|node| node.id != cx.node) {
        let handover = handover_for(cx, &sealing_key, &record, node.id);
        if let Err(e) = cx.ask::<Value>(&node.address, &Ask::Entrust(handover), PEER_ANSWER).await {
            bail!("{}: {e}. All servers must be up and run this release to get their certificates", node.host);
        }
    }
    keys.take(&sealing_key)?;
    Ok(record)
}

fn handover_for(cx: &Context, sealing_key: &[u8; 32], authority: &AuthorityRecord, member_id: NodeId) -> Handover {
    Handover { cluster_id: cx.cluster_id, member_id, sealing_key: Secret(hex::encode(sealing_key)), authority: authority.clone() }
}

/// The servers that have no certificate of that authority after a while.
async fn wait_for_certificates(cx: &Context, generation: u64) -> Result<Vec<String>> {
    let started = brickraft_driver::now();
    loop {
        let view = cx.cluster.read().await?;
        let has = |id: NodeId| view.identities.get(&id).is_some_and(|i| i.generation >= generation);
        let late: Vec<String> = cx.pool(&view).filter(|node| !has(node.id)).map(|node| node.host.clone()).collect();
        if late.is_empty() || brickraft_driver::since(started) > CERTIFIED {
            return Ok(late);
        }
        task::sleep(Duration::from_millis(50)).await;
    }
}

/// Gives a server that is about to join what it needs to be let in.
pub async fn entrust(cx: &Context, keys: &Keys, address: &str, member_id: NodeId) -> Result<()> {
    let view = cx.cluster.read().await?;
    let (Some(record), Some(key)) = (view.authority(), keys.sealing_key()) else { return Ok(()) };
    let handover = handover_for(cx, &key, record, member_id);
    if let Err(e) = cx.ask::<Value>(address, &Ask::Entrust(handover), PEER_ANSWER).await {
        ensure!(!record.secure, "cannot give it a certificate ({e}), which a secured cluster requires; does it run this release?");
        tracing::warn!(address, %e, "cannot give the server a certificate");
    }
    Ok(())
}

/// Takes what another server hands over, for this cluster or for one that is about to take this server in.
pub async fn entrusted(cx: &Context, keys: &Keys, handover: &Handover) -> Result<Value> {
    if handover.cluster_id == cx.cluster_id {
        let key = hex::decode(&handover.sealing_key.0).and_then(|key| key.try_into().ok());
        keys.take(&key.context("the sealing key cannot be read")?)?;
        return Ok(json!({}));
    }
    let me = cx.whoami();
    ensure!(me.members <= 1 && me.empty, "belongs to another cluster, or holds volumes or keys of its own");
    keys::accept(&cx.config.data_dir, handover)?;
    Ok(json!({}))
}

/// Signs a credential for the owner of `public_key`.
pub async fn credential_create(
    cx: &Context,
    keys: &Keys,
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
        let view = cx.cluster.read().await?;
        let record = view.authority().context("the cluster has no certificate authority yet; run `brickraft cluster secure` first")?;
        let key = keys.sealing_key().context("this server has not received the authority's key; use another one (--server)")?;
        ensure!(!view.credentials.contains_key(name), "credential {name} already exists; `brickraft credential revoke {name}` removes it");
        ensure!(view.credentials.len() < CREDENTIALS_MAX, "the limit of {CREDENTIALS_MAX} credentials is reached; revoke some");
        let signed = authority::credential(record, &key, name, public_key)?;
        let made = clock_s();
        let credential = CredentialRecord { serial: signed.serial, read_only, generation: record.generation, made };
        let put = Change::put(credential_key(name), &credential);
        // The authority must not be dropped meanwhile.
        let expect = [Expect::Absent(credential_key(name)), unchanged(&view, AUTHORITY_KEY)];
        let confinement = only.map_or(Change::Delete(confinement_key(name)), |only| Change::put(confinement_key(name), only));
        if cx.cluster.commit(&expect, vec![confinement, put]).await? {
            return Ok(json!({ "chain": signed.chain, "trusted": authority::trusted(record) }));
        }
    }
    bail!("credentials are being changed concurrently; try again")
}

pub async fn credential_list(cx: &Context) -> Result<Value> {
    let view = cx.cluster.read().await?;
    let signs = view.authority().map_or(0, |a| a.generation);
    let one = |(name, c): (&String, &CredentialRecord)| {
        let directory = view.confinements.get(name).map(|only| format!("{}{}", only.volume, only.path));
        let mut one =
            json!({ "name": name, "read_only": c.read_only, "made": c.made, "old": c.generation < signs, "directory": directory });
        if let Some(id) = view.confinements.get(name).and_then(access::receiving_volume) {
            let volume = view.volumes.values().find(|volume| volume.id == id).map_or("a deleted volume", |volume| &volume.name);
            (one["directory"], one["receive"]) = (Value::Null, volume.into());
        }
        one
    };
    Ok(view.credentials.iter().map(one).collect())
}

pub async fn credential_revoke(cx: &Context, name: &str) -> Result<Value> {
    let view = cx.cluster.read().await?;
    ensure!(view.credentials.contains_key(name), "credential {name} does not exist (brickraft credential list)");
    cx.cluster.commit(&[], vec![Change::Delete(credential_key(name)), Change::Delete(confinement_key(name))]).await?;
    Ok(json!({}))
}

const _: () = assert!(AUTHORITIES_MAX >= 2, "a rotation needs two");
