//! What a brick's thread gets from its server, and the changes of records that it can request.

use crate::node::context::Registry;
use crate::node::context::{Cluster, DiskCalls, Network};
use crate::records::ClusterView;
use brickraft_brick::heal::scrub::Hasher;
use brickraft_brick::replica::ConfigProposal;
use brickraft_driver::task;
use brickraft_engine::member::Clock;
use brickraft_engine::types::NodeId;
use brickraft_net::identity;
use brickraft_server::FlowControl;
use brickraft_vocabulary::level::FormatLevel;
use std::sync::{Arc, OnceLock};
use tokio::sync::{mpsc, oneshot, watch};

/// What the bricks of a server have in common. It has no handle of the member: a thread that hangs would keep the store's files locked
/// after the server has stopped.
#[derive(Clone)]
pub(super) struct Environment {
    pub(super) node: NodeId,
    pub(super) clock: Clock,
    pub(super) records: watch::Receiver<Arc<ClusterView>>,
    pub(super) proposals: mpsc::Sender<Proposal>,
    pub(super) raises: mpsc::Sender<Raise>,
    pub(super) store_calls: mpsc::Sender<super::session_store::StoreCall>,
    pub(super) disks: DiskCalls,
    pub(super) network: Arc<dyn Network>,
    /// Whether servers use TLS among each other.
    pub(super) security: watch::Receiver<identity::Guard>,
    pub(super) flow_control: Arc<FlowControl>,
    /// The thread that reads files for all scrubbers. It starts with the first file.
    pub(super) hasher: Arc<OnceLock<std::io::Result<Hasher>>>,
    pub(super) services: Registry,
}

impl Environment {
    pub(super) fn view(&self) -> Arc<ClusterView> {
        self.records.borrow().clone()
    }
}

/// A configuration that a brick wants committed.
pub(super) struct Proposal {
    pub(super) group: String,
    pub(super) config: ConfigProposal,
    /// Whether it was committed; `None` if that is unknown.
    pub(super) outcome: oneshot::Sender<Option<bool>>,
}

/// Asks the management thread to raise a volume's record.
pub(super) struct Raise {
    pub volume_id: String,
    pub level: FormatLevel,
}

pub async fn commit_proposals(cluster: Cluster, mut proposed: mpsc::Receiver<Proposal>) {
    while let Some(Proposal { group, config, outcome }) = proposed.recv().await {
        let cluster = cluster.clone();
        task::spawn(async move { outcome.send(cluster.commit_config(&group, &config).await) });
    }
}

pub async fn commit_raises(cluster: Cluster, mut requested: mpsc::Receiver<Raise>) {
    while let Some(Raise { volume_id, level }) = requested.recv().await {
        if cluster.view().volumes.values().any(|volume| volume.id == volume_id && volume.recorded_level() < Some(level)) {
            match cluster.commit_level(&volume_id, level).await {
                Ok(()) => tracing::info!(volume_id, %level, "recorded the format level that the volume's bricks have"),
                Err(e) => tracing::warn!(volume_id, %level, "cannot record the format level of the volume's bricks: {e:#}"),
            }
        }
    }
}
