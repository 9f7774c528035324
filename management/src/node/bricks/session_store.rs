//! Gives a brick's thread access to the session records of its volume. The management thread makes the calls.

use super::environment::Environment;
use crate::node::context::session_records::{self, INCIDENTS, SESSIONS};
use crate::node::context::{Change, Cluster, clock_s, unchanged};
use crate::records::{BrickRecord, group_key};
use brickraft_driver::{LocalFuture, task};
use brickraft_management_protocol::incident::Incident;
use brickraft_server::{RecordChange, SessionStore};
use brickraft_vocabulary::session::IncidentKind;
use std::ops::RangeInclusive;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc, oneshot};

/// The length of an incident's text.
const TEXT_CHARS_MAX: usize = 1000;
/// A brick's incidents that are being committed. Further ones are only logged.
const REPORTS_MAX: usize = 8;

/// Work for the management thread.
pub(super) type StoreCall = Box<dyn FnOnce(Cluster) -> LocalFuture<'static> + Send>;

pub(super) async fn serve_calls(cluster: Cluster, mut calls: mpsc::Receiver<StoreCall>) {
    while let Some(call) = calls.recv().await {
        task::spawn(call(cluster.clone()));
    }
}

pub(super) struct BrickSessionStore {
    env: Environment,
    brick: BrickRecord,
    volume_id: String,
    reports: Arc<Semaphore>,
}

impl BrickSessionStore {
    pub(super) fn new(env: Environment, brick: BrickRecord, volume_id: String) -> Self {
        Self { env, brick, volume_id, reports: Arc::new(Semaphore::new(REPORTS_MAX)) }
    }

    fn key(&self, key: &str) -> String {
        format!("{SESSIONS}{}:{key}", self.volume_id)
    }

    fn call<T: Send + 'static>(&self, work: impl AsyncFnOnce(Cluster) -> T + Send + 'static) -> oneshot::Receiver<T> {
        let (done, result) = oneshot::channel();
        let _ = self.env.store_calls.try_send(Box::new(|cluster| Box::pin(async move { drop(done.send(work(cluster).await)) })));
        result
    }
}

impl SessionStore for BrickSessionStore {
    fn read(&self, prefix: String) -> LocalFuture<'_, Option<Vec<(String, Vec<u8>)>>> {
        let prefix = self.key(&prefix);
        Box::pin(async move { self.call(async move |cluster| session_records::read(&cluster, &prefix, false).await).await.ok()?.ok() })
    }

    fn commit(&self, changes: Vec<RecordChange>) -> LocalFuture<'_, bool> {
        let change = |(key, value): RecordChange| match value {
            Some(value) => Change::Put(self.key(&key), value),
            None => Change::Delete(self.key(&key)),
        };
        let (view, group) = (self.env.view(), group_key(&self.brick.volume, self.brick.group));
        let is_primary = view.groups.get(&group).is_some_and(|config| config.primary == self.brick.id);
        let (expect, changes) = ([unchanged(&view, &group)], changes.into_iter().map(change).collect());
        let commit = async move |cluster: Cluster| cluster.commit(&expect, changes).await;
        Box::pin(async move { is_primary && matches!(self.call(commit).await, Ok(Ok(true))) })
    }

    fn group(&self) -> usize {
        self.brick.group
    }

    fn buckets(&self) -> Vec<RangeInclusive<u16>> {
        match self.env.view().volumes.get(&self.brick.volume) {
            Some(volume) => volume.buckets.ranges.iter().filter(|r| r.group == self.brick.group).map(|r| r.first..=r.last).collect(),
            None => vec![0..=u16::MAX; 1],
        }
    }

    fn report(&self, session: u64, host: &str, kind: IncidentKind, text: &str) {
        let what: String = text.chars().filter(|c| !c.is_control()).take(TEXT_CHARS_MAX).collect();
        tracing::warn!(volume = self.brick.volume, host, "a mount reports: {what}");
        let incident = Incident { time: clock_s(), volume: self.brick.volume.clone(), host: host.into(), what };
        let change = Change::put(format!("{INCIDENTS}{}:{session:016x}:{}:{}", self.volume_id, kind as u8, incident.time), &incident);
        if let Ok(permit) = self.reports.clone().try_acquire_owned() {
            drop(self.call(async move |cluster| (cluster.commit(&[], vec![change]).await, permit)));
        }
    }
}
