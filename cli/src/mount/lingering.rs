//! Processes that are still writing after their mount is gone.
//!
//! umount(2) of a FUSE file system does not wait for the process that serves it, which may still have changes to deliver or branches to
//! close. So each such process holds a lock on a [`Record`] until it has finished, and the next mount and the umount helper wait for that
//! lock.
//!
//! Whether a process's file system still exists is read from sysfs. The process is never asked: it may be frozen, and its mount may be in
//! another namespace.

use anyhow::{Context, Result, bail, ensure};
use brickraft_fs::project::below;
use brickraft_fs::volume::{Volume, VolumeClient};
use rustix::fs::{major, minor};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{Seek, SeekFrom, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Has an entry `MAJOR:MINOR` for each FUSE file system. Device numbers are reused; the inode numbers of these entries are not.
const DEVICES: &str = "/sys/class/bdi";
/// How long a process may take to finish.
const WAIT_MAX: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(2);
/// Begins the line of a record that says why acknowledged changes were lost.
const FAILED: &str = "failed ";
const DIRECTORY: &str = "directory ";

/// What a process may be writing to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Resource {
    /// Local branches of a union.
    Branches,
    /// The volume with this id.
    Volume(String),
    /// Only this directory of that volume.
    Directory(String),
}

impl Resource {
    fn line(&self) -> String {
        match self {
            Self::Branches => "branches\n".into(),
            Self::Volume(id) => format!("volume {id}\n"),
            Self::Directory(path) => format!("{DIRECTORY}{path}\n"),
        }
    }
}

/// Where this user's records are.
fn directory() -> Option<PathBuf> {
    // The root of a rootless container tool cannot write to /run.
    let is_rootless = || brickraft_fs::union::branch::in_user_namespace() && fs::metadata("/run").is_ok_and(|run| run.uid() != 0);
    let run = if rustix::process::geteuid().is_root() && !is_rootless() { "/run".into() } else { std::env::var_os("XDG_RUNTIME_DIR")? };
    Some(Path::new(&run).join("brickraft/serving"))
}

fn device_name(device: u64) -> String {
    format!("{}:{}", major(device), minor(device))
}

/// A name for the file system that has the number `device` now, and for no other.
fn record_name(device: &str) -> std::io::Result<String> {
    Ok(format!("{device}-{}", fs::symlink_metadata(Path::new(DEVICES).join(device))?.ino()))
}

/// The same from the number, if sysfs is available.
pub(super) fn unique_name(device: u64) -> Option<String> {
    record_name(&device_name(device)).ok()
}

/// The commands for which the process of a volume listens.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Socket {
    Remount,
    Stats,
}

/// Where the process of the file system `device` listens.
pub(crate) fn socket_path(socket: Socket, device: u64) -> Option<PathBuf> {
    let dir = match socket {
        Socket::Remount => "mounts",
        Socket::Stats => "stats",
    };
    Some(directory()?.with_file_name(dir).join(unique_name(device)?))
}

/// Creates a socket of the file system `number`, and removes those that killed processes have left.
pub(crate) fn bind(socket: Socket, number: u64) -> Result<(UnixListener, PathBuf)> {
    let path = socket_path(socket, number).context("no runtime directory or no sysfs")?;
    let dir = path.parent().expect("it is in the runtime directory");
    for (dir, mode) in [(dir.parent().unwrap_or(dir), 0o755), (dir, 0o700)] {
        DirBuilder::new().recursive(true).mode(mode).create(dir).with_context(|| format!("create {}", dir.display()))?;
    }
    let is_stale = |entry: &fs::DirEntry| entry.path() == path || !is_mounted(&entry.file_name().to_string_lossy());
    fs::read_dir(dir)?.flatten().filter(is_stale).for_each(|entry| drop(fs::remove_file(entry.path())));
    Ok((UnixListener::bind(&path).with_context(|| format!("listen on {}", path.display()))?, path))
}

/// Whether the file system that a record or a socket is named after still exists.
pub(super) fn is_mounted(name: &str) -> bool {
    name.split_once('-').is_some_and(|(device, _)| record_name(device).is_ok_and(|mounted| mounted == name))
}

/// A locked file that lists what this process writes to.
#[derive(Debug)]
pub(crate) struct Record {
    file: File,
    path: PathBuf,
}

