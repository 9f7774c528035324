//! What `status`, the metrics and the web page show of snapshots and geo-replication. Its size does not grow with the number of snapshots.

use crate::internal::status::Finding;
use crate::survey::{Remedy, Severity};
use brickraft_vocabulary::project::ProjectId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The field `snapshots` in the answer to [`Ask::Survey`](crate::protocol::Ask::Survey), unless it is empty.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotReport {
    /// The volumes that have snapshots or schedules.
    pub volumes: Vec<VolumeSnapshots>,
    /// The restores and clones that are not finished.
    pub jobs: Vec<JobSummary>,
    pub geo_replication: Vec<GeoSummary>,
}

/// A restore or clone of a snapshot of `volume`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JobSummary {
    pub kind: String,
    pub volume: String,
    pub snapshot: String,
    pub target: String,
    pub state: String,
    pub objects: u64,
    pub bytes: u64,
    pub error: Option<String>,
}

/// One side of a geo-replication session.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GeoSummary {
    pub volume: String,
    pub role: String,
    pub peer: String,
    pub state: String,
    /// Of the target's data.
    pub age_s: Option<u64>,
    pub is_overdue: bool,
    pub error: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeSnapshots {
    pub volume: String,
    /// Of all scopes.
    #[serde(flatten)]
    pub total: Summary,
    /// Every group has reported its space, and has finished counting it.
    pub is_counted: bool,
    pub schedules: u64,
    pub failing_schedules: u64,
    /// The name and the error of one of those.
    pub schedule_error: Option<String>,
    pub scopes_near_limit: u64,
    /// By path, on request.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub scopes: BTreeMap<String, Summary>,
}

/// The snapshots of a volume or of one scope.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Summary {
    pub count: u64,
    /// Deleted snapshots whose space is still being freed.
    pub deleting: u64,
    pub newest_age_s: Option<u64>,
    #[serde(flatten)]
    pub space: Space,
}

/// What only snapshots still have, in one copy.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Space {
    pub used_bytes: u64,
    pub used_inodes: u64,
}

impl std::iter::Sum for Space {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |a, b| Self {
            used_bytes: a.used_bytes.saturating_add(b.used_bytes),
            used_inodes: a.used_inodes.saturating_add(b.used_inodes),
        })
    }
}

/// A primary's figures.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GroupSpace {
    pub brick: u64,
    pub total: Space,
    /// By [`ProjectId::snapshots`], on request.
    pub projects: Vec<(ProjectId, Space)>,
    pub is_counted: bool,
}

impl SnapshotReport {
    pub const fn is_empty(&self) -> bool {
        self.volumes.is_empty() && self.jobs.is_empty() && self.geo_replication.is_empty()
    }

    /// What `status` reports of it.
    pub fn findings(&self) -> Vec<Finding> {
        let found = |code, volume: &str, what: String, command: String| {
            let look = Remedy::anywhere(format!("brickraft volume {command}"));
            Finding::new(Severity::Degraded, code, format!("{volume}: {what}"), vec![volume.to_owned()], vec![look])
        };
        let mut findings = Vec::new();
        for VolumeSnapshots { volume, schedules, failing_schedules, schedule_error, scopes_near_limit, .. } in &self.volumes {
            if let Some(error) = schedule_error {
                let what = format!("snapshot schedules are failing ({failing_schedules} of {schedules}; retried every minute): {error}");
                let mut finding = found("schedule-failing", volume, what, format!("snapshot schedule list {volume}"));
                let delete = Remedy::anywhere(format!("brickraft volume snapshot schedule delete NAME volume {volume}"));
                finding.remedies.push(delete.when("a schedule is no longer needed"));
                findings.push(finding);
            }
            if *scopes_near_limit > 0 {
                let what = format!("directories with more snapshots than snap-max-soft-limit: {scopes_near_limit}");
                let finding = found("snapshot-limit", volume, what, format!("snapshot status {volume}"));
                findings.push(Finding { severity: Severity::Note, ..finding });
            }
        }
        // One for each volume.
        let failing: BTreeMap<_, _> = self.jobs.iter().filter_map(|job| Some((&job.volume, job.error.as_ref()?))).collect();
        for (volume, error) in failing {
            findings.push(found(
                "restore-failing",
                volume,
                format!("a restore or clone is not progressing: {error}"),
                "snapshot jobs".into(),
            ));
        }
        for session @ GeoSummary { volume, peer, error, .. } in &self.geo_replication {
            let problem = error.as_ref().map(|error| format!("is failing: {error}"));
            if let Some(problem) = problem.or_else(|| session.is_overdue.then(|| "is falling behind".into())) {
                let age = session.age_s.map(|age| format!("; the target's data is {age} s old")).unwrap_or_default();
                let what = format!("geo-replication with {peer} {problem}{age}");
                let code = if error.is_some() { "geo-replication-failing" } else { "geo-replication-behind" };
                findings.push(found(code, volume, what, format!("geo-replication {volume} status detail")));
            }
        }
        findings
    }
}
