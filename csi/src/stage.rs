//! A staged volume: its mount, and a directory of state that lets a later driver mount it again.

use crate::credentials::Credentials;
use crate::host::{self, Host};
use crate::id::{VolumeId, digest};
use crate::{Context, ignore_missing};
use brickraft_fs::fuse::{self, Mount, MountFlags, Mounted, detach, set_point_flags};
use brickraft_management::writer::IN_USE;
use rustix::fs::{major, minor};
use rustix::io::Errno;
use rustix::mount::mount_bind;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use tonic::{Code, Result, Status};

/// The file with the request's mount options.
pub(crate) const OPTIONS: &str = "options";
/// The file with the mount's credential, if it has one.
pub(crate) const CREDENTIAL: &str = "credential";
/// Exists if that credential is the driver's own.
pub(crate) const FOLLOWS_DRIVER: &str = "follows-driver";
/// The file with the node's name, if only one node may write.
pub(crate) const SINGLE_WRITER: &str = "single-writer";
/// The file with the target path of the last pod that asked for the volume exclusively.
pub(crate) const WRITER: &str = "writer";
/// The file with the sysfs entry of the last unmounted file system, and that entry's inode number.
const UNMOUNTED: &str = "unmounted";
/// The directory on which a bind mount is prepared.
const SCRATCH: &str = "scratch";

/// The directory with the state of a staging path.
pub(crate) struct Files(PathBuf);

impl Files {
    pub(crate) fn read(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.0.join(name)).ok()
    }

    /// Replaces or removes a file atomically. No sync is needed: mounts do not outlive the machine either.
    pub(crate) fn write(&self, name: &str, text: Option<&str>) -> io::Result<()> {
        let (new, path) = (self.0.join(format!("{name}.new")), self.0.join(name));
        let replace = |text: &str| {
            File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?.write_all(text.as_bytes())?;
            fs::rename(&new, &path)
        };
        text.map_or_else(|| [&new, &path].into_iter().try_for_each(|file| ignore_missing(fs::remove_file(file))), replace)
            .context(format_args!("update {}", path.display()))
    }
}

/// The locked state of a staging path.
pub(crate) struct Stage {
    pub(crate) point: PathBuf,
    pub(crate) files: Files,
    /// `brickraft mount` shares this lock. If the driver is killed and that command lives on, the next driver does not mount twice.
    lock: File,
}

/// The directory with the state of the staging path `point`.
pub(crate) fn state_of(state_dir: &Path, point: &Path) -> PathBuf {
    state_dir.join("staged").join(digest(point.as_os_str().as_bytes()))
}

/// The state of all staging paths.
pub(crate) fn all(state_dir: &Path) -> impl Iterator<Item = Files> {
    fs::read_dir(state_dir.join("staged")).into_iter().flatten().flatten().map(|entry| Files(entry.path()))
}

/// The mounts on staging paths.
pub(crate) fn mounts(state_dir: &Path) -> io::Result<Vec<Mounted>> {
    Ok(fuse::mounts()?.into_iter().filter(|mount| mount.kind == Mount::TYPE && state_of(state_dir, &mount.point).exists()).collect())
}

