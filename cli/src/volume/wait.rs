//! `--wait`: stays with a heal, a scrub or a rebalance until it is over. The work is the servers', and goes on without this command.

use crate::Context_;
use crate::progress::{Progress, Reading};
use anyhow::{Result, bail};
use brickraft_management::protocol::Ask;
use clap::Args;
use serde::de::DeserializeOwned;
use std::time::{Duration, Instant};

/// Between two questions.
pub(super) const PAUSE: Duration = Duration::from_millis(500);
/// For so long there may be no answer: a server starts again, or a group gets another primary.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Wait {
    /// Wait for completion and show progress; Ctrl-C leaves the operation running
    #[arg(long)]
    pub(super) wait: bool,
}

/// Asks again and again, until `unfinished` finds nothing under way in a report. That report.
pub(super) fn until_over<T: DeserializeOwned>(
    c: &Context_,
    what: &str,
    (ask, report): (&Ask, T),
    unfinished: impl Fn(&T) -> Option<Reading>,
) -> Result<T> {
    poll_until_over(what, (|| c.ask(ask), report), unfinished)
}

/// The same for any way to get a report.
pub(super) fn poll_until_over<T, E: std::fmt::Display>(
    what: &str,
    (poll, mut report): (impl Fn() -> Result<T, E>, T),
    unfinished: impl Fn(&T) -> Option<Reading>,
) -> Result<T> {
    let (progress, mut heard) = (Progress::new(what), Instant::now());
    while let Some(reading) = unfinished(&report) {
        progress.tell(|| reading);
        std::thread::sleep(PAUSE);
        match poll() {
            Ok(next) => (report, heard) = (next, Instant::now()),
            Err(e) if heard.elapsed() >= SILENCE_MAX => bail!("{what}: cannot determine whether it has completed: {e}"),
            Err(_) => {}
        }
    }
    Ok(report)
}
