//! Time, randomness, tasks and threads: from the operating system, or from a simulator.
//!
//! The volume client, the brick server and cluster management call this crate wherever they would call `Instant::now`, `rand::random`,
//! `tokio::time`, `tokio::task` or `std::thread`. By default each call goes to the operating system. A simulator [`install`]s a
//! [`Driver`] on its own thread and then gets all of these calls, so the code that ships runs on a simulated clock in a seeded order.
//!
//! The driver is found through the thread and not passed as an argument, because locks need it too: a simulated thread that waits for
//! a mutex must let its holder run.
//!
//! Code that runs under a driver must also avoid the two other sources of randomness: `tokio::select!` without `biased`, and the
//! iteration order of a hash map with random keys.

pub mod buffer;
pub mod collections;
#[doc(hidden)]
pub mod compat;
pub mod histogram;
mod memory;
pub mod mutation;
pub mod sync;
pub mod task;
pub mod thread;

use rand09::distr::{Distribution, StandardUniform};
use rand09::rngs::SmallRng;
use rand09::{Rng, SeedableRng};
use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime};

/// A boxed future that stays on its thread.
pub type LocalFuture<'a, T = ()> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// Replaces the operating system for one real thread, and for all simulated threads on it.
pub trait Driver {
    /// The monotonic clock of the running process.
    fn now(&self) -> Instant;
    /// Its time of day.
    fn wall(&self) -> SystemTime;
    /// The next random number.
    fn random(&self) -> u64;
    /// A future that is ready once [`Driver::now`] has reached `deadline`.
    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Future<Output = ()> + Send>>;
    /// Adds a task to the event loop of the running thread.
    fn spawn(&self, task: LocalFuture<'static>);
    /// Starts a thread in the running process.
    fn spawn_thread(&self, name: &str, body: Box<dyn FnOnce() + Send>);
    /// Makes the running thread an event loop until `main` ends, and then drops the loop's other tasks.
    fn run_event_loop(&self, main: LocalFuture<'_>);
    /// Blocks the running thread until `future` is ready. The tasks of its event loop do not run meanwhile.
    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>);
    /// The value to use for `limit` in place of the product's own.
    fn limit(&self, _limit: Limit) -> Option<usize> {
        None
    }
}

/// A limit that a simulator may lower, so that its small workloads reach it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Limit {
    /// Objects whose quota usage a primary caches.
    CachedAccounts,
    /// Directories in one read-ahead request, from which a mount continues in the background.
    ForegroundListings,
    /// Leased objects in one bucket, above which readers get a lease on the whole bucket.
    ObjectsPerBucket,
}

impl Limit {
    /// The value that this thread's driver gives, or else `default`.
    #[must_use]
    pub fn or(self, default: usize) -> usize {
        installed().and_then(|driver| driver.limit(self)).unwrap_or(default)
    }
}

thread_local! {
    static INSTALLED: RefCell<Option<Rc<dyn Driver>>> = const { RefCell::new(None) };
}

/// Sends this thread's calls to `driver`; `None`: to the operating system again.
pub fn install(driver: Option<Rc<dyn Driver>>) {
    drop(INSTALLED.replace(driver));
}

/// The driver of this thread; `None`: the operating system.
fn installed() -> Option<Rc<dyn Driver>> {
    INSTALLED.try_with(|driver| driver.borrow().clone()).ok().flatten()
}

/// The monotonic clock.
#[must_use]
pub fn now() -> Instant {
    installed().map_or_else(Instant::now, |driver| driver.now())
}

/// The time since `earlier`; replaces [`Instant::elapsed`].
#[must_use]
pub fn since(earlier: Instant) -> Duration {
    now().saturating_duration_since(earlier)
}

/// The time of day.
#[must_use]
pub fn wall() -> SystemTime {
    installed().map_or_else(SystemTime::now, |driver| driver.wall())
}

/// A random value. Without a driver it comes from a cryptographically secure generator.
#[must_use]
pub fn random<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    installed().map_or_else(|| compat::SecureRng.random(), |driver| SmallRng::seed_from_u64(driver.random()).random())
}
