//! Moves the volumes' data between their groups: a thread for each volume with a rebalance under way on the server that
//! leads, which plans, and one for each lane on the server of its source's primary, which copies.
//!
//! A new leader goes on where the earlier one was: the volume's record tells what was on its way.

use super::snapshots::coordinator::Coordinator;
use super::threads::{Assignment, Threads, assign};
use crate::node::context::claims::is_claimed;
use crate::node::context::{Context, Progress, Worker, is_rebalancing};
use crate::records::{VolumeRecord, VolumeStatus};
use anyhow::Result;
use brickraft_driver::thread;
use brickraft_vocabulary::fop::Errno;
use brickraft_volume::maintenance::REST_MAX;
use brickraft_volume::network::Network;
use brickraft_volume::rebalance::{Ledger, Trouble, UNREADABLE_FILE, UNREADABLE_SNAPSHOTS, rebalance, run_lane};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// Between two checks for new lanes while a rebalance runs.
const ACTIVE_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a group has refused data, for example because its disk is full.
const REFUSAL_PAUSE: Duration = Duration::from_secs(30);

/// The source and target groups of a lane; `None` for the thread that plans.
type Lane = Option<(usize, usize)>;

pub struct Rebalancer(pub Rc<Context>, pub Threads<Lane, ()>, pub Rc<Coordinator>);

impl Worker for Rebalancer {
    const NAME: &'static str = "rebalance-supervisor";
    const INTERVAL: Duration = Duration::from_secs(1);
    const STARTS_IDLE: bool = true;

    async fn work(&mut self) -> Result<Progress> {
        let Self(cx, threads, snapshots) = self;
        let (view, mut wanted, mut blocked, mut progress) = (cx.cluster.view(), BTreeMap::new(), Vec::new(), Progress::Idle);
        for volume in
            view.volumes.values().filter(|volume| volume.status == VolumeStatus::Started && is_rebalancing(volume) && !is_claimed(volume))
        {
            let server_of = |group| Some(view.bricks.get(&view.group(&volume.name, group)?.primary)?.node);
            let unfinished = volume.rebalance.iter().flat_map(|r| &r.lanes).filter(|lane| lane.result.is_none());
            let own = unfinished.filter(|lane| server_of(lane.from) == Some(cx.node)).map(|lane| Some((lane.from, lane.to)));
            let plans = cx.cluster.is_leader() && snapshots.has_seeded(volume);
            let why = snapshots.lasting_error(volume).filter(|_| !plans).map(|error| match error.is_permanent {
                true => UNREADABLE_SNAPSHOTS.to_owned(),
                false => format!("the groups cannot agree on the list of snapshots: {}", error.text),
            });
            let is_new = |why: &String| volume.rebalance.as_ref().is_some_and(|rebalance| rebalance.why.as_ref() != Some(why));
            blocked.extend(why.filter(is_new).map(|why| (volume.name.clone(), why)));
            wanted.extend(own.chain(plans.then_some(None)).map(|lane| ((volume.name.clone(), lane), ())));
            progress = Progress::Throttled(ACTIVE_INTERVAL);
        }
        // A lane's thread outlives the lane while it holds files open, and the next lane does not wait for that.
        assign(cx, "mover", threads, wanted, move_data);
        for (name, why) in blocked {
            let give_reason = |volume: &mut VolumeRecord| {
                volume.rebalance.iter_mut().for_each(|rebalance| rebalance.why = Some(why.clone()));
                Ok(())
            };
            cx.cluster.change_volume(&name, give_reason).await?;
        }
        Ok(progress)
    }
}

fn move_data(network: Box<dyn Network>, assignment: &Assignment<()>, lane: Lane) {
    let Assignment { volume, servers, .. } = assignment;
    let result = match lane {
        Some((from, _)) => run_lane(network, servers, volume, assignment, from),
        None => {
            tracing::info!(volume, "rebalance started");
            rebalance(network, servers, volume, assignment).inspect(|()| tracing::info!(volume, "rebalance completed"))
        }
    };
    let Some(why) = result.err().filter(|e| !matches!(e, Trouble::Over)) else { return };
    tracing::warn!(volume, %why, "data migration failed; will retry");
    let recorded = assignment.change(&mut |volume| {
        let why = if why == Trouble::Refused(Errno::EIO) { UNREADABLE_FILE.to_owned() } else { why.to_string() };
        volume.rebalance.iter_mut().for_each(|rebalance| rebalance.why = Some(why.clone()));
        Ok(())
    });
    let pause = if recorded.is_ok() && matches!(why, Trouble::Refused(_)) { REFUSAL_PAUSE } else { Rebalancer::INTERVAL };
    let began = brickraft_driver::now();
    while brickraft_driver::since(began) < pause && assignment.job().is_some() {
        thread::sleep(REST_MAX);
    }
}
