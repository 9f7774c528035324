//! Volumes beside GlusterFS, MooseFS and CephFS on a simulated rack: hosts are network namespaces, whose links and disks are slow
//! enough to be the limit. Each turn, one system in one scene, is a process in namespaces of its own.

pub(crate) mod apps;
mod chores;
mod cost;
mod crowd;
mod delay;
mod hosts;
mod report;
mod scenes;
mod slow_disk;
pub(crate) mod snapshots;
mod systems;
mod usage;
mod work;

use crate::circumstances::{Circumstances, load_average};
use crate::fs::system::{Packages, System, install};
use crate::fs::turns;
use crate::kv::{build, root};
use crate::samples::{Failure, Samples};
use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use report::Table;
use scenes::Scene;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

pub(crate) use hosts::FileSystem;

pub(crate) const PACKAGES: Packages = &[("/sbin/mkfs.xfs", "xfsprogs"), ("/sbin/tc", "iproute2"), ("/usr/bin/python3", "python3")];

/// A turn that takes longer is killed.
const TURN_SECONDS: &str = "400";

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// These scenes instead of all
    #[arg(long, value_delimiter = ',')]
    only: Vec<Scene>,
    /// The systems to run
    #[arg(long, value_delimiter = ',', default_value = "brickraft,gluster,moose,ceph")]
    systems: Vec<System>,
    /// Rounds, of which the medians are shown
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// This brickraft program instead of one built now
    #[arg(long)]
    brickraft: Option<PathBuf>,
    /// Writes the table and the plot to NAME.md and NAME.svg after each turn
    #[arg(long, value_name = "NAME", default_value = "target/rack")]
    output: PathBuf,
    #[command(flatten)]
    selection: apps::Selection,
}

/// One system in one scene.
#[derive(Debug, Args)]
pub(crate) struct Turn {
    scene: Scene,
    system: System,
    brickraft: PathBuf,
    dir: PathBuf,
    #[arg(long, default_value = "xfs")]
    file_system: FileSystem,
    #[arg(long)]
    snapshots: Option<snapshots::Schedule>,
    #[command(flatten)]
    selection: apps::Selection,
}

/// As it is typed.
pub(crate) fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// Runs a turn in this process, and prints a line of JSON for each figure.
pub(crate) fn turn(turn: &Turn) -> Result<()> {
    ensure!(std::process::id() == 1, "this is a part of `brickraft-perf rack`, which gives it namespaces of its own");
    let rack = hosts::Rack::build(turn.scene.setup(), turn.file_system, &turn.dir)?;
    let mounts = systems::start(&rack, turn.system, &turn.brickraft)?;
    work::run(&rack, &mounts, turn)
}

/// The figures of a turn, and whether it has ended well.
fn run_turn(
    scene: Scene,
    system: System,
    program: &Path,
    selection: &apps::Selection,
    flags: &[String],
) -> Result<(Vec<work::Figure>, bool)> {
    let dir = tempfile::Builder::new().prefix("rack").tempdir()?;
    let mut command = Command::new("timeout");
    command.args(["-k", "5", TURN_SECONDS, "unshare", "--net", "--ipc", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    command.arg(std::env::current_exe()?).args(["rack-turn", &name(&scene), &name(&system)]).args([program, dir.path()]);
    let output = command.args(selection.arguments()).args(flags).stderr(Stdio::inherit()).output().context("run timeout")?;
    let mut figures: Vec<work::Figure> =
        String::from_utf8_lossy(&output.stdout).lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    if scene == Scene::Apps {
        let missing = selection.apps().skip(figures.len());
        figures.extend(missing.map(|app| work::Figure::new(app.name, Err(Failure::Error))));
    }
    // A row that a peer cannot do is a result, not an error.
    let succeeded = output.status.success() && (system != System::Brickraft || figures.iter().all(|figure| figure.rate.is_ok()));
    Ok((figures, succeeded))
}

/// Runs the scenes, and prints their table. Calls `save` after each turn.
pub(crate) fn run(options: &Options, samples: &mut Samples, mut save: impl FnMut(&Samples) -> Result<()>) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "rack makes namespaces and mounts: run it as root");
    ensure!(!options.systems.contains(&System::Ext4), "--systems: ext4 has no servers; choose from brickraft, gluster, moose and ceph");
    install(&options.systems, PACKAGES)?;
    let scenes = if options.only.is_empty() { Scene::value_variants() } else { &options.only };
    for (scene, packages) in [(Scene::Apps, apps::PACKAGES), (Scene::Chores, chores::PACKAGES), (Scene::Cost, cost::PACKAGES)] {
        if scenes.contains(&scene) {
            install(&[], packages)?;
        }
    }
    let program = match &options.brickraft {
        Some(path) => path.canonicalize().with_context(|| format!("--brickraft {}", path.display()))?,
        None => build(&root().join("target"))?,
    };
    let (mut circumstances, mut table, mut failed) = (Circumstances::now(load_average())?, Table::default(), Vec::new());
    samples.versions = options.systems.iter().map(|system| system.version(&program)).collect();
    let mut text = String::new();
    for round in 1..=options.rounds {
        for &scene in scenes {
            for system in turns(&options.systems, round - 1).into_iter().filter(|system| *system == System::Brickraft || !scene.setup().tls)
            {
                let (what, began) = (format!("{} in {}, round {round}", system.name(), name(&scene)), Instant::now());
                eprintln!("{what}");
                let (figures, succeeded) = run_turn(scene, system, &program, &options.selection, &[])?;
                eprintln!("  {} s in all", began.elapsed().as_secs());
                failed.extend((!succeeded).then(|| format!("\nFailed: {what}.\n")));
                for figure in figures {
                    samples.add_round(&figure.name, system.name(), figure.rate);
                    table.add(scene, system, &figure);
                }
                circumstances.ended();
                text = format!("{}.\n\n{}{}", circumstances.text(), table.markdown(), failed.concat());
                for (extension, content) in [("md", &text), ("svg", &table.plot())] {
                    let path = options.output.with_extension(extension);
                    std::fs::write(&path, content).with_context(|| format!("--output: write {}", path.display()))?;
                }
                save(samples)?;
            }
        }
    }
    print!("{text}");
    ensure!(failed.is_empty(), "{} turns failed", failed.len());
    Ok(())
}
