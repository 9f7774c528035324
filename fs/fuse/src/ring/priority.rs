//! The scheduling of a thread that serves all requests of a queue.
//!
//! When it replies, it still occupies the CPU, so the kernel tends to wake the caller on another one that is idle. That adds about a third
//! to the latency of a short request. EEVDF delays the dequeue of a task that sleeps with negative lag, and does not migrate it on wakeup.
//! If this thread has a much greater weight, the caller nearly always sleeps with negative lag.
//!
//! Weights only compare within a scheduling group, so a caller in another CPU cgroup or autogroup (session) gains nothing.

use brickraft_engine::io::uring::fuse::{never_preempt, save_policy};
use brickraft_vocabulary::roam::reset_in_children;
use rustix::process::{getpriority_process, setpriority_process};

/// Subtracted from the nice value: nine times the weight. More gains little.
const NICE_STEP: i32 = 10;

/// Raises this thread's weight and turns off its wakeup preemption. Threads that it spawns through the driver get its previous settings.
///
/// Both are optimizations, so a refusal is no error. The weight needs `CAP_SYS_NICE` or `RLIMIT_NICE`.
pub(super) fn set_for_ring() {
    reset_in_children(save_policy());
    let _ = never_preempt();
    // On Linux these calls concern only the calling thread.
    if let Ok(nice) = getpriority_process(None)
        && setpriority_process(None, nice - NICE_STEP).is_ok()
    {
        reset_in_children(move || _ = setpriority_process(None, nice));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_vocabulary::roam::spawn;

    #[test]
    fn the_priority_is_relative_and_stays_in_its_thread() {
        let nice = || getpriority_process(None).unwrap();
        let before = nice();
        let in_ring = move || {
            let may_raise = setpriority_process(None, 19).and_then(|()| setpriority_process(None, 9)).is_ok();
            setpriority_process(None, 19).unwrap();
            set_for_ring();
            assert_eq!(nice(), if may_raise { 9 } else { 19 });
            assert_eq!(spawn("helper", nice).unwrap().join().unwrap(), 19);
        };
        std::thread::spawn(in_ring).join().unwrap();
        assert_eq!(nice(), before);
    }
}
