//! How the cost of a volume's maintenance grows with its number of files.
//!
//! It needs root, `perf` and `mkfs.xfs`. Each size and shape gets three new servers, and a volume with two copies on a sparse XFS image.
//! One file in 100 has 4 KiB, and the others are empty.
//!
//! | step | is timed until a write has succeeded after |
//! |---|---|
//! | `start` | all servers were started, following an orderly stop, and the bricks are in sync |
//! | `failover` | the primary's server got SIGKILL, or SIGTERM with `--orderly` |
//! | `rejoin` | that server was started again, and its brick is in sync |
//! | `check`, `scrub`, `grow` | `volume check`; `volume scrub --wait`; `add-brick` of a second group, and the rebalance |
//!
//! - Each step but `rejoin` begins with restarted servers and a remounted image. The image itself may be cached, so a real disk is slower.
//! - In each step a writer creates and syncs 100 files (`--writes`) in a populated directory. A long step outlasts it.
//! - *Syscalls* are those of all servers until both step and writer have ended, including heartbeats and background work. Operations inside
//!   `io_uring` do not count. *Read* is what the bricks' file system read from its device. *Peak* and *final* are the resident memory of the
//!   largest server. A server's start has a brief peak that does not depend on the files, so compare *final* there too.
//! - *Ratio* compares with the first size. *100 million* extends the line through both sizes, which multiplies their noise by about 100.

mod pool;
mod syscalls;

use crate::kv::{build, root};
use crate::servers::Place;
use anyhow::{Result, ensure};
use brickraft_client::{Builder, Client};
use clap::{Args, ValueEnum};
use pool::{Pool, VOLUME};
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Entries of a directory in the tree. One file in so many has content.
pub(crate) const FANOUT: u64 = 100;
const CONTENT: [u8; 4096] = [b's'; 4096];
const WRITES_PER_SECOND: u32 = 25;
/// The size that the results are extrapolated to.
const TARGET_FILES: f64 = 1e8;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The numbers of files
    #[arg(long, value_delimiter = ',', default_value = "100000,1000000", value_parser = clap::value_parser!(u64).range(1..))]
    sizes: Vec<u64>,
    /// How the files are arranged
    #[arg(long, value_delimiter = ',', default_value = "tree,flat")]
    shapes: Vec<Shape>,
    /// What is measured. Failover and rejoin always run together
    #[arg(long, value_delimiter = ',', default_value = "start,failover,rejoin,check,scrub,grow")]
    steps: Vec<Step>,
    /// Files that the writer creates in each step, 25 a second
    #[arg(long, default_value_t = 100)]
    writes: u32,
    /// Stop the primary with SIGTERM instead of SIGKILL
    #[arg(long)]
    orderly: bool,
    /// Seconds after which a step fails; the remaining steps on its volume are left out
    #[arg(long, default_value_t = 1800, value_parser = clap::value_parser!(u64).range(90..))]
    limit: u64,
    /// This brickraft program instead of one built now
    #[arg(long)]
    brickraft: Option<PathBuf>,
    /// Where data lies, instead of target/perf-data
    #[arg(long)]
    data: Option<PathBuf>,
    /// The program to measure, once this process is in namespaces of its own
    #[arg(long, hide = true)]
    isolated: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Shape {
    /// Directories of 100 entries
    Tree,
    /// One directory
    Flat,
}

impl Shape {
    pub(crate) fn directory_of(self, file: u64) -> String {
        match self {
            Self::Tree => format!("{}/{}", file / FANOUT / FANOUT, file / FANOUT % FANOUT),
            Self::Flat => "flat".into(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Step {
    Start,
    Failover,
    Rejoin,
    Check,
    Scrub,
    Grow,
}

/// The values of [`COLUMNS`].
type Cost = [f64; 6];
const COLUMNS: [&str; 6] = ["seconds", "1000 syscalls", "MiB read", "peak MiB", "final MiB", "worst write, s"];

fn print_row(shape: &str, step: &str, files: &str, cells: [String; 6]) {
    println!("{shape:5} {step:8} {files:>12}{}", cells.map(|cell| format!("{cell:>16}")).concat());
}

/// Prints a result, and compares it with that of the `first` size.
fn report(shape: Shape, step: Step, (first, base): (u64, Cost), (files, cost): (u64, Cost)) {
    let row = |label: &str, value: &dyn Fn(f64, f64) -> f64| {
        let cells = std::array::from_fn(|i| value(base[i], cost[i])).map(|n| if n.is_finite() { format!("{n:.2}") } else { "-".into() });
        print_row(&format!("{shape:?}").to_lowercase(), &format!("{step:?}").to_lowercase(), label, cells);
    };
    row(&files.to_string(), &|_, large| large);
    if files > first {
        row("ratio", &|small, large| large / small);
        row("100 million", &|small, large| large + (large - small).max(0.0) * (TARGET_FILES - files as f64) / (files - first) as f64);
    }
}

/// This command again in namespaces of its own, with `--isolated PROGRAM`.
pub(crate) fn isolated_command(program: &Path) -> Result<Command> {
    ensure!(program.is_file(), "{} is not a file", program.display());
    // While it waits, unshare ignores SIGINT and SIGTERM, so it would outlive this process.
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "unshare"]);
    command.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]).arg(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1)).arg("--isolated").arg(program.canonicalize()?);
    Ok(command)
}

/// Runs [`isolated_command`].
pub(crate) fn run_isolated(program: &Path) -> Result<()> {
    crate::command::run(&mut isolated_command(program)?)
}

