//! The command line: GlusterFS's words for peers and volumes, etcd's flags for the server.
//!
//! It parses, talks to servers and serves mounts. To run a server it hands the configuration to a [`Launcher`].

#[macro_use]
#[doc(hidden)]
pub mod say;

mod auth_flags;
mod brick;
mod called;
mod check_flags;
mod config;
mod credential;
mod csi;
mod dev;
mod discovery_flags;
mod doctor;
mod endpoint;
mod etcd;
mod etcd_flags;
mod flag_order;
mod flags;
mod jobs;
mod kubernetes;
mod log;
mod log_outputs;
mod manual;
mod member;
mod migrate;
mod mistyped;
mod mount;
mod peer;
mod print;
mod probe;
mod progress;
mod racks;
mod secure;
mod server;
pub mod signals;
mod size;
mod snapshot;
mod stats;
mod status;
mod tls_flags;
mod union;
mod volume;

use anyhow::{Context, Result, anyhow, ensure};
use brickraft_engine::member::repair::Schedule;
use brickraft_management::node::ServerConfig;
use brickraft_management::protocol::{ANSWER_TIMEOUT, Ask, AskError, BRICK_PORT, ask_as, with_port};
use brickraft_management::speaker::{self, Speaker};
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use print::Printer;
use serde::de::DeserializeOwned;
use std::ffi::OsString;
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

pub use dev::DevArgs;
pub use etcd::run as run_as_etcd;
pub use mount::{helper as mount_helper, is_dead};
#[doc(hidden)]
pub use probe::ensure_responsive;
pub use stats::StatsSocket;
pub use union::{helper as union_helper, is_helper as is_union_helper};

/// Starts servers in this process. The binary implements it.
pub trait Launcher {
    /// Runs a server until it is stopped: `brickraft server` and `etcd`.
    ///
    /// # Errors
    /// The server could not start, or failed.
    fn server(&self, config: &ServerConfig) -> Result<()>;

    /// The same, with the corruption checks that the flags ask for. The default leaves those to [`Self::server`].
    ///
    /// # Errors
    /// As there.
    fn server_with(&self, config: &ServerConfig, _checks: Schedule) -> Result<()> {
        self.server(config)
    }

    /// Runs a local cluster until it is stopped: `brickraft dev`. With `json` it reports in JSON.
    ///
    /// # Errors
    /// The cluster could not start, or failed.
    fn dev(&self, args: &DevArgs, json: bool) -> Result<()>;
}

