//! Runs the servers' own clients of volumes ([`brickraft_volume::maintenance`]), each on a thread of its own.
//!
//! A server resolves the intents that its primaries report as abandoned, and removes the chunks of their deleted files.
//! It finds the paths of their damaged files.
//! It also runs `volume check` in their groups, and the store's leader adds up the findings.

use super::projects::labelling::Labeller;
use super::threads::{Assignment, Threads, assign};
use super::walks::{Slot, delete_stale, group_checks};
use crate::node::bricks::Bricks;
use crate::node::bricks::lost_paths::LostPaths;
use crate::node::context::claims::is_claimed;
use crate::node::context::{Context, Progress, Service, Subject, Worker};
use crate::records::{ClusterView, VolumeRecord, VolumeStatus};
use anyhow::{Context as _, Result};
use brickraft_driver::thread;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_volume::check::{Check, GroupCheck, Stage};
use brickraft_volume::maintenance::Maintenance;
use brickraft_volume::network::Network;
use brickraft_volume::rebalance::{Ledger, Trouble};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Between two checks for work, and between two attempts.
const INTERVAL: Duration = Duration::from_millis(500);
/// After a check has failed.
const CHECK_RETRY: Duration = Duration::from_secs(3);
/// Groups of one volume that a server checks at once.
const CHECKS_MAX: usize = 8;

/// What a thread is to do now.
#[derive(Clone, Debug)]
pub enum Job {
    Locate(Arc<LostPaths>),
    Resolve(Vec<Gfid>),
    Check(CheckJob),
}

