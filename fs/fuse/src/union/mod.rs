//! A [`Union`] as a FUSE mount.
//!
//! **There are no open files here**, but with `passthrough` (`opens`).
//!
//! `cli/src/union` is the command and the process that serves. Branches on volumes use the volume client in the same process.
//!
//! | file | what |
//! |---|---|
//! | `fuse/device.rs`, `fuse/ring.rs`, `fuse/serve.rs` | the two transports and the dispatcher, shared with volumes |
//! | `operations.rs`, `edge.rs` | the union's operations, and their state |
//! | `opens.rs`, `running.rs` | open files, with `passthrough` |
//! | `cache.rs`, `lifetime.rs`, `notify.rs` | what the kernel remembers, for how long, and how it is made to forget |
//! | `relief.rs` | when descriptors run out |
//! | `cli/called.rs` | how mount(8) calls us, by which name and with which flags |
//! | `cli/union/words.rs`, `options.rs` | cut AUFS's option strings; give them meaning |
//! | `cli/union/control.rs` | the socket by which `mount -o remount,...` reaches the process that serves |
//! | `cli/union/complete.rs` | asks it by that socket to copy the rest of lazy copies, some hundred MiB at a time |
//! | `cli/union/writers.rs` | finds through /proc who may write to its files, before a branch is taken away |
//!
//! # Nothing is opened
//!
//! OPEN, OPENDIR and FLUSH are answered with ENOSYS. The kernel then never sends them again, nor RELEASE and RELEASEDIR,
//! and keeps pages and listings from one open to the next (`FOPEN_KEEP_CACHE` and `FOPEN_CACHE_DIR` are its defaults in
//! that mode). So warm work never reaches us. What follows from it, by the kernel's source:
//!
//! - O_TRUNC comes as SETATTR. (We do not ask for FUSE_ATOMIC_O_TRUNC, which would lose it.)
//! - O_APPEND and locks are the kernel's own, exec and mmap need no handle, and an unlinked file lives until its FORGET.
//! - CREATE is answered with ENOSYS too where all branches are local. The kernel sends MKNOD, and marks the file as
//!   created, so that a mode without write permission does not stop its creator. With a branch on a volume CREATE is
//!   served, since it tells O_EXCL apart; and with `passthrough`, where it spares an OPEN.
//!
//! Mode and umask come apart (FUSE_DONT_MASK), ACLs are checked by the kernel (FUSE_POSIX_ACL), set-id bits fall here
//! (FUSE_HANDLE_KILLPRIV_V2). Listings always carry attributes (READDIRPLUS) where all branches are local: left to itself
//! the kernel asks for them with the first 32 KiB of a directory only, and looks up each name of the rest.
//!
//! mount(2) is called here, not by fuser: the type is `fuse.aufs`, by which mount(8) finds `/sbin/mount.fuse.aufs` for a
//! remount, and no fusermount is needed. The process marks itself as one that writes for others (PR_SET_IO_FLUSHER), so
//! that memory reclaim in the midst of a request does not wait for pages of the mount that it serves.

mod cache;
mod edge;
mod lifetime;
mod losses;
mod notify;
mod opens;
mod operations;
mod owners;
mod relief;
mod running;

use super::attach::{self, MountFlags, What};
use super::farewell::Farewell;
use super::ring::{Plan, Ring, Transport};
use super::serve::Dispatcher;
use brickraft_engine::io::uring::bare;
use brickraft_union::{BranchChange, Udba, Union, UnionError, Watcher};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

pub use cache::{Caching, Invalidator};
pub use running::{identity, processes};

