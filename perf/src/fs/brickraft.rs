//! Three servers of brickraft, and a volume on them.

use super::turn::Size;
use super::volume::{NAME, Volume};
use crate::servers::{Place, Server};
use anyhow::{Context, Result};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A mount gets the exclusive lease within this time after the volume's start, or after the last other session has ended.
pub(super) const EXCLUSIVE_LEASE_DELAY: Duration = Duration::from_secs(4);

/// See the module's text.
pub(super) struct Brickraft {
    program: PathBuf,
    dir: PathBuf,
    /// What is mounted of the volume; empty for all of it.
    directory: &'static str,
    /// No rings for the mounts.
    by_device: bool,
    /// KiB, where it is not left to the mounts.
    read_ahead: Option<u32>,
    /// They end with it.
    _servers: Vec<Server>,
}

/// The bricks with their servers: those of a group are on two, and groups go round.
fn named(bricks: &[PathBuf], first: usize) -> Vec<String> {
    bricks.iter().enumerate().map(|(n, path)| format!("127.0.0.{}:{}", (first + n) % 3 + 1, path.display())).collect()
}

impl Brickraft {
    /// Starts all, and waits until the bricks are in sync.
    pub(super) fn start((program, size): (&Path, &Size), dir: &Path, bricks: &[PathBuf]) -> Result<Self> {
        let place = Place { program, dir };
        let servers = place.cluster(3)?;
        place.volume(NAME, &named(bricks, 0), &size.off)?;
        let mut volume = Self {
            program: program.into(),
            dir: dir.into(),
            directory: "",
            by_device: size.device,
            read_ahead: size.read_ahead,
            _servers: servers,
        };
        if let Some(has_quota) = size.has_quota {
            volume.use_subdirectory(has_quota)?;
        }
        Ok(volume)
    }

    fn use_subdirectory(&mut self, has_quota: bool) -> Result<()> {
        let whole = self.dir.join("whole");
        std::fs::create_dir(&whole)?;
        self.mount(&whole)?;
        std::fs::create_dir(whole.join("tenant"))?;
        crate::command::run(std::process::Command::new("umount").arg(&whole))?;
        self.directory = "/tenant";
        let commands: [&[&str]; 3] =
            [&["enable"], &["limit-usage", self.directory, "100GB"], &["limit-objects", self.directory, "10000000"]];
        for words in commands.into_iter().filter(|_| has_quota) {
            self.place().ask(&[&["volume", "quota", NAME], words].concat())?;
        }
        // The server's own session ends, so that a mount can get the exclusive lease.
        std::thread::sleep(EXCLUSIVE_LEASE_DELAY);
        Ok(())
    }

    fn place(&self) -> Place<'_> {
        Place { program: &self.program, dir: &self.dir }
    }
}

impl Volume for Brickraft {
    fn mount(&self, on: &Path) -> Result<()> {
        let source = format!("127.0.0.1,127.0.0.2:{NAME}{}", self.directory);
        let way = if self.by_device { "noio_uring" } else { "rw" };
        self.place().ask(&["mount", "-o", way, &source, on.to_str().context("a path in UTF-8")?])?;
        let Some(kib) = self.read_ahead else { return Ok(()) };
        let device = rustix::fs::stat(on)?.st_dev;
        let knob = format!("/sys/class/bdi/{}:{}/read_ahead_kb", rustix::fs::major(device), rustix::fs::minor(device));
        std::fs::write(&knob, kib.to_string()).context(knob)
    }

    fn grow(&self, pair: &[PathBuf]) -> Result<()> {
        let first = self.place().states().len();
        let pair = named(pair, first);
        self.place().ask(&["volume", "add-brick", NAME, &pair[0], &pair[1], "force"])?;
        self.place().ask(&["volume", "rebalance", NAME, "start"]).map(drop)
    }

    fn moved(&self) -> Result<Option<u64>> {
        let status: Value = serde_json::from_str(&self.place().ask(&["--json", "volume", "rebalance", NAME, "status"])?)?;
        let status = &status["rebalance"];
        let files = status["files"].as_u64().with_context(|| format!("no count of files in {status}"))?;
        Ok((status["state"] == "completed").then_some(files))
    }
}
