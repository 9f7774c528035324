//! Takes bricks out of their groups' in-sync sets: those of dead servers, and those that their server cannot run.
//!
//! A brick that leaves the set counts as stale from then on. So it is only taken out while a brick that stays is running on the
//! disk that was in sync. Otherwise a server that boots first with a dead disk would make the last whole copy useless.

use super::Bricks;
use crate::node::context::{PEER_ALIVE, ask_over};
use crate::protocol::{Ask, AskError, RunningBrick};
use brickraft_brick::replica::{BrickId, ConfigProposal};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use std::time::Duration;

/// Commits `proposal` if one of the bricks that stay can serve. `why` goes to the log.
pub async fn shrink(bricks: &Bricks, group: &str, proposal: &ConfigProposal, why: &str) {
    if any_can_serve(bricks, &proposal.new.in_sync, Duration::MAX).await {
        tracing::warn!(group, in_sync = ?proposal.new.in_sync, "{why}");
        bricks.cluster.commit_config(group, proposal).await;
    }
}

/// Whether one of `candidates` is running without a conflict, and has stalled for less than `stall_max`.
pub async fn any_can_serve(bricks: &Bricks, candidates: &[BrickId], stall_max: Duration) -> bool {
    let answers: FuturesUnordered<_> = candidates.iter().map(|&brick| can_serve(bricks, brick, stall_max)).collect();
    answers.any(std::future::ready).await
}

async fn can_serve(bricks: &Bricks, id: BrickId, stall_max: Duration) -> bool {
    let view = bricks.view();
    let running = match view.brick_address(id) {
        _ if bricks.get(id).is_some() => Ok(bricks.report(0).await),
        Some(address) => ask_over(&*bricks.env.network, address, &Ask::BrickStatus, PEER_ALIVE).await,
        None => return false,
    };
    let serves = |b: &RunningBrick| b.error.is_none() && b.conflict.is_none() && Duration::from_millis(b.stalled_ms) < stall_max;
    match running {
        Ok(running) => running.iter().any(|brick| brick.id == id && serves(brick)),
        // Its server is up but does not tell, as while certificates are being replaced. Failover must not depend on those.
        Err(AskError::Refused(_)) => true,
        Err(_) => false,
    }
}
