//! Volumes beside GlusterFS and MooseFS on a simulated rack: hosts are network namespaces, whose links and disks are slow enough to be
//! the limit. Each turn, one system in one scene, is a process in namespaces of its own.

mod delay;
mod hosts;
mod report;
mod scenes;
mod slow_disk;
mod systems;
mod work;

use crate::circumstances::{Circumstances, load_average};
use crate::fs::system::{System, install};
use crate::kv::{build, root};
use crate::samples::Samples;
use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use report::Table;
use scenes::Scene;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A turn that takes longer is killed.
const TURN_SECONDS: &str = "400";

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// These scenes instead of all
    #[arg(long, value_delimiter = ',')]
    only: Vec<Scene>,
    /// The systems to run
    #[arg(long, value_delimiter = ',', default_value = "brickraft,gluster,moose")]
    systems: Vec<System>,
    /// Rounds, of which the medians are shown
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// This brickraft program instead of one built now
    #[arg(long)]
    brickraft: Option<PathBuf>,
    /// Writes the table and the plot to NAME.md and NAME.svg
    #[arg(long, value_name = "NAME", default_value = "target/rack")]
    output: PathBuf,
}

/// One system in one scene.
#[derive(Debug, Args)]
pub(crate) struct Turn {
    scene: Scene,
    system: System,
    brickraft: PathBuf,
    dir: PathBuf,
}

/// As it is typed.
pub(crate) fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// Runs a turn in this process, and prints a line of JSON for each figure.
pub(crate) fn turn(turn: &Turn) -> Result<()> {
    ensure!(std::process::id() == 1, "this is a part of `brickraft-perf rack`, which gives it namespaces of its own");
    let rack = hosts::Rack::build(turn.scene.setup(), &turn.dir)?;
    let mounts = systems::start(&rack, turn.system, &turn.brickraft)?;
    work::run(&rack, &[0, rack.setup.reader].map(|number| mounts[number].clone()))
}

/// The figures of a turn, and whether it has ended well.
fn run_turn(scene: Scene, system: System, program: &Path) -> Result<(Vec<work::Figure>, bool)> {
    let dir = tempfile::Builder::new().prefix("rack").tempdir()?;
    let mut command = Command::new("timeout");
    command.args(["-k", "5", TURN_SECONDS, "unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    command.arg(std::env::current_exe()?).args(["rack-turn", &name(&scene), &name(&system)]).args([program, dir.path()]);
    let output = command.stderr(Stdio::inherit()).output().context("run timeout")?;
    let figures = String::from_utf8_lossy(&output.stdout).lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    Ok((figures, output.status.success()))
}

/// Runs the scenes, and prints their table.
pub(crate) fn run(options: &Options, samples: &mut Samples) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "rack makes namespaces and mounts: run it as root");
    ensure!(!options.systems.contains(&System::Ext4), "--systems: ext4 has no servers; choose from brickraft, gluster and moose");
    install(&options.systems, &[("/sbin/mkfs.xfs", "xfsprogs"), ("/sbin/tc", "iproute2"), ("/usr/bin/python3", "python3")])?;
    let program = match &options.brickraft {
        Some(path) => path.canonicalize().with_context(|| format!("--brickraft {}", path.display()))?,
        None => build(&root().join("target"))?,
    };
    let (mut circumstances, mut table, mut failed) = (Circumstances::now(load_average())?, Table::default(), Vec::new());
    samples.versions = options.systems.iter().map(|system| system.version(&program)).collect();
    for round in 1..=options.rounds {
        for &scene in if options.only.is_empty() { Scene::value_variants() } else { &options.only } {
            for &system in options.systems.iter().filter(|system| **system == System::Brickraft || !scene.setup().tls) {
                let (figures, is_complete) = run_turn(scene, system, &program)?;
                let what = format!("{} in {}, round {round}", system.name(), name(&scene));
                eprintln!("{what}: {}", figures.iter().map(|figure| format!("{:.1}", figure.rate)).collect::<Vec<_>>().join(" "));
                failed.extend((!is_complete).then_some(what));
                for figure in figures {
                    samples.add(&figure.name, system.name(), [figure.rate]);
                    table.add(scene, system, figure);
                }
            }
        }
    }
    circumstances.ended();
    let failures: String = failed.iter().map(|turn| ["\nFailed: ", turn, ".\n"].concat()).collect();
    let text = format!("{}.\n\n{}{failures}", circumstances.text(), table.markdown());
    print!("{text}");
    for (path, content) in
        [("md", text), ("svg", table.plot())].map(|(extension, content)| (options.output.with_extension(extension), content))
    {
        std::fs::write(&path, content).with_context(|| format!("--output: write {}", path.display()))?;
    }
    ensure!(failed.is_empty(), "{} turns failed", failed.len());
    Ok(())
}
