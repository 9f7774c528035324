//! Runs one server as this process: signals, readiness reports and restarts.

use crate::node::{Ended, NeedsRestart, Node, Removed};
use anyhow::{Context, Result, bail};
use brickraft_cli::signals::Stop;
use brickraft_engine::member::MemberStatus;
use brickraft_engine::member::repair::Schedule;
use brickraft_management::node::ServerConfig;
use brickraft_management::node::url::Url;
use std::io::Write as _;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// A start waits so long for its URLs to be known.
const INTRODUCTION: Duration = Duration::from_secs(5);

/// Is set in a process that [`restart`] has executed.
const RESTARTED: &str = "BRICKRAFT_RESTARTED";

/// Starts the node. That can wait long for other members, so a signal meanwhile exits at once: nothing needs a clean shutdown yet.
fn start(config: &ServerConfig, schedule: Schedule, signals: &Stop) -> Result<Node> {
    let (started, signals) = (Arc::new(AtomicBool::new(false)), signals.clone());
    let is_started = started.clone();
    std::thread::Builder::new().name("start".into()).spawn(move || {
        signals.wait();
        if !is_started.load(Ordering::Relaxed) {
            tracing::info!("received a signal; shutting down");
            std::process::exit(0);
        }
    })?;
    let node = Node::start_with(config, schedule);
    started.store(true, Ordering::Relaxed);
    node
}

/// Runs the server until it is stopped or fails.
pub(crate) fn run(config: &ServerConfig, schedule: Schedule) -> Result<()> {
    // Once an upgrade has replaced the file, the kernel reports a path that does not exist.
    let program = std::env::current_exe().context("find the path of this executable");
    // The flag was meant for the start that a person gave. By now the cluster may have other members again.
    let config = &ServerConfig { force_new_cluster: config.force_new_cluster && std::env::var_os(RESTARTED).is_none(), ..config.clone() };
    let signals = Stop::install()?;
    if config.listen_brick.is_some() {
        bound_start_up()?;
    }
    let node = match start(config, schedule, &signals) {
        // Exit with success, so that a service manager does not restart it.
        Err(e) if e.is::<Removed>() => {
            tracing::error!("{e:#}");
            return Ok(());
        }
        Err(e) if e.is::<NeedsRestart>() => return restart(&program?),
        node => node?,
    };
    let status = node.member().last_status();
    tracing::info!(name = %config.name, member = format_args!("{:016x}", status.id.0), cluster = format_args!("{:016x}", status.cluster_id), "serving");
    let clients = config.listen_client.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    if let Some(bricks) = &config.listen_brick {
        let (member, cluster) = (status.id.0, status.cluster_id);
        // The reader of standard output may be gone.
        let _ = writeln!(std::io::stdout(), "ready: member {member:016x} of cluster {cluster:016x}, clients {clients}, bricks {bricks}");
    }
    let started = Instant::now();
    let mut told = false;
    loop {
        if signals.wanted() {
            tracing::info!("received a signal; shutting down");
            node.stop();
            return Ok(());
        }
        if !told && serves(config, &node.member().last_status(), started) {
            told = true;
            tell_service_manager();
            if config.listen_brick.is_none() {
                // Scripts wait for this line, which etcd prints too.
                let _ = writeln!(std::io::stderr(), "ready to serve client requests: {clients}");
            }
        }
        let pause = if told || started.elapsed() > Duration::from_secs(30) { 100 } else { 10 };
        match node.wait(Duration::from_millis(pause)) {
            None => {}
            Some(Ended::Restart) => {
                node.stop();
                return restart(&program?);
            }
            Some(Ended::Stopped) => return Ok(()),
            Some(Ended::Failed(why)) => bail!("{why}"),
        }
    }
}

/// Whether the server is ready: there is a leader, and the member list has this member's client URLs (or [`INTRODUCTION`] has passed).
fn serves(config: &ServerConfig, status: &MemberStatus, started: Instant) -> bool {
    let told = status.membership.info(status.id).is_some_and(|info| !info.client_urls.is_empty());
    let nothing_to_tell = config.advertise_client_urls.is_empty() && config.listen_client.iter().all(Url::is_wildcard);
    status.leader.is_some() && (told || nothing_to_tell || started.elapsed() > INTRODUCTION)
}

/// Reports readiness to systemd after a while even without a leader: boot and package upgrades must not wait for other servers.
fn bound_start_up() -> Result<()> {
    const START_UP_MAX: Duration = Duration::from_secs(10);
    std::thread::Builder::new().name("start-up".into()).spawn(|| {
        std::thread::sleep(START_UP_MAX);
        tell_service_manager();
    })?;
    Ok(())
}

/// systemd's `Type=notify`, as etcd has it: the variable names a datagram socket, `@` standing for an abstract one.
fn tell_service_manager() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};
    let Ok(name) = std::env::var("NOTIFY_SOCKET") else { return };
    let address = match name.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&name),
    };
    let sent = address.and_then(|a| UnixDatagram::unbound()?.send_to_addr(b"READY=1", &a));
    if let Err(e) = sent {
        tracing::warn!(%e, "cannot notify systemd (NOTIFY_SOCKET={name})");
    }
}

/// Executes this program again with the same flags, to start as a member of the cluster that it joined, or to repair its store.
fn restart(program: &Path) -> Result<()> {
    let mut args = std::env::args_os();
    let mut command = std::process::Command::new(program);
    if let Some(name) = args.next() {
        command.arg0(name);
    }
    Err(command.args(args).env(RESTARTED, "1").exec()).context("restart the server")
}
