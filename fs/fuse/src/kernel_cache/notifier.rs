//! The ways to change the kernel's caches from outside a reply.

use crate::attach::mounts;
use crate::device::{invalidate_attributes, write_back};
use crate::filesystem::Res;
use crate::pause::Pause;
use crate::wire::Out;
use brickraft_engine::io::uring::bare;
use brickraft_vocabulary::fop::Errno;
use brickraft_vocabulary::roam;
use fuser::INodeNo;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, fstat, openat2};
use std::collections::HashSet;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};
use std::time::Instant;

/// `FUSE_NOTIFY_STORE`.
const STORE: u32 = 4;
/// Jobs that may run at once.
const JOBS_MAX: usize = 16;

/// Sends notifications. Whatever can wait for a request of this mount runs as a *job*, on a thread of its own.
pub(crate) struct Notifier {
    /// The device, and the file system's `st_dev`.
    connection: OnceLock<(Arc<OwnedFd>, u64)>,
    pause: Arc<Pause>,
    /// The nodes that have a job.
    jobs: Mutex<HashSet<INodeNo>>,
    finished: Condvar,
}

impl Notifier {
    pub(super) fn new(pause: &Arc<Pause>) -> Self {
        Self { connection: OnceLock::new(), pause: Arc::clone(pause), jobs: Mutex::default(), finished: Condvar::new() }
    }

    pub(super) fn connect(&self, device: &Arc<OwnedFd>, number: u64) {
        self.connection.get_or_init(|| (Arc::clone(device), number));
    }

    pub(crate) fn device(&self) -> Res<&Arc<OwnedFd>> {
        self.connection.get().map(|(device, _)| device).ok_or(Errno::EIO)
    }

    fn jobs(&self) -> MutexGuard<'_, HashSet<INodeNo>> {
        self.jobs.lock().expect("no panic holds it")
    }

    pub(super) fn is_paused(&self) -> bool {
        self.pause.is_on()
    }

    /// Whether no job runs. One that waits for a parked request would block execve(2) for ever, so none starts during a pause.
    pub(crate) fn is_idle(&self) -> bool {
        self.jobs().is_empty()
    }

    pub(super) fn has_job(&self, ino: INodeNo) -> bool {
        self.jobs().contains(&ino)
    }

    /// Starts a job for a node. Returns false if that is not possible now.
    pub(super) fn start(self: &Arc<Self>, ino: INodeNo, job: impl FnOnce(&Self) + Send + 'static) -> bool {
        let (mut jobs, notifier) = (self.jobs(), Arc::clone(self));
        let run = move || {
            job(&notifier);
            notifier.jobs().remove(&ino);
            notifier.finished.notify_all();
        };
        !self.is_paused() && jobs.len() < JOBS_MAX && !jobs.contains(&ino) && roam::spawn("notify", run).is_ok() && jobs.insert(ino)
    }

    /// Waits until the node has no job, or until `deadline`.
    pub(super) fn wait(&self, ino: INodeNo, deadline: Instant) {
        drop(self.finished.wait_timeout_while(self.jobs(), deadline.saturating_duration_since(Instant::now()), |jobs| jobs.contains(&ino)));
    }

    /// Drops attributes and ACLs, without blocking. `ENOENT`: the kernel does not have the inode.
    pub(crate) fn expire_attributes(&self, ino: INodeNo) -> Res<()> {
        invalidate_attributes(self.device()?, ino)
    }

    /// For jobs: drops a file's pages from `start` on. Storing its `last` byte, at that offset, raises its size without a path. The
    /// kernel lowers a size by itself, after a short read.
    pub(super) fn drop_pages(&self, ino: INodeNo, start: u64, last: Option<(u64, u8)>) -> Res<()> {
        let device = self.device()?;
        write_back(device, ino, start, None)?;
        let Some((offset, byte)) = last else { return Ok(()) };
        let mut message = [0; 41];
        Out::new(&mut message).u32(41).u32(STORE).u64(0).u64(ino.0).u64(offset).u32(1).u32(0).bytes(&[byte]);
        rustix::io::write(device, &message)?;
        // The old last page may have been read meanwhile, and padded with zeros.
        write_back(device, ino, start, None)
    }

    /// For jobs: has the kernel look up a path below the root of the mount.
    pub(super) fn walk(&self, path: &Path) -> io::Result<()> {
        self.with_path(path, |_| Ok(()))
    }

    /// For jobs: has the kernel revalidate the attributes of the file at such a path.
    pub(super) fn stat(&self, path: &Path) -> io::Result<()> {
        self.with_path(path, |file| Ok(fstat(file).map(drop)?))
    }

    fn with_path(&self, path: &Path, action: fn(OwnedFd) -> io::Result<()>) -> io::Result<()> {
        let number = self.connection.get().map(|(_, number)| *number);
        let mount = mounts()?.into_iter().find(|mount| Some(mount.device) == number).ok_or(io::ErrorKind::NotFound)?;
        let (path, flags) = (mount.point.join(path), OFlags::PATH | OFlags::CLOEXEC);
        bare::carry_out(|| action(openat2(CWD, &path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?))
    }
}
