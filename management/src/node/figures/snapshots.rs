//! The metrics of snapshots and geo-replication. The store's leader reports them.

use super::look::Look;
use crate::snapshot_report::{GeoSummary, VolumeSnapshots};
use brickraft_net::prometheus::{Labels, Page, labels};
use std::collections::BTreeMap;

pub(super) fn write(page: &mut Page, all: &[&Look]) {
    // During an election, two servers of this process may have a report.
    let report = all.iter().map(|look| &look.snapshots).find(|report| !report.is_empty()).cloned().unwrap_or_default();
    let volume = |name: &str| labels(&[("volume", name)]);
    let mut gauges = |name, help, value: fn(&VolumeSnapshots) -> Option<u64>| {
        page.gauges(name, help, report.volumes.iter().filter_map(|v| Some((volume(&v.volume), value(v)?))));
    };
    gauges("brickraft_snapshots", "Number of snapshots of the volume and its directories.", |v| Some(v.total.count));
    gauges("brickraft_snapshots_deleting", "Deleted snapshots whose space is not freed yet.", |v| Some(v.total.deleting));
    gauges("brickraft_snapshot_newest_age_seconds", "Age of the newest snapshot.", |v| v.total.newest_age_s);
    gauges("brickraft_snapshot_used_bytes", "File data that only snapshots have.", |v| v.is_counted.then_some(v.total.space.used_bytes));
    gauges("brickraft_snapshot_used_inodes", "Inodes that snapshots use.", |v| v.is_counted.then_some(v.total.space.used_inodes));
    gauges("brickraft_snapshot_schedules_failing", "Schedules that have failed or are overdue.", |v| Some(v.failing_schedules));
    let mut jobs: BTreeMap<Labels, u64> = report.volumes.iter().map(|v| (volume(&v.volume), 0)).collect();
    report.jobs.iter().for_each(|job| *jobs.entry(volume(&job.volume)).or_default() += 1);
    page.gauges("brickraft_snapshot_jobs", "Unfinished restores and clones of the volume's snapshots.", jobs);
    let mut gauges = |name, help, value: fn(&GeoSummary) -> Option<u64>| {
        page.gauges(name, help, report.geo_replication.iter().filter_map(|session| Some((volume(&session.volume), value(session)?))));
    };
    gauges("brickraft_geo_replication_age_seconds", "Age of the data at the target.", |session| session.age_s);
    gauges("brickraft_geo_replication_failing", "Whether the session has an error or is overdue (1) or not (0).", |session| {
        Some((session.error.is_some() || session.is_overdue).into())
    });
}
