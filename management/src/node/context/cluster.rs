//! The cluster store as the node uses it: a view that follows the system key space, and transactions on it.

use super::jobs::Registry;
use super::volumes::exists;
use crate::records::{ClusterView, VolumeRecord, encoding, project_key, volume_key};
use anyhow::{Context as _, Result, anyhow, bail};
use brickraft_brick::replica::ConfigProposal;
use brickraft_driver::task;
use brickraft_engine::kv::types::{
    Applied, Command, CommandResponse, Compare, CompareOp, CompareTarget, DeleteRangeRequest, KeyValue, Keyspace, OpResponse, PutRequest,
    RangeRequest, TxnOp, TxnRequest,
};
use brickraft_engine::kv::{WatchOutput, WatchRequest};
use brickraft_engine::member::{MemberError, MemberHandle};
use brickraft_engine::types::Revision;
use brickraft_vocabulary::level::FormatLevel;
use bytes::Bytes;
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Attempts of a compare-and-swap that conflicts with other changes.
pub(crate) const TRIES_MAX: usize = 50;
/// Project records that one transaction rewrites.
pub(crate) const BATCH_MAX: usize = 64;

/// A precondition of a transaction.
#[derive(Clone, Debug)]
pub enum Expect {
    /// The key does not exist.
    Absent(String),
    /// The key was last changed at this revision.
    At(String, u64),
}

/// Expects a record to be as it is in `view`, or still absent.
pub(crate) fn unchanged(view: &ClusterView, key: &str) -> Expect {
    Expect::At(key.to_owned(), view.revision(key))
}

/// A change of a transaction.
#[derive(Clone, Debug)]
pub enum Change {
    /// Write a record.
    Put(String, Vec<u8>),
    /// Remove one.
    Delete(String),
}

impl Change {
    /// Writes `record` as JSON.
    pub fn put(key: String, record: &impl Serialize) -> Self {
        Self::Put(key, serde_json::to_vec_pretty(record).expect("plain data"))
    }

    /// Writes a volume's record in the form of its format level.
    pub(crate) fn put_volume(volume: &VolumeRecord) -> Self {
        Self::put(volume_key(&volume.name), &encoding::volume(volume))
    }
}

/// Asks for all records of the view.
#[must_use]
pub fn all_records() -> RangeRequest {
    RangeRequest { key: Bytes::from_static(b"\0"), range_end: super::session_records::FIRST_KEY.into(), ..RangeRequest::default() }
}

/// The cluster store.
#[derive(Clone)]
pub struct Cluster {
    member: MemberHandle,
    view: watch::Receiver<Arc<ClusterView>>,
    services: Registry,
}

impl Cluster {
    /// Starts following the store. Must be called on an event loop.
    #[must_use]
    pub fn follow(member: MemberHandle) -> Self {
        let (tx, view) = watch::channel(Arc::default());
        task::spawn(follow(member.clone(), tx));
        Self { member, view, services: Registry::default() }
    }

    /// The background jobs that follow these records.
    pub(in crate::node) fn services(&self) -> Registry {
        self.services.clone()
    }

    /// The member below.
    #[must_use]
    pub fn member(&self) -> &MemberHandle {
        &self.member
    }

    /// What this member last saw; may be behind.
    #[must_use]
    pub fn view(&self) -> Arc<ClusterView> {
        self.view.borrow().clone()
    }

