//! Threads that block. Without a driver they are the operating system's.
//!
//! All simulated threads share one real thread and its thread-locals. So there is no "current thread" here: a thread that wants to be
//! woken waits on a [`Parker`].

use crate::installed;
use crate::sync::{Condvar, Mutex, mpsc};
use std::cell::RefCell;
use std::io;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

thread_local! {
    static RESETS: RefCell<Vec<Arc<dyn Fn() + Send + Sync>>> = const { RefCell::new(Vec::new()) };
}

/// Has every real thread that this one [`spawn`]s run `reset` first. Threads inherit CPU affinity and scheduling policy, so a thread that
/// changes its own must register how to undo that.
pub fn reset_in_children(reset: impl Fn() + Send + Sync + 'static) {
    RESETS.with_borrow_mut(|resets| resets.push(Arc::new(reset)));
}

/// The result of a thread. Dropping the handle lets the thread run on.
#[derive(Debug)]
pub struct JoinHandle<T>(mpsc::Receiver<T>);

impl<T> JoinHandle<T> {
    /// Waits until the thread's function has returned.
    ///
    /// # Errors
    /// It panicked, or its simulated process was killed.
    pub fn join(self) -> std::thread::Result<T> {
        self.0.recv().map_err(|e| Box::new(e) as _)
    }
}

/// Starts a thread named `name`.
///
/// # Errors
/// The operating system cannot start a thread.
pub fn spawn<T: Send + 'static>(name: &str, body: impl FnOnce() -> T + Send + 'static) -> io::Result<JoinHandle<T>> {
    let (done, result) = mpsc::channel();
    spawn_boxed(name, Box::new(move || drop(done.send(body()))))?;
    Ok(JoinHandle(result))
}

fn spawn_boxed(name: &str, body: Box<dyn FnOnce() + Send>) -> io::Result<()> {
    match installed() {
        Some(driver) => driver.spawn_thread(name, body),
        None => {
            let resets = RESETS.with_borrow(Vec::clone);
            std::thread::Builder::new().name(name.to_owned()).spawn(move || {
                resets.iter().for_each(|reset| reset());
                body();
            })?;
        }
    }
    Ok(())
}

/// Blocks this thread for `duration`.
pub fn sleep(duration: Duration) {
    match installed() {
        Some(driver) => driver.block_on(driver.sleep_until(driver.now() + duration).as_mut()),
        None => std::thread::sleep(duration),
    }
}

/// True under a driver. The real process (its id, its user, `/proc`) then says nothing about the simulated one.
#[must_use]
pub fn is_simulated() -> bool {
    installed().is_some()
}

/// The id of this process; 1 under a driver.
#[must_use]
pub fn process_id() -> u32 {
    if is_simulated() { 1 } else { std::process::id() }
}

/// A sleep that another thread can end early; replaces `std::thread::park_timeout`.
#[derive(Debug, Default)]
pub struct Parker {
    unparked: Mutex<bool>,
    changed: Condvar,
}

impl Parker {
    /// Blocks until [`Self::unpark`] is called or `timeout` has passed. Returns at once if it was called since the last return.
    pub fn park_timeout(&self, timeout: Duration) {
        let unparked = self.unparked.lock().unwrap_or_else(PoisonError::into_inner);
        *self.changed.wait_timeout_while(unparked, timeout, |unparked| !*unparked).unwrap_or_else(PoisonError::into_inner).0 = false;
    }

    /// Ends the current or the next [`Self::park_timeout`].
    pub fn unpark(&self) {
        *self.unparked.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.changed.notify_one();
    }
}
