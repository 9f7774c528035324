//! A lock for many readers or one writer.

use super::waiters::{Waiters, WakeOnDrop};
use super::{acquired, map_guard};
use crate::installed;
use std::ops::{Deref, DerefMut};
use std::sync::LockResult;
use std::sync::atomic::{AtomicUsize, Ordering};

/// See [`std::sync::RwLock`]. As on Linux, new readers queue behind a waiting writer.
#[derive(Debug, Default)]
pub struct RwLock<T> {
    inner: std::sync::RwLock<T>,
    waiters: Waiters,
    /// Simulated threads that wait to write.
    writers: AtomicUsize,
}

/// See [`std::sync::RwLockReadGuard`].
#[derive(Debug)]
#[must_use = "the lock is released when the guard is dropped"]
pub struct RwLockReadGuard<'a, T> {
    inner: std::sync::RwLockReadGuard<'a, T>,
    _wake: WakeOnDrop<'a>,
}

/// See [`std::sync::RwLockWriteGuard`].
#[derive(Debug)]
#[must_use = "the lock is released when the guard is dropped"]
pub struct RwLockWriteGuard<'a, T> {
    inner: std::sync::RwLockWriteGuard<'a, T>,
    _wake: WakeOnDrop<'a>,
}

impl<T> RwLock<T> {
    /// A free lock.
    pub const fn new(value: T) -> Self {
        Self { inner: std::sync::RwLock::new(value), waiters: Waiters::new(), writers: AtomicUsize::new(0) }
    }

    /// Blocks until there is no writer.
    ///
    /// # Errors
    /// A writer panicked.
    #[inline]
    pub fn read(&self) -> LockResult<RwLockReadGuard<'_, T>> {
        let result = self.try_read().unwrap_or_else(|| self.read_contended());
        map_guard(result, |inner| RwLockReadGuard { inner, _wake: WakeOnDrop(&self.waiters) })
    }

    #[inline]
    fn try_read(&self) -> Option<LockResult<std::sync::RwLockReadGuard<'_, T>>> {
        if self.writers.load(Ordering::Relaxed) == 0 { acquired(self.inner.try_read()) } else { None }
    }

    #[cold]
    fn read_contended(&self) -> LockResult<std::sync::RwLockReadGuard<'_, T>> {
        let Some(driver) = installed() else { return self.inner.read() };
        loop {
            self.waiters.wait(&*driver, None);
            if let Some(result) = self.try_read() {
                return result;
            }
        }
    }

    /// Blocks until there is neither a reader nor a writer.
    ///
    /// # Errors
    /// A writer panicked.
    pub fn write(&self) -> LockResult<RwLockWriteGuard<'_, T>> {
        let result = acquired(self.inner.try_write()).unwrap_or_else(|| self.write_contended());
        map_guard(result, |inner| RwLockWriteGuard { inner, _wake: WakeOnDrop(&self.waiters) })
    }

    #[cold]
    fn write_contended(&self) -> LockResult<std::sync::RwLockWriteGuard<'_, T>> {
        let Some(driver) = installed() else { return self.inner.write() };
        self.writers.fetch_add(1, Ordering::Relaxed);
        loop {
            self.waiters.wait(&*driver, None);
            if let Some(result) = acquired(self.inner.try_write()) {
                self.writers.fetch_sub(1, Ordering::Relaxed);
                return result;
            }
        }
    }
}

impl<T> Deref for RwLockReadGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.inner
    }
}

impl<T> Deref for RwLockWriteGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.inner
    }
}

impl<T> DerefMut for RwLockWriteGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.inner
    }
}
