//! Adapts a brick in a directory to the server.

use crate::replica::{Completions, Files, Replica};
use brickraft_brick::replica::ReplicaCore;
use brickraft_brick::store::{BrickStore, DirStore};
use brickraft_engine::io::uring::Readiness;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::wire::NoAtime;
use rustix::fs::{OFlags, fcntl_setfl};
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

impl Replica {
    /// Starts a replication core on `store`, whose ring is watched by this thread's event loop.
    ///
    /// # Errors
    /// The ring cannot be watched.
    pub fn in_directory(store: DirStore, now: Time) -> io::Result<Self> {
        let ring = Readiness::new(&store).map_err(|e| io::Error::new(e.kind(), format!("cannot poll the brick's io_uring: {e}")))?;
        let core = ReplicaCore::new(store.meta().brick, store, now, brickraft_driver::random()).map_err(io::Error::other)?;
        Ok(Self::new(core, ring))
    }
}

impl Completions for Readiness {
    fn poll_completed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // An error means that the event loop is ending.
        if matches!(self.poll_ready(cx), Poll::Ready(Ok(()))) { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Files for DirStore {
    fn set_xfs_batch_fsync(&mut self, is_on: bool) {
        Self::set_xfs_batch_fsync(self, is_on);
    }

    fn shared_file(&mut self, gfid: Gfid) -> Option<Arc<File>> {
        self.file_without_atime(gfid).ok()
    }

    fn plug(&mut self) {
        Self::plug(self);
    }

    fn unplug(&mut self) -> bool {
        Self::unplug(self)
    }

    fn file_to_scrub(&mut self, gfid: Gfid) -> Option<Result<File, Errno>> {
        Some(self.open_to_read(gfid))
    }

    /// Access times are left to the brick's file system. A brick keeps one descriptor for each object, so `O_NOATIME` is set or cleared
    /// on it before each read. When mounts with different options read an object at the same moment, the later request decides for both.
    fn prepare_atime(&mut self, fop: &Fop, no_atime: NoAtime) {
        match *fop {
            Fop::Read { gfid, .. } => self.set_no_atime(gfid, no_atime.files),
            // The listing itself reports what is wrong with the directory.
            Fop::ReadDir { gfid, .. } => {
                let flags = if no_atime.dirs { OFlags::NOATIME } else { OFlags::empty() };
                let _ = self.directory(gfid).map(|dir| fcntl_setfl(&*dir, flags));
            }
            _ => {}
        }
    }
}
