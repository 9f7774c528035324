//! A process with many clients of the library. Each has its own connection, file and thread, and one operation in flight: it
//! overwrites 4 KiB and syncs them, which no cache can answer.
//!
//! The process prints a line when all are connected. Then it answers each [`Window`] on its input with a line of [`Tally`]s, in JSON.

use super::SOURCE;
use anyhow::{Context, Result};
use brickraft_client::{Client, File};
use clap::Args;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::mpsc;
use std::time::{Duration, Instant, SystemTime};

const BLOCK: [u8; 4096] = [b'c'; 4096];
/// The pause after a failed operation.
const BACKOFF: Duration = Duration::from_millis(100);
/// A client that still fails so long after a window gives up.
const RECOVERY_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The number of this process
    number: u32,
    /// Its clients
    clients: u32,
}

/// When operations count. Clients start at once, and continue until an operation that began after the window has succeeded.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Window {
    pub(super) start: SystemTime,
    pub(super) end: SystemTime,
}

/// What one client has seen.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Tally {
    /// Operations that succeeded within the window.
    pub(super) completed: u64,
    /// Of the operations that overlap the window, so that one which outlasts it is not missed.
    pub(super) latencies: Vec<Duration>,
    /// The longest time without a success, of those that end after the window's start.
    pub(super) stall: Duration,
    /// Failed operations by their cause, also outside the window.
    pub(super) failures: BTreeMap<String, u64>,
}

impl Window {
    fn run(self, mut operation: impl FnMut() -> io::Result<()>) -> Tally {
        let (mut tally, mut last_success) = (Tally::default(), Instant::now());
        loop {
            let (began, timer, result) = (SystemTime::now(), Instant::now(), operation());
            let ended = SystemTime::now();
            if ended >= self.start {
                tally.stall = tally.stall.max(last_success.elapsed());
                tally.latencies.extend((began < self.end).then(|| timer.elapsed()));
            }
            match result {
                Ok(()) if began >= self.end => return tally,
                Ok(()) => {
                    tally.completed += u64::from((self.start..self.end).contains(&ended));
                    last_success = Instant::now();
                }
                Err(e) => {
                    // Without the path, which differs between clients.
                    let cause = brickraft_client::errno(&e).map_or(e, io::Error::from_raw_os_error);
                    *tally.failures.entry(cause.to_string()).or_default() += 1;
                    if ended > self.end + RECOVERY_MAX {
                        return tally;
                    }
                    std::thread::sleep(BACKOFF);
                }
            }
        }
    }
}

fn operation(file: &File) -> io::Result<()> {
    file.write_all_at(&BLOCK, 0)?;
    file.sync_data()
}

fn connect(dir: &str) -> Result<File> {
    let client = Client::connect(SOURCE)?;
    client.create_dir(dir)?;
    let file = client.create(format!("{dir}/file"))?;
    operation(&file)?;
    Ok(file)
}

/// Serves `brickraft-perf clients` until the input ends.
pub(crate) fn run(options: &Options) -> Result<()> {
    super::host::enlarge_futex_table(options.clients);
    let mut clients = Vec::new();
    for number in 0..options.clients {
        let name = format!("{}.{number}", options.number);
        let file = connect(&name).with_context(|| format!("connect client {name}"))?;
        let ((start, windows), (done, tallies)) = (mpsc::sync_channel::<Window>(1), mpsc::sync_channel(1));
        let serve = move || windows.iter().all(|window| done.send(window.run(|| operation(&file))).is_ok());
        std::thread::Builder::new().name("load".into()).spawn(serve).with_context(|| format!("start the thread of client {name}"))?;
        clients.push((start, tallies));
    }
    println!("[]");
    for line in io::stdin().lines() {
        let window: Window = serde_json::from_str(&line?)?;
        clients.iter().try_for_each(|(start, _)| start.send(window))?;
        let tallies = clients.iter().map(|(_, tallies)| tallies.recv()).collect::<Result<Vec<_>, _>>().context("a client has panicked")?;
        println!("{}", serde_json::to_string(&tallies)?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_lasts_through_failures_and_beyond_the_window() {
        let mut results = [Err(io::Error::from_raw_os_error(5)), Err(io::Error::from_raw_os_error(5)), Ok(())].into_iter();
        let window = Window { start: SystemTime::UNIX_EPOCH, end: SystemTime::now() };
        let tally = window.run(|| results.next().expect("no operation after the recovery"));
        assert_eq!((tally.completed, Vec::from_iter(tally.failures.into_values())), (0, vec![2]));
        assert!(tally.stall >= 2 * BACKOFF, "{:?}", tally.stall);
    }
}
