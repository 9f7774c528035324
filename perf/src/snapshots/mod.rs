//! What snapshots and geo-replication cost. It needs root, and prints a table for each part, with the ratio to the first column.
//!
//! - `scaling` grows one volume of empty files through `--sizes`, in directories of 100. The volume and its geo-replication target have one
//!   brick each, on an XFS image in memory. Each round creates a snapshot beside a writer that syncs every write. It then writes 4 KiB to 100
//!   files across the tree, replicates them, lists the diff, restores the snapshot, and verifies each result. The times are medians of whole
//!   commands, with warm caches. The commands for a round and a restore poll, which hides differences below 0.1 and 0.5 s.
//! - `overwrite` uses the client library on one brick, in a preallocated image (`--data`). It overwrites 4 KiB in each MiB of one file, with an
//!   fsync each, and then all of another: without a snapshot, and twice after each one. With more copies, saved blocks also cross the network.
//! - `link` replicates random data to a second cluster, over TLS and a link of 400 Mbit/s with a round trip of 50 ms. It times one whole
//!   `sync`, including both snapshots. The link's rate is what remains after the headers of Ethernet, IP and TCP.
//! - `apps` runs the applications of `rack` on XFS and ext4 in memory, where flushes are cheap. *One each minute* starts when the disk image
//!   exists, so most other rows create their files after the latest snapshot, and save little. *One each row* comes between a row's
//!   preparation and its workload, so it measures the first seconds after a snapshot.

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
