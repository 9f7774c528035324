//! Volumes beside GlusterFS, MooseFS and a plain directory.

mod brickraft;
mod gluster;
mod ground;
mod load;
mod moose;
mod paired;
pub(crate) mod plot;
mod profile;
mod programs;
mod rebalance;
pub(crate) mod report;
pub(crate) mod sources;
pub(crate) mod system;
mod turn;
pub(crate) mod volume;
mod work;

use crate::circumstances::{Circumstances, load_average};
use crate::disk::Disk;
use crate::kv::{build, root};
use crate::samples::Samples;
use anyhow::{Context, Result, ensure};
use clap::Args;
use report::{Setting, Table};
use std::path::{Path, PathBuf};
use system::System;
pub(crate) use turn::{Inside, inside};
use turn::{Job, Size};
use work::{WORKS, Work};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Rounds of each system, in turns; another one begins each round
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Only these works (see --list); `ls` stands for `ls-cold` and `ls-warm`
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Only these systems
    #[arg(long, value_delimiter = ',', value_enum, default_values_t = System::ALL)]
    systems: Vec<System>,
    /// Lists the works and ends
    #[arg(long)]
    list: bool,
    /// Instead of the works: two groups with --files small files get a third one, on brickraft and gluster
    #[arg(long, conflicts_with_all = ["only", "groups"])]
    rebalance: bool,
    #[command(flatten)]
    size: Size,
    /// The archive of sources that is unpacked, instead of 8,759 files of the crates in Cargo.lock
    #[arg(long)]
    tar: Option<PathBuf>,
    /// This brickraft program instead of one built now
    #[arg(long)]
    brickraft: Option<PathBuf>,
    /// Another build of brickraft as the only peer
    #[arg(long, conflicts_with_all = ["systems", "rebalance", "profile"])]
    against: Option<PathBuf>,
    /// A directory with a quota; the only peer is the same build without quotas
    #[arg(long, conflicts_with_all = ["systems", "rebalance", "profile", "against"])]
    quota: bool,
    /// With --against or --quota: both volumes stay mounted and take turns at each workload, so that changes in the machine's speed cancel
    /// out. Needs an even number of --rounds
    #[arg(long)]
    paired: bool,
    /// Where all data lies, instead of on an ext4 of its own in an image
    #[arg(long)]
    data: Option<PathBuf>,
    /// Name of the files in perf/results
    #[arg(long)]
    name: Option<String>,
    /// Instead of figures: where the processors spend their time in one round of brickraft, to perf/results/fs-profile.md
    #[arg(long, conflicts_with_all = ["rebalance", "systems", "rounds", "name", "discard"])]
    profile: bool,
    /// Writes no files
    #[arg(long)]
    discard: bool,
}

impl Options {
    fn works(&self) -> Result<Vec<&'static Work>> {
        for name in &self.only {
            ensure!(WORKS.iter().any(|w| w.is(name)), "--only {name}: no such workload; see --list");
        }
        Ok(WORKS.iter().filter(|w| self.only.is_empty() || self.only.iter().any(|name| w.is(name))).collect())
    }
}

/// The systems of a round, in their order.
pub(crate) fn turns(systems: &[System], round: u32) -> Vec<System> {
    let first = round as usize % systems.len();
    [&systems[first..], &systems[..first]].concat()
}

/// Compares the systems as `options` say.
pub(crate) fn run(options: &Options, samples: &mut Samples) -> Result<()> {
    if options.list {
        WORKS.iter().for_each(|w| println!("{:16} {}", w.name, w.text));
        return Ok(());
    }
    let works = options.works()?;
    ensure!(!options.systems.contains(&System::Ceph), "--systems: only the `rack` command supports ceph");
    if options.paired {
        ensure!(options.against.is_some() || options.quota, "--paired needs --against PROGRAM or --quota");
        ensure!(options.rounds.is_multiple_of(2), "--paired needs an even number of --rounds, so that each side goes first equally often");
    }
    ensure!(rustix::process::geteuid().is_root(), "mounts and namespaces need root");
    let grows = |s: &&System| !options.rebalance || matches!(s, System::Brickraft | System::Gluster);
    let systems: Vec<System> = System::ALL.iter().filter(|s| options.systems.contains(s)).filter(grows).copied().collect();
    let systems = if options.profile { vec![System::Brickraft] } else { systems };
    let systems = if options.against.is_some() || options.quota { vec![System::Brickraft, System::Before] } else { systems };
    ensure!(!systems.is_empty(), "--rebalance: only brickraft and gluster have a rebalance command");
    let target = root().join("target");
    let brickraft = match &options.brickraft {
        Some(path) => path.canonicalize().with_context(|| format!("{}", path.display()))?,
        None => build(&target)?,
    };
    system::install(&systems, system::WORKS)?;
    let disk = if options.data.is_some() { None } else { Some(Disk::mount(&target.join("perf-data"))?) };
    let data = options.data.as_deref().or(disk.as_ref().map(|d| &*d.dir)).context("no data directory")?.canonicalize()?;
    let dir = tempfile::Builder::new().prefix("sources").tempdir_in(&data)?;
    let tar = archive(options.tar.as_deref(), dir.path())?;
    let job = Job { system: systems[0], size: options.size.clone(), brickraft, tar, dir: data, rebalances: false, profile: None };
    let setting = Setting {
        circumstances: Circumstances::now(load_average())?,
        versions: systems.iter().map(|s| s.version(&job.brickraft)).collect(),
        rounds: options.rounds,
        size: options.size.clone(),
    };
    if options.profile {
        let (page, mut outcome) = (root().join("perf/results/fs-profile.md"), Ok(()));
        let mut setting = Setting { rounds: 1, ..setting };
        profile::begin(&page)?;
        turn::works(&[Job { profile: Some(page.clone()), ..job }], &works, |_, work, done| {
            if let Err(e) = done {
                outcome = Err(e.context(work.name));
            }
        })?;
        setting.circumstances.ended();
        std::fs::write(&page, setting.text() + &std::fs::read_to_string(&page)?)?;
        return outcome;
    }
    if options.rebalance { grow(options, &systems, job, setting) } else { compare(options, &systems, &works, job, setting, samples) }
}