/// A job, and the entry that outlives its threads' failures.
type Task = (Job, Arc<Service>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckJob {
    number: u64,
    repair: bool,
    group: usize,
    /// The stage that all groups have reached.
    stage: Stage,
    /// This group is further already, or it is another group's turn.
    waits: bool,
    slot: Slot,
}

pub struct Maintainer {
    pub cx: Rc<Context>,
    pub bricks: Rc<Bricks>,
    pub labeller: Rc<Labeller>,
    /// By the name under which the volume's record lists the thread's session.
    pub threads: Threads<String, Task>,
    /// By the same keys.
    pub services: BTreeMap<(String, String), Arc<Service>>,
}

impl Worker for Maintainer {
    const NAME: &'static str = "maintenance-supervisor";
    const INTERVAL: Duration = INTERVAL;
    const STARTS_IDLE: bool = true;

    async fn work(&mut self) -> Result<Progress> {
        let (view, leads) = (&*self.cx.cluster.view(), self.cx.cluster.is_leader());
        let mut abandoned: BTreeMap<&String, Vec<Gfid>> = BTreeMap::new();
        let mut jobs = BTreeMap::new();
        for brick in self.bricks.all() {
            if let (Some(record), Some(Ok(status))) = (view.bricks.get(&brick.id), brick.status()) {
                abandoned.entry(&record.volume).or_default().extend(status.abandoned);
                if !brick.lost_paths().missing().is_empty() {
                    jobs.insert((record.volume.clone(), format!("locate-{}", self.cx.node)), Job::Locate(brick.lost_paths().clone()));
                }
            }
        }
        for volume in view.volumes.values().filter(|volume| volume.status == VolumeStatus::Started) {
            if let Some(intents) = abandoned.remove(&volume.name).filter(|intents| !intents.is_empty()) {
                jobs.insert((volume.name.clone(), self.cx.node.to_string()), Job::Resolve(intents));
            }
            for job in self.check_jobs(view, volume, leads).into_iter().filter(|_| !is_claimed(volume)) {
                let worker = if job.group == 0 { "check".to_owned() } else { format!("check-{}", job.group) };
                jobs.insert((volume.name.clone(), worker), Job::Check(job));
            }
        }
        self.services.retain(|key, _| jobs.contains_key(key));
        let tasks = jobs.into_iter().map(|(key, job)| {
            let register = || self.cx.cluster.services().register("maintenance", Subject::Volume(key.0.clone()));
            let service = self.services.entry(key.clone()).or_insert_with(register).clone();
            (key, (job, service))
        });
        let tasks = tasks.collect();
        assign(&self.cx, "maintenance", &mut self.threads, tasks, |network, assignment, worker| {
            if let (Err(e), Some((_, service))) = (maintain(network, assignment, &worker), assignment.job()) {
                service.failed(&e.into(), INTERVAL);
            }
        });
        if leads {
            self.finish_checks(view).await.context("record the end of a check")?;
        }
        Ok(Progress::Idle)
    }
}

impl Maintainer {
    /// This server's part of a running check. Below format level 4, a primary's server may be too old for it, so the leader does all.
    fn check_jobs(&self, view: &ClusterView, volume: &VolumeRecord, leads: bool) -> Vec<CheckJob> {
        let Some(Check { number, repair, findings: None, .. }) = volume.check else { return Vec::new() };
        let mut parts = group_checks(view, volume);
        parts.sort_by_key(|(_, part)| part.stage);
        let (first, stage) = parts.first().map_or((0, Stage::Done), |(group, part)| (*group, part.stage));
        // Two repairs at once could each remove one of a file's last two links.
        let waits = |group, own: Stage| own > stage || (repair && stage == Stage::Links && group != first);
        let server = |group| Some(view.bricks.get(&view.group(&volume.name, group)?.primary)?.node);
        let is_ours = |group| if volume.format_level() < FormatLevel::V4 { leads } else { server(group) == Some(self.cx.node) };
        let slot = |group| Slot::of_group(view, volume, group);
        let ours = parts.into_iter().filter(|(group, part)| part.stage != Stage::Done && is_ours(*group)).take(CHECKS_MAX);
        ours.map(|(group, part)| CheckJob { number, repair, group, stage, waits: waits(group, part.stage), slot: slot(group) }).collect()
    }

    async fn finish_checks(&self, view: &ClusterView) -> Result<()> {
        for volume in view.volumes.values().filter(|volume| !self.labeller.owes_check(view, volume)) {
            let Some(Check { number, findings: None, .. }) = volume.check else { continue };
            let parts = group_checks(view, volume);
            if parts.iter().all(|(_, part)| part.stage == Stage::Done) {
                let finish = |check: &mut Check| {
                    (check.findings, check.why) = (Some(parts.iter().map(|(_, part)| part.findings.clone()).sum()), None)
                };
                self.cx.cluster.change_volume(&volume.name, |volume| Ok(running_check(volume, number).map(finish))).await?;
            }
        }
        delete_stale(&self.cx.cluster, view).await
    }
}

fn running_check(volume: &mut VolumeRecord, number: u64) -> Option<&mut Check> {
    volume.check.as_mut().filter(|check| check.number == number && check.findings.is_none())
}

/// Continues a group's check to the end of the job's stage, and stores its state after each leg.
fn check_group(client: &Maintenance, assignment: &Assignment<Task>, job: &CheckJob, service: &Service) -> Result<(), Trouble> {
    let go_on = || matches!(assignment.job(), Some((Job::Check(current), _)) if current == *job);
    let mut part: GroupCheck = job.slot.load(&assignment.call(async |cluster| cluster.read().await)?);
    let mut reported = None;
    while part.stage == job.stage {
        let result = client.check_leg(job.group, &part, job.repair, &go_on);
        if !go_on() {
            break;
        }
        let why = Some(result.as_ref().err().map(ToString::to_string));
        if why != reported {
            reported = why;
            assignment.change(&mut |volume| {
                running_check(volume, job.number).into_iter().for_each(|check| check.why = reported.clone().flatten());
                Ok(())
            })?;
        }
        let slot = job.slot.clone();
        match result {
            Ok(next) => {
                part = assignment.call(async move |cluster| slot.save(&cluster, &next).await.map(|()| next))?;
                service.succeeded();
            }
            Err(e) => thread::sleep(service.failed(&anyhow::Error::new(e).context("check"), CHECK_RETRY)),
        }
    }
    Ok(())
}

fn locate(client: &Maintenance, assignment: &Assignment<Task>, paths: &LostPaths, service: &Service) {
    let missing = paths.missing();
    match client.locate(&missing, &|| assignment.job().is_some()) {
        Ok(mut found) => {
            missing.into_iter().for_each(|gfid| paths.insert(gfid, found.remove(&gfid)));
            service.succeeded();
        }
        Err(e) => thread::sleep(service.failed(&anyhow::Error::new(e).context("find the paths of damaged files"), CHECK_RETRY)),
    }
}

fn maintain(network: Box<dyn Network>, assignment: &Assignment<Task>, worker: &str) -> Result<(), Trouble> {
    let client = Maintenance::open(network, &assignment.servers, &assignment.volume).map_err(|e| Trouble::Record(e.to_string()))?;
    assignment.change(&mut |volume| {
        volume.workers.insert(worker.to_owned(), client.session());
        Ok(())
    })?;
    while let Some((job, service)) = assignment.job() {
        match &job {
            Job::Resolve(intents) => {
                let left = client.resolve(intents);
                tracing::debug!(intents = intents.len(), left, "finishing operations that mounts have abandoned");
                service.succeeded();
            }
            Job::Locate(paths) => locate(&client, assignment, paths, &service),
            Job::Check(job) if job.waits => {}
            Job::Check(job) => check_group(&client, assignment, job, &service)?,
        }
        thread::sleep(INTERVAL);
    }
    Ok(())
}
