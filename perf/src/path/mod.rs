//! A brick's steps, each by itself and in every way that the kernel offers: which of them are worth building in.
//!
//! As a result, bricks use only splice from a file to a socket, for large reads. Splice from a socket does not fit, because a
//! primary keeps the data to send it on. Zero-copy sends (over loopback), linked operations and batched small writes cost more CPU than the
//! plain way, and registered buffers and batched reads save too little.
//! So does FUSE's zero copy (`--fuse`).

mod fuse;
mod ring;
mod ways;

use crate::circumstances::{Circumstances, load_average};
use crate::disk::Disk;
use crate::kv::report::{aligned, median};
use crate::kv::root;
use anyhow::{Context, Result, ensure};
use clap::Args;
use rustix::time::{ClockId, clock_gettime};
use std::path::Path;
use std::time::{Duration, Instant};
use ways::{Bench, FUSE_STEPS, STEPS, Way};

/// One way is gone again and again for so long.
const TURN: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Rounds of each way, in turns
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Measures a mount's steps instead, with and without FUSE's zero copy (Linux 7.3)
    #[arg(long)]
    fuse: bool,
    /// Writes no file
    #[arg(long)]
    discard: bool,
}

/// Of all threads, those of the ring and at the socket's other end too.
fn cpu() -> Result<Duration> {
    Ok(clock_gettime(ClockId::ProcessCPUTime).try_into()?)
}

/// Microseconds for each time, by the clock and of CPU.
fn turn(way: &Way, below: &Path, mounts: bool) -> Result<[f64; 2]> {
    let dir = tempfile::tempdir_in(below)?;
    let mut bench = Bench::new(dir.path())?;
    ensure!(!mounts || bench.mount(dir.path())?, "--fuse needs Linux 7.3 with FUSE over io_uring");
    let (began, used, mut times) = (Instant::now(), cpu()?, 0_u32);
    while began.elapsed() < TURN {
        (way.1)(&mut bench).context(way.0)?;
        times += 1;
    }
    Ok([began.elapsed(), cpu()? - used].map(|took| took.as_secs_f64() * 1e6 / f64::from(times)))
}

/// Prints one table.
pub(crate) fn run(options: &Options) -> Result<()> {
    let disk = Disk::mount(&root().join("target/perf-data"))?;
    let mut circumstances = Circumstances::now(load_average())?;
    let mut rows = vec![["step", "way", "us", "us of CPU", "time / first way", "CPU / first way"].map(String::from).to_vec()];
    let (steps, results) = if options.fuse { (FUSE_STEPS, "perf/results/path-fuse.md") } else { (STEPS, "perf/results/path.md") };
    for (step, ways) in steps {
        let round = |_| ways.iter().map(|way| turn(way, &disk.dir, options.fuse)).collect::<Result<Vec<_>>>();
        let rounds = (0..options.rounds).map(round).collect::<Result<Vec<_>>>().context(*step)?;
        let of = |way: usize, figure: usize| median(rounds.iter().map(|round| round[way][figure]).collect()).unwrap_or(f64::NAN);
        for (n, (name, _)) in ways.iter().enumerate() {
            let names = [if n == 0 { *step } else { "" }, name].map(String::from);
            rows.push([names, [0, 1].map(|f| format!("{:.0}", of(n, f))), [0, 1].map(|f| format!("{:.2}", of(n, f) / of(0, f)))].concat());
        }
    }
    circumstances.ended();
    let page = format!("{}. Medians of {} rounds.\n\n{}", circumstances.text(), options.rounds, aligned(&rows));
    print!("{page}");
    if !options.discard {
        std::fs::write(root().join(results), page).with_context(|| format!("write {results}"))?;
    }
    Ok(())
}
