//! A volume of any of the systems, and its mount.

use super::brickraft::Brickraft;
use super::gluster::Gluster;
use super::moose::Moose;
use super::system::System;
use super::turn::Job;
use crate::command::run;
use anyhow::{Context, Result, bail, ensure};
use std::collections::HashSet;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// The volume's name, where it has one.
pub(super) const NAME: &str = "perf";
/// How long servers may take until all of them serve.
const READY_MAX: Duration = Duration::from_secs(90);
/// Written to see whether there are two copies.
const PROOF_BYTES: usize = 8 << 20;

/// A volume whose servers run.
pub(super) trait Volume: Sync {
    /// Mounts it.
    fn mount(&self, on: &Path) -> Result<()>;

    /// Adds a pair of bricks, and starts a rebalance.
    fn grow(&self, _pair: &[PathBuf]) -> Result<()> {
        bail!("only brickraft and gluster have a rebalance command")
    }

    /// How many files the rebalance has moved, once it is at its end.
    fn moved(&self) -> Result<Option<u64>> {
        bail!("only brickraft and gluster have a rebalance command")
    }
}

/// A directory is mounted on another one, so that it is used as the others are.
struct Ext4(PathBuf);

impl Volume for Ext4 {
    fn mount(&self, on: &Path) -> Result<()> {
        run(Command::new("mount").arg("--bind").arg(&self.0).arg(on))
    }
}

/// A volume and its mount, in the namespaces of this process.
pub(super) struct Site {
    /// The mount point.
    pub(super) mnt: PathBuf,
    pub(super) volume: Box<dyn Volume>,
    dir: PathBuf,
}

impl Site {
    /// Starts the servers, mounts the volume, and sees that it keeps its copies.
    pub(super) fn start(job: &Job) -> Result<Self> {
        run(Command::new("ip").args(["link", "set", "lo", "up"]))?;
        let groups = if job.system == System::Ext4 { 1 } else { job.size.groups };
        let (dir, mnt) = (job.dir.clone(), job.dir.join("mnt"));
        fs::create_dir(&mnt).with_context(|| format!("create {}", mnt.display()))?;
        let bricks = (0..groups).map(|group| pair(&dir, group)).collect::<Result<Vec<_>>>()?.concat();
        let volume: Box<dyn Volume> = match job.system {
            System::Brickraft | System::Before => Box::new(Brickraft::start((&job.brickraft, &job.size), &dir, &bricks)?),
            System::Gluster => Box::new(Gluster::start(&dir, &bricks)?),
            System::Moose => Box::new(Moose::start(&dir, &bricks)?),
            System::Ceph => unreachable!("`fs` refuses it"),
            System::Ext4 => Box::new(Ext4(bricks[0].clone())),
        };
        volume.mount(&mnt).context("mount")?;
        let site = Self { mnt, volume, dir };
        site.prove(job.system.copies())?;
        Ok(site)
    }

    /// Mounts anew, with nothing in the kernel's caches.
    pub(super) fn cold(&self) -> Result<()> {
        run(Command::new("umount").arg(&self.mnt))?;
        // Its process may still be on its way out.
        std::thread::sleep(Duration::from_millis(200));
        crate::disk::drop_caches()?;
        self.volume.mount(&self.mnt).context("mount again")
    }

    /// Writes a file, and looks for as many copies of it below the bricks.
    fn prove(&self, copies: u64) -> Result<()> {
        let (path, content) = (self.mnt.join("proof"), pattern(PROOF_BYTES));
        let before = self.held()?;
        let write = || -> std::io::Result<()> {
            let mut file = File::create(&path)?;
            file.write_all(&content)?;
            file.sync_all()
        };
        until("a file can be written", || write().map_err(Into::into))?;
        let least = copies * PROOF_BYTES as u64;
        until("all copies are on the bricks", || {
            let grown = self.held()?.saturating_sub(before);
            ensure!(grown >= least, "the bricks have {grown} bytes more after {PROOF_BYTES} were written");
            Ok(())
        })?;
        fs::remove_file(&path).context("remove the first file")
    }

    /// Bytes on the disk below all bricks.
    fn held(&self) -> Result<u64> {
        let (mut seen, mut bytes, mut left) = (HashSet::new(), 0, vec![self.dir.join("bricks")]);
        while let Some(dir) = left.pop() {
            for entry in fs::read_dir(&dir).with_context(|| format!("list {}", dir.display()))? {
                // Servers may remove files of their own meanwhile.
                let entry = entry?;
                let Ok(meta) = entry.metadata() else { continue };
                if meta.is_dir() {
                    left.push(entry.path());
                } else if seen.insert(meta.ino()) {
                    bytes += meta.blocks() * 512;
                }
            }
        }
        Ok(bytes)
    }
}

/// Makes the directories of a group's two bricks.
pub(super) fn pair(dir: &Path, group: u32) -> Result<Vec<PathBuf>> {
    let bricks = [2 * group, 2 * group + 1].map(|n| dir.join("bricks").join(n.to_string()));
    for brick in &bricks {
        fs::create_dir_all(brick).with_context(|| format!("create {}", brick.display()))?;
    }
    Ok(bricks.into())
}

/// Tries until it works.
pub(crate) fn until(what: &str, mut attempt: impl FnMut() -> Result<()>) -> Result<()> {
    let began = Instant::now();
    while let Err(e) = attempt() {
        if began.elapsed() > READY_MAX {
            return Err(e).with_context(|| format!("timed out after {} s waiting until {what}", READY_MAX.as_secs()));
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}

/// Bytes that do not compress.
pub(crate) fn pattern(bytes: usize) -> Vec<u8> {
    use rand::{Rng, SeedableRng};
    let mut content = vec![0; bytes];
    rand::rngs::SmallRng::seed_from_u64(1).fill_bytes(&mut content);
    content
}
