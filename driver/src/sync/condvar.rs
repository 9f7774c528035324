//! Condition variables.

use super::waiters::Waiters;
use super::{MutexGuard, map_guard};
use crate::{installed, now, since};
use std::sync::LockResult;
use std::time::Duration;

/// See [`std::sync::Condvar`].
#[derive(Debug, Default)]
pub struct Condvar {
    inner: std::sync::Condvar,
    waiters: Waiters,
}

/// See [`std::sync::WaitTimeoutResult`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaitTimeoutResult(bool);

impl WaitTimeoutResult {
    /// Whether the wait ended because its time was over.
    #[must_use]
    pub const fn timed_out(&self) -> bool {
        self.0
    }
}

impl Condvar {
    /// One without waiters.
    #[must_use]
    pub const fn new() -> Self {
        Self { inner: std::sync::Condvar::new(), waiters: Waiters::new() }
    }

    /// Unlocks the mutex, waits for a notification, and locks it again.
    ///
    /// # Errors
    /// The mutex is poisoned.
    pub fn wait<'a, T>(&self, guard: MutexGuard<'a, T>) -> LockResult<MutexGuard<'a, T>> {
        let mutex = guard.mutex;
        let Some(driver) = installed() else { return map_guard(self.inner.wait(guard.inner), |inner| mutex.guard(inner)) };
        drop(guard);
        self.waiters.wait(&*driver, None);
        mutex.lock()
    }

    /// As [`Self::wait`], for `timeout` at most.
    ///
    /// # Errors
    /// The mutex is poisoned.
    pub fn wait_timeout<'a, T>(&self, guard: MutexGuard<'a, T>, timeout: Duration) -> LockResult<(MutexGuard<'a, T>, WaitTimeoutResult)> {
        let mutex = guard.mutex;
        let Some(driver) = installed() else {
            let result = self.inner.wait_timeout(guard.inner, timeout);
            return map_guard(result, |(inner, waited)| (mutex.guard(inner), WaitTimeoutResult(waited.timed_out())));
        };
        drop(guard);
        let woken = self.waiters.wait(&*driver, driver.now().checked_add(timeout));
        map_guard(mutex.lock(), |guard| (guard, WaitTimeoutResult(!woken)))
    }

    /// Waits as long as `condition` holds, for `timeout` at most.
    ///
    /// # Errors
    /// The mutex is poisoned.
    pub fn wait_timeout_while<'a, T>(
        &self,
        mut guard: MutexGuard<'a, T>,
        timeout: Duration,
        mut condition: impl FnMut(&mut T) -> bool,
    ) -> LockResult<(MutexGuard<'a, T>, WaitTimeoutResult)> {
        let began = now();
        while condition(&mut guard) {
            let left = timeout.saturating_sub(since(began));
            if left.is_zero() {
                return Ok((guard, WaitTimeoutResult(true)));
            }
            guard = self.wait_timeout(guard, left)?.0;
        }
        Ok((guard, WaitTimeoutResult(false)))
    }

    /// Wakes one waiting thread.
    pub fn notify_one(&self) {
        self.inner.notify_one();
        self.waiters.wake_one();
    }

    /// Wakes all waiting threads.
    pub fn notify_all(&self) {
        self.inner.notify_all();
        self.waiters.wake_all();
    }
}
