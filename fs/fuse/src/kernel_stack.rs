//! Reads what the kernel is doing for the thread that waits for a reply, where the request does not say it.
//!
//! The thread's system call would not do: overlayfs copies times during an open, and the workers of io_uring show the call that their
//! parent was in. Only the host's root can read stacks.

use std::fs;
use std::sync::LazyLock;

/// Whether this process may read stacks, and /proc numbers threads as the kernel's requests do.
static SEES_STACKS: LazyLock<bool> = LazyLock::new(|| {
    fs::read("/proc/self/stack").is_ok()
        && fs::read_link("/proc/self").is_ok_and(|pid| pid.as_os_str() == std::process::id().to_string().as_str())
});

/// The text of /proc/PID/stack. It is empty where that cannot be read.
#[derive(Default)]
pub(super) struct KernelStack(String);

impl KernelStack {
    /// `None`: the thread has not gone to sleep yet. Some kernels would show remains of an earlier call then.
    pub(super) fn of(thread: u32) -> Option<Self> {
        let read = |file| SEES_STACKS.then(|| fs::read_to_string(format!("/proc/{thread}/{file}")).ok()).flatten();
        match read("syscall") {
            Some(call) if call.starts_with("running") => None,
            call => Some(Self(call.and_then(|_| read("stack")).unwrap_or_default())),
        }
    }

    fn functions(&self) -> impl Iterator<Item = &str> {
        self.0.lines().filter_map(|frame| Some(frame.split(' ').nth(1)?.split_once('+')?.0))
    }

    pub(super) fn checks_permissions(&self) -> bool {
        self.functions().any(|name| name == "fuse_permission")
    }

    /// Whether a rename looks up the last component of its source or target.
    pub(super) fn looks_up_for_rename(&self) -> bool {
        self.functions().any(|name| name.contains("rename")) && !self.functions().any(|name| name.contains("parentat"))
    }

    /// Whether a lookup checks a cached name. After an error the kernel drops that name, and looks it up again.
    pub(super) fn revalidates(&self) -> bool {
        self.functions().any(|name| name == "fuse_dentry_revalidate")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stack(frames: &[&str]) -> KernelStack {
        KernelStack(frames.iter().map(|frame| format!("[<0>] {frame}+0x1b/0x390 [fuse]\n")).collect())
    }

    #[test]
    fn only_the_kernels_own_frame_proves_a_permission_check() {
        assert!(stack(&["request_wait_answer", "fuse_permission", "path_openat"]).checks_permissions());
        for other in [stack(&["fuse_getattr"]), stack(&["fuse_permission_other"]), KernelStack::default()] {
            assert!(!other.checks_permissions(), "{}", other.0);
        }
    }

    #[test]
    fn the_path_walk_of_a_rename_is_an_ordinary_lookup() {
        assert!(stack(&["fuse_lookup", "lookup_one_qstr_excl", "do_renameat2"]).looks_up_for_rename());
        assert!(!stack(&["fuse_lookup", "link_path_walk", "__filename_parentat", "do_renameat2"]).looks_up_for_rename());
    }
}
