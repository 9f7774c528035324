//! The jobs that have an end, as the records and the primaries describe them.

use crate::geo;
use crate::node::context::clock_s;
use crate::node::controllers::snapshot_jobs::open_jobs;
use crate::node::controllers::walks::check_progress;
use crate::records::{ClusterView, VolumeRecord, VolumeStatus};
use crate::snapshot_job::{Job, JobKind, JobState, Progress};
use crate::snapshot_policy::Schedule;
use crate::survey::{Heal, Move, Survey};
use brickraft_management_protocol::internal::jobs::{JobError, JobStatus};
use brickraft_volume::rebalance::{RebalanceState, needs_operator};

/// A record keeps an error only until the next attempt makes progress.
fn job(name: &str, volume: &str, last_error: Option<JobError>) -> JobStatus {
    let state = if last_error.is_some() { JobStatus::FAILING } else { JobStatus::RUNNING }.to_owned();
    JobStatus { name: name.to_owned(), volume: Some(volume.to_owned()), state, last_error, ..JobStatus::default() }
}

fn error(text: Option<&str>, is_permanent: bool) -> Option<JobError> {
    text.map(|text| JobError { text: text.to_owned(), is_permanent, ..JobError::default() })
}

/// Rebalances, checks, restores, clones, geo-replication sessions, and the snapshot schedules that fail.
pub fn recorded(view: &ClusterView) -> Vec<JobStatus> {
    let of_volumes = view.volumes.values().flat_map(|volume| [rebalance(volume), check(view, volume)]).flatten();
    let copies = open_jobs(view).map(restore_or_clone);
    let sessions = view.volumes.values().filter_map(|volume| Some(geo_replication(&volume.name, view.geo.get(&volume.id)?)));
    of_volumes.chain(copies).chain(sessions).chain(view.schedules().filter_map(|schedule| failing_schedule(view, schedule))).collect()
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
    if heal.is_blocked() {
        return JobStatus { brick: Some(brick), ..job("heal", volume, error(Some(&heal.state), false)) };
    }
    let (name, state) = if heal.state == "scrub" { ("scrub", JobStatus::RUNNING) } else { ("heal", &*heal.state) };
    JobStatus { brick: Some(brick), state: state.to_owned(), percent: heal.percent, left_s: heal.left_s, ..job(name, volume, None) }
}

fn rebalance(volume: &VolumeRecord) -> Option<JobStatus> {
    let running = volume.rebalance.as_ref().filter(|rebalance| rebalance.state == RebalanceState::Running)?;
    let Move { files, bytes, percent, left_s, why, .. } = Move::of(running, Vec::new());
    let name = if running.emptied.is_empty() { "rebalance" } else { "remove-brick" };
    let status = job(name, &volume.name, error(why.as_deref(), why.as_deref().is_some_and(needs_operator)));
    Some(JobStatus { percent: Some(percent), left_s, objects: Some(files), bytes: Some(bytes), ..status })
}

fn check(view: &ClusterView, volume: &VolumeRecord) -> Option<JobStatus> {
    let (running, slowest) = (volume.check.as_ref().filter(|check| check.findings.is_none())?, check_progress(view, volume));
    let percent = slowest.as_ref().map(|slowest| (slowest.share() * 100.0) as u64);
    let left_s = slowest.and_then(|slowest| slowest.time_left()).map(|left| left.as_secs());
    // Its thread is a service, which knows whether the error lasts.
    let state = if running.why.is_some() { JobStatus::RETRYING } else { JobStatus::RUNNING }.to_owned();
    Some(JobStatus { state, percent, left_s, ..job("check", &volume.name, error(running.why.as_deref(), false)) })
}

fn failing_schedule(view: &ClusterView, schedule: &Schedule) -> Option<JobStatus> {
    let volume = view.volumes.get(&schedule.volume).filter(|volume| volume.id == schedule.volume_id)?;
    let problem = schedule.problem(clock_s()).filter(|_| volume.status == VolumeStatus::Started)?;
    let status = job("snapshot-schedule", &volume.name, error(Some(&format!("{}: {problem}", schedule.name)), false));
    Some(JobStatus { path: Some(schedule.path.clone()), ..status })
}

fn restore_or_clone(copy: &Job) -> JobStatus {
    let name = if copy.kind == JobKind::Clone { "clone" } else { "restore" };
    let mut status = job(name, copy.target_volume(), error(copy.error.as_deref(), copy.is_error_permanent || copy.is_in_doubt));
    if copy.state == JobState::Cancelling && copy.error.is_none() {
        "cancelling".clone_into(&mut status.state);
    }
    let Progress { objects, bytes, percent, left_s, .. } = copy.progress;
    // The estimate is that of the copy, not of its undo.
    let (percent, left_s) = if copy.state == JobState::Running { (percent, left_s.filter(|_| copy.error.is_none())) } else { (None, None) };
    JobStatus { path: Some(copy.target.clone()), objects: Some(objects), bytes: Some(bytes), percent, left_s, ..status }
}

fn geo_replication(volume: &str, session: &geo::Session) -> JobStatus {
    let mut status = job("geo-replication", volume, error(session.error.as_deref(), session.is_error_permanent));
    if !status.is_failing() && !session.sync.is_pending() {
        status.state = geo::Status::of(volume, session, clock_s()).state.to_lowercase();
    }
    let Some(round) = &session.round else { return status };
    let geo::Forecast { percent, left_s } = if round.is_abandoned { geo::Forecast::default() } else { round.forecast };
    let left_s = left_s.filter(|_| session.error.is_none() && (session.sends() || session.role == geo::Role::Target));
    JobStatus { objects: Some(round.objects), bytes: Some(round.bytes), percent, left_s, ..status }
}
