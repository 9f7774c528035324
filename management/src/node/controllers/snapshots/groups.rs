//! Calls the primaries of a volume.

use crate::node::context::failure::{Permanent, is_permanent};
use crate::node::context::{Context, PEER_ALIVE, PEER_ANSWER};
use crate::protocol::ANSWER_TIMEOUT;
use crate::records::{ClusterView, VolumeRecord};
use anyhow::{Context as _, Result, anyhow};
use brickraft_brick::replica::BrickId;
use brickraft_server::{SnapshotCall, SnapshotReport};
use brickraft_vocabulary::fop::Errno;
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A management request between servers.
#[derive(Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "kebab-case")]
pub enum BrickRequest {
    BrickSnapshots {
        brick: BrickId,
        epoch: u64,
        call: SnapshotCall,
        /// The caller can read a [`Refusal`]. 0.4.0 knows only errors that are text.
        #[serde(default)]
        takes_refusal: bool,
    },
}

/// The answer in place of a report, if the brick's file system has refused the call.
#[derive(Serialize, Deserialize)]
pub struct Refusal {
    pub errno: Errno,
}

/// A report, or the error with its type.
fn read_answer(answer: Value) -> Result<SnapshotReport> {
    match Refusal::deserialize(&answer) {
        Ok(Refusal { errno }) => Err(errno.into()),
        Err(_) => Ok(serde_json::from_value(answer)?),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Primary {
    pub group: usize,
    pub brick: BrickId,
    epoch: u64,
}

pub(super) fn primaries(view: &ClusterView, volume: &VolumeRecord) -> Vec<Primary> {
    let primary = |group| {
        let (brick, epoch) = view.group(&volume.name, group).map_or((0, 0), |config| (config.primary, config.epoch));
        Primary { group, brick, epoch }
    };
    volume.group_numbers().map(primary).collect()
}

/// The groups of a volume as one view has them.
pub(super) struct Groups<'a> {
    pub cx: &'a Context,
    pub view: &'a ClusterView,
    pub volume: &'a VolumeRecord,
    pub primaries: Vec<Primary>,
}

impl<'a> Groups<'a> {
    pub fn of(cx: &'a Context, view: &'a ClusterView, volume: &'a VolumeRecord) -> Self {
        Self { cx, view, volume, primaries: primaries(view, volume) }
    }

    pub async fn call(&self, &Primary { group, brick, epoch }: &Primary, call: SnapshotCall) -> Result<SnapshotReport> {
        let (Self { cx, view, .. }, name) = (self, &self.volume.name);
        let timeout = match call {
            SnapshotCall::Enter { limit, .. } => limit + PEER_ALIVE,
            SnapshotCall::Release { .. } => PEER_ALIVE,
            SnapshotCall::Sync => ANSWER_TIMEOUT,
            _ => PEER_ANSWER,
        };
        let record = view.bricks.get(&brick).with_context(|| format!("group {group} of volume {name} has no primary"))?;
        let is_replaced =
            |view: &ClusterView| view.group(name, group).is_some_and(|config| config.epoch > epoch && config.primary != brick);
        let request = BrickRequest::BrickSnapshots { brick, epoch, call, takes_refusal: true };
        let answer = tokio::select! {
            biased;
            answer = cx.ask_json(view, record.node, &request, timeout) => answer,
            true = cx.cluster.wait_for(timeout, &is_replaced) => Err(anyhow!("another brick has taken over")),
        };
        answer.and_then(read_answer).map_err(|e| {
            let described = anyhow!("the replica group of {record} is not ready: {e:#} (brickraft volume status {name})");
            if is_permanent(&e) { Permanent(described).into() } else { described }
        })
    }

    /// Calls all primaries at once, and returns at the first failure.
    pub async fn call_all(&self, call: &SnapshotCall) -> Result<Vec<SnapshotReport>> {
        try_join_all(self.primaries.iter().map(|primary| self.call(primary, call.clone()))).await
    }
}

#[test]
fn a_refusal_keeps_its_type_and_a_report_is_none() {
    let refused = |errno| read_answer(serde_json::json!(Refusal { errno })).is_err_and(|e| is_permanent(&e));
    assert_eq!([Errno::EIO, Errno::ENOSPC].map(refused), [true, false]);
    assert!(read_answer(serde_json::json!(SnapshotReport::default())).is_ok());
}
