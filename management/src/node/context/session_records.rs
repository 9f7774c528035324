//! The keys of the records about mounts' sessions. They change too often to be part of the view, and sort after all of its records.

use super::Cluster;
use anyhow::Result;
use brickraft_engine::kv::types::RangeRequest;

/// No key of the view is as large.
pub const FIRST_KEY: &str = "~";
/// Followed by a volume's id, a colon, and a key of [`brickraft_server::SessionStore`].
pub const SESSIONS: &str = "~session:";
/// Followed by a volume's id, a session, a kind and a time, with colons in between.
pub const INCIDENTS: &str = "~incident:";

/// Asks for the records whose keys begin with `prefix`.
pub fn with_prefix(prefix: &str) -> RangeRequest {
    RangeRequest { key: prefix.to_owned().into(), range_end: format!("{prefix}\x7f").into(), ..RangeRequest::default() }
}

/// A linearizable read of those records. Their keys are returned without the prefix.
pub async fn read(cluster: &Cluster, prefix: &str, keys_only: bool) -> Result<Vec<(String, Vec<u8>)>> {
    let records = cluster.range(&RangeRequest { keys_only, ..with_prefix(prefix) }).await?;
    Ok(records.iter().map(|kv| (String::from_utf8_lossy(&kv.key[prefix.len()..]).into_owned(), kv.value.to_vec())).collect())
}
