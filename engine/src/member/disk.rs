//! Watches the member's disks. A member that cannot write hands leadership over and does not campaign.
//!
//! A disk has stalled when a log write or a probe has been waiting for an election time-out, or when a probe fails. Probes find a
//! hang while nothing is being written, and a hang of the store's disk where the log has its own. They start every half time-out,
//! so a leader notices within one and a half.

use super::core::MemberCore;
use super::task::Work;
use crate::io::{AlignedBuf, BLOCK_BYTES, Io};
use crate::types::{NodeId, Time};
use rustix::fs::OFlags;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Writes one block durably to each file system that the member uses.
#[derive(Debug)]
pub(super) struct Probe {
    /// Directories that have no file yet.
    unopened: Vec<PathBuf>,
    /// Files without a name, by device.
    files: BTreeMap<u64, (PathBuf, File)>,
}

impl Probe {
    /// Blocks.
    pub(super) fn run(&mut self) -> Result<(), String> {
        let failed = |dir: &Path, e: io::Error| format!("cannot write to {}: {e}", dir.display());
        while let Some(dir) = self.unopened.last() {
            let device = dir.metadata().map_err(|e| failed(dir, e))?.dev();
            if let std::collections::btree_map::Entry::Vacant(slot) = self.files.entry(device) {
                slot.insert((dir.clone(), probe_file(dir).map_err(|e| failed(dir, e))?));
            }
            self.unopened.pop();
        }
        self.files.values().try_for_each(|(dir, file)| write_block(file).map_err(|e| failed(dir, e)))
    }
}

fn write_block(file: &File) -> io::Result<()> {
    file.write_all_at(AlignedBuf::zeroed(BLOCK_BYTES).as_slice(), 0)?;
    file.sync_data()
}

fn probe_file(dir: &Path) -> io::Result<File> {
    let path = dir.join("probe.tmp");
    let file = File::create(&path)?;
    std::fs::remove_file(&path)?;
    // Direct where possible, as the log's writes are, so that it does not queue behind the page cache.
    if rustix::fs::fcntl_setfl(&file, OFlags::DIRECT).is_ok() && write_block(&file).is_err() {
        rustix::fs::fcntl_setfl(&file, OFlags::empty())?;
    }
    Ok(file)
}

/// What a member knows of its disks.
#[derive(Debug)]
pub(super) struct DiskWatch {
    /// `None` while it runs.
    probe: Option<Probe>,
    /// When the last probe started.
    probed_at: Time,
    probe_error: Option<String>,
    /// When the log last completed a write.
    pub log_progress: Time,
    /// The time of the last turn.
    awake_at: Time,
    /// A write has been waiting for a third of an election time-out. Of members that share a hung disk, all are slow by the time
    /// the first one has stalled, so leadership stays where it is.
    slow: bool,
    stalled: bool,
    /// When the next voter is asked to take over, and who has been asked.
    handover_at: Time,
    asked: Vec<NodeId>,
}

impl DiskWatch {
    pub(super) fn new(dirs: Vec<PathBuf>, now: Time) -> Self {
        Self {
            probe: Some(Probe { unopened: dirs, files: BTreeMap::new() }),
            probed_at: now,
            probe_error: None,
            log_progress: now,
            awake_at: now,
            slow: false,
            stalled: false,
            handover_at: now,
            asked: Vec::new(),
        }
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.stalled
    }

    /// Slow or stalled.
    pub(super) fn is_suspect(&self) -> bool {
        self.slow || self.stalled
    }

    pub(super) fn on_probed(&mut self, probe: Probe, result: Result<(), String>) {
        (self.probe, self.probe_error) = (Some(probe), result.err());
    }
}

impl<I: Io> MemberCore<I> {
    /// When [`Self::watch_disk`] has to run.
    pub(super) fn disk_timeout(&self) -> Option<Time> {
        let timeout = self.config.election_timeout;
        let waiting = self.disk.probe.is_none() || self.oldest_log_write().is_some();
        let look = waiting.then(|| self.disk.awake_at.after(timeout / 4));
        let probe = (self.tasks.offloaded && self.disk.probe.is_some()).then(|| self.disk.probed_at.after(timeout / 2));
        look.into_iter().chain(probe).min()
    }

    /// Starts a turn: judges the disks, and acts on a stall.
    pub(super) fn watch_disk(&mut self, now: Time) {
        let timeout = self.config.election_timeout;
        let slept = now.since(std::mem::replace(&mut self.disk.awake_at, now));
        // A leader wakes for every heartbeat, and any member while it waits for a disk. So the process itself did not run.
        let paused = slept > (timeout / 2).max(self.config.heartbeat * 2);
        if paused || self.disk.stalled {
            self.lessor.pause(slept);
        }
        if paused && !self.disk.stalled {
            self.disk.log_progress = now;
            if self.disk.probe.is_none() {
                self.disk.probed_at = now;
            }
        }
        if self.tasks.offloaded
            && now >= self.disk.probed_at.after(timeout / 2)
            && let Some(probe) = self.disk.probe.take()
        {
            self.disk.probed_at = now;
            self.tasks.start(Work::Probe(probe));
        }
        let log = self.oldest_log_write().map(|since| since.max(self.disk.log_progress));
        let probe = self.disk.probe.is_none().then_some(self.disk.probed_at);
        let waited = log.into_iter().chain(probe).min().map_or(Duration::ZERO, |since| now.since(since));
        self.disk.slow = waited >= timeout / 3;
        // After a failed probe the log may still work, and a leader that hands over is better than none.
        self.raft.hold_campaigns(waited >= timeout);
        self.set_stalled(waited >= timeout || self.disk.probe_error.is_some());
        if self.disk.stalled && self.leads() && now >= self.disk.handover_at {
            self.hand_over(now);
        }
    }

    fn set_stalled(&mut self, stalled: bool) {
        if std::mem::replace(&mut self.disk.stalled, stalled) == stalled {
            return;
        }
        if stalled {
            let hung = || format!("a write has not completed within {} ms", self.config.election_timeout.as_millis());
            let cause = self.disk.probe_error.clone().unwrap_or_else(hung);
            tracing::warn!(cause, "the disk of the data directory has stalled; this member gives up leadership until it can write again");
            self.config.stats.disk_stalls.fetch_add(1, Ordering::Relaxed);
            self.disk.asked.clear();
            self.disk.handover_at = Time(0);
        } else {
            tracing::info!("the disk of the data directory accepts writes again");
        }
    }

    /// Asks the voters in turn to take over, since one whose own disk is slow declines. Where the others make no majority, nobody
    /// could be elected: this member then stays and serves reads and lease renewals.
    fn hand_over(&mut self, now: Time) {
        let timeout = self.config.election_timeout;
        let voters = &self.raft.membership().voters;
        if voters.keys().filter(|id| self.raft.progress(**id).is_some_and(|p| p.recent_active)).count() <= voters.len() / 2 {
            return;
        }
        if let Some(to) = self.best_successor(&self.disk.asked) {
            tracing::warn!(to = format_args!("{:016x}", to.0), "handing leadership over because the disk has stalled");
            self.raft.transfer_leader(now, to);
            self.disk.asked.push(to);
            self.disk.handover_at = now.after(timeout / 4);
        } else {
            // A transfer blocks proposals for one time-out; let them through for another.
            self.disk.asked.clear();
            self.disk.handover_at = now.after(timeout * 2);
        }
    }
}
