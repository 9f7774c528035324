//! Servers on loopback, for measurements that need a few of them.

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// How long anything may take; a heal of many files is the longest.
const PATIENCE: Duration = Duration::from_secs(3600);

/// One server, killed when it is dropped.
pub(crate) struct Server {
    pub(crate) child: Child,
    pub(crate) host: String,
}

/// The program that is measured, and where its servers' data lies.
pub(crate) struct Place<'a> {
    pub(crate) program: &'a Path,
    pub(crate) dir: &'a Path,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Place<'_> {
    /// Starts the server at `127.0.0.NUMBER`, and waits until it answers.
    pub(crate) fn server(&self, number: u32) -> Result<Server> {
        let server = Server { child: self.command(number)?.spawn().context("start a server")?, host: format!("127.0.0.{number}") };
        self.until("the server answers", || self.ask(&["--server", &server.host, "peer", "status"]).is_ok())?;
        Ok(server)
    }

    /// Starts so many servers, from `127.0.0.1` on, as one cluster.
    pub(crate) fn cluster(&self, count: u32) -> Result<Vec<Server>> {
        let servers = (1..=count).map(|number| self.server(number)).collect::<Result<Vec<_>>>()?;
        servers.iter().skip(1).try_for_each(|server| self.ask(&["peer", "probe", &server.host]).map(drop))?;
        Ok(servers)
    }

    /// Creates and starts the one volume, with two copies and the options `off` turned off. Waits until its bricks are in sync.
    pub(crate) fn volume(&self, name: &str, bricks: &[String], off: &[String]) -> Result<()> {
        let words = ["volume", "create", name, "replica", "2"].into_iter().chain(bricks.iter().map(String::as_str));
        self.ask(&Vec::from_iter(words.chain(["force"])))?;
        off.iter().try_for_each(|option| self.ask(&["volume", "set", name, option, "off"]).map(drop))?;
        self.ask(&["volume", "start", name])?;
        self.until("all bricks are in sync", || self.is_whole(bricks.len()))
    }

    /// Starts three servers and a volume with bricks on the second and third, so that the store outlives either brick.
    pub(crate) fn single_group(&self, volume: &str) -> Result<Vec<Server>> {
        let servers = self.cluster(3)?;
        self.volume(volume, &[1, 2].map(|n| format!("{}:{}/brick{n}", servers[n].host, self.dir.display())), &[])?;
        Ok(servers)
    }

    /// The one of [`Self::single_group`]'s servers that has the primary.
    pub(crate) fn primary<'s>(&self, servers: &'s [Server]) -> Result<&'s Server> {
        Ok(&servers[1 + self.states().iter().position(|state| state == "primary").context("the group has no primary")?])
    }

    /// The command that runs the server at `127.0.0.NUMBER`.
    pub(crate) fn command(&self, number: u32) -> Result<Command> {
        let host = format!("127.0.0.{number}");
        let url = |port| format!("http://{host}:{port}");
        let log = File::options().create(true).append(true).open(self.dir.join(format!("{number}.log")))?;
        let mut child = Command::new(self.program);
        child.args(["server", "--name", &format!("s{number}"), "--data-dir"]).arg(self.dir.join(format!("s{number}")));
        for (flag, port) in [("--listen-client-urls", 2379), ("--advertise-client-urls", 2379), ("--listen-peer-urls", 2380)] {
            child.args([flag, &url(port)]);
        }
        child.args(["--initial-advertise-peer-urls", &url(2380), "--listen-brick-addr", &format!("{host}:24007")]);
        child.stdout(log.try_clone()?).stderr(log).stdin(Stdio::null());
        Ok(child)
    }

    /// Runs a command, which must succeed; what it prints.
    pub(crate) fn ask(&self, words: &[&str]) -> Result<String> {
        let out = Command::new(self.program).env("BRICKRAFT_SERVER", "127.0.0.1").args(["--mode", "script"]).args(words).output()?;
        ensure!(out.status.success(), "{words:?}: {}", String::from_utf8_lossy(&out.stderr).trim());
        Ok(String::from_utf8_lossy(&out.stdout).into_owned())
    }

    /// The states of the one volume's bricks.
    pub(crate) fn states(&self) -> Vec<String> {
        let answer = self.ask(&["--json", "volume", "status"]).unwrap_or_default();
        let volumes: Value = serde_json::from_str(&answer).unwrap_or_default();
        let bricks = volumes[0]["bricks"].as_array().cloned().unwrap_or_default();
        bricks.iter().map(|b| b["state"].as_str().unwrap_or("?").to_owned()).collect()
    }

    /// Whether all of its bricks, so many, are in sync.
    pub(crate) fn is_whole(&self, bricks: usize) -> bool {
        let states = self.states();
        states.len() == bricks && states.iter().all(|s| s == "primary" || s == "in sync")
    }

    /// Waits until `done` says so.
    pub(crate) fn until(&self, what: &str, mut done: impl FnMut() -> bool) -> Result<()> {
        let began = Instant::now();
        while !done() {
            if began.elapsed() > PATIENCE {
                bail!("timed out after {PATIENCE:?} waiting until {what}");
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }
}