/// A coordination store, a distributed file system and union mounts on one io_uring engine.
#[derive(Debug, Parser)]
#[command(name = "brickraft", version)]
pub struct Cli {
    /// The server to connect to: HOST or HOST:PORT
    #[arg(long, global = true, env = "BRICKRAFT_SERVER", default_value_t = format!("127.0.0.1:{BRICK_PORT}"))]
    server: String,
    /// Authenticate with this file from `brickraft credential create`
    #[arg(long, global = true, value_name = "FILE", env = speaker::CREDENTIAL)]
    credential: Option<PathBuf>,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    /// "script" disables confirmation prompts
    #[arg(long, global = true, value_parser = ["script", "interactive"])]
    mode: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a local three-member cluster with a mounted replicated volume, until Ctrl-C
    Dev(DevArgs),
    /// Show cluster health and suggested fixes; exit code 0 (well), 1 (degraded) or 2 (in danger)
    Status(status::StatusArgs),
    /// List background jobs with their progress, time left and last error
    Jobs,
    /// Check this machine for performance and safety problems, and suggest fixes
    Doctor(doctor::DoctorArgs),
    /// Run a server
    Server(Box<server::ServerArgs>),
    /// Manage the servers of the trusted pool
    #[command(subcommand)]
    Peer(peer::Peer),
    /// Show the trusted pool, including this server, and manage its spares
    #[command(subcommand)]
    Pool(peer::Pool),
    /// Manage volumes
    #[command(subcommand)]
    Volume(volume::Volume),
    /// Work directly on brick directories
    #[command(subcommand)]
    Brick(brick::Brick),
    /// Secure the cluster and rotate its certificates
    #[command(subcommand)]
    Cluster(secure::Cluster),
    /// Manage credentials for administration and mounts from other machines
    #[command(subcommand)]
    Credential(credential::Credential),
    /// Manage the members of the coordination store
    #[command(subcommand)]
    Member(member::Member),
    /// Save, check and restore snapshots of the coordination store
    #[command(subcommand)]
    Snapshot(snapshot::Snapshot),
    /// Take over the data of etcd or GlusterFS
    #[command(subcommand)]
    Migrate(migrate::Migrate),
    /// Run the CSI driver for Kubernetes
    Csi(csi::CsiArgs),
    /// Run the sidecar, probes and hook of the Helm chart
    #[command(subcommand, hide = true)]
    Kubernetes(kubernetes::Kubernetes),
    /// Check and generate configuration files
    #[command(subcommand)]
    Config(config::Config),
    /// Generate man pages and shell completions
    #[command(subcommand, hide = true)]
    Manual(manual::Manual),
    /// Mount a volume: HOST:VOLUME DIRECTORY
    Mount(mount::MountArgs),
    /// Hand a mounted volume over to this program, with its open files and locks
    Remount(mount::remount::RemountArgs),
    /// Show a mount's operations, latencies and cache hits, and the hosts and paths that contend
    Stats(stats::StatsArgs),
    /// Mount a union of directories and volumes, AUFS style: -o br=TOP:BELOW DIRECTORY
    Union(union::UnionArgs),
}

/// What a command works with.
pub(crate) struct Context_ {
    server: String,
    /// The user chose `server`; it is not just the default.
    is_server_named: bool,
    speaker: Speaker,
    print: Printer,
    ask_back: bool,
}

impl Context_ {
    fn ask<T: DeserializeOwned>(&self, question: &Ask) -> Result<T, AskError> {
        ask_as(&self.speaker, &self.server, question, ANSWER_TIMEOUT)
    }

    /// Whether somebody is there who can answer a question.
    fn asks_back(&self) -> bool {
        self.ask_back && std::io::stdin().is_terminal()
    }

    /// Asks y/n before something is lost, as gluster does; yes where nobody can answer.
    fn confirm(&self, question: &str) -> Result<bool> {
        if !self.asks_back() {
            return Ok(true);
        }
        let mut out = std::io::stdout();
        write!(out, "{question} (y/n) ").and_then(|()| out.flush()).context("ask")?;
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer).context("read the answer")?;
        Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
    }
}

/// The command line, and whether it or the environment names a server.
fn parse(args: &[OsString]) -> Result<(Cli, bool), clap::Error> {
    let matches = Cli::command().try_get_matches_from(args)?;
    Ok((Cli::from_arg_matches(&matches)?, matches.value_source("server") != Some(ValueSource::DefaultValue)))
}

