//! INIT, the first request of a connection. Later requests come by `device` or by `ring`.
//!
//! fuser refuses to negotiate FUSE over io_uring, so it answers INIT only for a mount that fusermount makes.

use super::device;
use super::serve::Dispatcher;
use super::wire::{Numbers, Out, opcode};
use brickraft_vocabulary::fop::PAYLOAD_BYTES_MAX;
use fuser::{Filesystem, InitFlags, KernelConfig, Request};
use std::io;
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The version of the protocol that `wire` speaks. Later features are negotiated by their flags.
const VERSION: (u32, u32) = (7, 40);

/// Requests that the kernel may have in flight in the background (read-ahead, asynchronous writes): for each processor, and in all.
const BACKGROUND_PER_CPU: usize = 16;
const BACKGROUND: RangeInclusive<usize> = 64..=1024;

/// With passthrough, another stacking file system may lie on top of the mount.
const STACK_DEPTH: u32 = 1;

/// The kernel refuses a read of the device into less (`FUSE_MIN_READ_BUFFER`).
const READ_BYTES_MIN: usize = 8192;

const PAYLOAD: u32 = PAYLOAD_BYTES_MAX as u32;

/// What every mount asks for.
const WANTED: InitFlags = InitFlags::FUSE_DO_READDIRPLUS
    .union(InitFlags::FUSE_ASYNC_READ)
    .union(InitFlags::FUSE_BIG_WRITES)
    .union(InitFlags::FUSE_MAX_PAGES)
    // The kernel offers it only to a server with `CAP_SYS_ADMIN` on the host.
    .union(InitFlags::FUSE_HAS_SYNCFS)
    .union(InitFlags::FUSE_PARALLEL_DIROPS)
    .union(InitFlags::FUSE_ASYNC_DIO)
    .union(InitFlags::FUSE_HANDLE_KILLPRIV_V2)
    .union(InitFlags::FUSE_CACHE_SYMLINKS)
    .union(InitFlags::FUSE_EXPORT_SUPPORT)
    // The kernel checks ACLs, and leaves the umask to us because it does not apply under a default ACL.
    .union(InitFlags::FUSE_POSIX_ACL)
    .union(InitFlags::FUSE_DONT_MASK);

fn background_max() -> u16 {
    (BACKGROUND_PER_CPU * super::ring::possible_cpus()).clamp(*BACKGROUND.start(), *BACKGROUND.end()) as u16
}

/// The capabilities to use. The mount does without what the kernel lacks.
fn negotiate(dispatcher: &Dispatcher, offered: InitFlags, transport: InitFlags) -> InitFlags {
    let agreed = (WANTED | transport | Arc::clone(&dispatcher.fs).init(offered)) & offered;
    dispatcher.extended_setxattr.store(agreed.contains(InitFlags::FUSE_SETXATTR_EXT), Ordering::Relaxed);
    agreed
}

/// Reads INIT from the device of a new mount, and answers it. `by_ring`: requests may come by rings too.
pub(super) fn answer(device: &OwnedFd, dispatcher: &Dispatcher, by_ring: bool) -> io::Result<()> {
    let mut buffer = [0; READ_BYTES_MIN];
    let len = rustix::io::retry_on_intr(|| rustix::io::read(device, &mut buffer))?;
    let (header, init) = (Numbers(&buffer[..len]), Numbers(buffer.get(device::IN_BYTES..len).unwrap_or_default()));
    if header.u32(4) != opcode::INIT || init.u32(0) < VERSION.0 {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the kernel's first request is no INIT of FUSE 7"));
    }
    // The upper flags are 0 in the short message of a kernel without FUSE_INIT_EXT.
    let offered = InitFlags::from_bits_retain(u64::from(init.u32(12)) | u64::from(init.u32(16)) << 32);
    let transport = if by_ring { InitFlags::FUSE_OVER_IO_URING } else { InitFlags::empty() };
    let agreed = negotiate(dispatcher, offered, transport | InitFlags::FUSE_INIT_EXT);
    Ok(device::write(device, 0, header.u64(8), &init_out(agreed, init.u32(8).min(PAYLOAD)))?)
}

/// `fuse_init_out`.
#[allow(clippy::host_endian_bytes, reason = "the kernel's own memory")]
fn init_out(agreed: InitFlags, read_ahead: u32) -> [u8; 64] {
    let pair = |first: u16, second: u16| [first.to_ne_bytes(), second.to_ne_bytes()].concat();
    let (flags, pages) = (agreed.bits(), PAYLOAD_BYTES_MAX.div_ceil(rustix::param::page_size()) as u16);
    let depth = if agreed.contains(InitFlags::FUSE_PASSTHROUGH) { STACK_DEPTH } else { 0 };
    let mut body = [0; 64];
    let mut out = Out::new(&mut body);
    out.u32(VERSION.0).u32(VERSION.1).u32(read_ahead).u32(flags as u32);
    // The second is the congestion threshold.
    out.bytes(&pair(background_max(), background_max() * 3 / 4));
    // Times have a granularity of 1 ns.
    out.u32(PAYLOAD).u32(1).bytes(&pair(pages, 0)).u32((flags >> 32) as u32).u32(depth);
    body
}

/// Negotiates through fuser.
#[derive(Debug)]
pub struct Handshake(pub(super) Arc<Dispatcher>);

impl Filesystem for Handshake {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let agreed = negotiate(&self.0, config.capabilities(), InitFlags::empty());
        config.remove_capabilities(InitFlags::all());
        config.add_capabilities(agreed).map_err(|refused| io::Error::other(format!("fuser cannot negotiate {refused:?}")))?;
        let _ = config.set_max_write(PAYLOAD);
        let _ = config.set_max_readahead(PAYLOAD);
        let _ = config.set_max_background(background_max());
        Ok(())
    }
}
