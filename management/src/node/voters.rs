//! Bounds the number of voters in a large pool. A server that is probed when there are [`POOL_VOTERS_MAX`] stays a learner, and is recorded
//! as a *standby*. When a voter has been removed, the leader promotes a standby.
//!
//! Learners that were added with `member add` have no such record, and are left to the administrator.

use super::cluster::{Change, Cluster};
use crate::records::standby_key;
use anyhow::Result;
use brickraft_driver::task;
use brickraft_engine::member::{MemberError, POOL_VOTERS_MAX};
use brickraft_engine::raft::ConfChange;
use std::time::Duration;

/// Between two checks.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs for as long as the server.
pub(super) async fn run(cluster: &Cluster) {
    loop {
        task::sleep(INTERVAL).await;
        if !cluster.view().standbys.is_empty()
            && cluster.member().last_status().is_leader()
            && let Err(e) = reconcile(cluster).await
        {
            tracing::debug!(%e, "cannot update the standby servers");
        }
    }
}

/// Fills the vacancies, and deletes the records of standbys that were promoted or removed.
async fn reconcile(cluster: &Cluster) -> Result<()> {
    // In this order, since a record is written after its learner was added.
    let view = cluster.view();
    let mut members = cluster.member().members(true).await?;
    for &id in view.standbys.keys() {
        if !members.learners.contains_key(&id) {
            cluster.commit(&[], vec![Change::Delete(standby_key(id))]).await?;
        } else if members.voters.len() < POOL_VOTERS_MAX {
            members = match cluster.member().conf_change(ConfChange::Promote(id)).await {
                Err(MemberError::LearnerNotReady) => continue,
                promoted => promoted?,
            };
            tracing::info!(member = %id, "promoted a standby server to a voter");
        }
    }
    Ok(())
}
