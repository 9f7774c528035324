//! INIT, which fuser handles. Later requests come by `device` or by `ring`.

use super::ring::CAPABILITY;
use super::serve::Dispatcher;
use brickraft_vocabulary::fop::PAYLOAD_BYTES_MAX;
use fuser::{Filesystem, InitFlags, KernelConfig, Request};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Requests that the kernel may have in flight in the background (read-ahead, asynchronous writes).
const BACKGROUND_MAX: u16 = 64;

/// `FUSE_HAS_SYNCFS` of protocol 7.47, which fuser lacks. The kernel offers it only to a server with `CAP_SYS_ADMIN` on the host.
const HAS_SYNCFS: InitFlags = InitFlags::from_bits_retain(1 << 44);

/// What every mount asks for.
const WANTED: InitFlags = InitFlags::FUSE_DO_READDIRPLUS
    .union(HAS_SYNCFS)
    .union(InitFlags::FUSE_PARALLEL_DIROPS)
    .union(InitFlags::FUSE_ASYNC_DIO)
    .union(InitFlags::FUSE_HANDLE_KILLPRIV_V2)
    .union(InitFlags::FUSE_CACHE_SYMLINKS)
    .union(InitFlags::FUSE_EXPORT_SUPPORT)
    // The kernel checks ACLs, and leaves the umask to us because it does not apply under a default ACL.
    .union(InitFlags::FUSE_POSIX_ACL)
    .union(InitFlags::FUSE_DONT_MASK);

/// Negotiates the FUSE connection of a volume or a union.
#[derive(Debug)]
pub struct Handshake {
    dispatcher: Arc<Dispatcher>,
    /// Requests may come by rings too.
    ring: bool,
}

impl Handshake {
    pub(super) fn new(dispatcher: &Arc<Dispatcher>, ring: bool) -> Self {
        Self { dispatcher: Arc::clone(dispatcher), ring }
    }
}

impl Filesystem for Handshake {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let ring = if self.ring { InitFlags::from_bits_retain(CAPABILITY) } else { InitFlags::empty() };
        // The mount does without what the kernel lacks.
        let agreed = (WANTED | ring | Arc::clone(&self.dispatcher.fs).init(config)) & config.capabilities();
        let _ = config.add_capabilities(agreed);
        self.dispatcher.extended_setxattr.store(agreed.contains(InitFlags::FUSE_SETXATTR_EXT), Ordering::Relaxed);
        let payload = u32::try_from(PAYLOAD_BYTES_MAX).expect("1 MiB");
        let _ = config.set_max_write(payload);
        let _ = config.set_max_readahead(payload);
        let _ = config.set_max_background(BACKGROUND_MAX);
        Ok(())
    }

    fn destroy(&mut self) {
        self.dispatcher.fs.disconnected();
    }
}
