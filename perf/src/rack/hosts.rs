//! The rack's hosts, links and disks. This process is the first of its own namespaces, so nothing outside changes.

use super::scenes::Setup;
use super::{delay, slow_disk};
use crate::fs::volume::until;
use anyhow::{Context, Result, ensure};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// A server without disks: a third vote, MooseFS's master, or Ceph's monitor and metadata server.
pub(super) const WITNESS: usize = 9;
pub(super) const CLIENTS: [usize; 2] = [11, 12];
/// Where the turn's directory is mounted, so that scripts need no quoting.
pub(super) const DIR: &str = "/run/rack";

/// The file system of the bricks.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum FileSystem {
    Xfs,
    Ext4,
}

impl FileSystem {
    /// The command keeps an image's blocks allocated, and leaves no initialization to the background.
    pub(crate) const fn mkfs(self) -> &'static str {
        match self {
            Self::Xfs => "mkfs.xfs -q -K",
            Self::Ext4 => "mkfs.ext4 -q -b 4096 -E nodiscard,lazy_itable_init=0,lazy_journal_init=0",
        }
    }
}

/// A script was killed at its time limit.
#[derive(Debug, thiserror::Error)]
#[error("timed out after {0:?}")]
pub(super) struct TimedOut(Duration);

/// Returns the script's output. That goes through a file, because daemons would keep a pipe open.
fn run_script(shell: &mut Command, script: &str) -> Result<String> {
    let log = tempfile::tempfile_in("/run")?;
    let (out, err) = (log.try_clone()?, log.try_clone()?);
    let status = shell.args(["-ec", script]).stdin(Stdio::null()).stdout(out).stderr(err).status().context("run sh")?;
    let mut output = vec![0; log.metadata()?.len() as usize];
    log.read_exact_at(&mut output, 0)?;
    let output = String::from_utf8_lossy(&output).trim().to_owned();
    ensure!(status.success(), "{script}: {output}");
    Ok(output)
}

/// Runs a shell script, which must succeed.
pub(super) fn sh(script: &str) -> Result<()> {
    run_script(&mut Command::new("sh"), script).map(drop)
}

/// The same with a time limit, after which it fails with [`TimedOut`]. Returns the output.
pub(super) fn sh_within(script: &str, limit: Duration) -> Result<String> {
    let began = Instant::now();
    // With SIGKILL, `timeout` ends at once, even if the script hangs in a FUSE request.
    let result = run_script(Command::new("timeout").args(["-s", "KILL", &limit.as_secs().to_string(), "sh"]), script);
    result.map_err(|e| if began.elapsed() >= limit { e.context(TimedOut(limit)) } else { e })
}

/// The prefix of a command that runs on a host.
pub(super) fn on(host: usize) -> String {
    format!("nsenter --net=/run/netns/h{host}")
}

pub(super) fn address(host: usize) -> String {
    format!("10.78.0.{host}")
}

/// Kills all processes of a host.
pub(super) fn stop(host: usize) -> Result<()> {
    sh(&format!("ip netns pids h{host} | xargs -r kill -9 || true"))
}

fn add_host(host: usize, switch: &str, mbit: Option<u32>) -> Result<()> {
    let address = address(host);
    sh(&format!(
        "ip netns add h{host}; ip link add v{host} master {switch} up type veth peer eth0 netns h{host}
         ip -n h{host} address add {address}/24 dev eth0; ip -n h{host} link set eth0 up; ip -n h{host} link set lo up
         echo {address} h{host} >>/etc/hosts"
    ))?;
    let Some(shaper) = mbit.map(|mbit| format!("root tbf rate {mbit}mbit burst 128k latency 20ms")) else { return Ok(()) };
    sh(&format!("tc qdisc add dev v{host} {shaper}; tc -n h{host} qdisc add dev eth0 {shaper}"))
}

/// See the module's text.
pub(super) struct Rack {
    pub(super) setup: Setup,
    /// Each with its host. Neighbours are on different hosts.
    pub(super) bricks: Vec<(usize, String)>,
}

impl Rack {
    pub(super) fn build(setup: Setup, file_system: FileSystem, dir: &Path) -> Result<Self> {
        sh(&format!("mount -t tmpfs none /run; mkdir {DIR}"))?;
        crate::command::run(Command::new("mount").arg("--bind").arg(dir).arg(DIR))?;
        sh("echo 127.0.0.1 localhost $(hostname) >/run/hosts; mount --bind /run/hosts /etc/hosts
            sed 's/^hosts:.*/hosts: files/' /etc/nsswitch.conf >/run/nsswitch; mount --bind /run/nsswitch /etc/nsswitch.conf
            ip link add near up type bridge; ip link add far up type bridge")?;
        let is_delayed = !setup.round_trip.is_zero();
        if is_delayed {
            delay::connect(["tap0", "tap1"], setup.round_trip / 2)?;
            sh("ip link set tap0 master near up; ip link set tap1 master far up")?;
        }
        (1..=setup.servers).chain([WITNESS]).try_for_each(|host| add_host(host, "near", setup.server_mbit))?;
        CLIENTS.into_iter().try_for_each(|host| add_host(host, if is_delayed { "far" } else { "near" }, setup.client_mbit))?;
        let mut rack = Self { setup, bricks: Vec::new() };
        for number in 0..setup.servers * setup.spinning_disks.max(1) {
            let (image, disk) = (format!("/run/image{number}"), format!("{DIR}/disk{number}"));
            sh(&format!("truncate -s 8G {image}; {} {image}", file_system.mkfs()))?;
            let device = if setup.spinning_disks > 0 { slow_disk::attach(&image)? } else { image };
            sh(&format!("mkdir {disk}; mount -o loop,noatime {device} {disk}; mkdir {disk}/brick"))?;
            rack.bricks.push((number % setup.servers + 1, format!("{disk}/brick")));
        }
        Ok(rack)
    }
}

impl Drop for Rack {
    /// The file systems must go while this process still serves their disks.
    fn drop(&mut self) {
        slow_disk::set_slow(false);
        let stopped = (1..=self.setup.servers).chain([WITNESS]).chain(CLIENTS).try_for_each(stop);
        let unmount = || sh(&format!("for disk in {DIR}/disk*; do ! mountpoint -q $disk || umount $disk; done"));
        if let Err(e) = stopped.and_then(|()| until("the disks are unmounted", unmount)) {
            eprintln!("{e:#}");
        }
    }
}