/// How a union is mounted.
#[derive(Clone, Debug)]
pub struct UnionMountOptions {
    /// What /proc/mounts shows as the source.
    pub source: String,
    /// Its type there.
    pub kind: String,
    /// Flags of the mount. It is read-only too for as long as no branch can be written to.
    pub flags: MountFlags,
    /// SELinux's options, `context=` and the like.
    pub labels: Vec<String>,
    /// How long the kernel may go without asking.
    pub caching: Caching,
    /// Threads that serve the kernel; each blocks while its request is under way.
    pub threads: usize,
    /// New files by MKNOD alone. `O_CREAT` without `O_EXCL` then fails with `EEXIST` when somebody else made the file
    /// since its absence was cached, so not for branches that others write to.
    pub create_by_mknod: bool,
    /// The kernel gathers writes. Not where somebody else writes to the branches.
    pub writeback: bool,
    /// Large files of local branches are opened in the kernel (`FUSE_PASSTHROUGH`): read and written without us, at the price of a request at
    /// each open and close of any file. Not with `writeback`.
    pub passthrough: bool,
    /// How requests come.
    pub transport: Transport,
}

impl Default for UnionMountOptions {
    fn default() -> Self {
        Self {
            source: "none".into(),
            kind: UnionMount::TYPE.into(),
            flags: MountFlags::default(),
            labels: Vec::new(),
            caching: Caching::default(),
            threads: 8,
            create_by_mknod: true,
            writeback: false,
            passthrough: false,
            transport: Transport::default(),
        }
    }
}

/// A live mount of a union.
#[derive(Debug)]
pub struct UnionMount {
    session: JoinHandle<io::Result<()>>,
    ring: Option<Ring>,
    invalidator: Arc<Invalidator>,
    union: Arc<Union>,
    notify: Option<notify::Notify>,
    farewell: Farewell,
    device: u64,
    connection: Arc<OwnedFd>,
}

impl UnionMount {
    /// The type in /proc/mounts: mount(8) finds `/sbin/mount.fuse.aufs` by it when the mount is changed.
    pub const TYPE: &'static str = "fuse.aufs";

    /// Mounts `union` on `dir`. It is usable when this returns.
    ///
    /// # Errors
    /// What opening /dev/fuse or mount(2) says. The union is closed then.
    pub fn new(union: Arc<Union>, dir: &Path, options: &UnionMountOptions) -> io::Result<Self> {
        Self::mount(Arc::clone(&union), dir, options).inspect_err(|_| union.close())
    }

    fn mount(union: Arc<Union>, dir: &Path, options: &UnionMountOptions) -> io::Result<Self> {
        let by_ring = options.transport.wants_ring()?;
        let mut options = options.clone();
        let watcher = options.caching.notify.then(|| watch(&union)).flatten();
        if options.caching.notify && watcher.is_none() {
            options.caching = Caching::from(Udba::Reval);
        }
        // What no branch takes, the kernel need not even ask for.
        let asked = options.flags.read_only;
        options.flags.read_only |= !union.is_writable();
        let what = What { kind: &options.kind, source: &options.source, flags: options.flags, labels: &options.labels };
        let raw = Arc::new(attach::attach(dir, what)?);
        let threads = options.threads.max(1);
        // Files are opened, and nothing waits for a network.
        let gathers = options.passthrough && union.is_local();
        let plan = Plan { threads, gathers, kept_max: 0 };
        let farewell = Farewell::default();
        let edge = Arc::new(edge::Edge {
            union: union.clone(),
            kernel: Arc::default(),
            life: lifetime::Lifetimes::new(union.clone(), options.caching),
            options,
            relief: Arc::default(),
            opens: Arc::default(),
            owners: owners::Owners::default(),
            passes: OnceLock::new(),
            ring: by_ring,
            mounted: OnceLock::new(),
            device: Arc::clone(&raw),
        });
        let detached = |_: &io::Error| {
            let _ = attach::detach(dir);
        };
        let dispatcher = Dispatcher::new(edge.clone(), farewell.clone());
        super::handshake::answer(&raw, &dispatcher, by_ring).inspect_err(detached)?;
        // Beside rings the device has only FORGETs to tell.
        let (readers, in_bursts) = if by_ring { (1, false) } else { (threads, union.is_local()) };
        let session = super::device::serve_with(None, Arc::clone(&raw), Arc::clone(&dispatcher), readers, in_bursts);
        let session = session.inspect_err(detached)?;
        let ring = by_ring.then(|| Ring::start(&raw, plan, &dispatcher)).transpose();
        let ring = ring.inspect_err(detached)?;
        let place = attach::Place::new(dir, farewell.clone()).inspect_err(detached)?;
        attach::read_ahead(place.device());
        let device = *edge.mounted.get_or_init(|| place.device());
        let connection = Arc::clone(&raw);
        let invalidator = Arc::new(Invalidator::new(raw, edge.kernel.clone(), edge.opens.clone(), (place, asked)));
        edge.relief.start(invalidator.clone())?;
        union.start_scout()?;
        union.start_closer()?;
        let notify = watcher.map(|w| notify::Notify::start(w, union.clone(), invalidator.clone())).transpose()?;
        Ok(Self { session, ring, invalidator, union, notify, farewell, device, connection })
    }

