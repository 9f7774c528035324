//! Event loops, their tasks and their timers. Without a driver an event loop is a tokio current-thread runtime.

use crate::{LocalFuture, installed, now};
use futures_util::future::{AbortHandle, Abortable, FutureExt};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::oneshot;

/// Sockets that an event loop takes from the kernel at a time. With more, the first have left the processor's cache before their tasks run.
const READY_SOCKETS_MAX: usize = 48;

/// A task ended without a result: it was aborted, it panicked, or its event loop ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the task ended without a result")]
pub struct Cancelled;

/// A [`timeout`] passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("timed out")]
pub struct Elapsed;

impl From<Elapsed> for io::Error {
    fn from(_: Elapsed) -> Self {
        io::ErrorKind::TimedOut.into()
    }
}

/// The result of a spawned task. Dropping the handle lets the task run on.
#[derive(Debug)]
pub struct JoinHandle<T> {
    result: oneshot::Receiver<T>,
    abort: AbortHandle,
}

impl<T> JoinHandle<T> {
    /// Drops the task when its event loop runs next.
    pub fn abort(&self) {
        self.abort.abort();
    }

    /// Ties the task's life to the returned guard.
    pub fn guard(self) -> Guard {
        Guard(self.abort)
    }
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, Cancelled>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.result).poll(cx).map_err(|_| Cancelled)
    }
}

/// Aborts a task when it is dropped.
#[derive(Debug)]
#[must_use = "the task is aborted when the guard is dropped"]
pub struct Guard(AbortHandle);

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs `task` on this thread's event loop.
pub fn spawn<T: 'static>(task: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    let (done, result) = oneshot::channel();
    // An async block would hold `task` twice.
    let abort = spawn_boxed(Box::pin(task.map(|output| drop(done.send(output)))));
    JoinHandle { result, abort }
}

/// Not generic, so that tokio's task machinery is compiled once.
fn spawn_boxed(task: LocalFuture<'static>) -> AbortHandle {
    let (abort, registration) = AbortHandle::new_pair();
    let task = async move {
        let _ = Abortable::new(task, registration).await;
    };
    match installed() {
        Some(driver) => driver.spawn(Box::pin(task)),
        None => drop(tokio::task::spawn_local(task)),
    }
    abort
}

/// Runs `work`, which may block, on another thread. It starts at once, and runs to its end even if the future is dropped.
pub fn blocking<T, F>(work: F) -> impl Future<Output = Result<T, Cancelled>> + Send + use<T, F>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let (done, result) = oneshot::channel();
    blocking_boxed(Box::new(move || drop(done.send(work()))));
    async move { result.await.map_err(|_| Cancelled) }
}

fn blocking_boxed(work: Box<dyn FnOnce() + Send>) {
    match installed() {
        Some(driver) => driver.spawn_thread("blocking", work),
        None => drop(tokio::task::spawn_blocking(work)),
    }
}

/// Makes this thread an event loop until `main` ends. Its other tasks are dropped then; [`blocking`] work is not waited for, because a
/// disk may hang.
///
/// # Errors
/// The operating system has no descriptors left for the loop.
pub fn run_event_loop(main: LocalFuture<'_>) -> io::Result<()> {
    if let Some(driver) = installed() {
        driver.run_event_loop(main);
        return Ok(());
    }
    // A `LocalSet` would wake its tasks through the future that the runtime blocks on: one more system call for each ready socket.
    let runtime =
        Builder::new_current_thread().enable_all().max_io_events_per_tick(READY_SOCKETS_MAX).build_local(LocalOptions::default())?;
    runtime.block_on(main);
    runtime.shutdown_background();
    Ok(())
}

/// Starts a thread that is an event loop until the future of `main` ends.
///
/// # Errors
/// The operating system cannot start a thread. If it cannot make the event loop, `main` is dropped without being called.
pub fn spawn_event_loop(name: &str, main: impl FnOnce() -> LocalFuture<'static> + Send + 'static) -> io::Result<()> {
    let body = move || drop(run_event_loop(Box::pin(async move { main().await })));
    match installed() {
        Some(driver) => driver.spawn_thread(name, Box::new(body)),
        None => drop(std::thread::Builder::new().name(name.to_owned()).spawn(body)?),
    }
    Ok(())
}

/// Waits until `deadline`.
pub async fn sleep_until(deadline: Instant) {
    let simulated = installed().map(|driver| driver.sleep_until(deadline));
    match simulated {
        Some(sleep) => sleep.await,
        None => tokio::time::sleep_until(deadline.into()).await,
    }
}

/// Waits for `duration`, counted from this call.
pub fn sleep(duration: Duration) -> impl Future<Output = ()> + Send {
    sleep_until(now() + duration)
}

/// The result of `work`, unless it takes longer than `limit`.
///
/// # Errors
/// The limit has passed; `work` is dropped.
pub async fn timeout<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T, Elapsed> {
    let deadline = now() + limit;
    tokio::select! {
        biased;
        result = work => Ok(result),
        () = sleep_until(deadline) => Err(Elapsed),
    }
}

/// Lets the other tasks of this event loop run.
pub async fn yield_now() {
    tokio::task::yield_now().await;
}
