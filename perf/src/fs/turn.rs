//! A system's turn: a process in network, mount and PID namespaces of its own, which starts the system and does the works there.
//! When that process ends, the kernel ends all that it started and drops all that it mounted.

use super::brickraft::EXCLUSIVE_LEASE_DELAY;
use super::ground::Ground;
use super::profile;
use super::rebalance::{self, Moved};
use super::report::Figures;
use super::system::System;
use super::volume::Site;
use super::work::{WORKS, Work};
use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

/// How long a system may take until it serves.
const START_MAX: Duration = Duration::from_secs(300);
/// How long a turn may take to end.
const END_MAX: Duration = Duration::from_secs(30);

/// How much of everything.
#[derive(Clone, Debug, Args, Serialize, Deserialize)]
pub(crate) struct Size {
    /// The works run in a subdirectory, with a quota or without.
    #[arg(skip)]
    pub(super) has_quota: Option<bool>,
    /// Groups of two bricks each
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=40))]
    pub(super) groups: u32,
    /// Small files, and directories, of each work
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) files: u64,
    /// MiB of the large file
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) large: u64,
    /// GiB of memory that are touched and freed before the large file is written or read cold, because a hypervisor may have reclaimed
    /// free pages, whose first use is then slow
    #[arg(long, default_value_t = 0, value_name = "GIB", value_parser = clap::value_parser!(u8).range(..=64))]
    #[serde(default)]
    pub(super) touch: u8,
    /// Seconds of what is done again and again
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) seconds: u64,
    /// Seconds after which any work is cut off
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) limit: u64,
    /// Requests to brickraft's mounts come by the device, not over io_uring
    #[arg(long)]
    #[serde(default)]
    pub(super) device: bool,
    /// What the kernel reads ahead on brickraft's mounts, instead of what they ask for
    #[arg(long, value_name = "KIB")]
    #[serde(default)]
    pub(super) read_ahead: Option<u32>,
    /// Options of brickraft's volume that are turned off
    #[arg(long, value_delimiter = ',', value_name = "OPTION")]
    #[serde(default)]
    pub(super) off: Vec<String>,
}

/// What a turn is told.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) system: System,
    pub(super) size: Size,
    /// The program.
    pub(super) brickraft: PathBuf,
    /// The archive of sources.
    pub(super) tar: PathBuf,
    /// An empty directory for all that the system writes.
    pub(super) dir: PathBuf,
    /// Measure a rebalance, instead of the workloads that are named on standard input.
    pub(super) rebalances: bool,
    /// The page that gets a profile of each.
    pub(super) profile: Option<PathBuf>,
}

/// What a turn answers, each in a line.
#[derive(Debug, Serialize, Deserialize)]
enum Answer {
    /// The volume is mounted.
    Ready,
    Did(Figures),
    Rebalanced(Moved),
    /// This is the last one then.
    Failed(String),
}

/// The turn's process.
struct Turn {
    child: Child,
    answers: Receiver<Answer>,
    /// Holds the system's data.
    _dir: tempfile::TempDir,
}