/// The archive that is unpacked.
fn archive(given: Option<&Path>, dir: &Path) -> Result<PathBuf> {
    if let Some(path) = given {
        return path.canonicalize().with_context(|| format!("{}", path.display()));
    }
    let path = dir.join("sources.tar");
    sources::of_crates(&path, sources::FILES).context("pack sources; --tar FILE takes an archive of yours")?;
    Ok(path)
}

fn compare(
    options: &Options,
    systems: &[System],
    works: &[&'static Work],
    job: Job,
    mut setting: Setting,
    samples: &mut Samples,
) -> Result<()> {
    samples.versions.clone_from(&setting.versions);
    let mut table = Table::new(systems, works);
    table.paired_rounds = options.paired.then_some(options.rounds as usize);
    let before = options.against.as_ref().map(|path| path.canonicalize().with_context(|| format!("{}", path.display()))).transpose()?;
    let job_of = |system| Job {
        system,
        size: Size { has_quota: options.quota.then_some(system == System::Brickraft), ..job.size.clone() },
        brickraft: before.as_ref().filter(|_| system == System::Before).unwrap_or(&job.brickraft).clone(),
        ..job.clone()
    };
    for round in 0..options.rounds {
        let jobs: Vec<Job> = turns(systems, round).into_iter().map(job_of).collect();
        for jobs in jobs.chunks(if options.paired { jobs.len() } else { 1 }) {
            let ended = turn::works(jobs, works, |system, work, outcome| match outcome {
                Ok(figures) => {
                    eprintln!("round {round} {:9} {:16} {}", system.name(), work.name, figures.text());
                    samples.add(work.name, system.name(), [figures.rate]);
                    samples.add(&format!("{}+cpu", work.name), system.name(), figures.cpu_us);
                    table.add(work, system, figures);
                }
                Err(e) => {
                    eprintln!("round {round} {:9} {:16} {e:#}", system.name(), work.name);
                    table.failed(work.name, system, &e);
                }
            });
            if let Err(e) = ended {
                for Job { system, .. } in jobs {
                    eprintln!("round {round} {:9} {e:#}", system.name());
                    table.failed("the rest of a round", *system, &e);
                }
            }
        }
    }
    setting.circumstances.ended();
    println!("\n{}", table.text());
    if !options.discard {
        let name =
            options.name.as_deref().or(options.quota.then_some("fs-quota")).unwrap_or(if before.is_some() { "fs-against" } else { "fs" });
        table.keep(&root().join("perf/results"), name, &setting)?;
    }
    ensure!(table.failures() == 0, "{} workloads failed", table.failures());
    Ok(())
}

fn grow(options: &Options, systems: &[System], mut job: Job, mut setting: Setting) -> Result<()> {
    job.size.groups = rebalance::GROUPS;
    setting.size.groups = rebalance::GROUPS;
    let mut all: Vec<_> = systems.iter().map(|s| (s.name(), Vec::new())).collect();
    for round in 0..options.rounds {
        for system in turns(systems, round) {
            job.system = system;
            let moved = turn::rebalance(&job).with_context(|| format!("round {round}, {}", system.name()))?;
            eprintln!("round {round} {:9} {moved:?}", system.name());
            all.iter_mut().filter(|(name, _)| *name == system.name()).for_each(|(_, rounds)| rounds.push(moved.clone()));
        }
    }
    setting.circumstances.ended();
    let text = rebalance::table(&all);
    println!("\n{text}");
    if options.discard {
        return Ok(());
    }
    let (dir, name) = (root().join("perf/results"), options.name.as_deref().unwrap_or("fs-rebalance"));
    let results: std::collections::BTreeMap<_, _> = all.iter().map(|(name, rounds)| (name, rounds)).collect();
    report::keep(&dir, &format!("{name}.md"), &(setting.text() + &text))?;
    report::keep(
        &dir,
        &format!("{name}.json"),
        &(serde_json::to_string_pretty(&serde_json::json!({ "setting": setting, "results": results }))? + "\n"),
    )
}
