//! Builds test programs with Cargo and runs them, each in its package's directory as `cargo test` does.

use crate::log::{Log, panics};
use crate::prerequisites;
use crate::process::{cargo_with_nice, in_parallel, nice, read_lines, status, stdout, timed};
use crate::report::Report;
use crate::targets::{Target, Workspace};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// Each whole-system test gets a process and a mount namespace of its own. Otherwise the children of one test inherit the descriptors
/// and mounts of all others: they keep those busy, flush their files, and hang while one of them is stopped.
const ISOLATED: [&str; 6] = ["unshare", "--mount", "sh", "-c", r#"mount --mkdir -t tmpfs netns /run/netns && exec "$@""#, "sh"];

/// How to build.
#[derive(Clone, Copy, Default)]
pub(crate) struct Build {
    /// Saves CPU time now instead of in the next build.
    pub(crate) is_first: bool,
    /// This takes ten times as long to compile, and runs three times as fast.
    pub(crate) optimizes_simulator: bool,
    /// A warning of rustc or clippy counts as a failure. The tests still run.
    pub(crate) denies_warnings: bool,
    pub(crate) nice: u8,
}

impl Build {
    /// For a build of most of the workspace. It is incremental only where such a build has been made before.
    pub(crate) fn large() -> Self {
        let mut caches = fs::read_dir("target/debug/incremental").into_iter().flatten().flatten();
        Self { is_first: !caches.any(|entry| entry.file_name().to_string_lossy().starts_with("brickraft")), ..Self::default() }
    }

    fn cargo_test(self) -> Result<Command> {
        let mut cargo = cargo_with_nice(self.nice);
        cargo.args(["test", "--quiet"]);
        cargo.args((!self.optimizes_simulator).then_some("--config=profile.dev.package.brickraft-sim.opt-level=0"));
        cargo.env("RUSTC_WORKSPACE_WRAPPER", std::path::absolute("xtask/rustc-wrapper")?);
        cargo.envs(self.is_first.then_some(("BRICKRAFT_FIRST_BUILD", "1")));
        Ok(cargo)
    }

    /// Builds and runs the doctests of these packages.
    pub(crate) fn run_doctests(self, workspace: &Workspace, packages: &[&str]) -> Result<()> {
        let mut libraries = workspace.matching(packages)?;
        libraries.retain(|target| target.is_library());
        let arguments = workspace.cargo_arguments(&libraries).into_iter().filter(|argument| argument != "--lib");
        crate::process::run(self.cargo_test()?.arg("--doc").args(arguments))
    }

    /// Returns one program for each target.
    pub(crate) fn compile<'a>(self, workspace: &Workspace, targets: &[&'a Target], report: &Report) -> Result<Vec<Program<'a>>> {
        if targets.is_empty() {
            return Ok(Vec::new());
        }
        let mut cargo = self.cargo_test()?;
        cargo.args(["--no-run", "--message-format=json"]).args(workspace.cargo_arguments(targets));
        let (mut executables, mut has_warnings) = (BTreeMap::new(), false);
        let status = read_lines(&mut cargo, |line| {
            let message: Value = serde_json::from_str(&line).unwrap_or_default();
            eprint!("{}", message["message"]["rendered"].as_str().unwrap_or_default());
            has_warnings |= message["message"]["level"] == "warning";
            if message["profile"]["test"] == true {
                let path = |value: &Value| value.as_str().map(PathBuf::from);
                executables.extend(path(&message["target"]["src_path"]).zip(path(&message["executable"])));
            }
        })?;
        ensure!(status.success(), "the tests do not compile");
        if has_warnings && self.denies_warnings {
            report.record::<()>(Err(anyhow::anyhow!("rustc or clippy printed warnings")));
        }
        let program = |&target: &&'a Target| {
            let executable = executables.remove(&target.source).with_context(|| format!("cargo did not build {}", target.label))?;
            Ok(Program { target, executable })
        };
        targets.iter().map(program).collect()
    }
}

/// How to run a program.
#[derive(Clone, Copy)]
pub(crate) struct Run<'a> {
    pub(crate) report: &'a Report,
    /// Each names a program, or is part of the names of tests. None selects everything.
    pub(crate) filters: &'a [&'a str],
    /// A further condition on a test's name, and on whether it needs soak.
    pub(crate) only: &'a (dyn Fn(&str, bool) -> bool + Sync),
    pub(crate) is_soak: bool,
    /// Variables to set unless the user has set them.
    pub(crate) env: &'a [(&'a str, String)],
    pub(crate) threads_per_core: usize,
    pub(crate) nice: u8,
}

