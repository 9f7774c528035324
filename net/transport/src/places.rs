//! How many clients may be connected at once: each takes a file descriptor, and the process needs some for its peers and its files.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// A process has one table of descriptors, whatever it runs.
static TAKEN: AtomicUsize = AtomicUsize::new(0);
static PLACES: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Descriptors that clients never get (etcd keeps as many), or three quarters of all where there are few.
const KEPT: usize = 150;
/// Refused clients are logged at most this often.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Says how many descriptors the process may have.
pub fn set_descriptors(max: usize) {
    PLACES.store(max.saturating_sub(KEPT).max(max / 4), Ordering::Relaxed);
}

/// A connected client's place; free again when it is dropped.
#[derive(Debug)]
pub struct Place(());

impl Place {
    /// `None` when all are taken, which is logged.
    #[must_use]
    pub fn take() -> Option<Self> {
        static WARNED: Mutex<Option<Instant>> = Mutex::new(None);
        let place = Self(());
        // Counted first, so that two who come at once do not both get the last.
        if TAKEN.fetch_add(1, Ordering::Relaxed) < PLACES.load(Ordering::Relaxed) {
            return Some(place);
        }
        let mut warned = WARNED.lock().ok()?;
        if warned.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            *warned = Some(Instant::now());
            tracing::warn!("refusing clients: the open file limit is reached (ulimit -n; LimitNOFILE= in a systemd unit)");
        }
        None
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        TAKEN.fetch_sub(1, Ordering::Relaxed);
    }
}
