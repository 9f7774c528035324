//! The mount option `supervise`: a parent process that keeps the FUSE descriptor and the journal, and replaces a serving process that dies.
//! It reads neither, so it also restarts the programs of later releases.

use super::descriptors::{Descriptors, Role, socket_pair};
use super::{MountArgs, lingering, mounted_on, process};
use crate::signals::Stop;
use anyhow::{Context, Result, bail};
use brickraft_fs::killed::is_killed;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

/// The mount is given up after so many failures in a row. Being killed is not a failure.
const FAILURES_MAX: u32 = 10;
/// A process that ran for this long starts a new row.
const HEALTHY: Duration = Duration::from_secs(10);
/// The delay before a restart grows by this with each failure.
const BACKOFF: Duration = Duration::from_millis(100);
/// Between two checks for signals.
const TICK: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };
/// A killed process that takes longer to exit has a thread that waits for the mount itself, which only its successor can release.
const EXIT_WAIT_MAX: Duration = Duration::from_secs(2);
/// The exit code after a second SIGTERM or SIGINT.
const INTERRUPTED: i32 = 130;

struct Supervisor<'a> {
    args: &'a MountArgs,
    dir: &'a Path,
    /// `None` once a signal was acted on.
    stop: Option<Stop>,
    /// What the serving process sent last; empty before the mount.
    kept: Descriptors,
    /// The mount's `st_dev`, and the name that tells it from a later mount with the same number.
    number: Option<(u64, Option<String>)>,
}

/// Runs serving processes until the unmount.
pub(super) fn run(args: &MountArgs, dir: &Path) -> Result<()> {
    let mut supervisor = Supervisor { args, dir, stop: Some(Stop::install()?), kept: Descriptors::default(), number: None };
    let mut failures = 0;
    while failures < FAILURES_MAX {
        let began = Instant::now();
        let ended = supervisor.spawn().and_then(|(child, socket)| supervisor.wait(child, &socket));
        if supervisor.kept.get(Role::Device).is_none() || ended.as_ref().is_ok_and(|status| matches!(status.code(), Some(0 | INTERRUPTED)))
        {
            let status = ended?;
            // The process has printed its own error.
            std::process::exit(status.code().with_context(|| format!("the mount's process ended with {status}"))?);
        }
        let was_killed = ended.as_ref().is_ok_and(|status| status.signal() == Some(Signal::KILL.as_raw()));
        failures = if was_killed || began.elapsed() >= HEALTHY { 0 } else { failures + 1 };
        tracing::error!("the mount's process ended ({}); starting a new one", ended.map_or_else(|e| format!("{e:#}"), |s| s.to_string()));
        std::thread::sleep(BACKOFF * failures);
    }
    bail!("the process of {0} failed {FAILURES_MAX} times in a row: unmount it (umount {0}) and mount it again", dir.display())
}

impl Supervisor<'_> {
    fn spawn(&mut self) -> Result<(Child, OwnedFd)> {
        let (ours, theirs) = socket_pair()?;
        self.kept.add(Role::Supervisor, theirs);
        let input = self.kept.as_input();
        self.kept.take(Role::Supervisor);
        // By descriptor, because an upgrade may have replaced the file.
        let program = self.kept.get(Role::Program).map_or("/proc/self/exe".into(), |fd| format!("/proc/self/fd/{}", fd.as_raw_fd()));
        let mut command = Command::new(program);
        command.arg0("brickraft").args(self.args.words(self.dir, self.args.tell_ready)).arg("--inherit").stdin(input?);
        Ok((command.spawn().context("start the mount's process")?, ours))
    }

    fn wait(&mut self, mut child: Child, socket: &OwnedFd) -> Result<ExitStatus> {
        let (pid, mut killed_at) = (Pid::from_child(&child), None);
        // Without it the exit is noticed at the next tick.
        let exit = pidfd_open(pid, PidfdFlags::empty());
        loop {
            let _ = poll(&mut exit.iter().map(|exit| PollFd::new(exit, PollFlags::IN)).collect::<Vec<_>>(), Some(&TICK));
            let status = child.try_wait().context("wait for the mount's process")?;
            while let Ok(descriptors) = Descriptors::receive(socket) {
                self.kept = descriptors;
                let find = || mounted_on(self.dir).ok()?.map(|mounted| (mounted.device, lingering::unique_name(mounted.device)));
                self.number = self.number.take().or_else(find);
            }
            if let Some(status) = status {
                return Ok(status);
            }
            killed_at = is_killed(child.id()).then(|| killed_at.unwrap_or_else(Instant::now));
            if killed_at.is_some_and(|at| at.elapsed() >= EXIT_WAIT_MAX) {
                // An execve(2) in progress looks the same, and must not go on beside the successor.
                let _ = child.kill();
                std::thread::spawn(move || child.wait());
                return Ok(ExitStatus::from_raw(Signal::KILL.as_raw()));
            }
            if self.stop.take_if(|stop| stop.wanted()).is_some() {
                // The child may have got the signal too, and a second one would end it before it has delivered its changes.
                match &self.number {
                    Some((number, name)) => process::detach_own(self.dir, *number, name.as_deref()),
                    None => _ = kill_process(pid, Signal::TERM),
                }
            }
        }
    }
}