impl Turn {
    /// Starts the system; `job.dir` is where a directory for it is made.
    fn start(job: &Job) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("fs").tempdir_in(&job.dir)?;
        let job = serde_json::to_string(&Job { dir: dir.path().into(), ..job.clone() })?;
        let mut child = Command::new("unshare")
            .args(["--net", "--mount", "--propagation", "private", "--pid", "--fork", "--kill-child", "--mount-proc"])
            .arg(std::env::current_exe()?)
            .args(["fs-turn", &job])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("run unshare")?;
        let (send, answers) = mpsc::channel();
        let lines = child.stdout.take().into_iter().flat_map(|out| BufReader::new(out).lines());
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                match serde_json::from_str(&line) {
                    Ok(answer) => drop(send.send(answer)),
                    // Some program's words.
                    Err(_) => eprintln!("{line}"),
                }
            }
        });
        let turn = Self { child, answers, _dir: dir };
        match turn.answer(START_MAX).context("start the system")? {
            Answer::Ready => Ok(turn),
            other => bail!("start the system: {other:?}"),
        }
    }

    /// Has the process run the workload `name`.
    fn run(&self, name: &str, limit: Duration) -> Result<Figures> {
        writeln!(self.child.stdin.as_ref().context("no input")?, "{name}").context("its process has ended")?;
        match self.answer(limit)? {
            Answer::Did(figures) => Ok(figures),
            other => bail!("unexpected: {other:?}"),
        }
    }

    fn answer(&self, limit: Duration) -> Result<Answer> {
        match self.answers.recv_timeout(limit) {
            Ok(Answer::Failed(why)) => Err(anyhow!(why)),
            Ok(answer) => Ok(answer),
            Err(RecvTimeoutError::Timeout) => bail!("hangs: ended after {} s", limit.as_secs()),
            Err(RecvTimeoutError::Disconnected) => bail!("its process has ended"),
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        // That its input ends tells the process to end, and `unshare` ends after it.
        drop(self.child.stdin.take());
        let began = Instant::now();
        while matches!(self.child.try_wait(), Ok(None)) && began.elapsed() < END_MAX {
            std::thread::sleep(Duration::from_millis(20));
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts a volume for each of `jobs`, runs every workload on each volume in turn, and passes the outcomes to `tell`. A volume on which
/// a workload fails is replaced by a new one.
pub(super) fn works(jobs: &[Job], works: &[&'static Work], mut tell: impl FnMut(System, &'static Work, Result<Figures>)) -> Result<()> {
    let mut turns = jobs.iter().map(|job| Turn::start(job).map(Some)).collect::<Result<Vec<_>>>()?;
    if jobs.len() > 1 {
        // The volume that was started last must not be measured without its lease.
        std::thread::sleep(EXCLUSIVE_LEASE_DELAY);
    }
    for work in works {
        for (job, kept) in jobs.iter().zip(&mut turns) {
            let turn = kept.take().map_or_else(|| Turn::start(job), Ok)?;
            // What a work needs is made, and read once, within the limit too.
            let outcome = turn.run(work.name, Duration::from_secs(3 * job.size.limit) + END_MAX);
            *kept = outcome.is_ok().then_some(turn);
            tell(job.system, work, outcome);
        }
    }
    Ok(())
}

/// Lets a new volume grow.
pub(super) fn rebalance(job: &Job) -> Result<Moved> {
    match Turn::start(&Job { rebalances: true, ..job.clone() })?.answer(rebalance::LIMIT)? {
        Answer::Rebalanced(moved) => Ok(moved),
        other => bail!("unexpected: {other:?}"),
    }
}

/// What `fs` runs in the namespaces.
#[derive(Debug, Args)]
pub(crate) struct Inside {
    /// As JSON
    job: String,
}

fn answer(answer: &Answer) -> Result<()> {
    println!("{}", serde_json::to_string(answer)?);
    Ok(())
}

/// Ends everything in this PID namespace. A call to a mount that hangs returns only when the mount's process is gone, and this process
/// cannot end before.
fn end_all() {
    let pids = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    for pid in pids.filter_map(|e| Pid::from_raw(e.file_name().to_str()?.parse().ok()?)).filter(|pid| *pid != Pid::INIT) {
        let _ = kill_process(pid, Signal::KILL);
    }
}

/// The turn itself.
pub(crate) fn inside(inside: &Inside) -> Result<()> {
    ensure!(std::process::id() == 1, "fs-turn is a part of `fs`, which runs it as the first process of a PID namespace");
    let (send, names) = mpsc::channel();
    std::thread::spawn(move || {
        std::io::stdin().lines().map_while(Result::ok).for_each(|name| drop(send.send(name)));
        end_all();
        std::process::exit(1);
    });
    let job: Job = serde_json::from_str(&inside.job).context("read the job")?;
    let outcome = Site::start(&job).and_then(|site| {
        answer(&Answer::Ready)?;
        if job.rebalances {
            return answer(&Answer::Rebalanced(rebalance::run(&job, &site)?));
        }
        if job.profile.is_some() {
            profile::keep_in(&job.dir);
        }
        let mut ground = Ground::new(&job, &site);
        for work in names.iter().filter_map(|name| WORKS.iter().find(|w| w.name == name)) {
            let figures = (work.run)(&mut ground)?;
            job.profile.iter().try_for_each(|page| profile::add(page, work.name))?;
            answer(&Answer::Did(figures))?;
        }
        Ok(())
    });
    if let Err(e) = outcome {
        answer(&Answer::Failed(format!("{e:#}")))?;
    }
    end_all();
    Ok(())
}
