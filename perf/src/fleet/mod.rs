//! Thousands of real clients on one machine: busy ones of the library, and idle mounts.
//!
//! Each number of clients is a *turn*: this command again, in namespaces of its own, with three new servers and one group of two copies.
//! A turn prints one row. The first process only watches that the turn leaves process ids and memory for the rest of the machine.

pub(crate) mod clients;
mod host;
pub(crate) mod idle;
pub(crate) mod worker;

use crate::circumstances::{Circumstances, load_average};
use crate::fs::volume::until;
use crate::kv::{build, root};
use crate::scale::isolated_command;
use crate::servers::{Place, Server};
use crate::sessions::raise_files;
use anyhow::{Context, Result, ensure};
use clap::Args;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const VOLUME: &str = "fleet";
const SOURCE: &str = "127.0.0.1:fleet";
/// Descriptors that the primary's server needs for each client.
const FILES_PER_CLIENT: u32 = 3;
/// A turn is killed when less than this is left.
const SPARE_THREADS: u64 = 3000;
const SPARE_MEMORY_KIB: u64 = 1 << 20;
const WATCH_INTERVAL: Duration = Duration::from_millis(50);

/// The options that both commands have.
#[derive(Debug, Args)]
struct Setup {
    /// This brickraft program instead of one built now
    #[arg(long)]
    brickraft: Option<PathBuf>,
    /// Where data lies, instead of target/perf-data
    #[arg(long)]
    data: Option<PathBuf>,
    /// A turn's program
    #[arg(long, hide = true)]
    isolated: Option<PathBuf>,
    /// A turn's directory
    #[arg(long, hide = true)]
    turn_dir: Option<PathBuf>,
    /// A turn's number of clients
    #[arg(long, hide = true)]
    turn_count: Option<u32>,
}

/// The running servers of a turn.
struct Cluster<'a> {
    place: Place<'a>,
    servers: Vec<Server>,
}

impl<'a> Cluster<'a> {
    fn start(place: Place<'a>) -> Result<Self> {
        Ok(Self { servers: place.single_group(VOLUME)?, place })
    }

    fn pids(&self) -> Vec<u32> {
        self.servers.iter().map(|server| server.child.id()).collect()
    }
}

/// Fails if the machine is about to run out of threads or memory.
fn check_headroom() -> Result<()> {
    let number = |path: &str, after: &str| -> Result<u64> {
        let text = fs::read_to_string(path)?;
        let word = text.split_once(after).and_then(|(_, rest)| rest.split_whitespace().next());
        word.and_then(|word| word.parse().ok()).with_context(|| format!("parse {path}"))
    };
    let threads = number("/proc/loadavg", "/")?;
    for name in ["pid_max", "threads-max"] {
        let limit = number(&format!("/proc/sys/kernel/{name}"), "")?;
        ensure!(threads + SPARE_THREADS < limit, "the machine has {threads} threads, and kernel.{name} is {limit}: raise it with sysctl");
    }
    ensure!(number("/proc/meminfo", "MemAvailable:")? > SPARE_MEMORY_KIB, "the machine has less than 1 GiB of memory left");
    Ok(())
}

fn watch_turn(program: &Path, data: &Path, count: u32) -> Result<()> {
    until("the machine has room", check_headroom)?;
    let dir = tempfile::Builder::new().prefix("fleet").tempdir_in(data)?;
    let mut turn = isolated_command(program)?.arg("--turn-dir").arg(dir.path()).arg(format!("--turn-count={count}")).spawn()?;
    let mut headroom = Ok(());
    while headroom.is_ok() && turn.try_wait()?.is_none() {
        std::thread::sleep(WATCH_INTERVAL);
        headroom = check_headroom();
    }
    turn.kill()?;
    let status = turn.wait()?;
    // After a kill, the turn's processes end in the background.
    until("the data is removed", || Ok(fs::remove_dir_all(&dir)?))?;
    headroom?;
    ensure!(status.success(), "the turn failed ({status})");
    Ok(())
}

impl Setup {
    /// Prints a table with a row for each of `counts`. Only turns call `measure`, which prints the row.
    fn run(&self, counts: &[u32], columns: &[&str], measure: impl FnOnce(Place<'_>, u32) -> Result<()>) -> Result<()> {
        if let (Some(program), Some(dir), Some(count)) = (&self.isolated, &self.turn_dir, self.turn_count) {
            ensure!(std::process::id() == 1, "a turn needs namespaces of its own");
            raise_files(FILES_PER_CLIENT * count)?;
            crate::command::run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
            return measure(Place { program, dir }, count);
        }
        ensure!(rustix::process::geteuid().is_root(), "namespaces and mounts need root");
        let program = self.brickraft.clone().map_or_else(|| build(&root().join("target")), Ok)?;
        let data = self.data.clone().unwrap_or_else(|| root().join("target/perf-data"));
        fs::create_dir_all(&data).with_context(|| format!("create {}", data.display()))?;
        let (mut circumstances, mut failures) = (Circumstances::now(load_average())?, Vec::new());
        println!("| {} |\n{}|", columns.join(" | "), "|---".repeat(columns.len()));
        for &count in counts {
            failures.extend(watch_turn(&program, &data.canonicalize()?, count).err().map(|e| format!("{count} {}: {e:#}", columns[0])));
        }
        circumstances.ended();
        println!("\n{}", circumstances.text());
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    }
}

/// The smallest value that `percent` of `values` do not exceed, in milliseconds. NaN if there is none.
fn percentile_ms(values: impl IntoIterator<Item = Duration>, percent: usize) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_unstable();
    values.get((values.len() * percent).div_ceil(100).saturating_sub(1)).map_or(f64::NAN, |value| value.as_secs_f64() * 1e3)
}
