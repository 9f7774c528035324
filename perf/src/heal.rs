//! A writer beside a heal: two bricks, one of which comes back after many files were made without it.

use crate::circumstances::{Circumstances, load_average};
use crate::files::Files;
use crate::kv::{build, root};
use crate::proc::peak;
use crate::servers::{Place, Server};
use anyhow::{Context, Result, ensure};
use clap::Args;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    made: Files,
    /// Seconds for which the writer is measured without a heal
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// This brickraft program instead of one built now
    #[arg(long)]
    brickraft: Option<PathBuf>,
    /// Where data lies, instead of target/perf-data
    #[arg(long)]
    data: Option<PathBuf>,
}

/// Makes files of `bytes` in a directory until `until` says so; how many a second.
fn write(dir: &Path, bytes: usize, mut until: impl FnMut() -> bool + Send) -> Result<f64> {
    fs::create_dir(dir)?;
    let (stop, content) = (AtomicBool::new(false), vec![b'w'; bytes]);
    let began = Instant::now();
    let made = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !until() {
                std::thread::sleep(Duration::from_millis(100));
            }
            stop.store(true, Ordering::Relaxed);
        });
        let mut made = 0u32;
        let result: Result<u32> = loop {
            if stop.load(Ordering::Relaxed) {
                break Ok(made);
            }
            if let Err(e) = fs::write(dir.join(made.to_string()), &content) {
                break Err(e.into());
            }
            made += 1;
        };
        result
    })?;
    Ok(f64::from(made) / began.elapsed().as_secs_f64())
}

/// Runs the measurement, and prints it.
pub(crate) fn run(options: &Options) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "mounts need root");
    ensure!(options.made.dirs > 0, "--dirs: at least 1");
    let target = root().join("target");
    let program = match &options.brickraft {
        Some(path) => path.canonicalize().with_context(|| format!("{}", path.display()))?,
        None => build(&target)?,
    };
    let data = options.data.clone().unwrap_or_else(|| target.join("perf-data"));
    fs::create_dir_all(&data)?;
    let dir = tempfile::Builder::new().prefix("heal").tempdir_in(&data)?;
    let mut circumstances = Circumstances::now(load_average())?;
    let place = Place { program: &program, dir: dir.path() };
    let mut servers = place.cluster(3)?;
    let brick = |n: u32| format!("127.0.0.{n}:{}", dir.path().join(format!("b{n}")).display());
    place.volume("heal", &[1, 2].map(brick), &[])?;
    let mnt = dir.path().join("mnt");
    fs::create_dir(&mnt)?;
    place.ask(&["mount", "127.0.0.1,127.0.0.2:heal", mnt.to_str().context("a plain path")?])?;
    let result = measure(options, &place, &mut servers, &mnt);
    let _ = Command::new("umount").arg("-l").arg(&mnt).status();
    circumstances.ended();
    println!("{}\n\n{}", result?, circumstances.text());
    Ok(())
}

fn measure(options: &Options, place: &Place<'_>, servers: &mut [Server], mnt: &Path) -> Result<String> {
    let for_seconds = || {
        let began = Instant::now();
        move || began.elapsed().as_secs() >= options.seconds
    };
    let both = write(&mnt.join("both"), options.made.bytes, for_seconds())?;
    let primary = place.states().iter().position(|s| s == "primary").context("no primary")?;
    let away = 1 - primary;
    drop(std::mem::replace(&mut servers[away], Server { child: Command::new("true").spawn()?, host: String::new() }));
    place.until("the brick is out of sync", || place.states().get(away).is_some_and(|s| s == "out of sync"))?;
    options.made.make(&mnt.join("missed"))?;
    let alone = write(&mnt.join("alone"), options.made.bytes, for_seconds())?;
    let before = peak(servers[primary].child.id()).and_then(|_| peak(servers[primary].child.id()))?;
    let began = Instant::now();
    servers[away] = place.server(u32::try_from(away)? + 1)?;
    let healing = write(&mnt.join("healing"), options.made.bytes, || place.is_whole(2))?;
    let took = began.elapsed();
    let after = peak(servers[primary].child.id())?;
    let row = |what: &str, rate: f64| format!("| {what} | {rate:.0} | {:.2} |\n", rate / alone);
    Ok(format!(
        "| one writer, files of {} bytes | files/s | beside one brick |\n|---|---|---|\n{}{}{}\n{} files in {} directories healed in {:.1} s. The \
         primary's server took {:.1} MiB before and {:.1} MiB at most.",
        options.made.bytes,
        row("one brick, no heal", alone),
        row("both bricks in sync", both),
        row("while the other is healed", healing),
        options.made.files,
        options.made.dirs,
        took.as_secs_f64(),
        before as f64 / f64::from(1 << 20),
        after as f64 / f64::from(1 << 20)
    ))
}
