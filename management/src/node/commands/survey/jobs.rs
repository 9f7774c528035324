//! The jobs that have an end, as the records and the primaries describe them.

use crate::geo;
use crate::node::context::clock_s;
use crate::node::controllers::walks::check_progress;
use crate::records::{ClusterView, VolumeRecord};
use crate::snapshot_job::{Job, JobKind, JobState};
use crate::survey::{Heal, Move, Survey};
use brickraft_management_protocol::internal::jobs::{JobError, JobStatus};
use brickraft_volume::rebalance::{RebalanceState, needs_operator};

/// A record keeps an error only until the next attempt makes progress.
fn job(name: &str, volume: &str, error: Option<String>) -> JobStatus {
    let state = if error.is_some() { JobStatus::FAILING } else { JobStatus::RUNNING }.to_owned();
    let last_error = error.map(|text| JobError { is_permanent: needs_operator(&text), text, ..JobError::default() });
    JobStatus { name: name.to_owned(), volume: Some(volume.to_owned()), state, last_error, ..JobStatus::default() }
}

/// Rebalances, checks, restores, clones and geo-replication sessions.
pub fn recorded(view: &ClusterView) -> Vec<JobStatus> {
    let of_volumes = view.volumes.values().flat_map(|volume| [rebalance(volume), check(view, volume)]).flatten();
    let copies = view.snapshot_jobs.values().filter(|job| !job.is_finished()).map(restore_or_clone);
    of_volumes.chain(copies).chain(geo::statuses(view, clock_s()).into_iter().map(geo_replication)).collect()
}

/// The heals and scrubs of all bricks.
pub fn heals(survey: &Survey) -> impl Iterator<Item = JobStatus> {
    survey.volumes.iter().flat_map(|volume| {
        let copies = volume.groups.iter().flat_map(|group| &group.copies);
        copies.filter_map(|copy| Some(heal(&volume.name, copy.name.clone(), copy.heal.as_ref()?)))
    })
}

/// A heal describes what it waits for, and its errors, in its state.
pub fn heal(volume: &str, brick: String, heal: &Heal) -> JobStatus {
    let (name, state) = if heal.state == "scrub" { ("scrub", JobStatus::RUNNING) } else { ("heal", &*heal.state) };
    JobStatus { brick: Some(brick), state: state.to_owned(), percent: heal.percent, left_s: heal.left_s, ..job(name, volume, None) }
}

fn rebalance(volume: &VolumeRecord) -> Option<JobStatus> {
    let running = volume.rebalance.as_ref().filter(|rebalance| rebalance.state == RebalanceState::Running)?;
    let Move { files, bytes, percent, left_s, why, .. } = Move::of(running, Vec::new());
    let name = if running.emptied.is_empty() { "rebalance" } else { "remove-brick" };
    Some(JobStatus { percent: Some(percent), left_s, objects: Some(files), bytes: Some(bytes), ..job(name, &volume.name, why) })
}

fn check(view: &ClusterView, volume: &VolumeRecord) -> Option<JobStatus> {
    let (running, slowest) = (volume.check.as_ref().filter(|check| check.findings.is_none())?, check_progress(view, volume));
    let percent = slowest.as_ref().map(|slowest| (slowest.share() * 100.0) as u64);
    let left_s = slowest.and_then(|slowest| slowest.time_left()).map(|left| left.as_secs());
    // Its thread is a service, which knows whether the error lasts.
    let state = if running.why.is_some() { JobStatus::RETRYING } else { JobStatus::RUNNING }.to_owned();
    Some(JobStatus { state, percent, left_s, ..job("check", &volume.name, running.why.clone()) })
}

fn restore_or_clone(copy: &Job) -> JobStatus {
    let name = if copy.kind == JobKind::Clone { "clone" } else { "restore" };
    let mut status = job(name, copy.target_volume(), copy.error.clone());
    if copy.state == JobState::Cancelling && copy.error.is_none() {
        "cancelling".clone_into(&mut status.state);
    }
    JobStatus { path: Some(copy.target.clone()), objects: Some(copy.progress.objects), bytes: Some(copy.progress.bytes), ..status }
}

fn geo_replication(session: geo::Status) -> JobStatus {
    let mut status = job("geo-replication", &session.volume, session.error);
    if !status.is_failing() {
        status.state = session.state.to_lowercase();
    }
    JobStatus {
        objects: session.in_round.then_some(session.round_objects),
        bytes: session.in_round.then_some(session.round_bytes),
        ..status
    }
}
