//! `brickraft doctor`: what this machine lacks for full speed and safety.
//!
//! `kernel.rs`, `disk.rs`, `clock.rs` and `ports.rs` find out, `checks.rs` says what it means.

mod checks;
mod clock;
mod disk;
mod features;
mod kernel;
mod ports;

use super::Context_;
use anyhow::Result;
use brickraft_management::node::join::is_member;
use brickraft_management::protocol::{Ask, AskError, ask_as};
use brickraft_management::survey::{Remedy, Severity, Survey, plain};
use checks::{Check, checks};
use clap::Args;
use clock::Clock;
use disk::Place;
use kernel::Kernel;
use ports::Port;
use rustix::process::{Resource, geteuid, getrlimit};
use serde::Serialize;
use std::net::{TcpListener, ToSocketAddrs};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// How long the server may take.
const ANSWER: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(crate) struct DoctorArgs {
    /// The data directory to check if no server is running
    #[arg(long, value_name = "DIR", default_value = "/var/lib/brickraft")]
    data_dir: PathBuf,
}

/// What was found out of this machine.
#[derive(Debug)]
struct Machine {
    kernel: Kernel,
    clock: Clock,
    /// Root runs this command.
    is_root: bool,
    /// What the server of this machine knows, or why it does not tell.
    server: Result<Survey, String>,
    /// It only mounts volumes, so no server is expected.
    is_client_only: bool,
    /// The limits of the server, or else of this process.
    open_files_max: Option<u64>,
    locked_bytes_max: Option<u64>,
    places: Vec<Place>,
    ports: Vec<Port>,
}

/// What is printed.
#[derive(Debug, Serialize)]
struct Report {
    /// The worst of all.
    severity: Severity,
    checks: Vec<Check>,
}

pub(crate) fn run(c: &Context_, args: &DoctorArgs) -> Result<ExitCode> {
    let checks = checks(&examine(c, args));
    let report = Report { severity: checks.iter().map(|c| c.severity).max().unwrap_or_default(), checks };
    c.print.show(&report, text);
    Ok(report.severity.into())
}

fn examine(c: &Context_, args: &DoctorArgs) -> Machine {
    let server = ask_here(c);
    let ours = server.as_ref().ok().and_then(|s| s.servers.iter().find(|s| s.local)?.machine.as_ref());
    let limit = |resource| getrlimit(resource).maximum;
    let is_client_only = server.is_err() && !c.is_server_named && !is_member(&args.data_dir) && super::status::is_client_only();
    Machine {
        is_client_only,
        kernel: kernel::look(),
        clock: clock::look(),
        is_root: geteuid().is_root(),
        open_files_max: ours.map_or_else(|| limit(Resource::Nofile), |m| m.open_files_max),
        locked_bytes_max: ours.map_or_else(|| limit(Resource::Memlock), |m| m.locked_bytes_max),
        places: if is_client_only { Vec::new() } else { disk::look(server.as_ref().ok(), ours, &args.data_dir) },
        ports: server.as_ref().map(ports::look).unwrap_or_default(),
        server,
    }
}

/// Asks the server of this machine. Another one's disks and limits are not to be seen from here.
fn ask_here(c: &Context_) -> Result<Survey, String> {
    let mut addresses = c.server.to_socket_addrs().map_err(|e| format!("{}: {e}", c.server))?;
    if !addresses.any(|a| TcpListener::bind((a.ip(), 0)).is_ok()) {
        return Err(format!("{} is another machine; run `brickraft doctor` there to check its server", c.server));
    }
    ask_as(&c.speaker, &c.server, &Ask::Survey, ANSWER).map_err(|e| match e {
        AskError::Unreachable { address, what } => format!("no server at {address} ({})", plain(&what)),
        e => e.to_string(),
    })
}

fn text(report: &Report) -> String {
    let mut text = match report.severity {
        Severity::Note => "No problems found\n".to_owned(),
        Severity::Degraded => "Problems found\n".to_owned(),
        Severity::Danger => "Problems found: data is at risk\n".to_owned(),
    };
    let width = report.checks.iter().map(|c| c.what.chars().count()).max().unwrap_or(0);
    for check in &report.checks {
        let sign = match check.severity {
            Severity::Note if check.costs.is_empty() => "ok",
            Severity::Note => "- ",
            Severity::Degraded => "! ",
            Severity::Danger => "!!",
        };
        text.push_str(&format!("{sign} {:<width$}  {}\n", check.what, check.found));
        if !check.costs.is_empty() {
            text.push_str(&format!("      {}\n", check.costs));
        }
        check.remedies.iter().map(Remedy::to_string).for_each(|line| text.push_str(&format!("      {line}\n")));
    }
    text
}
