//! Measures the published comparisons, records them in `perf/results`, and generates the tables and the chart from those records.

mod chart;
mod pages;
mod parts;

use crate::circumstances::{load_average, output};
use crate::fs::sources;
use crate::kv::root;
use crate::rack::{self, name};
use crate::samples::Samples;
use crate::{Cli, command};
use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, ValueEnum};
use parts::Part;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

const RESULTS: &str = "perf/results";
const OURS: &str = "brickraft";

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Measure only these parts, and keep the recorded results of the others
    parts: Vec<Part>,
    /// The program built from this commit; perf/publish supplies it
    #[arg(long, required_unless_present = "render")]
    brickraft: Option<PathBuf>,
    /// Check the setup with tiny sizes and no cold workloads. Writes to target/publish-smoke, and allows uncommitted changes
    #[arg(long)]
    smoke: bool,
    /// Measure nothing; only generate the tables and the chart from the recorded results
    #[arg(long, conflicts_with = "parts")]
    render: bool,
}

/// The results of one part, with their origin.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    arguments: String,
    commit: String,
    date: String,
    machine: String,
    load_average_before: String,
    seconds: u64,
    /// The run was interrupted, or one of its turns failed.
    #[serde(default)]
    is_incomplete: bool,
    samples: Samples,
}

fn record_path(top: &Path, part: Part) -> PathBuf {
    top.join(RESULTS).join(name(&part)).with_extension("json")
}

/// The parts that have results below `top`.
fn load(top: &Path) -> Result<Vec<(Part, Record)>> {
    let read = |path: &Path| -> Result<Record> { Ok(serde_json::from_slice(&fs::read(path)?)?) };
    let recorded = Part::value_variants().iter().map(|part| (*part, record_path(top, *part))).filter(|(_, path)| path.exists());
    recorded.map(|(part, path)| Ok((part, read(&path).with_context(|| format!("read {}", path.display()))?))).collect()
}

/// Fails if the tree differs from its commit, except in the files that this command writes.
fn require_clean_tree() -> Result<()> {
    let generated = [RESULTS, pages::README, pages::DETAILS].map(|path| format!(":!{path}"));
    let status =
        Command::new("git").args(["status", "--porcelain", "--"]).args(generated).current_dir(root()).output().context("run git")?;
    ensure!(status.status.success(), "git status: {}", String::from_utf8_lossy(&status.stderr).trim());
    let changes = String::from_utf8_lossy(&status.stdout);
    ensure!(changes.is_empty(), "published results must come from a commit; commit or stash these changes:\n{}", changes.trim_end());
    Ok(())
}

fn machine() -> Result<String> {
    let field = |file: &str, key: &str| {
        let text = fs::read_to_string(file).ok()?;
        text.lines().find_map(|line| Some(line.strip_prefix(key)?.split_once(':')?.1.trim().to_owned()))
    };
    let model = field("/proc/cpuinfo", "model name").unwrap_or_else(|| std::env::consts::ARCH.into());
    let is_virtual = field("/proc/cpuinfo", "flags").is_some_and(|flags| flags.contains("hypervisor"));
    let memory_kib: f64 = field("/proc/meminfo", "MemTotal").context("read /proc/meminfo")?.trim_end_matches(" kB").parse()?;
    let (count, cores) = (std::thread::available_parallelism()?, if is_virtual { "virtual cores" } else { "cores" });
    Ok(format!("{count} {cores} ({model}), {:.0} GiB, Linux {}", memory_kib / f64::from(1 << 20), output("uname", &["-r"])))
}

