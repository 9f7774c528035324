//! `brickraft stats --metrics`. No label has a file's path: paths are unbounded, and other users can read metrics.

use super::report::Report;
use super::{locate, socket, text};
use crate::print::Printer;
use anyhow::{Result, ensure};
use brickraft_fs::fuse::{Mounted, mounts};
use brickraft_net::prometheus::{Labels, Page, labels};
use std::collections::{BTreeMap, BTreeSet};

/// By mount point; `None` if the process did not answer.
type Reports = BTreeMap<String, Option<Report>>;

/// Prints the metrics of one mount, or of all.
pub(super) fn run(one: Option<Mounted>, print: Printer) -> Result<()> {
    let entry = |mounted: &Mounted, report: Option<Report>| (text::escape(&mounted.point), report.map(|report| report.with_top_paths(0)));
    let reports: Reports = if let Some(mounted) = one {
        [entry(&mounted, Some(socket::query(&mounted)?))].into()
    } else {
        ensure!(rustix::process::geteuid().is_root(), "stats --metrics: run it as root (sudo), or name a volume that you have mounted");
        // A bind mount would repeat the figures.
        let mut seen = BTreeSet::new();
        let volumes = mounts()?.into_iter().filter(|mounted| locate::is_volume(mounted) && seen.insert(mounted.device));
        volumes.map(|mounted| entry(&mounted, socket::query(&mounted).ok())).collect()
    };
    print.show(&reports, render);
    Ok(())
}

fn render(reports: &Reports) -> String {
    let mut page = Page::default();
    let up = reports.iter().map(|(point, report)| (labels(&[("mountpoint", point)]), report.is_some()));
    page.gauges("brickraft_client_up", "Whether the mount reports its statistics (1) or not (0).", up);

    let mounts = || reports.values().flatten().map(|r| (labels(&[("mountpoint", &r.mountpoint), ("volume", &r.volume)]), r));
    let series = mounts().map(|(labels, report)| (labels, report.round_trips.histogram()));
    page.histograms("brickraft_client_round_trip_duration_seconds", "Latency of requests to bricks.", series);
    let series = mounts().map(|(labels, report)| (labels, report.cache_hits));
    page.counters("brickraft_client_cache_hits_total", "Operations answered from the mount's cache.", series);
    let series = mounts().map(|(labels, report)| (labels, report.cache_misses));
    page.counters("brickraft_client_cache_misses_total", "Operations not found in the mount's cache.", series);
    let series = mounts().map(|(labels, report)| (labels, report.deferred));
    page.counters("brickraft_client_deferred_changes_total", "Changes acknowledged before they were sent.", series);

    let operations = || mounts().flat_map(|(labels, report)| by_label(labels, "operation", &report.operations));
    let series = operations().map(|(labels, operation)| (labels, operation.latencies.histogram()));
    page.histograms("brickraft_client_operation_duration_seconds", "Latency of the kernel's requests.", series);
    let series = operations().map(|(labels, operation)| (labels, operation.errors));
    page.counters("brickraft_client_operation_errors_total", "Requests of the kernel that failed.", series);

    let hosts = || mounts().flat_map(|(labels, report)| by_label(labels, "host", &report.hosts));
    let series = hosts().map(|(labels, host)| (labels, host.recalls));
    page.counters("brickraft_client_lease_recalls_total", "Leases that another host took from the mount.", series);
    let series = hosts().map(|(labels, host)| (labels, host.waits));
    page.counters("brickraft_client_lease_waits_total", "Requests that waited for another host's lease.", series);
    let series = hosts().map(|(labels, host)| (labels, host.wait_seconds));
    page.counters("brickraft_client_lease_wait_seconds_total", "Time spent waiting for another host's leases.", series);
    page.into_text()
}

/// A series for each entry, with its key as the label `name`.
fn by_label<'a, T>(common: Labels, name: &'static str, all: &'a BTreeMap<String, T>) -> impl Iterator<Item = (Labels, &'a T)> {
    all.iter().map(move |(key, value)| ([common.clone(), labels(&[(name, key)])].concat(), value))
}
