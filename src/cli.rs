//! The command line of [`brickraft_cli`], connected to the code that runs servers.

use anyhow::Result;
use brickraft_cli::{DevArgs, Launcher};
use brickraft_engine::member::repair::Schedule;
use brickraft_management::node::ServerConfig;
use std::ffi::OsString;
use std::process::ExitCode;

struct ThisProcess;

impl Launcher for ThisProcess {
    fn server(&self, config: &ServerConfig) -> Result<()> {
        self.server_with(config, Schedule::default())
    }

    fn server_with(&self, config: &ServerConfig, checks: Schedule) -> Result<()> {
        crate::serve::run(config, checks)
    }

    fn dev(&self, args: &DevArgs, json: bool) -> Result<()> {
        crate::dev::run(args, json)
    }
}

/// Runs the command line, the program's name first. Returns the process's exit code.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    brickraft_cli::run(args, &ThisProcess)
}

/// Runs as `etcd` with these arguments, the program's name first. Returns the process's exit code.
pub fn run_as_etcd(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    brickraft_cli::run_as_etcd(args, &ThisProcess)
}

/// Moved to [`brickraft_cli::Cli`].
#[deprecated(note = "use `brickraft_cli::Cli`")]
pub type Cli = brickraft_cli::Cli;

/// Moved to [`brickraft_cli::mount_helper`].
#[deprecated(note = "use `brickraft_cli::mount_helper`")]
pub fn mount_helper(args: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    brickraft_cli::mount_helper(args)
}

/// Moved to [`brickraft_cli::union_helper`].
///
/// # Errors
/// The same as there.
#[deprecated(note = "use `brickraft_cli::union_helper`")]
pub fn union_helper(args: impl IntoIterator<Item = OsString>) -> Result<Vec<OsString>> {
    brickraft_cli::union_helper(args)
}

/// Moved to [`brickraft_cli::is_union_helper`].
#[deprecated(note = "use `brickraft_cli::is_union_helper`")]
#[must_use]
pub fn is_union_helper(name: &str) -> bool {
    brickraft_cli::is_union_helper(name)
}