pub(crate) fn run(options: &Options) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "namespaces and loop devices need root");
    ensure!(options.sizes.is_sorted_by(|a, b| a < b), "--sizes must ascend");
    let Some(program) = &options.isolated else {
        return run_isolated(&options.brickraft.clone().map_or_else(|| build(&root().join("target")), Ok)?);
    };
    crate::command::run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
    print_row("shape", "step", "files", COLUMNS.map(String::from));
    let mut failures = 0;
    for &shape in &options.shapes {
        let mut first = BTreeMap::new();
        for &files in &options.sizes {
            let measured = |step, cost| report(shape, step, *first.entry(step).or_insert((files, cost)), (files, cost));
            if let Err(e) = measure_volume(options, program, shape, files, measured) {
                println!("FAILED with {files} files: {e:#}");
                failures += 1;
            }
        }
    }
    ensure!(failures == 0, "{failures} of the volumes failed");
    Ok(())
}

fn measure_volume(options: &Options, program: &Path, shape: Shape, files: u64, mut measured: impl FnMut(Step, Cost)) -> Result<()> {
    let data = options.data.clone().unwrap_or_else(|| root().join("target/perf-data"));
    std::fs::create_dir_all(&data)?;
    let dir = tempfile::Builder::new().prefix("scale").tempdir_in(data.canonicalize()?)?;
    let mut pool = Pool::create(Place { program, dir: dir.path() }, Duration::from_secs(options.limit))?;
    populate(&pool, shape, files)?;
    let is_outage = |step: &Step| matches!(step, Step::Failover | Step::Rejoin);
    let is_wanted = |step: &&Step| options.steps.iter().any(|wanted| wanted == *step || (is_outage(wanted) && is_outage(step)));
    for &step in Step::value_variants().iter().filter(is_wanted) {
        if step != Step::Rejoin {
            pool.shut_down()?;
        }
        if !matches!(step, Step::Start | Step::Rejoin) {
            pool.start_missing()?;
            pool.wait_until_whole()?;
        }
        measured(step, measure_step(options, &mut pool, step, &format!("{}/{step:?}", shape.directory_of(0)))?);
    }
    Ok(())
}

fn client() -> Builder {
    Builder::new(&format!("127.0.0.1:{VOLUME}"))
}

/// A volume's only client sends its changes in batches, and the library spares the round trips of FUSE.
fn populate(pool: &Pool<'_>, shape: Shape, files: u64) -> Result<()> {
    let (began, client) = (Instant::now(), client().connect()?);
    for file in 0..files {
        let (dir, is_first) = (shape.directory_of(file), file % FANOUT == 0);
        if is_first {
            client.create_dir_all(&dir)?;
        }
        client.write(format!("{dir}/{file}"), if is_first { &CONTENT[..] } else { &[] })?;
    }
    client.close()?;
    eprintln!("{files} files were created in {:.1} s; waiting for the bricks' checkpoint", began.elapsed().as_secs_f64());
    // Until then, all files count as recently changed.
    pool.until("the checkpoint", || Ok(pool.volume("heal", &["info"])?["groups"][0]["dirty_buckets"] == 0))
}

/// Returns how long it took.
fn write_durably(client: &Client, path: &str) -> Result<Duration> {
    let (began, mut file) = (Instant::now(), client.create(path)?);
    file.write_all(&CONTENT)?;
    file.sync_all()?;
    Ok(began.elapsed())
}

/// The counts cover the step and all of the writer's work. Its files' paths begin with `prefix`.
fn measure_step(options: &Options, pool: &mut Pool<'_>, step: Step, prefix: &str) -> Result<Cost> {
    let ([syscalls, read, ..], mut began) = (pool.usage()?, Instant::now());
    if step == Step::Start {
        pool.start_missing()?;
        pool.until("the start", || Ok(pool.volume("info", &[]).is_ok()))?;
    }
    let client = client().timeout(Duration::from_secs(options.limit)).connect()?;
    write_durably(&client, &format!("{prefix}-first"))?;
    if step != Step::Start {
        began = Instant::now();
    }
    let write = |worst: Duration, number| {
        let took = write_durably(&client, &format!("{prefix}-{number}"))?;
        std::thread::sleep((Duration::from_secs(1) / WRITES_PER_SECOND).saturating_sub(took));
        anyhow::Ok(worst.max(took))
    };
    let (took, worst) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| (0..options.writes).try_fold(Duration::ZERO, write));
        perform(options, pool, step)?;
        write_durably(&client, &format!("{prefix}-last"))?;
        anyhow::Ok((began.elapsed(), writer.join().expect("the writer")?))
    })?;
    let (after, mib) = (pool.usage()?, |bytes: u64| bytes as f64 / f64::from(1 << 20));
    client.close()?;
    ensure!(after[0] > syscalls, "perf has counted no system calls");
    Ok([took.as_secs_f64(), (after[0] - syscalls) as f64 / 1e3, mib(after[1] - read), mib(after[2]), mib(after[3]), worst.as_secs_f64()])
}

fn perform(options: &Options, pool: &mut Pool<'_>, step: Step) -> Result<()> {
    match step {
        Step::Start | Step::Rejoin => pool.start_missing().and_then(|()| pool.wait_until_whole()),
        Step::Failover => pool.stop_primary(if options.orderly { Signal::TERM } else { Signal::KILL }),
        Step::Check => pool.volume("check", &[]).map(drop),
        Step::Scrub => pool.volume("scrub", &["--wait"]).map(drop),
        Step::Grow => {
            pool.add_group("add-brick")?;
            pool.volume("rebalance", &["start"])?;
            let status = || pool.volume("rebalance", &["status"]).map(|mut status| status["rebalance"].take());
            pool.until("the rebalance", || Ok(status()?["state"] != "running"))?;
            let end = status()?;
            ensure!(end["state"] == "completed", "the rebalance did not complete: {end}");
            eprintln!("the rebalance moved {} files", end["files"]);
            Ok(())
        }
    }
}
