//! Decides which threads read /dev/fuse.
//!
//! The kernel gives each request to the thread that has waited longest. One caller's requests therefore rotate through all threads, and each
//! pays for a wake-up and cold caches. So during a *burst* from one caller, one thread serves them all, while the others are parked.
//! The burst ends with another caller's request, or when a parked thread sees no progress.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// This many consecutive requests of one caller start a burst.
const BURST_REQUESTS_MIN: u64 = 16;
/// A request that blocks during a burst delays other callers by at most twice this time.
const PROGRESS_CHECK: Duration = Duration::from_millis(2);

#[derive(Debug, Default)]
struct State {
    /// Threads that are waiting for a request.
    reading: usize,
    parked: usize,
    caller: Option<u32>,
    /// Consecutive requests of `caller`.
    streak: u64,
    /// A parked thread is checking for progress.
    is_watched: bool,
}

impl State {
    const fn is_burst(&self) -> bool {
        self.streak >= BURST_REQUESTS_MIN
    }
}

/// The threads of one connection. Each calls [`Self::wait_for_turn`] before a read, and [`Self::received`] after it.
#[derive(Debug, Default)]
pub(super) struct Readers {
    state: Mutex<State>,
    needed: Condvar,
}

impl Readers {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Parks this thread while another one serves a burst.
    pub(super) fn wait_for_turn(&self) {
        let mut state = self.state();
        let is_spare = state.reading > 0;
        while is_spare && state.is_burst() {
            state.parked += 1;
            if std::mem::replace(&mut state.is_watched, true) {
                state = self.needed.wait(state).unwrap_or_else(PoisonError::into_inner);
            } else {
                let before = state.streak;
                state = self.needed.wait_timeout(state, PROGRESS_CHECK).unwrap_or_else(PoisonError::into_inner).0;
                state.is_watched = false;
                if state.streak == before {
                    state.streak = 0;
                }
            }
            state.parked -= 1;
        }
        state.reading += 1;
    }

    /// `caller` waits for the request. `None` ends a burst: the request may be asynchronous, or the read failed.
    pub(super) fn received(&self, caller: Option<u32>) {
        let mut state = self.state();
        state.reading -= 1;
        state.streak = if caller.is_some() && caller == state.caller { state.streak + 1 } else { 0 };
        state.caller = caller;
        if state.reading == 0 && state.parked > 0 && !(state.is_burst() && state.is_watched) {
            drop(state);
            self.needed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Arc, mpsc};

    #[test]
    fn requests_that_block_during_a_burst_hold_up_no_others_and_all_threads_end() {
        const THREADS: usize = 4;
        let (send, requests) = mpsc::channel::<mpsc::Receiver<()>>();
        let (shared, (report, started)) = (Arc::new((Readers::default(), Mutex::new(requests))), mpsc::channel());
        for _ in 0..THREADS {
            let (shared, report) = (Arc::clone(&shared), report.clone());
            std::thread::spawn(move || {
                loop {
                    shared.0.wait_for_turn();
                    let is_burst = shared.0.state().is_burst();
                    let request = shared.1.lock().unwrap().recv();
                    shared.0.received(request.is_ok().then_some(7));
                    report.send(is_burst).unwrap();
                    let Ok(release) = request else { return };
                    let _ = release.recv();
                }
            });
        }
        let next = || started.recv_timeout(Duration::from_secs(60)).expect("a thread reads");
        // The request blocks until the returned sender is dropped.
        let ask = || {
            let (hold, release) = mpsc::channel();
            send.send(release).unwrap();
            (next(), hold)
        };
        let start_burst = || assert!((0..100_000).any(|_| ask().0), "no burst");
        for _ in 0..10 {
            start_burst();
            drop([(); THREADS].map(|()| ask()));
        }
        start_burst();
        drop(send);
        (0..THREADS).for_each(|_| _ = next());
    }
}
