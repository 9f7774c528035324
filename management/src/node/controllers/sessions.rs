//! Bounds the session records: the store's leader deletes those that nobody needs, and compacts the history of their changes.

use crate::node::context::session_records::{INCIDENTS, SESSIONS, read, with_prefix};
use crate::node::context::{BATCH_MAX, Change, Cluster, Progress, Worker, clock_s};
use anyhow::Result;
use brickraft_engine::kv::types::{Command, Keyspace, RangeRequest};
use brickraft_engine::types::Revision;
use brickraft_management_protocol::incident::{INCIDENT_AGE_S_MAX, INCIDENTS_MAX, Incident};
use brickraft_server::REVOCATION_PREFIX;
use std::time::Duration;

/// A mount that has not returned after so many seconds is forgotten.
const REVOCATION_AGE_S_MAX: u64 = 90 * 24 * 3600;
/// Revisions of the cluster's records that a compaction keeps, for servers that lag.
const HISTORY_MAX: u64 = 10_000;

pub struct SessionCleaner {
    pub cluster: Cluster,
    pub compacted: u64,
}

/// The incidents to show, newest first, each with its key. They come from this server's copy of the store, which needs no majority.
pub async fn incidents(cluster: &Cluster) -> Result<Vec<(Incident, String)>> {
    let records = cluster.member().range(Keyspace::System, &with_prefix(INCIDENTS), true).await?.0.kvs;
    let parsed = records.iter().filter_map(|kv| Some((serde_json::from_slice(&kv.value).ok()?, String::from_utf8(kv.key.to_vec()).ok()?)));
    let mut all: Vec<(Incident, String)> = parsed.collect();
    all.sort();
    Ok(all.into_iter().rev().filter(|(incident, _)| clock_s() < incident.time + INCIDENT_AGE_S_MAX).take(INCIDENTS_MAX).collect())
}

fn is_old_revocation(key: &str) -> bool {
    let time = key.split_once(REVOCATION_PREFIX).and_then(|(_, id)| u64::from_str_radix(id.get(..8)?, 16).ok());
    time.is_some_and(|time| time + REVOCATION_AGE_S_MAX < clock_s())
}

impl Worker for SessionCleaner {
    const NAME: &'static str = "session-cleaner";
    const INTERVAL: Duration = Duration::from_secs(60);
    const STARTS_IDLE: bool = true;

    async fn work(&mut self) -> Result<Progress> {
        let cluster = &self.cluster;
        if !cluster.is_leader() {
            return Ok(Progress::Idle);
        }
        let (sessions, reported) = (read(cluster, SESSIONS, true).await?, read(cluster, INCIDENTS, true).await?);
        let (view, shown) = (cluster.read().await?, incidents(cluster).await?);
        let is_orphan = |key: &str| view.unsupported.is_empty() && view.volumes.values().all(|volume| !key.starts_with(&volume.id));
        let sessions =
            sessions.iter().filter(|(key, _)| is_orphan(key) || is_old_revocation(key)).map(|(key, _)| format!("{SESSIONS}{key}"));
        let reported = reported.iter().map(|(key, _)| format!("{INCIDENTS}{key}")).filter(|key| shown.iter().all(|(_, kept)| kept != key));
        for batch in sessions.chain(reported).map(Change::Delete).collect::<Vec<_>>().chunks(BATCH_MAX) {
            cluster.commit(&[], batch.to_vec()).await?;
        }
        let any = RangeRequest { keys_only: true, ..with_prefix(INCIDENTS) };
        let (_, Revision(newest)) = cluster.member().range(Keyspace::System, &any, true).await?;
        if newest >= self.compacted + 2 * HISTORY_MAX {
            self.compacted = newest - HISTORY_MAX;
            cluster.member().propose(Command::Compact { keyspace: Keyspace::System, revision: Revision(self.compacted) }).await?;
        }
        Ok(Progress::Idle)
    }
}
