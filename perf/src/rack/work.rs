//! The workloads of the rack. What one mount writes, the other reads and compares.

use super::hosts::{DIR, Rack, TimedOut, sh, sh_within};
use super::scenes::Workload;
use super::slow_disk::{SEEK_US, set_slow};
use super::{Turn, apps, chores, cost, crowd, snapshots};
use crate::fs::volume::pattern;
use crate::samples::Failure;
use anyhow::{Context, Result, ensure};
use rand::{SeedableRng, rngs::SmallRng, seq::SliceRandom};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

const MIB: usize = 1 << 20;
const SMALL: &[u8] = &[7; 4096];
/// The workloads on spinning disks end after this time.
const DISK_TIME: Duration = Duration::from_secs(10);
/// The time limit of a row's script, unless the row has its own.
pub(super) const SCRIPT_MAX: Duration = Duration::from_secs(90);

/// One result.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Figure {
    pub(super) name: String,
    pub(super) rate: Result<f64, Failure>,
    /// What the hardware allows.
    pub(super) limit: Option<f64>,
    /// It is no rate, but something that is consumed: less is better.
    pub(super) is_cost: bool,
}

impl Figure {
    pub(super) fn new(name: &str, rate: Result<f64, Failure>) -> Self {
        Self { name: name.into(), rate, limit: None, is_cost: false }
    }

    /// Passes it to the process that started this turn.
    pub(super) fn print(&self) -> Result<()> {
        println!("{}", serde_json::to_string(self)?);
        Ok(())
    }
}

/// Times `work`, which returns how much it has done.
pub(super) fn measure(name: &str, limit: Option<f64>, work: impl FnOnce() -> Result<usize>) -> Result<()> {
    let began = Instant::now();
    let rate = work().context(name.to_owned())? as f64 / began.elapsed().as_secs_f64();
    eprintln!("  {name}: {rate:.1}");
    Figure { limit, ..Figure::new(name, Ok(rate)) }.print()
}

/// Prints a row's figure, also if the row has failed.
pub(super) fn record(name: &str, result: Result<f64>) -> Result<()> {
    eprintln!("  {name}: {}", result.as_ref().map_or_else(|e| format!("{e:#}"), |rate| format!("{rate:.1}")));
    Figure::new(name, result.map_err(|e| if e.is::<TimedOut>() { Failure::TimedOut } else { Failure::Error })).print()
}

/// How long a script takes.
pub(super) fn timed_script(script: &str) -> Result<Duration> {
    let began = Instant::now();
    sh_within(script, SCRIPT_MAX).map(|_| began.elapsed())
}

/// Does up to `count` steps in `threads` threads, for at most `time`. A step gets the numbers of its thread and of itself.
fn steps(threads: usize, count: usize, time: Duration, step: impl Fn(usize, usize) -> Result<()> + Sync) -> Result<usize> {
    let (next, began) = (AtomicUsize::new(0), Instant::now());
    let work = &|thread| {
        let numbers = std::iter::repeat_with(|| next.fetch_add(1, Relaxed)).take_while(|number| *number < count && began.elapsed() < time);
        numbers.map(|number| step(thread, number).map(|()| 1)).sum::<Result<usize>>()
    };
    std::thread::scope(|scope| {
        let running: Vec<_> = (0..threads).map(|thread| scope.spawn(move || work(thread))).collect();
        running.into_iter().map(|thread| thread.join().ok().context("a thread has panicked")?).sum()
    })
}

fn put(path: &str, block: &[u8], blocks: usize) -> Result<()> {
    let mut file = File::create(path)?;
    (0..blocks).try_for_each(|_| file.write_all(block))?;
    Ok(file.sync_all()?)
}

fn get(path: &str, block: &[u8], blocks: usize) -> Result<()> {
    let (mut file, mut found) = (File::open(path)?, vec![0; block.len()]);
    for _ in 0..blocks {
        file.read_exact(&mut found)?;
        ensure!(found == block, "{path} differs from what was written");
    }
    Ok(())
}

