//! The answer to [`Ask::Survey`](crate::protocol::Ask::Survey): the facts about a cluster, and the verdict that the server has drawn.

use super::compat;
use super::jobs::JobStatus;
use crate::incident::Incident;
use crate::pool::PoolReport;
use crate::snapshot_report::SnapshotReport;
use crate::survey::{self, Kind, Remedy, Severity, Survey, judge};
use serde::{Deserialize, Serialize};

/// Its survey must have no load when it is encoded: serde cannot read maps with numbers as keys from a flattened field.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ClusterStatus {
    #[serde(flatten)]
    pub survey: Survey,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<PoolReport>,
    #[serde(default, skip_serializing_if = "SnapshotReport::is_empty")]
    pub snapshots: SnapshotReport,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incidents: Vec<Incident>,
    /// Servers before 0.5.0 send none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jobs: Option<Vec<JobStatus>>,
    /// Servers before 0.5.0 send none.
    #[serde(skip_serializing_if = "Option::is_none")]
    verdict: Option<Verdict>,
    /// What the command of 0.4.0 adds to the verdict that it draws itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    findings: Vec<survey::Finding>,
}

impl ClusterStatus {
    /// Draws the verdict. `others` are findings in records that the survey does not include.
    pub fn judged(survey: Survey, snapshots: SnapshotReport, jobs: Vec<JobStatus>, others: Vec<survey::Finding>) -> Self {
        let mut status = Self { survey, snapshots, findings: others, ..Self::default() };
        let mut findings = status.findings_without_jobs();
        let failing = failing_services(&jobs, &findings);
        status.findings.extend(failing.iter().map(compat::failing_service));
        findings.extend(failing);
        Self { jobs: Some(jobs), verdict: Some(Verdict::of(findings)), ..status }
    }

    /// Removes the server's verdict, or draws one for an older server.
    pub fn take_verdict(&mut self) -> Verdict {
        let verdict = self.verdict.take().unwrap_or_else(|| Verdict::of(self.findings_without_jobs()));
        self.findings.clear();
        verdict
    }

    fn findings_without_jobs(&self) -> Vec<Finding> {
        let released = judge(&self.survey).findings.into_iter().chain(self.findings.iter().cloned());
        released.map(Finding::from).chain(self.snapshots.findings()).collect()
    }
}

/// One finding for each name of a failing service, unless a `known` one about the store or about its volume is the likely cause.
fn failing_services(jobs: &[JobStatus], known: &[Finding]) -> Vec<Finding> {
    let faults = || known.iter().filter(|finding| finding.severity > Severity::Note);
    let is_store_down = faults().any(|finding| finding.is(Kind::NoMajority) || finding.is(Kind::NoLeader));
    let is_explained = |job: &JobStatus| faults().any(|finding| job.volume.as_ref().is_some_and(|name| finding.volumes.contains(name)));
    let mut failing = Vec::from_iter(jobs.iter().filter(|job| job.is_service && job.is_failing() && !is_store_down && !is_explained(job)));
    failing.sort_by_key(|job| (&job.name, &job.volume));
    let finding = |alike: &[&JobStatus]| {
        let JobStatus { name, server, last_error, .. } = alike[0];
        let subject = alike[0].volume.as_ref().map(|volume| format!("{volume}: ")).unwrap_or_default();
        let more = if alike.len() > 1 { format!(" (and {} more of its kind)", alike.len() - 1) } else { String::new() };
        let (server, error) = (server.as_deref().unwrap_or_default(), last_error.as_ref().map_or("", |error| &error.text));
        let what = format!("{subject}the job {name} keeps failing on {server}{more}: {error}");
        let mut volumes = Vec::from_iter(alike.iter().filter_map(|job| job.volume.clone()));
        volumes.dedup();
        Finding::new(Severity::Degraded, "job-failing", what, volumes, vec![Remedy::anywhere("brickraft jobs")])
    };
    failing.chunk_by(|a, b| a.name == b.name).map(finding).collect()
}

