//! Keeps the kernel's caches coherent with the client's leases.
//!
//! | cached | for | on a recall |
//! |---|---|---|
//! | attributes | the lease | They are invalidated, which takes no lock. read(2) then sends a GETATTR. |
//! | names (`timeouts`) | a fraction of the lease | The other mount waits until they have expired. |
//! | pages and sizes of open files (`refresh`) | ever | A worker drops the pages. Readers and lock grants wait for it. |
//! | paths of working directories (`moved_dirs`) | ever | The directory is looked up under its new name. |
//!
//! Names are not invalidated. That would take the directory's lock, which a request that waits for the other mount may hold, and a
//! revalidation in flight would revive the name anyway.
//!
//! Each notification makes the kernel discard the attributes in replies that are in flight, and their system calls continue with the old
//! size, pages and mode. So attributes that are new to the kernel get no timeout, and thus need no notification.

mod mappings;
mod moved_dirs;
mod notifier;
mod open_files;
mod overlaps;
mod page_drop;
mod pages;
mod raise_size;
mod recent_dirs;
mod refresh;
mod timeouts;
mod transfers;
mod validity;

pub(super) use refresh::Trigger;
pub(super) use timeouts::{Ticket, Ttl};
pub(super) use validity::Validity;

use super::MountOptions;
use super::nodes::Nodes;
use super::pause::Pause;
use brickraft_vocabulary::fop::{Bucket, Errno, Gfid};
use brickraft_vocabulary::invalidation::{Invalidation, PageLeases, UpperCache};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::wire::LEASE;
use fuser::INodeNo;
use moved_dirs::MovedDirs;
use notifier::Notifier;
use refresh::Refresher;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};
use timeouts::{Recalled, Timeouts};

/// The time that the kernel gets to apply a reply or a notification. A timeout counts from when the waiting process runs again.
const MARGIN: Duration = LEASE.checked_div(4).expect("not zero");
/// The time between two looks for leases that have ended without a recall.
const POLL: Duration = LEASE.checked_div(2).expect("not zero");

/// See the module's text.
pub(super) struct KernelCache {
    pub(super) timeouts: Timeouts,
    pub(super) content: Refresher,
    pub(super) dirs: MovedDirs,
    pub(super) notifier: Arc<Notifier>,
    nodes: Arc<Nodes>,
}

impl KernelCache {
    pub(super) fn new(volume: &Arc<dyn Translator>, nodes: &Arc<Nodes>, pause: &Arc<Pause>, options: &MountOptions) -> Arc<Self> {
        let notifier = Arc::new(Notifier::new(pause));
        let (content, dirs) = (Refresher::new(volume, nodes, &notifier, options), MovedDirs::new(volume, nodes, &notifier));
        Arc::new(Self { timeouts: Timeouts::new(Instant::now()), content, dirs, notifier, nodes: Arc::clone(nodes) })
    }

    /// Starts to follow the leases of `volume`, for the file system whose `st_dev` is `number`. The thread ends with this object.
    pub(super) fn start(self: &Arc<Self>, volume: &dyn Translator, device: &Arc<OwnedFd>, number: u64) -> io::Result<()> {
        self.notifier.connect(device, number);
        let cache = Arc::downgrade(self);
        volume.set_upper_cache(cache.clone());
        thread::Builder::new().name("revalidate".into()).spawn(move || {
            super::waiters::dedicate_thread();
            while cache.upgrade().map(|cache| cache.poll()).is_some() {
                thread::sleep(POLL);
            }
        })?;
        Ok(())
    }

    /// Revalidates what has no timeout, since a lease can end without a recall.
    fn poll(&self) {
        self.timeouts.prune(Instant::now());
        if !self.notifier.is_suspended() {
            self.dirs.poll();
            self.content.poll(POLL / 4);
        }
    }

    /// Invalidates attributes, and returns how long anything of `recalled` may remain in use.
    fn expire(&self, recalled: Recalled, deadline: Instant) -> Duration {
        let mut in_use = recalled.in_use;
        for (gfid, until) in recalled.attributes {
            if self.nodes.id_of(gfid).is_none_or(|ino| self.expire_attributes(ino, deadline)) {
                self.timeouts.invalidated(gfid, until);
            } else {
                in_use = in_use.max(until);
            }
        }
        in_use.saturating_duration_since(Instant::now())
    }

    fn expire_attributes(&self, ino: INodeNo, deadline: Instant) -> bool {
        loop {
            match self.notifier.expire_attributes(ino) {
                Err(_) if self.nodes.gfid(ino).is_err() => return true,
                // Either the reply that creates the inode is in flight, or its FORGET is.
                Err(Errno::ENOENT) if Instant::now() < deadline => thread::sleep(MARGIN / 256),
                result => return result.is_ok(),
            }
        }
    }
}

impl UpperCache for KernelCache {
    fn path(&self, gfid: Gfid) -> Option<String> {
        Some(std::path::Path::new("/").join(self.nodes.path_of(gfid)?).to_string_lossy().into_owned())
    }

    fn invalidate(&self, objects: &[Invalidation]) -> Vec<Duration> {
        let now = Instant::now();
        // This comes first: a node that is added later gets no timeout.
        let recalled: Vec<_> = objects.iter().map(|object| self.timeouts.recall(object, now)).collect();
        let mut files = Vec::new();
        for (object, ino) in objects.iter().filter_map(|object| Some((object, self.nodes.id_of(object.gfid)?))) {
            if self.nodes.is_dir(ino) {
                tracing::debug!(dir = %object.gfid, bucket = ?object.gfid.bucket(), "lease recalled");
                if object.content {
                    self.timeouts.listing_recalled(object.gfid, now);
                }
                if object.names {
                    self.dirs.recalled(ino);
                }
            } else if let Some(file) = self.content.files.get(ino).filter(|_| object.content) {
                file.recall(&self.notifier, object.names);
                files.push(file);
            }
        }
        files.iter().for_each(|file| file.wait_if_idle(now + MARGIN));
        recalled.into_iter().map(|recalled| self.expire(recalled, now + MARGIN)).collect()
    }

    fn invalidate_buckets(&self, buckets: &[Bucket]) -> Duration {
        tracing::debug!(?buckets, "leases recalled");
        let (now, buckets) = (Instant::now(), buckets.iter().copied().collect());
        let recalled = self.timeouts.recall_buckets(&buckets, now);
        // Few files of a bucket change, so their pages stay until a refresh shows which.
        self.expire(recalled, now + MARGIN)
    }

    fn attach(&self, leases: Weak<dyn PageLeases>) {
        self.content.leases.get_or_init(|| leases);
    }
}
