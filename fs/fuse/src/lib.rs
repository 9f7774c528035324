//! The FUSE edge: kernel requests become [`Fop`](brickraft_vocabulary::fop::Fop)s, answers become kernel replies.
//!
//! A thin layer: it knows inode numbers, open directories and time-outs of the kernel's caches, and
//! nothing of bricks. Nothing outside this module knows FUSE.
//!
//! Requests come by the device (`device`) or over io_uring (`ring`). One dispatcher (`serve`) decodes them and calls the trait in
//! `filesystem`, which volumes (`operations`) and unions (`union::operations`) implement.

mod attach;
mod convert;
mod device;
mod dirs;
mod edge;
mod export;
mod farewell;
mod filesystem;
mod handles;
mod handshake;
mod locks;
mod nodes;
mod operations;
mod retries;
mod ring;
mod seek;
mod serve;
mod set_id;
mod union;
mod wire;

use attach::What;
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

pub use attach::{MountFlags, Mounted, SetFlag, detach, mounts, set_flags, set_point_flags};
pub use handles::FENCE_IOCTL;
pub use handshake::Handshake;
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
    /// How long the kernel may at most use attributes without asking; it asks each time while others use the volume too.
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
    unmounter: SessionUnmounter,
    ring: Option<Ring>,
    dir: PathBuf,
}

impl Mount {
    /// The type in /proc/mounts, by which mount(8) and findmnt(8) know a volume.
    pub const TYPE: &'static str = "fuse.brickraft";

    /// Mounts `volume` on `dir`. It is usable when this returns.
    ///
    /// # Errors
    /// What mount(2) or the opening of /dev/fuse says.
    pub fn new(volume: Arc<dyn Volume>, dir: &Path, options: &MountOptions) -> io::Result<Self> {
        let by_ring = options.transport.wants_ring()?;
        let mut config = Config::default();
        config.acl = SessionACL::All;
        let (farewell, kept_max) = (Farewell::default(), waiters_max(by_ring));
        let edge = Arc::new(Edge::new(Arc::clone(&volume).into_translator(), options.clone(), kept_max));
        let dispatcher = Dispatcher::new(edge.clone(), farewell.clone());
        let what = What { kind: Self::TYPE, source: &options.source, flags: options.flags, labels: &options.labels };
        let detached = |_: &io::Error| drop(attach::detach(dir));
        let (mut session, by_ring) = match attach::attach(dir, what) {
            Ok(device) => {
                let fs = Handshake::new(&dispatcher, by_ring);
                (Session::from_fd(fs, device, SessionACL::All, config).inspect_err(detached)?, by_ring)
            }
            // fusermount may do it for an ordinary user.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {
                let fs = Handshake::new(&dispatcher, false);
                config.mount_options = by_fusermount(options);
                let session = Session::new(fs, dir, &config);
                (session.map_err(|other| io::Error::new(e.kind(), format!("{e}, and fusermount says: {other}")))?, false)
            }
            Err(e) => return Err(e),
        };
        let raw = Arc::new(session.as_fd().try_clone_to_owned().inspect_err(detached)?);
        edge.device.get_or_init(|| Arc::clone(&raw));
        let unmounter = session.unmount_callable();
        // Beside rings the device has only FORGETs to tell.
        let threads = if by_ring { 1 } else { options.threads };
        let session = device::serve(session, Arc::clone(&raw), Arc::clone(&dispatcher), threads).inspect_err(detached)?;
        let plan = Plan { threads: options.threads.max(BLOCKED_REQUESTS * possible_cpus()), gathers: true, kept_max };
        let ring = by_ring.then(|| Ring::start(&raw, plan, &dispatcher)).transpose().inspect_err(detached)?;
        let device = attach::device_of(dir)?;
        attach::read_ahead(device);
        if options.farewell {
            farewell.start(device, move || volume.close(), || ());
        }
        Ok(Self { session, unmounter, ring, dir: dir.to_owned() })
    }

    /// Unmounts and waits until the last request is answered.
    ///
    /// # Errors
    /// `EBUSY` while the mount is in use.
    pub fn unmount(mut self) -> io::Result<()> {
        match attach::unmount(&self.dir) {
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => self.unmounter.unmount().and_then(|()| self.wait()),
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

fn by_fusermount(options: &MountOptions) -> Vec<MountOption> {
    let all = [MountOption::FSName(options.source.clone()), MountOption::Subtype("brickraft".into()), MountOption::DefaultPermissions];
    all.into_iter().chain(options.flags.options()).collect()
}
