//! The start and the end of a volume's FUSE connection, which fuser handles. Requests come by `device` or by `ring`.

use super::edge::Edge;
use super::ring::CAPABILITY;
use fuser::{Filesystem, InitFlags, KernelConfig, Request};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Requests that the kernel may have in flight in the background (read-ahead, asynchronous writes).
const BACKGROUND_MAX: u16 = 64;

/// A volume as a FUSE file system.
#[derive(Debug)]
pub struct VolumeFs {
    edge: Arc<Edge>,
    /// Requests may come by rings too.
    ring: bool,
}

impl VolumeFs {
    pub(super) const fn new(edge: Arc<Edge>, ring: bool) -> Self {
        Self { edge, ring }
    }
}

impl Filesystem for VolumeFs {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Without FUSE_READDIRPLUS_AUTO: left to itself the kernel takes attributes with the first part of a large directory
        // only, and looks up each name of the rest.
        let wanted = InitFlags::FUSE_DO_READDIRPLUS
            | InitFlags::FUSE_PARALLEL_DIROPS
            | InitFlags::FUSE_ASYNC_DIO
            | InitFlags::FUSE_HANDLE_KILLPRIV_V2
            | InitFlags::FUSE_CACHE_SYMLINKS
            | InitFlags::FUSE_EXPORT_SUPPORT
            // It says when setting an ACL must clear set-group-id.
            | InitFlags::FUSE_SETXATTR_EXT
            // Before each read the kernel looks whether its pages are still the file's, where its attributes have run out.
            | InitFlags::FUSE_AUTO_INVAL_DATA
            // For what is opened to append.
            | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP
            // It checks them, and leaves the umask to us, which does not count beside a default ACL.
            | InitFlags::FUSE_POSIX_ACL
            | InitFlags::FUSE_DONT_MASK;
        let has_locks = self.edge.volume.has_locks();
        let locks = if has_locks { InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS } else { InitFlags::empty() };
        let ring = if self.ring { InitFlags::from_bits_retain(CAPABILITY) } else { InitFlags::empty() };
        // What the kernel lacks, it does without.
        let _ = config.add_capabilities((wanted | locks | ring) & config.capabilities());
        let maps_direct = config.capabilities().contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
        self.edge.maps_direct.store(maps_direct, Ordering::Relaxed);
        self.edge.extended_setxattr.store(config.capabilities().contains(InitFlags::FUSE_SETXATTR_EXT), Ordering::Relaxed);
        let payload = u32::try_from(brickraft_vocabulary::fop::PAYLOAD_BYTES_MAX).expect("1 MiB");
        let _ = config.set_max_write(payload);
        let _ = config.set_max_readahead(payload);
        let _ = config.set_max_background(BACKGROUND_MAX);
        Ok(())
    }

    fn destroy(&mut self) {
        self.edge.volume.close();
    }
}
