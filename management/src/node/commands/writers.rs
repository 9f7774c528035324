//! The records of [single writers](crate::writer).

use crate::node::context::{BATCH_MAX, Change, Context, Expect, exists};
use crate::node::controllers::keeper::LEASE;
use crate::node::security::{Caller, Clients};
use crate::writer::{Action, Evicted, State, Writer, WriterRequest};
use anyhow::{Context as _, Error, Result, ensure};
use brickraft_driver::task;
use brickraft_engine::kv::types::{Keyspace, RangeRequest, RangeResponse};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::project::{normalize, split_source};
use brickraft_vocabulary::wire::FEATURES;
use serde::de::DeserializeOwned;

/// Directories of one volume that have a writer.
const WRITERS_MAX: u64 = 100_000;
/// The same below the directory to which a caller is confined.
const TENANT_WRITERS_MAX: u64 = 10_000;
/// Evicted sessions that a volume remembers.
const EVICTED_MAX: usize = 4096;
const NAME_BYTES_MAX: usize = 1024;

fn evicted_key(volume_id: &str) -> String {
    format!("evicted/{volume_id}")
}

/// The keys of the writers below `VOLUME_ID[/DIRECTORY]`. `0` follows `/`.
fn all_writers(top: &str) -> RangeRequest {
    let [key, range_end] = ['/', '0'].map(|last| format!("writer/{top}{last}").into());
    RangeRequest { key, range_end, keys_only: true, ..RangeRequest::default() }
}

/// A linearizable read: a server that is cut off must not hide a challenge or its answer.
async fn range(cx: &Context, request: RangeRequest) -> Result<RangeResponse> {
    Ok(cx.cluster.member().range(Keyspace::System, &request, false).await.context("read the cluster store")?.0)
}

/// A record and its revision.
async fn read<T: DeserializeOwned + Default>(cx: &Context, key: &str) -> Result<(T, u64)> {
    let found = range(cx, RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() }).await?;
    found.kvs.first().map_or_else(|| Ok(Default::default()), |kv| Ok((serde_json::from_slice(&kv.value)?, kv.mod_revision.0)))
}

async fn state(cx: &Context, volume_id: &str, key: &str, session: Option<u64>) -> Result<State> {
    let (writer, revision) = read::<Option<Writer>>(cx, key).await?;
    let is_evicted = match session.filter(|session| writer.as_ref().is_none_or(|writer| writer.session != *session)) {
        Some(session) => read::<Evicted>(cx, &evicted_key(volume_id)).await?.0.sessions.contains(&session),
        None => false,
    };
    Ok(State { writer, revision, is_evicted })
}

pub async fn answer(cx: &Context, clients: &Clients, request: WriterRequest, caller: &Caller) -> Result<State> {
    let WriterRequest::Writer { source, key, action } = request;
    let (tenant, _) = clients.may_mount(&source, caller, FEATURES).await?;
    let ((volume, path), session) = (split_source(&source), key.map(|key| key.session()));
    let (id, level) = exists(&cx.cluster.view(), volume).map(|volume| (volume.id.clone(), volume.format_level()))?;
    let key = format!("writer/{id}{}", normalize(path).map_err(Error::msg)?);
    let before = state(cx, &id, &key, session).await?;
    let is_own = before.writer.as_ref().is_some_and(|writer| Some(writer.session) == session);
    let unchanged = Expect::At(key.clone(), before.revision);
    let change = match (action, before.writer.clone()) {
        (Action::Take { revision, .. } | Action::Challenge { revision } | Action::Remove { revision }, _)
            if revision != before.revision || before.is_evicted =>
        {
            return Ok(before);
        }
        (Action::Take { name, timeout_ms, .. }, writer) if is_own || writer.is_none() => {
            ensure!(level >= FormatLevel::V4, "a single writer needs format level 4 (brickraft volume upgrade {volume})");
            ensure!(name.len() <= NAME_BYTES_MAX, "a writer's name and mount point may have {NAME_BYTES_MAX} bytes");
            let top = tenant.trim_end_matches('/');
            let max = if top.is_empty() { WRITERS_MAX } else { TENANT_WRITERS_MAX };
            let has_room = is_own || range(cx, RangeRequest { count_only: true, ..all_writers(&format!("{id}{top}")) }).await?.count < max;
            ensure!(has_room, "{volume}{top} already has {max} single writers");
            Change::put(
                key.clone(),
                &Writer { session: session.context("only a mount can be a writer")?, name, timeout_ms, is_challenged: false },
            )
        }
        (Action::Challenge { .. }, Some(writer)) if !writer.is_challenged => {
            Change::put(key.clone(), &Writer { is_challenged: true, ..writer })
        }
        (Action::Remove { .. }, _) if is_own => Change::Delete(key.clone()),
        (Action::Remove { .. }, Some(writer)) => {
            evict(cx, &id, (&key, unchanged), &writer, &tenant).await?;
            return state(cx, &id, &key, session).await;
        }
        _ => return Ok(before),
    };
    cx.cluster.commit(&[unchanged], vec![change]).await?;
    state(cx, &id, &key, session).await
}

async fn evict(cx: &Context, volume_id: &str, (key, unchanged): (&str, Expect), writer: &Writer, tenant: &str) -> Result<()> {
    let list = evicted_key(volume_id);
    let (mut evicted, revision) = read::<Evicted>(cx, &list).await?;
    evicted.push(writer.session, crc32c::crc32c(tenant.as_bytes()), EVICTED_MAX);
    let changes = vec![Change::Delete(key.into()), Change::put(list.clone(), &evicted)];
    if cx.cluster.commit(&[unchanged, Expect::At(list, revision)], changes).await? {
        tracing::warn!(key, name = writer.name, "evicted a single writer");
        // A server that is cut off from the store, and so misses the eviction, stops serving by then.
        task::sleep(LEASE).await;
    }
    Ok(())
}

/// Removes the records of a deleted volume.
pub async fn remove_all(cx: &Context, volume_id: &str) -> Result<()> {
    let writers = range(cx, all_writers(volume_id)).await?.kvs.into_iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned());
    let changes: Vec<Change> = writers.chain([evicted_key(volume_id)]).map(Change::Delete).collect();
    for batch in changes.chunks(BATCH_MAX) {
        cx.cluster.commit(&[], batch.to_vec()).await?;
    }
    Ok(())
}