    /// Changes branches, and makes the kernel forget what it knew.
    ///
    /// # Errors
    /// As [`Union::change`].
    pub fn change(&self, change: BranchChange) -> Result<(), UnionError> {
        changer(&self.union, &self.invalidator)(change)
    }

    /// Notes that the mount is to be read-only, or not, once a branch can be written to: while none is, its flag does not say so.
    pub fn asker(&self) -> impl Fn(bool) + Send + Sync + 'static {
        let invalidator = self.invalidator.clone();
        move |read_only| invalidator.ask(read_only)
    }

    /// What [`Self::change`] does, for another thread.
    pub fn changer(&self) -> impl Fn(BranchChange) -> Result<(), UnionError> + Send + Sync + 'static {
        changer(&self.union, &self.invalidator)
    }

    /// Whether it is unmounted, for another thread.
    pub fn ended(&self) -> impl Fn() -> bool + Send + Sync + 'static {
        let device = Arc::clone(&self.connection);
        // POLLERR, which is always told.
        move || poll(&mut [PollFd::new(&device, PollFlags::empty())], Some(&Timespec::default())).is_ok_and(|told| told > 0)
    }

    /// Has umount(2) wait, where that is possible, until the union is closed, `last` is done, and all files of this process are closed, which then ends.
    pub fn at_the_end(&self, last: impl FnOnce() + Send + 'static) {
        let union = Arc::clone(&self.union);
        let close = move || {
            union.close();
            last();
            if let Err(e) = bare::close_files() {
                tracing::warn!(%e, "the branches stay open until the process ends");
            }
        };
        self.farewell.start(self.device, close, || std::process::exit(0));
    }

    /// Waits until somebody unmounts, and closes the union.
    ///
    /// # Errors
    /// What ended the session other than an unmount.
    pub fn wait(self) -> io::Result<()> {
        let ended = super::device::join(self.session);
        while self.farewell.has_come() {
            // All is done, and the process ends.
            std::thread::park();
        }
        if let Some(ring) = self.ring {
            ring.join();
        }
        if let Some(notify) = self.notify {
            notify.end();
        }
        // Nobody changes anything any more.
        self.union.close();
        ended
    }
}

/// Watches the branches, where that is possible.
fn watch(union: &Union) -> Option<Arc<Watcher>> {
    let loud = union.config().udba == Udba::Notify;
    let watcher = union.watch(loud);
    let text = "the branches cannot be watched; changes made directly in them appear after a second";
    watcher.inspect_err(|e| if loud { tracing::warn!(%e, text) } else { tracing::info!(%e, text) }).ok()
}

fn changer(union: &Arc<Union>, invalidator: &Arc<Invalidator>) -> impl Fn(BranchChange) -> Result<(), UnionError> + Send + Sync + 'static {
    let (union, invalidator) = (union.clone(), invalidator.clone());
    move |change| {
        invalidator.before_a_change(union.is_writable());
        union.change(change)?;
        invalidator.after_a_change(union.is_writable());
        invalidator.everything(&union.live(), &union.live_names());
        Ok(())
    }
}

/// Where nothing but the union itself changes the branches.
pub(super) const FOR_EVER: Duration = Duration::from_secs(86_400);