impl Record {
    /// Whether records can be kept here. If not, umount(2) has to do the waiting.
    pub(crate) fn is_possible() -> bool {
        let usable = |dir: PathBuf| {
            DirBuilder::new().recursive(true).mode(0o755).create(&dir).is_ok()
                && rustix::fs::access(&dir, rustix::fs::Access::WRITE_OK).is_ok()
        };
        fs::read_dir(DEVICES).is_ok_and(|mut devices| devices.next().is_some()) && directory().is_some_and(usable)
    }

    /// Records that this process serves the file system `device`. A failure is logged.
    pub(crate) fn new(device: u64, resources: &[Resource]) -> Option<Self> {
        let create = || -> Result<Self> {
            let path = directory().context("no runtime directory")?.join(record_name(&device_name(device))?);
            let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path)?;
            file.try_lock()?;
            let record = Self { file, path };
            record.list(resources)?;
            Ok(record)
        };
        if !Self::is_possible() {
            return None;
        }
        create().inspect_err(|e| tracing::warn!("the next mount will not wait for this one to finish: {e:#}")).ok()
    }

    /// Replaces the list of what this process writes to.
    pub(crate) fn list(&self, resources: &[Resource]) -> std::io::Result<()> {
        let text: String = resources.iter().map(Resource::line).collect();
        self.file.write_all_at(text.as_bytes(), 0)?;
        self.file.set_len(text.len() as u64)
    }

    /// Leaves a closed client's unreported write error for the umount helper.
    pub(crate) fn report_errors(&self, client: &VolumeClient) {
        if let Some(Err(e)) = client.write_errors().map(|errors| errors.at_unmount()) {
            let _ = (&self.file).seek(SeekFrom::End(0)).and_then(|_| writeln!(&self.file, "{FAILED}{e}"));
        }
    }

    /// Tells those who wait that this process has finished.
    pub(crate) fn finish(&self) {
        let _ = fs::remove_file(&self.path);
        let _ = self.file.unlock();
    }
}

impl AsRawFd for Record {
    fn as_raw_fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

/// Waits for the processes of earlier mounts that are still writing to `resource`.
///
/// # Errors
/// One of them does not finish in time.
pub(crate) fn wait_for(resource: &Resource) -> Result<()> {
    wait(|_, listed| listed.contains(&resource.line()))
}

/// The same for a directory of a volume. Mounts of unrelated directories do not matter.
pub(super) fn wait_for_directory(volume_id: String, path: &str) -> Result<()> {
    let (volume, overlaps) = (Resource::Volume(volume_id).line(), |other: &str| below(path, other).or(below(other, path)).is_some());
    wait(|_, listed| listed.contains(&volume) && listed.lines().find_map(|line| line.strip_prefix(DIRECTORY)).is_none_or(overlaps))
}

/// Opens the record of the mounted file system `device`, which its process removes at its end.
pub(super) fn open_record(device: u64) -> Option<File> {
    File::open(directory()?.join(unique_name(device)?)).ok()
}

/// Waits for the process of the file system `device`, unless that is still mounted somewhere. `record` was opened before the unmount.
///
/// # Errors
/// It does not finish in time, or has lost changes.
pub(super) fn wait_for_device(device: u64, record: Option<File>) -> Result<()> {
    wait(|name, _| name == device_name(device))?;
    let text = record.and_then(|record| std::io::read_to_string(record).ok()).unwrap_or_default();
    if let Some(why) = text.lines().find_map(|line| line.strip_prefix(FAILED)) {
        bail!("unmounted, but some changes were not written ({why}): the mount's log lists them");
    }
    Ok(())
}

/// `matters` gets a record's device and its text.
fn wait(matters: impl Fn(&str, &str) -> bool) -> Result<()> {
    let Some(dir) = directory().filter(|_| Record::is_possible()) else { return Ok(()) };
    let until = Instant::now() + WAIT_MAX;
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let (name, path) = (entry.file_name().to_string_lossy().into_owned(), entry.path());
        let Some((device, _)) = name.split_once('-') else { continue };
        if is_mounted(&name) {
            continue;
        }
        let Ok(file) = File::open(&path) else { continue };
        let is_busy = || matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
        if is_busy() && !matters(device, &std::io::read_to_string(&file).unwrap_or_default()) {
            continue;
        }
        while is_busy() {
            ensure!(
                Instant::now() < until,
                "the process of an earlier mount is still writing after {} s: let it finish, or kill it and lose its changes (`fuser {}` names it)",
                WAIT_MAX.as_secs(),
                path.display()
            );
            std::thread::sleep(POLL);
        }
        // A killed process leaves its record behind.
        let _ = fs::remove_file(path);
    }
    Ok(())
}
