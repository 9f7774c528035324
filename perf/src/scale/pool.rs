//! Three servers with a volume of two copies on an XFS image, and what they consume. Server 1 has no brick, and answers the commands.

use super::syscalls::Counter;
use crate::command::run;
use crate::proc::peak;
use crate::servers::{Place, Server};
use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

pub(super) const VOLUME: &str = "scale";

pub(super) struct Pool<'a> {
    place: Place<'a>,
    /// The longest wait.
    limit: Duration,
    servers: BTreeMap<u32, Server>,
    counter: Counter,
    bricks: usize,
}

impl<'a> Pool<'a> {
    pub(super) fn create(place: Place<'a>, limit: Duration) -> Result<Self> {
        let counter = Counter::start(place.dir.join("syscalls"))?;
        let mut pool = Self { place, limit, servers: BTreeMap::new(), counter, bricks: 0 };
        pool.shell("truncate -s 256G image; mkfs.xfs -q image; mkdir disk; mount -o loop,noatime image disk")?;
        pool.start_missing()?;
        for host in ["127.0.0.2", "127.0.0.3"] {
            pool.until("the probe", || Ok(pool.place.ask(&["peer", "probe", host]).is_ok()))?;
        }
        pool.add_group("create")?;
        pool.volume("start", &[])?;
        pool.wait_until_whole()?;
        Ok(pool)
    }

    fn shell(&self, script: &str) -> Result<()> {
        run(Command::new("sh").args(["-ec", script]).current_dir(self.place.dir))
    }

    /// Runs `brickraft volume VERB scale WORDS`.
    pub(super) fn volume(&self, verb: &str, words: &[&str]) -> Result<Value> {
        let mut command = Command::new("timeout");
        command.arg("--verbose").arg(self.limit.as_secs().to_string()).arg(self.place.program);
        let out = command.args(["--server", "127.0.0.1", "--mode", "script", "--json", "volume", verb, VOLUME]).args(words).output()?;
        ensure!(out.status.success(), "volume {verb}: {}", String::from_utf8_lossy(&[out.stderr, out.stdout].concat()).trim());
        Ok(serde_json::from_slice(&out.stdout)?)
    }

    /// `verb` is `create` or `add-brick`.
    pub(super) fn add_group(&mut self, verb: &str) -> Result<()> {
        let [a, b] = [2, 3].map(|server| format!("127.0.0.{server}:{}/disk/{}", self.place.dir.display(), self.bricks + server));
        self.bricks += 2;
        self.volume(verb, &["replica", "2", &a, &b, "force"]).map(drop)
    }

    /// Polls less and less often, since each question costs the servers system calls.
    pub(super) fn until(&self, what: &str, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
        let began = Instant::now();
        while !is_done()? {
            ensure!(began.elapsed() < self.limit, "{what} took more than {} s", self.limit.as_secs());
            std::thread::sleep(Duration::from_millis(200).max(began.elapsed() / 40));
        }
        Ok(())
    }

    pub(super) fn wait_until_whole(&self) -> Result<()> {
        self.until("getting in sync", || Ok(self.place.is_whole(self.bricks)))
    }

    pub(super) fn start_missing(&mut self) -> Result<()> {
        for number in (1..=3).filter(|number| !self.servers.contains_key(number)).collect::<Vec<_>>() {
            let child = self.counter.spawn(self.place.command(number)?)?;
            self.servers.insert(number, Server { child, host: format!("127.0.0.{number}") });
        }
        Ok(())
    }

    fn stop(&mut self, number: u32, signal: Signal) -> Result<()> {
        if let Some(mut server) = self.servers.remove(&number) {
            kill_process(Pid::from_child(&server.child), signal)?;
            server.child.wait()?;
        }
        Ok(())
    }

    pub(super) fn stop_primary(&mut self, signal: Signal) -> Result<()> {
        let brick = self.place.states().iter().position(|state| state == "primary").context("there is no primary")?;
        self.stop(2 + u32::try_from(brick)?, signal)
    }

    /// Stops all servers, and empties the caches of the bricks' file system.
    pub(super) fn shut_down(&mut self) -> Result<()> {
        (1..=3).rev().try_for_each(|number| self.stop(number, Signal::TERM))?;
        // The kernel closes the files of a ring some time after its process has ended.
        self.until("the unmount", || Ok(self.shell("umount disk 2>/dev/null").is_ok()))?;
        self.shell("mount -o loop,noatime image disk")
    }

    /// The servers' system calls and the bytes read so far; the largest server's peak memory since the last call, and its memory now.
    pub(super) fn usage(&mut self) -> Result<[u64; 4]> {
        let device = rustix::fs::stat(self.place.dir.join("disk"))?.st_dev;
        let stat = fs::read_to_string(format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device)))?;
        let sectors: u64 = stat.split_whitespace().nth(2).context("the disk has no statistics")?.parse()?;
        let memory = || self.servers.values().try_fold(0, |most, server| peak(server.child.id()).map(|bytes| bytes.max(most)));
        Ok([self.counter.total()?, sectors * 512, memory()?, memory()?])
    }
}

impl Drop for Pool<'_> {
    fn drop(&mut self) {
        self.servers.clear();
        let _ = self.shell("umount -l disk");
    }
}