impl Stage {
    /// Fails with ABORTED while somebody else works on `point`.
    pub(crate) fn lock(state_dir: &Path, point: PathBuf) -> Result<Self> {
        let dir = state_of(state_dir, &point);
        let opened = DirBuilder::new().recursive(true).mode(0o700).create(&dir).and_then(|()| File::open(&dir));
        let lock = opened.context(format_args!("open {}", dir.display()))?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => return Err(Status::aborted(format!("{} is being mounted; retry later", point.display()))),
            locked => locked.context(format_args!("lock {}", dir.display()))?,
        }
        let stage = Self { point, files: Files(dir), lock };
        stage.remove_scratch()?;
        Ok(stage)
    }

    /// Mounts with the saved options and credential. Fails with INVALID_ARGUMENT for bad options, with FAILED_PRECONDITION if
    /// another node is the single writer, and otherwise with UNAVAILABLE.
    pub(crate) fn mount(&self, host: &Host, id: &VolumeId<'_>) -> Result<()> {
        let options = self.files.read(OPTIONS).ok_or_else(|| Status::failed_precondition(format!("{} is not staged", id.text)))?;
        let writer = self.files.read(SINGLE_WRITER).map(|node| format!("single-writer={node},")).unwrap_or_default();
        let options = format!("nosuid,nodev,idmap,{writer}{options}");
        match self.mount_with(host, id, &format!("supervise,{options}")) {
            Err(e) if e.message().contains(Mount::CANNOT_SUPERVISE) => {
                tracing::info!("mounting {} without a supervisor: {}", id.text, Mount::CANNOT_SUPERVISE);
                self.mount_with(host, id, &options)
            }
            mounted => mounted,
        }
    }

    fn mount_with(&self, host: &Host, id: &VolumeId<'_>, options: &str) -> Result<()> {
        let mut command = host.command();
        command.args(["mount", &id.source()]).arg(&self.point).args(["-o", options]);
        let credential = self.files.0.join(CREDENTIAL);
        if credential.exists() {
            command.args(["-o", &format!("credential={}", credential.display())]);
        }
        let Err(why) = host::run(command.stdin(self.lock.try_clone()?))? else { return Ok(()) };
        host::run(command.arg("--fake"))?.map_err(Status::invalid_argument)?;
        let code = if why.contains(IN_USE) { Code::FailedPrecondition } else { Code::Unavailable };
        Err(Status::new(code, format!("mount {}: {why}", id.text)))
    }

    /// Whether the mount's process and its supervisor are both gone.
    pub(crate) fn is_dead(&self, host: &Host) -> bool {
        host.process_of(&self.point).is_none() && matches!(rustix::fs::statfs(&self.point), Err(Errno::NOTCONN | Errno::CONNABORTED))
    }

    /// Remembers the file system that is about to be unmounted. Device numbers are reused; the inode numbers of their sysfs entries are not.
    pub(crate) fn note_unmount(&self, device: u64) -> io::Result<()> {
        let entry = format!("/sys/class/bdi/{}:{}", major(device), minor(device));
        self.files.write(UNMOUNTED, fs::symlink_metadata(&entry).ok().map(|found| format!("{entry} {}", found.ino())).as_deref())
    }

    /// Whether that file system is gone from all mount namespaces, but its process still has changes to write.
    pub(crate) fn is_writing(&self, host: &Host) -> bool {
        let is_gone = |(entry, ino): (&str, &str)| !fs::symlink_metadata(entry).is_ok_and(|found| found.ino().to_string() == ino);
        self.files.read(UNMOUNTED).is_some_and(|saved| saved.split_once(' ').is_some_and(is_gone)) && host.process_of(&self.point).is_some()
    }

    /// Bind-mounts the volume on `target`. Changes of flags do not propagate to the host's mount namespace, so they are set on a scratch
    /// mount first, from which the target inherits them. That also leaves no moment in which a read-only target is writable.
    pub(crate) fn bind(&self, target: &Path, flags: MountFlags) -> io::Result<()> {
        let scratch = self.files.0.join(SCRATCH);
        let bound = fs::create_dir(&scratch).and_then(|()| {
            mount_bind(&self.point, &scratch)?;
            set_point_flags(&scratch, flags)?;
            Ok(mount_bind(&scratch, target)?)
        });
        self.remove_scratch()?;
        bound.context(format_args!("bind-mount on {}", target.display()))
    }

    fn remove_scratch(&self) -> io::Result<()> {
        let scratch = self.files.0.join(SCRATCH);
        // Usually nothing is mounted there. If something stays, the removal fails.
        let _ = detach(&scratch);
        ignore_missing(fs::remove_dir(&scratch)).context(format_args!("remove {}", scratch.display()))
    }

    /// Removes the saved state.
    pub(crate) fn clear(&self, credentials: &Credentials) -> io::Result<()> {
        credentials.remove(&self.files)?;
        [OPTIONS, SINGLE_WRITER, WRITER, UNMOUNTED].iter().try_for_each(|name| self.files.write(name, None))
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        // This succeeds only if no state is saved.
        let _ = fs::remove_dir(&self.files.0);
        // Closing is not enough while a child of another thread has the descriptor.
        let _ = self.lock.unlock();
    }
}
