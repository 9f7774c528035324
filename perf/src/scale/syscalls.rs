//! Counts the system calls of processes from their start, with a counter in the kernel. Unlike strace, that hardly slows them.
//!
//! `perf stat` watches a thread that only starts processes, and they inherit its counter.

use anyhow::{Context, Result, ensure};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, io, thread};

const EVENT: &str = "raw_syscalls:sys_enter";
const INTERVAL_MS: u64 = 100;

pub(super) struct Counter {
    commands: mpsc::Sender<Command>,
    children: mpsc::Receiver<io::Result<Child>>,
    perf: Child,
    /// Has a line for each interval.
    log: PathBuf,
}

impl Counter {
    pub(super) fn start(log: PathBuf) -> Result<Self> {
        let ((commands, queue), (spawned, children), (send_id, id)) = (mpsc::channel::<Command>(), mpsc::channel(), mpsc::channel());
        thread::spawn(move || {
            let _ = send_id.send(rustix::thread::gettid().as_raw_nonzero().to_string());
            queue.iter().for_each(|mut command| drop(spawned.send(command.spawn())));
        });
        let mut perf = Command::new("perf");
        perf.args(["stat", "-x,", "-e", EVENT, "-I", &INTERVAL_MS.to_string(), "-t", &id.recv()?]).stderr(fs::File::create(&log)?);
        let mut counter = Self { commands, children, perf: perf.spawn().context("run perf (Debian's package linux-perf)")?, log };
        counter.total()?;
        Ok(counter)
    }

    /// Starts a process whose system calls count.
    pub(super) fn spawn(&self, command: Command) -> Result<Child> {
        self.commands.send(command).ok().context("the thread that starts servers has ended")?;
        Ok(self.children.recv()??)
    }

    /// The system calls up to the end of the current interval.
    pub(super) fn total(&mut self) -> Result<u64> {
        let mut before = None;
        loop {
            let log = fs::read_to_string(&self.log)?;
            ensure!(self.perf.try_wait()?.is_none(), "perf has ended: {log}");
            let lines: Vec<&str> = log.lines().filter(|line| line.contains(EVENT)).collect();
            if lines.len() > *before.get_or_insert(lines.len()) {
                // An interval in which nothing ran has no number.
                return Ok(lines.iter().filter_map(|line| line.split(',').nth(1)?.parse::<u64>().ok()).sum());
            }
            thread::sleep(Duration::from_millis(INTERVAL_MS / 4));
        }
    }
}

impl Drop for Counter {
    fn drop(&mut self) {
        let _ = self.perf.kill();
        let _ = self.perf.wait();
    }
}