    /// Tells of changes of the view.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.view.clone()
    }

    /// The records as they are now, everywhere.
    ///
    /// # Errors
    /// Without a majority.
    pub async fn read(&self) -> Result<ClusterView> {
        Ok(build(&self.range(&all_records()).await?))
    }

    /// A linearizable read of raw records.
    pub(crate) async fn range(&self, request: &RangeRequest) -> Result<Vec<KeyValue>> {
        Ok(self.member.range(Keyspace::System, request, false).await.map_err(explain)?.0.kvs)
    }

    /// The first `limit` records whose keys are below `top`, with those keys; all for 0. Those that cannot be read are left out.
    pub(crate) async fn records_below<T: serde::de::DeserializeOwned>(&self, top: &str, limit: u64) -> Result<Vec<(String, T)>> {
        // `0` follows `/`.
        let [key, range_end] = ['/', '0'].map(|last| format!("{top}{last}").into());
        let found = self.range(&RangeRequest { key, range_end, limit, ..RangeRequest::default() }).await?;
        Ok(found
            .iter()
            .filter_map(|kv| Some((String::from_utf8_lossy(&kv.key).into_owned(), serde_json::from_slice(&kv.value).ok()?)))
            .collect())
    }

    /// Deletes all records whose keys are below `top`.
    pub(crate) async fn delete_below(&self, top: &str) -> Result<()> {
        for batch in self.records_below::<serde::de::IgnoredAny>(top, 0).await?.chunks(super::BATCH_MAX) {
            self.commit(&[], batch.iter().map(|(key, _)| Change::Delete(key.clone())).collect()).await?;
        }
        Ok(())
    }

    /// Changes records if all expectations hold; false when one did not.
    ///
    /// # Errors
    /// Without a majority; it is then unknown whether the change was made.
    pub async fn commit(&self, expect: &[Expect], changes: Vec<Change>) -> Result<bool> {
        let applied = self.member.propose(transaction(expect, changes)).await.map_err(|e| match e {
            MemberError::RequestTooLarge => explain(e),
            _ => UnknownOutcome(explain(e)).into(),
        })?;
        succeeded(applied)
    }

    /// Whether this server's view meets `condition` within `limit`.
    pub(crate) async fn wait_for(&self, limit: Duration, condition: &dyn Fn(&ClusterView) -> bool) -> bool {
        task::timeout(limit, self.changes().wait_for(|view| condition(view))).await.is_ok_and(|met| met.is_ok())
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.member.last_status().is_leader()
    }

    /// Changes the record of a volume. `edit` is called again after a conflict.
    pub(crate) async fn change_volume<T>(&self, name: &str, edit: impl Fn(&mut VolumeRecord) -> Result<T>) -> Result<T> {
        let key = volume_key(name);
        for _ in 0..TRIES_MAX {
            let view = self.read().await?;
            let before = exists(&view, name)?;
            let mut after = before.clone();
            let result = edit(&mut after)?;
            // Striped files stay when striping is turned off.
            if after.mount_level() < before.mount_level() {
                after.raise_format_level(before.mount_level());
            }
            let expect = [unchanged(&view, &key)];
            if after == *before || self.commit(&expect, vec![Change::put_volume(&after)]).await? {
                return Ok(result);
            }
        }
        bail!("Volume {name} keeps being changed concurrently; try again")
    }

    /// Raises the level in the records of the volume with this id. It can be repeated after a failure.
    ///
    /// The projects' records are rewritten too, because a leader of 0.3.0 deletes those that it can read if it cannot read their volume.
    pub(crate) async fn commit_level(&self, id: &str, level: FormatLevel) -> Result<()> {
        'retry: for _ in 0..TRIES_MAX {
            let view = self.read().await?;
            let mut volume = view.volumes.values().find(|volume| volume.id == id).context("the volume was deleted")?.clone();
            volume.raise_format_level(level);

            let (mut expect, mut changes) = (vec![unchanged(&view, &volume_key(&volume.name))], vec![Change::put_volume(&volume)]);
            for (project, record) in view.projects_of(id).iter().filter(|_| level >= FormatLevel::V4) {
                expect.push(unchanged(&view, &project_key(id, project)));
                changes.push(Change::put(project_key(id, project), &encoding::at_level(volume.format_level(), record)));
            }
            for (expect, changes) in expect.chunks(BATCH_MAX).zip(changes.chunks(BATCH_MAX)) {
                if !self.commit(expect, changes.to_vec()).await? {
                    continue 'retry;
                }
            }
            return Ok(());
        }
        bail!("the volume keeps being changed concurrently; try again")
    }

    /// Writes a group's configuration if its epoch is still as expected; `None` when the outcome is unknown.
    pub(crate) async fn commit_config(&self, group: &str, proposal: &ConfigProposal) -> Option<bool> {
        let (view, new) = (self.view(), &proposal.new);
        let known = view.groups.get(group)?;
        if known.epoch != proposal.expect_epoch {
            return (known.epoch > proposal.expect_epoch).then_some(false);
        }
        tracing::info!(group, epoch = new.epoch, primary = format_args!("{:016x}", new.primary), in_sync = ?new.in_sync, "proposing a configuration");
        let committed = self.commit(&[Expect::At(group.into(), view.revision(group))], vec![Change::put(group.into(), new)]).await;
        committed.inspect_err(|e| tracing::warn!(group, %e, "the configuration could not be changed")).ok()
    }
}

