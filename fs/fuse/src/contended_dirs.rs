//! Saves the round trips of permission checks in directories that several mounts are changing.
//!
//! The mount has a lease on the permissions of such a directory, but not on its times. So the kernel may cache none of its attributes,
//! and sends up to two GETATTRs for each name that is created or removed there. They look like those of stat(2), which must be exact.
//! The caller's system call tells them apart.

use super::filesystem::Asker;
use brickraft_vocabulary::lru::Lru;
use brickraft_vocabulary::wire::LEASE;
use fuser::INodeNo;
use std::fs;
use std::sync::{LazyLock, Mutex, MutexGuard};
use std::time::Instant;

/// Directories that are remembered.
const DIRS_MAX: usize = 1024;

/// System calls that resolve a path, and report no attributes. No call of the stat family has one of these numbers in a 32-bit program.
const PATH_CALLS: &[libc::c_long] = &[
    libc::SYS_openat,
    libc::SYS_openat2,
    libc::SYS_mkdirat,
    libc::SYS_mknodat,
    libc::SYS_unlinkat,
    libc::SYS_renameat2,
    libc::SYS_linkat,
    libc::SYS_symlinkat,
];
#[cfg(target_arch = "x86_64")]
const LEGACY_PATH_CALLS: &[libc::c_long] =
    &[libc::SYS_open, libc::SYS_creat, libc::SYS_mkdir, libc::SYS_unlink, libc::SYS_rename, libc::SYS_renameat, libc::SYS_link];
#[cfg(not(target_arch = "x86_64"))]
const LEGACY_PATH_CALLS: &[libc::c_long] = &[];

/// Whether /proc numbers threads as the kernel's requests do.
static IS_OWN_PROC: LazyLock<bool> =
    LazyLock::new(|| fs::read_link("/proc/self").is_ok_and(|pid| pid.as_os_str() == std::process::id().to_string().as_str()));

/// `call` is the text of /proc/PID/syscall.
fn is_path_call(call: &str) -> bool {
    let number = call.split(' ').next().and_then(|number| number.parse().ok());
    number.is_some_and(|number| PATH_CALLS.contains(&number) || LEGACY_PATH_CALLS.contains(&number))
}

/// The directories whose exact attributes came without a lease, each with the time of that reply.
pub(super) struct ContendedDirs(Mutex<Lru<INodeNo, Instant>>);

impl Default for ContendedDirs {
    fn default() -> Self {
        Self(Mutex::new(Lru::new(DIRS_MAX)))
    }
}

impl ContendedDirs {
    fn dirs(&self) -> MutexGuard<'_, Lru<INodeNo, Instant>> {
        self.0.lock().expect("no panic holds it")
    }

    /// The exact attributes of a directory were fetched.
    pub(super) fn note(&self, ino: INodeNo, is_leased: bool) {
        if is_leased { self.dirs().remove(ino) } else { self.dirs().put(ino, Instant::now()) }
    }

    /// Whether a GETATTR needs only the permissions. Once in each lease period the answer is no, so that the mount gets a lease again
    /// when the other mounts have finished.
    pub(super) fn checks_permissions(&self, asker: Asker, ino: INodeNo) -> bool {
        let is_contended = self.dirs().peek(ino).is_some_and(|asked| asked.elapsed() < LEASE);
        is_contended && *IS_OWN_PROC && fs::read_to_string(format!("/proc/{}/syscall", asker.pid)).is_ok_and(|call| is_path_call(&call))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_system_call_without_attributes_is_a_permission_check() {
        let line = |number: libc::c_long| format!("{number} 0x3 0x7ffd 0x0 0x0 0x0 0x0 0x7ffd 0x7f12\n");
        assert!(is_path_call(&line(libc::SYS_openat)));
        for other in [line(libc::SYS_statx), line(libc::SYS_io_uring_enter), line(-1), "running\n".into(), String::new()] {
            assert!(!is_path_call(&other), "{other}");
        }
    }
}
