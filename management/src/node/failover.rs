//! Takes bricks out of their groups' in-sync sets: those of dead servers, and those that their server cannot run.
//!
//! A brick that leaves the set counts as stale from then on. So it is only taken out while a brick that stays is running on the
//! disk that was in sync. Otherwise a server that boots first with a dead disk would make the last whole copy useless.

use super::admin::PEER_ALIVE;
use super::bricks::Bricks;
use crate::protocol::{Ask, AskError, RunningBrick, ask_async};
use brickraft_brick::replica::{BrickId, ConfigProposal};
use brickraft_engine::types::NodeId;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Between two checks for bricks that should run here and do not.
const CHECK: Duration = Duration::from_millis(500);

/// Commits `proposal` if one of the bricks that stay can serve. `node` is this server; `why` goes to the log.
pub(super) async fn shrink(bricks: Rc<Bricks>, node: NodeId, group: String, proposal: ConfigProposal, why: &'static str) {
    let mut asked: JoinSet<bool> = JoinSet::new();
    for &brick in &proposal.new.in_sync {
        asked.spawn_local(can_serve(bricks.clone(), node, brick));
    }
    while let Some(answer) = asked.join_next().await {
        if answer.unwrap_or(false) {
            tracing::warn!(group, in_sync = ?proposal.new.in_sync, "{why}");
            bricks.commit(&group, &proposal).await;
            return;
        }
    }
}

async fn can_serve(bricks: Rc<Bricks>, node: NodeId, brick: BrickId) -> bool {
    let view = bricks.view();
    if view.bricks.get(&brick).is_some_and(|record| record.node == node) {
        return bricks.with_core(brick, |core, _, _| core.conflict().is_none()).unwrap_or(false);
    }
    let Some(address) = view.brick_address(brick) else { return false };
    match ask_async::<Vec<RunningBrick>>(address, &Ask::BrickStatus, PEER_ALIVE).await {
        Ok(running) => running.iter().any(|b| b.id == brick && b.error.is_none() && b.conflict.is_none()),
        // Its server is up but does not tell, as while certificates are being replaced. Failover must not depend on those.
        Err(AskError::Refused(_)) => true,
        Err(_) => false,
    }
}

/// Runs for as long as the server. Nobody else notices a brick that failed on a live server, and its group would wait for it.
pub(super) async fn withdraw_failed(bricks: Rc<Bricks>, node: NodeId) {
    loop {
        tokio::time::sleep(CHECK).await;
        let view = bricks.view();
        for record in bricks.failed().iter().filter_map(|brick| view.bricks.get(brick)) {
            let Some(config) = view.group(&record.volume, record.group) else { continue };
            let Some(new) = config.without(&[record.id]) else { continue };
            let (group, proposal) =
                (crate::records::group_key(&record.volume, record.group), ConfigProposal { expect_epoch: config.epoch, new });
            tokio::task::spawn_local(shrink(bricks.clone(), node, group, proposal, "a brick cannot run here; it leaves its group"));
        }
    }
}
