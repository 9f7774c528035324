//! Notices that a brick hangs or has failed on a live server, and takes it out of its group. Nobody else would notice: the server still
//! renews its lease. The brick returns by itself, as any brick that is out of sync.
//!
//! Twice a second the brick's thread must answer, and its disk must answer a probe. The probe finds a disk whose ring has stopped while
//! the thread is idle.

use super::Bricks;
use super::failover::{any_can_serve, shrink};
use super::handle::{Brick, HUNG, State};
use crate::records::group_key;
use brickraft_brick::replica::{ConfigProposal, GroupConfig};
use brickraft_driver::task;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

/// Between two checks.
const INTERVAL: Duration = Duration::from_millis(500);
/// A stall is measured by counting these, so that a pause of the whole process does not count as one.
const TICK: Duration = Duration::from_millis(100);
/// A hung brick is replaced only by one that has stalled for less than this. When all disks are slow, a failover gains nothing.
const SUCCESSOR_STALL_MAX: Duration = Duration::from_secs(1);

/// Watches `brick` until the task is aborted.
pub(super) async fn run(bricks: Weak<Bricks>, brick: Rc<Brick>) {
    loop {
        task::sleep(INTERVAL).await;
        let Some(bricks) = bricks.upgrade() else { return };
        let path = bricks.view().bricks.get(&brick.id).filter(|_| brick.is_open()).map(|record| PathBuf::from(&record.path));
        let disks = bricks.env.disks.disks.clone();
        let probe = path.map(|path| task::blocking(move || disks.probe(&path)));
        let mut check = pin!(async {
            brick.refresh().await;
            if let Some(probe) = probe {
                let _ = probe.await;
            }
        });
        while task::timeout(TICK, &mut check).await.is_err() {
            // Opening a brick may take long without any fault, and the group's restart protocol waits for it.
            if !brick.is_open() {
                continue;
            }
            brick.stalled.send_modify(|stalled| *stalled += TICK);
            if brick.stalled() == HUNG {
                tracing::error!(brick = %bricks.name(brick.id), "the brick's disk does not respond");
            }
            if brick.is_hung() && (brick.stalled() - HUNG).as_millis().is_multiple_of(INTERVAL.as_millis()) {
                withdraw(&bricks, &brick).await;
            }
        }
        if brick.is_hung() {
            tracing::info!(brick = %bricks.name(brick.id), "the brick's disk responds again");
        }
        brick.stalled.send_replace(Duration::ZERO);
        withdraw(&bricks, &brick).await;
    }
}

/// Takes the brick out of its group if it cannot serve and another one can.
async fn withdraw(bricks: &Bricks, brick: &Brick) {
    let view = bricks.view();
    let Some(record) = view.bricks.get(&brick.id) else { return };
    let Some(config) = view.group(&record.volume, record.group) else { return };
    let (group, lease) = (group_key(&record.volume, record.group), &brick.shared.lease);
    let proposal = |new| ConfigProposal { expect_epoch: config.epoch, new };
    let has_failed = matches!(*brick.shared.state(), State::Failed(_));
    if let Some(new) = config.without(&[brick.id]) {
        if has_failed {
            shrink(bricks, &group, &proposal(new), "a brick of this server has failed; marking it as out of sync").await;
        } else if brick.is_hung() && any_can_serve(bricks, &new.in_sync, SUCCESSOR_STALL_MAX).await {
            // From here on a hung primary answers no request that it reads later, so another one may serve at once.
            lease.revoke(config.epoch);
            tracing::warn!(group, in_sync = ?new.in_sync, "a brick's disk hangs; marking the brick as out of sync");
            bricks.cluster.commit_config(&group, &proposal(new)).await;
            return;
        }
    }
    // An earlier proposal had no result, and is no longer wanted. It could still be committed, unless the epoch moves on.
    if lease.is_revoked(config.epoch) {
        bricks.cluster.commit_config(&group, &proposal(GroupConfig { epoch: config.epoch + 1, ..config.clone() })).await;
    }
}
