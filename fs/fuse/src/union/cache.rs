//! What the kernel remembers of a union, and how it is made to forget.
//!
//! Names, also those that do not exist, and attributes live for one second with `udba=reval`, for a day with `udba=none`,
//! and with `udba=notify` for either (below).
//!
//! After a change of branches the mount is remounted as it is. The kernel then drops all names that nobody uses, those that
//! do not exist among them. Names in use are told to expire (the flag of Linux 6.2;
//! on older kernels names live for ten seconds at most), and attributes and pages of all live
//! inodes are dropped. FUSE_NOTIFY_INC_EPOCH (6.16) would be simpler, but it takes away what is mounted within the union, a
//! container's /proc for one: tried, and tested against.
//!
//! The same remount is what happens when descriptors run out (`relief.rs`): every directory that the kernel remembers is
//! held by one in each branch that has it. So the serving process raises its limit to a million where it may.

use super::FOR_EVER;
use super::attach::{self, Place};
use super::opens::Opens;
use crate::wire::Out;
use brickraft_union::Udba;
use fuser::InitFlags;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// How late a change made directly in a branch may show with `udba=reval`.
pub(super) const REVAL: Duration = Duration::from_secs(1);
/// The same on kernels that cannot let a name expire, whatever `udba` says.
const OLD_KERNEL: Duration = Duration::from_secs(10);
/// The notification about a name, and its flag "look again" (Linux 6.2). Without the flag the kernel would drop the name for good, and whatever
/// is mounted below it.
const INVAL_ENTRY: u32 = 3;
const EXPIRE_ONLY: u32 = 1;
/// The notification about an object, and the offset that leaves its data alone.
const INVAL_INODE: u32 = 2;
const NO_DATA: u64 = u64::MAX;
/// Descriptors that make room for what a remount opens: it is called for when there are none left.
const SPARE: usize = 16;

/// How long the kernel may go without asking.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caching {
    /// For names, those that do not exist among them.
    pub names: Duration,
    /// For attributes.
    pub attributes: Duration,
    /// Somebody else may change what is below: compare times before cached data is used.
    pub watch_times: bool,
    /// Be told of what others change in local branches. Where that is not possible, both live as with [`Udba::Reval`].
    pub notify: bool,
}

impl From<Udba> for Caching {
    fn from(udba: Udba) -> Self {
        match udba {
            Udba::None => Self { names: FOR_EVER, attributes: FOR_EVER, watch_times: false, notify: false },
            Udba::Reval => Self { names: REVAL, attributes: REVAL, watch_times: true, notify: false },
            Udba::Notify | Udba::Auto => Self { names: FOR_EVER, attributes: FOR_EVER, watch_times: true, notify: true },
        }
    }
}

impl Default for Caching {
    fn default() -> Self {
        Self::from(Udba::default())
    }
}

/// What this kernel can do.
#[derive(Debug, Default)]
pub(super) struct Kernel {
    expires: AtomicBool,
    /// Notifications that it was sent about names and objects.
    sent: AtomicU64,
    /// How often it was made to forget everything.
    everything: AtomicU64,
}

impl Kernel {
    pub(super) fn found(&self, capabilities: InitFlags) {
        self.expires.store(capabilities.contains(InitFlags::FUSE_HAS_EXPIRE_ONLY), Ordering::Relaxed);
    }

    /// Whether it can be told to look a name up again.
    pub(super) fn expires(&self) -> bool {
        self.expires.load(Ordering::Relaxed)
    }

    /// What it was told to forget: notifications, and times that it was everything.
    pub(super) fn counts(&self) -> (u64, u64) {
        (self.sent.load(Ordering::Relaxed), self.everything.load(Ordering::Relaxed))
    }

    /// How long names may live in the kernel.
    pub(super) fn names(&self, wanted: Duration) -> Duration {
        if self.expires() { wanted } else { wanted.min(OLD_KERNEL) }
    }
}

/// Drops a node's attributes. Waits for nothing, so from any thread: the request that is being served may be the reason.
pub(super) fn drop_attributes(device: &OwnedFd, node: u64) {
    invalidate_inode(device, node, NO_DATA);
}

/// Drops a node's attributes, and its data from `offset` on.
fn invalidate_inode(device: &OwnedFd, node: u64, offset: u64) {
    let mut message = [0; 40];
    Out::new(&mut message).u32(40).u32(INVAL_INODE).u64(0).u64(node).u64(offset).u64(0);
    // ENOENT: the kernel does not know it.
    let _ = rustix::io::write(device, &message);
}

