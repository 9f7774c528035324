//! `--wait`: stays with a heal, a scrub or a rebalance until it is over. The work is the servers', and goes on without this command.

use crate::Context_;
use crate::progress::{Progress, Reading};
use anyhow::{Result, bail};
use brickraft_fs::replica::Conflict;
use brickraft_management::protocol::{Ask, BrickStatus, VolumeStatusReport};
use brickraft_management::survey;
use clap::Args;
use serde::de::DeserializeOwned;
use std::cell::Cell;
use std::time::{Duration, Instant};

/// Between two questions.
pub(super) const PAUSE: Duration = Duration::from_millis(500);
/// For so long there may be no answer: a server starts again, or a group gets another primary.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(30);
/// For so long a brick may need an operator. One that has failed is opened again sooner.
const STUCK_MAX: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Wait {
    /// Wait for completion and show progress; Ctrl-C leaves the operation running
    #[arg(long)]
    pub(super) wait: bool,
}

/// Watches a volume for a brick that stays out of sync until an operator acts.
#[derive(Default)]
pub(super) struct StuckBricks {
    since: Cell<Option<Instant>>,
}

impl StuckBricks {
    /// Says what is wrong with such a brick, once the calls of [`STUCK_MAX`] have all found one.
    pub(super) fn find(&self, c: &Context_, volume: &str) -> Option<String> {
        let describe = |BrickStatus { name, online, error, conflict, .. }: &BrickStatus| match (conflict, error) {
            (Some(Conflict::Diverged), _) => Some(format!("{name} has diverged. Run `brickraft volume recover {volume}`")),
            (Some(conflict), _) => Some(format!("{name} {}. `brickraft status` says what to do", survey::describe(*conflict))),
            (None, Some(why)) if !online => Some(format!("{name} does not run: {why}")),
            (None, _) => None,
        };
        let volumes: Vec<VolumeStatusReport> = c.ask(&Ask::VolumeStatus { name: Some(volume.to_owned()) }).unwrap_or_default();
        let found = volumes.iter().flat_map(|volume| &volume.bricks).find_map(describe);
        self.since.update(|since| found.as_ref().map(|_| since.unwrap_or_else(Instant::now)));
        found.filter(|_| self.since.get().is_some_and(|since| since.elapsed() >= STUCK_MAX))
    }

    /// The job makes progress, whatever state the bricks are in.
    pub(super) fn reset(&self) {
        self.since.set(None);
    }
}

/// Asks again and again, until `unfinished` finds nothing under way in a report, or an obstacle. That report.
pub(super) fn until_over<T: DeserializeOwned>(
    c: &Context_,
    what: &str,
    (ask, report): (&Ask, T),
    unfinished: impl Fn(&T) -> Result<Option<Reading>>,
) -> Result<T> {
    poll_until_over(what, (|| c.ask(ask), report), unfinished)
}

/// The same for any way to get a report.
pub(super) fn poll_until_over<T, E: std::fmt::Display>(
    what: &str,
    (poll, mut report): (impl Fn() -> Result<T, E>, T),
    unfinished: impl Fn(&T) -> Result<Option<Reading>>,
) -> Result<T> {
    let (progress, mut heard) = (Progress::new(what), Instant::now());
    while let Some(reading) = unfinished(&report)? {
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
