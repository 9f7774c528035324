//! Runs mount processes outside the driver's container.
//!
//! A container runtime stops a container by killing its cgroup, and then removes its root file system. So the driver copies its program
//! to the state directory, and starts that copy in the namespaces and cgroups of a process of the host.

use crate::{Context, ignore_missing};
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::thread::move_into_link_name_space;
use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

pub(crate) const OWN_PROGRAM: &str = "/proc/self/exe";

/// Where and with which program mounts run.
#[derive(Debug)]
pub(crate) struct Host {
    pid: Option<u32>,
    program: PathBuf,
    /// Exists while mounts may still run an earlier program.
    upgrade_marker: PathBuf,
    /// Has the `etc/resolv.conf` for the names of servers.
    resolver_root: PathBuf,
}

/// A `brickraft mount` process.
pub(crate) struct Process {
    pub(crate) pid: u32,
    /// Its mount point, which may have another path on the host than in the driver's container.
    pub(crate) point: PathBuf,
}

fn is_same_file(a: impl AsRef<Path>, b: impl AsRef<Path>) -> io::Result<bool> {
    let (a, b) = (fs::metadata(a)?, fs::metadata(b)?);
    Ok((a.dev(), a.ino()) == (b.dev(), b.ino()))
}

/// Whether the driver's directory `ours` is what the process `pid` finds at `theirs`. Symbolic links are resolved in that process's root.
fn is_same_directory(ours: &Path, pid: u32, theirs: &Path) -> bool {
    let compare = || {
        let root = File::open(format!("/proc/{pid}/root"))?;
        let dir = loop {
            match openat2(&root, theirs, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::IN_ROOT) {
                // A `..` raced with a mount or a rename.
                Err(rustix::io::Errno::AGAIN) => {}
                opened => break opened?,
            }
        };
        is_same_file(ours, format!("/proc/self/fd/{}", dir.as_raw_fd()))
    };
    compare().unwrap_or(false)
}

impl Host {
    /// With a `pid`, installs the program on the host and checks that it runs there.
    pub(crate) fn new(pid: Option<u32>, state_dir: &Path) -> io::Result<Self> {
        let host =
            |program| Self { pid, program, upgrade_marker: state_dir.join("upgrade-pending"), resolver_root: state_dir.join("resolver") };
        let Some(pid) = pid else { return std::env::current_exe().map(host) };
        let refuse = |why: &str| Err(io::Error::other(format!("--host-pid {pid}: {why}")));
        if is_same_file("/proc/self/ns/mnt", format!("/proc/{pid}/ns/mnt")).context(format_args!("--host-pid {pid}"))? {
            return refuse("that process is in the driver's own container; give the pod `hostPID: true`");
        }
        DirBuilder::new().recursive(true).mode(0o700).create(state_dir).context(format_args!("create {}", state_dir.display()))?;
        if !is_same_directory(state_dir, pid, state_dir) {
            return refuse(&format!("mount the host's {} at the same path in the container", state_dir.display()));
        }
        let (installed, new) = (host(state_dir.join("brickraft")), host(state_dir.join("brickraft.new")));
        share_resolver(&installed.resolver_root).context("save /etc/resolv.conf for the mounts")?;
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
            command
                .args(["csi", "--host-pid", &pid.to_string(), "--"])
                .arg(&self.program)
                .env("BRICKRAFT_RESOLVER_ROOT", &self.resolver_root);
        }
        // The variable names a file in the container.
        command.env_remove(brickraft_management::speaker::CREDENTIAL).current_dir("/");
        command
    }

    /// A process of the mount on `point`. The mount itself cannot tell whether it has one: it fails with ENOTCONN in an outage too.
    pub(crate) fn process_of(&self, point: &Path) -> Option<Process> {
        let (parent, own_name) = (point.parent()?, self.program.file_name()?.as_bytes());
        brickraft_fs::fuse::processes().find_map(|pid| {
            // Reading the command line of an application can block while that waits for a hung mount.
            let name = fs::read(format!("/proc/{pid}/comm")).ok()?;
            let is_ours = name.starts_with(b"brickraft") || own_name.starts_with(name.trim_ascii_end());
            let line = is_ours.then(|| fs::read(format!("/proc/{pid}/cmdline")).ok())??;
            let mut words = line.split(|byte| *byte == 0).skip(1).map(|word| Path::new(OsStr::from_bytes(word)));
            words.next().filter(|command| *command == Path::new("mount"))?;
            let is_point = |word: &&Path| {
                *word == point
                    || (word.file_name() == point.file_name() && word.parent().is_some_and(|dir| is_same_directory(parent, pid, dir)))
            };
            words.find(is_point).map(|point| Process { pid, point: point.into() })
        })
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

/// Saves the container's DNS configuration below `root` if it is the cluster's, so that mounts can resolve the names of Services.
fn share_resolver(root: &Path) -> io::Result<()> {
    let (path, new) = (root.join("etc/resolv.conf"), root.join("etc/resolv.conf.new"));
    let text = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    if !text.lines().any(|line| line.starts_with("search") && line.split_whitespace().any(|domain| domain.starts_with("svc."))) {
        return ignore_missing(fs::remove_file(path));
    }
    fs::create_dir_all(root.join("etc"))?;
    fs::write(&new, text)?;
    fs::rename(new, path)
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
