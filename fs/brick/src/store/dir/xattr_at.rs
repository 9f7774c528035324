//! Reads extended attributes by a path below a directory descriptor, without following its last component.
//!
//! Linux 6.13 has system calls for that. Earlier kernels need a path through `/proc`, which takes longer than the read itself.

#![allow(unsafe_code, reason = "rustix and libc have no getxattrat and listxattrat")]

use rustix::fs;
use rustix::io::{Errno, Result};
use rustix::path::Arg;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::LazyLock;

/// The numbers on the architectures that [`IS_SUPPORTED`] names.
const GETXATTRAT: libc::c_long = 464;
const LISTXATTRAT: libc::c_long = 465;

/// The kernel's `struct xattr_args`.
#[repr(C)]
struct Args {
    value: u64,
    size: u32,
    flags: u32,
}

/// A kernel without the calls answers ENOSYS, and a seccomp filter that does not know them EPERM.
static IS_SUPPORTED: LazyLock<bool> = LazyLock::new(|| {
    // SAFETY: the kernel refuses an argument size of 0 before it reads any pointer.
    let probe = || unsafe { libc::syscall(GETXATTRAT, -1, 0_usize, 0, 0_usize, 0_usize, 0_usize) };
    cfg!(any(target_arch = "x86_64", target_arch = "aarch64", target_arch = "riscv64")) && length(probe()) == Err(Errno::INVAL)
});

fn length(returned: libc::c_long) -> Result<usize> {
    usize::try_from(returned).map_err(|_| Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO))
}

/// A path for the `l*xattr` calls that leads through our own descriptor.
pub(super) fn proc_path(dir: &File, path: &[u8]) -> Vec<u8> {
    let mut full = format!("/proc/self/fd/{}/", dir.as_raw_fd()).into_bytes();
    full.extend_from_slice(path);
    full
}

/// lgetxattr(2).
pub(super) fn get(dir: &File, path: &[u8], name: &[u8], value: &mut [u8]) -> Result<usize> {
    if !*IS_SUPPORTED {
        return fs::lgetxattr(proc_path(dir, path), name, value);
    }
    let args = Args { value: value.as_mut_ptr() as u64, size: u32::try_from(value.len()).unwrap_or(u32::MAX), flags: 0 };
    path.into_with_c_str(|path| {
        name.into_with_c_str(|name| {
            let (dir, flags) = (dir.as_raw_fd(), libc::AT_SYMLINK_NOFOLLOW);
            // SAFETY: both strings end with NUL, and the kernel writes at most `args.size` bytes to `value`, which is borrowed until then.
            length(unsafe { libc::syscall(GETXATTRAT, dir, path.as_ptr(), flags, name.as_ptr(), &raw const args, size_of::<Args>()) })
        })
    })
}

/// llistxattr(2).
pub(super) fn list(dir: &File, path: &[u8], names: &mut [u8]) -> Result<usize> {
    if !*IS_SUPPORTED {
        return fs::llistxattr(proc_path(dir, path), names);
    }
    path.into_with_c_str(|path| {
        let (dir, flags) = (dir.as_raw_fd(), libc::AT_SYMLINK_NOFOLLOW);
        // SAFETY: the path ends with NUL, and the kernel writes at most `names.len()` bytes to `names`.
        length(unsafe { libc::syscall(LISTXATTRAT, dir, path.as_ptr(), flags, names.as_mut_ptr(), names.len()) })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answers_are_those_of_a_path_through_proc() {
        let temporary = tempfile::tempdir().expect("a directory");
        let (dir, file) = (File::open(temporary.path()).expect("open"), File::create(temporary.path().join("file")).expect("create"));
        fs::fsetxattr(&file, "user.a", b"value", fs::XattrFlags::empty()).expect("set");
        fs::symlinkat("file", &dir, "link").expect("link");
        assert_eq!(get(&dir, b"file", b"user.a", &mut [0; 8]), Ok(5));
        for (path, size) in [(&b"file"[..], 64), (b"file", 2), (b"link", 64), (b"missing", 64)] {
            let (mut ours, mut theirs) = (vec![0; size], vec![0; size]);
            assert_eq!(get(&dir, path, b"user.a", &mut ours), fs::lgetxattr(proc_path(&dir, path), "user.a", &mut theirs[..]));
            assert_eq!(ours, theirs);
            assert_eq!(list(&dir, path, &mut ours), fs::llistxattr(proc_path(&dir, path), &mut theirs[..]));
            assert_eq!(ours, theirs);
        }
    }
}
