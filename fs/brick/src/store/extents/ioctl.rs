//! The two ioctls that tell which blocks a file has. The crates that we use have no safe wrapper for them.
#![allow(unsafe_code, reason = "no safe wrapper of FS_IOC_FIEMAP and FS_IOC_FSGETXATTR")]

use rustix::io::Result;
use rustix::ioctl::{Getter, Opcode, Updater, ioctl, opcode};
use std::fs::File;

/// Most extents of one call.
const EXTENTS_MAX: usize = 256;
const EXTENT_LAST: u32 = 0x1;
const EXTENT_DELALLOC: u32 = 0x4;
const XFLAG_PREALLOC: u32 = 0x2;

/// The kernel's `struct fiemap`, without the extents that follow it.
#[repr(C)]
struct Header {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
}

/// The kernel's `struct fiemap_extent`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub(super) struct Extent {
    pub(super) logical: u64,
    physical: u64,
    pub(super) length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

impl Extent {
    /// Whether its blocks are still to be allocated.
    pub(super) const fn is_delayed(&self) -> bool {
        self.flags & EXTENT_DELALLOC != 0
    }
}

#[repr(C)]
struct Map {
    header: Header,
    extents: [Extent; EXTENTS_MAX],
}

/// The first extents that overlap `start..end`, and whether more may follow.
pub(super) fn fiemap(file: &File, start: u64, end: u64) -> Result<(Vec<Extent>, bool)> {
    const FS_IOC_FIEMAP: Opcode = opcode::read_write::<Header>(b'f', 11);
    let header = Header { start, length: end - start, flags: 0, mapped_extents: 0, extent_count: EXTENTS_MAX as u32, reserved: 0 };
    let mut map = Map { header, extents: [Extent::default(); EXTENTS_MAX] };
    // SAFETY: `Map` is a `struct fiemap` followed by as many extents as its `extent_count` lets the kernel write.
    unsafe { ioctl(file, Updater::<FS_IOC_FIEMAP, Map>::new(&mut map)) }?;
    let extents = &map.extents[..EXTENTS_MAX.min(map.header.mapped_extents as usize)];
    Ok((extents.to_vec(), extents.len() == EXTENTS_MAX && extents[EXTENTS_MAX - 1].flags & EXTENT_LAST == 0))
}

/// Whether XFS has noted that fallocate was used on the file.
pub(super) fn is_preallocated(file: &File) -> Result<bool> {
    /// The kernel's `struct fsxattr`, which starts with the flags.
    type FsXattr = [u32; 7];
    const FS_IOC_FSGETXATTR: Opcode = opcode::read::<FsXattr>(b'X', 31);
    // SAFETY: this ioctl fills a whole `struct fsxattr` of 28 bytes, and any bytes are a valid `FsXattr`.
    let attributes = unsafe { ioctl(file, Getter::<FS_IOC_FSGETXATTR, FsXattr>::new()) }?;
    Ok(attributes[0] & XFLAG_PREALLOC != 0)
}