/// `files` of `mib` each in one directory, all at once.
fn large_files(rack: &Rack, [a, b]: &[String; 2], what: &str, files: usize, mib: usize) -> Result<()> {
    let (block, [writes, reads]) = (pattern(MIB), rack.setup.limits());
    fs::create_dir(format!("{a}/{files}"))?;
    let all = |mount: &str, io: fn(&str, &[u8], usize) -> Result<()>| {
        Ok(mib * steps(files, files, Duration::MAX, |_, number| io(&format!("{mount}/{files}/f{number}"), &block, mib))?)
    };
    measure(&format!("write {what}, MiB/s"), writes, || all(a, put))?;
    measure(&format!("read {what}, MiB/s"), reads, || all(b, get))
}

fn small_files(rack: &Rack, [a, b]: &[String; 2]) -> Result<()> {
    let mut names: Vec<String> = (0..8000).map(|number| format!("d{}/f{}", number / 40, number % 40)).collect();
    (0..200).try_for_each(|dir| fs::create_dir(format!("{a}/d{dir}")))?;
    steps(4, names.len(), Duration::MAX, |_, number| Ok(fs::write(format!("{a}/{}", names[number]), SMALL)?))?;
    names.shuffle(&mut SmallRng::seed_from_u64(1));
    sh(&format!("sleep 5; sync -f {DIR}/disk*; sleep 3; echo 3 >/proc/sys/vm/drop_caches"))?;
    set_slow(true);
    // As if each copy that is read or written took one seek.
    let seeks = rack.bricks.len() as f64 * 1e6 / SEEK_US as f64;
    measure("32 cold readers, files/s", Some(seeks), || {
        steps(32, names.len(), DISK_TIME, |_, n| get(&format!("{b}/{}", names[n]), SMALL, 1))
    })?;
    let write = |thread, number| put(&format!("{a}/d{thread}/s{number}"), SMALL, 1);
    measure("32 writers with fsync, files/s", Some(seeks / rack.setup.copies as f64), || steps(32, usize::MAX, DISK_TIME, write))
}

fn metadata([a, b]: &[String; 2]) -> Result<()> {
    let each = |name: &str, step: fn(String) -> std::io::Result<()>| {
        measure(&format!("{name}/s"), None, || steps(1, 1500, Duration::MAX, |_, number| Ok(step(format!("{a}/w/{number}"))?)))
    };
    sh(&format!("mkdir {a}/w {a}/tree; cd /usr/lib; tar -cf /run/tar python3.*; tar -tf /run/tar >/run/names"))?;
    each("create", |path| fs::write(path, SMALL))?;
    each("rename", |path| fs::rename(&path, format!("{path}.new")))?;
    each("mkdir", fs::create_dir)?;
    each("rmdir", fs::remove_dir)?;
    each("unlink", |path| fs::remove_file(path + ".new"))?;
    let entries = fs::read_to_string("/run/names")?.lines().count();
    let tree = |name: &str, script: String| measure(&format!("{name}, entries/s"), None, || sh(&script).map(|()| entries));
    tree("tar -x", format!("tar -C {a}/tree -xf /run/tar"))?;
    tree("rm -rf, not read before", format!("rm -rf {a}/tree"))?;
    sh(&format!("mkdir {a}/tree; tar -C {a}/tree -xf /run/tar"))?;
    tree("find", format!("find {b}/tree -size +1G"))?;
    tree("grep -r", format!("grep -rc import {b}/tree"))?;
    tree("rm -rf", format!("rm -rf {a}/tree"))
}

/// Runs the scene's workload.
pub(super) fn run(rack: &Rack, all_mounts: &[String], turn: &Turn) -> Result<()> {
    let mounts = &[0, rack.setup.reader].map(|number| all_mounts[number].clone());
    let one_file = || large_files(rack, mounts, "one file", 1, 256);
    match rack.setup.workload {
        Workload::OneFile => one_file(),
        Workload::OneFileAndTwelve => large_files(rack, mounts, "12 files", 12, 24).and_then(|()| one_file()),
        Workload::SmallFiles => small_files(rack, mounts),
        Workload::Metadata => metadata(mounts),
        Workload::Apps => snapshots::with_schedule(turn.snapshots, |prepared| apps::run(mounts, &turn.selection, prepared)),
        Workload::Chores => chores::run(mounts, &turn.selection),
        Workload::Crowd => crowd::run(rack, all_mounts, &turn.selection),
        Workload::Cost => cost::run(rack, mounts, &turn.selection),
        Workload::Geo => snapshots::replicate(rack, &turn.selection),
    }
}
