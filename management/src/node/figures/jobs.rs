//! The metrics of background jobs. Their errors may name files, so only `brickraft jobs` and the web page show the texts.

use super::look::Look;
use brickraft_management_protocol::internal::jobs::JobStatus;
use brickraft_net::prometheus::{Labels, Page, labels};
use std::collections::BTreeMap;

pub(super) fn write(page: &mut Page, all: &[&Look]) {
    let mut alike = BTreeMap::<Labels, Vec<&JobStatus>>::new();
    for job in all.iter().flat_map(|look| &look.jobs) {
        alike.entry(labels(&[("name", &job.name), ("volume", job.volume.as_deref().unwrap_or_default())])).or_default().push(job);
    }
    let mut gauges = |name, help, value: fn(&[&JobStatus]) -> Option<u64>| {
        page.gauges(name, help, alike.iter().filter_map(|(labels, jobs)| Some((labels.clone(), value(jobs)?))));
    };
    gauges("brickraft_jobs", "Number of background jobs.", |jobs| Some(jobs.len() as u64));
    gauges("brickraft_jobs_failing", "Number of background jobs that keep failing.", |jobs| {
        Some(jobs.iter().filter(|job| job.is_failing()).count() as u64)
    });
    gauges("brickraft_job_done_percent", "Progress of the least advanced job.", |jobs| jobs.iter().filter_map(|job| job.percent).min());
    gauges("brickraft_job_left_seconds", "Time left of the slowest job.", |jobs| jobs.iter().filter_map(|job| job.left_s).max());
    gauges("brickraft_job_last_error_age_seconds", "Time since a service last failed.", |jobs| {
        jobs.iter().filter_map(|job| job.last_error.as_ref()?.age_s).min()
    });
}
