//! Whether a thread is being killed. It cannot end before it has the kernel's answer, so whoever works on that looks.

/// SIGKILL's bit in the masks of /proc.
const KILL: u64 = 1 << 8;

/// True when SIGKILL is pending for the thread that goes by this number in /proc.
pub fn is_killed(thread: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{thread}/status")).is_ok_and(|status| has_kill(&status))
}

/// True when a signal waits for the thread that it would take now, or when there is no such thread any more. It cannot take it before
/// it has the kernel's answer. False for a thread that /proc does not show, such as thread 0: one of another pid namespace.
pub fn is_interrupted(thread: u32) -> bool {
    let is_gone = |_| i32::try_from(thread).is_err() || has_exited(thread);
    std::fs::read_to_string(format!("/proc/{thread}/status")).map_or_else(is_gone, |status| has_signal(&status))
}

/// Signals that do not ask a process to stop what it is doing: SIGCHLD to SIGURG, SIGVTALRM, SIGPROF, SIGWINCH, and glibc's own two.
const ROUTINE: u64 = 0x7f << 16 | 0x7 << 25 | 0x3 << 31;

/// True when the thread is in a system call and has a signal pending that should interrupt it. A page fault cannot be interrupted: an error
/// there becomes SIGBUS.
pub fn wants_to_leave(thread: u32) -> bool {
    has_pending_interrupt(thread)
        && std::fs::read_to_string(format!("/proc/{thread}/syscall")).is_ok_and(|call| call.starts_with(|c: char| c.is_ascii_digit()))
}

/// The same for a thread that is known not to be in a page fault.
pub(crate) fn has_pending_interrupt(thread: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{thread}/status")).is_ok_and(|status| has_interrupt(&status))
}

/// True when there is certainly no such thread any more. Thread 0 is an unknown one.
#[must_use]
pub fn has_exited(thread: u32) -> bool {
    let thread = i32::try_from(thread).ok().and_then(rustix::process::Pid::from_raw);
    thread.is_some_and(|thread| rustix::process::test_kill_process(thread) == Err(rustix::io::Errno::SRCH))
}

/// True for umount(8). It calls stat and statfs on the mount point only to save time, and unmounts also when they fail.
pub fn is_umount(thread: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{thread}/comm")).is_ok_and(|name| name == "umount\n")
}

fn has_interrupt(status: &str) -> bool {
    pending(status) & !mask(status, "SigBlk:") & !ROUTINE != 0
}

/// A set of signals in the text of /proc/PID/status.
fn mask(status: &str, name: &str) -> u64 {
    let mask = status.lines().find_map(|line| line.strip_prefix(name));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

fn pending(status: &str) -> u64 {
    mask(status, "SigPnd:") | mask(status, "ShdPnd:")
}

fn has_signal(status: &str) -> bool {
    pending(status) & !mask(status, "SigBlk:") != 0
}

/// A signal that ends a whole process becomes a SIGKILL for each of its threads.
fn has_kill(status: &str) -> bool {
    pending(status) & KILL != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_signal_that_is_not_blocked_interrupts() {
        let status =
            |own: u64, shared: u64, blocked: u64| format!("SigPnd:\t{own:016x}\nShdPnd:\t{shared:016x}\nSigBlk:\t{blocked:016x}\n");
        assert!(has_signal(&status(2, 0, 0)) && has_signal(&status(0, 3, 1)));
        assert!(!has_signal(&status(0, 0, 1)) && !has_signal(&status(2, 2, 2)));
        assert!(is_interrupted(u32::MAX) && !is_interrupted(0));
        let interrupts = |signal: u32| has_interrupt(&status(0, 1 << (signal - 1), 0));
        assert!([1, 2, 10, 14, 15].into_iter().all(interrupts) && ![17, 18, 20, 23, 27, 28, 33].into_iter().any(interrupts));
    }

    #[test]
    fn a_pending_kill_is_seen() {
        let status =
            |own: u64, shared: u64| format!("Name:\tcat\nSigQ:\t0/1\nSigPnd:\t{own:016x}\nShdPnd:\t{shared:016x}\nSigBlk:\t{KILL:016x}\n");
        assert!(has_kill(&status(KILL, 0)) && has_kill(&status(0, KILL | 1)));
        assert!(!has_kill(&status(0, 0)) && !has_kill(&status(!KILL, 2)) && !has_kill(""));
        assert!(has_kill("Name:\tdd\nSigPnd:\t0000000000000100\nShdPnd:\t0000000000000000\n"));
        assert!(has_kill("SigPnd:\t0000000000000000\nShdPnd:\t0000000000000102\n"));
        assert!(!has_kill("SigPnd:\t0000000000000002\nShdPnd:\t0000000000000000\nSigBlk:\t0000000000000100\n"));
    }
}
