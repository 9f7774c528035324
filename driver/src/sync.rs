//! The blocking primitives of `std::sync`, with the same signatures.
//!
//! Without a driver they are std's, plus one relaxed load for each unlock. Under a driver a thread waits in [`crate::Driver::block_on`],
//! so the holder of a lock can run even though it shares the real thread. One primitive must not be used both with and without a driver.

mod condvar;
pub mod mpsc;
mod mutex;
mod rwlock;
#[cfg(test)]
mod tests;
mod waiters;

pub use condvar::{Condvar, WaitTimeoutResult};
pub use mutex::{Mutex, MutexGuard, Once};
pub use rwlock::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use std::sync::{LockResult, PoisonError, TryLockError, TryLockResult};

/// Converts the guard and keeps the poison.
#[inline]
fn map_guard<A, B>(result: LockResult<A>, convert: impl FnOnce(A) -> B) -> LockResult<B> {
    match result {
        Ok(guard) => Ok(convert(guard)),
        Err(poisoned) => Err(PoisonError::new(convert(poisoned.into_inner()))),
    }
}

/// `None`: the lock is held by another thread.
#[inline]
fn acquired<G>(attempt: TryLockResult<G>) -> Option<LockResult<G>> {
    match attempt {
        Ok(guard) => Some(Ok(guard)),
        Err(TryLockError::Poisoned(poisoned)) => Some(Err(poisoned)),
        Err(TryLockError::WouldBlock) => None,
    }
}
