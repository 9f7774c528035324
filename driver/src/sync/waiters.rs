//! The simulated threads that wait for one primitive.
//!
//! A driver switches threads only inside `block_on`. So nothing can happen between a check of a condition and [`Waiters::wait`], and no
//! wake-up is lost.

use crate::Driver;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Instant;

/// A first-in, first-out queue of blocked threads. It stays empty without a driver.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    /// A thread has waited here at some time.
    used: AtomicBool,
    queue: Mutex<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    last_ticket: u64,
    wakers: BTreeMap<u64, Waker>,
}

impl Waiters {
    pub(super) const fn new() -> Self {
        Self { used: AtomicBool::new(false), queue: Mutex::new(Queue { last_ticket: 0, wakers: BTreeMap::new() }) }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks until this thread is woken; false if `deadline` came first.
    pub(super) fn wait(&self, driver: &dyn Driver, deadline: Option<Instant>) -> bool {
        self.used.store(true, Ordering::Relaxed);
        let ticket = {
            let mut queue = self.queue();
            let ticket = queue.last_ticket + 1;
            queue.last_ticket = ticket;
            queue.wakers.insert(ticket, Waker::noop().clone());
            ticket
        };
        let mut timer = deadline.map(|deadline| driver.sleep_until(deadline));
        driver.block_on(pin!(poll_fn(|cx| {
            match self.queue().wakers.get_mut(&ticket) {
                Some(waker) => waker.clone_from(cx.waker()),
                None => return Poll::Ready(()),
            }
            timer.as_mut().map_or(Poll::Pending, |timer| timer.as_mut().poll(cx))
        })));
        self.queue().wakers.remove(&ticket).is_none()
    }

    #[inline]
    pub(super) fn wake_one(&self) {
        if self.used.load(Ordering::Relaxed) {
            self.wake_first();
        }
    }

    #[inline]
    pub(super) fn wake_all(&self) {
        if self.used.load(Ordering::Relaxed) {
            while self.wake_first() {}
        }
    }

    #[cold]
    fn wake_first(&self) -> bool {
        let first = self.queue().wakers.pop_first();
        first.map(|(_, waker)| waker.wake()).is_some()
    }
}

/// Wakes all waiters when it is dropped.
#[derive(Debug)]
pub(super) struct WakeOnDrop<'a>(pub(super) &'a Waiters);

impl Drop for WakeOnDrop<'_> {
    #[inline]
    fn drop(&mut self) {
        self.0.wake_all();
    }
}
