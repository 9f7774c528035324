//! Builds the test programs with cargo and runs them, each in its package's directory as `cargo test` does.

use crate::{background_cargo, cargo};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

/// No documentation has code to run, and looking for it takes a minute.
const TARGETS: [&str; 3] = ["--lib", "--bins", "--tests"];

/// The programs that drive the real binary. They leave much CPU time idle.
const SYSTEM: [&str; 8] = ["etcd_api", "first_hour", "fuse", "integrations", "promises", "suites", "union", "volume"];

/// Programs with a few long tests that mostly wait, in network namespaces of their own. They run at the same time.
const CONCURRENT: [&str; 2] = ["promises", "suites"];

/// It has no deadlines in real time, so it runs beside the others, on the CPU time that even the background build leaves idle.
const SIMULATOR: &str = "simulation";

/// One test program.
#[derive(Debug)]
pub(crate) struct Program {
    name: String,
    executable: PathBuf,
    /// The directory of its package.
    dir: PathBuf,
}

/// Builds the binary and the whole-system tests.
pub(crate) fn build_system_tests() -> Result<Vec<Program>> {
    build(cargo(), &SYSTEM.map(|name| ["--test", name]).concat())
}

/// Builds the simulator, at the lowest priority.
pub(crate) fn build_simulator() -> Result<Program> {
    build(background_cargo(), &["--test", SIMULATOR])?.pop().context("cargo built no simulator")
}

/// Builds all other test programs, at the lowest priority.
pub(crate) fn build_other_tests() -> Result<Vec<Program>> {
    let mut cargo = background_cargo();
    if std::env::var_os("RUSTC_WRAPPER").is_none() {
        cargo.env("RUSTC_WRAPPER", std::path::absolute("xtask/rustc-wrapper")?);
    }
    let mut programs = build(cargo, &TARGETS)?;
    programs.retain(|program| !SYSTEM.contains(&program.name.as_str()) && !program.is_simulator());
    Ok(programs)
}

fn build(mut cargo: Command, targets: &[&str]) -> Result<Vec<Program>> {
    let args = ["test", "--quiet", "--no-run", "--message-format=json-render-diagnostics"];
    let built = cargo.args(args).args(targets).stderr(Stdio::inherit()).output().context("run cargo test --no-run")?;
    ensure!(built.status.success(), "the tests do not compile");
    let messages = String::from_utf8_lossy(&built.stdout);
    let mut programs: Vec<Program> = messages.lines().filter_map(|line| Program::of(&serde_json::from_str(line).ok()?)).collect();
    ensure!(!programs.is_empty(), "cargo built no test program");
    programs.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(programs)
}

impl Program {
    /// The program that a message of cargo announces, if it is a test.
    fn of(message: &Value) -> Option<Self> {
        if message["profile"]["test"] != true {
            return None;
        }
        Some(Self {
            name: message["target"]["name"].as_str()?.into(),
            executable: message["executable"].as_str()?.into(),
            dir: Path::new(message["manifest_path"].as_str()?).parent()?.into(),
        })
    }

    /// Whether it runs at the same time as others. The rest run alone, because many of their tests have deadlines.
    pub(crate) fn is_concurrent(&self) -> bool {
        CONCURRENT.contains(&self.name.as_str())
    }

    fn is_simulator(&self) -> bool {
        self.name == SIMULATOR
    }

    /// Runs it with the terminal as its output.
    pub(crate) fn run(&self, configure: &dyn Fn(&mut Command)) -> Result<()> {
        eprintln!("xtask: running {}", self.name);
        self.execute(configure)
    }

    /// Runs it and returns its output too.
    pub(crate) fn run_captured(&self, configure: &dyn Fn(&mut Command)) -> (String, Result<()>) {
        // A pipe would stay open as long as any daemon that a test left behind.
        let log = self.executable.with_extension("log");
        let result = File::create(&log).and_then(|file| Ok((file.try_clone()?, file))).context("create the test's log");
        let result = result.and_then(|(out, err)| self.execute(|command: &mut Command| configure(command.stdout(out).stderr(err))));
        (format!("xtask: output of {}\n{}", self.name, String::from_utf8_lossy(&std::fs::read(&log).unwrap_or_default())), result)
    }

    fn execute(&self, configure: impl FnOnce(&mut Command)) -> Result<()> {
        let mut command = Command::new(&self.executable);
        if self.is_simulator() {
            command = Command::new("chrt");
            command.args(["--idle", "0"]).arg(&self.executable);
        }
        configure(command.current_dir(&self.dir).env("CARGO_MANIFEST_DIR", &self.dir));
        let began = Instant::now();
        let status = command.status().with_context(|| format!("run {}", self.executable.display()))?;
        eprintln!("xtask: {}: {} s", self.name, began.elapsed().as_secs());
        ensure!(status.success(), "tests of {} failed ({status})", self.name);
        Ok(())
    }
}
