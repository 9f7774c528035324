//! Saves the round trips of permission checks in directories that several mounts are changing.
//!
//! The mount has a lease on the permissions of such a directory, but not on its times. So the kernel may cache none of its attributes,
//! and sends up to two GETATTRs for each name that is created or removed there. They look like those of stat(2), which must be exact.
//! Only the caller's kernel stack tells them apart. Its system call does not: overlayfs copies times during an open, and the workers of
//! io_uring show the call that their parent was in.

use super::filesystem::Asker;
use super::sharded::Sharded;
use brickraft_vocabulary::wire::LEASE;
use fuser::INodeNo;
use std::fs;
use std::sync::LazyLock;
use std::time::Instant;

/// Directories that are remembered in each part of the table.
const SHARD_DIRS_MAX: usize = 16;

/// Whether this process may read stacks, and /proc numbers threads as the kernel's requests do.
static SEES_STACKS: LazyLock<bool> = LazyLock::new(|| {
    fs::read("/proc/self/stack").is_ok()
        && fs::read_link("/proc/self").is_ok_and(|pid| pid.as_os_str() == std::process::id().to_string().as_str())
});

/// `stack` is the text of /proc/PID/stack. Anything else than this frame, such as a renamed function, costs only the round trip.
fn is_permission_check(stack: &str) -> bool {
    stack.lines().any(|frame| frame.split(' ').nth(1).is_some_and(|place| place.starts_with("fuse_permission+")))
}

/// Whether a thread waits for a permission check. Only root can tell.
fn waits_for_permissions(thread: u32) -> bool {
    // Some kernels would show remains of an earlier call on the stack of a thread that has not gone to sleep yet.
    let is_asleep = || fs::read_to_string(format!("/proc/{thread}/syscall")).is_ok_and(|call| !call.starts_with("running"));
    *SEES_STACKS && is_asleep() && fs::read_to_string(format!("/proc/{thread}/stack")).is_ok_and(|stack| is_permission_check(&stack))
}

/// The directories whose exact attributes came without a lease, each with the time of that reply.
#[derive(Default)]
pub(super) struct ContendedDirs(Sharded<Instant>);

impl ContendedDirs {
    /// The exact attributes of a directory were fetched.
    pub(super) fn note(&self, ino: INodeNo, is_leased: bool) {
        let mut dirs = self.0.of(ino.0);
        dirs.retain(|dir, asked| *dir != ino.0 && asked.elapsed() < LEASE);
        if !is_leased && dirs.len() < SHARD_DIRS_MAX {
            dirs.insert(ino.0, Instant::now());
        }
    }

    /// Whether a GETATTR needs only the permissions. Once in each lease period the answer is no, so that the mount gets a lease again
    /// when the other mounts have finished.
    pub(super) fn checks_permissions(&self, asker: Asker, ino: INodeNo) -> bool {
        let is_contended = self.0.of(ino.0).get(&ino.0).is_some_and(|asked| asked.elapsed() < LEASE);
        is_contended && waits_for_permissions(asker.pid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_kernels_own_frame_proves_a_permission_check() {
        let stack = |frame: &str| format!("[<0>] request_wait_answer+0xd4/0x2a0 [fuse]\n[<0>] {frame}\n[<0>] path_openat+0x9d/0x2a0\n");
        assert!(is_permission_check(&stack("fuse_permission+0x1b/0x390 [fuse]")));
        for other in [stack("fuse_getattr+0x63/0x120"), stack("fuse_permission_other+0x1/0x2"), String::new()] {
            assert!(!is_permission_check(&other), "{other}");
        }
    }
}