/// A [`survey::Finding`] whose kinds can grow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    pub severity: Severity,
    /// What it is, for programs.
    pub code: String,
    /// The same, unless a release has reported it under a wider name.
    pub kind: String,
    pub what: String,
    pub volumes: Vec<String>,
    pub remedies: Vec<Remedy>,
}

impl Finding {
    pub fn new(severity: Severity, code: &str, what: String, volumes: Vec<String>, remedies: Vec<Remedy>) -> Self {
        Self { severity, code: code.to_owned(), kind: compat::released_kind(code).to_owned(), what, volumes, remedies }
    }

    pub fn is(&self, kind: Kind) -> bool {
        self.code == code_of(kind)
    }
}

fn code_of(kind: Kind) -> String {
    serde_json::json!(kind).as_str().unwrap_or_default().to_owned()
}

impl From<survey::Finding> for Finding {
    fn from(survey::Finding { severity, kind, what, volumes, remedies }: survey::Finding) -> Self {
        Self::new(severity, &code_of(kind), what, volumes, remedies)
    }
}

/// A [`survey::Verdict`] of such findings.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Verdict {
    /// `well`, `degraded` or `in danger`.
    pub state: String,
    /// The worst first.
    pub findings: Vec<Finding>,
}

impl Verdict {
    pub fn of(findings: impl IntoIterator<Item = impl Into<Finding>>) -> Self {
        let mut verdict = Self { state: String::new(), findings: findings.into_iter().map(Into::into).collect() };
        verdict.findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        Self { state: verdict.severity().state().to_owned(), ..verdict }
    }

    pub fn severity(&self) -> Severity {
        self.findings.first().map_or(Severity::Note, |finding| finding.severity)
    }
}

#[cfg(test)]
mod tests {
    use super::super::jobs::JobError;
    use super::*;
    use crate::survey::tests::well;
    use serde_json::{from_value, json};

    fn service(name: &str, volume: Option<&str>, state: &str) -> JobStatus {
        let (name, server, volume, state) = (name.into(), Some("h1".into()), volume.map(Into::into), state.into());
        let last_error = Some(JobError { text: "no luck".into(), ..JobError::default() });
        JobStatus { name, is_service: true, server, volume, state, last_error, ..JobStatus::default() }
    }

    fn faults(survey: Survey, jobs: Vec<JobStatus>) -> Vec<Finding> {
        let sent = json!(ClusterStatus::judged(survey, SnapshotReport::default(), jobs, Vec::new()));
        let findings = from_value::<ClusterStatus>(sent).unwrap().take_verdict().findings;
        findings.into_iter().filter(|finding| finding.severity > Severity::Note).collect()
    }

    #[test]
    fn only_a_service_that_keeps_failing_changes_the_verdict() {
        assert_eq!(faults(well(3, 3), vec![service("failover", None, JobStatus::RETRYING)]), []);
        let [found] = &faults(well(3, 3), vec![service("failover", None, JobStatus::FAILING); 3])[..] else { panic!("not one finding") };
        assert_eq!((&*found.code, &*found.what), ("job-failing", "the job failover keeps failing on h1 (and 2 more of its kind): no luck"));
    }

    #[test]
    fn a_failing_service_is_left_out_beside_its_likely_cause() {
        let mut survey = well(3, 3);
        survey.volumes[0].groups[0].serves = false;
        let of = |volume| faults(survey.clone(), vec![service("labelling", Some(volume), JobStatus::FAILING)]).len();
        assert_eq!(of("another"), of(&survey.volumes[0].name) + 1);
    }

    #[test]
    fn an_older_peer_draws_the_same_state() {
        let jobs = vec![service("failover", None, JobStatus::FAILING)];
        let mut sent = json!(ClusterStatus::judged(well(3, 3), SnapshotReport::default(), jobs, Vec::new()));
        sent.as_object_mut().unwrap().retain(|field, _| field != "verdict" && field != "jobs");
        assert_eq!(from_value::<ClusterStatus>(sent).unwrap().take_verdict().state, "degraded");
    }
}
