//! Runs mount processes outside the driver's container.
//!
//! A container runtime stops a container by killing its cgroup, and then removes its root file system. So the driver copies its program
//! to the state directory, and starts that copy in the namespaces and cgroups of a process of the host.

use crate::{Context, ignore_missing};
use rustix::thread::move_into_link_name_space;
use std::convert::Infallible;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const OWN_PROGRAM: &str = "/proc/self/exe";

/// Where and with which program mounts run.
#[derive(Debug)]
pub(crate) struct Host {
    pid: Option<u32>,
    program: PathBuf,
    /// Exists while mounts may still run an earlier program.
    upgrade_marker: PathBuf,
}

fn is_same_file(a: impl AsRef<Path>, b: impl AsRef<Path>) -> io::Result<bool> {
    let (a, b) = (fs::metadata(a)?, fs::metadata(b)?);
    Ok((a.dev(), a.ino()) == (b.dev(), b.ino()))
}

impl Host {
    /// With a `pid`, installs the program on the host and checks that it runs there.
    pub(crate) fn new(pid: Option<u32>, state_dir: &Path) -> io::Result<Self> {
        let host = |program| Self { pid, program, upgrade_marker: state_dir.join("upgrade-pending") };
        let Some(pid) = pid else { return std::env::current_exe().map(host) };
        let refuse = |why: &str| Err(io::Error::other(format!("--host-pid {pid}: {why}")));
        if is_same_file("/proc/self/ns/mnt", format!("/proc/{pid}/ns/mnt")).context(format_args!("--host-pid {pid}"))? {
            return refuse("that process is in the driver's own container; give the pod `hostPID: true`");
        }
        DirBuilder::new().recursive(true).mode(0o700).create(state_dir).context(format_args!("create {}", state_dir.display()))?;
        if !is_same_file(state_dir, format!("/proc/{pid}/root{}", state_dir.display())).unwrap_or(false) {
            return refuse(&format!("mount the host's {} at the same path in the container", state_dir.display()));
        }
        let (installed, new) = (host(state_dir.join("brickraft")), host(state_dir.join("brickraft.new")));
        if fs::read(&installed.program).ok() != Some(fs::read(OWN_PROGRAM)?) {
            let copied = fs::copy(OWN_PROGRAM, &new.program).and_then(|_| File::open(&new.program)?.sync_all());
            copied.context(format_args!("write {}", new.program.display()))?;
            run(new.command().arg("--version"))?.map_err(io::Error::other).context("run the program on the host")?;
            File::create(&installed.upgrade_marker)
                .and_then(|_| fs::rename(&new.program, &installed.program))
                .context("install the program")?;
        }
        Ok(installed)
    }

    /// A `brickraft` command on the host.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(if self.pid.is_some() { Path::new(OWN_PROGRAM) } else { &self.program });
        if let Some(pid) = self.pid {
            command.args(["csi", "--host-pid", &pid.to_string(), "--"]).arg(&self.program);
        }
        // The variable names a file in the container.
        command.env_remove(brickraft_management::speaker::CREDENTIAL).current_dir("/");
        command
    }

    pub(crate) fn is_upgrade_pending(&self) -> bool {
        self.upgrade_marker.exists()
    }

    pub(crate) fn finish_upgrade(&self) -> io::Result<()> {
        ignore_missing(fs::remove_file(&self.upgrade_marker))
    }
}

/// Runs a command to its end. The inner error is what it printed when it failed.
pub(crate) fn run(command: &mut Command) -> io::Result<Result<(), String>> {
    let output = command.output().context("start brickraft")?;
    let failure = || format!("{} ({})", String::from_utf8_lossy(&output.stderr).trim(), output.status);
    Ok(if output.status.success() { Ok(()) } else { Err(failure()) })
}

/// Whether a `brickraft mount` process for `dir` exists. The mount itself cannot tell: it fails with ENOTCONN in an outage too.
pub(crate) fn is_served(dir: &Path) -> bool {
    brickraft_fs::fuse::processes().any(|pid| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let mut words = line.split(|byte| *byte == 0).skip(1);
        words.next() == Some(b"mount") && words.any(|word| word == dir.as_os_str().as_bytes())
    })
}

/// Joins the namespaces and cgroups of the process `pid`, and executes `program` there. The caller must have only one thread.
///
/// # Errors
/// It lacks the privileges, or the program does not run there.
pub fn exec(pid: u32, program: &Path, args: &[OsString]) -> io::Result<Infallible> {
    for kind in ["cgroup", "ipc", "uts", "net", "mnt"] {
        let path = format!("/proc/{pid}/ns/{kind}");
        move_into_link_name_space(File::open(&path).context(&path)?.as_fd(), None).context(format_args!("enter {path}"))?;
    }
    let own = fs::read_to_string("/proc/self/cgroup")?;
    for line in fs::read_to_string(format!("/proc/{pid}/cgroup"))?.lines().filter(|line| !own.lines().any(|same| same == *line)) {
        join_cgroup(line).context(format_args!("join the cgroup {line}"))?;
    }
    Err(Command::new(program).args(args).exec()).context(format_args!("execute {}", program.display()))
}

/// `line` is `ID:CONTROLLERS:PATH`, without controllers in cgroup v2. A hierarchy that the host has not mounted is skipped.
fn join_cgroup(line: &str) -> io::Result<()> {
    let [_, controllers, path] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { return Err(io::ErrorKind::InvalidData.into()) };
    let root = brickraft_engine::mountinfo::read("self")?.into_iter().find(|mount| match controllers {
        "" => mount.kind == "cgroup2",
        _ => mount.kind == "cgroup" && controllers.split(',').all(|name| mount.super_options.contains(name)),
    });
    root.map_or(Ok(()), |root| fs::write(root.point.join(path.trim_start_matches('/')).join("cgroup.procs"), "0"))
}
