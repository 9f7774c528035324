//! Asks a mount that may be hung, from a child process.
//!
//! No signal ends the wait for a request that a mount's process has taken, and over io_uring a stopped process takes them too. A thread
//! that waits so keeps its whole process from exiting. A child can be left behind.

use crate::mount::is_dead;
use crate::union::told_branches;
use anyhow::{Context, Result, ensure};
use brickraft_fs::fuse::{Mount, Mounted, UnionMount, is_disconnected, mounts};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;

/// The name under which the program runs as the child.
pub(crate) const PROGRAM: &str = "brickraft-probe";
/// How long the child may take to start. This is not charged to the mount.
const START_WAIT_MAX: Duration = Duration::from_secs(10);
/// How long a killed child is waited for. While it exists, the mount is busy.
const EXIT_WAIT_MAX: Duration = Duration::from_millis(500);
/// How long a command waits for a mount that it cannot do without.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(10);
/// As in the kernel.
const SYMLINKS_MAX: u32 = 40;

/// What the child asks after the mount's process has responded.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Question {
    Nothing,
    /// Whether a volume's servers answer.
    Servers,
    /// A union's branches.
    Branches,
}

/// How far the child has got. It prints each stage as a line of JSON.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// The mount's process has not responded.
    Started,
    /// It has responded, or has exited.
    Responded,
    /// A union's `BRANCH=PERMISSION`s, or why the mount is unusable.
    Answered(Result<Vec<String>, String>),
}

pub(crate) fn is_ours(mounted: &Mounted) -> bool {
    [Mount::TYPE, UnionMount::TYPE].contains(&mounted.kind.as_str()) || mounted.kind.ends_with("/brickraft")
}

/// The mount points that have a child, so that `status --watch` leaves at most one behind for each.
fn probed() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    static PROBED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    PROBED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Asks the mount on `point`, and gives it `limit` for each stage.
pub(crate) fn ask(point: &Path, question: Question, limit: Duration) -> Result<Stage> {
    if probed().contains(point) {
        return Ok(Stage::Started);
    }
    let mut command = Command::new("/proc/self/exe");
    command.arg0(PROGRAM).arg(serde_json::to_string(&question)?).arg(point).current_dir("/");
    // A child that stays must not keep the pipes of our caller open.
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().context("start a probe")?;
    let (output, (sender, stages)) = (BufReader::new(child.stdout.take().expect("it is piped")), mpsc::channel::<Stage>());
    std::thread::spawn(move || output.lines().map_while(|line| serde_json::from_str(&line.ok()?).ok()).try_for_each(|s| sender.send(s)));
    let reached = std::iter::successors(stages.recv_timeout(START_WAIT_MAX).ok(), |_| stages.recv_timeout(limit).ok()).last();

    let _ = child.kill();
    let (point, (reaped, exit)) = (point.to_owned(), mpsc::channel());
    if !matches!(reached, Some(Stage::Answered(_))) {
        probed().insert(point.clone());
    }
    std::thread::spawn(move || {
        let _ = child.wait();
        probed().remove(&point);
        reaped.send(())
    });
    let _ = exit.recv_timeout(EXIT_WAIT_MAX);
    reached.context("the probe did not start")
}

/// The child's main function.
pub(crate) fn run(args: &[OsString]) -> ExitCode {
    let [_, question, point] = args else { return ExitCode::FAILURE };
    let Ok(question) = serde_json::from_slice(question.as_encoded_bytes()) else { return ExitCode::FAILURE };
    let (point, report) = (Path::new(point), |stage: Stage| println!("{}", serde_json::json!(stage)));
    report(Stage::Started);
    let has_exited = is_disconnected(point);
    report(Stage::Responded);
    report(Stage::Answered(match question {
        Question::Nothing => Ok(Vec::new()),
        Question::Servers if has_exited => Err(format!("its process has exited: umount {}", point.display())),
        // The kernel never caches free space.
        Question::Servers => match rustix::fs::statvfs(point) {
            Ok(_) => Ok(Vec::new()),
            Err(e) if is_dead(Some(e.raw_os_error())) => Err("its volume is stopped, deleted or unreachable".into()),
            Err(e) => Err(e.to_string()),
        },
        Question::Branches => match told_branches(point) {
            Ok(branches) => Ok(branches.into_iter().flatten().map(|(branch, permission)| format!("{branch}={permission}")).collect()),
            Err(e) => Err(format!("{e:#}")),
        },
    }));
    ExitCode::SUCCESS
}

/// Fails if `path` leads into a volume or union whose process hangs. One that responds bounds its own waits.
///
/// # Errors
/// Only that. Other errors are left to the call that uses the path.
pub fn ensure_responsive(path: &Path) -> Result<()> {
    match resolve(&mounts().unwrap_or_default(), path, |_| false, &mut 0) {
        Err(e) if !e.is::<io::Error>() => Err(e),
        _ => Ok(()),
    }
}

/// The topmost mount that a resolved path is in.
pub(crate) fn containing<'a>(mounts: &'a [Mounted], path: &Path) -> Option<&'a Mounted> {
    mounts.iter().filter(|mounted| path.starts_with(&mounted.point)).max_by_key(|mounted| mounted.point.as_os_str().len())
}

/// As [`Path::canonicalize`], but probes our mounts before it enters them. Names inside an opaque mount are taken as they are.
pub(crate) fn resolve(mounts: &[Mounted], path: &Path, is_opaque: fn(&Mounted) -> bool, symlinks: &mut u32) -> Result<PathBuf> {
    let mut real = PathBuf::new();
    for component in std::path::absolute(path)?.components() {
        match component {
            Component::ParentDir => _ = real.pop(),
            name => real.push(name),
        }
        match containing(mounts, &real) {
            Some(mounted) if is_opaque(mounted) => {}
            Some(mounted) if mounted.point == real => ensure!(
                !is_ours(mounted) || !matches!(ask(&real, Question::Nothing, RESPONSE_WAIT_MAX), Ok(Stage::Started)),
                "the process of the mount on {} does not answer: is it stopped?",
                real.display()
            ),
            _ if real.symlink_metadata()?.is_symlink() => {
                *symlinks += 1;
                ensure!(*symlinks <= SYMLINKS_MAX, io::Error::from(rustix::io::Errno::LOOP));
                real = resolve(mounts, &real.with_file_name(real.read_link()?), is_opaque, symlinks)?;
            }
            _ => {}
        }
    }
    Ok(real)
}