impl<'a> Run<'a> {
    /// Two tests per core, since most whole-system tests wait most of the time.
    pub(crate) fn new(report: &'a Report, filters: &'a [&'a str]) -> Self {
        Self { report, filters, only: &|_, _| true, is_soak: false, env: &[], threads_per_core: 2, nice: 0 }
    }
}

/// One test program.
pub(crate) struct Program<'a> {
    pub(crate) target: &'a Target,
    executable: PathBuf,
}

impl Program<'_> {
    /// Runs it, and prints its output as it comes.
    pub(crate) fn run(&self, run: Run) {
        let label = &self.target.label;
        run.report.record(Log::create(label).and_then(|log| log.follow(|| self.execute(label, run, &log))));
    }

    /// Runs it and returns its output.
    pub(crate) fn run_captured(&self, title: &str, run: Run) -> String {
        let Some(log) = run.report.record(Log::create(title)) else { return String::new() };
        run.report.record(self.execute(title, run, &log));
        Some(log.text()).filter(|text| !text.is_empty()).map(|text| format!("xtask: output of {title}\n{text}")).unwrap_or_default()
    }

    fn execute(&self, title: &str, run: Run, log: &Log) -> Result<()> {
        let tests = self.select(run)?;
        if tests.is_empty() {
            return Ok(());
        }
        run.report.count(tests.len());
        let threads = std::env::var("RUST_TEST_THREADS").ok().and_then(|threads| threads.parse().ok());
        let threads = threads.unwrap_or(run.threads_per_core * std::thread::available_parallelism().map_or(1, usize::from));
        let execute = |tests: &&[String]| {
            let mut command = self.command(tests, run);
            command.env("RUST_TEST_THREADS", threads.to_string()).stdout(log.file.try_clone()?).stderr(log.file.try_clone()?);
            let status = status(&mut command)?;
            ensure!(status.success(), "{}{status}", if let [test] = tests { format!("{test}: ") } else { String::new() });
            Ok(())
        };
        let batches: Vec<_> = tests.chunks(if self.target.is_system() { 1 } else { tests.len() }).collect();
        eprintln!("xtask: running {title} > {}", log.path.display());
        let results = timed(title, || in_parallel(&batches, threads, execute));
        let failures: Vec<_> = results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect();
        ensure!(failures.is_empty(), "tests of {title} failed ({}){}", failures.join("; "), panics(&log.text()));
        Ok(())
    }

    /// One process that runs these tests.
    fn command(&self, tests: &[String], run: Run) -> Command {
        let mut command = nice(run.nice);
        if self.target.is_system() {
            command.args(ISOLATED);
        } else {
            // Unoptimized futures are large.
            command.env("RUST_MIN_STACK", (8 << 20).to_string());
        }
        command.arg(&self.executable).args(["--include-ignored", "--exact"]).args(tests);
        command.current_dir(&self.target.package_dir).env("CARGO_MANIFEST_DIR", &self.target.package_dir);
        command.envs(run.env.iter().filter(|(name, _)| std::env::var_os(name).is_none()).cloned());
        command
    }

    /// Whether the filters select this test of it.
    pub(crate) fn matches(&self, test: &str, filters: &[&str]) -> bool {
        filters.is_empty() || filters.iter().any(|word| self.target.is_named(word) || test.contains(word))
    }

    /// The tests to run. Those whose prerequisites are missing go to the report instead.
    fn select(&self, run: Run) -> Result<Vec<String>> {
        let (mut tests, reasons) = (self.list(&[])?, self.ignored()?);
        let needs_soak = |test: &str| reasons.get(test).is_some_and(|reason| prerequisites::needs_soak(reason));
        tests.retain(|test| self.matches(test, run.filters) && (run.only)(test, needs_soak(test)));
        tests.retain(|test| {
            let unmet = reasons.get(test).filter(|reason| !prerequisites::are_met(reason, run.is_soak));
            unmet.inspect(|reason| run.report.leave_out(&self.target.label, test, reason)).is_none()
        });
        Ok(tests)
    }

    fn list(&self, options: &[&str]) -> Result<Vec<String>> {
        let list = stdout(Command::new(&self.executable).arg("--list").args(options))?;
        Ok(list.lines().filter_map(|line| line.strip_suffix(": test")).map(String::from).collect())
    }

    /// The ignored tests with their reasons, which a program prints only when it is asked to run them.
    fn ignored(&self) -> Result<BTreeMap<String, String>> {
        // The empty name matches nothing. Without any name, all tests would run.
        let output = stdout(Command::new(&self.executable).args(["--exact", ""]).args(self.list(&["--ignored"])?))?;
        let lines = output.lines().filter_map(|line| line.strip_prefix("test ")?.split_once(" ... ignored"));
        Ok(lines.map(|(test, reason)| (test.into(), reason.trim_start_matches(", ").into())).collect())
    }
}
