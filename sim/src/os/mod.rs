//! The simulated operating system: hosts with clocks, processes, threads, and a network.
//!
//! One real thread runs one simulation, and finds it in thread-locals. So a handle to a process or a socket is a plain number, which the
//! product may send between its simulated threads.

mod driver;
pub mod net;
mod scheduler;
pub mod trace;

pub use scheduler::{
    Host, Process, Scheduler, add_host, chance, current_process, describe_current, elapsed, kill, pick, random, set_paused, spawn_loop,
    spawn_process, spawn_thread, wake_at,
};

use std::time::Duration;

/// `ms` milliseconds.
pub const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A random duration between `least` and `most` milliseconds.
pub fn random_ms(least: u64, most: u64) -> Duration {
    Duration::from_micros(random(least * 1000..=most * 1000))
}

/// Blocks the running simulated thread until `future` is ready.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut result = None;
    scheduler::block_on(std::pin::pin!(async { result = Some(future.await) }));
    result.expect("the future has ended")
}
