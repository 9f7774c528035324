//! The ways to change the kernel's caches from outside a reply.

use crate::attach::mounts;
use crate::device::{invalidate_attributes, write_back};
use crate::filesystem::Res;
use crate::pause::Pause;
use brickraft_engine::io::uring::bare;
use brickraft_vocabulary::fop::Errno;
use brickraft_vocabulary::roam;
use fuser::INodeNo;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, ResolveFlags, Statx, StatxFlags, makedev, open, openat2, statx};
use std::collections::HashSet;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

/// Jobs that may run at once.
const JOBS_MAX: usize = 16;
/// How long a job is awaited. A path walk can wait for a lock that the waiting request's process holds.
const JOB_WAIT_MAX: Duration = Duration::from_secs(2);
/// The descriptors of a process that are searched for a file.
const DESCRIPTORS_MAX: usize = 1024;
/// How often a stat is repeated whose reply the kernel has discarded.
const STATS_MAX: usize = 64;

/// The ways to reach an open file.
#[derive(Clone)]
pub(super) struct StatTarget {
    /// Its `st_ino`.
    pub(super) number: u64,
    /// Threads that probably have it open. Their descriptors also lead to a file that was renamed or removed.
    pub(super) threads: [u32; 2],
    /// Its last known path below the root of the mount.
    pub(super) path: Option<PathBuf>,
}

fn stat(file: &OwnedFd, how: AtFlags) -> rustix::io::Result<Statx> {
    statx(file, "", AtFlags::EMPTY_PATH | how, StatxFlags::BASIC_STATS)
}

