//! Finds out from /proc which system call a thread waits in.

use std::ffi::c_long;
use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Calls that return no attributes. A 32-bit program has other calls under these numbers, which return none either.
#[cfg(target_arch = "x86_64")]
const PATH_WALKS: &[c_long] = &[libc::SYS_openat, libc::SYS_openat2, libc::SYS_mkdirat, libc::SYS_open, libc::SYS_creat, libc::SYS_mkdir];
#[cfg(not(target_arch = "x86_64"))]
const PATH_WALKS: &[c_long] = &[libc::SYS_openat, libc::SYS_openat2, libc::SYS_mkdirat];

/// False if /proc belongs to another PID namespace, or after it has denied access: a security module may log each attempt.
static IS_USABLE: LazyLock<AtomicBool> = LazyLock::new(|| {
    let own_ids = format!("\nNSpid:\t{}\n", std::process::id());
    fs::read_to_string("/proc/self/status").is_ok_and(|status| status.contains(&own_ids)).into()
});

/// Whether a blocked thread needs a directory's attributes only to check its permissions. False when in doubt.
pub(super) fn only_checks_permissions(thread: u32) -> bool {
    if thread == 0 || !IS_USABLE.load(Relaxed) {
        return false;
    }
    let mut line = [0; 256];
    match File::open(format!("/proc/{thread}/syscall")).and_then(|mut file| file.read(&mut line)) {
        Ok(len) => str::from_utf8(&line[..len]).is_ok_and(is_path_walk),
        Err(e) => {
            IS_USABLE.fetch_and(e.kind() != ErrorKind::PermissionDenied, Relaxed);
            false
        }
    }
}

/// `line` has the call's number, six arguments, the stack pointer and the program counter.
fn is_path_walk(line: &str) -> bool {
    let mut fields = line.split_whitespace();
    let is_listed = fields.next().and_then(|number| number.parse().ok()).is_some_and(|number| PATH_WALKS.contains(&number));
    // A worker of io_uring shows the call of the thread that started it, and no program counter.
    is_listed && fields.nth(7).is_some_and(|counter| counter != "0x0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_user_thread_in_a_listed_call_counts() {
        let line = |number: c_long, counter: &str| format!("{number} 0x1 0x2 0x3 0x4 0x5 0x6 0x7ffd0 {counter}\n");
        assert!(is_path_walk(&line(libc::SYS_openat, "0x7f10")));
        for other in [&line(libc::SYS_statx, "0x7f10"), &line(libc::SYS_openat, "0x0"), "running\n", "-1 0x7ffd0 0x7f10\n", ""] {
            assert!(!is_path_walk(other), "{other}");
        }
    }
}
