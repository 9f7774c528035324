//! `brickraft remount`: asks the process of a mount to execute this program, and sends the filler requests that its pause needs.

use super::handover::{Message, receive, send};
use super::lingering::{Socket, socket_path};
use super::{dead, is_dead, mounted_on};
use crate::print::Printer;
use anyhow::{Context, Result, bail, ensure};
use brickraft_fs::fuse::{FILLER_XATTR, Fillers, Mount, Mounted, identity, mounts};
use clap::Args;
use rustix::thread::{CpuSet, sched_setaffinity};
use serde::Serialize;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

/// How long a process that has just started may take to listen.
pub(crate) const LISTEN_WAIT_MAX: Duration = Duration::from_secs(2);
/// How long the mount's process may take to answer. Its own limits are shorter.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(60);
/// Between two attempts to connect.
pub(crate) const RETRY: Duration = Duration::from_millis(20);
/// A filler that was answered tries again after this, for the next attempt to pause.
const REFILL: Duration = Duration::from_millis(300);
const FILLER_STACK_BYTES: usize = 64 << 10;
const UNSUPPORTED: &str = "its process does not support a handover (it is older than 0.3.0, belongs to `brickraft dev` or to another user, or sees a \
    different /run): unmount it and mount it again";

#[derive(Debug, Args)]
pub(crate) struct RemountArgs {
    /// The directory that a volume is mounted on
    #[arg(required_unless_present = "all")]
    dir: Option<PathBuf>,
    /// Hand over all mounted volumes that support it
    #[arg(long, conflicts_with = "dir")]
    all: bool,
}

#[derive(Serialize)]
struct Remounted {
    remounted: PathBuf,
    /// Of the serving process.
    pid: u32,
    milliseconds: u64,
}

impl Remounted {
    fn line(&self) -> String {
        format!("{}: handed over in {} ms\n", self.remounted.display(), self.milliseconds)
    }
}

pub(crate) fn run(args: &RemountArgs, print: Printer) -> Result<()> {
    let Some(dir) = &args.dir else { return remount_all(print) };
    // Resolving the path may have to wait for the servers.
    let mounted = match mounted_on(dir)? {
        None => {
            crate::probe::ensure_responsive(dir)?;
            mounted_on(&dir.canonicalize().with_context(|| format!("mount point {}", dir.display()))?)?
        }
        found => found,
    };
    let mounted = mounted.with_context(|| format!("nothing is mounted on {}: name the mount point of a volume", dir.display()))?;
    ensure!(mounted.kind != "fuse.aufs", "{} is a union: handing over unions is not supported yet", dir.display());
    ensure!([Mount::TYPE, "fuse"].contains(&mounted.kind.as_str()), "{} is not a volume: its type is {}", dir.display(), mounted.kind);
    print.show(&remount(&mounted)?, Remounted::line);
    Ok(())
}

fn remount_all(print: Printer) -> Result<()> {
    let (mut seen, mut done, mut failures) = (BTreeSet::new(), Vec::new(), Vec::new());
    let is_visible = |mounted: &Mounted| identity(&mounted.point).is_ok_and(|(device, _)| device == mounted.device);
    for mounted in mounts()?.iter().filter(|mounted| mounted.kind == Mount::TYPE && is_visible(mounted) && seen.insert(mounted.device)) {
        match socket_path(Socket::Remount, mounted.device).filter(|path| path.exists()).map(|_| remount(mounted)) {
            Some(Ok(remounted)) => done.push(remounted),
            Some(Err(e)) => failures.push(format!("{e:#}")),
            None => eprintln!("{} is skipped: {UNSUPPORTED}", mounted.point.display()),
        }
    }
    ensure!(failures.is_empty(), "{}{}", done.iter().map(Remounted::line).collect::<String>(), failures.join("\n"));
    if print.json || !done.is_empty() {
        print.show(&done, |done| done.iter().map(Remounted::line).collect());
    }
    Ok(())
}

