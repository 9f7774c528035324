//! The FUSE edge: kernel requests become [`Fop`](brickraft_vocabulary::fop::Fop)s, answers become kernel replies.
//!
//! A thin layer: it knows inode numbers, open directories and time-outs of the kernel's caches, and
//! nothing of bricks. Nothing outside this module knows FUSE.
//!
//! Requests come by the device (`device`) or over io_uring (`ring`). One dispatcher (`serve`) decodes them and calls the trait in
//! `filesystem`, which volumes (`operations`) and unions (`union::operations`) implement.

mod attach;
mod backend;
mod contended_dirs;
mod convert;
mod counters;
mod credentials;
mod device;
mod dirs;
mod edge;
mod export;
mod failed_lookups;
mod farewell;
mod files;
mod filesystem;
mod handles;
mod handshake;
mod idmap;
mod journal_file;
mod kernel_cache;
mod kernel_stack;
mod locks;
mod lookups;
mod nodes;
mod operations;
mod pause;
mod permissions;
mod racing_renames;
mod replies;
mod resume;
mod retries;
mod ring;
mod seek;
mod serve;
mod sharded;
mod union;
mod waiters;
mod wire;

use attach::What;
use brickraft_vocabulary::journal::Journal;
use brickraft_vocabulary::volume::Volume;
use edge::Edge;
use farewell::Farewell;
use fuser::{Config, MountOption, Session, SessionACL, SessionUnmounter};
use locks::waiters_max;
use ring::{Plan, Ring, possible_cpus};
use serve::Dispatcher;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

pub use attach::{MountFlags, Mounted, SetFlag, detach, is_disconnected, mounts, set_flags, set_point_flags};
pub use handles::FENCE_IOCTL;
pub use handshake::Handshake;
pub use journal_file::JournalFile;
pub use pause::FILLER_XATTR;
pub use resume::{Connection, Fillers, Inherited, Paused};
pub use ring::Transport;
pub use union::{Caching, Invalidator, UnionMount, UnionMountOptions, identity, processes};

/// The former name of [`Handshake`].
#[deprecated(note = "use `Handshake`")]
pub type VolumeFs = Handshake;

/// Requests of one processor that may wait for the servers at once, by rings. Many disks need many requests in flight.
const BLOCKED_REQUESTS: usize = 32;

/// How a volume is mounted.
#[derive(Clone, Debug)]
pub struct MountOptions {
    /// What /proc/mounts shows as the source.
    pub source: String,
    /// Flags of the mount.
    pub flags: MountFlags,
    /// SELinux's options, `context=` and the like.
    pub labels: Vec<String>,
    /// How long the kernel may at most use attributes without asking. The lease limits that too.
    pub attribute_timeout: Duration,
    /// The same for names.
    pub entry_timeout: Duration,
    /// Threads that serve the kernel; each blocks while its request is under way.
    pub threads: usize,
    /// How requests come.
    pub transport: Transport,
    /// umount(2) returns when the volume is closed, where that is possible. This takes copies of the process that wait.
    pub farewell: bool,
    /// Inode numbers fit into 32 bits, for old programs. Two objects may then have the same one.
    pub ino32: bool,
}

impl Default for MountOptions {
    fn default() -> Self {
        Self {
            source: "brickraft".into(),
            flags: MountFlags::default(),
            labels: Vec::new(),
            attribute_timeout: Duration::from_secs(1),
            entry_timeout: Duration::from_secs(1),
            threads: 8,
            transport: Transport::Preferred,
            farewell: false,
            ino32: false,
        }
    }
}

/// A live mount.
#[derive(Debug)]
pub struct Mount {
    session: JoinHandle<io::Result<()>>,
    /// For a mount that fusermount has made.
    unmounter: Option<SessionUnmounter>,
    connection: Connection,
    ring: Option<Ring>,
    dir: PathBuf,
}

impl Mount {
    /// The type in /proc/mounts, by which mount(8) and findmnt(8) know a volume.
    pub const TYPE: &'static str = "fuse.brickraft";
    /// How the error begins when the kernel cannot resend requests after a crash.
    pub const CANNOT_SUPERVISE: &'static str = "option supervise needs Linux 6.9 or later";

    /// Mounts `volume` on `dir`. It is usable when this returns.
    ///
    /// # Errors
    /// What mount(2) or the opening of /dev/fuse says.
    pub fn new(volume: Arc<dyn Volume>, dir: &Path, options: &MountOptions) -> io::Result<Self> {
        Self::attach(volume, dir, options, None, false)
    }

