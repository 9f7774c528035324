//! The keys of the records about mounts' sessions. They change too often to be part of the view, and sort after all of its records.

use super::Cluster;
use anyhow::Result;
use brickraft_engine::kv::types::{Command, DeleteRangeRequest, Keyspace, RangeRequest};
use brickraft_engine::kv::{ApplyEntry, Store};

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

/// Deletes all session records. Outdated ones may show leases and locks that other mounts have taken over since.
pub fn deletion() -> Command {
    let RangeRequest { key, range_end, .. } = with_prefix(SESSIONS);
    Command::DeleteRange(Keyspace::System, DeleteRangeRequest { key, range_end, prev_kv: false })
}

/// Applies that to a restored store.
pub fn discard(store: &Store) -> Result<()> {
    // Without such records, members of earlier releases must get the same state from the same backup.
    if !store.range(Keyspace::System, &RangeRequest { limit: 1, ..with_prefix(SESSIONS) })?.0.kvs.is_empty() {
        let (index, term) = store.applied();
        store.apply(&[ApplyEntry { index: index.next(), term, command: Some(deletion()), membership: None }])?;
    }
    Ok(())
}
