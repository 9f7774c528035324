//! A channel whose receiver blocks. Sending never blocks, so the user bounds the number of messages.

use super::waiters::Waiters;
use crate::{Driver, installed};
use std::sync::Arc;
pub use std::sync::mpsc::{RecvError, RecvTimeoutError, SendError, TryRecvError};
use std::time::{Duration, Instant};

/// See [`std::sync::mpsc::Sender`].
#[derive(Debug)]
pub struct Sender<T> {
    inner: std::sync::mpsc::Sender<T>,
    waiters: Arc<Waiters>,
}

/// See [`std::sync::mpsc::Receiver`].
#[derive(Debug)]
pub struct Receiver<T> {
    inner: std::sync::mpsc::Receiver<T>,
    waiters: Arc<Waiters>,
}

/// The two ends of a new channel.
#[must_use]
pub fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let ((sender, receiver), waiters) = (std::sync::mpsc::channel(), Arc::default());
    (Sender { inner: sender, waiters: Arc::clone(&waiters) }, Receiver { inner: receiver, waiters })
}

impl<T> Sender<T> {
    /// Queues `message`.
    ///
    /// # Errors
    /// The receiver was dropped.
    pub fn send(&self, message: T) -> Result<(), SendError<T>> {
        self.inner.send(message).inspect(|()| self.waiters.wake_all())
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), waiters: Arc::clone(&self.waiters) }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        // The receiver runs only after `inner` has been dropped too.
        self.waiters.wake_all();
    }
}

impl<T> Receiver<T> {
    /// The next message, if one is queued.
    ///
    /// # Errors
    /// None is.
    pub fn try_recv(&self) -> Result<T, TryRecvError> {
        self.inner.try_recv()
    }

    /// Waits for the next message.
    ///
    /// # Errors
    /// All senders were dropped.
    pub fn recv(&self) -> Result<T, RecvError> {
        installed().map_or_else(|| self.inner.recv(), |driver| self.recv_until(&*driver, None).map_err(|_| RecvError))
    }

    /// Waits for the next message, for `timeout` at most.
    ///
    /// # Errors
    /// The time is over, or all senders were dropped.
    pub fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvTimeoutError> {
        installed().map_or_else(|| self.inner.recv_timeout(timeout), |driver| self.recv_until(&*driver, driver.now().checked_add(timeout)))
    }

    fn recv_until(&self, driver: &dyn Driver, deadline: Option<Instant>) -> Result<T, RecvTimeoutError> {
        loop {
            match self.inner.try_recv() {
                Ok(message) => return Ok(message),
                Err(TryRecvError::Disconnected) => return Err(RecvTimeoutError::Disconnected),
                Err(TryRecvError::Empty) if self.waiters.wait(driver, deadline) => {}
                Err(TryRecvError::Empty) => return Err(RecvTimeoutError::Timeout),
            }
        }
    }
}
