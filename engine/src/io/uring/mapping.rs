//! Buffers that take memory only where they were written to. The allocator promises no such thing: once a large block was freed it
//! hands out the next ones from its heap, and fills them with zeros itself.

use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, mmap_anonymous, munmap};
use std::io;
use std::os::fd::OwnedFd;

/// Zeros, from the start of a page.
#[derive(Debug)]
pub(super) struct Mapping(*mut [u8]);

// SAFETY: it owns its bytes, as a box does.
unsafe impl Send for Mapping {}

impl Mapping {
    pub(super) fn new(len: usize) -> io::Result<Self> {
        // SAFETY: the kernel chooses addresses that nobody has.
        let start = unsafe { mmap_anonymous(std::ptr::null_mut(), len, ProtFlags::READ | ProtFlags::WRITE, MapFlags::PRIVATE) }?;
        // SAFETY: it changes no content. Without it a name would take up a huge page; it fails where there are none.
        let _ = unsafe { madvise(start, len, Advice::LinuxNoHugepage) };
        Ok(Self(std::ptr::slice_from_raw_parts_mut(start.cast(), len)))
    }

    /// Maps a part of `file` at `address`; `EEXIST` if something is there. Nobody else may use that part meanwhile.
    pub(super) fn shared(file: &OwnedFd, offset: u64, address: usize, len: usize) -> io::Result<Self> {
        let (wanted, flags) = (std::ptr::without_provenance_mut(address), MapFlags::SHARED | MapFlags::FIXED_NOREPLACE);
        // SAFETY: the kernel refuses addresses that are in use.
        let start = unsafe { mmap(wanted, len, ProtFlags::READ | ProtFlags::WRITE, flags, file, offset) }?;
        for advice in [Advice::LinuxNoHugepage, Advice::LinuxDontDump] {
            // SAFETY: neither changes the content. A core dump would allocate every page.
            let _ = unsafe { madvise(start, len, advice) };
        }
        Ok(Self(std::ptr::slice_from_raw_parts_mut(start.cast(), len)))
    }

    pub(super) const fn as_slice(&self) -> &[u8] {
        // SAFETY: mapped until this is dropped, and borrowed with it.
        unsafe { &*self.0 }
    }

    pub(super) const fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) const fn as_mut_slice(&mut self) -> &mut [u8] {
        // SAFETY: mapped until this is dropped, and borrowed with it.
        unsafe { &mut *self.0 }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: it is what `new` has mapped, and nobody borrows it.
        let _ = unsafe { munmap(self.0.cast(), self.0.len()) };
    }
}