/// Runs the command line; the process's exit code.
pub fn run(args: impl IntoIterator<Item = OsString>, launcher: &dyn Launcher) -> ExitCode {
    let mut args: Vec<OsString> = args.into_iter().collect();
    if args.first().is_some_and(|name| name == probe::PROGRAM) {
        return probe::run(&args);
    }
    volume::snapshot::aliases::expand(&mut args);
    let mut parsed = parse(&args);
    if parsed.as_ref().is_err_and(|e| e.kind() == ErrorKind::UnknownArgument)
        && let Some(reordered) = flag_order::command_first(Cli::command(), &args)
    {
        args = reordered;
        parsed = parse(&args);
    }
    let (cli, is_server_named) = match parsed {
        Ok(parsed) => parsed,
        Err(e) if !e.use_stderr() || e.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let _ = e.print();
            return if e.use_stderr() { ExitCode::from(1) } else { ExitCode::SUCCESS };
        }
        Err(e) => {
            let args: Vec<String> = args.iter().map(|a| a.to_string_lossy().into_owned()).collect();
            let why = mistyped::explain(Cli::command(), &args, &e);
            Printer { json: args.iter().any(|a| a == "--json") }.error(&anyhow::Error::msg(why));
            return ExitCode::from(1);
        }
    };
    let print = Printer { json: cli.json };
    // A server's log tells what it does; a person at a terminal wants to hear of trouble only.
    let started = match &cli.command {
        Command::Server(args) => log_outputs::start(args.log_filter(), &args.log_outputs),
        _ => log_outputs::start("warn", ""),
    };
    if let Err(e) = started {
        print.error(&e);
        return ExitCode::from(1);
    }
    let speaker = match speaker::Credential::find(cli.credential.as_deref()) {
        Ok(credential) => credential.map_or(Speaker::User, Speaker::With),
        Err(e) => {
            print.error(&e);
            return ExitCode::from(1);
        }
    };
    let context = Context_ {
        server: with_port(&cli.server),
        is_server_named,
        speaker,
        print,
        ask_back: cli.mode.as_deref() != Some("script") && !cli.json,
    };
    let result = match cli.command {
        Command::Status(args) => match status::run(&context, &args) {
            Ok(code) => return code,
            Err(e) => Err(e),
        },
        Command::Doctor(args) => match doctor::run(&context, &args) {
            Ok(code) => return code,
            Err(e) => Err(e),
        },
        Command::Jobs => jobs::run(&context),
        Command::Csi(args) => csi::run(args, cli.credential),
        Command::Kubernetes(command) => kubernetes::run(&context, &command),
        Command::Config(command) => config::run(&context, &command),
        Command::Manual(command) => manual::run(&command),
        Command::Dev(args) => launcher.dev(&args, print.json),
        Command::Server(args) => ensure_directory("--data-dir", &args.data_dir).and_then(|()| server::run(&args, launcher)),
        Command::Peer(command) => peer::run(&context, &command),
        Command::Pool(command) => peer::pool(&context, &command),
        Command::Volume(command) => volume::run(&context, &command),
        Command::Brick(command) => brick::run(&context, &command),
        Command::Cluster(command) => secure::run(&context, &command),
        Command::Credential(command) => credential::run(&context, &command),
        Command::Member(command) => member::run(&command),
        Command::Snapshot(command) => snapshot::run(&command),
        Command::Migrate(command) => migrate::run(&context, command),
        Command::Mount(args) => mount::run(&args, print),
        Command::Remount(args) => mount::remount::run(&args, print),
        Command::Stats(args) => stats::run(&args, print),
        Command::Union(args) => union::run(&args, print),
    };
    let result = result.and_then(|()| say::unsaid().map_or(Ok(()), |e| Err(anyhow!("write to standard output: {e}"))));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            print.error(&if may_not(&e) { e.context(NOT_ROOT) } else { e });
            ExitCode::from(1)
        }
    }
}

const NOT_ROOT: &str = "permission denied; run this command as root (sudo)";

/// The kernel refused for want of rights what it would have done for root.
fn may_not(e: &anyhow::Error) -> bool {
    let refused = |e: &std::io::Error| e.kind() == std::io::ErrorKind::PermissionDenied;
    !rustix::process::geteuid().is_root() && e.chain().any(|e| e.downcast_ref().is_some_and(refused))
}

/// Checks that `path`, the value of `flag`, is a directory or can become one.
///
/// # Errors
/// Its nearest existing ancestor is not a directory.
pub fn ensure_directory(flag: &str, path: &Path) -> Result<()> {
    let there = path.ancestors().find(|p| p.exists());
    ensure!(there.is_none_or(Path::is_dir), "{} is not a directory; choose another with {flag}", there.unwrap_or(path).display());
    Ok(())
}
