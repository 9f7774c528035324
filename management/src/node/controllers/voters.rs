//! Bounds the number of voters in a large pool. A server that is probed when there are `POOL_VOTERS_MAX` stays a learner, and is recorded
//! as a *standby*. When a voter has been removed, or one rack has half of the votes, the leader promotes a standby.
//!
//! Learners that were added with `member add` have no such record, and are left to the administrator.

use crate::node::context::{Change, Cluster, Progress, Worker};
use crate::racks::spread::promotion_candidates;
use crate::records::standby_key;
use anyhow::Result;
use brickraft_engine::member::MemberError;
use brickraft_engine::raft::ConfChange;
use std::time::Duration;

/// Fills the vacancies, and deletes the records of standbys that were promoted or removed.
pub struct StandbyPromotion<'a>(pub &'a Cluster);

impl Worker for StandbyPromotion<'_> {
    const NAME: &'static str = "voter-promotion";
    const INTERVAL: Duration = Duration::from_secs(1);
    const STARTS_IDLE: bool = true;

    async fn work(&mut self) -> Result<Progress> {
        // The records are read before the members, since a record is written after its learner was added.
        let (cluster, view) = (self.0, self.0.view());
        if view.standbys.is_empty() || !cluster.is_leader() {
            return Ok(Progress::Idle);
        }
        let members = cluster.member().members(true).await?;
        for &id in view.standbys.keys().filter(|id| !members.learners.contains_key(id)) {
            cluster.commit(&[], vec![Change::Delete(standby_key(id))]).await?;
        }
        for id in promotion_candidates(&view, &members) {
            match cluster.member().conf_change(ConfChange::Promote(id)).await {
                Err(MemberError::LearnerNotReady) => continue,
                promoted => promoted?,
            };
            tracing::info!(member = %id, "promoted a standby server to a voter");
            return Ok(Progress::Busy);
        }
        Ok(Progress::Idle)
    }
}