/// The command that makes `changes` if all of `expect` holds.
#[must_use]
pub fn transaction(expect: &[Expect], changes: Vec<Change>) -> Command {
    let compare = |expect: &Expect| {
        let (key, revision) = match expect.clone() {
            Expect::Absent(key) => (key, 0),
            Expect::At(key, revision) => (key, revision),
        };
        Compare { key: key.into(), range_end: Bytes::new(), op: CompareOp::Equal, target: CompareTarget::Mod(Revision(revision)) }
    };
    let operation = |change| match change {
        Change::Put(key, value) => TxnOp::Put(PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }),
        Change::Delete(key) => TxnOp::DeleteRange(DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() }),
    };
    let (compare, success) = (expect.iter().map(compare).collect(), changes.into_iter().map(operation).collect());
    Command::Txn(Keyspace::System, TxnRequest { compare, success, failure: Vec::new() })
}

/// What became of a [`transaction`]: false when an expectation did not hold.
///
/// # Errors
/// The store refused it.
pub fn succeeded(applied: Applied) -> Result<bool> {
    match applied.result.map_err(|e| anyhow!("cluster store: {e}"))? {
        CommandResponse::Op(OpResponse::Txn { succeeded, .. }) => Ok(succeeded),
        other => bail!("cluster store: unexpected response {other:?}"),
    }
}

/// The error of a [`Cluster::commit`] that may still take effect.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct UnknownOutcome(anyhow::Error);

/// Whether a command has failed and certainly changed no record. Only then may its preparations be undone.
pub(crate) fn is_refusal<T>(outcome: &Result<T>) -> bool {
    outcome.as_ref().is_err_and(|e| !e.is::<UnknownOutcome>())
}

/// Turns etcd's words into the operator's.
fn explain(e: MemberError) -> anyhow::Error {
    match e {
        MemberError::NoLeader | MemberError::Timeout | MemberError::TimeoutLeaderFail | MemberError::LeaderChanged => {
            anyhow!("the cluster has no majority, so its configuration cannot be read or changed ({e}); see `brickraft peer status`")
        }
        MemberError::RequestTooLarge => anyhow::Error::new(e)
            .context("the records exceed --max-request-bytes; name fewer bricks, and add the others with `volume add-brick`"),
        e => anyhow!("cluster store: {e}"),
    }
}

/// The view that records make.
#[must_use]
pub fn build(kvs: &[KeyValue]) -> ClusterView {
    let mut view = ClusterView::default();
    for kv in kvs {
        view.apply(&kv.key, Some(&kv.value), kv.mod_revision.0);
    }
    view
}

/// Loads the view, then applies every change; starts over when it falls behind the compaction.
async fn follow(member: MemberHandle, view: watch::Sender<Arc<ClusterView>>) {
    while !view.is_closed() {
        let Ok((answer, revision)) = member.range(Keyspace::System, &all_records(), true).await else {
            task::sleep(Duration::from_millis(100)).await;
            continue;
        };
        view.send_replace(Arc::new(build(&answer.kvs)));
        let RangeRequest { key, range_end, .. } = all_records();
        let request = WatchRequest { key, range_end, start_revision: Revision(revision.0 + 1), ..WatchRequest::default() };
        let Ok(mut stream) = member.watch(Keyspace::System, request).await else {
            task::sleep(Duration::from_millis(100)).await;
            continue;
        };
        while let Some(update) = stream.next().await {
            let WatchOutput::Events { events, .. } = update else { continue };
            view.send_modify(|view| {
                let view = Arc::make_mut(view);
                for event in events.iter() {
                    let value = (!event.delete).then_some(&event.kv.value[..]);
                    view.apply(&event.kv.key, value, event.kv.mod_revision.0);
                }
            });
        }
        if member.last_status().stopped.is_some() {
            return;
        }
    }
}
