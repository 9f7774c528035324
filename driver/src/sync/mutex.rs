//! Mutual exclusion.

use super::waiters::{Waiters, WakeOnDrop};
use super::{acquired, map_guard};
use crate::installed;
use std::ops::{Deref, DerefMut};
use std::sync::{LockResult, PoisonError, TryLockError, TryLockResult};

/// See [`std::sync::Mutex`].
#[derive(Debug, Default)]
pub struct Mutex<T> {
    inner: std::sync::Mutex<T>,
    waiters: Waiters,
}

/// See [`std::sync::MutexGuard`].
#[derive(Debug)]
#[must_use = "the mutex is unlocked when the guard is dropped"]
pub struct MutexGuard<'a, T> {
    pub(super) inner: std::sync::MutexGuard<'a, T>,
    pub(super) mutex: &'a Mutex<T>,
    _wake: WakeOnDrop<'a>,
}

impl<T> Mutex<T> {
    /// An unlocked mutex.
    pub const fn new(value: T) -> Self {
        Self { inner: std::sync::Mutex::new(value), waiters: Waiters::new() }
    }

    #[inline]
    pub(super) fn guard<'a>(&'a self, inner: std::sync::MutexGuard<'a, T>) -> MutexGuard<'a, T> {
        MutexGuard { inner, mutex: self, _wake: WakeOnDrop(&self.waiters) }
    }

    /// Blocks until the mutex is free, and locks it.
    ///
    /// # Errors
    /// A thread panicked while it held the mutex.
    #[inline]
    pub fn lock(&self) -> LockResult<MutexGuard<'_, T>> {
        map_guard(acquired(self.inner.try_lock()).unwrap_or_else(|| self.lock_contended()), |inner| self.guard(inner))
    }

    #[cold]
    fn lock_contended(&self) -> LockResult<std::sync::MutexGuard<'_, T>> {
        let Some(driver) = installed() else { return self.inner.lock() };
        loop {
            self.waiters.wait(&*driver, None);
            if let Some(result) = acquired(self.inner.try_lock()) {
                return result;
            }
        }
    }

    /// Locks the mutex if it is free.
    ///
    /// # Errors
    /// It is held, or a thread panicked while it held it.
    pub fn try_lock(&self) -> TryLockResult<MutexGuard<'_, T>> {
        let result = acquired(self.inner.try_lock()).ok_or(TryLockError::WouldBlock)?;
        Ok(map_guard(result, |inner| self.guard(inner))?)
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.inner
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.inner
    }
}

/// See [`std::sync::Once`].
#[derive(Debug, Default)]
pub struct Once(Mutex<bool>);

impl Once {
    /// One that has not run.
    #[must_use]
    pub const fn new() -> Self {
        Self(Mutex::new(false))
    }

    /// Runs `work` in the first call. Every call returns only after that has ended.
    pub fn call_once(&self, work: impl FnOnce()) {
        let mut called = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !std::mem::replace(&mut *called, true) {
            work();
        }
    }
}
