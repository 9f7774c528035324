//! Raises the kernel's size of a file without changing its data.
//!
//! Only `FUSE_NOTIFY_STORE` sets a size that the kernel cannot discard. Linux ignores an empty store, and a real byte could replace a newer
//! one in a page that is being written. But it sets the size before it copies the data, so this sends one byte that cannot be read.
#![allow(unsafe_code, reason = "a slice cannot describe unreadable memory")]

use crate::wire::Out;
use fuser::INodeNo;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

/// `FUSE_NOTIFY_STORE`.
const STORE: u32 = 4;

/// Makes the size at least `size`. It waits for the lock of the last page.
pub(super) fn raise_size(device: &OwnedFd, ino: INodeNo, size: u64) -> io::Result<()> {
    let Some(last) = size.checked_sub(1) else { return Ok(()) };
    let mut header = [0; 40];
    Out::new(&mut header).u32(41).u32(STORE).u64(0).u64(ino.0).u64(last).u32(1).u32(0);
    let parts = [(header.as_mut_ptr().cast(), header.len()), (std::ptr::null_mut(), 1)]
        .map(|(iov_base, iov_len)| libc::iovec { iov_base, iov_len });
    // SAFETY: both elements outlive the call. The kernel only reads their buffers, and answers an unmapped address with EFAULT.
    let written = unsafe { libc::writev(device.as_raw_fd(), parts.as_ptr(), 2) };
    match io::Error::last_os_error() {
        e if written < 0 && e.raw_os_error() != Some(libc::EFAULT) => Err(e),
        _ => Ok(()),
    }
}
