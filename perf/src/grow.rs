//! A volume that gets another replica group while it is used: what moves, and what its users notice.

use crate::circumstances::{Circumstances, load_average};
use crate::files::Files;
use crate::kv::{build, root};
use crate::servers::Place;
use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    made: Files,
    /// Seconds for which its users are measured before it grows
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Files that are made in a second, and looks in a second; 0: as fast as it goes, which the rebalance may never overtake
    #[arg(long, default_value_t = 100)]
    rate: u32,
    /// This brickraft program instead of one built now
    #[arg(long)]
    brickraft: Option<PathBuf>,
    /// Where data lies, instead of target/perf-data
    #[arg(long)]
    data: Option<PathBuf>,
}

/// What users noticed.
struct Noticed {
    /// Of making a file, sorted.
    waits: Vec<Duration>,
    /// Directories that were listed, with a file of each read.
    looks: u64,
}

/// Waits until it is time for the next of `rate` things in a second.
fn pace(began: Instant, done: u32, rate: u32) {
    if rate > 0 {
        std::thread::sleep((Duration::from_secs(1) * done / rate).saturating_sub(began.elapsed()));
    }
}

/// One writer, and on another mount one who lists and reads what is there, until `done` says so. A file that is missed is an error.
fn use_it(mounts: &[PathBuf; 2], name: &str, options: &Options, mut done: impl FnMut() -> bool) -> Result<Noticed> {
    let (over, content, rate) = (AtomicBool::new(false), vec![b'w'; options.made.bytes], options.rate);
    let (expected, dir, there) = (usize::try_from(options.made.files / options.made.dirs)?, mounts[0].join(name), mounts[1].join("there"));
    let start = Instant::now();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| -> Result<Vec<Duration>> {
            let mut waits = Vec::new();
            while !over.load(Ordering::Relaxed) {
                let sub = dir.join((waits.len() / 100).to_string());
                fs::create_dir_all(&sub)?;
                let began = Instant::now();
                fs::write(sub.join(waits.len().to_string()), &content)?;
                waits.push(began.elapsed());
                pace(start, u32::try_from(waits.len())?, rate);
            }
            waits.sort_unstable();
            Ok(waits)
        });
        let onlooker = scope.spawn(|| -> Result<u64> {
            let mut looks = 0;
            while !over.load(Ordering::Relaxed) {
                let n = looks * 7919 % options.made.files;
                let sub = there.join((n % options.made.dirs).to_string());
                let listed = fs::read_dir(&sub)?.count();
                ensure!(listed >= expected, "{} lists {listed} of {expected} files", sub.display());
                let got = fs::read(there.join(options.made.path(n)))?.len();
                ensure!(got == options.made.bytes, "file {n} has {got} bytes");
                looks += 1;
                pace(start, u32::try_from(looks)?, rate);
            }
            Ok(looks)
        });
        while !done() && !writer.is_finished() && !onlooker.is_finished() {
            std::thread::sleep(Duration::from_millis(200));
        }
        over.store(true, Ordering::Relaxed);
        Ok(Noticed { waits: writer.join().expect("the writer")?, looks: onlooker.join().expect("the onlooker")? })
    })
}

/// Runs the measurement, and prints it.
pub(crate) fn run(options: &Options) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "mounts need root");
    ensure!(options.made.dirs > 0 && options.made.files >= options.made.dirs, "--files: at least one for each of --dirs");
    let target = root().join("target");
    let program = match &options.brickraft {
        Some(path) => path.canonicalize().with_context(|| format!("{}", path.display()))?,
        None => build(&target)?,
    };
    let data = options.data.clone().unwrap_or_else(|| target.join("perf-data"));
    fs::create_dir_all(&data)?;
    let dir = tempfile::Builder::new().prefix("grow").tempdir_in(&data)?;
    let mut circumstances = Circumstances::now(load_average())?;
    let place = Place { program: &program, dir: dir.path() };
    let _servers = place.cluster(3)?;
    let brick = |n: usize| format!("127.0.0.{}:{}", n % 3 + 1, dir.path().join(format!("b{n}")).display());
    place.volume("grow", &[0, 1, 2, 3].map(brick), &[])?;
    let mounts = ["writer", "onlooker"].map(|name| dir.path().join(name));
    let mount = |mnt: &PathBuf| {
        fs::create_dir(mnt)?;
        place.ask(&["mount", "127.0.0.1,127.0.0.2:grow", mnt.to_str().context("a plain path")?]).map(drop)
    };
    let result = mounts.iter().try_for_each(mount).and_then(|()| measure(options, &place, &mounts, &[brick(4), brick(5)]));
    for mnt in &mounts {
        let _ = Command::new("umount").arg("-l").arg(mnt).status();
    }
    circumstances.ended();
    println!("{}\n\n{}", result?, circumstances.text());
    Ok(())
}

fn measure(options: &Options, place: &Place<'_>, mounts: &[PathBuf; 2], more: &[String; 2]) -> Result<String> {
    options.made.make(&mounts[0].join("there"))?;
    let began = Instant::now();
    let before = use_it(mounts, "before", options, || began.elapsed().as_secs() >= options.seconds)?;
    place.ask(&["volume", "add-brick", "grow", &more[0], &more[1], "force"])?;
    place.ask(&["volume", "rebalance", "grow", "start"])?;
    let status = || -> Result<Value> { Ok(serde_json::from_str(&place.ask(&["--json", "volume", "rebalance", "grow", "status"])?)?) };
    let began = Instant::now();
    let during = use_it(mounts, "during", options, || status().is_ok_and(|s| s["rebalance"]["state"] != "running"))?;
    let took = began.elapsed();
    let status = status()?;
    let moved = |what: &str| status["rebalance"][what].as_u64().context("a count");
    let all = options.made.files + (before.waits.len() + during.waits.len()) as u64;
    let row = |what: &str, n: &Noticed| {
        let at = |percent: usize| n.waits.get(n.waits.len() * percent / 100).map_or(0.0, |wait| wait.as_secs_f64() * 1e3);
        format!("| {what} | {} | {:.2} | {:.2} | {} |\n", n.waits.len(), at(50), at(99), n.looks)
    };
    Ok(format!(
        "| | files made | median, ms | 99th percentile, ms | directories listed, with a file of each read |\n|---|---|---|---|---|\n{}{}\n\
         {} files of {all}, {:.1} MB, moved to the third group in {:.1} s: {:.2} times its share. None was missed.",
        row("before", &before),
        row("while it grows", &during),
        moved("files")?,
        moved("bytes")? as f64 / 1e6,
        took.as_secs_f64(),
        moved("files")? as f64 / (all as f64 / 3.0),
    ))
}
