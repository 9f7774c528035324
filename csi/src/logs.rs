//! Copies the logs of mounts to the driver's standard error. Mounts outlive the driver, so they write to files and not to a pipe.

use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::Mutex;

/// A log file's attribute with the number of bytes that were copied. The next driver continues there.
const XATTR_COPIED: &str = "trusted.brickraft.copied";
/// What is copied of one log at a time.
const BATCH_BYTES_MAX: u64 = 1 << 20;

/// The open logs, by device and inode number.
#[derive(Debug, Default)]
pub(crate) struct Logs(Mutex<HashMap<(u64, u64), Log>>);

#[derive(Debug)]
struct Log {
    volume_id: String,
    /// The log is followed while this directory of a stage exists.
    stage: PathBuf,
    file: File,
    copied: u64,
}

impl Logs {
    /// Follows the standard error of the mount process `pid`.
    pub(crate) fn follow(&self, volume_id: &str, stage: PathBuf, pid: u32) -> io::Result<()> {
        let path = format!("/proc/{pid}/fd/2");
        let found = fs::metadata(&path)?;
        if !found.is_file() {
            return Err(io::Error::other("it has no log file; make /var/log/brickraft on the node writable"));
        }
        let (file, mut saved) = (File::open(path)?, [0; 8]);
        let copied = fgetxattr(&file, XATTR_COPIED, &mut saved).map_or(0, |_| u64::from_le_bytes(saved));
        let log = Log { volume_id: volume_id.into(), stage, file, copied };
        self.0.lock().expect("no panic holds it").entry((found.dev(), found.ino())).or_insert(log);
        Ok(())
    }

    /// Copies the new lines, each with its volume's id in front.
    pub(crate) fn copy(&self) {
        self.0.lock().expect("no panic holds it").retain(|_, log| {
            let is_staged = log.stage.exists();
            log.copy().unwrap_or_else(|e| tracing::debug!("cannot copy the log of {}: {e}", log.volume_id));
            is_staged
        });
    }
}

impl Log {
    fn copy(&mut self) -> io::Result<()> {
        let size = self.file.metadata()?.len();
        // logrotate truncates it.
        if size < self.copied {
            self.copied = 0;
        }
        let mut batch = vec![0; (size - self.copied).min(BATCH_BYTES_MAX) as usize];
        if batch.is_empty() {
            return Ok(());
        }
        self.file.read_exact_at(&mut batch, self.copied)?;
        batch.truncate(batch.iter().rposition(|byte| *byte == b'\n').map_or(batch.len(), |last| last + 1));
        for line in String::from_utf8_lossy(&batch).lines() {
            io::stderr().write_all(format!("{}: {line}\n", self.volume_id).as_bytes())?;
        }
        self.copied += batch.len() as u64;
        Ok(fsetxattr(&self.file, XATTR_COPIED, &self.copied.to_le_bytes(), XattrFlags::empty())?)
    }
}
