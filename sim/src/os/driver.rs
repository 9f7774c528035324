//! The scheduler as the product sees it.

use super::scheduler::{self, Clock, TimerId, with};
use brickraft_driver::{Driver, Limit, LocalFuture};
use rand::RngExt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime};

/// The time of day at the start of each run, since 1970.
const START: Duration = Duration::from_secs(1_800_000_000);

pub(super) struct SimDriver {
    /// Where all monotonic clocks count from. It differs between runs, but an `Instant` shows only differences.
    origin: Instant,
    objects_per_bucket: Option<usize>,
}

impl SimDriver {
    pub fn new(seed: u64) -> Self {
        Self { origin: Instant::now(), objects_per_bucket: [Some(0), None, Some(3), None][seed as usize % 4] }
    }
}

impl Driver for SimDriver {
    fn now(&self) -> Instant {
        self.origin + with(|state| state.clock().at(state.now))
    }

    fn wall(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + START + with(|state| state.now + state.clock().skew)
    }

    fn limit(&self, limit: Limit) -> Option<usize> {
        match limit {
            Limit::CachedAccounts => Some(4),
            Limit::ForegroundListings => Some(2),
            Limit::ObjectsPerBucket => self.objects_per_bucket,
            _ => None,
        }
    }

    fn random(&self) -> u64 {
        with(|state| state.rng.random())
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(Sleep { clock: with(|state| state.clock()), deadline: deadline.saturating_duration_since(self.origin), timer: None })
    }

    fn spawn(&self, task: LocalFuture<'static>) {
        scheduler::spawn_task(task);
    }

    fn spawn_thread(&self, name: &str, body: Box<dyn FnOnce() + Send>) {
        scheduler::spawn_thread(scheduler::current_process(), name, body);
    }

    fn run_event_loop(&self, main: LocalFuture<'_>) {
        scheduler::run_event_loop(main);
    }

    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>) {
        scheduler::block_on(future);
    }
}

/// Ready once `clock` shows `deadline`.
struct Sleep {
    clock: Clock,
    deadline: Duration,
    timer: Option<TimerId>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        with(|state| {
            let left = self.deadline.saturating_sub(self.clock.at(state.now));
            if left.is_zero() {
                return Poll::Ready(());
            }
            match self.timer.and_then(|timer| state.timers.get_mut(&timer)) {
                Some(waker) => waker.clone_from(cx.waker()),
                None => self.timer = Some(state.add_timer(state.now + self.clock.true_duration(left), cx.waker().clone())),
            }
            Poll::Pending
        })
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(timer) = self.timer {
            scheduler::if_running(|state| drop(state.timers.remove(&timer)));
        }
    }
}