/// Opens the descriptors of a thread whose file has this `st_ino`.
fn descriptors(thread: u32, number: u64) -> impl Iterator<Item = OwnedFd> {
    let (entries, line) =
        (std::fs::read_dir(format!("/proc/{thread}/fdinfo")).into_iter().flatten().flatten(), format!("\nino:\t{number}\n"));
    entries
        .take(DESCRIPTORS_MAX)
        .filter(move |entry| std::fs::read_to_string(entry.path()).is_ok_and(|info| info.contains(&line)))
        .filter_map(move |entry| {
            open(format!("/proc/{thread}/fd/{}", entry.file_name().display()), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()
        })
}

/// Sends notifications. Whatever can wait for a request of this mount runs as a *job*, on a thread of its own.
pub(crate) struct Notifier {
    /// The device, and the file system's `st_dev`.
    connection: OnceLock<(Arc<OwnedFd>, u64)>,
    pause: Arc<Pause>,
    /// The nodes that have a job.
    jobs: Mutex<HashSet<INodeNo>>,
    finished: Condvar,
    /// The number of threads that drop pages.
    workers: AtomicUsize,
    is_suspended: AtomicBool,
}

impl Notifier {
    pub(super) fn new(pause: &Arc<Pause>) -> Self {
        let (workers, is_suspended) = Default::default();
        Self {
            connection: OnceLock::new(),
            pause: Arc::clone(pause),
            jobs: Mutex::default(),
            finished: Condvar::new(),
            workers,
            is_suspended,
        }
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

    pub(super) fn is_suspended(&self) -> bool {
        self.is_suspended.load(SeqCst)
    }

    /// Starts no more jobs and workers, and lets the running ones finish. One that waits for a parked request would block execve(2) for ever.
    pub(crate) fn suspend(&self) {
        let jobs = self.jobs();
        self.is_suspended.store(true, SeqCst);
        drop(self.finished.wait_timeout_while(jobs, JOB_WAIT_MAX, |jobs| !jobs.is_empty() || self.workers() > 0));
    }

    pub(crate) fn resume(&self) {
        self.is_suspended.store(false, SeqCst);
    }

    /// Whether no job and no worker runs.
    pub(crate) fn is_idle(&self) -> bool {
        self.jobs().is_empty() && self.workers() == 0
    }

    pub(super) fn workers(&self) -> usize {
        self.workers.load(SeqCst)
    }

    /// Starts a thread that drops pages or asks for a size. Returns false if that is not possible now.
    pub(super) fn start_worker(self: &Arc<Self>, work: impl FnOnce(&Self) + Send + 'static) -> bool {
        let (_jobs, notifier) = (self.jobs(), Arc::clone(self));
        let run = move || {
            work(&notifier);
            let _jobs = notifier.jobs();
            notifier.workers.fetch_sub(1, SeqCst);
            notifier.finished.notify_all();
        };
        let is_started = !self.is_suspended() && roam::spawn("drop-pages", run).is_ok();
        self.workers.fetch_add(is_started.into(), SeqCst);
        is_started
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
        !self.is_suspended() && jobs.len() < JOBS_MAX && !jobs.contains(&ino) && roam::spawn("notify", run).is_ok() && jobs.insert(ino)
    }

    /// Waits until the node has no job, or until `deadline`.
    pub(super) fn wait(&self, ino: INodeNo, deadline: Instant) {
        drop(self.finished.wait_timeout_while(self.jobs(), deadline.saturating_duration_since(Instant::now()), |jobs| jobs.contains(&ino)));
    }

    /// Drops attributes and ACLs, without blocking. `ENOENT`: the kernel does not have the inode.
    pub(crate) fn expire_attributes(&self, ino: INodeNo) -> Res<()> {
        invalidate_attributes(self.device()?, ino)
    }

    /// For workers: writes back and drops the pages that overlap `range`.
    pub(super) fn drop_pages(&self, ino: INodeNo, range: Range<u64>) -> Res<()> {
        write_back(self.device()?, ino, range.start, i64::try_from(range.end).is_ok().then_some(range.end))
    }

    /// For workers: raises a file's size to the end of `growth`, and drops the pages from its start on. Some kernels zero the rest of
    /// the old last page when a write extends the file.
    pub(super) fn grow(&self, ino: INodeNo, growth: Range<u64>) -> Res<()> {
        super::raise_size::raise_size(self.device()?, ino, growth.end)?;
        if growth.is_empty() { Ok(()) } else { self.drop_pages(ino, growth) }
    }

    /// For jobs: has the kernel look up a path below the root of the mount.
    pub(super) fn walk(&self, path: &Path) -> io::Result<()> {
        bare::carry_out(|| self.open_path(path).map(drop))
    }

    /// Has the kernel fetch a file's attributes, in a job. Returns whether it has applied them.
    pub(super) fn stat(self: &Arc<Self>, ino: INodeNo, target: StatTarget) -> bool {
        let (deadline, target, (tell, told)) = (Instant::now() + JOB_WAIT_MAX, Arc::new(target), std::sync::mpsc::channel());
        let job = move |kernel: &Self| _ = tell.send(bare::carry_out(|| kernel.stat_until_applied(&target)).unwrap_or(false));
        while !self.start(ino, job.clone()) {
            if self.is_suspended() || Instant::now() > deadline {
                return false;
            }
            drop(self.finished.wait_timeout(self.jobs(), Duration::from_millis(1)));
        }
        self.wait(ino, deadline);
        told.try_recv().unwrap_or(false)
    }

    /// Starts the same, unless the node has a job, and gives it a moment.
    pub(super) fn start_stat(self: &Arc<Self>, ino: INodeNo, target: StatTarget) {
        self.start(ino, move |kernel| drop(bare::carry_out(|| kernel.stat_until_applied(&target))));
        self.wait(ino, Instant::now() + Duration::from_millis(1));
    }

    /// The size that the kernel has for a file, if the file can be reached.
    pub(super) fn size(self: &Arc<Self>, target: StatTarget) -> Option<u64> {
        let (tell, told) = std::sync::mpsc::channel();
        self.start_worker(move |kernel| {
            let _ = tell.send(bare::carry_out(|| Ok(stat(&kernel.find(&target)?, AtFlags::STATX_DONT_SYNC)?.stx_size)));
        });
        told.recv_timeout(JOB_WAIT_MAX).ok()?.ok()
    }

    fn find(&self, target: &StatTarget) -> io::Result<OwnedFd> {
        let is_target = |file: &OwnedFd| {
            stat(file, AtFlags::STATX_DONT_SYNC).is_ok_and(|found| {
                (Some(makedev(found.stx_dev_major, found.stx_dev_minor)), found.stx_ino) == (self.number(), target.number)
            })
        };
        let by_descriptor = target.threads.into_iter().flat_map(|thread| descriptors(thread, target.number));
        let by_path = target.path.iter().filter_map(|path| self.open_path(path).ok());
        Ok(by_descriptor.chain(by_path).find(is_target).ok_or(io::ErrorKind::NotFound)?)
    }

    fn stat_until_applied(&self, target: &StatTarget) -> io::Result<bool> {
        let file = self.find(target)?;
        for _ in 0..STATS_MAX {
            let (told, kept) = (stat(&file, AtFlags::STATX_FORCE_SYNC)?, stat(&file, AtFlags::STATX_DONT_SYNC)?);
            if kept.stx_size <= told.stx_size && (kept.stx_mode, kept.stx_uid, kept.stx_gid) == (told.stx_mode, told.stx_uid, told.stx_gid)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn number(&self) -> Option<u64> {
        self.connection.get().map(|(_, number)| *number)
    }

    fn open_path(&self, path: &Path) -> io::Result<OwnedFd> {
        let mount = mounts()?.into_iter().find(|mount| Some(mount.device) == self.number()).ok_or(io::ErrorKind::NotFound)?;
        Ok(openat2(CWD, mount.point.join(path), OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_SYMLINKS)?)
    }
}
