//! What snapshots and geo-replication cost. `perf/README.md` describes the parts.

mod overwrite;
mod scaling;
mod server;

use crate::fs::system::install;
use crate::kv::{build, root};
use crate::rack::snapshots::{self as on_rack, Schedule};
use crate::rack::{FileSystem, apps, name};
use crate::samples::Samples;
use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// What is measured
    #[arg(long, value_delimiter = ',', default_value = "scaling,overwrite,link,apps")]
    parts: Vec<Part>,
    /// The numbers of files in the scaling part
    #[arg(long, value_delimiter = ',', default_value = "100000,1000000", value_parser = clap::value_parser!(u64).range(100..))]
    sizes: Vec<u64>,
    /// Rounds of the scaling and overwrite parts, of which the medians are shown
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// The bricks' file systems in the overwrite and apps parts
    #[arg(long, value_delimiter = ',', default_value = "xfs,ext4")]
    file_systems: Vec<FileSystem>,
    /// What the apps part compares with a run without snapshots
    #[arg(long, value_delimiter = ',', default_value = "minute,row")]
    schedules: Vec<Schedule>,
    #[command(flatten)]
    selection: apps::Selection,
    /// This brickraft program instead of one built now
    #[arg(long)]
    brickraft: Option<PathBuf>,
    /// Where the overwrite part keeps its disk image, instead of target/perf-data
    #[arg(long)]
    data: Option<PathBuf>,
    /// The program to measure, once this process is in namespaces of its own
    #[arg(long, hide = true)]
    isolated: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Create, diff, restore and a geo-replication round, by the number of files
    Scaling,
    /// Overwrites after a snapshot
    Overwrite,
    /// Geo-replication of large files over a long link
    Link,
    /// The apps scene of `rack`, with and without snapshots
    Apps,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "namespaces and loop devices need root");
    ensure!(options.sizes.is_sorted_by(|a, b| a < b), "--sizes must ascend");
    let Some(program) = &options.isolated else {
        install(&[], crate::rack::PACKAGES)?;
        if options.parts.contains(&Part::Apps) {
            install(&[], apps::PACKAGES)?;
        }
        return crate::scale::run_isolated(&options.brickraft.clone().map_or_else(|| build(&root().join("target")), Ok)?);
    };
    crate::command::run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
    let mut failed = Vec::new();
    for part in &options.parts {
        let (began, mut file_systems) = (Instant::now(), options.file_systems.iter().copied());
        let result = match part {
            Part::Scaling => scaling::run(options, program),
            Part::Overwrite => file_systems.try_for_each(|kind| overwrite::run(options, program, kind)),
            Part::Link => on_rack::link(program, &options.selection),
            Part::Apps => file_systems.try_for_each(|kind| on_rack::apps(program, &options.selection, kind, &options.schedules)),
        };
        eprintln!("{} took {} s", name(part), began.elapsed().as_secs());
        failed.extend(result.err().map(|e| format!("{}: {e:#}", name(part))).inspect(|line| eprintln!("{line}")));
    }
    ensure!(failed.is_empty(), "{}", failed.join("\n"));
    Ok(())
}

/// Milliseconds.
fn timed<T>(work: impl FnOnce() -> Result<T>) -> Result<f64> {
    let began = Instant::now();
    work().map(|_| began.elapsed().as_secs_f64() * 1e3)
}

/// Prints medians, each with its ratio to that of the first column.
pub(crate) fn print_table(title: &str, samples: &Samples, rows: &[&str], columns: &[String]) {
    println!("\n| {title} | {} |\n{}|", columns.join(" | "), "|---".repeat(columns.len() + 1));
    for row in rows {
        let cell = |column: &String| {
            let base = samples.median(row, &columns[0]).filter(|_| *column != columns[0]);
            let ratio = |value: f64| base.map(|base| format!(" ({:.2})", value / base)).unwrap_or_default();
            let text = |value: f64| format!("{value:.*}{}", usize::from(value < 10.0) + usize::from(value < 100.0), ratio(value));
            samples.cell(row, column, samples.median(row, column).map(text))
        };
        println!("| {row} | {} |", Vec::from_iter(columns.iter().map(cell)).join(" | "));
    }
}