/// Creates the input files of `part` in `scratch`. Returns the arguments that name them, and that keep other output out of the repository.
fn prepare(part: Part, scratch: &Path, is_smoke: bool) -> Result<Vec<OsString>> {
    let (tar, tree) = (scratch.join("sources.tar"), scratch.join("tree"));
    let pack = |files| sources::of_crates(&tar, if is_smoke { 50 } else { files });
    let mut arguments: Vec<OsString> = vec!["--discard".into()];
    match part {
        Part::Store | Part::Failover => {}
        Part::Volumes => {
            pack(1000)?;
            arguments.extend(["--tar".into(), tar.into()]);
        }
        Part::Unions => {
            pack(4000)?;
            fs::create_dir(&tree)?;
            command::run(Command::new("tar").arg("-xf").arg(&tar).arg("-C").arg(&tree))?;
            arguments.extend(["--tree".into(), tree.into()]);
        }
        Part::Rack | Part::Apps | Part::Crowd => return Ok(vec!["--output".into(), scratch.join("rack").into()]),
    }
    Ok(arguments)
}

/// Measures `part`, and saves its results below `top`.
fn measure(part: Part, program: &Path, top: &Path, is_smoke: bool) -> Result<()> {
    let (began, scratch) = (Instant::now(), tempfile::tempdir()?);
    let mut record = Record {
        arguments: part.arguments(is_smoke),
        commit: output("git", &["rev-parse", "--short", "HEAD"]),
        date: output("date", &["-u", "+%F"]),
        machine: machine()?,
        load_average_before: load_average(),
        ..Record::default()
    };
    let words = ["brickraft-perf"].into_iter().chain(record.arguments.split(' ')).chain(["--brickraft"]).map(OsString::from);
    let words = words.chain([program.into()]).chain(prepare(part, scratch.path(), is_smoke)?);
    let (command, mut samples) = (Cli::try_parse_from(words)?.command, Samples::default());
    let mut save = |samples: &Samples, is_incomplete| {
        (record.samples, record.is_incomplete, record.seconds) = (samples.clone(), is_incomplete, began.elapsed().as_secs());
        write(&record_path(top, part), &(serde_json::to_string_pretty(&record)? + "\n"))?;
        render(top)
    };
    match command {
        crate::Command::Rack(options) if part.has_mean() => rack::run(&options, &mut samples, |samples| save(samples, true)),
        command => command.run(&mut samples),
    }?;
    for row in part.rows().iter().filter(|row| !(is_smoke && row.is_cold())) {
        ensure!(!samples.get(row.measurement, OURS).is_empty(), "{} was not measured", row.measurement);
    }
    save(&samples, false)
}

fn write(path: &Path, content: &str) -> Result<()> {
    fs::write(path, content).with_context(|| format!("write {}", path.display()))
}

fn render(top: &Path) -> Result<()> {
    pages::generate(&load(top)?)?.iter().try_for_each(|(path, content)| write(&top.join(path), content))
}

/// Saves each part as it ends, and `apps` and `crowd` after each turn. A part that fails does not stop the others.
pub(crate) fn run(options: &Options) -> Result<()> {
    let top = if options.smoke { root().join("target/publish-smoke") } else { root().to_owned() };
    fs::create_dir_all(top.join(RESULTS))?;
    let Some(program) = options.brickraft.as_ref().filter(|_| !options.render) else { return render(&top) };
    ensure!(rustix::process::geteuid().is_root(), "mounts and namespaces need root");
    if !options.smoke {
        require_clean_tree()?;
    }
    let mut failed = Vec::new();
    for &part in if options.parts.is_empty() { Part::value_variants() } else { &options.parts } {
        match measure(part, program, &top, options.smoke) {
            Ok(()) => eprintln!("{}: saved", name(&part)),
            Err(e) => {
                eprintln!("{}: {e:#}", name(&part));
                failed.push(name(&part));
            }
        }
    }
    ensure!(failed.is_empty(), "some parts failed; repeat them with `perf/publish {}`", failed.join(" "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pages_show_the_recorded_results() {
        for (path, content) in pages::generate(&load(root()).unwrap()).unwrap() {
            let is_current = fs::read_to_string(root().join(path)).unwrap() == content;
            assert!(is_current, "{path} differs from the results; run `cargo run -p brickraft-perf -- publish --render`");
        }
    }

    #[test]
    fn the_arguments_of_each_part_are_valid() {
        for part in Part::value_variants() {
            Cli::try_parse_from(format!("brickraft-perf {}", part.arguments(false)).split(' ')).unwrap();
        }
    }
}
