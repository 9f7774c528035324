//! A shared mapping of a file. The kernel does all copying, so a bad page gives EFAULT or a short count, and no SIGBUS that ends all tests.

#![allow(unsafe_code, reason = "mmap(2) has no safe interface")]

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::{Result, pread, pwrite};
use rustix::mm::{MapFlags, MsyncFlags, ProtFlags, mmap, msync, munmap};
use std::ffi::c_void;
use std::os::fd::OwnedFd;

/// More than any file of the tester has.
const BYTES: usize = 64 << 20;

pub struct Mapping(*mut c_void);

impl Mapping {
    pub fn new(file: &OwnedFd) -> Result<Self> {
        // SAFETY: the kernel chooses the address, so no other memory is replaced.
        unsafe { mmap(std::ptr::null_mut(), BYTES, ProtFlags::READ | ProtFlags::WRITE, MapFlags::SHARED, file, 0) }.map(Self)
    }

    fn range(&mut self, offset: u64, len: usize) -> &mut [u8] {
        assert!(offset as usize + len <= BYTES);
        // SAFETY: the range is mapped for as long as `self` lives. It is passed to one system call, during which nothing else changes the file.
        unsafe { std::slice::from_raw_parts_mut(self.0.cast::<u8>().add(offset as usize), len) }
    }

    pub fn store(&mut self, offset: u64, data: &[u8]) -> Result<usize> {
        let buffer = memfd_create("store", MemfdFlags::CLOEXEC)?;
        pwrite(&buffer, data, 0)?;
        pread(&buffer, self.range(offset, data.len()), 0)
    }

    /// Copies a range to the start of `target`.
    pub fn load(&mut self, offset: u64, len: usize, target: &OwnedFd) -> Result<usize> {
        pwrite(target, self.range(offset, len), 0)
    }

    pub fn sync(&self) -> Result<()> {
        // SAFETY: this is the range that `new` has mapped.
        unsafe { msync(self.0, BYTES, MsyncFlags::SYNC) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this is the range that `new` has mapped, and no slice of it outlives `self`.
        unsafe { munmap(self.0, BYTES) }.expect("munmap");
    }
}
