//! Runs the servers' own clients of volumes ([`brickraft_volume::maintenance`]), each on a thread of its own.
//!
//! A server resolves the intents that its primaries report as abandoned, and removes the chunks of their deleted files.
//! The one that leads also runs `volume check`.

use super::projects::labelling::Labeller;
use super::threads::{Assignment, Threads, assign};
use crate::node::bricks::Bricks;
use crate::node::context::{Context, Progress, Worker};
use crate::records::VolumeStatus;
use anyhow::Result;
use brickraft_driver::thread;
use brickraft_vocabulary::fop::Gfid;
use brickraft_volume::maintenance::Maintenance;
use brickraft_volume::network::Network;
use brickraft_volume::rebalance::{Ledger, Trouble};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// Between two checks for work, and between two attempts.
const INTERVAL: Duration = Duration::from_millis(500);
/// After a check has failed.
const CHECK_RETRY: Duration = Duration::from_secs(3);

/// What a thread is to do now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Job {
    Resolve(Vec<Gfid>),
    Check { number: u64, repair: bool },
}

pub struct Maintainer {
    pub cx: Rc<Context>,
    pub bricks: Rc<Bricks>,
    pub labeller: Rc<Labeller>,
    /// By the name under which the volume's record lists the thread's session.
    pub threads: Threads<String, Job>,
}

impl Worker for Maintainer {
    const INTERVAL: Duration = INTERVAL;
    const STARTS_IDLE: bool = true;

    async fn work(&mut self) -> Result<Progress> {
        let (view, leads) = (&*self.cx.cluster.view(), self.cx.cluster.is_leader());
        let mut abandoned: BTreeMap<&String, Vec<Gfid>> = BTreeMap::new();
        for brick in self.bricks.all() {
            if let (Some(record), Some(Ok(status))) = (view.bricks.get(&brick.id), brick.status()) {
                abandoned.entry(&record.volume).or_default().extend(status.abandoned);
            }
        }
        let mut jobs = BTreeMap::new();
        for volume in view.volumes.values().filter(|volume| volume.status == VolumeStatus::Started) {
            if let Some(intents) = abandoned.remove(&volume.name).filter(|intents| !intents.is_empty()) {
                jobs.insert((volume.name.clone(), self.cx.node.to_string()), Job::Resolve(intents));
            }
            if let Some(check) =
                volume.check.as_ref().filter(|check| leads && check.findings.is_none() && !self.labeller.owes_check(view, volume))
            {
                jobs.insert((volume.name.clone(), "check".into()), Job::Check { number: check.number, repair: check.repair });
            }
        }
        assign(&self.cx, "maintenance", &mut self.threads, jobs, |network, assignment, worker| {
            if let Err(e) = maintain(network, assignment, &worker) {
                tracing::debug!(volume = assignment.volume, %e, "maintenance of the volume is interrupted");
            }
        });
        Ok(Progress::Idle)
    }
}

fn maintain(network: Box<dyn Network>, assignment: &Assignment<Job>, worker: &str) -> Result<(), Trouble> {
    let client = Maintenance::open(network, &assignment.servers, &assignment.volume).map_err(|e| Trouble::Record(e.to_string()))?;
    assignment.change(&mut |volume| {
        volume.workers.insert(worker.to_owned(), client.session());
        Ok(())
    })?;
    let mut checked = None;
    while let Some(job) = assignment.job() {
        match &job {
            Job::Resolve(intents) => {
                let left = client.resolve(intents);
                tracing::debug!(intents = intents.len(), left, "finishing operations that mounts have abandoned");
            }
            Job::Check { number, .. } if checked == Some(*number) => {}
            &Job::Check { number, repair } => {
                let result = client.check(repair, &|| assignment.job().as_ref() == Some(&job));
                assignment.change(&mut |volume| {
                    if let Some(check) = volume.check.as_mut().filter(|check| check.number == number && check.findings.is_none()) {
                        (check.findings, check.why) = (result.clone().ok(), result.as_ref().err().map(ToString::to_string));
                    }
                    Ok(())
                })?;
                match result {
                    Ok(_) => checked = Some(number),
                    Err(_) => thread::sleep(CHECK_RETRY),
                }
            }
        }
        thread::sleep(INTERVAL);
    }
    Ok(())
}