/// Makes the kernel forget, or look again.
#[derive(Debug)]
pub struct Invalidator {
    device: Arc<OwnedFd>,
    kernel: Arc<Kernel>,
    opens: Arc<Opens>,
    place: Place,
    /// The mount is to be read-only whatever the branches are.
    read_only: AtomicBool,
    /// See [`SPARE`].
    spare: Mutex<Vec<OwnedFd>>,
}

impl Invalidator {
    pub(super) fn new(device: Arc<OwnedFd>, kernel: Arc<Kernel>, opens: Arc<Opens>, (place, read_only): (Place, bool)) -> Self {
        let spare = Mutex::new(spare(&device));
        Self { device, kernel, opens, place, read_only: AtomicBool::new(read_only), spare }
    }

    /// A remount, also where no descriptor is left.
    fn remount(&self, read_only: Option<bool>) -> io::Result<()> {
        let mut kept = self.spare.lock().unwrap_or_else(PoisonError::into_inner);
        kept.clear();
        let done = attach::remount(&self.place, read_only);
        *kept = spare(&self.device);
        done
    }

    /// Before a change of the branches: what was stored through mappings goes to where it belongs as yet. Takes note of the mount's flag, which
    /// somebody may have set since; `writable`: the branches can be written to, so the flag is what was asked for.
    pub(super) fn before_a_change(&self, writable: bool) {
        // A remount writes it.
        self.unused();
        if writable && let Ok(read_only) = attach::is_read_only(&self.place) {
            self.read_only.store(read_only, Ordering::Relaxed);
        }
    }

    pub(super) fn ask(&self, read_only: bool) {
        self.read_only.store(read_only, Ordering::Relaxed);
    }

    /// Makes the mount read-only, or writable again, as the branches are now: the kernel then says EROFS where a file is opened.
    pub(super) fn after_a_change(&self, writable: bool) {
        let read_only = !writable || self.read_only.load(Ordering::Relaxed);
        if let Err(e) = self.remount(Some(read_only)) {
            tracing::warn!(%e, read_only, "cannot change the mount's read-only flag; writes still fail if no branch is writable");
        }
    }

    /// Drops all names that nobody uses, with those that do not exist among them, and lets the others expire; drops attributes and data of all
    /// `inodes`. Not from a thread that serves the kernel: the kernel may hold the directory that its request is about.
    pub fn everything(&self, inodes: &[u64], names: &[(u64, Box<[u8]>)]) {
        self.kernel.everything.fetch_add(1, Ordering::Relaxed);
        self.unused();
        if self.kernel.expires() {
            for (parent, name) in names {
                // ENOENT: the kernel has let go of it meanwhile.
                let _ = self.expire(*parent, name);
            }
        }
        for ino in inodes {
            self.inode(*ino, 0);
        }
    }

    /// Lets a name expire, one that does not exist too; waits for lookups and listings of the directory that are under way. Not from a thread that
    /// serves the kernel.
    pub(super) fn name(&self, parent: u64, name: &[u8]) {
        // An older kernel would drop it for good; names live for a second there.
        if self.kernel.expires() {
            self.kernel.sent.fetch_add(1, Ordering::Relaxed);
            // ENOENT: the kernel does not know it.
            let _ = self.expire(parent, name);
        }
    }

    /// Drops an object's attributes, and its data or listing.
    pub(super) fn contents(&self, ino: u64) {
        self.kernel.sent.fetch_add(1, Ordering::Relaxed);
        self.inode(ino, 0);
    }

    /// Under all the numbers that the kernel knows it by.
    fn inode(&self, ino: u64, offset: u64) {
        for node in [ino].into_iter().chain(self.opens.moved(ino)) {
            invalidate_inode(&self.device, node, offset);
        }
    }

    /// Drops an object's attributes.
    pub(super) fn attributes(&self, ino: u64) {
        self.kernel.sent.fetch_add(1, Ordering::Relaxed);
        self.inode(ino, NO_DATA);
    }

    /// Drops all names that nobody uses: the kernel does that at a remount, which changes nothing else.
    pub fn unused(&self) {
        if let Err(e) = self.remount(None) {
            tracing::warn!(%e, "cannot invalidate the kernel's cached names");
        }
    }

    /// A header of length, number and 0, then parent, length of the name, flags, name and NUL.
    fn expire(&self, parent: u64, name: &[u8]) -> io::Result<()> {
        let len = u32::try_from(33 + name.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
        let mut message = vec![0; len as usize];
        let mut out = Out::new(&mut message);
        out.u32(len).u32(INVAL_ENTRY).u64(0).u64(parent).u32(len - 33).u32(EXPIRE_ONLY).bytes(name);
        rustix::io::write(&*self.device, &message)?;
        Ok(())
    }
}

fn spare(device: &OwnedFd) -> Vec<OwnedFd> {
    (0..SPARE).map_while(|_| device.try_clone().ok()).collect()
}
