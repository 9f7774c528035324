//! Buffers of FUSE rings that survive execve(2).
//!
//! The kernel knows an entry by the addresses of its buffers, and takes its answer from any ring of the connection. So a program that maps
//! the same memory at the same addresses can answer the requests that its predecessor received, and owns their entries from then on.

use super::mapping::Mapping;
use rustix::fs::{MemfdFlags, SealFlags};
use rustix::process::{Resource, getrlimit};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// 64 GiB: Linux places neither programs nor mappings there by itself, and 39 address bits reach it.
const ADDRESS: u64 = 1 << 36;
/// Room for an entry's header, before its payload. A multiple of every page size.
pub(super) const HEADER_BYTES: usize = 64 << 10;

/// The buffers of all entries of a connection. A process can use one at a time.
#[derive(Debug)]
pub struct FuseMemory(OwnedFd);

impl FuseMemory {
    /// For this many entries in all queues together. Only pages that are used take memory.
    ///
    /// # Errors
    /// The addresses are not available, or the size exceeds a limit of the process.
    pub fn new(entries: usize, payload_bytes: usize) -> io::Result<Self> {
        let bytes = entries * (HEADER_BYTES + payload_bytes);
        // Exceeding it would raise SIGXFSZ.
        if getrlimit(Resource::Fsize).current.is_some_and(|limit| limit < bytes as u64) {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let memory = Self(rustix::fs::memfd_create("fuse-rings", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
        rustix::fs::ftruncate(&memory, bytes as u64)?;
        rustix::fs::fcntl_add_seals(&memory, SealFlags::SHRINK)?;
        drop(memory.map(0, bytes)?);
        Ok(memory)
    }

    /// The memory of the previous program.
    #[must_use]
    pub const fn inherit(file: OwnedFd) -> Self {
        Self(file)
    }

    /// Maps the `index`-th part of `bytes` bytes. Its address is fixed, so it cannot be mapped twice.
    pub(super) fn map(&self, index: usize, bytes: usize) -> io::Result<Mapping> {
        let offset = (index * bytes) as u64;
        Mapping::shared(&self.0, offset, usize::try_from(ADDRESS + offset).map_err(io::Error::other)?, bytes)
    }
}

impl AsFd for FuseMemory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
