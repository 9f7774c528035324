//! What the log says of an operation that failed on the servers, or took long. The bricks' logs name the request in the same way.

use brickraft_driver as driver;
use brickraft_driver::sync::Mutex;
use brickraft_vocabulary::fop::Errno;
use std::fmt::Debug;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

/// Operations that take longer are logged, at most one in this time.
const SLOW: Duration = Duration::from_secs(2);
/// Characters that tell what it was; many changes may go in one request.
const WHAT_MAX: usize = 300;

/// An operation for the log: its number in the session, and what it is.
pub(crate) type Told<'a> = (u64, &'a dyn Debug);

/// Limits the rate of these lines for one mount: the time of the last one.
#[derive(Debug, Default)]
pub(crate) struct TroubleLog(Mutex<Option<Instant>>);

impl TroubleLog {
    /// Tells of an operation that has ended, if there is something to tell.
    pub(crate) fn tell(&self, session: u64, told: Option<Told<'_>>, took: Duration, error: Option<Errno>) {
        let Some((op, what)) = told.filter(|_| took >= SLOW || error.is_some_and(Errno::is_trouble)) else { return };
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if last.is_some_and(|at| driver::since(at) < SLOW) {
            return;
        }
        *last = Some(driver::now());
        let what: String = format!("{what:?}").chars().take(WHAT_MAX).collect();
        let how = error.map_or_else(|| "slow".to_owned(), |e| e.to_string());
        tracing::warn!(
            request = format_args!("{session:016x}/{op}"),
            what,
            ms = took.as_millis() as u64,
            "an operation was delayed or failed: {how}"
        );
    }
}