    fn attach(volume: Arc<dyn Volume>, dir: &Path, options: &MountOptions, journal: Option<&Journal>, idmap: bool) -> io::Result<Self> {
        // The kernel does not resend the requests of rings.
        let by_ring = !journal.is_some_and(Journal::is_on) && options.transport.wants_ring()?;
        let (edge, dispatcher) = assemble(volume, options, by_ring, &journal.cloned().unwrap_or_default());
        edge.idmap.set_wanted(idmap);
        let what = What { kind: Self::TYPE, source: &options.source, flags: options.flags, labels: &options.labels };
        let fs = Arc::clone(&dispatcher.fs);
        let detached = |_: &io::Error| {
            let _ = attach::detach(dir);
            fs.disconnected();
        };
        let (raw, mut session, by_ring) = match attach::attach(dir, what) {
            Ok(device) => {
                handshake::answer(&device, &dispatcher, by_ring).inspect_err(detached)?;
                (Arc::new(device), None, by_ring)
            }
            // fusermount may do it for an ordinary user.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {
                let mut config = Config::default();
                (config.acl, config.mount_options) = (SessionACL::All, by_fusermount(options));
                let session = Session::new(Handshake(Arc::clone(&dispatcher)), dir, &config);
                let session = session.map_err(|other| io::Error::new(e.kind(), format!("{e}, and fusermount says: {other}")))?;
                (Arc::new(session.as_fd().try_clone_to_owned()?), Some(session), false)
            }
            Err(e) => return Err(e),
        };
        if journal.is_some_and(Journal::is_on) {
            let unsupported = |e| io::Error::other(format!("{} (FUSE_NOTIFY_RESEND: {e})", Self::CANNOT_SUPERVISE));
            device::resend(&raw).map_err(unsupported).inspect_err(detached)?;
        }
        let (unmounter, number) = (session.as_mut().map(Session::unmount_callable), attach::device_of(dir).inspect_err(detached)?);
        attach::read_ahead(number);
        edge.cache.start(&*edge.backend.volume, &raw, number).inspect_err(detached)?;
        let buffers = (by_ring && journal.is_some()).then(|| resume::new_buffers(plan(options))).flatten();
        let (journal, threads) = (journal.cloned().unwrap_or_default(), options.threads);
        let connection = Connection { edge, dispatcher, device: raw, number, by_ring, buffers, threads, journal };
        connection.save();
        Ok(Self { unmounter, ..Self::serve(connection, session, dir, options).inspect_err(detached)? })
    }

    /// Starts the threads.
    fn serve(connection: Connection, session: Option<Session<Handshake>>, dir: &Path, options: &MountOptions) -> io::Result<Self> {
        let Connection { edge, dispatcher, device, by_ring, buffers, .. } = &connection;
        // Beside rings the device has only FORGETs to tell.
        let threads = if *by_ring { 1 } else { options.threads };
        let session = device::serve(session, Arc::clone(device), Arc::clone(dispatcher), threads)?;
        let ring = by_ring.then(|| Ring::start_in(buffers.as_ref(), device, plan(options), dispatcher)).transpose()?;
        if options.farewell {
            let edge = Arc::clone(edge);
            dispatcher.farewell.start(connection.number, move || edge.backend.volume.close(), || ());
        }
        Ok(Self { session, unmounter: None, ring, dir: dir.to_owned(), connection })
    }

    /// Unmounts and waits until the last request is answered.
    ///
    /// # Errors
    /// `EBUSY` while the mount is in use.
    pub fn unmount(mut self) -> io::Result<()> {
        match attach::unmount(&self.dir) {
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => self.unmounter.as_mut().ok_or(e)?.unmount().and_then(|()| self.wait()),
            unmounted => unmounted.and_then(|()| self.wait()),
        }
    }

    /// Waits until somebody unmounts.
    ///
    /// # Errors
    /// What ended the session other than an unmount.
    pub fn wait(self) -> io::Result<()> {
        let ended = device::join(self.session);
        if let Some(ring) = self.ring {
            ring.join();
        }
        ended
    }
}

fn plan(options: &MountOptions) -> Plan {
    Plan { threads: options.threads.max(BLOCKED_REQUESTS * possible_cpus()), gathers: true, kept_max: waiters_max(true) }
}

fn assemble(volume: Arc<dyn Volume>, options: &MountOptions, by_ring: bool, journal: &Journal) -> (Arc<Edge>, Arc<Dispatcher>) {
    let pause = Arc::default();
    let edge = Arc::new(Edge::new(volume.into_translator(), options, waiters_max(by_ring), journal, &pause));
    (Arc::clone(&edge), Dispatcher::with_pause(edge, Farewell::default(), pause))
}

fn by_fusermount(options: &MountOptions) -> Vec<MountOption> {
    let all = [MountOption::FSName(options.source.clone()), MountOption::Subtype("brickraft".into()), MountOption::DefaultPermissions];
    all.into_iter().chain(options.flags.options()).collect()
}
