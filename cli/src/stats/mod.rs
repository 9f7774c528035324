//! `brickraft stats`: what a mount does, and whom it waits for. It asks only the mount's process, so it works while the servers are down.
//!
//! It reads a socket of that process. `fs/fuse/src/counters.rs` counts the kernel's requests, and `fs/volume/src/shared/stats.rs` round
//! trips, cache hits and lease conflicts. Paths come from the names that the kernel has looked up.

mod locate;
mod metrics;
mod report;
mod socket;
mod text;

pub use socket::StatsSocket;

use crate::print::Printer;
use anyhow::{Context, Result};
use clap::Args;
use report::Report;
use rustix::event::{PollFd, PollFlags, poll};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct StatsArgs {
    /// The mount point of a volume, or any path in it
    #[arg(required_unless_present = "metrics")]
    dir: Option<PathBuf>,
    /// Show what happens in each interval, until Ctrl-C, instead of the totals
    #[arg(short, long, value_name = "SECONDS", value_parser = interval)]
    interval: Option<Duration>,
    /// Stop after this many intervals
    #[arg(short, long, value_name = "N", requires = "interval", value_parser = clap::value_parser!(u32).range(1..))]
    count: Option<u32>,
    /// The number of contended paths to show
    #[arg(long, value_name = "N", default_value_t = 10)]
    top: usize,
    /// Print Prometheus metrics; without DIR, of all mounted volumes
    #[arg(long, conflicts_with_all = ["interval", "top"])]
    metrics: bool,
}

fn interval(text: &str) -> Result<Duration> {
    let seconds = crate::config::numbers::seconds(text).filter(|seconds| (0.1..=86_400.0).contains(seconds));
    seconds.map(Duration::from_secs_f64).context("expected a number of seconds from 0.1 to 86400")
}

pub(crate) fn run(args: &StatsArgs, print: Printer) -> Result<()> {
    let mounted = match args.dir.as_deref().map(locate::volume_at).transpose()? {
        Some(mounted) if !args.metrics => mounted,
        one_or_all => return metrics::run(one_or_all, print),
    };
    let show = |report: Report| print.show(&report.with_top_paths(args.top), text::render);
    let mut before = socket::query(&mounted)?;
    let Some(interval) = args.interval else {
        show(before);
        return Ok(());
    };
    for round in 0..args.count.unwrap_or(u32::MAX) {
        // Sleeps, unless the reader of the output goes away.
        if poll(&mut [PollFd::new(&std::io::stdout(), PollFlags::empty())], Some(&interval.try_into()?)) == Ok(1) {
            break;
        }
        if round > 0 && !print.json {
            println!("");
        }
        let now = socket::query(&mounted)?;
        show(now.clone().since(&before));
        before = now;
    }
    Ok(())
}
