//! `brickraft csi`.

use crate::mount::source;
use crate::signals::Stop;
use anyhow::{Context, Result, ensure};
use brickraft_csi::{Config, Pool};
use clap::Args;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The specification's limit.
const NODE_ID_BYTES_MAX: usize = 256;

#[derive(Debug, Args)]
pub(crate) struct CsiArgs {
    /// The Unix socket to listen on: unix:///PATH or PATH
    #[arg(long, env = "CSI_ENDPOINT", default_value = "unix:///run/brickraft-csi.sock")]
    endpoint: String,
    /// A volume to provision from; repeat it for more. The first is the default for StorageClasses
    #[arg(long, value_name = "HOST[,HOST...]:VOLUME", value_delimiter = ' ', required_unless_present_any = ["command", "probe"])]
    volume: Vec<String>,
    /// This node's name in Kubernetes [default: the host name]
    #[arg(long, value_name = "NAME")]
    node_id: Option<String>,
    /// Where the node plugin keeps the options and credentials of its mounts
    #[arg(long, value_name = "DIR", default_value = "/var/lib/brickraft-csi")]
    state_dir: PathBuf,
    /// Run mounts in the namespaces and cgroups of this process, so that they outlive the driver's container (1 with hostPID)
    #[arg(long, value_name = "PID")]
    host_pid: Option<u32>,
    /// Print the statistics of this mount instead (used by the driver)
    #[arg(long, hide = true)]
    probe: Option<PathBuf>,
    /// Execute this command on the host instead (used by the driver)
    #[arg(last = true, hide = true, requires = "host_pid")]
    command: Vec<OsString>,
}

pub(crate) fn run(args: CsiArgs, credential: Option<PathBuf>) -> Result<()> {
    if let (Some(pid), [program, words @ ..]) = (args.host_pid, &args.command[..]) {
        match brickraft_csi::host::exec(pid, Path::new(program), words)? {}
    }
    if let Some(point) = &args.probe {
        brickraft_csi::print_figures(point);
        return Ok(());
    }
    let socket = ["unix://", "unix:"].iter().find_map(|scheme| args.endpoint.strip_prefix(scheme)).unwrap_or(&args.endpoint);
    ensure!(!socket.is_empty() && !socket.contains(':'), "--endpoint {}: must be a Unix socket, unix:///PATH", args.endpoint);
    let node_id = match args.node_id {
        Some(name) => name,
        None => std::fs::read_to_string("/proc/sys/kernel/hostname").context("read the host name")?.trim().to_owned(),
    };
    ensure!((1..=NODE_ID_BYTES_MAX).contains(&node_id.len()), "--node-id: must have 1 to {NODE_ID_BYTES_MAX} bytes");
    let pools = args.volume.iter().map(|text| source::read(text).map(|(servers, name)| Pool { servers, name }));
    let pools = pools.collect::<Result<_>>().context("--volume")?;
    crate::ensure_directory("--state-dir", &args.state_dir)?;
    let state_dir = std::path::absolute(&args.state_dir).context("--state-dir")?;
    let config = Config { socket: socket.into(), pools, node_id, state_dir, host_pid: args.host_pid, credential };
    let stop = Stop::install()?;
    Ok(brickraft_csi::serve(config, move || stop.wait())?)
}
