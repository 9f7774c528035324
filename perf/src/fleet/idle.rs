//! What many real mounts cost the servers while each only checks one cached file now and then.

use super::{Cluster, SOURCE, Setup, percentile_ms};
use crate::proc::{Usage, descriptors, threads};
use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use std::fs;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

const CONTENT: &str = "unchanged";
/// Lets the servers finish their start before they are measured without mounts.
const SETTLE: Duration = Duration::from_secs(2);
const BASELINE_TIME_MAX: Duration = Duration::from_secs(5);

const COLUMNS: [&str; 9] = [
    "mounts",
    "stats/s",
    "p99, ms",
    "servers: % of a core",
    "... without mounts",
    "servers: MiB",
    "... without mounts",
    "all mounts: % of a core",
    "each mount: MiB, threads, descriptors",
];

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The numbers of mounts to compare
    #[arg(long, value_delimiter = ',', default_value = "1000", value_parser = value_parser!(u32).range(1..=100_000))]
    mounts: Vec<u32>,
    /// Seconds between two stats of a mount
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..=3600))]
    interval: u64,
    /// Seconds for which CPU time is counted
    #[arg(long, default_value_t = 30, value_parser = value_parser!(u64).range(1..=3600))]
    seconds: u64,
    #[command(flatten)]
    setup: Setup,
}

/// Mounts the volume, and returns the path of the file there. The first mount creates it. All end with the turn's namespaces.
fn mount(cluster: &Cluster<'_>, number: u32) -> Result<PathBuf> {
    let dir = cluster.place.dir.join(format!("mount{number}"));
    let (name, file) = (dir.to_str().context("--data is not UTF-8")?, dir.join("file"));
    fs::create_dir(&dir)?;
    cluster.place.ask(&["mount", "-o", &format!("log-file={name}.log"), SOURCE, name])?;
    if number == 0 {
        fs::write(&file, CONTENT)?;
    }
    ensure!(fs::read_to_string(&file)? == CONTENT, "{} differs from what was written", file.display());
    Ok(file)
}

/// Stats each file once in `interval`, evenly spread, for `time`. Returns how long each call took.
fn poll(files: &[PathBuf], interval: Duration, time: Duration) -> Result<Vec<Duration>> {
    let (began, step, mut latencies) = (Instant::now(), interval / u32::try_from(files.len())?, Vec::new());
    for (number, file) in std::iter::zip(1.., files.iter().cycle()).take_while(|_| began.elapsed() < time) {
        let called = Instant::now();
        fs::metadata(file).with_context(|| format!("stat {}", file.display()))?;
        latencies.push(called.elapsed());
        sleep((step * number).min(time).saturating_sub(began.elapsed()));
    }
    Ok(latencies)
}

/// All processes of the turn but this one and the servers.
fn mount_pids(servers: &[u32]) -> Result<Vec<u32>> {
    let pids = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    // A zombie has no program.
    Ok(pids
        .filter(|pid| *pid != std::process::id() && !servers.contains(pid) && fs::read_link(format!("/proc/{pid}/exe")).is_ok())
        .collect())
}

/// Runs `work`. Also returns the percentage of a core that the processes took meanwhile, and their memory in MiB.
fn observe<T>(pids: &[u32], work: impl FnOnce() -> Result<T>) -> Result<(T, f64, f64)> {
    let (began, before) = (Instant::now(), Usage::of(pids.iter().copied()));
    let result = work()?;
    let (elapsed, after) = (began.elapsed(), Usage::of(pids.iter().copied()));
    Ok((result, 100.0 * after.cpu_since(&before).div_duration_f64(elapsed), after.mib()))
}

fn measure(options: &Options, cluster: &Cluster<'_>, count: u32) -> Result<()> {
    let (servers, interval, time) = (cluster.pids(), Duration::from_secs(options.interval), Duration::from_secs(options.seconds));
    sleep(SETTLE);
    let ((), cpu_alone, mib_alone) = observe(&servers, || {
        sleep(time.min(BASELINE_TIME_MAX));
        Ok(())
    })?;
    let files = (0..count).map(|number| mount(cluster, number).with_context(|| format!("mount {number}"))).collect::<Result<Vec<_>>>()?;
    poll(&files, interval, interval)?;
    let mounts = mount_pids(&servers)?;
    let ((latencies, cpu, mib), mounts_cpu, mounts_mib) = observe(&mounts, || observe(&servers, || poll(&files, interval, time)))?;
    let each = [mounts_mib, threads(&mounts)? as f64, descriptors(&mounts)? as f64].map(|sum| format!("{:.1}", sum / f64::from(count)));
    println!(
        "| {count} | {:.1} | {:.2} | {cpu:.1} | {cpu_alone:.1} | {mib:.0} | {mib_alone:.0} | {mounts_cpu:.1} | {} |",
        latencies.len() as f64 / time.as_secs_f64(),
        percentile_ms(latencies, 99),
        each.join(", ")
    );
    Ok(())
}

/// Runs the measurement, and prints it.
pub(crate) fn run(options: &Options) -> Result<()> {
    options.setup.run(&options.mounts, &COLUMNS, |place, count| measure(options, &Cluster::start(place)?, count))
}
