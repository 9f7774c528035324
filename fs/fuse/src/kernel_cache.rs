//! Keeps the kernel's caches coherent with the client's leases.
//!
//! | cached | for | on a recall |
//! |---|---|---|
//! | attributes | the lease | They are invalidated, which takes no lock. read(2) then revalidates the pages. |
//! | names (`timeouts`) | a fraction of the lease | The other mount waits until they have expired. |
//! | pages and sizes of open files (`open_files`) | ever | The pages are dropped, and the file is polled. |
//! | paths of working directories (`moved_dirs`) | ever | The directory is looked up under its new name. |
//!
//! Names are not invalidated. That would take the directory's lock, which a request that waits for the other mount may hold, and a
//! revalidation in flight would revive the name anyway.
//!
//! Each notification makes the kernel discard the attributes in replies that are in flight, and their system calls continue with the old
//! size, pages and mode. So attributes that are new to the kernel get no timeout, and thus need no notification.

mod moved_dirs;
mod notifier;
mod open_files;
mod timeouts;

pub(super) use timeouts::{Ticket, Ttl};

use super::nodes::Nodes;
use super::pause::Pause;
use brickraft_vocabulary::fop::{Bucket, Errno};
use brickraft_vocabulary::invalidation::{Invalidation, UpperCache};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::wire::LEASE;
use fuser::INodeNo;
use moved_dirs::MovedDirs;
use notifier::Notifier;
use open_files::OpenFiles;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};
use timeouts::{Recalled, Timeouts};

/// The time that the kernel gets to apply a reply or a notification. A timeout counts from when the waiting process runs again.
const MARGIN: Duration = LEASE.checked_div(4).expect("not zero");

/// See the module's text.
pub(super) struct KernelCache {
    pub(super) timeouts: Timeouts,
    pub(super) files: OpenFiles,
    pub(super) dirs: MovedDirs,
    pub(super) notifier: Arc<Notifier>,
    nodes: Arc<Nodes>,
    poller: OnceLock<Thread>,
}

impl KernelCache {
    pub(super) fn new(volume: &Arc<dyn Translator>, nodes: &Arc<Nodes>, pause: &Arc<Pause>) -> Arc<Self> {
        let notifier = Arc::new(Notifier::new(pause));
        let (files, dirs) = (OpenFiles::new(volume, nodes, &notifier), MovedDirs::new(volume, nodes, &notifier));
        Arc::new(Self { timeouts: Timeouts::new(Instant::now()), files, dirs, notifier, nodes: Arc::clone(nodes), poller: OnceLock::new() })
    }

    /// Starts to follow the leases of `volume`, for the file system whose `st_dev` is `number`. The thread ends with this object.
    pub(super) fn start(self: &Arc<Self>, volume: &dyn Translator, device: &Arc<OwnedFd>, number: u64) -> io::Result<()> {
        self.notifier.connect(device, number);
        let cache = Arc::downgrade(self);
        volume.set_upper_cache(cache.clone());
        let poller = thread::Builder::new().name("revalidate".into()).spawn(move || {
            while let Some(wait) = cache.upgrade().map(|cache| cache.poll()) {
                thread::park_timeout(wait);
            }
        })?;
        self.poller.get_or_init(|| poller.thread().clone());
        Ok(())
    }

    /// Revalidates what has no timeout, since a lease can end without a recall. Returns when to call it again.
    fn poll(&self) -> Duration {
        self.timeouts.prune(Instant::now());
        if self.notifier.is_paused() {
            return LEASE;
        }
        self.dirs.poll();
        self.files.poll()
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
    fn invalidate(&self, objects: &[Invalidation]) -> Vec<Duration> {
        let now = Instant::now();
        // This comes first: a node that is added later gets no timeout.
        let recalled: Vec<_> = objects.iter().map(|object| self.timeouts.recall(object, now)).collect();
        for (object, ino) in objects.iter().filter_map(|object| Some((object, self.nodes.id_of(object.gfid)?))) {
            if self.nodes.is_dir(ino) {
                tracing::debug!(dir = %object.gfid, bucket = ?object.gfid.bucket(), "lease recalled");
                if object.content {
                    self.timeouts.listing_recalled(object.gfid, now);
                }
                if object.names {
                    self.dirs.recalled(ino);
                }
            } else if self.files.recalled(ino, object.content, now + MARGIN) {
                self.poller.get().into_iter().for_each(Thread::unpark);
            }
        }
        recalled.into_iter().map(|recalled| self.expire(recalled, now + MARGIN)).collect()
    }

    fn invalidate_buckets(&self, buckets: &[Bucket]) -> Duration {
        tracing::debug!(?buckets, "leases recalled");
        let (now, buckets) = (Instant::now(), buckets.iter().copied().collect());
        let recalled = self.timeouts.recall_buckets(&buckets, now);
        self.files.buckets_recalled(&buckets);
        self.poller.get().into_iter().for_each(Thread::unpark);
        self.expire(recalled, now + MARGIN)
    }
}
