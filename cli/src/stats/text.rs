//! A [`Report`] as tables.

use super::report::{Conflicts, Latencies, Report};
use crate::print::table;
use std::ffi::OsStr;

pub(super) fn render(report: &Report) -> String {
    let Report { mountpoint, volume, seconds, cache_hits, cache_misses, deferred, round_trips, hosts, .. } = report;
    let calls: u64 = report.operations.values().map(|operation| operation.latencies.count).sum();
    let (recalls, waits) = hosts.values().fold((0, 0), |(recalls, waits), host| (recalls + host.recalls, waits + host.waits));
    let mut text = format!("{mountpoint}: volume {volume}, the last {}\n", time(*seconds));
    text += &format!("Operations:   {calls} ({:.1}/s)\n", calls as f64 / seconds);
    text += &format!("Round trips:  {}", round_trips.count);
    if round_trips.count > 0 {
        let [mean, p50, p99, _] = latency_cells(round_trips);
        text += &format!(" ({:.1}/s), mean {mean}, p50 {p50}, p99 {p99}", round_trips.count as f64 / seconds);
    }
    let rate = (cache_hits * 100).checked_div(cache_hits + cache_misses).map(|percent| format!(" ({percent}%)")).unwrap_or_default();
    text += &format!("\nCache:        {cache_hits} hits{rate}, {cache_misses} misses, {deferred} deferred changes\n");
    text += &format!("Leases:       {recalls} recalls, {waits} waits for other hosts\n");
    text + &operations(report) + &contention(report)
}

fn operations(report: &Report) -> String {
    let mut all: Vec<_> = report.operations.iter().collect();
    all.sort_by(|(_, a), (_, b)| b.latencies.seconds.total_cmp(&a.latencies.seconds));
    let rows = all.into_iter().map(|(name, op)| {
        [&[name.clone(), op.latencies.count.to_string(), op.errors.to_string()][..], &latency_cells(&op.latencies)].concat()
    });
    section(&["OPERATION", "CALLS", "ERRORS", "MEAN", "P50", "P99", "TOTAL"], rows)
}

fn contention(report: &Report) -> String {
    let cells = |host: &str, c: &Conflicts| vec![host.into(), c.recalls.to_string(), c.waits.to_string(), time(c.wait_seconds)];
    let mut hosts: Vec<_> = report.hosts.iter().collect();
    hosts.sort_by_key(|(_, conflicts)| std::cmp::Reverse(conflicts.count()));
    let paths = report.paths.iter().map(|row| {
        let name = row.path.clone().or_else(|| Some(format!("<gfid:{}>", row.gfid.as_ref()?)));
        [cells(&row.host, &row.conflicts), vec![name.unwrap_or_else(|| "<many files>".into())]].concat()
    });
    let head = ["HOST", "RECALLS", "WAITS", "WAITED", "PATH"];
    section(&head[..4], hosts.into_iter().map(|(host, conflicts)| cells(host, conflicts))) + &section(&head, paths)
}

fn section(head: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let rows: Vec<_> = rows.collect();
    if rows.is_empty() { String::new() } else { format!("\n{}", table(head, &rows)) }
}

/// The mean, the median, the 99th percentile and the sum.
fn latency_cells(Latencies { count, seconds, buckets }: &Latencies) -> [String; 4] {
    let percentile = |percent: u64| match buckets.iter().find(|(_, within)| within * 100 >= count * percent) {
        Some((bound, _)) => format!("<{}", time(*bound)),
        None => format!(">{}", time(buckets.last().map_or(0.0, |(bound, _)| *bound))),
    };
    [time(seconds / *count as f64), percentile(50), percentile(99), time(*seconds)]
}

fn time(seconds: f64) -> String {
    match seconds {
        ..0.001 => format!("{:.0} us", seconds * 1e6),
        0.001..1.0 => format!("{:.1} ms", seconds * 1e3),
        1.0..3600.0 => format!("{seconds:.1} s"),
        _ => format!("{:.1} h", seconds / 3600.0),
    }
}

/// Escapes backslashes, unprintable characters, and bytes that are not UTF-8.
pub(super) fn escape(name: impl AsRef<OsStr>) -> String {
    let chunks = name.as_ref().as_encoded_bytes().utf8_chunks();
    let escaped: String = chunks.map(|chunk| format!("{}{}", chunk.valid().escape_debug(), chunk.invalid().escape_ascii())).collect();
    escaped.replace("\\'", "'").replace("\\\"", "\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_bounds_of_buckets() {
        let latencies = Latencies { count: 100, seconds: 5.0, buckets: vec![(0.000_016, 49), (0.000_032, 50), (2.0, 98)] };
        assert_eq!(latency_cells(&latencies), ["50.0 ms", "<32 us", ">2.0 s", "5.0 s"]);
    }

    #[test]
    fn only_what_could_mislead_is_escaped() {
        assert_eq!(escape("/it's \"süß\"\\'\n\x1b\u{202e}"), r#"/it's "süß"\\'\n\u{1b}\u{202e}"#);
    }
}
