//! The servers' sidecar. It shares network and PID namespaces with its server, which accepts it as root. Each step is idempotent.
//!
//! Only the first pod's sidecar acts. Once the volume exists it adds no server: a probe hands the pool's keys to whoever has an
//! address, and a restarting pod's address may have passed to another pod.

use super::{RETRY_INTERVAL, api, pod_of};
use crate::signals::Stop;
use crate::{Context_, credential};
use anyhow::{Context, Result, ensure};
use brickraft_management::protocol::{ANSWER_TIMEOUT, Ask, VolumeInfo, Whoami, ask, with_port};
use brickraft_management::records::VolumeStatus;
use clap::Args;
use serde_json::{Value, json};
use std::num::NonZeroUsize;
use std::time::UNIX_EPOCH;

/// The annotation with the cluster that issued a Secret's credential.
const CLUSTER: &str = "brickraft.csi/cluster";
/// The annotation with that credential's name.
const NAME: &str = "brickraft.csi/credential";

#[derive(Debug, Args)]
pub(crate) struct SetupArgs {
    /// This pod's name
    #[arg(long)]
    pod: String,
    /// The host names of all servers
    #[arg(long, value_delimiter = ',', required = true)]
    hosts: Vec<String>,
    /// The volume to create
    #[arg(long)]
    volume: String,
    /// Copies of each file; servers that do not fill a replica group get no brick
    #[arg(long)]
    copies: NonZeroUsize,
    /// The brick's directory on each server
    #[arg(long, value_name = "DIR")]
    brick: String,
    /// The Secret that gets the controller's credential
    #[arg(long, value_name = "NAME")]
    controller_secret: String,
    /// The Secret that gets the nodes' credential
    #[arg(long, value_name = "NAME")]
    node_secret: String,
}

/// Runs until the pod is stopped.
pub(super) fn run(c: &Context_, args: &SetupArgs) -> Result<()> {
    ensure!(args.copies.get() <= args.hosts.len(), "--copies {} needs as many --hosts", args.copies);
    let stop = Stop::install()?;
    if pod_of(&args.hosts[0]) != args.pod {
        stop.wait();
        return Ok(());
    }
    std::thread::Builder::new().name("stop".into()).spawn(move || {
        stop.wait();
        std::process::exit(0);
    })?;
    retry("create the volume", || create_volume(c, args));
    retry("start the volume", || start_volume(c, &args.volume));
    let cluster = retry("identify the pool", || Ok(format!("{:016x}", c.ask::<Whoami>(&Ask::Whoami)?.cluster_id)));
    println!("the pool {cluster} has the volume {}", args.volume);
    loop {
        for (secret, read_only) in [(&args.node_secret, true), (&args.controller_secret, false)] {
            retry("provide a credential", || fill_secret(c, &cluster, secret, read_only));
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

/// Repeats a step until it succeeds, and logs each new reason for its failure.
fn retry<T>(what: &str, step: impl Fn() -> Result<T>) -> T {
    let mut logged = String::new();
    loop {
        match step().map_err(|e| format!("{e:#}")) {
            Ok(value) => return value,
            Err(why) if why == logged => {}
            Err(why) => {
                tracing::warn!("cannot {what} yet: {why}");
                logged = why;
            }
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

fn create_volume(c: &Context_, args: &SetupArgs) -> Result<()> {
    if c.ask::<Vec<String>>(&Ask::VolumeList)?.contains(&args.volume) {
        return Ok(());
    }
    form_pool(c, &args.hosts[0], &args.hosts[1..])?;
    let replica = args.copies.get();
    let bricks = args.hosts.chunks_exact(replica).flatten().map(|host| format!("{host}:{}", args.brick)).collect();
    c.ask::<Value>(&Ask::VolumeCreate { name: args.volume.clone(), replica, bricks, force: false })?;
    Ok(())
}

fn form_pool(c: &Context_, own_host: &str, others: &[String]) -> Result<()> {
    // A first server that has lost its disk must not start a second pool.
    let own: Whoami = c.ask(&Ask::Whoami)?;
    for host in others {
        let other: Whoami = ask(&with_port(host), &Ask::Whoami, ANSWER_TIMEOUT)?;
        let is_free = other.empty || other.cluster_id == own.cluster_id;
        ensure!(is_free, "{host} already has a pool; to add this server, run there: brickraft peer probe {own_host}");
    }
    c.ask::<Value>(&Ask::ClusterSecure { rotate: false }).context("secure the pool")?;
    for host in others {
        c.ask::<Value>(&Ask::PeerProbe { host: host.clone() }).with_context(|| format!("probe {host}"))?;
    }
    Ok(())
}

/// Starts a new volume, for mounts with a credential. One that an administrator has stopped stays stopped.
fn start_volume(c: &Context_, name: &str) -> Result<()> {
    let found: Vec<VolumeInfo> = c.ask(&Ask::VolumeInfo { name: Some(name.into()) })?;
    if found.iter().any(|info| info.volume.status == VolumeStatus::Created) {
        c.ask::<Value>(&Ask::VolumeSet { name: name.into(), options: vec![("client.ssl".into(), "on".into())] })?;
        c.ask::<Value>(&Ask::VolumeStart { name: name.into(), force: false })?;
    }
    Ok(())
}

/// Issues a credential unless the Secret has one of this cluster. Earlier ones stay valid, because mounts may still use them.
fn fill_secret(c: &Context_, cluster: &str, secret: &str, read_only: bool) -> Result<()> {
    let found = api::get_secret(secret)?;
    let issuer = found["metadata"]["annotations"][CLUSTER].as_str();
    ensure!(
        issuer.is_none_or(|id| id == cluster),
        "the Secret {secret} belongs to another pool; to replace it, remove its annotation {CLUSTER}"
    );
    if found["data"]["credential"].is_string() && issuer.is_some() {
        return Ok(());
    }
    let name = format!("csi-{}-{}", if read_only { "node" } else { "controller" }, UNIX_EPOCH.elapsed()?.as_secs());
    let (text, _) = credential::issue(c, &name, read_only, None)?;
    let patch = json!({ "metadata": { "annotations": { CLUSTER: cluster, NAME: name } }, "stringData": { "credential": text } });
    retry("store a credential", || api::patch_secret(secret, &patch));
    println!("the Secret {secret} has the credential {name}");
    Ok(())
}
