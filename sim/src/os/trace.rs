//! A hash of all that happens in a run: each step of the scheduler, each message, each note. Equal hashes mean equal runs.

use std::cell::{Cell, RefCell};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64_with_seed;

thread_local! {
    static HASH: Cell<u64> = const { Cell::new(0) };
    static STEPS: Cell<u64> = const { Cell::new(0) };
    static EVENTS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Adds a line to the hash, and to the log that `SIM_TRACE` prints.
macro_rules! note {
    ($($text:tt)*) => { $crate::os::trace::add_note(&format!($($text)*)) };
}

/// As [`note`], for the few lines that the report of a failure shows too.
macro_rules! event {
    ($($text:tt)*) => { $crate::os::trace::add_event(&format!($($text)*)) };
}

pub(crate) use {event, note};

pub(super) fn step(now: Duration, thread: u32) {
    STEPS.set(STEPS.get() + 1);
    HASH.set((HASH.get().rotate_left(23) ^ u64::from(now.subsec_nanos()) ^ (u64::from(thread) << 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15));
}

pub(super) fn add_bytes(bytes: &[u8]) {
    HASH.set(xxh3_64_with_seed(bytes, HASH.get()));
}

pub fn add_note(text: &str) {
    add_bytes(text.as_bytes());
    tracing::debug!(target: "sim", "{text}");
}

pub fn add_event(text: &str) {
    add_bytes(text.as_bytes());
    tracing::info!(target: "sim", "{text}");
    EVENTS.with_borrow_mut(|events| events.push(format!("{:8.3} {text}", super::elapsed().as_secs_f64())));
}

/// The hash so far.
pub fn hash() -> u64 {
    HASH.get()
}

/// The scheduler's steps so far.
pub fn steps() -> u64 {
    STEPS.get()
}

/// What [`event`] was told.
pub fn take_events() -> Vec<String> {
    EVENTS.take()
}