fn remount(mounted: &Mounted) -> Result<Remounted> {
    let (began, dir) = (Instant::now(), &mounted.point);
    let what = || format!("remount {}", dir.display());
    let answer = match request(mounted).with_context(what)? {
        (stream, Message::Fill(fillers)) => fill(dir, &fillers, stream).with_context(what)?,
        (_, answer) => answer,
    };
    match answer {
        Message::Done { pid } => Ok(Remounted { remounted: dir.clone(), pid, milliseconds: began.elapsed().as_millis() as u64 }),
        Message::Refused { reason } => bail!("{} keeps running its old program: {reason}", dir.display()),
        other => bail!("{}: unexpected answer {other:?}", what()),
    }
}

fn send_filler(dir: &Path) -> rustix::io::Result<usize> {
    rustix::fs::getxattr(dir, FILLER_XATTR, &mut [0_u8; 0])
}

/// Sends the request, and returns the first answer.
fn request(mounted: &Mounted) -> Result<(UnixStream, Message)> {
    let program = std::env::current_exe().context("find the path of this executable")?;
    // The process of a 0.3.0 mount does not check this, and would wait for itself.
    let is_on_mount = identity(&program).is_ok_and(|(device, _)| device == mounted.device);
    ensure!(!is_on_mount, "{} is on that mount: copy it to a local disk, and run it from there", program.display());
    let request = Message::Remount { program };
    let path = socket_path(Socket::Remount, mounted.device).context(UNSUPPORTED)?;
    for _ in 0..LISTEN_WAIT_MAX.as_millis() / RETRY.as_millis() {
        if let Ok(stream) = UnixStream::connect(&path) {
            stream.set_read_timeout(Some(ANSWER_WAIT_MAX))?;
            match send(&stream, &request).map(|()| receive(&stream)) {
                Ok(Ok(answer)) => return Ok((stream, answer)),
                Ok(Err(e)) if e.io_error_kind() == Some(ErrorKind::WouldBlock) => bail!("its process does not answer: is it stopped?"),
                // Another handover came first.
                _ => {}
            }
        }
        // This waits while the process is being replaced.
        if path.exists() && is_dead(send_filler(&mounted.point).err().map(|e| e.raw_os_error())) {
            return Err(dead(&mounted.point));
        }
        thread::sleep(RETRY);
    }
    bail!(UNSUPPORTED)
}

#[derive(Default)]
struct Latch(Mutex<bool>, Condvar);

impl Latch {
    fn set(&self) {
        *self.0.lock().expect("no panic holds it") = true;
        self.1.notify_all();
    }

    /// Whether it was set in time.
    fn wait(&self, timeout: Duration) -> bool {
        *self.1.wait_timeout_while(self.0.lock().expect("no panic holds it"), timeout, |is_set| !*is_set).expect("no panic holds it").0
    }
}

/// Keeps the fillers in flight until the next answer.
fn fill(dir: &Path, fillers: &Fillers, stream: UnixStream) -> Result<Message> {
    let is_over = &Latch::default();
    thread::scope(|scope| {
        let started = fillers.cpus.iter().try_for_each(|cpu| start_fillers(scope, dir, *cpu, fillers.each, is_over));
        let answer = started.and_then(|()| receive(&stream).context("its process ended or hung during the handover: see its log"));
        is_over.set();
        // This ends a pause that is not complete, and with it the fillers.
        drop(stream);
        answer
    })
}

fn start_fillers<'a>(scope: &'a Scope<'a, '_>, dir: &'a Path, cpu: Option<usize>, count: usize, is_over: &'a Latch) -> Result<()> {
    if let Some(cpu) = cpu {
        // The threads inherit it.
        let mut only = CpuSet::new();
        if cpu < CpuSet::MAX_CPU {
            only.set(cpu);
        }
        let advice = "run this command where it may use all CPUs, or mount with noio_uring";
        sched_setaffinity(None, &only).with_context(|| format!("the mount has a FUSE ring on CPU {cpu}: {advice}"))?;
    }
    let filler = move || {
        loop {
            let _ = send_filler(dir);
            if is_over.wait(REFILL) {
                break;
            }
        }
    };
    let spawn = |_| thread::Builder::new().stack_size(FILLER_STACK_BYTES).spawn_scoped(scope, filler).map(drop);
    (0..count).try_for_each(spawn).with_context(|| format!("start {count} threads: raise the limit on tasks, or mount with noio_uring"))
}
