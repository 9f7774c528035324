//! Who may wait for a mount that this very process serves, and how such a process lets go of its files.
//!
//! The kernel does not let go of a thread that waits for the answer of a FUSE request, not even after `kill -9`; and for as long as one thread
//! lives, so do the descriptors and the memory that it shares with the others, and with them the mount's connection. So a process that waits for
//! itself could never end. What waits for a moment is a thread with a table of descriptors of its own ([`carry_out`]); what waits for as long as
//! the mount lives is a process of its own ([`Asker`]), since io_uring holds the connection by the memory that it shares with its threads.

#![allow(clippy::host_endian_bytes, reason = "between copies of one process")]

use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread::Builder;

/// `CLOSE_RANGE_UNSHARE`: this thread gets a table of its own before anything is closed.
const UNSHARE: libc::c_uint = 1 << 1;

/// Takes no signals from now on: one would interrupt a request.
fn mask_signals() -> io::Result<()> {
    let mut all = std::mem::MaybeUninit::<libc::sigset_t>::uninit();
    // SAFETY: the first call writes the whole set, which the second reads.
    let masked = unsafe {
        libc::sigfillset(all.as_mut_ptr());
        libc::pthread_sigmask(libc::SIG_SETMASK, all.as_ptr(), std::ptr::null_mut())
    };
    if masked == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(masked)) }
}

/// Has no descriptors from now on.
fn leave() -> io::Result<()> {
    mask_signals()?;
    // SAFETY: nothing is closed for anybody else, and this thread has used no descriptor yet.
    if unsafe { libc::syscall(libc::SYS_close_range, 0, libc::c_uint::MAX, UNSHARE) } == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Carries `run` out in a thread without descriptors, and waits for it. It must use none that was made outside of it.
///
/// # Errors
/// `run`'s, or what is in the way of such a thread.
pub fn carry_out<T: Send>(run: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = Builder::new().name("bare".into()).spawn_scoped(scope, || leave().and_then(|()| run()))?;
        thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
    })
}

/// ustat(2)'s error number; 0: none.
#[cfg(target_arch = "x86_64")]
fn ustat(device: u64) -> i32 {
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let device = libc::c_ulong::from((minor & 0xff) | (major << 8) | ((minor & !0xff) << 12));
    // `struct ustat` has 32 bytes.
    let mut answer = [0_u64; 8];
    // SAFETY: the kernel writes a `struct ustat` to the place, which is larger.
    let done = unsafe { libc::syscall(libc::SYS_ustat, device, answer.as_mut_ptr()) };
    if done == 0 { 0 } else { io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO) }
}

/// There is no such call.
#[cfg(not(target_arch = "x86_64"))]
fn ustat(_device: u64) -> i32 {
    libc::ENOSYS
}

/// A process that calls ustat(2) when it is told to: it asks a file system for its statistics by the device number, without a path and without keeping
/// it busy. It ends with this one.
#[derive(Debug)]
pub struct Asker {
    pid: i32,
    line: UnixStream,
}

impl Asker {
    /// Starts it, as a copy of this process, rings excepted.
    ///
    /// # Errors
    /// fork(2)'s.
    pub fn start(device: u64) -> io::Result<Self> {
        let (line, theirs) = UnixStream::pair()?;
        // SAFETY: the new process has this thread alone, and so nobody who could let go of a lock; it takes none, and no memory either.
        match unsafe { libc::fork() } {
            -1 => Err(io::Error::last_os_error()),
            0 => Self::serve(theirs.as_raw_fd(), device),
            pid => Ok(Self { pid, line }),
        }
    }

    fn serve(line: RawFd, device: u64) -> ! {
        let masked = mask_signals().is_ok();
        // SAFETY: system calls on places that live here. All descriptors but one are closed, and nothing is left that would use them.
        unsafe {
            libc::chdir(c"/".as_ptr());
            let alone = libc::syscall(libc::SYS_close_range, 0, line - 1, 0) == 0
                && libc::syscall(libc::SYS_close_range, line + 1, libc::c_uint::MAX, 0) == 0;
            let mut word = 0_i32;
            while masked && alone && libc::read(line, (&raw mut word).cast(), 1) == 1 {
                word = ustat(device);
                if libc::write(line, (&raw const word).cast(), size_of::<i32>()) < 0 {
                    break;
                }
            }
            libc::_exit(0)
        }
    }

    /// Its number.
    #[must_use]
    pub const fn pid(&self) -> u32 {
        self.pid.cast_unsigned()
    }

    /// Has it ask, and waits until there is an answer: ustat(2)'s error number.
    ///
    /// # Errors
    /// The process is gone.
    pub fn ask(&self) -> io::Result<i32> {
        (&self.line).write_all(&[0])?;
        let mut answer = [0; size_of::<i32>()];
        (&self.line).read_exact(&mut answer)?;
        Ok(i32::from_ne_bytes(answer))
    }
}

impl Drop for Asker {
    fn drop(&mut self) {
        let _ = self.line.shutdown(std::net::Shutdown::Both);
        // SAFETY: no place is given; the process is a child of this one.
        unsafe { libc::waitpid(self.pid, std::ptr::null_mut(), 0) };
    }
}

/// Closes all files and directories of this process but the standard ones, in whosever hands they are: for a process that is about to end, and whose
/// files are in somebody's way. Devices, rings and sockets stay.
///
/// # Errors
/// Where there is no /proc.
pub fn close_files() -> io::Result<()> {
    close_files_except(&[])
}

/// As [`close_files`], but leaves `kept` open.
///
/// # Errors
/// Where there is no /proc.
pub fn close_files_except(kept: &[RawFd]) -> io::Result<()> {
    let is_device = |file: &Path| file.metadata().is_ok_and(|found| found.file_type().is_char_device());
    let is_file = |file: &Path| std::fs::read_link(file).is_ok_and(|to| to.starts_with("/")) && !is_device(file);
    let files = std::fs::read_dir("/proc/self/fd")?.flatten().filter(|entry| is_file(&entry.path()));
    let numbers: Vec<RawFd> = files.filter_map(|entry| entry.file_name().to_str()?.parse::<RawFd>().ok()).filter(|fd| *fd > 2).collect();
    for fd in numbers.into_iter().filter(|fd| !kept.contains(fd)) {
        // SAFETY: whoever uses it still gets an error, or another file of a process that does nothing any more but end.
        unsafe { libc::close(fd) };
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    #[test]
    fn such_a_thread_has_descriptors_of_its_own() {
        let mine = File::open("/dev/null").expect("open");
        let theirs = || std::fs::read_dir("/proc/thread-self/fd").map(Iterator::count);
        // Only that of the directory itself.
        assert_eq!(carry_out(theirs).expect("count"), 1);
        assert!(theirs().expect("count") > 1);
        mine.metadata().expect("still open here");
    }

    #[test]
    fn a_file_system_is_asked_by_its_number() {
        let ask = |device| Asker::start(device).and_then(|asker| asker.ask()).expect("ask");
        match ask(rustix::fs::stat("/").expect("stat").st_dev) {
            0 => assert_eq!(ask(rustix::fs::makedev(0, 0xf_fff0)), libc::EINVAL, "nobody's"),
            // Not on every machine.
            e => assert!(matches!(e, libc::ENOSYS | libc::EPERM), "{e}"),
        }
    }
}
